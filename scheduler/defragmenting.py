"""GPU defragmentation: find a running allocation to migrate so that a pending GPU request fits.

Nodes with the smallest GPU shortfall are tried first, and on each node the lowest-priority, smallest allocation. The
scheduling profile picks its target. The search yields after every step and the state may change in between, so each
move is validated as a whole, as apply will do, before it is returned.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import TypeVar

import numpy as np

from scheduler.commands import Move, Placement
from scheduler.engine import filters, gpus, profiles
from scheduler.engine.decision import preferences
from scheduler.evaluations import next_attempt
from scheduler.state import State, moving
from scheduler.state.jobs import JobRecord
from scheduler.state.reserving import JOBS_MAX, KINDS_MAX, NODES_MAX, TURN_MS, starving
from scheduler.state.views import request_for

T = TypeVar("T")


def search(state: State, now_ms: int, absent: Sequence[str] = ()) -> Iterator[Move | None]:
    """Yield the moves that are possible at `now_ms` (Unix milliseconds), and None wherever the caller should pause.

    One search covers a bounded number of request classes and nodes. Later searches rotate through the rest. Nothing
    moves from or to the `absent` nodes.
    """
    books = state.books
    if not books.jobs.waiting or books.nodes.gpus.free(len(books.nodes)) is None or moving.limit_fault(books, now_ms):
        return
    kinds: dict[Hashable, tuple[JobRecord, int]] = {}
    for job, ordinals in starving(books, now_ms, partial(moving.may_ask, books)):
        kinds.setdefault(_kind(state, job), (job, ordinals[0]))
    if len(books.jobs.waiting) > JOBS_MAX:  # scanning the queue counts as a step, even without GPU requests
        yield None
    some, turn = _page(list(kinds.values()), KINDS_MAX, now_ms // TURN_MS)
    look = _Look(state, now_ms, absent)
    for job, ordinal in some:
        yield None
        with books.jobs.guard(job, "planning a migration"):
            for slot in _page(look.sources(job), NODES_MAX, turn)[0]:
                yield None
                yield from look.moves_off(slot, job, ordinal)


def _page(items: list[T], size: int, turn: int) -> tuple[list[T], int]:
    """Return the page of `size` items for this turn, and the number of completed rotations."""
    rounds, page = divmod(turn, max(1, -(-len(items) // size)))
    return items[page * size : (page + 1) * size], rounds


def _kind(state: State, job: JobRecord) -> Hashable:
    """Return a key shared by jobs that fit on the same nodes. If any job has affinity rules, each job is its own
    class.
    """
    return job.id if state.books.jobs.ruled else (job.wants, job.spec.priority, job.spec.rules.node_preferences)


class _Look:
    """One search, with a cache of target nodes per job class."""

    def __init__(self, state: State, now_ms: int, absent: Sequence[str]) -> None:
        self._state = state
        self._now_ms = now_ms
        self._absent = absent
        self._targets: dict[Hashable, list[int]] = {}

    def sources(self, job: JobRecord) -> list[int]:
        """Return the nodes where the job would fit if they were empty, by GPU shortfall. Empty if it already fits."""
        world, asked = self._state.world(self._absent), job.spec.gpu_thousandths
        request = request_for(job, world.resources)
        if world.gpus is None or (filters.verdicts(world, request, world.used) == filters.FITS).any():
            return []
        admits = world.ready & world.present & filters.large_enough(world, request.need)
        for passes in filters.by_marks(world, request):
            admits &= passes
        slots = np.array(self._state.books.nodes.gpus.slots(gpus.asked(asked)[0]), dtype=np.int64)
        slots = slots[admits[slots]]
        found: list[int] = slots[np.lexsort((slots, gpus.missing(world.gpus[slots], asked)))].tolist()
        return found

    def moves_off(self, slot: int, job: JobRecord, ordinal: int) -> Iterator[Move | None]:
        """For each movable allocation on a node, yield its move if that lets the job fit."""
        books = self._state.books
        there = [(books.job_of(row), books.attempts.ordinal[row], at) for row, at in books.nodes.rows[slot].items()]
        movable = [each for each in there if moving.may_move(books, each[0], job)]
        for mover, number, epoch in sorted(movable, key=lambda each: (_harm(each[0]), each[1])):
            if (kind := _kind(self._state, mover)) not in self._targets:
                with books.jobs.guard(mover, "planning a migration"):
                    self._targets[kind] = self._best_two(mover)
                yield None
            if elsewhere := [target for target in self._targets[kind] if target != slot]:
                helped = self._placement(job, ordinal, slot, ((mover.allocation(number), epoch),))
                move = Move(helped, self._placement(mover, number, elsewhere[0]), self._now_ms)
                yield None if moving.fault(books, move) else move

    def _best_two(self, mover: JobRecord) -> list[int]:
        """Return the two best nodes for one more allocation of a job. One may be its current node."""
        books, world = self._state.books, self._state.world(self._absent)
        request = request_for(mover, world.resources)
        fits = filters.verdicts(world, request, books.reservations.used_for(mover, world.used)) == filters.FITS
        if not len(slots := np.flatnonzero(fits)):
            return []
        totals = profiles.totals(world, request, world.used, preferences(world, request, fits))
        best = slots[np.argsort(-totals[slots], kind="stable")][:NODES_MAX].tolist()
        return list(islice((slot for slot in best if moving.is_calm(books, slot)), 2))

    def _placement(
        self, job: JobRecord, ordinal: int, slot: int, victims: tuple[tuple[str, int], ...] | None = None
    ) -> Placement:
        entry, attempt = self._state.books.nodes.entries[slot], next_attempt(self._state, job, ordinal)
        return Placement(job.allocation(ordinal), attempt, job.version, entry.node, entry.generation, victims)


def _harm(mover: JobRecord) -> tuple[int, ...]:
    """Return a sort key for the least disruptive move: lower priority, then replicated, then smaller, then newer."""
    return mover.spec.priority, mover.replicas == 1, mover.spec.gpu_thousandths, -mover.number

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

from scheduler.engine import filters, profiles
from scheduler.engine.rules import gpus
from scheduler.engine.selection import preference_scores
from scheduler.model.commands import Move, Placement
from scheduler.state import FSM
from scheduler.state.apply import migration
from scheduler.state.apply.reservation import CLASSES_MAX, JOBS_MAX, NODES_MAX, TURN_MS, starving
from scheduler.state.evaluations import next_attempt
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for

T = TypeVar("T")


def search(state: FSM, now_ms: int, absent: Sequence[str] = ()) -> Iterator[Move | None]:
    """Yield the moves that are possible at `now_ms` (Unix milliseconds), and None wherever the caller should pause.

    One search covers a bounded number of request classes and nodes. Later searches rotate through the rest. Nothing
    moves from or to the `absent` nodes.
    """
    store = state.store
    if (
        not store.jobs.pending
        or store.nodes.gpus.free(len(store.nodes)) is None
        or migration.check_rate_limit(store, now_ms)
    ):
        return
    classes: dict[Hashable, tuple[JobRecord, int]] = {}
    for job, ordinals in starving(store, now_ms, partial(migration.may_trigger_move, store)):
        classes.setdefault(_job_class(state, job), (job, ordinals[0]))
    if len(store.jobs.pending) > JOBS_MAX:  # scanning the queue counts as a step, even without GPU requests
        yield None
    selected, turn = _page(list(classes.values()), CLASSES_MAX, now_ms // TURN_MS)
    finder = _Search(state, now_ms, absent)
    for job, ordinal in selected:
        yield None
        with store.jobs.guard(job, "planning a migration"):
            for slot in _page(finder.sources(job), NODES_MAX, turn)[0]:
                yield None
                yield from finder.moves_from(slot, job, ordinal)


def _page(items: list[T], size: int, turn: int) -> tuple[list[T], int]:
    """Return the page of `size` items for this turn, and the number of completed rotations."""
    rounds, page = divmod(turn, max(1, -(-len(items) // size)))
    return items[page * size : (page + 1) * size], rounds


def _job_class(state: FSM, job: JobRecord) -> Hashable:
    """Return a key shared by jobs that fit on the same nodes. With affinity rules, each job is its own class."""
    return (
        job.id
        if state.store.jobs.with_workload_rules
        else (job.feasibility_key, job.spec.priority, job.spec.rules.node_preferences)
    )


class _Search:
    """One search, with a cache of target nodes per job class."""

    def __init__(self, state: FSM, now_ms: int, absent: Sequence[str]) -> None:
        self._state = state
        self._now_ms = now_ms
        self._absent = absent
        self._targets: dict[Hashable, list[int]] = {}

    def sources(self, job: JobRecord) -> list[int]:
        """Return the nodes where the job would fit if they were empty, by GPU shortfall. Empty if it already fits."""
        view, requested = self._state.cluster_view(self._absent), job.spec.gpu_thousandths
        request = request_for(job, view.resources)
        if view.gpus is None or (filters.verdicts(view, request, view.used) == filters.FITS).any():
            return []
        eligible = view.ready & view.present & filters.large_enough(view, request.need)
        for passes in filters.static_masks(view, request):
            eligible &= passes
        slots = np.array(self._state.store.nodes.gpus.slots(gpus.split_request(requested)[0]), dtype=np.int64)
        slots = slots[eligible[slots]]
        found: list[int] = slots[np.lexsort((slots, gpus.missing(view.gpus[slots], requested)))].tolist()
        return found

    def moves_from(self, slot: int, job: JobRecord, ordinal: int) -> Iterator[Move | None]:
        """For each movable allocation on a node, yield its move if that lets the job fit."""
        store = self._state.store
        running = [(store.job_of(row), store.attempts.ordinal[row], at) for row, at in store.nodes.rows[slot].items()]
        movable = [each for each in running if migration.may_move(store, each[0], job)]
        for candidate, number, epoch in sorted(movable, key=lambda each: (_disruption(each[0]), each[1])):
            if (job_class := _job_class(self._state, candidate)) not in self._targets:
                with store.jobs.guard(candidate, "planning a migration"):
                    self._targets[job_class] = self._best_two(candidate)
                yield None
            if targets := [target for target in self._targets[job_class] if target != slot]:
                beneficiary = self._placement(job, ordinal, slot, ((candidate.allocation(number), epoch),))
                move = Move(beneficiary, self._placement(candidate, number, targets[0]), self._now_ms)
                yield None if migration.check_move(store, move) else move

    def _best_two(self, candidate: JobRecord) -> list[int]:
        """Return the two best nodes for one more allocation of a job. One may be its current node."""
        store, view = self._state.store, self._state.cluster_view(self._absent)
        request = request_for(candidate, view.resources)
        fits = filters.verdicts(view, request, store.reservations.used_for(candidate, view.used)) == filters.FITS
        if not len(slots := np.flatnonzero(fits)):
            return []
        totals = profiles.totals(view, request, view.used, preference_scores(view, request, fits))
        best = slots[np.argsort(-totals[slots], kind="stable")][:NODES_MAX].tolist()
        return list(islice((slot for slot in best if migration.is_stable(store, slot)), 2))

    def _placement(
        self, job: JobRecord, ordinal: int, slot: int, victims: tuple[tuple[str, int], ...] | None = None
    ) -> Placement:
        entry, attempt = self._state.store.nodes.entries[slot], next_attempt(job, self._state.store.attempts, ordinal)
        return Placement(job.allocation(ordinal), attempt, job.version, entry.node, entry.generation, victims)


def _disruption(candidate: JobRecord) -> tuple[int, ...]:
    """Return a sort key for the least disruptive move: lower priority, then replicated, then smaller, then newer."""
    return candidate.spec.priority, candidate.replicas == 1, candidate.spec.gpu_thousandths, -candidate.number

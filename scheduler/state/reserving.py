"""Apply Reserve: reserve nodes for a starving job.

Small allocations take capacity as soon as it is freed, so a gang or a large allocation could wait forever. A job that
has had no placement for `WAITED_MS` gets the nodes that are closest to fitting it once their batch jobs end. Services
do not end, so their capacity counts as used.

The same periodic command expires failure records and releases incomplete gangs.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final

import numpy as np

from scheduler.commands import Reserve
from scheduler.engine import filters, gpus
from scheduler.engine.profiles import BUILT_IN, name_of
from scheduler.errors import JobError
from scheduler.evaluations import due_ms
from scheduler.model import RestartPolicy
from scheduler.state import ganging
from scheduler.state.allocations import NONE
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.preempting import holding, standing_on
from scheduler.state.reservations import NOBODYS, Reservation, Seat
from scheduler.state.results import Change, Result
from scheduler.state.views import request_for, world

WAITED_MS: Final = 10_000
KEPT_MS: Final = 300_000
"""After this long, another starving job may take over the reservation."""
JOBS_MAX: Final = 256
KINDS_MAX: Final = 4
"""Equivalence classes examined per pass. The next ones get their turn `TURN_MS` later."""
TURN_MS: Final = 5_000
NODES_MAX: Final = 64
"""Nodes examined for one reservation, plus one per allocation."""


def reserve(books: Books, index: int, command: Reserve) -> Result:
    """Refresh failure records, release incomplete gangs, and reserve capacity for a starving job."""
    books.failures.refresh(command.time_ms)
    changes: list[Change] = []
    try:
        for gang, action in _gang_actions(books, command.time_ms):
            changes += ganging.apply_action(books, gang, action, index, command.time_ms)
        found = choose(books, command.time_ms)
    except JobError:  # raised only while deciding; the leader's controller hits the same error and quarantines the job
        found = None
    if found is None:
        return Result(index=index, changes=tuple(changes))
    books.reservations.put(found)
    job, names = books.jobs.by_number.get(found.job), books.nodes.names
    nodes = sorted(dict.fromkeys(names[seat.slot] for seat in found.seats))
    change: Change = ("reserve", {"index": index, "job": "" if job is None else job.id, "nodes": nodes})
    return Result(index=index, changes=(*changes, change))


def due(books: Books, now_ms: int) -> Reserve | None:
    """Return the Reserve command to propose at `now_ms` (Unix milliseconds), if any."""
    actions, reservation = list(_gang_actions(books, now_ms)), choose(books, now_ms)  # both may raise JobError
    return Reserve(now_ms) if actions or reservation is not None or books.failures.is_outdated(now_ms) else None


def _gang_actions(books: Books, now_ms: int) -> Iterator[tuple[JobRecord, ganging.Action]]:
    """Yield due actions lazily, least important gang first: the capacity that it releases may complete the next."""
    gangs = [books.jobs.by_number[number] for number in books.jobs.gangs]
    for job in sorted(gangs, key=lambda job: (job.spec.priority, -job.number)):
        with books.jobs.guard(job, "checking its gang"):
            action = ganging.next_action(books, job, now_ms, partial(_may_fit, books, job))
        if action is not None:
            yield job, action


def _may_fit(books: Books, job: JobRecord, ordinals: list[int]) -> bool:
    may_preempt = job.spec.preemption != "Never" and books.nodes.levels.any_below(job.spec.priority)
    return may_preempt or _seats(books, job, ordinals) is not None


def excluded_nodes(books: Books, job: JobRecord) -> list[int]:
    """Return the nodes that the job must not use now, even if no other node has free capacity.

    A job with limited retries does not spend them where it keeps failing, as long as another node will have capacity
    once its batch work finishes.
    """
    if job.spec.gang or (job.spec.backoff_limit < 0 and job.policy is not RestartPolicy.NEVER):
        return []
    slots = books.failures.repeated(job)
    return slots if slots and _seats(books, job, [0], slots) is not None else []


def choose(books: Books, time_ms: int) -> Reservation | None:
    """Return the reservation that should replace the current one, or None for no change."""
    standing = books.reservations.standing() if books.jobs.waiting else None
    holder, kept = standing or (None, NOBODYS)
    vain = holder is not None and not _will_fit(books, holder, kept)
    priority = None if holder is None or vain or time_ms - kept.since_ms >= KEPT_MS else holder.spec.priority
    kinds: dict[Hashable, tuple[JobRecord, list[int]]] = {}
    for job, ordinals in starving(books, time_ms):
        if job is not holder and (priority is None or job.spec.priority > priority):
            with books.jobs.guard(job, "reserving capacity"):
                kinds.setdefault(_kind(job, len(ordinals)), (job, ordinals))
    first = time_ms // TURN_MS * KINDS_MAX % len(kinds) if len(kinds) > KINDS_MAX else 0
    for job, ordinals in list(kinds.values())[first : first + KINDS_MAX]:
        with books.jobs.guard(job, "reserving capacity"):
            seats = _seats(books, job, ordinals, excluded_nodes(books, job))
        if seats is not None:
            return Reservation(job.number, job.version, time_ms, seats)
    return NOBODYS if vain else None


def _kind(job: JobRecord, count: int) -> Hashable:
    """Return a key that is equal for jobs that fit on the same nodes."""
    return job.wants, count


def _will_fit(books: Books, job: JobRecord, kept: Reservation) -> bool:
    """Return whether a reservation can still be met. A higher-priority service may have taken its capacity."""
    seats = Counter(seat.slot for seat in kept.seats)
    with books.jobs.guard(job, "reserving capacity"):
        return all(_room(books, job, slot) >= count for slot, count in seats.items())


def starving(
    books: Books, time_ms: int, only: Callable[[JobRecord], bool] | None = None
) -> Iterator[tuple[JobRecord, list[int]]]:
    """Yield starving jobs with the ordinals to place together, by priority and then by waiting time."""
    since_ms = time_ms - WAITED_MS
    jobs, late = books.jobs, list[tuple[int, int, int]]()
    for name in jobs.waiting:  # there may be tens of thousands
        job = jobs.by_id[name]
        if (began_ms := _began_ms(job)) <= since_ms and job.number not in jobs.ruled and (only is None or only(job)):
            late.append((-job.spec.priority, began_ms, job.number))
    nominated = dict.fromkeys(job.number for job, _ in holding(books))
    for _, _, number in heapq.nsmallest(JOBS_MAX, late):
        job = jobs.by_number[number]
        if job.number in nominated:
            continue  # it is already waiting for victims to exit
        if job.spec.gang and books.has_stopping_member(job):
            continue  # the reservation would cover only part of the gang
        rows = job.newest[job.newest != NONE]
        if len(rows) and books.attempts.placed_ms.gather(rows).max() > since_ms:
            continue
        waits = chain(job.waiting.ready(), job.waiting.later())
        ordinals = sorted(waits) if job.spec.gang else [min(waits)]
        if any((due_ms(job, books.attempts, ordinal) or 0) > since_ms for ordinal in ordinals):
            continue
        if name_of(books.profiles.chosen, job.spec.profile, job.namespace) not in BUILT_IN:
            continue  # a plugin's filter might reject the reserved nodes
        if not books.namespaces.lacks(job.namespace, job.takes, len(ordinals)):
            yield job, ordinals


def _began_ms(job: JobRecord) -> int:
    """Return when the job was submitted or its current run was due."""
    standing = job.standing
    return standing.run_ms if standing.run_ms > standing.time_ms else standing.time_ms


def _seats(books: Books, job: JobRecord, ordinals: list[int], excluded: Sequence[int] = ()) -> tuple[Seat, ...] | None:
    """Choose nodes for all these allocations, or return None."""
    nodes = world(books, ())
    request = request_for(job, nodes.resources)
    if request.lacks(nodes):
        return None
    fits, lacks = nodes.ready & filters.large_enough(nodes, request.need), np.zeros(len(nodes), dtype=np.int64)
    fits[list(excluded)] = False
    for admits in filters.by_marks(nodes, request):
        fits &= admits
    for whole, used, need in zip(nodes.capacity, nodes.used, request.need, strict=True):
        if need:
            fits &= whole >= need
            lacks += np.clip(need - (whole - used), 0, need) // max(1, need >> 10)
    seats: list[Seat] = []
    nearest = np.flatnonzero(fits)[np.argsort(lacks[fits], kind="stable")]
    for slot in nearest[: NODES_MAX + len(ordinals)].tolist():
        generation = books.nodes.entries[slot].generation
        some = ordinals[len(seats) :][: _room(books, job, slot)]
        seats += [Seat(ordinal, slot, generation) for ordinal in some]
        if len(seats) == len(ordinals):
            return tuple(seats)
    return None


def _room(books: Books, job: JobRecord, slot: int) -> int:
    """Return how many of the job's allocations fit on a node once its batch and stopping attempts have ended."""
    attempts, nodes = books.attempts, books.nodes
    left = np.array(nodes.room.sizes[slot])
    devices = np.array(nodes.gpus.free_of(slot))
    for row in nodes.rows[slot]:
        owner = books.job_of(row)
        stays = owner.spec.workload.kind == "service" or (owner is job and job.spec.gang)  # members wait for each other
        if stays and not attempts.stop_index[row]:
            left -= nodes.vector(attempts.need(row))
            if any(port in job.ports for port in attempts.ports.get(row, ())):
                return 0
        elif (held := attempts.gpus.get(row)) is not None:
            devices[list(held.devices)] += held.thousandths
    for other, _ in standing_on(books, slot) if len(books.nominations) else ():
        if other is not job:
            left -= nodes.vector(other.need)
    asked = zip(left.tolist(), nodes.vector(job.need), strict=True)
    most = max(0, min((have // need for have, need in asked if need), default=256))
    if job.ports:
        most = min(most, 1)
    return gpus.times(devices, job.spec.gpu_thousandths, most)

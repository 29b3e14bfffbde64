"""Apply Reserve: reserve nodes for a starving job.

Small allocations take capacity as soon as it is freed, so a gang or a large allocation could wait forever. A job that
has had no placement for `WAITED_MS` gets the nodes that are closest to fitting it once their batch jobs end. Services
do not end, so their capacity counts as used.

The same periodic command expires failure records, releases incomplete gangs and lets features update their holds.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final

import numpy as np

from scheduler.engine import filters
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.engine.rules import gpus
from scheduler.errors import JobError
from scheduler.model.commands import Reserve
from scheduler.model.types import RestartPolicy
from scheduler.state.apply import gang_lifecycle
from scheduler.state.apply.preemption import valid_nominations, valid_nominations_on
from scheduler.state.estimates import NEVER
from scheduler.state.evaluations import due_ms
from scheduler.state.results import Change, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.reservations import NO_RESERVATION, Reservation, ReservedNode
from scheduler.state.views import cluster_view, request_for

WAITED_MS: Final = 10_000
RESERVATION_TTL_MS: Final = 300_000
"""After this long, another starving job may take over the reservation."""
JOBS_MAX: Final = 256
CLASSES_MAX: Final = 4
"""Equivalence classes examined per pass. The next ones get their turn `TURN_MS` later."""
TURN_MS: Final = 5_000
NODES_MAX: Final = 64
"""Nodes examined for one reservation, plus one per allocation."""


def reserve(store: StateStore, index: int, command: Reserve) -> Result:
    """Refresh failure records, release incomplete gangs, and reserve capacity for a starving job."""
    store.failures.refresh(command.time_ms)
    changes: list[Change] = []
    try:
        for gang, action in _gang_actions(store, command.time_ms):
            changes += gang_lifecycle.apply_gang_action(store, gang, action, index, command.time_ms)
        for feature in store.features:
            changes.extend(feature.refresh(index, command.time_ms))
        found = choose_reservation(store, command.time_ms)
    except JobError:  # raised only while deciding; the leader's controller hits the same error and quarantines the job
        found = None
    if found is None:
        return Result(index=index, changes=tuple(changes))
    store.reservations.put(found)
    job, names = store.jobs.by_number.get(found.job), store.nodes.names
    nodes = sorted(dict.fromkeys(names[reserved_node.slot] for reserved_node in found.nodes_reserved))
    change: Change = ("reserve", {"index": index, "job": "" if job is None else job.id, "nodes": nodes})
    return Result(index=index, changes=(*changes, change))


def reservation_due(store: StateStore, now_ms: int) -> Reserve | None:
    """Return the Reserve command to propose at `now_ms` (Unix milliseconds), if any."""
    # Evaluate both, so that a JobError in either reaches the controller.
    actions, reservation = list(_gang_actions(store, now_ms)), choose_reservation(store, now_ms)
    is_due = bool(actions) or reservation is not None or store.failures.is_outdated(now_ms)
    is_due = is_due or any(feature.needs_refresh(now_ms) for feature in store.features)
    return Reserve(now_ms) if is_due else None


def bookings_in_the_way(store: StateStore, now_ms: int, select: Callable[[JobRecord], bool]) -> list[JobRecord]:
    """Return the selected jobs whose bookings alone keep the starving job off its reserved nodes, oldest first."""
    holds, estimates = store.holds, store.estimates
    current = store.reservations.active() if holds.has_bookings() else None
    if current is None or current[0].number in holds.due_ms:
        return []
    (job, kept), numbers = current, dict[int, None]()
    need, outranks = np.array(estimates.need(job)[:-1]), holds.outranking(job)

    def counts(number: int) -> bool:
        return select(store.jobs.by_number[number]) and outranks(number)

    for slot, count in Counter(node.slot for node in kept.nodes_reserved if node.slot in holds.on).items():
        spare = np.array(estimates.free(slot)[:-1]) - count * need
        withheld = holds.withheld_from(job, slot, now_ms, counts)
        if withheld and (spare >= 0)[need > 0].all() and (spare < withheld)[need > 0].any():
            numbers |= dict.fromkeys(filter(counts, holds.on[slot]))
    return [store.jobs.by_number[number] for number in sorted(numbers)]


def _gang_actions(store: StateStore, now_ms: int) -> Iterator[tuple[JobRecord, gang_lifecycle.GangAction]]:
    """Yield due actions lazily, least important gang first: the capacity that it releases may complete the next."""
    gangs = [store.jobs.by_number[number] for number in store.jobs.gangs]
    for job in sorted(gangs, key=lambda job: (job.spec.priority, -job.number)):
        with store.jobs.guard(job, "checking its gang"):
            action = gang_lifecycle.next_gang_action(store, job, now_ms, partial(_may_fit, store, job))
        if action is not None:
            yield job, action


def _may_fit(store: StateStore, job: JobRecord, ordinals: list[int]) -> bool:
    may_preempt = job.spec.preemption != "Never" and store.nodes.by_priority.any_below(job.spec.priority)
    return may_preempt or _choose_nodes(store, job, ordinals) is not None


def excluded_nodes(store: StateStore, job: JobRecord) -> list[int]:
    """Return the nodes that the job must not use now, even if no other node has free capacity.

    A job with limited retries does not spend them where it keeps failing, as long as another node will have capacity
    once its batch work finishes.
    """
    if job.spec.gang or (job.spec.backoff_limit < 0 and job.policy is not RestartPolicy.NEVER):
        return []
    slots = [] if job.is_pinned else store.failures.repeated(job)
    return slots if slots and _choose_nodes(store, job, [0], slots) is not None else []


def choose_reservation(store: StateStore, time_ms: int) -> Reservation | None:
    """Return the reservation that should replace the current one, or None for no change."""
    current = store.reservations.active() if store.jobs.pending else None
    holder, kept = current or (None, NO_RESERVATION)
    is_futile = holder is not None and (store.holds.has_bookings(holder) or not _will_fit(store, holder, kept))
    priority = (
        None if holder is None or is_futile or time_ms - kept.since_ms >= RESERVATION_TTL_MS else holder.spec.priority
    )
    classes: dict[Hashable, tuple[JobRecord, list[int]]] = {}
    for job, ordinals in starving(store, time_ms):
        if job is not holder and (priority is None or job.spec.priority > priority):
            with store.jobs.guard(job, "reserving capacity"):
                classes.setdefault((job.feasibility_key, len(ordinals)), (job, ordinals))
    first = time_ms // TURN_MS * CLASSES_MAX % len(classes) if len(classes) > CLASSES_MAX else 0
    for job, ordinals in list(classes.values())[first : first + CLASSES_MAX]:
        with store.jobs.guard(job, "reserving capacity"):
            reserved = _choose_nodes(store, job, ordinals, excluded_nodes(store, job))
        if reserved is not None:
            return Reservation(job.number, job.version, time_ms, reserved, _start_ms(store, job, reserved, time_ms))
    return NO_RESERVATION if is_futile else None


def _start_ms(store: StateStore, job: JobRecord, reserved: Sequence[ReservedNode], now_ms: int) -> int:
    """Return when the reserved nodes are expected to have room, or 0 if that depends on work without an estimate."""
    estimates, start_ms = store.estimates, now_ms
    for slot, count in Counter(each.slot for each in reserved).items():
        lacking = count * np.array(estimates.need(job)) - estimates.free(slot)
        for end_ms, row in sorted((estimates.expected_end_ms(row, now_ms), row) for row in store.nodes.rows[slot]):
            if (lacking <= 0).all():
                break
            if end_ms >= NEVER:
                return 0
            lacking, start_ms = lacking - estimates.held_by(row), max(start_ms, end_ms)
    return start_ms


def _will_fit(store: StateStore, job: JobRecord, kept: Reservation) -> bool:
    """Return whether a reservation can still be met. A higher-priority service may have taken its capacity."""
    reserved = Counter(reserved_node.slot for reserved_node in kept.nodes_reserved)
    with store.jobs.guard(job, "reserving capacity"):
        return all(_eventual_fit_count(store, job, slot) >= count for slot, count in reserved.items())


def starving(
    store: StateStore, time_ms: int, only: Callable[[JobRecord], bool] | None = None
) -> Iterator[tuple[JobRecord, list[int]]]:
    """Yield starving jobs with the ordinals to place together, by priority and then by waiting time."""
    since_ms = time_ms - WAITED_MS
    jobs, overdue = store.jobs, list[tuple[int, int, int]]()
    for name in jobs.pending:  # there may be tens of thousands
        job = jobs.by_id[name]
        if (
            (began_ms := _began_ms(job)) <= since_ms
            and job.number not in jobs.with_workload_rules
            and not job.is_pinned
            and not store.holds.has_bookings(job)
            and (only is None or only(job))
        ):
            overdue.append((-job.spec.priority, began_ms, job.number))
    nominated = dict.fromkeys(job.number for job, _ in valid_nominations(store))
    for _, _, number in heapq.nsmallest(JOBS_MAX, overdue):
        job = jobs.by_number[number]
        if job.number in nominated:
            continue  # it is already waiting for victims to exit
        if job.spec.gang and store.has_stopping_member(job):
            continue  # the reservation would cover only part of the gang
        rows = job.newest[job.newest != NONE]
        if len(rows) and store.attempts.placed_ms.gather(rows).max() > since_ms:
            continue
        waits = chain(job.pending.ready(), job.pending.in_backoff())
        ordinals = sorted(waits) if job.spec.gang else [min(waits)]
        if any((due_ms(job, store.attempts, ordinal) or 0) > since_ms for ordinal in ordinals):
            continue
        if profile_name(store.profiles.selected, job.spec.profile, job.namespace) not in BUILT_IN:
            continue  # a plugin's filter might reject the reserved nodes
        if not store.namespaces.shortfalls(job.namespace, job.usage, len(ordinals)):
            yield job, ordinals


def _began_ms(job: JobRecord) -> int:
    """Return when the job was submitted or its current run was due."""
    due_ms, submitted_ms = job.runs.due_ms, job.status.time_ms
    return due_ms if due_ms > submitted_ms else submitted_ms


def _choose_nodes(
    store: StateStore, job: JobRecord, ordinals: list[int], excluded: Sequence[int] = ()
) -> tuple[ReservedNode, ...] | None:
    """Choose nodes for all these allocations, or return None."""
    nodes = cluster_view(store, ())
    request = request_for(job, nodes.resources)
    if request.needs_unknown_resource(nodes):
        return None
    fits, shortfall = nodes.ready & filters.large_enough(nodes, request.need), np.zeros(len(nodes), dtype=np.int64)
    fits[list(excluded)] = False
    for mask in filters.static_masks(nodes, request):
        fits &= mask
    for total, used, need in zip(nodes.capacity, nodes.used, request.need, strict=True):
        if need:
            fits &= total >= need
            shortfall += np.clip(need - (total - used), 0, need) // max(1, need >> 10)
    reserved: list[ReservedNode] = []
    nearest = np.flatnonzero(fits)[np.argsort(shortfall[fits], kind="stable")]
    for slot in nearest[: NODES_MAX + len(ordinals)].tolist():
        generation = store.nodes.entries[slot].generation
        some = ordinals[len(reserved) :][: _eventual_fit_count(store, job, slot)]
        reserved += [ReservedNode(ordinal, slot, generation) for ordinal in some]
        if len(reserved) == len(ordinals):
            return tuple(reserved)
    return None


def _eventual_fit_count(store: StateStore, job: JobRecord, slot: int) -> int:
    """Return how many of the job's allocations fit on a node once its batch and stopping attempts have ended."""
    attempts, nodes = store.attempts, store.nodes
    left = np.array(nodes.capacities.allocatable[slot])
    devices = np.array(nodes.gpus.free_of(slot))
    cpus = nodes.cpus.pools.get(slot) if job.exclusive_cpus else None
    for row in nodes.rows[slot]:
        owner = store.job_of(row)
        stays = owner.spec.workload.kind != "batch" or (owner is job and job.spec.gang)  # members wait for each other
        if stays and not attempts.stop_index[row]:
            left -= nodes.vector(attempts.need(row))
            if any(port in job.ports for port in attempts.ports.get(row, ())):
                return 0
            continue
        cpus = cpus and cpus.released(attempts.cpus.get(row, ()))
        if (held := attempts.gpus.get(row)) is not None:
            devices[list(held.devices)] += held.thousandths
    for other, _ in valid_nominations_on(store, slot) if len(store.nominations) else ():
        if other is not job:
            left -= nodes.vector(other.need)
    amounts = zip(left.tolist(), nodes.vector(job.need), strict=True)
    fit_count = max(0, min((have // need for have, need in amounts if need), default=256))
    if job.ports:
        fit_count = min(fit_count, 1)
    if cpus is not None:
        fit_count = cpus.fit_count(job.exclusive_cpus, fit_count)
    return gpus.fit_count(devices, job.spec.gpu_thousandths, fit_count)

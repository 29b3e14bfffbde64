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
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.errors import JobError
from scheduler.model.commands import Reserve
from scheduler.model.types import RestartPolicy
from scheduler.state.apply import gang_lifecycle, plan_apply
from scheduler.state.claims import FreeCapacity
from scheduler.state.estimates import NEVER
from scheduler.state.evaluations import due_ms
from scheduler.state.holds import Hold, HoldKind, Reservation
from scheduler.state.results import Change, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import cluster_view, request_for

WAITED_MS: Final = 10_000
RESERVATION_TTL_MS: Final = 300_000
"""After this long, another starving job may take over the reservation."""
RULES_WAIT_MS: Final = 300_000
"""How long a restart hold waits for affinity and spread to admit it. The workloads it needs may be restarting too."""
JOBS_MAX: Final = 256
CLASSES_MAX: Final = 4
"""Equivalence classes examined per pass. The next ones get their turn `TURN_MS` later."""
TURN_MS: Final = 5_000
NODES_MAX: Final = 64
"""Nodes examined for one reservation, plus one per allocation."""


def reserve(store: StateStore, index: int, command: Reserve) -> Result:
    """Refresh failure records, release incomplete gangs and useless holds, and reserve capacity for a starving job."""
    store.failures.refresh(command.time_ms)
    changes: list[Change] = []
    try:
        for gang, action in _gang_actions(store, command.time_ms):
            changes += gang_lifecycle.apply_gang_action(store, gang, action, index, command.time_ms)
        for job, ordinals in _useless_restart_holds(store, command.time_ms):
            store.holds.release(job, (HoldKind.RESTART,), ordinals=ordinals)
            changes.append(("hold-released", {"index": index, "job": job.id}))
        for feature in store.features:
            changes.extend(feature.refresh(index, command.time_ms))
        reservation = choose_reservation(store, command.time_ms)
    except JobError:  # raised only while deciding; the leader's controller hits the same error and quarantines the job
        reservation = None
    if reservation is None:
        return Result(index=index, changes=tuple(changes))
    store.holds.reserve(reservation)
    nodes = sorted(dict.fromkeys(store.nodes.names[hold.slot] for hold in reservation.holds))
    change: Change = ("reserve", {"index": index, "job": reservation.job.id if nodes else "", "nodes": nodes})
    return Result(index=index, changes=(*changes, change))


def reservation_due(store: StateStore, now_ms: int) -> Reserve | None:
    """Return the Reserve command to propose at `now_ms` (Unix milliseconds), if any."""
    # Evaluate both, so that a JobError in either reaches the controller.
    actions, reservation = list(_gang_actions(store, now_ms)), choose_reservation(store, now_ms)
    is_due = bool(actions) or reservation is not None or store.failures.is_outdated(now_ms)
    is_due = is_due or any(feature.needs_refresh(now_ms) for feature in store.features)
    return Reserve(now_ms) if _useless_restart_holds(store, now_ms) or is_due else None


def _useless_restart_holds(store: StateStore, now_ms: int) -> list[tuple[JobRecord, list[int]]]:
    """Return, by job, the ordinals whose holds are obsolete or fail a rule too costly to check on each read."""
    useless = []
    for job, _ in store.holds.restarting():
        with store.jobs.guard(job, "checking its holds"):
            excluded = excluded_nodes(store, job)
            holds = store.holds.of(job.number, HoldKind.RESTART)
            ordinals = [hold.ordinal for hold in holds if _is_useless(store, job, hold, excluded, now_ms)]
        if ordinals:
            useless.append((job, ordinals))
    return useless


def _is_useless(store: StateStore, job: JobRecord, hold: Hold, excluded: list[int], now_ms: int) -> bool:
    if not store.restart_holds.is_awaited(job, hold.ordinal, hold.slot):
        return True
    if (due_ms(job, store.attempts, hold.ordinal) or 0) > now_ms:
        return False
    if hold.slot in excluded and store.failures.penalties(job, hold.ordinal).get(hold.slot, 0) >= 0:
        return True
    may_roll_back = job.rollout.is_active and job.spec.update.auto_rollback
    if may_roll_back or now_ms - store.attempts.ended_ms[job.newest_row(hold.ordinal)] < RULES_WAIT_MS:
        return False
    return plan_apply.check_constraints(store, job, store.nodes.names[hold.slot]) is not None


def bookings_in_the_way(store: StateStore, now_ms: int, select: Callable[[JobRecord], bool]) -> list[JobRecord]:
    """Return the selected jobs whose bookings alone keep the starving job off its reserved nodes, oldest first."""
    holds = store.holds
    reservation = holds.reservation() if holds.has_bookings() else None
    if reservation is None or reservation.job.number in holds.due_ms:
        return []
    job, numbers = reservation.job, set[int]()
    outranks = holds.outranking(job)

    def counts(number: int) -> bool:
        return select(store.jobs.by_number[number]) and outranks(number)

    for slot, count in Counter(hold.slot for hold in reservation.holds).items():
        free = FreeCapacity(store.nodes, store.attempts, slot)
        if free.check(job, count) is None:
            free.take(holds.booked_against(job, slot, now_ms, counts))
            if free.check(job, count) is not None:
                numbers.update(holder.number for holder, _ in holds.bookings_on(slot, NEVER, counts))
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
    has_limit = max(job.spec.backoff_limit, job.spec.retries_per_allocation) >= 0
    if job.spec.gang or not (has_limit or job.policy is RestartPolicy.NEVER):
        return []
    slots = [] if job.is_pinned else store.failures.repeated(job)
    return slots if slots and _choose_nodes(store, job, [0], slots) is not None else []


def choose_reservation(store: StateStore, time_ms: int) -> Reservation | None:
    """Return the reservation that should replace the current one, or None for no change. One without holds ends it."""
    current = store.holds.reservation()
    holder, priority, fallback = None, None, None
    if current is not None:
        holder = current.job
        if store.holds.has_bookings(holder) or not _will_fit(store, current):
            fallback = Reservation(holder, ())
        elif time_ms - current.holds[0].since_ms < RESERVATION_TTL_MS:
            priority = holder.spec.priority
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
            start_ms = _start_ms(store, job, reserved, time_ms)
            return Reservation(job, tuple(replace(hold, start_ms=start_ms, since_ms=time_ms) for hold in reserved))
    return fallback


def _start_ms(store: StateStore, job: JobRecord, reserved: Sequence[Hold], now_ms: int) -> int:
    """Return when the reserved nodes are expected to have room, or 0 if that depends on work without an estimate."""
    estimates, start_ms = store.estimates, now_ms
    for slot, count in Counter(hold.slot for hold in reserved).items():
        lacking = count * np.array(estimates.need(job)) - estimates.free(slot)
        for end_ms, row in sorted((estimates.expected_end_ms(row, now_ms), row) for row in store.nodes.rows[slot]):
            if (lacking <= 0).all():
                break
            if end_ms >= NEVER:
                return 0
            lacking, start_ms = lacking - estimates.held_by(row), max(start_ms, end_ms)
    return start_ms


def _will_fit(store: StateStore, reservation: Reservation) -> bool:
    """Return whether a reservation can still be met. A higher-priority service may have taken its capacity."""
    job, reserved = reservation.job, Counter(hold.slot for hold in reservation.holds)
    with store.jobs.guard(job, "reserving capacity"):
        return all(_eventual_fit_count(store, job, slot, count) == count for slot, count in reserved.items())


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
            and not has_workload_rules(job.spec.rules)
            and not job.is_pinned
            and not store.holds.has_bookings(job)
            and (only is None or only(job))
        ):
            overdue.append((-job.spec.priority, began_ms, job.number))
    nominated = dict.fromkeys(job.number for job, _ in store.holds.nominations())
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
) -> tuple[Hold, ...] | None:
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
    reserved: list[Hold] = []
    nearest = np.flatnonzero(fits)[np.argsort(shortfall[fits], kind="stable")]
    for slot in nearest[: NODES_MAX + len(ordinals)].tolist():
        generation = store.nodes.entries[slot].generation
        remaining = ordinals[len(reserved) :]
        fitting = remaining[: _eventual_fit_count(store, job, slot, len(remaining))]
        reserved += [Hold(HoldKind.RESERVATION, slot, ordinal, job.version, generation) for ordinal in fitting]
        if len(reserved) == len(ordinals):
            return tuple(reserved)
    return None


def _eventual_fit_count(store: StateStore, job: JobRecord, slot: int, limit: int) -> int:
    """Return how many of the job's allocations fit on a node once its batch and stopping attempts have ended."""
    leaving = []
    for row in store.nodes.rows[slot]:
        owner = store.job_of(row)
        stays = owner.spec.workload.kind != "batch" or (owner is job and job.spec.gang)  # members wait for each other
        if not stays or store.attempts.stop_index[row]:
            leaving.append(row)
    return store.holds.eventually_available_to(job, slot, leaving).fit_count(job, limit)

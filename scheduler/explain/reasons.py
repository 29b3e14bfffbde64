"""Human-readable reasons for a job's state, for blocked preemptions and for replaced allocations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import le
from typing import Final

import numpy as np

from scheduler.engine import filters
from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.filters import FITS, Verdicts
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.explain.rollouts import describe_wait
from scheduler.model.lifecycle import backoff_ms
from scheduler.model.resources import RESOURCES
from scheduler.model.responses.allocations import AllocationCounts
from scheduler.model.responses.explain import BlockingQuota, NearestNode, Replacement
from scheduler.model.types import (
    DISK_PRESSURE,
    LEAVING,
    NO_CRON,
    UNHEALTHY,
    AllocationState,
    ContainerStatus,
    Exit,
    ExitReason,
    RestartPolicy,
)
from scheduler.model.units import format_duration, format_time
from scheduler.planner.preemption import passing_without
from scheduler.state import views
from scheduler.state.apply.jobs import progress
from scheduler.state.apply.nodes.attributes import describe_evictions
from scheduler.state.apply.placement import checks
from scheduler.state.apply.placement.reservation import is_delayed
from scheduler.state.capacity import system_claims
from scheduler.state.capacity.free import Claim, FreeCapacity
from scheduler.state.capacity.holds import HoldKind, Reservation
from scheduler.state.capacity.placeholders import Placeholder
from scheduler.state.capacity.places import SHARED
from scheduler.state.capacity.precedence import Waiter
from scheduler.state.capacity.replacements import nodes_with_room
from scheduler.state.cluster_state import ClusterState
from scheduler.state.estimates import NEVER
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE, UNKNOWN_CODE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.namespaces import over_quota
from scheduler.state.views import count_unfinished, describe_drain

NODES_NAMED: Final = 4
TAINT_REMEDIES: Final = {
    DISK_PRESSURE: "free disk space on {}",
    LEAVING: "start the agent of {} again",
    UNHEALTHY: "fix the problem that `skerry node show {}` reports",
}
"""How to clear each taint that an agent sets automatically, by key."""

REPLACEMENTS_SHOWN: Final = 10

BUDGETS_NAMED: Final = 4
CLAIMED_NODES_MAX: Final = 100
"""On how many nodes one explanation evaluates the claims of system jobs."""


def reason(
    state: ClusterState,
    job: JobRecord,
    row: int,
    nodes: dict[str, int],
    nearest: NearestNode | None,
    now_ms: int,
    blocking_budgets: str = "",
    gang_capacity: tuple[int, int] = (0, 0),
) -> str:
    """Summarise a job's scheduling state in one line.

    The first case that applies is reported: the job has ended, nothing is pending, the pending allocations are not due
    yet, or they wait for a node.

    Args:
        state: The applied state.
        job: The job to describe, as the record of the explained allocation's revision.
        row: The newest attempt of the explained allocation, or -1.
        nodes: Node counts for that allocation: total, fitting, and by first failing filter.
        nearest: The node that comes closest to fitting, and the change it needs.
        now_ms: Unix milliseconds.
        blocking_budgets: A description of the disruption budgets that prevent preemption.
        gang_capacity: How many members of a gang fit at once: now, and on empty nodes.
    """
    store = state.store
    counts, rollout = views.counts(store, job.stored), describe_wait(store, job.stored, now_ms)
    surplus = _surplus(state, job) + _deferred_stops(store, job)
    whys = describe_drain(store, job), describe_evictions(store, job, now_ms), rollout
    eviction_note = "".join(f"; {why}" for why in (*whys, progress.describe(store, job.stored)) if why) + surplus
    lost = describe_unknown(state, job)
    notes = f"; {lost}{eviction_note}" if lost else eviction_note
    if job.stopped:
        left = count_unfinished(store, job)
        exiting = f"; {left} attempts have not exited yet" if left else ""
        return f"the job was stopped{exiting}{surplus}"
    if job.progress.outcome:
        return f"{_schedule_note(state, job)}{progress.describe(store, job)}{_last_exit(state, row)}"
    if job.gang_failed:
        return "a member of the gang failed and will not be retried, so the other members were stopped"
    if job.is_system and not job.desired:
        return f"no node is eligible: {describe_failures(nodes)}"
    if not len(job.pending):
        placed = _describe_placed(store, job.stored, counts, notes)
        return f"{_schedule_note(state, job)}{placed}{_last_exit(state, row)}"
    wanted = job.desired + job.rollout.surge
    if job.delay.until_ms > now_ms:
        until = f"{format_time(job.delay.until_ms)}: {job.delay.reason}"
        return f"{len(job.pending)} of {wanted} allocations are delayed until {until}"
    # A backoff that has ended stays in the queue until this replica plans, which it does not while it has no nodes.
    if not job.pending.ready_count() and (due_ms := job.pending.next_due_ms() or 0) > now_ms:
        wait_s = (due_ms - now_ms) / 1000
        backoff_note = f"{counts.backing_off} of {wanted} allocations back off, the next for {wait_s:.1f} s more"
        # If the allocation has a local volume, `nearest` is that volume's node, even after the node was removed.
        removed = f"; {nearest.change}" if nearest and nearest.node not in store.nodes.slot_of else ""
        return f"{backoff_note}{_last_exit(state, row)}{removed}{eviction_note}"
    reserved = _reservation_note(state, job, now_ms) + _cooldown_note(store, job, now_ms)
    reserved += _booking_note(store, job, now_ms)
    reserved += _nomination_note(store, job, now_ms) + _system_job_note(store, job, now_ms)
    others = f"{_priority_note(state, job)}{reserved}{_placeholder_note(state, job)}{eviction_note}"
    waiting = f"{job.pending.ready_count() or len(job.pending)} of {wanted} allocations wait{others}"
    if leaving := _preemption_note(state, job):
        elsewhere = "" if job.is_pinned else "; it takes any other node that becomes free first"
        return f"{waiting}; {leaving}{elsewhere}"
    if reached := blocking_quota(state, job):
        return f"{waiting}; {reached.reason}; {reached.change}"
    # The filters behind `nearest` know neither addresses nor dynamic ports, so those are reported separately.
    if full := _without_addresses(store, job):
        names = _format_nodes([store.nodes.names[slot] for slot in full])
        waiting += f"; the subnet has too few free addresses on {names}"
        if not nearest:
            return f"{waiting}: add nodes, or stop other allocations there"
    if ports_note := _dynamic_ports_note(store, job):
        waiting += ports_note
        if not nearest:
            return f"{waiting}: add nodes with other addresses, or declare fewer ports"
    return waiting + _fit_note(state, job, nodes, nearest, now_ms, blocking_budgets, gang_capacity)


def _describe_placed(store: StateStore, job: JobRecord, counts: AllocationCounts, notes: str) -> str:
    """Describe a job without pending allocations: how many run, why others do not, and how many have ended."""
    attempts = "1 attempt is" if job.live == 1 else f"{job.live} attempts are"
    placed = "" if job.live == counts.running else f", {attempts} placed"
    # An attempt whose only container awaits its restart has the state "running", but runs nothing.
    running = counts.running - sum(len(store.attempts.containers[row]) == 1 for row in _restarting(store, job))
    unready = f", {counts.ready} ready" if counts.ready < running else ""
    failure = _probe_failure(store, job) if job.live > counts.ready else ""
    live = f"{running} of {job.desired} allocations run{unready}{placed}{failure}{notes}"
    endings = {"complete": counts.complete, "failed": counts.failed, "lost": counts.lost, "stopped": counts.stopped}
    ended = ", ".join(f"{count} {name}" for name, count in endings.items() if count)
    stopping = "; stopping allocations are placed again once their exit is reported" if counts.stopping else ""
    past = f"; ended: {ended}" if ended else ""
    missing = store.objects.missing(job.spec) if counts.placed else ()
    live += "".join(f"; {why}" for why in missing)
    if restarting := describe_restarting(store, job):
        live += f"; {restarting}"
    return f"{live}{past}{stopping}"


def _dynamic_ports_note(store: StateStore, job: JobRecord) -> str:
    """Name the nodes that have too few dynamic host ports for the job, or return ""."""
    exhausted = store.dynamic_ports.exhausted(job.namespace, job.free_ports_needed)
    if not exhausted:
        return ""
    names = _format_nodes([store.nodes.names[slot] for slot in exhausted])
    note = f"; too few dynamic host ports are free on {names}"
    share = store.dynamic_ports.share(job.namespace)
    most_held = max(store.dynamic_ports.held_by(job.namespace).values(), default=0)
    if most_held + job.free_ports_needed > share:
        note += f" within the share of {share} (skerry namespace set {job.namespace} host-ports=N raises it)"
    return note


def _fit_note(
    state: ClusterState,
    job: JobRecord,
    nodes: dict[str, int],
    nearest: NearestNode | None,
    now_ms: int,
    blocking_budgets: str,
    gang_capacity: tuple[int, int],
) -> str:
    """Say whether the pending allocations fit on the nodes, and if not, why. The arguments are those of `reason`."""
    store, fitting = state.store, nodes["fit"]
    members_now, members_if_empty = gang_capacity
    budgets = f"; {blocking_budgets}" if blocking_budgets else ""
    if job.is_system:
        first = f"the first needs {nearest.node}: {nearest.change}" if nearest else "the next plan places one"
        return f"; {first}{budgets}"
    if job.spec.gang and store.has_stopping_member(job):
        return ", all or none; they are placed together with the members that are still stopping"
    if excluded := state.excluded_nodes(job):
        names = ", ".join(store.nodes.names[slot] for slot in excluded[:NODES_NAMED])
        return f"; the job keeps failing on {names}, so it waits for capacity on another node"
    if 0 < members_if_empty < job.pending.ready_count():
        return f", all or none; even if nothing else ran, the nodes would have room for {members_if_empty} at once"
    if fitting and job.spec.gang:
        room = f", all or none; {fitting} of {nodes['nodes']} nodes have room for one"
        if members_now < job.pending.ready_count():
            return f"{room}, and together for {members_now}{budgets}"
        if has_workload_rules(job.spec.rules):
            return f"{room}, and together for all, unless its rules allow fewer at once{budgets}"
        then = "once no member is in backoff" if job.pending.backing_off() else "so the next plan places them"
        return f"{room}, and together for all, {then}"
    if fitting:
        return f"; {fitting} of {nodes['nodes']} nodes fit, so the next plan places one"
    near = f"; nearest is {nearest.node}: {nearest.change}" if nearest else ""
    failures = describe_failures(nodes)
    return f"; 0 of {nodes['nodes']} nodes fit: {failures}{near}{budgets}{_no_fit_notes(state, job, now_ms)}"


def blocking_quota(state: ClusterState, job: JobRecord) -> BlockingQuota | None:
    """Return the quota that blocks the next allocation, or all pending members of a gang, if any."""
    count = job.pending.ready_count() if job.spec.gang else min(1, job.pending.ready_count())
    if not count or not state.store.namespaces.has_quota(job.namespace):
        return None
    held = Counter[str]()
    for nominee in _nominees_with_quota(state.store, job).values():
        held.update(nominee)
    ready = islice(state.store.revisions.among(job, job.pending.ready()), count)
    balance = state.store.placeholders.quota_balance(job, ready, held)
    return over_quota(state.store.namespaces, job.namespace, job.usage, count, balance)


def _nominees_with_quota(store: StateStore, job: JobRecord) -> dict[str, Counter[str]]:
    """Return the quota that planners keep from a job for nominated allocations, by allocation."""
    nominations = store.precedence.nominations()
    if any(holder is job for holder, _ in nominations):
        return {}
    return {
        holder.allocation(hold.ordinal): Counter(holder.usage)
        - Counter(store.placeholders.own_quota(holder, hold.ordinal))
        for holder, hold in nominations
        if holder.namespace == job.namespace and store.precedence.binds(Waiter(hold.kind, holder), job, 0)
    }


def _schedule_note(state: ClusterState, job: JobRecord) -> str:
    """Describe a periodic job's overlapping runs, or the schedule that it is waiting for."""
    cron = job.spec.cron
    if runs := state.store.jobs.overlapping_runs(job):
        return f"other runs are active as {', '.join(run.id for run in runs)}; "
    if cron.suspend:
        return "its schedule is suspended; "
    idle = cron != NO_CRON and not count_unfinished(state.store, job)
    return f"waiting for its next run, {cron.schedule} ({cron.zone}); " if idle else ""


def _reservation_note(state: ClusterState, job: JobRecord, now_ms: int) -> str:
    """Describe the reservations that affect this job."""
    reservations = state.store.holds.reservations()
    return "".join(_describe_reservation(state, reservation, job, now_ms) for reservation in reservations)


def _cooldown_note(store: StateStore, job: JobRecord, now_ms: int) -> str:
    cooldown = store.holds.cooldowns.get(job.spec.pool)
    if cooldown is None or cooldown.until_ms <= now_ms:
        return ""
    if not is_delayed(store, job) or store.holds.has(job, (HoldKind.RESERVATION,)):
        return ""
    return f"; after a backlog, its pool pauses batch reservations until {format_time(cooldown.until_ms)} at the latest"


def _describe_reservation(state: ClusterState, reservation: Reservation, job: JobRecord, now_ms: int) -> str:
    if not reservation.concerns(job.spec.pool) or reservation.job.spec.priority < job.spec.priority:
        return ""
    holder, start_ms = reservation.job, reservation.holds[0].start_ms
    shown = _format_nodes(list(dict.fromkeys(state.store.nodes.names[hold.slot] for hold in reservation.holds)))
    since = f" from {format_time(start_ms)}" if start_ms > now_ms else ""
    if holder is job:
        return f"; {shown} reserved for it{since}"
    if not state.store.precedence.binds(Waiter.of(reservation), job, now_ms):
        return ""
    if not any(_is_kept_off(state.store, job, hold.slot, now_ms) for hold in reservation.holds):
        return ""
    return f"; {shown} reserved{since} for {holder.id}, which has waited longer{_overlap(job) if since else ''}"


def _is_kept_off(store: StateStore, job: JobRecord, slot: int, now_ms: int, claims: Sequence[Claim] = ()) -> bool:
    """Return whether a node suits the job, but lacks room for it beside its holds and `claims`."""
    if job.is_system and job.ordinal_on.get(slot, NONE) not in job.pending:
        return False
    ordinal = job.ordinal_on.get(slot, next(job.pending.ready(), NONE))
    free = store.precedence.available_to(job, ordinal, slot, now_ms)
    free.take(claims)
    lacks_room = free.check(job, len(job.pending) if job.spec.gang else 1) is not None
    return lacks_room and store.retention.suits(job, slot)


def _nomination_note(store: StateStore, job: JobRecord, now_ms: int) -> str:
    """Describe the first nomination of another job that keeps this one from free capacity."""
    for holder, hold in store.precedence.nominations():
        goes_first = holder is not job and store.precedence.binds(Waiter(hold.kind, holder), job, now_ms)
        has_room = goes_first and FreeCapacity(store.nodes, store.attempts, hold.slot).check(job) is None
        if has_room and _is_kept_off(store, job, hold.slot, now_ms):
            return f"; capacity on {store.nodes.names[hold.slot]} is being freed for {holder.allocation(hold.ordinal)}"
    return ""


def system_claims_against(store: StateStore, job: JobRecord, ordinal: int, now_ms: int) -> dict[int, list[Claim]]:
    """Return what an allocation must leave to waiting system jobs, by slot, on nodes where it would otherwise fit."""
    preceding = [other for other in system_claims.claimants(store) if system_claims.binds(store, other, job)]
    if not preceding:
        return {}
    view = views.cluster_view(store, ())
    verdicts = filters.verdicts(view, views.request_for(job, view.resources), view.used)
    awaited = np.unique([slot for other in preceding for slot in system_claims.awaited_slots(other)])
    slots, by_slot = awaited[verdicts[awaited] == FITS].tolist(), dict[int, list[Claim]]()
    for slot in slots[:CLAIMED_NODES_MAX]:
        by_slot[slot] = list(checks.system_claims_against(store, job, ordinal, slot, now_ms).values())
    # If every evaluated node is claimed, calling the others free would promise a placement that is unlikely to come.
    if all(by_slot.values()):
        whole = {other: store.precedence.claim_of(other) for other in preceding}
        for slot in slots[CLAIMED_NODES_MAX:]:
            by_slot[slot] = [whole[other] for other in preceding if other.ordinal_on.get(slot, NONE) in other.pending]
    return by_slot


def _system_job_note(store: StateStore, job: JobRecord, now_ms: int) -> str:
    """Describe the first waiting system job that keeps this one from free capacity."""
    by_slot = system_claims_against(store, job, next(job.pending.ready(), NONE), now_ms)
    for slot, claims in islice(by_slot.items(), CLAIMED_NODES_MAX):
        if claims and _is_kept_off(store, job, slot, now_ms, claims):
            return f"; the system job {claims[0].holder} goes first on {store.nodes.names[slot]}"
    return ""


def _booking_note(store: StateStore, job: JobRecord, now_ms: int) -> str:
    """Describe the job's own booking, and the first booking of another job that keeps it from free capacity."""
    holds, precedence, estimates, names, note = store.holds, store.precedence, store.estimates, store.nodes.names, ""
    if holds.has_bookings(job):
        own = holds.booked(job.number)
        shown = _format_nodes(list(dict.fromkeys(names[hold.slot] for hold in own)))
        note = f"; {shown} booked for it from {format_time(own[0].start_ms)}"
    outranks, need = precedence.outranking(job), estimates.need(job)
    others = [
        (hold.start_ms, holder.id, names[slot])
        for slot in holds.slots((HoldKind.BOOKING,))
        if all(map(le, need, estimates.free(slot))) and precedence.booked_against(job, slot, now_ms, outranks)
        for holder, hold in holds.bookings_on(slot, now_ms + (job.spec.estimate_ms or NEVER), outranks)
    ]
    if others:
        start_ms, other, node = min(others)
        note += f"; {node} booked from {format_time(start_ms)} for the deadline of {other}{_overlap(job)}"
    return note


def _overlap(job: JobRecord) -> str:
    """Say why a job cannot backfill."""
    if job.spec.estimate_ms:
        return f", and a run of {format_duration(job.spec.estimate_ms)} would not end by then"
    return (
        ", and it has no estimated_run_time to show that it ends by then" if job.spec.workload.kind == "batch" else ""
    )


def feature_notes(store: StateStore, job: JobRecord) -> str:
    """Return the clauses that features append to the explanation of a job."""
    notes = (feature.explain_placement(job) for feature in store.features)
    return "".join(f"; {note}" for note in notes if note)


def _placeholder_note(state: ClusterState, job: JobRecord) -> str:
    """Describe the quota or place that the job could use if it were not held for another allocation."""
    store, placeholders = state.store, state.store.placeholders
    ordinal = next(store.revisions.among(job, job.pending.ready()), NONE)

    def is_in_the_way(one: Placeholder) -> bool:
        is_own = one.job == job.number and (job.spec.gang or one.ordinal in (ordinal, SHARED))
        return one.is_charged and one.priority >= job.spec.priority and not is_own

    in_the_way = {
        slot: sorted(filter(is_in_the_way, found.values()), key=lambda one: one.key)
        for slot, found in placeholders.on.items()
    }
    on_quota = [one for one in in_the_way.pop(NONE, ()) if store.jobs.by_number[one.job].namespace == job.namespace]
    if blocking_quota(state, job):
        held = {name: -amount for name, amount in placeholders.held_quota(job.namespace).items()}
        holders = [*map(placeholders.holder, on_quota), *_nominees_with_quota(store, job)]
        is_held = holders and not store.namespaces.shortfalls(job.namespace, job.usage, held=held)
        return f"; quota is held for {holders[0]}" if is_held else ""
    found = [one for slot in sorted(in_the_way) for one in in_the_way[slot]][:CLAIMED_NODES_MAX]
    if not found or ordinal == NONE:
        return ""
    usable = nodes_with_room(store, job, ordinal)
    with placeholders.lent(job, (), map(placeholders.charge_of, found)):
        gained = [slot for slot in nodes_with_room(store, job, ordinal) if slot not in usable]
    # Through anti-affinity and spread, a placeholder also matters beyond its node.
    first = next((one for one in found if one.slot in gained), found[0])
    return f"; capacity on {store.nodes.names[first.slot]} is held for {placeholders.holder(first)}" if gained else ""


def _preemption_note(state: ClusterState, job: JobRecord) -> str:
    """Describe the preemptions or migrations that are freeing capacity for this job."""
    store, names = state.store, state.store.nodes.names
    nominations = [hold for holder, hold in store.precedence.nominations() if holder is job]
    if not nominations:
        return ""
    batch = store.moves.vacating(names[nominations[0].slot])
    if batch is not None and batch.beneficiary == job.allocation(nominations[0].ordinal):
        moved = _format_nodes([move.allocation for move in batch.moves])
        return f"the {batch.requester} is freeing capacity on {batch.moves[0].source} by moving {moved}"
    nodes = [names[hold.slot] for hold in nominations]
    shown = _format_nodes(nodes)
    return f"lower-priority allocations are being preempted for {len(nodes)} ({shown})"


def _no_fit_notes(state: ClusterState, job: JobRecord, now_ms: int) -> str:
    """Return the clauses that features append if no node fits."""
    notes = (feature.explain_no_fit(job, now_ms) for feature in state.store.features)
    return "".join(f"; {note}" for note in notes if note)


def _priority_note(state: ClusterState, job: JobRecord) -> str:
    """Describe the higher-priority allocations that are queued ahead of this job."""
    jobs = state.store.jobs
    others = [jobs.by_id[name] for name in jobs.pending]
    before = sum(other.pending.ready_count() for other in others if other.spec.priority > job.spec.priority)
    return f" with priority {job.spec.priority}, after {before} of higher priority" if before else ""


def describe_unknown(state: ClusterState, job: JobRecord) -> str:
    """Describe the allocations on lost nodes that are not replaced, or return "" if there are none."""
    attempts = state.store.attempts
    rows = job.replica_rows
    rows = rows[rows != NONE]
    unknown_rows = rows[attempts.states(rows) == UNKNOWN_CODE].tolist()
    kept = [row for row in unknown_rows if not attempts.fence[row] and not attempts.replaceable[row]]
    nodes = sorted(dict.fromkeys(state.store.nodes.entries[attempts.node[row]].node for row in kept))
    if not kept:
        return ""
    shown = _format_nodes(nodes)
    where = "its node is lost" if len(nodes) == 1 else "their nodes are lost"
    return f"{len(kept)} unknown, not replaced: {where}; on_disconnect keep ({shown})"


def _deferred_stops(store: StateStore, job: JobRecord) -> str:
    """Describe the job's surplus copies that go on serving, or return "" if there are none."""
    count = sum(store.attempts.job[row] == job.number for row, _ in store.attempts.deferred_ms.items())
    return f"; {count} on reconnected nodes will be stopped once the replacement is ready" if count else ""


def _surplus(state: ClusterState, job: JobRecord) -> str:
    """Describe the job's `replace` attempts on lost nodes, or return "" if there are none."""
    attempts = state.store.attempts
    rows = [row for row in attempts.abandoned(job.newest) if not attempts.fence[row]]
    if not rows:
        return ""
    nodes = sorted(dict.fromkeys(state.store.nodes.names[attempts.node[row]] for row in rows))
    shown = _format_nodes(nodes)
    text = f"; {len(rows)} may still be running on lost nodes ({shown})"
    if stopping := sum(attempts.stop_index[row] > 0 for row in rows):
        return f"{text}, {stopping} will be stopped on reconnect"
    return f"{text}, not replaced: restartPolicy Never" if job.policy is RestartPolicy.NEVER else text


def _without_addresses(store: StateStore, job: JobRecord) -> list[int]:
    """Return the slots of the nodes without a free address, or of all nodes if together they lack some for a gang."""
    nodes = store.nodes
    if not job.needs_address:
        return []
    if job.spec.gang:
        slots = [slot for slot in nodes.slot_of.values() if nodes.entries[slot].is_schedulable]
        free = [nodes.free_addresses(slot) for slot in slots]
        if None not in free and sum(filter(None, free)) < len(job.pending):
            return sorted(slots)
    return sorted(nodes.without_addresses)


def _format_nodes(nodes: list[str]) -> str:
    return ", ".join(nodes[:NODES_NAMED]) + (", …" if len(nodes) > NODES_NAMED else "")


def _probe_failure(store: StateStore, job: JobRecord) -> str:
    """Return the last probe failure of the first allocation that is live but not ready."""
    for row in job.newest.tolist():
        if store.is_live(row) and not store.attempts.is_ready(row) and (text := store.attempts.probe_failures.get(row)):
            return f" ({text})"
    return ""


def _restarting(store: StateStore, job: JobRecord) -> dict[int, ContainerStatus]:
    """Return a container that awaits its restart for each placed or running attempt that has one, by row."""
    return {
        row: container
        for row in views.rows_with_containers(store, job)
        for container in store.attempts.containers[row]
        if container.awaits_restart
        and store.attempts.effective_state(row) in (AllocationState.PLACED, AllocationState.RUNNING)
    }


def describe_restarting(store: StateStore, job: JobRecord) -> str:
    """Say how many allocations wait for their node to restart a container, and why the first does, or return ""."""
    restarting = _restarting(store, job)
    if not restarting:
        return ""
    row, container = next(iter(restarting.items()))
    delay = f", the first with a backoff of {backoff_ms(container.streak) / 1000:g} s" if container.streak else ""
    failures = store.attempts.failures[row] + sum(status.failures for status in store.attempts.containers[row])
    waiting = f"{len(restarting)} of {job.desired} allocations wait for a restart{delay}"
    return f"{waiting}; {_container_exit(container)}, {failures} failures so far"


def _container_exit(container: ContainerStatus) -> str:
    how = describe_exit(container.last_exit) if container.last_exit else "unknown"
    return f"container {container.name} ended: {how}"


def _last_exit(state: ClusterState, row: int) -> str:
    end = state.store.attempts.exits.get(row)
    if end is None:
        return ""
    return f"; the last attempt ended: {describe_exit(end)}, {state.store.attempts.failures[row]} failures so far"


def describe_exit(end: Exit) -> str:
    """Describe how a workload exited."""
    signal = end.detail if end.signal is None else f"signal {end.signal}"
    how = signal if end.code is None else f"code {end.code}" + (f": {end.detail}" if end.detail else "")
    return f"{end.reason} ({how})" if how else end.reason


def describe_failures(nodes: dict[str, int]) -> str:
    """Describe how many nodes fail each filter."""
    failing = {name: count for name, count in nodes.items() if name not in ("nodes", "fit")}
    listed = ", ".join(f"{count} fail {name}" for name, count in failing.items() if count)
    return listed or "no node is registered"


def replacements(store: StateStore, job: JobRecord) -> list[Replacement]:
    """List the most recently replaced or stopping allocations, newest first.

    A stop whose cause is unknown, as after a restore, is described by its log index.
    """
    attempts, rows = store.attempts, job.replica_rows
    rows = rows[rows != NONE]
    if job.stopped or not len(rows):
        return []
    placed_again = np.where(attempts.attempt.gather(rows) > 1, attempts.epoch.gather(rows), 0)
    indexes = np.maximum(attempts.stop_index.gather(rows), placed_again)
    rows, indexes = rows[indexes > 0], indexes[indexes > 0]
    items = []
    for row in rows[np.argsort(-indexes, kind="stable")[:REPLACEMENTS_SHOWN]].tolist():
        old, new = (row, NONE) if attempts.stop_index[row] else (attempts.previous(row), row)
        if attempts.epoch[old] < job.runs.start_index:
            continue  # ignore attempts from earlier runs of a periodic job
        source = store.nodes.names[attempts.node[old]]
        target = None if new == NONE else store.nodes.names[attempts.node[new]]
        items.append(Replacement(store.allocation_of(row), source, target, _replacement_reason(store, old, new)))
    # A restart by the node has no log index, but is newer than its attempt. It must not crowd out the moves.
    return [*islice(_restarts_by_nodes(store, job), REPLACEMENTS_SHOWN - len(items)), *items]


def _restarts_by_nodes(store: StateStore, job: JobRecord) -> Iterator[Replacement]:
    for row in views.rows_with_containers(store, job):
        node = store.nodes.names[store.attempts.node[row]]
        for container in store.attempts.containers[row]:
            if container.restarts:
                is_final = container.state == "exited"  # then its last exit is not the cause of a restart
                why = f"container {container.name} was restarted" if is_final else _container_exit(container)
                yield Replacement(store.allocation_of(row), node, node, why)


def _replacement_reason(store: StateStore, old: int, new: int) -> str:
    """Describe why the attempt in row `old` was replaced. `new` is its successor's row, or NONE if not yet placed."""
    attempts, job = store.attempts, store.job_of(old)
    if cause := attempts.causes.get(old):
        return cause
    end, stop_index = attempts.exits.get(old), attempts.stop_index[old]
    if new != NONE and stop_index == attempts.epoch[new]:  # only an unknown attempt is stopped by its successor's plan
        return "its node was lost"
    if end is not None and not stop_index:
        return "its node's lease ran out" if end.reason == ExitReason.LEASE else f"it ended: {describe_exit(end)}"
    version = store.revisions.of(job, attempts.ordinal[old]) if new == NONE else attempts.version[new]
    if attempts.version[old] < (revision := store.jobs.revision_start_of(job, version)):
        return f"the job was updated to version {revision}"
    return f"it was stopped at log index {stop_index}"


def describe_blocking_budgets(
    state: ClusterState, job: JobRecord, view: ClusterView, request: PlacementRequest, verdicts: Verdicts
) -> str:
    """Describe the disruption budgets that keep a job from preempting others, or return "" if they are not the cause.

    Args:
        state: The applied state.
        job: The pending job.
        view: The nodes.
        request: The request of the unschedulable allocation or gang member.
        verdicts: The first failing filter of each node.
    """
    store, count, priority = state.store, len(view), job.spec.priority
    wanted = job.pending.ready_count() if job.spec.gang else 1
    held = store.budgets.protected_below(priority, anywhere=wanted > 1)
    levels = list(store.nodes.by_priority.below(priority, count))
    if held is None or not levels or job.spec.preemption == "Never":
        return ""
    _, freed = levels[-1]
    names = filters.filter_names(request)
    eligible = np.isin(
        verdicts, [FITS, *(names.index(name) for name in (*RESOURCES, *filters.WORKLOAD_FILTERS) if name in names)]
    )
    # How many allocations fit on each node if all lower priorities are preempted, and if budgets are respected.
    ignoring_budgets = np.where(eligible, wanted, 0)
    within_budgets = ignoring_budgets.copy()
    for domain_filter in [
        domain_filter for domain_filters in filters.workload_filters(view, request) for domain_filter in domain_filters
    ]:
        ignoring_budgets[~passing_without(store.jobs, domain_filter, priority, None)] = 0
        within_budgets[~passing_without(store.jobs, domain_filter, priority, held)] = 0
    for resource, protected in enumerate(held.up_to(priority - 1, count)):
        if need := request.need[resource]:
            free = view.capacity[resource] - view.used[resource] + freed[resource]
            np.minimum(ignoring_budgets, np.maximum(free // need, 0), out=ignoring_budgets)
            np.minimum(within_budgets, np.maximum((free - protected) // need, 0), out=within_budgets)
    if within_budgets.sum() >= wanted or ignoring_budgets.sum() < wanted:
        return ""
    jobs = [store.jobs.by_number[number] for number in held.jobs_on(np.flatnonzero(ignoring_budgets), priority - 1)]
    descriptions = [f"{job.id} ({store.budgets.status(job)})" for job in jobs[:BUDGETS_NAMED]]
    return f"disruption budgets prevent preemption: {', '.join(descriptions)}{' …' if jobs[BUDGETS_NAMED:] else ''}"

"""Checkers for the processes that actually ran on nodes: capacity, double runs, orphans and unrequested stops.

Simulated runs use the kernel's `run` events as ground truth: `began`, `ended` (main process) and `emptied` (last
process). Real runs use the sandboxer's `start` and `exit`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from chaos.checkers.base import ORDER_TOLERANCE_S, Finding, Verdict
from chaos.trace.attempts import (
    Attempt,
    all_attempts,
    attempts,
    may_have_overlapped,
    overlap_candidates,
    overlap_ms,
    overlapped_while_frozen,
)
from chaos.trace.capacity import Allocatable
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import known_faults, timing_fault
from chaos.trace.migrations import is_destination, stopped_epochs, surplus_copies
from chaos.trace.placements import placements
from chaos.trace.provisional import NOT_ADOPTED, fork_events, is_adopted_between, log_position
from cluster.trace_codes import NoteCode
from scheduler.model.provisional import is_provisional
from scheduler.replication.blindness import RECONNECT_LEASES, REPORT_S
from scheduler.state.apply.placement.surplus import DEFERRAL_MS_MAX

GRANT_ACTIONS = ("grant", "renew")
STOPPING_JOB = ("submit", "stop", "collect")
STOPPING_NODE = ("lost", "state")
OUT_OF_SERVICE = "skerry/out-of-service"
"""The taint with which an operator asserts that a lost node's machine is off."""
SURPLUS_STOP_S = 15.0
"""Time allowed, on top of the grace period, for an election, a new agent session and delivery of the stop order."""

AttemptId = tuple[str, int]
"""(allocation, epoch)."""

DEFAULT_LEASE_S = 10.0
"""Lease duration to assume if the trace has none."""
SETTLE_S = 5.0
"""Time allowed beyond two leases for an election, the grace period and committing the reports."""


def at_most_one_process(trace: Trace) -> Finding:
    """Check that two attempts of an allocation never run at once, unless an operator declared the older node off.

    An `on_disconnect: keep` allocation runs without a lease, so it is not replaced until its node returns.
    An `on_disconnect: replace` attempt may overlap with one that was placed after its node was declared lost. A
    provisional attempt and its successors may overlap with attempts on other nodes from before its adoption. So
    may the two copies of an `on_disconnect: replace` allocation that is migrated by a restart.
    """
    verdict = Verdict("at-most-one-process")
    declared_off = _declared_off(trace)
    for older, newer in overlap_candidates(trace):
        if older.node in declared_off and declared_off[older.node].hlc < newer.started.hlc:
            continue
        overlap = overlap_ms(older, newer)
        is_undecided = may_have_overlapped(older, newer)
        if (overlap or is_undecided) and may_overlap(trace, older, newer):
            verdict.checked += 1
            continue
        if is_undecided:
            verdict.unknown(f"the end of {older.allocation} epoch {older.epoch} on {older.node} is not in the trace")
            continue
        if overlap and (fault := _voiding_fault(trace, older, newer)):
            verdict.unknown(f"{older.allocation} ran twice at once under {fault}, which voids the guarantee")
            continue
        verdict.checked += 1
        if overlap:
            evidence = [event for event in (older.started, newer.started, older.ended) if event is not None]
            verdict.violated(
                f"{older.allocation} ran on {older.node} (epoch {older.epoch}) and on {newer.node} "
                f"(epoch {newer.epoch}) at once, for {'' if older.certain else 'at least '}{overlap} ms",
                *evidence,
            )
    # With no pair to compare, the allocations that ran only once are the evidence that the invariant held.
    if verdict.checked == 0 and not verdict.undecided:
        verdict.checked = sum(1 for found in attempts(trace).values() if len(found) == 1)
    return verdict.finding("nothing ran")


def may_overlap(trace: Trace, older: Attempt, newer: Attempt) -> bool:
    """Return whether the job's policy allows these two attempts to run at once."""
    return _replaced_after_loss(trace, older, newer) or _is_surplus(trace, older, newer)


def _is_surplus(trace: Trace, *pair: Attempt) -> bool:
    """Return whether either attempt is an `on_disconnect: replace` copy that was cancelled, or lost a migration."""
    surplus = trace.derive(surplus_copies) | trace.derive(_cancelled).keys()
    return any(attempt.replaceable and (attempt.allocation, attempt.epoch) in surplus for attempt in pair)


def _cancelled(trace: Trace) -> dict[AttemptId, Event | None]:
    """Return the replacements that were cancelled to keep a copy, each with the first report of its start, if any."""
    cancelled: dict[AttemptId, Event | None] = {}
    for event in trace.kind("keep"):
        for epoch in event.sequence("stopped") if event.get("do") == "kept" else ():
            if isinstance(epoch, int):
                cancelled[event.text("allocation"), epoch] = None
    for event in trace.kind("status") if cancelled else ():
        for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
            if state != "exited" and (allocation, epoch) in cancelled:
                cancelled[allocation, epoch] = cancelled[allocation, epoch] or event
    return cancelled


def _node_changes(trace: Trace) -> dict[tuple[str, str], list[Event]]:
    """Return committed node changes by (node, action), in log order, each as first applied by any replica."""
    found: dict[tuple[str, str], dict[int, Event]] = {}
    for event in trace.kind("node"):
        found.setdefault((event.text("node"), event.text("do")), {}).setdefault(event.number("index"), event)
    return {key: [events[index] for index in sorted(events)] for key, events in found.items()}


def _replaced_after_loss(trace: Trace, one: Attempt, other: Attempt) -> bool:
    """Return whether two attempts may overlap, because of a fork or because the older one's node was declared lost."""
    # Order by placement: a disconnected node may start its copy after the replacement has started.
    old, new = sorted((one, other), key=lambda attempt: log_position(trace, attempt.allocation, attempt.epoch))
    placed = log_position(trace, old.allocation, old.epoch)
    if is_provisional(new.epoch) or is_adopted_between(trace, old.allocation, placed, new.epoch):
        return old.node != new.node
    since = 0 if is_provisional(old.epoch) else old.epoch  # it may have been adopted on a lost node
    losses = trace.derive(_node_changes).get((old.node, "lost"), ())
    return old.replaceable and any(since < loss.number("index") < new.epoch for loss in losses)


def surplus_copy_stops(trace: Trace) -> Finding:
    """An `on_disconnect: replace` attempt that was replaced stops soon after its node reconnects.

    The deadline is the job's grace period plus `SURPLUS_STOP_S`. It restarts after every fault that could delay the
    stop order. A copy that has been ready may first wait for a ready replacement, for at most `DEFERRAL_MS_MAX`.
    A cancelled replacement counts only once it is reported as started.
    """
    verdict = Verdict("surplus-copy-stops")
    binds: dict[str, list[Event]] = {}
    cancelled = trace.derive(_cancelled)
    outdated = {event.text("allocation") for event in trace.kind("keep") if event.get("do") == "outdated"}
    never_started = {attempt for attempt, report in cancelled.items() if report is None}
    for event in trace.kind("place"):
        if event.get("do") == "bind" and not is_destination(event) and attempt_of(event) not in never_started:
            binds.setdefault(event.text("allocation"), []).append(event)
    grace_s: dict[str, int] = {}
    for event in trace.kind("job"):
        grace_s[event.text("job")] = max(event.number("grace_s"), grace_s.get(event.text("job"), 0))
    for old in (attempt for attempt in all_attempts(trace) if attempt.replaceable):
        placed = log_position(trace, old.allocation, old.epoch)
        bind = next((later for later in binds.get(old.allocation, ()) if _bound_at(later) > placed), None)
        if bind is None:
            continue
        registrations = trace.derive(_node_changes).get((old.node, "register"), ())
        back = next((event for event in registrations if event.number("index") > _bound_at(bind)), None)
        if back is not None and (late_report := cancelled.get(attempt_of(bind))) is not None:
            back = max(back, late_report, key=lambda event: event.t)
        if back is None or old.end_ms < back.ms:
            continue
        allowed_s = SURPLUS_STOP_S + grace_s.get(old.allocation.rpartition(".")[0], 0)
        due_s = max(back.t, old.started.t)
        is_still_kept = _bound_at(bind) == max(map(_bound_at, binds[old.allocation])) and attempt_of(bind) in cancelled
        if not is_still_kept or old.allocation in outdated:  # otherwise it has no stop order that could be deferred
            due_s = max(due_s, _deferred_until(trace, old, back))
        deadline_s = _fault_free_until(trace, old.node, due_s, allowed_s)
        overdue = old.end_ms / 1000 > deadline_s
        if not overdue and (old.ended is None or old.ended.t > deadline_s):
            verdict.unknown(f"the end of {old.allocation} epoch {old.epoch} on {old.node} is not in the trace")
            continue
        verdict.checked += 1
        if overdue:
            text = f"{old.allocation} (epoch {old.epoch}) was replaced, but still ran on {old.node}"
            verdict.violated(f"{text} {deadline_s - back.t:.0f} s after it reconnected", old.started, bind, back)
    return verdict.finding("no node reconnected with a surplus copy")


def _ready_reports(trace: Trace) -> dict[str, dict[int, Event]]:
    """Return the first committed report of each attempt as ready, by allocation and epoch."""
    reports: dict[str, dict[int, Event]] = {}
    for event in trace.kind("status"):
        for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
            if state == "running" and (allocation, epoch) not in trace.derive(_cancelled):
                reports.setdefault(allocation, {}).setdefault(epoch, event)
    return reports


def _deferred_until(trace: Trace, old: Attempt, back: Event) -> float:
    """Return until when the stop of a surplus copy may be deferred, if its node returned with the event `back`."""
    ready = trace.derive(_ready_reports).get(old.allocation, {})
    if old.epoch not in ready and not is_provisional(old.epoch):
        return back.t
    placed = log_position(trace, old.allocation, old.epoch)
    # A replacement that has ended meanwhile, as by a preemption, no longer serves.
    ended = {
        placement.bind.number("epoch")
        for placement in trace.derive(placements).get(old.allocation, ())
        if placement.release and placement.release.number("index") < back.number("index")
    }
    later = (epoch for epoch in ready if log_position(trace, old.allocation, epoch) > placed)
    replaced_s = [ready[epoch].t for epoch in later if epoch not in ended]
    longest_s, reconnect_s = DEFERRAL_MS_MAX / 1000, RECONNECT_LEASES * DEFAULT_LEASE_S + REPORT_S
    if _may_be_blind(trace, back.t - reconnect_s, _fault_free_until(trace, old.node, back.t, longest_s)):
        longest_s += reconnect_s  # the deferral stands still until the nodes have had time to reconnect
    return min([_fault_free_until(trace, old.node, back.t, longest_s), *replaced_s])


def _may_be_blind(trace: Trace, since_s: float, until_s: float) -> bool:
    """Return whether a period has an election, or faults on a replica or on all nodes."""
    if any(since_s <= event.t <= until_s for event in trace.kind("role")):
        return True
    faults = [fault for fault in trace.derive(known_faults) if fault.overlaps(since_s, until_s)]
    if any(not fault.nodes or any(map(fault.touches, trace.voters)) for fault in faults):
        return True
    return all(any(fault.touches(node) for fault in faults) for node, _ in trace.derive(_node_changes))


def _bound_at(bind: Event) -> int:
    """Return the log index of a placement or adoption."""
    return bind.number("index" if is_provisional(bind.number("epoch")) else "epoch")


def _fault_free_until(trace: Trace, node: str, since_s: float, length_s: float) -> float:
    """Return the end of the first period of `length_s` after `since_s` without a fault on the node or a replica."""
    for fault in trace.derive(known_faults):
        relevant = not fault.nodes or any(map(fault.touches, (node, *trace.voters)))
        if relevant and fault.overlaps(since_s, since_s + length_s):
            since_s = max(since_s, fault.until_s)
    return since_s + length_s


def _declared_off(trace: Trace) -> dict[str, Event]:
    """Return, by node, the first event in which an operator declared it out of service or removed it."""
    found: dict[str, Event] = {}
    for event in trace.kind("node"):
        off = any(str(taint).startswith(OUT_OF_SERVICE) for taint in event.sequence("taints"))
        if off or event.get("do") == "removed":
            found.setdefault(event.text("node"), event)
    return found


def _voiding_fault(trace: Trace, older: Attempt, newer: Attempt) -> str:
    """Name a timing fault on the older node or on any replica that voids the guarantee, or return ""."""
    # A busy machine has many short freezes, so an observed one must account for the overlap itself.
    nodes, since_s, until_s = (older.node, *trace.voters), older.start_ms / 1000, newer.start_ms / 1000
    if injected := timing_fault(trace, nodes, since_s, until_s, is_injected=True):
        return injected.kind
    return f"a freeze of {older.node}" if overlapped_while_frozen(trace, older, newer) else ""


def no_unrequested_stop(trace: Trace) -> Finding:
    """Check that a node stops a workload only for a committed change, limit, probe, lease expiry or shutdown.

    A fork may also stop the attempts of available jobs. A provisional attempt may be evicted for committed work, or
    stopped because the merge did not adopt it. Adoption itself is no reason, so an adopted attempt is not restarted.
    A pod is also stopped when its containers have finished.
    A migration that fails is no reason to stop its source, unless the source could not be resumed.
    """
    verdict = Verdict("no-unrequested-stop")
    expired: dict[str, Event] = {}  # the nodes that currently have no lease
    # The next three sets hold attempts as (node, allocation, epoch).
    timed_out: set[tuple[str, str, int]] = set()
    unready: set[tuple[str, str, int]] = set()
    leaseless = {(ran.node, ran.allocation, ran.epoch) for ran in all_attempts(trace) if ran.keeps or ran.replaceable}
    reached = max((event.number("index") for event in trace.kind("apply")), default=0)
    for event in trace.kind("run", "lease"):
        if event.k == "lease":
            _note_lease(event, expired)
            continue
        attempt = (event.n, event.text("allocation"), event.number("epoch"))
        if event.get("do") == "timeout":
            timed_out.add(attempt)
        elif event.get("do") == "health" and not event.get("ready"):
            unready.add(attempt)
        if event.get("do") not in ("stop", "fenced"):
            continue
        is_requested = event.get("do") == "stop" and (
            is_stop_ordered(trace, event) or _has_local_reason(event, was_unready=attempt in unready)
        )
        # Attempts with `on_disconnect: keep` or `replace` must outlive the lease, so an expiry excuses only the others.
        is_fenced = event.n in expired and attempt not in leaseless
        if is_requested or is_fenced or attempt in timed_out:
            verdict.checked += 1
            continue
        if trace.incarnations[event.n, event.inc].gap:  # the reason may be among the missing events
            verdict.unknown(f"the trace of {event.n} has gaps")
            continue
        verdict.checked += 1
        verdict.violated(
            f"{event.n} stopped {event.text('allocation')} (epoch {event.number('epoch')}), but up to index {reached} "
            "no committed change requested it, and no lease that it needs had expired",
            event,
        )
    return verdict.finding("nothing was stopped")


def _has_local_reason(stop: Event, *, was_unready: bool) -> bool:
    """Return whether the node may decide on this stop by itself, without an order from the replicas."""
    if stop.get("reason") in ("unhealthy", "finished"):
        return was_unready  # a failed probe or a finished pod must have shown in a health report first
    return stop.get("reason") in ("killed", "evicted")  # by a fault; or for a limit, or for committed work


def is_stop_ordered(trace: Trace, stop: Event) -> bool:
    """Return whether a committed change, a fork, a merge or a shutdown explains why an attempt stops at this event."""
    return (
        _was_requested(trace, stop, trace.derive(_stop_causes))
        or _was_requested_by_fork(trace, stop)
        or _was_not_adopted(trace, stop)
        or _is_shutting_down(stop, trace.derive(_shutdowns))
    )


def _shutdowns(trace: Trace) -> list[Event]:
    return [event for event in trace.kind("note") if event.text("code") == NoteCode.SANDBOXER_SHUTDOWN]


def _note_lease(event: Event, expired: dict[str, Event]) -> None:
    """Update `expired`, the expiry events of the nodes that currently have no lease.

    A renewal in the same millisecond does not clear an expiry, because agent and sandboxer events are not ordered that
    finely.
    """
    if event.get("do") == "expire":
        expired[event.n] = event
    elif is_lease_granted(event) and event.n in expired and event.ms > expired[event.n].ms:
        del expired[event.n]


def is_lease_granted(event: Event) -> bool:
    """Return whether the event grants or renews a lease that still has time left."""
    left_ms = event.get("left_ms", 1)
    return event.get("do") in GRANT_ACTIONS and isinstance(left_ms, int) and left_ms > 0


def _stop_causes(trace: Trace) -> dict[str, list[Event]]:
    """Return the committed changes that can cause a stop, by the keys of `_stop_targets`."""
    causes: dict[str, list[Event]] = {}
    for event in trace.kind("job", "roll", "node", "place", "migrate", "preempt", "keep"):
        for target in _stop_targets(event):
            causes.setdefault(target, []).append(event)
    return causes


def _stop_targets(event: Event) -> Iterator[str]:
    """Yield a key for each job, node, allocation or attempt whose workloads a committed change may stop.

    The trace does not name every stopped attempt. Too wide a target can hide a violation, but never invents one.
    """
    match event.k:
        case "job" if event.get("do") in STOPPING_JOB and event.get("outcome") != "unchanged":
            yield f"job {event.text('job')}"
        case "roll":
            if event.get("phase") in ("run", "run-failed", "run-complete"):  # a cron run replaces the previous run
                yield f"job {event.text('job')}"
            if event.has("back_to"):  # like a submission, it may remove surge allocations
                yield f"job {event.text('job')}"
            for ordinal in event.sequence("replaced"):  # a rollback can come long after any submission
                yield f"allocation {event.text('job')}.{ordinal}"
        case "node":
            yield "any node"
            if event.get("do") in STOPPING_NODE:
                yield f"node {event.text('node')}"
            for allocation in event.sequence("evicted"):
                yield f"allocation {allocation}"
        case "place" if event.get("do") == "bind" and not is_destination(event):
            yield f"allocation {event.text('allocation')}"  # the new attempt replaces all older ones
        case "migrate":
            for epoch in stopped_epochs(event):
                yield f"attempt {event.text('allocation')} {epoch}"
        case "keep":
            for stopped in event.sequence("stopped"):
                yield f"attempt {event.text('allocation')} {stopped}"
        case "preempt":
            for victim in event.sequence("victims"):
                yield f"allocation {victim}"


def _was_requested(trace: Trace, stop: Event, causes: dict[str, list[Event]]) -> bool:
    """Return whether a change committed after the placement and before the stop explains it."""
    allocation, epoch = stop.text("allocation"), stop.number("epoch")
    job = allocation.rpartition(".")[0]
    keys = [f"job {job}", f"node {stop.n}", f"allocation {allocation}", f"attempt {allocation} {epoch}"]
    if (allocation, epoch) in trace.derive(_old_system_copies):
        keys.append("any node")  # it may stand in only until a node that the new revision selects has room
    candidates = [event for key in keys for event in causes.get(key, [])]
    placed = log_position(trace, allocation, epoch)
    return any(event.number("index") > placed and event.hlc <= stop.hlc for event in candidates)


def _old_system_copies(trace: Trace) -> set[AttemptId]:
    """Return the attempts of system jobs that were placed with an earlier revision than the current one."""
    system_jobs = {event.text("job") for event in trace.kind("job") if event.get("system")}
    binds = (event for event in trace.kind("place") if event.get("do") == "bind" and event.has("earlier_version"))
    return {attempt_of(bind) for bind in binds if bind.text("job") in system_jobs}


def _was_requested_by_fork(trace: Trace, stop: Event) -> bool:
    """Return whether a fork changed the attempt's job or replaced the attempt, or its agent evicted it."""
    allocation, epoch = attempt_of(stop)
    job = allocation.rpartition(".")[0]
    for event in fork_events(trace, "edit", "roll", "place", "keep", "evict"):
        if event.hlc > stop.hlc:
            break
        if event.text("do") == "evict":
            if attempt_of(event) == (allocation, epoch):
                return True
        elif (event.text("job"), event.get("allocation", allocation)) == (job, allocation) and _fork_knows(
            trace, event, allocation, epoch
        ):
            return True
    return False


def _fork_knows(trace: Trace, event: Event, allocation: str, epoch: int) -> bool:
    """Return whether a fork had the attempt before this event: it was committed at its base, or is its own."""
    if log_position(trace, allocation, epoch) <= event.number("base"):
        return True
    placed = trace.derive(_fork_placements).get((allocation, epoch))
    return placed is not None and placed.text("origin") == event.text("origin") and placed.hlc < event.hlc


def _fork_placements(trace: Trace) -> dict[AttemptId, Event]:
    """Return, for each provisional attempt, its `place` event or else its `admit` event."""
    return {attempt_of(event): event for event in reversed(fork_events(trace, "place", "admit"))}


def _was_not_adopted(trace: Trace, stop: Event) -> bool:
    """Return whether a provisional attempt's fork was merged without it, or can no longer be merged."""
    placed = trace.derive(_fork_placements).get(attempt_of(stop))
    if placed is None or log_position(trace, *attempt_of(stop)) != NOT_ADOPTED:
        return False
    # An agent that has lost its journal cannot tell the replicas that the attempt waits for a merge.
    wipes = (fault for fault in trace.kind("fault") if fault.text("kind") == "wipe-agent")
    if any(fault.text("target") == stop.n and placed.hlc <= fault.hlc <= stop.hlc for fault in wipes):
        return True
    origin = placed.text("origin")
    return any(
        event.text("origin") == origin and event.number("upto") >= stop.number("epoch") and event.hlc <= stop.hlc
        for event in trace.kind("merge")
    ) or _has_left(trace, origin, stop)


def _has_left(trace: Trace, origin: str, stop: Event) -> bool:
    """Return whether an origin's store had been replaced or removed from the cluster by the time of a stop."""
    replica, _, store = origin.partition("/")
    notes = [event for event in trace.kind("note") if event.has("voters") and event.hlc <= stop.hlc]
    newest = max(notes, key=lambda event: event.number("index"), default=None)
    return newest is not None and (newest.mapping("learners") | newest.mapping("voters")).get(replica) != store


def _is_shutting_down(stop: Event, shutdowns: list[Event]) -> bool:
    """Return whether the sandboxer was already shutting down."""
    return any((end.n, end.inc) == (stop.n, stop.inc) and end.i < stop.i for end in shutdowns)


def attempt_of(event: Event) -> AttemptId:
    """Return the attempt that a `run` or `place` event refers to."""
    return event.text("allocation"), event.number("epoch")


def lifecycle_actions(trace: Trace) -> tuple[str, str]:
    """Return the (start, end) action names to use: the kernel's if the trace has them, otherwise the sandboxer's."""
    has_kernel_events = any(event.get("do") == "began" for event in trace.kind("run"))
    return ("began", "emptied") if has_kernel_events else ("start", "exit")


def capacity_on_nodes(trace: Trace) -> Finding:
    """Check that the processes running on a node never exceed the most it has had allocatable."""
    verdict = Verdict("capacity-on-nodes")
    begin, end = trace.derive(lifecycle_actions)
    allocatable, peak = Allocatable(), dict[str, dict[str, int]]()
    requests: dict[AttemptId, dict[str, Any]] = {}
    running: dict[Incarnation, dict[AttemptId, Event]] = {}  # a new sandboxer has only what it adopts
    for event in trace.kind("node", "pool", "place", "provisional", "run"):
        if event.k in ("node", "pool"):
            for node in allocatable.update(event):
                _raise_limits(peak.setdefault(node, {}), allocatable.of(node))
        elif event.k in ("place", "provisional"):
            if event.get("do") in ("bind", "place"):
                requests.setdefault(attempt_of(event), event.mapping("requests"))
            elif event.k == "provisional" and event.get("do") == "admit":
                # A node can grow while it has no quorum to register with.
                _raise_limits(peak.setdefault(event.n, {}), event.mapping("capacity"))
        elif event.get("do") == end:
            running.get((event.n, event.inc), {}).pop(attempt_of(event), None)
        elif event.get("do") == "adopt" and begin == "start":
            running.setdefault((event.n, event.inc), {})[attempt_of(event)] = event
        elif event.get("do") == begin:
            node_attempts = running.setdefault((event.n, event.inc), {})
            node_attempts[attempt_of(event)] = event
            if trace.incarnations[event.n, event.inc].gap:
                verdict.unknown(f"the trace of {event.n} has gaps")
                continue
            verdict.checked += 1
            _check_fit(verdict, event, node_attempts, peak.get(event.n, {}), requests)
    return verdict.finding("nothing ran")


def _raise_limits(limits: dict[str, int], amounts: dict[str, Any]) -> None:
    limits |= {name: max(limits.get(name, 0), value) for name, value in amounts.items() if isinstance(value, int)}


def _check_fit(
    verdict: Verdict,
    event: Event,
    node_attempts: dict[AttemptId, Event],
    limits: dict[str, int],
    requests: dict[AttemptId, dict[str, Any]],
) -> None:
    for resource in limits:
        requested = sum(requests.get(attempt, {}).get(resource, 0) for attempt in node_attempts)
        if requested > limits[resource]:
            verdict.violated(
                f"{event.n} runs {resource} {requested} of {limits[resource]}",
                event,
                *list(node_attempts.values())[-5:],
            )
            return


def freed_by_exit(trace: Trace) -> Finding:
    """Check that an attempt's capacity is freed only after it exits.

    Capacity freed by removing a node is exempt, because the operator asserts that the machine is gone.
    """
    verdict = Verdict("freed-only-by-exit")
    begin, end = trace.derive(lifecycle_actions)
    began: dict[AttemptId, Event] = {}
    ended: dict[AttemptId, Event] = {}
    freed: dict[AttemptId, Event] = {}
    for event in trace.kind("run", "place"):
        if event.k == "place" and event.get("do") == "release":
            freed.setdefault(attempt_of(event), event)
        elif event.k == "run" and event.get("do") == end:
            ended[attempt_of(event)] = event
        elif event.k == "run" and event.get("do") == begin:
            began[attempt_of(event)] = event
    removed = {(e.text("node"), e.number("index")) for e in trace.kind("node") if e.get("do") == "removed"}
    for attempt, release in freed.items():
        start = began.get(attempt)
        if start is not None and (start.n, release.number("index")) not in removed:
            _check_freed(verdict, trace, release, start, ended.get(attempt))
    return verdict.finding("nothing that ran was freed")


def _check_freed(verdict: Verdict, trace: Trace, release: Event, start: Event, exit_event: Event | None) -> None:
    """Check one release against the start of its attempt, and against its exit."""
    allocation, epoch = attempt_of(release)
    had_exited = exit_event is not None and exit_event.t <= release.t + ORDER_TOLERANCE_S
    if start.t > release.t + ORDER_TOLERANCE_S:
        verdict.checked += 1
        verdict.violated(f"{allocation} started on {start.n} after its capacity was freed", release, start)
    elif had_exited:
        verdict.checked += 1
    elif start.get("do") == "start" and not _trace_is_complete(trace, start):
        verdict.unknown(f"the end of {allocation} on {start.n} may be missing")
    else:
        verdict.checked += 1
        evidence = [start, release] if exit_event is None else [start, release, exit_event]
        verdict.violated(
            f"{allocation} (epoch {epoch}) was freed at index {release.number('index')}, but no event shows it "
            f"exiting on {start.n}",
            *evidence,
        )


def _trace_is_complete(trace: Trace, start: Event) -> bool:
    """Return whether the sandboxer that started the attempt has a complete trace and was never replaced."""
    info = trace.incarnations[start.n, start.inc]
    later = any(event.n == start.n and event.get("do") == "adopt" for event in trace.kind("run"))
    return not info.gap and not info.cut_short and not later


def no_orphan(trace: Trace) -> Finding:
    """Check that no unwanted attempt still runs two leases and a grace period after the last heal.

    An attempt is unwanted if its capacity was freed, its job was stopped, its allocation was placed again or a merge
    evicted it.
    """
    verdict = Verdict("no-orphan")
    faults = trace.derive(known_faults)
    last_heal_s = max((fault.until_s for fault in faults if fault.heal is not None), default=0.0)
    has_converged = any(event.text("code") == NoteCode.SETTLED for event in trace.kind("note"))
    cutoff_s = _orphan_cutoff_s(trace, has_converged=has_converged)
    if last_heal_s > cutoff_s and not has_converged:
        return verdict.finding("the trace ends too soon after the last heal")

    terminations = _Terminations()
    for event in trace.kind("place", "job", "merge", "keep"):
        if event.k == "place" and attempt_of(event) in trace.derive(_cancelled):
            continue  # it replaces nothing, and its `keep` event makes it unwanted
        terminations.update(event)
    unhealed = {node for fault in faults if fault.heal is None for node in fault.nodes}
    histories = trace.derive(attempts)
    for attempt, start in _running_at_end(trace).items():
        if start.n in unhealed:
            continue  # the stop order may be unable to reach the node
        if any(ran.started is start and not ran.certain for ran in histories.get(attempt[0], ())):
            continue  # it may have died with its sandboxer, which leaves no exit event
        verdict.checked += 1
        termination = terminations.of(attempt, log_position(trace, *attempt))
        if termination is not None and termination.t < cutoff_s:
            was_replaced = termination.get("do") == "bind"
            if was_replaced and not has_converged and _may_be_deferred(trace, attempt, cutoff_s):
                continue  # it may keep serving until its replacement is ready
            allocation, epoch = attempt
            verdict.violated(f"{allocation} (epoch {epoch}) still runs on {start.n}", termination, start)
    verdict.checked += len(terminations.freed)  # so that a run in which everything has exited passes
    return verdict.finding("nothing ran")


def _orphan_cutoff_s(trace: Trace, *, has_converged: bool) -> float:
    """Return the time before which a stop order must have been given to be overdue at the end of the trace."""
    end_s = max((event.t for event in trace.kind("apply", "run", "role")), default=0.0)
    if has_converged:
        return end_s
    longest_lease_s = max((event.number("lease_ms") for event in trace.kind("lease")), default=0) / 1000
    return end_s - 2 * (longest_lease_s or DEFAULT_LEASE_S) - SETTLE_S


def _running_at_end(trace: Trace) -> dict[AttemptId, Event]:
    """Return the start event of each attempt whose exit is not in the trace."""
    begin, end = trace.derive(lifecycle_actions)
    running: dict[AttemptId, Event] = {}
    for event in trace.kind("run"):
        if event.get("do") == begin:
            running[attempt_of(event)] = event
        elif event.get("do") == end:
            running.pop(attempt_of(event), None)
    return running


def _may_be_deferred(trace: Trace, key: AttemptId, at_s: float) -> bool:
    """Return whether a replaced attempt may still wait for a ready replacement at this time."""
    for old in attempts(trace).get(key[0], ()):
        if old.epoch == key[1] and old.replaceable:
            registrations = trace.derive(_node_changes).get((old.node, "register"), ())
            return any(_deferred_until(trace, old, back) >= at_s for back in registrations[-1:])
    return False


class _Terminations:
    """The committed changes that make attempts unwanted."""

    def __init__(self) -> None:
        self.freed: dict[AttemptId, Event] = {}
        self._bound: dict[str, Event] = {}
        self._stopped: dict[str, Event] = {}

    def update(self, event: Event) -> None:
        """Process an applied change."""
        do = event.get("do")
        if (event.k, do) in (("place", "release"), ("merge", "evicted")):
            self.freed.setdefault(attempt_of(event), event)
        elif (event.k, do) == ("keep", "kept"):
            for epoch in event.sequence("stopped"):
                if isinstance(epoch, int):
                    self.freed.setdefault((event.text("allocation"), epoch), event)
        elif event.k == "place" and do == "bind" and not is_destination(event):
            before = self._bound.get(event.text("allocation"))
            if before is None or _bound_at(before) < _bound_at(event):
                self._bound[event.text("allocation")] = event
        elif event.k == "job" and event.get("outcome") == "stopped":
            before = self._stopped.get(event.text("job"))
            if before is None or before.number("index") < event.number("index"):
                self._stopped[event.text("job")] = event

    def of(self, attempt: AttemptId, placed: int) -> Event | None:
        """Return the change that made the attempt unwanted, if any. `placed` is its position in the log."""
        allocation = attempt[0]
        later = [self._bound.get(allocation), self._stopped.get(allocation.rpartition(".")[0])]
        newer = [event for event in later if event is not None and event.number("index") > placed]
        return self.freed.get(attempt) or (newer[0] if newer else None)

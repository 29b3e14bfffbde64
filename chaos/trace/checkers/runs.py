from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals, timing_fault
from chaos.trace.runs import Attempt, attempts, overlap_candidates, overlap_ms

SHUTDOWN_NOTE = "sandboxer stops its workloads"
"""The note that a sandboxer traces before it stops all workloads on shutdown."""
GRANT_ACTIONS = ("grant", "renew")
STOPPING_JOB = ("submit", "stop", "collect")
STOPPING_NODE = ("lost", "state")
OUT_OF_SERVICE = "skerry/out-of-service"
"""The taint with which an operator asserts that a lost node's machine is off."""
SURPLUS_STOP_S = 15.0
"""Time allowed, on top of the grace period, for an election, a new agent session and delivery of the stop order."""


def at_most_one_process(trace: Trace) -> Finding:
    """Check that two attempts of an allocation never run at once, unless an operator declared the older node off.

    An `on_disconnect: keep` allocation runs without a lease, so it is not replaced until its node returns.
    An `on_disconnect: replace` attempt may overlap with one that was placed after its node was declared lost.
    """
    verdict = Verdict("at-most-one-process")
    declared_off = _declared_off(trace)
    for older, newer in overlap_candidates(trace):
        if older.node in declared_off and declared_off[older.node].hlc < newer.started.hlc:
            continue
        overlap = overlap_ms(older, newer)
        if overlap and _replaced_after_loss(trace, older, newer):
            verdict.checked += 1
            continue
        if older.ended is None and not older.certain:
            verdict.unknown(f"the end of {older.allocation} epoch {older.epoch} on {older.node} is not in the trace")
            continue
        timing = _voiding_fault(trace, older, newer) if overlap else None
        if timing is not None:
            verdict.unknown(f"{older.allocation} ran twice at once under {timing.kind}, which voids the guarantee")
            continue
        verdict.checked += 1
        if overlap:
            evidence = [event for event in (older.started, newer.started, older.ended) if event is not None]
            verdict.violated(
                f"{older.allocation} ran on {older.node} (epoch {older.epoch}) and on {newer.node} "
                f"(epoch {newer.epoch}) at once, for {overlap} ms",
                *evidence,
            )
    if verdict.checked == 0 and not verdict.undecided:
        verdict.checked = sum(1 for found in attempts(trace).values() if len(found) == 1)
    return verdict.finding("nothing ran")


def _node_changes(trace: Trace) -> dict[tuple[str, str], list[Event]]:
    """Return committed node changes by (node, action), in log order, each as first applied by any replica."""
    found: dict[tuple[str, str], dict[int, Event]] = {}
    for event in trace.kind("node"):
        found.setdefault((event.text("node"), event.text("do")), {}).setdefault(event.number("index"), event)
    return {key: [events[index] for index in sorted(events)] for key, events in found.items()}


def _replaced_after_loss(trace: Trace, one: Attempt, other: Attempt) -> bool:
    # Order by epoch: a disconnected node may start its copy after the replacement has started.
    old, new = sorted((one, other), key=lambda attempt: attempt.epoch)
    losses = trace.derive(_node_changes).get((old.node, "lost"), ())
    return old.replaceable and any(old.epoch < loss.number("index") < new.epoch for loss in losses)


def surplus_copy_stops(trace: Trace) -> Finding:
    """An `on_disconnect: replace` attempt that was replaced stops soon after its node reconnects.

    The deadline is the job's grace period plus `SURPLUS_STOP_S`. It restarts after every fault that could delay the
    stop order.
    """
    verdict = Verdict("surplus-copy-stops")
    binds: dict[str, list[Event]] = {}
    for event in trace.kind("place"):
        if event.f.get("do") == "bind":
            binds.setdefault(event.text("allocation"), []).append(event)
    grace_s: dict[str, int] = {}
    for event in trace.kind("job"):
        grace_s[event.text("job")] = max(event.number("grace_s"), grace_s.get(event.text("job"), 0))
    for old in (attempt for found in attempts(trace).values() for attempt in found if attempt.replaceable):
        bind = next((each for each in binds.get(old.allocation, ()) if each.number("epoch") > old.epoch), None)
        if bind is None:
            continue
        registrations = trace.derive(_node_changes).get((old.node, "register"), ())
        back = next((each for each in registrations if each.number("index") > bind.number("epoch")), None)
        if back is None or old.end_ms < back.ms:
            continue
        allowed_s = SURPLUS_STOP_S + grace_s.get(old.allocation.rpartition(".")[0], 0)
        deadline_s = _fault_free_until(trace, old.node, max(back.t, old.started.t), allowed_s)
        overdue = (old.ended or trace.events[-1]).t > deadline_s
        if not old.certain or (old.ended is None and not overdue):
            verdict.unknown(f"the end of {old.allocation} epoch {old.epoch} on {old.node} is not in the trace")
            continue
        verdict.checked += 1
        if overdue:
            text = f"{old.allocation} (epoch {old.epoch}) was replaced, but still ran on {old.node}"
            verdict.violated(f"{text} {deadline_s - back.t:.0f} s after it reconnected", old.started, bind, back)
    return verdict.finding("no node reconnected with a surplus copy")


def _fault_free_until(trace: Trace, node: str, since_s: float, length_s: float) -> float:
    """Return the end of the first period of `length_s` after `since_s` without a fault on the node or a replica."""
    for fault in trace.derive(fault_intervals):
        relevant = not fault.nodes or any(map(fault.touches, (node, *trace.voters)))
        if relevant and fault.overlaps(since_s, since_s + length_s):
            since_s = fault.until_s
    return since_s + length_s


def _declared_off(trace: Trace) -> dict[str, Event]:
    """Return, by node, the first event in which an operator declared it out of service or removed it."""
    found: dict[str, Event] = {}
    for event in trace.kind("node"):
        off = any(str(taint).startswith(OUT_OF_SERVICE) for taint in event.sequence("taints"))
        if off or event.f.get("do") == "removed":
            found.setdefault(event.text("node"), event)
    return found


def _voiding_fault(trace: Trace, older: Attempt, newer: Attempt) -> FaultInterval | None:
    """Return a timing fault on the older node or on any replica that voids the guarantee, if there is one."""
    return timing_fault(trace, (older.node, *trace.voters), older.start_ms / 1000, newer.start_ms / 1000)


def no_unrequested_stop(trace: Trace) -> Finding:
    """Check that a node stops a workload only for a committed change, a deadline, lease expiry or shutdown."""
    verdict = Verdict("no-unrequested-stop")
    causes = _stop_causes(trace)
    expired: dict[str, Event] = {}
    timed_out: set[tuple[str, str, int]] = set()
    shutdowns = [event for event in trace.kind("note") if event.text("text") == SHUTDOWN_NOTE]
    reached = max((event.number("index") for event in trace.kind("apply")), default=0)
    for event in trace.kind("run", "lease"):
        if event.k == "lease":
            _note_lease(event, expired)
            continue
        attempt = (event.n, event.text("allocation"), event.number("epoch"))
        if event.f.get("do") == "timeout":
            timed_out.add(attempt)
        if event.f.get("do") not in ("stop", "fenced"):
            continue
        requested = event.f.get("do") == "stop" and (
            _was_requested(event, causes) or _is_shutting_down(event, shutdowns)
        )
        if requested or event.n in expired or attempt in timed_out:
            verdict.checked += 1
            continue
        if trace.incarnations[event.n, event.inc].gap:
            verdict.unknown(f"the trace of {event.n} has gaps")
            continue
        verdict.checked += 1
        verdict.violated(
            f"{event.n} stopped {event.text('allocation')} (epoch {event.number('epoch')}), but up to index {reached} "
            "no committed change requested it, and its lease had not expired",
            event,
        )
    return verdict.finding("nothing was stopped")


def _note_lease(event: Event, expired: dict[str, Event]) -> None:
    """Update `expired`, the expiry events of the nodes that currently have no lease.

    A renewal in the same millisecond does not clear an expiry, because agent and sandboxer events are not ordered that
    finely.
    """
    if event.f.get("do") == "expire":
        expired[event.n] = event
    elif is_lease_granted(event) and event.n in expired and event.ms > expired[event.n].ms:
        del expired[event.n]


def is_lease_granted(event: Event) -> bool:
    """Return whether the event grants or renews a lease that still has time left."""
    left_ms = event.f.get("left_ms", 1)
    return event.f.get("do") in GRANT_ACTIONS and isinstance(left_ms, int) and left_ms > 0


def _stop_causes(trace: Trace) -> dict[str, list[Event]]:
    """Return the committed changes that can cause a stop, by job, node and allocation."""
    found: dict[str, list[Event]] = {}
    for event in trace.kind("job"):
        if event.f.get("do") in STOPPING_JOB and event.f.get("outcome") != "unchanged":
            found.setdefault(f"job {event.text('job')}", []).append(event)
    for event in trace.kind("roll"):
        if event.f.get("phase") == "run":  # a cron run replaces the previous run
            found.setdefault(f"job {event.text('job')}", []).append(event)
        for ordinal in event.sequence("replaced"):  # a rollback can come long after any submission
            found.setdefault(f"allocation {event.text('job')}.{ordinal}", []).append(event)
    for event in trace.kind("node"):
        if event.f.get("do") in STOPPING_NODE:
            found.setdefault(f"node {event.text('node')}", []).append(event)
        for allocation in event.sequence("evicted"):
            found.setdefault(f"allocation {allocation}", []).append(event)
    for event in trace.kind("place"):
        if event.f.get("do") == "bind":
            found.setdefault(f"allocation {event.text('allocation')}", []).append(event)
    for event in trace.kind("preempt"):
        for victim in event.sequence("victims"):
            found.setdefault(f"allocation {victim}", []).append(event)
    return found


def _was_requested(stop: Event, causes: dict[str, list[Event]]) -> bool:
    """Return whether a change committed after the placement and before the stop explains it."""
    allocation, epoch = stop.text("allocation"), stop.number("epoch")
    job = allocation.rpartition(".")[0]
    keys = [f"job {job}", f"node {stop.n}", f"allocation {allocation}"]
    candidates = [event for key in keys for event in causes.get(key, [])]
    return any(event.number("index") > epoch and event.hlc <= stop.hlc for event in candidates)


def _is_shutting_down(stop: Event, shutdowns: list[Event]) -> bool:
    """Return whether the sandboxer was already shutting down."""
    return any((end.n, end.inc) == (stop.n, stop.inc) and end.i < stop.i for end in shutdowns)

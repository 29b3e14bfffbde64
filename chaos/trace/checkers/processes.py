"""Checkers for the processes that actually ran on nodes: capacity, double runs, orphans and unrequested stops.

Simulated runs use the kernel's `run` events as ground truth: `began`, `ended` (main process) and `emptied` (last
process). Real runs use the sandboxer's `start` and `exit`.
"""

from __future__ import annotations

from typing import Any

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.offers import Allocatable
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.runs import powered_off

AttemptId = tuple[str, int]
"""(allocation, epoch)."""


def attempt_of(event: Event) -> AttemptId:
    """Return the attempt that a `run` or `place` event refers to."""
    return event.text("allocation"), event.number("epoch")


def lifecycle_actions(trace: Trace) -> tuple[str, str]:
    """Return the (start, end) action names to use: the kernel's if the trace has them, otherwise the sandboxer's."""
    has_kernel_events = any(event.f.get("do") == "began" for event in trace.kind("run"))
    return ("began", "emptied") if has_kernel_events else ("start", "exit")


def capacity_on_nodes(trace: Trace) -> Finding:
    """Check that the processes running on a node never exceed the most it has had allocatable."""
    verdict = Verdict("capacity-on-nodes")
    begin, end = trace.derive(lifecycle_actions)
    allocatable, peak = Allocatable(), dict[str, dict[str, int]]()
    requests: dict[AttemptId, dict[str, Any]] = {}
    running: dict[str, dict[AttemptId, Event]] = {}
    off = {id(fault): node for node, faults in trace.derive(powered_off).items() for fault in faults}
    for event in trace.kind("node", "pool", "place", "run", "fault"):
        if event.k in ("node", "pool"):
            for node in allocatable.update(event):
                limits = peak.setdefault(node, {})
                limits |= {name: max(limits.get(name, 0), value) for name, value in allocatable.of(node).items()}
        elif event.k == "place":
            if event.f.get("do") == "bind":
                requests.setdefault(attempt_of(event), event.mapping("requests"))
        elif event.k == "fault":
            if id(event) in off:
                running.pop(off[id(event)], None)
        elif event.f.get("do") == end:
            running.get(event.n, {}).pop(attempt_of(event), None)
        elif event.f.get("do") == begin:
            node_attempts = running.setdefault(event.n, {})
            node_attempts[attempt_of(event)] = event
            if trace.incarnations[event.n, event.inc].gap:
                verdict.unknown(f"the trace of {event.n} has gaps")
                continue
            verdict.checked += 1
            _check_fit(verdict, event, node_attempts, peak.get(event.n, {}), requests)
    return verdict.finding("nothing ran")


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


ORDER_TOLERANCE_S = 0.001
"""Events from the kernel, the sandboxer and replicas within one millisecond have no defined order."""


def freed_by_exit(trace: Trace) -> Finding:
    """Check that an attempt's capacity is freed only after it exits or its machine loses power.

    Capacity freed by removing a node is exempt, because the operator asserts that the machine is gone.
    """
    verdict = Verdict("freed-only-by-exit")
    begin, end = trace.derive(lifecycle_actions)
    began: dict[AttemptId, Event] = {}
    ended: dict[AttemptId, Event] = {}
    freed: dict[AttemptId, Event] = {}
    for event in trace.kind("run", "place"):
        if event.f.get("do") == "release":
            freed.setdefault(attempt_of(event), event)
        elif event.k == "run" and event.f.get("do") == end:
            ended[attempt_of(event)] = event
        elif event.k == "run" and event.f.get("do") == begin:
            began[attempt_of(event)] = event
    removed = {(e.text("node"), e.number("index")) for e in trace.kind("node") if e.f.get("do") == "removed"}
    for attempt, release in freed.items():
        start = began.get(attempt)
        if start is not None and (start.n, release.number("index")) not in removed:
            _check_freed(verdict, trace, release, start, ended.get(attempt))
    return verdict.finding("nothing that ran was freed")


def _check_freed(verdict: Verdict, trace: Trace, release: Event, start: Event, exit_event: Event | None) -> None:
    allocation, epoch = attempt_of(release)
    off = trace.derive(powered_off).get(start.n, [])
    if start.t > release.t + ORDER_TOLERANCE_S:
        verdict.checked += 1
        verdict.violated(f"{allocation} started on {start.n} after its capacity was freed", release, start)
    elif (exit_event is not None and exit_event.t <= release.t + ORDER_TOLERANCE_S) or any(
        start.t <= f.t <= release.t for f in off
    ):
        verdict.checked += 1
    elif start.f.get("do") == "start" and not _trace_is_complete(trace, start):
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
    later = any(event.n == start.n and event.f.get("do") == "adopt" for event in trace.kind("run"))
    return not info.gap and not info.cut_short and not later


DEFAULT_LEASE_S = 10.0
"""Lease duration to assume if the trace has none."""
SETTLE_S = 5.0
"""Time allowed beyond two leases for an election, the grace period and committing the reports."""
SETTLED_NOTE = "final-state: holds"
"""The note that a simulated run traces once it has converged. No further wait is needed after it."""


def no_orphan(trace: Trace) -> Finding:
    """Check that no unwanted attempt still runs two leases and a grace period after the last heal.

    An attempt is unwanted if its capacity was freed, its job was stopped or its allocation was placed again.
    """
    verdict = Verdict("no-orphan")
    found = trace.derive(fault_intervals)
    healed_s = max((each.until_s for each in found if each.heal is not None), default=0.0)
    last_s = max((event.t for event in trace.kind("apply", "run", "role")), default=0.0)
    leases_ms = [event.number("lease_ms") for event in trace.kind("lease")]
    settled_s = last_s - 2 * (max(leases_ms, default=0) / 1000 or DEFAULT_LEASE_S) - SETTLE_S
    settled = any(event.text("text") == SETTLED_NOTE for event in trace.kind("note"))
    if healed_s > settled_s and not settled:
        return verdict.finding("the trace ends too soon after the last heal")
    settled_s = last_s if settled else settled_s
    unhealed = {node for each in found if each.heal is None for node in each.nodes}
    terminations, running = _Terminations(), dict[AttemptId, Event]()
    begin, end = trace.derive(lifecycle_actions)
    for event in trace.kind("run", "place", "job"):
        if event.k != "run":
            terminations.update(event)
        elif event.f.get("do") == begin:
            running[attempt_of(event)] = event
        elif event.f.get("do") == end:
            running.pop(attempt_of(event), None)
    off = trace.derive(powered_off)
    for attempt, start in running.items():
        if start.n in unhealed or any(start.hlc < fault.hlc for fault in off.get(start.n, ())):
            continue
        verdict.checked += 1
        termination = terminations.of(attempt)
        if termination is not None and termination.t < settled_s:
            verdict.violated(f"{attempt[0]} (epoch {attempt[1]}) still runs on {start.n}", termination, start)
    verdict.checked += len(terminations.freed)
    return verdict.finding("nothing ran")


class _Terminations:
    """The committed changes that make attempts unwanted."""

    def __init__(self) -> None:
        self.freed: dict[AttemptId, Event] = {}
        self._bound: dict[str, Event] = {}
        self._stopped: dict[str, Event] = {}

    def update(self, event: Event) -> None:
        """Process an applied change."""
        do = event.f.get("do")
        if event.k == "place" and do == "release":
            self.freed.setdefault(attempt_of(event), event)
        elif event.k == "place" and do == "bind":
            before = self._bound.get(event.text("allocation"))
            if before is None or before.number("epoch") < event.number("epoch"):
                self._bound[event.text("allocation")] = event
        elif event.k == "job" and event.f.get("outcome") == "stopped":
            before = self._stopped.get(event.text("job"))
            if before is None or before.number("index") < event.number("index"):
                self._stopped[event.text("job")] = event

    def of(self, attempt: AttemptId) -> Event | None:
        """Return the change that made the attempt unwanted, if any."""
        allocation, epoch = attempt
        later = [self._bound.get(allocation), self._stopped.get(allocation.rpartition(".")[0])]
        newer = [event for event in later if event is not None and event.number("index") > epoch]
        return self.freed.get(attempt) or (newer[0] if newer else None)

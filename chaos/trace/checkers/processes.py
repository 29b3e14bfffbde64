"""Checkers for the processes that actually ran on nodes: capacity, double runs, orphans and unrequested stops.

Simulated runs use the kernel's `run` events as ground truth: `began`, `ended` (main process) and `emptied` (last
process). Real runs use the sandboxer's `start` and `exit`.
"""

from __future__ import annotations

from typing import Any

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.offers import Offers
from chaos.trace.events import Event, Trace
from chaos.trace.faults import afflictions
from chaos.trace.runs import powered_off

Attempt = tuple[str, int]
"""(allocation, epoch)."""


def attempt_of(event: Event) -> Attempt:
    """Return the attempt that a `run` or `place` event refers to."""
    return event.text("allocation"), event.number("epoch")


def truth(trace: Trace) -> tuple[str, str]:
    """Return the (start, end) action names to use: the kernel's if the trace has them, otherwise the sandboxer's."""
    told = any(event.f.get("do") == "began" for event in trace.kind("run"))
    return ("began", "emptied") if told else ("start", "exit")


def capacity_on_nodes(trace: Trace) -> Finding:
    """Check that the processes running on a node never exceed the most it has had allocatable."""
    verdict = Verdict("capacity-on-nodes")
    begin, end = trace.derive(truth)
    offers, most = Offers(), dict[str, dict[str, int]]()
    asks: dict[Attempt, dict[str, Any]] = {}
    running: dict[str, dict[Attempt, Event]] = {}
    off = {id(fault): node for node, faults in trace.derive(powered_off).items() for fault in faults}
    for event in trace.kind("node", "pool", "place", "run", "fault"):
        if event.k in ("node", "pool"):
            for node in offers.take(event):
                offered = most.setdefault(node, {})
                offered |= {name: max(offered.get(name, 0), value) for name, value in offers.of(node).items()}
        elif event.k == "place":
            if event.f.get("do") == "bind":
                asks.setdefault(attempt_of(event), event.part("requests"))
        elif event.k == "fault":
            if id(event) in off:
                running.pop(off[id(event)], None)
        elif event.f.get("do") == end:
            running.get(event.n, {}).pop(attempt_of(event), None)
        elif event.f.get("do") == begin:
            mine = running.setdefault(event.n, {})
            mine[attempt_of(event)] = event
            if trace.lives[event.n, event.inc].gap:
                verdict.unknown(f"the trace of {event.n} has gaps")
                continue
            verdict.checked += 1
            _check_fit(verdict, event, mine, most.get(event.n, {}), asks)
    return verdict.finding("nothing ran")


def _check_fit(
    verdict: Verdict,
    event: Event,
    mine: dict[Attempt, Event],
    offered: dict[str, int],
    asks: dict[Attempt, dict[str, Any]],
) -> None:
    for resource in offered:
        asked = sum(asks.get(attempt, {}).get(resource, 0) for attempt in mine)
        if asked > offered[resource]:
            verdict.violated(
                f"{event.n} runs {resource} {asked} of {offered[resource]}", event, *list(mine.values())[-5:]
            )
            return


ORDER_S = 0.001
"""Events from the kernel, the sandboxer and replicas within one millisecond have no defined order."""


def freed_by_exit(trace: Trace) -> Finding:
    """Check that an attempt's capacity is freed only after it exits or its machine loses power.

    Capacity freed by removing a node is exempt, because the operator asserts that the machine is gone.
    """
    verdict = Verdict("freed-only-by-exit")
    begin, end = trace.derive(truth)
    began: dict[Attempt, Event] = {}
    ended: dict[Attempt, Event] = {}
    freed: dict[Attempt, Event] = {}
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


def _check_freed(verdict: Verdict, trace: Trace, release: Event, start: Event, gone: Event | None) -> None:
    allocation, epoch = attempt_of(release)
    off = trace.derive(powered_off).get(start.n, [])
    if start.t > release.t + ORDER_S:
        verdict.checked += 1
        verdict.violated(f"{allocation} started on {start.n} after its capacity was freed", release, start)
    elif (gone is not None and gone.t <= release.t + ORDER_S) or any(start.t <= f.t <= release.t for f in off):
        verdict.checked += 1
    elif start.f.get("do") == "start" and not _tells_all(trace, start):
        verdict.unknown(f"the end of {allocation} on {start.n} may be missing")
    else:
        verdict.checked += 1
        told = [start, release] if gone is None else [start, release, gone]
        verdict.violated(
            f"{allocation} (epoch {epoch}) was freed at index {release.number('index')}, but no event shows it "
            f"exiting on {start.n}",
            *told,
        )


def _tells_all(trace: Trace, start: Event) -> bool:
    """Return whether the sandboxer that started the attempt has a complete trace and was never replaced."""
    facts = trace.lives[start.n, start.inc]
    later = any(event.n == start.n and event.f.get("do") == "adopt" for event in trace.kind("run"))
    return not facts.gap and not facts.cut_short and not later


LEASE_S = 10.0
"""Lease duration to assume if the trace has none."""
SETTLES_S = 5.0
"""Time allowed beyond two leases for an election, the grace period and committing the reports."""
SETTLED = "final-state: holds"
"""The note that a simulated run traces once it has converged. No further wait is needed after it."""


def no_orphan(trace: Trace) -> Finding:
    """Check that no unwanted attempt still runs two leases and a grace period after the last heal.

    An attempt is unwanted if its capacity was freed, its job was stopped or its allocation was placed again.
    """
    verdict = Verdict("no-orphan")
    found = trace.derive(afflictions)
    healed_s = max((each.until_s for each in found if each.heal is not None), default=0.0)
    last_s = max((event.t for event in trace.kind("apply", "run", "role")), default=0.0)
    leases_ms = [event.number("lease_ms") for event in trace.kind("lease")]
    settled_s = last_s - 2 * (max(leases_ms, default=0) / 1000 or LEASE_S) - SETTLES_S
    settled = any(event.text("text") == SETTLED for event in trace.kind("note"))
    if healed_s > settled_s and not settled:
        return verdict.finding("the trace ends too soon after the last heal")
    settled_s = last_s if settled else settled_s
    sick = {node for each in found if each.heal is None for node in each.nodes}
    over, running = _Over(), dict[Attempt, Event]()
    begin, end = trace.derive(truth)
    for event in trace.kind("run", "place", "job"):
        if event.k != "run":
            over.take(event)
        elif event.f.get("do") == begin:
            running[attempt_of(event)] = event
        elif event.f.get("do") == end:
            running.pop(attempt_of(event), None)
    off = trace.derive(powered_off)
    for attempt, start in running.items():
        if start.n in sick or any(start.hlc < fault.hlc for fault in off.get(start.n, ())):
            continue
        verdict.checked += 1
        order = over.of(attempt)
        if order is not None and order.t < settled_s:
            verdict.violated(f"{attempt[0]} (epoch {attempt[1]}) still runs on {start.n}", order, start)
    verdict.checked += len(over.freed)
    return verdict.finding("nothing ran")


class _Over:
    """The committed changes that make attempts unwanted."""

    def __init__(self) -> None:
        self.freed: dict[Attempt, Event] = {}
        self._bound: dict[str, Event] = {}
        self._stopped: dict[str, Event] = {}

    def take(self, event: Event) -> None:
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

    def of(self, attempt: Attempt) -> Event | None:
        """Return the change that made the attempt unwanted, if any."""
        allocation, epoch = attempt
        later = [self._bound.get(allocation), self._stopped.get(allocation.rpartition(".")[0])]
        newer = [event for event in later if event is not None and event.number("index") > epoch]
        return self.freed.get(attempt) or (newer[0] if newer else None)

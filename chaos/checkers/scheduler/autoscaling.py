"""Check the autoscaler's decisions against the changes that each replica applied."""

from __future__ import annotations

from heapq import merge

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_streams
from chaos.trace.events import Event, Trace
from scheduler.model.features.autoscaling import TRAFFIC_METRICS


def no_scale_down_without_metrics(trace: Trace) -> Finding:
    """Check that a leader proposes a scale-down only with data from every known gateway or live allocation."""
    verdict = Verdict("no-scale-down-without-metrics")
    inputs = [event for event in trace.kind("autoscale-input") if event.number("after") < event.number("before")]
    for events in applied_streams(trace, "gateway", "place", "autoscale").values() if inputs else ():
        first, last = events[0], events[-1]
        own = [event for event in inputs if (event.n, event.inc) == (first.n, first.inc) and first.i < event.i < last.i]
        gateways: dict[str, Event] = {}
        live: dict[str, dict[int, Event]] = {}
        # Replay the replica's changes and decisions in its own order, to see which sources it knew each time.
        for event in merge(events, sorted(own, key=lambda event: event.i), key=lambda event: event.i) if own else ():
            if event.k == "gateway":
                gateways.pop(event.text("gateway"), None)
                if event.text("do") == "add":
                    gateways[event.text("gateway")] = event
            elif event.k == "place":
                _track(live, event)
            elif event.k == "autoscale":
                job = event.text("job")
                live[job] = {at: bind for at, bind in live.get(job, {}).items() if at < event.number("after")}
            else:
                verdict.checked += 1
                _check_input(verdict, event, gateways, live.get(event.text("job"), {}))
    return verdict.finding("no job was scaled down")


def _track(live: dict[str, dict[int, Event]], event: Event) -> None:
    """Keep the placement of each allocation's newest attempt while it is live, by job and ordinal."""
    job, _, ordinal = event.text("allocation").rpartition(".")
    if ordinal.isdigit():
        binds = live.setdefault(job, {})
        if event.text("do") == "bind":
            binds[int(ordinal)] = event
        elif (
            event.text("do") == "release"
            and (bind := binds.get(int(ordinal)))
            and bind.number("epoch") == event.number("epoch")
        ):
            del binds[int(ordinal)]


def _check_input(verdict: Verdict, event: Event, gateways: dict[str, Event], binds: dict[int, Event]) -> None:
    """Check one scale-down. Traffic metrics need data from every gateway, and other metrics from every allocation."""
    metrics = event.sequence("metrics")
    needed = []
    if any(name in TRAFFIC_METRICS for name in metrics):
        needed += [
            (f"gateway {name}", added) for name, added in gateways.items() if name not in event.sequence("gateways")
        ]
    if any(name not in TRAFFIC_METRICS for name in metrics):
        wanted = [bind for ordinal, bind in binds.items() if ordinal < event.number("before")]
        measured = event.sequence("measured")
        needed += [(bind.text("allocation"), bind) for bind in wanted if bind.text("allocation") not in measured]
    for source, cause in needed[:1]:
        change = f"{event.text('job')} from {event.number('before')} to {event.number('after')}"
        verdict.violated(f"{event.n} decided to scale {change} without data from {source}", cause, event)


def scaling_decision_current(trace: Trace) -> Finding:
    """Check that a scaling decision is applied only if the job has not changed since the autoscaler read it."""
    verdict = Verdict("scaling-decision-current")
    for events in applied_streams(trace, "job", "autoscale").values() if trace.kind("autoscale") else ():
        changed: dict[str, Event] = {}
        for event in events:
            job = event.text("job")
            if event.k == "job" and event.text("outcome") != "unchanged":
                changed[job] = event
            elif event.k == "autoscale" and job in changed:
                verdict.checked += 1
                if (newer := changed[job]).number("index") != event.number("based_on"):
                    change = f"{job} changed at index {newer.number('index')}"
                    verdict.violated(f"{change}, and an earlier decision then scaled it", newer, event)
    return verdict.finding("no job was autoscaled")

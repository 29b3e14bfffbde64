"""Checkers for the test run itself: the trace is complete, no assertion failed, and cut links carried no traffic."""

from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Incarnation, Trace


def trace_complete(trace: Trace) -> Finding:
    """Check that each incarnation's events are numbered 1..n, apart from events it reported as dropped."""
    verdict = Verdict("trace-complete")
    broken = [incarnation for incarnation, info in trace.incarnations.items() if not info.contiguous]
    verdict.checked = len(trace.incarnations) - len(broken)
    numbered: dict[Incarnation, list[Event]] = {}
    for event in trace.events if broken else ():
        if event.i > 0 and (event.n, event.inc) in broken:
            numbered.setdefault((event.n, event.inc), []).append(event)
    for incarnation, events in numbered.items():
        events.sort(key=lambda e: e.i)
        verdict.checked += 1
        missing, after_gap = 0, None
        before = 0
        for event in events:
            if event.i == before:
                verdict.violated(f"event {event.ref} appears twice", event)
            elif event.i > before + 1:
                missing += event.i - before - 1
                after_gap = after_gap or event
            before = event.i
        if missing > trace.incarnations[incarnation].dropped and after_gap is not None:
            verdict.violated(f"{missing} events of {incarnation[0]} are missing before the end of its trace", after_gap)
    return verdict.finding("no events")


def internal_assertions(trace: Trace) -> Finding:
    """Check that no process reported a failed assertion (`inv`) and no internal error quarantined a job."""
    verdict = Verdict("internal-assertions")
    verdict.checked = len(trace.events)
    for event in trace.kind("inv"):
        if event.f.get("ok") is False:
            verdict.violated(f"{event.n} reports: {event.text('name')}: {event.text('why')}", event)
    for event in trace.kind("quarantine"):
        verdict.violated(f"job {event.text('job')} was quarantined: {event.text('why')}", event)
    return verdict.finding("no events")


def absent_voters(trace: Trace) -> list[str]:
    """Return the configured voters that have no events, for example because their files were not collected."""
    named = {voter for note in trace.kind("note") for voter in note.mapping("voters")}
    return sorted(named - {node for node, _ in trace.incarnations})


def weaknesses(trace: Trace) -> list[str]:
    """Return the reasons why a clean result would prove little, if any."""
    reasons = []
    if not trace.kind("fault"):
        reasons.append("no fault was injected")
    if not any(event.f.get("ph") == "ok" for event in trace.kind("op")):
        reasons.append("no operation succeeded")
    if not trace.kind("commit"):
        reasons.append("nothing was committed")
    gaps = sorted({info.incarnation[0] for info in trace.incarnations.values() if info.gap})
    if gaps:
        reasons.append(f"events of {', '.join(gaps)} are missing")
    absent = absent_voters(trace)
    if absent:
        reasons.append(f"the configuration also names {', '.join(absent)}, whose trace is missing")
    return reasons

"""Checkers for the test run itself: the trace is complete, no assertion failed, and cut links carried no traffic."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import pairwise

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from chaos.trace.reachability import independent_faults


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
        info = trace.incarnations[incarnation]
        if info.omitted:  # the first gap is then no evidence
            missing, after_gap = missing - info.omitted, events[-1]
        if missing > info.dropped and after_gap is not None:
            verdict.violated(f"{missing} events of {incarnation[0]} are missing before the end of its trace", after_gap)
    return verdict.finding("no events")


def internal_assertions(trace: Trace) -> Finding:
    """Check that no process reported a failed assertion (`inv`) and no internal error quarantined a job."""
    verdict = Verdict("internal-assertions")
    verdict.checked = len(trace.events)
    for event in trace.kind("inv"):
        if event.get("ok") is False:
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
    if not trace.derive(independent_faults):
        reasons.append("no fault was injected")
    if not any(event.get("ph") == "ok" for event in trace.kind("op")):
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


def full_cuts(trace: Trace) -> list[FaultInterval]:
    """Return the faults that cut control links."""
    return [fault for fault in trace.derive(fault_intervals) if fault.link_effect.cut and fault.links]


def link_cut_silent(trace: Trace) -> Finding:
    """Check that a cut link forwards no bytes and delivers no messages until it is healed, not even relayed ones."""
    verdict = Verdict("link-cut-silent")
    cuts = full_cuts(trace)
    if not cuts:
        return verdict.finding("no link was cut")
    for cut in cuts:
        if cut.heal is None:
            verdict.unknown(f"the heal of {cut.fault.text('target')} is not in the trace")
            continue
        if cut.heal.text("by"):  # only the injector knows from when the cut was fully in effect
            verdict.unknown(f"the cut of {cut.fault.text('target')} was not healed by its injector")
            continue
        for traffic in cut.traffic:
            verdict.checked += traffic.crossed is not None
            if traffic.crossed:
                text = f"{traffic.crossed} bytes crossed {'~'.join(traffic.link)} while it was cut"
                verdict.violated(text, cut.fault, cut.heal)
        if cut.fault.text("stream") != "downstream":  # such a toxic lets messages pass on an open connection
            _check_messages(verdict, trace, cut, cut.heal)
    return verdict.finding("the backend has no byte counters, and no message was traced on a cut link")


def _receipts(trace: Trace) -> dict[str, Event]:
    return {event.text("m"): event for event in trace.kind("recv")}


def _check_messages(verdict: Verdict, trace: Trace, cut: FaultInterval, heal: Event) -> None:
    """Match sends to receives by message ID while the cut was fully in effect, allowing `FLUSH_MS` of clock skew."""
    since_ms = cut.fault.ms + 1000 * (cut.effective_s[0] - cut.since_s) + FLUSH_MS
    until_ms = heal.ms - 1000 * (cut.until_s - cut.effective_s[1]) - FLUSH_MS
    sends, links = trace.kind("send"), set(cut.links)
    first = bisect_right(sends, since_ms, key=lambda send: send.ms)
    last = bisect_left(sends, until_ms, key=lambda send: send.ms)
    for send in sends[first:last]:
        for source, target in pairwise((send.n, *map(str, send.sequence("via")), send.text("to"))):
            if (source, target) not in links:
                continue
            verdict.checked += 1
            arrived = trace.derive(_receipts).get(send.text("m"))
            if arrived is not None and arrived.ms < until_ms:
                text = f"a message from {source} reached {target} through their cut link"
                verdict.violated(text, cut.fault, send, arrived)

"""Checkers for the test run itself: the trace is complete, no assertion failed, and cut links carried no traffic."""

from __future__ import annotations

from itertools import pairwise

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace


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
        if event.get("ok") is False:
            verdict.violated(f"{event.n} reports: {event.text('name')}: {event.text('why')}", event)
    for event in trace.kind("quarantine"):
        verdict.violated(f"job {event.text('job')} was quarantined: {event.text('why')}", event)
    return verdict.finding("no events")


def rules_never_fall(trace: Trace) -> Finding:
    """Check that no replica applied an entry with older rules than those of an earlier entry."""
    verdict = Verdict("rules-never-fall")
    verdict.checked = len(trace.kind("commit"))
    for event in trace.kind("inv"):
        if event.text("name") == "rules-never-fall":
            verdict.violated(f"{event.n} reports: {event.text('why')}", event)
    return verdict.finding("nothing was committed")


def absent_voters(trace: Trace) -> list[str]:
    """Return the configured voters that have no events, for example because their files were not collected."""
    named = {voter for note in trace.kind("note") for voter in note.mapping("voters")}
    return sorted(named - {node for node, _ in trace.incarnations})


def weaknesses(trace: Trace) -> list[str]:
    """Return the reasons why a clean result would prove little, if any."""
    reasons = []
    if not trace.kind("fault"):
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


def full_cuts(trace: Trace) -> list[tuple[Event, Event | None]]:
    """Return every proxy fault that blocks a stream completely, with its heal event if there is one."""
    heals = {event.text("id"): event for event in trace.kind("heal")}
    return [
        (fault, heals.get(fault.text("id")))
        for fault in trace.kind("fault")
        if fault.get("kind") == "timeout"
        and fault.mapping("args").get("timeout") == 0
        and fault.mapping("args").get("toxicity") in (1, 1.0)
    ]


def link_cut_silent(trace: Trace) -> Finding:
    """Check that a cut link forwards no bytes and delivers no messages until it is healed, not even relayed ones."""
    verdict = Verdict("link-cut-silent")
    cuts = full_cuts(trace)
    if not cuts:
        return verdict.finding("no link was cut")
    received = {event.text("m"): event for event in trace.kind("recv")}
    sent: dict[tuple[str, str], list[Event]] = {}
    for event in trace.kind("send"):
        for link in pairwise((event.n, *map(str, event.sequence("via")), event.text("to"))):
            sent.setdefault(link, []).append(event)
    for fault, heal in cuts:
        if heal is None:
            verdict.unknown(f"the heal of {fault.text('target')} is not in the trace")
            continue
        if not fault.mapping("by").get("external"):  # a stock Toxiproxy server has no counters
            _check_counters(verdict, fault, heal)
        if fault.mapping("by").get("stream") == "upstream":
            _check_messages(verdict, fault, heal, sent, received)
    return verdict.finding("the proxy has no byte counters, and no message was traced on a cut link")


def _check_counters(verdict: Verdict, fault: Event, heal: Event) -> None:
    verdict.checked += 1
    before = fault.mapping("counters").get("bytes_forwarded")
    after, since = (heal.mapping("counters").get(name) for name in ("bytes_forwarded", "bytes_since_fault"))
    if not all(isinstance(each, int) for each in (before, after, since)):
        verdict.violated(f"the counters of the cut of {fault.text('target')} are missing", fault, heal)
    elif since != 0 or after != before:
        verdict.violated(f"{since} bytes crossed {fault.text('target')} while it was cut", fault, heal)


def _check_messages(
    verdict: Verdict,
    fault: Event,
    heal: Event,
    sent: dict[tuple[str, str], list[Event]],
    received: dict[str, Event],
) -> None:
    """Match sends to receives by message ID, allowing `FLUSH_MS` of clock skew."""
    source, _, target = fault.text("target").partition("~")
    for send in sent.get((source, target), []):
        arrived = received.get(send.text("m"))
        if fault.ms + FLUSH_MS < send.ms < heal.ms - FLUSH_MS:
            verdict.checked += 1
            if arrived is not None and arrived.ms < heal.ms - FLUSH_MS:
                verdict.violated(
                    f"a message from {source} reached {target} through their cut link", fault, send, arrived
                )

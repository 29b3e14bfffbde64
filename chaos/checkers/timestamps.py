"""Checkers for commit timestamps, reads at a timestamp and atomic submissions."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from chaos.checkers.base import ORDER_TOLERANCE_S, Finding, Verdict
from chaos.history.operations import absent_from_s
from chaos.trace.clients.writes import lost_first_attempts
from chaos.trace.events import Event, Trace
from chaos.trace.faults import known_faults
from scheduler.state.apply.clock_steps import STEP_MS


def _writes(trace: Trace) -> list[Event]:
    """Return one `job` event with a timestamp for each job and log index, in log order."""
    found = {(e.number("index"), e.text("job")): e for e in trace.kind("job") if e.number("timestamp_us") > 0}
    return [found[key] for key in sorted(found)]


def timestamps_increase(trace: Trace) -> Finding:
    """Check that commit timestamps increase along the log, unless the clock was set far back."""
    verdict = Verdict("timestamps-increase")
    steps_back = {note.number("step_index") for note in trace.kind("note") if note.number("step_ms") < -STEP_MS}
    for first, second in pairwise(_writes(trace)):
        if first.number("index") != second.number("index"):
            verdict.checked += 1
            is_step = any(first.number("index") < index <= second.number("index") for index in steps_back)
            if second.number("timestamp_us") <= first.number("timestamp_us") and not is_step:
                text = f"the timestamp of index {second.number('index')} is not above that of {first.number('index')}"
                verdict.violated(text, first, second)
    return verdict.finding("fewer than two job writes were applied")


def repeatable_reads(trace: Trace) -> Finding:
    """Check that a read at a timestamp returns the last change at or below it, even if that was committed later."""
    verdict = Verdict("repeatable-reads")
    absent_s = absent_from_s(trace)
    changes: dict[str, list[Event]] = {}
    for event in _writes(trace):
        if event.get("outcome") != "unchanged":
            changes.setdefault(event.text("job"), []).append(event)
    first_reads: dict[tuple[str, int], Event] = {}
    for read in trace.kind("version"):
        job, at_us, seen_us = read.text("job"), read.number("at_us"), read.number("timestamp_us")
        verdict.checked += 1
        first = first_reads.setdefault((job, at_us), read)
        if first.number("timestamp_us") != seen_us:
            verdict.violated(f"a read of {job} returned {_seen(first)}, and its repetition {_seen(read)}", first, read)
        elif seen_us > at_us:
            verdict.violated(f"a read of {job} returned {_seen(read)}, which is newer than its timestamp", read)
        elif seen_us > 0 or read.t < absent_s.get(job, inf):
            unseen = [change for change in changes.get(job, ()) if seen_us < change.number("timestamp_us") <= at_us]
            if unseen:
                missed = unseen[0]
                text = f"a read of {job} returned {_seen(read)}, but index {missed.number('index')} changed the job"
                verdict.violated(f"{text} at or below its timestamp", read, missed)
    return verdict.finding("no job was read at a timestamp")


def _integer(event: Event, field: str, name: str) -> int:
    """Return an integer inside an object field, or 0."""
    value = event.mapping(field).get(name)
    return value if isinstance(value, int) else 0


def _seen(read: Event) -> str:
    return f"version {read.number('version')}" if read.has("version") else "no job"


def external_consistency(trace: Trace) -> Finding:
    """Check that a write's timestamp lies between its request and its acknowledgement, if the clock error is bounded.

    Timestamps then respect real-time order, and a read at the current time sees every acknowledged write.
    """
    verdict = Verdict("external-consistency")
    if not trace.kind("clock"):
        return verdict.finding("no replica has commit wait or a configured clock error")
    trusted_until_s = min(_bound_exceeded_s(trace), default=inf)
    invoked: dict[tuple[str, str], Event] = {}
    early: list[tuple[Event, float]] = []
    for event in trace.kind("op"):
        request, timestamp_us = (event.text("key"), event.text("id")), _integer(event, "value", "timestamp_us")
        if request not in invoked or event.t < invoked[request].t:
            invoked[request] = event
        if event.get("ph") != "ok" or not timestamp_us:
            continue
        if event.t >= trusted_until_s:
            verdict.unknown("a replica's clock has been outside clock.error_ms")
            continue
        verdict.checked += 1
        first, timestamp_s = invoked[request], timestamp_us / 1e6
        if timestamp_s > event.t + ORDER_TOLERANCE_S:
            early.append((event, timestamp_s))
        elif request in trace.derive(lost_first_attempts):
            continue
        elif first is not event and timestamp_s < first.t - ORDER_TOLERANCE_S:
            text = f"{request[1]} got a timestamp {1000 * (first.t - timestamp_s):.0f} ms before it was sent"
            verdict.violated(text, first, event)
    _report_early(verdict, trace, early)
    return verdict.finding("no job write was acknowledged")


def _report_early(verdict: Verdict, trace: Trace, early: list[tuple[Event, float]]) -> None:
    """Report writes that were acknowledged before their timestamps. Writes that a later read missed come first."""
    reads: dict[str, list[Event]] = {}
    for read in trace.kind("version"):
        reads.setdefault(read.text("job"), []).append(read)

    def missed_by(ack: Event) -> list[Event]:
        later = (read for read in reads.get(ack.text("key"), ()) if read.number("at_us") / 1e6 > ack.t)
        return [read for read in later if read.number("version") < _integer(ack, "value", "version")][:1]

    for ack, timestamp_s in sorted(early, key=lambda stamped_ack: not missed_by(stamped_ack[0])):
        text = f"{ack.text('id')} was acknowledged {1000 * (timestamp_s - ack.t):.0f} ms before its timestamp"
        for read in (missed := missed_by(ack)):
            text += (
                f", so a read at a time {read.number('at_us') / 1000 - 1000 * ack.t:.0f} ms later found {_seen(read)}"
            )
        verdict.violated(text, ack, *missed)


def _bound_exceeded_s(trace: Trace) -> Iterator[float]:
    """Yield the start of each fault that may take a replica's clock outside its configured bound.

    The effect outlasts the fault, because timestamps never decrease. The kernel's estimate follows the faults.
    """
    faults = [fault for fault in trace.derive(known_faults) if fault.skews_clock]
    for replica, bound_ms in {event.n: event.number("error_ms") for event in trace.kind("clock")}.items():
        own = [fault for fault in faults if fault.touches(replica) and bound_ms > 0]
        for fault in own:
            active = [other for other in own if other.overlaps(fault.since_s, fault.since_s)]
            offset_ms = sum(abs(other.node_effect.clock_offset_ms) for other in active)
            if fault.node_effect.clock_drift_ppm or offset_ms > bound_ms:
                yield fault.since_s


def atomic_submission(trace: Trace) -> Finding:
    """Check that a log entry applies all jobs of an atomic submission or none."""
    verdict = Verdict("atomic-submission")
    requested: dict[str, set[frozenset[str]]] = {}
    for event in trace.kind("op"):
        if event.get("ph") == "invoke":  # a request ID may also have been used for other jobs
            named = event.mapping("value").get("atomic")
            jobs = frozenset(map(str, named) if isinstance(named, list) else [event.text("key")])
            requested.setdefault(event.text("id"), set()).add(jobs)
    atomic = {request for request, sets in requested.items() if max(map(len, sets)) > 1}
    entries: dict[tuple[str, str, int], list[Event]] = {}
    for event in trace.kind("job"):
        if event.text("request_id") in atomic:
            entries.setdefault((event.n, event.inc, event.number("index")), []).append(event)
    for (replica, incarnation, index), events in entries.items():
        request, applied = events[0].text("request_id"), frozenset(event.text("job") for event in events)
        info = trace.incarnations[replica, incarnation]
        if applied in requested[request]:
            verdict.checked += 1
        elif info.gap or info.last_hlc <= events[-1].hlc:
            verdict.unknown(f"the trace of {replica} may lack part of index {index}")
        else:
            verdict.violated(f"{replica} applied {request} only to {', '.join(sorted(applied))}", *events)
    return verdict.finding("no atomic submission of several jobs was applied")

"""The clients' attempts at writes, and their latency.

A side is the `side` field of a client's events. Without one, it is the replica that the request was sent to.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from chaos.trace.events import Event, Trace
from cluster.trace_codes import NoteCode

WRITES = ("submit", "stop")


class Write(Struct, frozen=True):
    """One attempt at a write.

    Attributes:
        ended: Its `ok`, `fail` or `info` event, or None if the trace has none.
        first: The `sent` event of the first attempt with the same request ID.
        run: The run whose load sent it, or "".
    """

    sent: Event
    ended: Event | None
    first: Event
    replica: str
    side: str
    run: str

    @property
    def acknowledged(self) -> bool:
        """Whether it succeeded."""
        return self.ended is not None and self.ended.get("ph") == "ok"

    @property
    def is_retry(self) -> bool:
        """Whether the same write had been sent before."""
        return self.first is not self.sent

    @property
    def latency_ms(self) -> float:
        """The time from the first attempt until this response, on the client's clock, or 0 without a response."""
        return 0.0 if self.ended is None else max(0.0, 1000 * (self.ended.t - self.first.t))


def writes(trace: Trace) -> list[Write]:
    """Return every attempt at a write, in the order sent.

    A replica's API traces the requests that it receives. Its events are used only if the client traced none.
    """
    events = [event for event in trace.kind("op") if event.get("op") in WRITES]
    by_clients = {event.text("id") for event in events if not _by_api(event)}
    pending: dict[tuple[str, str, str], list[Event]] = {}
    ends: dict[Event, Event | None] = {}
    for event in events:
        if _by_api(event) and event.text("id") in by_clients:
            continue
        key = (event.n, event.text("client"), event.text("id"))
        if event.get("ph") == "invoke":
            pending.setdefault(key, []).append(event)
            ends[event] = None
        elif pending.get(key):
            ends[pending[key].pop()] = event
    runs = {note.text("run") for note in trace.kind("note")}
    unacknowledged: dict[str, Event] = {}
    found = []
    for sent, ended in ends.items():
        request, named = sent.text("id"), sent.text("client").partition("-")[2]
        replica = sent.text("replica") or (named if named in trace.voters else "")
        run = request.partition(".")[0]
        first = unacknowledged.pop(request, sent)
        write = Write(sent, ended, first, replica, sent.text("side") or replica, run if run in runs else "")
        if request and not write.acknowledged:
            unacknowledged[request] = first
        found.append(write)
    return found


def lost_first_attempts(trace: Trace) -> dict[tuple[str, str], tuple[Event, float]]:
    """Find the applied writes that may first have gone to a replica whose last events are lost, as after a kill.

    Returns:
        For each (job, request ID), its `job` event and a Unix time by which it had been sent. A traced `invoke` may be
        only a retry. Writes that their client traced are left out.
    """
    by_clients = {event.text("id") for event in trace.kind("op") if not _by_api(event)}
    firsts: dict[tuple[str, str], Event] = {}
    for event in trace.kind("job"):
        if event.has("timestamp_us") and event.text("request_id") and event.text("request_id") not in by_clients:
            firsts.setdefault((event.text("job"), event.text("request_id")), event)
    found = {}
    for request, applied in firsts.items():
        proposed_s = min(applied.t, applied.number("timestamp_us") / 1e6)
        if any(trace.may_be_missing(voter, round(1000 * proposed_s) << 16) for voter in trace.voters):
            found[request] = applied, proposed_s
    return found


def _by_api(event: Event) -> bool:
    return event.text("client").startswith("api-")


def load_note(trace: Trace, run: str, code: NoteCode) -> Event | None:
    """Return the run's first note with this code."""
    return next((e for e in trace.kind("note") if e.text("run") == run and e.text("code") == code), None)


def measured_writes(trace: Trace, run: str = "", since_s: float = 0) -> list[Write]:
    """Return the attempts that a summary covers: one run's load, or else all attempts since a Unix time.

    If there was any load, other writes are left out. Most of them set up a run or clean up after it.
    """
    if run:
        return [write for write in trace.derive(writes) if write.run == run]
    recent = [write for write in trace.derive(writes) if write.first.t >= since_s]
    return [write for write in recent if write.run] or recent


def write_results(attempts: Iterable[Write]) -> dict[str, Event]:
    """Return the event that decides each write, by request ID. The metrics and the story both count these.

    The phases are Jepsen's. A write is acknowledged (`ok`) if any attempt was. Otherwise an attempt with an unknown
    outcome (`info`, or `invoke` without a response) outweighs a rejection (`fail`), because it may have committed.
    """
    weights = {"ok": 2, "fail": 0}
    results: dict[str, Event] = {}
    for write in attempts:
        request, result = write.sent.text("id"), write.ended or write.sent
        results[request] = max(results.get(request, result), result, key=lambda e: weights.get(e.text("ph"), 1))
    return results


def percentile(values: Iterable[float], percent: int) -> float | None:
    """Return the nearest-rank percentile, or None without values."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)] if ordered else None


def percentile_ms(attempts: Iterable[Write], percent: int) -> float | None:
    """Return a latency percentile of the acknowledged writes, rounded up as in the metrics. None without any."""
    latency_ms = percentile((write.latency_ms for write in attempts if write.acknowledged), percent)
    return None if latency_ms is None else math.ceil(round(latency_ms, 2))

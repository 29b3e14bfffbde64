"""Find the periods in which clients sent writes and none was acknowledged, overall and for each side.

A side is the `side` field of a client's events. Without one, it is the replica that the request was sent to.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from msgspec import Struct

from chaos.trace.events import Event, Trace
from chaos.trace.provisional import is_provisional_ack
from chaos.trace.reachability import phases_between

WRITES = ("submit", "stop")
OUTAGE_MIN_MS = 100
"""Shorter gaps are not outages."""
STALL_MS = 500
"""For a replica that reaches a leader with a majority, a shorter gap without a failed write is only latency."""
IDLE_MS = 2_000
"""If no write is sent for this long after the last failure, the trace does not show when the outage ended."""
APPLICATION_ERRORS = (
    "version-conflict",
    "over-quota",
    "over-limit",
    "no-such-job",
    "deadline-infeasible",
    "never-fits",
    "bad-job",
)
"""Errors with which a working cluster rejects a write."""


class Write(Struct, frozen=True):
    """One attempt at a write. `ended` is its `ok`, `fail` or `info` event, or None if the trace has none."""

    sent: Event
    ended: Event | None
    replica: str
    side: str

    @property
    def acknowledged(self) -> bool:
        """Whether it succeeded."""
        return self.ended is not None and self.ended.f.get("ph") == "ok"

    @property
    def latency_ms(self) -> float:
        """The time until the response, on the client's clock, or 0 without a response."""
        return 0.0 if self.ended is None else max(0.0, 1000 * (self.ended.t - self.sent.t))


class Outage(Struct, frozen=True):
    """A period without an acknowledged write. Times are `Event.ms`.

    Attributes:
        began: The first request that was sent after the previous acknowledgement.
        ended: The next acknowledgement if `recovered`. Otherwise the last evidence of the outage.
        recovered: Whether the trace shows a successful write at the end.
        writes: The attempts that were sent during the outage.
        side: The affected side, or "" for all clients.
    """

    began: Event
    ended: Event
    recovered: bool
    writes: tuple[Write, ...]
    side: str = ""

    @property
    def since_ms(self) -> int:
        """The start."""
        return self.began.ms

    @property
    def until_ms(self) -> int:
        """The end."""
        return self.ended.ms

    @property
    def duration_ms(self) -> int:
        """The length."""
        return self.until_ms - self.since_ms


def writes(trace: Trace) -> list[Write]:
    """Return every attempt at a write, in the order sent.

    A replica's API traces the requests that it receives. Its events are used only if the client traced none.
    """
    events = [event for event in trace.kind("op") if event.f.get("op") in WRITES]
    by_clients = {event.text("id") for event in events if not _by_api(event)}
    pending: dict[tuple[str, str, str], list[Event]] = {}
    ends: dict[Event, Event | None] = {}
    for event in events:
        if _by_api(event) and event.text("id") in by_clients:
            continue
        key = (event.n, event.text("client"), event.text("id"))
        if event.f.get("ph") == "invoke":
            pending.setdefault(key, []).append(event)
            ends[event] = None
        elif pending.get(key):
            ends[pending[key].pop()] = event
    found = []
    for sent, ended in ends.items():
        named = sent.text("client").partition("-")[2]
        replica = sent.text("replica") or (named if named in trace.voters else "")
        found.append(Write(sent, ended, replica, sent.text("side") or replica))
    return found


def percentile_ms(attempts: Iterable[Write], percent: int) -> float | None:
    """Return a latency percentile (nearest rank) of the acknowledged attempts, or None if there are none."""
    latencies = sorted(each.latency_ms for each in attempts if each.acknowledged)
    return latencies[max(0, math.ceil(len(latencies) * percent / 100) - 1)] if latencies else None


def _by_api(event: Event) -> bool:
    return event.text("client").startswith("api-")


def outages(trace: Trace) -> list[Outage]:
    """Return the periods in which no client had a write acknowledged, in order."""
    return _outages(trace, trace.derive(writes), "")


def outages_by_side(trace: Trace) -> dict[str, list[Outage]]:
    """Return the outages that each side saw. A side without any has an empty list."""
    sides: dict[str, list[Write]] = {}
    for write in trace.derive(writes):
        if write.side:
            sides.setdefault(write.side, []).append(write)
    return {side: _outages(trace, sides[side], side) for side in sorted(sides)}


def _outages(trace: Trace, attempts: Sequence[Write], side: str) -> list[Outage]:
    attempts = [each for each in attempts if each.ended is None or each.ended.text("code") not in APPLICATION_ERRORS]
    acks = sorted(
        ((each.ended, each) for each in attempts if each.ended is not None and each.acknowledged),
        key=lambda pair: pair[0].hlc,
    )
    gaps: list[tuple[Outage, Write | None]] = []
    first, served = 0, None
    for ack, served in acks:
        last = bisect_left(attempts, ack.hlc, lo=first, key=lambda each: each.sent.hlc)
        waiting, first = tuple(attempts[first:last]), last
        if not waiting:
            continue
        failed = tuple(each for each in waiting if each.sent.hlc < served.sent.hlc)
        if failed and served.sent.ms - (evidence := _last_evidence(failed, ack)).ms > IDLE_MS:
            gaps.append((Outage(failed[0].sent, evidence, False, failed, side), served))
            waiting = waiting[len(failed) :]
        gaps.append((Outage(waiting[0].sent, ack, True, waiting, side), served))
    if unserved := tuple(attempts[first:]):
        ended = _last_evidence(unserved, trace.events[-1])
        gaps.append((Outage(unserved[0].sent, ended, False, unserved, side), served))
    return [gap for gap, nearest in gaps if gap.duration_ms >= OUTAGE_MIN_MS and _is_outage(trace, gap, nearest)]


def _is_outage(trace: Trace, gap: Outage, served: Write | None) -> bool:
    """Return whether the cluster was unavailable during a gap. `served` is the nearest acknowledged write.

    If only cut-off replicas were tried, the replica that served that write may have been available all along.
    """
    if any(gap.since_ms <= role.ms <= gap.until_ms for role in trace.kind("role") if role.f.get("role") == "leader"):
        return True
    phases = phases_between(trace, gap.since_ms, gap.until_ms)
    if any(phase.voters and not any(map(phase.reaches_majority, phase.voters)) for phase in phases):
        return True
    if not gap.side and served is not None and served.ended is not None and is_provisional_ack(served.ended):
        return False  # a cut-off replica served it, which says nothing about the majority
    early = [each.replica for each in gap.writes if gap.until_ms - each.sent.ms >= OUTAGE_MIN_MS]
    return (served is None or served.replica in early) and not _only_slow(trace, gap, served)


def _last_evidence(attempts: Sequence[Write], limit: Event) -> Event:
    """Return the last response to these attempts, or `limit` if one of them was still pending then."""
    last = max((each.ended or limit for each in attempts), key=lambda event: event.hlc)
    return last if last.hlc < limit.hlc else limit


def _obstructed(trace: Trace, gap: Outage, replica: str) -> bool:
    """Return whether a fault may have separated `replica` from a leader with a majority during a gap."""
    phases = [p for p in phases_between(trace, gap.since_ms, gap.until_ms) if p.cuts or p.down or p.paused]
    if not phases:
        return False
    elected = [role for role in trace.kind("role") if role.f.get("role") == "leader" and role.ms <= gap.since_ms]
    if not elected or not replica:
        return True
    leader = elected[-1].n
    return not all(phase.reaches_majority(leader) and phase.connected(replica, leader) for phase in phases)


def _only_slow(trace: Trace, gap: Outage, served: Write | None) -> bool:
    """Return whether the gap is the normal latency of a delayed network or slow disks.

    A write through a follower takes two round trips, and may wait for one more behind the previous batch.
    """
    if not all(each.acknowledged for each in gap.writes if served is None or each.replica == served.replica):
        return False
    if gap.duration_ms < STALL_MS and not _obstructed(trace, gap, served.replica if served else ""):
        return True
    for phase in phases_between(trace, 0, gap.until_ms):
        states = [state for pair, state in phase.links.items() if set(pair) <= set(phase.voters)]
        normal_ms = 6 * max((state.latency_ms + state.jitter_ms for state in states), default=0)
        slow_disks = [each.fault.mapping("args") for each in phase.faults if each.kind == "slow-disk"]
        syncs_ms = [ms for args in slow_disks if isinstance(ms := args.get("latency_ms", args.get("amount")), int)]
        normal_ms += 3 * max(syncs_ms, default=0)
        # Delayed messages are still in flight after the heal.
        if gap.since_ms < phase.until_ms + normal_ms and gap.duration_ms < OUTAGE_MIN_MS + normal_ms:
            return True
    return False

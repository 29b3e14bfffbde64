"""Find the outages that clients saw, overall and for each side. Results, the story and the report all use these.

An outage is a time without an acknowledgement in which writes failed or stalled. It runs from the first such write
until the last one stops waiting. The time between two acknowledgements would be simpler, but under a light load most
of that time is idle. Clients also take turns between replicas, so one broken replica would look like many outages.

Two rules keep one replica's problem from counting against a group of clients:

- A write that waits at a cut-off replica does not count while another replica of the group reaches a working leader.
- The cluster must have lacked a working leader, or writes must have failed or stalled at the leader or at every
  replica of the group. This covers the problems that the fault events do not show, such as a slow reconnection.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby

from msgspec import Struct

from chaos.trace.clients.writes import Write, writes
from chaos.trace.events import Event, Trace
from chaos.trace.reachability import phase_at, phases_between, reachability

OUTAGE_MIN_MS = 100
"""Shorter interruptions are not outages."""
STALL_MS = 500
"""At a replica that reaches a working leader, a shorter wait is only latency."""
IDLE_MS = 2_000
"""Failures that are further apart belong to different outages, unless a load sent both at its steady rate."""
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


class Outage(Struct, frozen=True):
    """A period in which writes failed or stalled, and none was acknowledged. Times are `Event.ms`.

    Attributes:
        began: The event with which the first write began to wait.
        ended: The event with which the last write stopped waiting.
        resumed: The acknowledgement that followed, or None if the trace does not show a recovery.
        writes: The attempts that were sent during the outage.
        side: The affected side, or "" for all clients.
    """

    began: Event
    ended: Event
    resumed: Event | None
    writes: tuple[Write, ...]
    side: str = ""

    @property
    def run(self) -> str:
        """The run whose load saw it, or ""."""
        return self.writes[0].run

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


class _Service(Struct, frozen=True):
    """The leader that has a majority ("" if none does) and the replicas that reach it, from the event `began` on."""

    began: Event
    leader: str
    replicas: frozenset[str]


class _Wait(Struct, frozen=True):
    """The part of an attempt that counts towards an outage."""

    began: Event
    ended: Event
    write: Write


def outages(trace: Trace) -> list[Outage]:
    """Return the outages of all clients, in order."""
    return outages_of(trace, trace.derive(writes))


def outages_by_side(trace: Trace) -> dict[str, list[Outage]]:
    """Return the outages that each side saw. A side without any has an empty list."""
    sides: dict[str, list[Write]] = {}
    for write in trace.derive(writes):
        if write.side:
            sides.setdefault(write.side, []).append(write)
    return {side: outages_of(trace, sides[side], side) for side in sorted(sides)}


def outages_of(trace: Trace, attempts: Sequence[Write], side: str = "") -> list[Outage]:
    """Return the outages of the clients that made these attempts, in order. Each run's load is judged on its own."""
    attempts = [
        attempt for attempt in attempts if attempt.ended is None or attempt.ended.text("code") not in APPLICATION_ERRORS
    ]
    found: list[Outage] = []
    for run in dict.fromkeys(write.run for write in attempts):
        own = [write for write in attempts if write.run == run]
        # Writes by hand are too few to show that the cluster works, so any load's acknowledgements count for them.
        group = own if run else attempts
        replicas = {write.replica for write in group}
        acks = sorted((write.ended for write in group if write.ended and write.acknowledged), key=_hlc)
        last = max((write.ended or write.sent for write in own), key=_hlc) if run else trace.events[-1]
        for position, sent in groupby(own, key=lambda write: bisect_right(acks, write.sent.hlc, key=_hlc)):
            found += _in_gap(trace, list(sent), acks[position] if position < len(acks) else None, last, replicas, side)
    return sorted(found, key=lambda outage: outage.began.hlc)


def _hlc(event: Event) -> int:
    return event.hlc


def _in_gap(
    trace: Trace, sent: Sequence[Write], ack: Event | None, last: Event, replicas: Collection[str], side: str
) -> Iterator[Outage]:
    """Yield the outages among the attempts that were sent between one acknowledgement and the next, `ack`."""
    waits = [wait for write in sent for wait in _waits(trace, write, ack or last, replicas) if _is_bad(trace, wait)]
    chains: list[list[_Wait]] = []
    ends: list[Event] = []
    for wait in sorted(waits, key=lambda wait: wait.began.hlc):
        if not chains or not _continues(trace, ends[-1], wait):
            chains.append([])
            ends.append(wait.ended)
        chains[-1].append(wait)
        ends[-1] = max(ends[-1], wait.ended, key=_hlc)
    for chain, ended in zip(chains, ends, strict=True):
        began, affected = chain[0].began, {wait.write.replica for wait in chain}
        leaders = {service.leader for service in _services_between(trace, began, ended)}
        confirmed = "" in leaders or leaders & affected or affected.issuperset(replicas)
        if confirmed and ended.ms - began.ms >= OUTAGE_MIN_MS:
            first = bisect_left(sent, chain[0].write.sent.hlc, key=lambda write: write.sent.hlc)
            during = sent[first : bisect_right(sent, ended.hlc, key=lambda write: write.sent.hlc)]
            yield Outage(began, ended, ack if chain is chains[-1] else None, tuple(during), side)


def _waits(trace: Trace, write: Write, limit: Event, replicas: Collection[str]) -> Iterator[_Wait]:
    """Yield the parts of an attempt before `limit`, except while it was cut off and one of `replicas` was not."""
    ended = min(write.ended or _restart_after(trace, write.sent) or limit, limit, key=_hlc)
    began: Event | None = None
    for service in _services_between(trace, write.sent, ended):
        counts = not write.replica or write.replica in service.replicas or service.replicas.isdisjoint(replicas)
        if counts and began is None:
            began = max(write.sent, service.began, key=_hlc)
        elif not counts and began is not None:
            yield _Wait(began, service.began, write)
            began = None
    if began is not None:
        yield _Wait(began, ended, write)


def _restart_after(trace: Trace, sent: Event) -> Event | None:
    """Return the next start of the replica that traced an attempt. No client still waits for its predecessor then."""
    starts = (event for event in trace.kind("process") if event.n == sent.n and event.get("do") == "start")
    return next((start for start in starts if start.hlc > sent.hlc), None)


def _is_bad(trace: Trace, wait: _Wait) -> bool:
    """Return whether a write failed, or waited for longer than the latency of a working cluster explains."""
    if wait.ended is wait.write.ended and not wait.write.acknowledged:
        return True
    waited_ms = wait.ended.ms - wait.began.ms
    if waited_ms < OUTAGE_MIN_MS:
        return False
    services = _services_between(trace, wait.began, wait.ended)
    edges_ms = [wait.began.ms, *(service.began.ms for service in services[1:]), wait.ended.ms]
    unserved_ms = sum(
        edges_ms[number + 1] - edges_ms[number]
        for number, service in enumerate(services)
        if not _serves(service, wait.write)
    )
    return unserved_ms >= OUTAGE_MIN_MS or (waited_ms >= STALL_MS and not _only_slow(trace, wait))


def _serves(service: _Service, write: Write) -> bool:
    return (write.replica or service.leader) in service.replicas


def _continues(trace: Trace, ended: Event, wait: _Wait) -> bool:
    """Return whether a wait belongs to the outage that has lasted until `ended`.

    A stopped replica refuses writes at once, so the time between two failures must count.
    """
    if wait.began.hlc <= ended.hlc:
        return True
    served = [_serves(service, wait.write) for service in _services_between(trace, ended, wait.began)]
    if any(served[1:]) and not served[-1]:
        return False  # the replica recovered while no write was sent, and then met another fault
    return bool(wait.write.run) or wait.began.ms - ended.ms <= IDLE_MS


def _only_slow(trace: Trace, wait: _Wait) -> bool:
    """Return whether a wait is the normal latency of a delayed network or slow disks.

    A write through a follower takes two round trips, and may wait for one more behind the previous batch.
    """
    for phase in phases_between(trace, 0, wait.ended.ms):
        replicas = {*phase.voters, *trace.voters}  # an observer forwards writes too
        states = [state for pair, state in phase.links.items() if set(pair) <= replicas]
        normal_ms = 6 * max((state.latency_ms + state.jitter_ms for state in states), default=0)
        syncs_ms = [
            sum(fault.node_effect.sync_latency_ms for fault in phase.faults if fault.touches(voter))
            for voter in phase.voters
        ]
        normal_ms += 3 * max(syncs_ms, default=0)
        # Delayed messages are still in flight after the heal.
        if wait.began.ms < phase.until_ms + normal_ms and wait.ended.ms - wait.began.ms < OUTAGE_MIN_MS + normal_ms:
            return True
    return False


def _services(trace: Trace) -> list[_Service]:
    """Return the state of the service after each change of a role or of the network."""
    found = []
    leader, term = "", -1
    for event in sorted([*trace.kind("role"), *(phase.began for phase in trace.derive(reachability))], key=_hlc):
        if event.k == "role" and event.text("role") == "leader" and event.number("term") >= term:
            leader, term = event.n, event.number("term")
        elif event.k == "role" and event.n == leader:
            leader = ""
        phase = phase_at(trace, event.ms)
        if leader in phase.down:
            leader = ""  # it will restart as a follower
        working = leader if leader and phase.reaches_majority(leader) else ""
        replicas = frozenset(name for name in trace.voters if working and phase.connected(name, working))
        found.append(_Service(event, working, replicas))
    return found


def _services_between(trace: Trace, began: Event, ended: Event) -> Sequence[_Service]:
    services = trace.derive(_services)
    first, last = (bisect_right(services, event.hlc, key=lambda service: service.began.hlc) for event in (began, ended))
    return services[max(0, first - 1) : max(1, last)]

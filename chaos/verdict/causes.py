"""Find why a leader lost its leadership.

A fault counts as a cause only if its effect on the leader explains the loss: the leader was stopped, could not reach a
majority, or timed out on links that the fault made slow or lossy. A fault that was merely active is never blamed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from itertools import groupby, takewhile, zip_longest

from msgspec import Struct
from msgspec.structs import replace

from chaos.faults.descriptions import described_faults
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FOREVER, FaultInterval, known_faults
from chaos.trace.observed import BRIEF_MS, observed_faults
from chaos.trace.processes import SILENCE_MS
from chaos.trace.reachability import Phase, by_failed_direction, failed_direction, phase_at, phases_between
from chaos.trace.sentence import duration, join_names, join_some
from chaos.verdict.stalls import recorded_stall, starved_replica
from cluster.faults.effects import LinkEffect
from cluster.trace_codes import NoteCode, RoleCause

DETECTION_TIMEOUTS = 3
"""A fault ends a leadership within this many election timeouts. Timers are randomised up to twice the timeout."""


class Cause(Struct, frozen=True):
    """A clause that states a cause, and the events that support it."""

    text: str
    events: tuple[Event, ...]


class LeaderLoss(Struct, frozen=True):
    """The end of a leadership.

    Attributes:
        elected: The `role` event that began it.
        ended: The leader's death or step-down or the successor's candidacy, whichever came first.
        successor: The `role` event of the next leader, if there was one.
        cause: None if the trace supports none.
    """

    elected: Event
    ended: Event
    successor: Event | None
    cause: Cause | None


class TimeoutGrowth(Struct, frozen=True):
    """A period in which some election timeout was above `base_ms`. `ended` is None if it lasted to the end."""

    base_ms: int
    notes: tuple[Event, ...]
    ended: Event | None

    @property
    def peak(self) -> Event:
        """The first note with the highest timeout."""
        return max(self.notes, key=lambda note: note.number("timeout_ms"))


def leaders(trace: Trace) -> list[Event]:
    """Return the event with which each leader began its term, in order."""
    found: dict[tuple[int, str], Event] = {}
    for event in trace.kind("role"):
        if event.get("role") == "leader":
            found.setdefault((event.number("term"), event.n), event)
    return list(found.values())


def _timeout_changes(trace: Trace) -> list[Event]:
    """Return the `store` events, which give the configured election timeout, and the notes that change it."""
    return [event for event in trace.kind("store", "note") if event.k == "store" or event.text("waits") == "election"]


def timeout_growths(trace: Trace) -> list[TimeoutGrowth]:
    """Return the periods with a raised election timeout."""
    found, notes = [], []
    base_ms: dict[str, int] = {}
    raised: set[str] = set()
    for event in trace.derive(_timeout_changes):
        if event.k == "store":
            base_ms[event.n] = event.number("election_ms")
        elif event.number("timeout_ms") > base_ms.get(event.n, -1) > 0:
            raised.add(event.n)
            notes.append(event)
            continue
        raised.discard(event.n)
        if notes and not raised:
            found.append(TimeoutGrowth(base_ms[notes[0].n], tuple(notes), event))
            notes = []
    return [*found, TimeoutGrowth(base_ms[notes[0].n], tuple(notes), None)] if notes else found


def election_timeout_ms(trace: Trace, node: str, at: Event) -> int:
    """Return a replica's election timeout at the time of an event, or 0 if the trace does not record it."""
    changes = [event for event in trace.derive(_timeout_changes) if event.n == node and event.hlc <= at.hlc]
    if not changes:
        return 0
    last = changes[-1]
    return max(0, last.number("election_ms") if last.k == "store" else last.number("timeout_ms"))


def leader_losses(trace: Trace) -> list[LeaderLoss]:
    """Return every loss of leadership, in order."""
    elected = trace.derive(leaders)
    found = (_loss(trace, led, successor) for led, successor in zip_longest(elected, elected[1:]))
    return [loss for loss in found if loss is not None]


def _loss(trace: Trace, led: Event, successor: Event | None) -> LeaderLoss | None:
    """Find when and why a leadership ended. Return None if it lasted until the trace ended or the cluster shut down.

    Args:
        trace: The trace.
        led: The `role` event that began the leadership.
        successor: The `role` event that began the next one, if any.
    """
    later_roles = [event for event in trace.kind("role") if event.hlc > led.hlc]
    own_roles = (event for event in later_roles if (event.n, event.inc) == (led.n, led.inc))
    step_down = next((event for event in own_roles if event.get("role") != "leader"), None)
    applied = (interval for interval in trace.derive(known_faults) if not interval.is_incomplete)
    later_faults = (interval for interval in applied if interval.fault.hlc > led.hlc)
    stop = next((fault for fault in later_faults if fault.node_effect.is_down and fault.touches(led.n)), None)
    kill = stop.fault if stop else None
    candidacy = None if successor is None else _candidacy(successor, later_roles)

    # A killed leader records no step-down, and a paused one records it late. So the earliest sign counts.
    ends = [event for event in (step_down, kill, candidacy) if event is not None]
    if not ends:
        return None
    ended = min(ends, key=lambda event: event.hlc)
    if candidacy is not None and _is_transfer(led, candidacy):
        return LeaderLoss(led, ended, successor, _transfer(trace, led, candidacy))
    if stop is not None and ended is kill:
        return LeaderLoss(led, ended, successor, _death(stop))
    cause = _cause(trace, led, ended, successor)
    if cause is None and stop is not None and stop.since_s <= ended.t:
        cause = _death(stop)  # an observed stop is certain only a moment after the leader's last event
    cause = cause or leader_impairment(led.n, _once_stops_are_certain(trace, ended))
    if cause is None and successor is None and _cluster_stopped(trace, ended):
        return None
    return LeaderLoss(led, ended, successor, cause)


def _once_stops_are_certain(trace: Trace, at: Event) -> list[Phase]:
    """Return the next phases that differ only in processes that had given their last sign of life before an event."""

    def had_begun(phase: Phase) -> bool:
        return all(fault.since_s <= at.t for fault in phase.faults)

    return list(takewhile(had_begun, phases_between(trace, at.ms, at.ms + SILENCE_MS)))


def _candidacy(elected: Event, roles: list[Event]) -> Event:
    """Return the event with which a leader became a candidate for its term, or `elected` if `roles` lacks it."""
    in_term = (event for event in roles if event.n == elected.n and event.number("term") == elected.number("term"))
    return next((event for event in in_term if event.get("role") == "candidate"), elected)


def _is_transfer(led: Event, candidacy: Event) -> bool:
    """Return whether this leader told the candidate to run. Only the leader of the preceding term can."""
    return candidacy.get("cause") == RoleCause.TRANSFER and candidacy.number("term") == led.number("term") + 1


def _cluster_stopped(trace: Trace, at: Event) -> bool:
    """Return whether the traces of most voters end before an event, as when the whole cluster is shut down."""
    voters = [voter for voter in phase_at(trace, at.ms).voters if trace.incarnations_of(voter)]
    running = sum(trace.incarnations_of(voter)[-1].last_hlc >= at.hlc for voter in voters)
    return 2 * running <= len(voters)


def _death(stop: FaultInterval) -> Cause:
    if stop.observed:
        verb = "stopped running"
    elif stop.node_effect.powered_off:
        verb = "lost power"
    else:
        verb = "was killed" if stop.node_effect.killed else "was shut down"
    return Cause(f"the leader {stop.nodes[0]} {verb}", (stop.fault,))


def _transfer(trace: Trace, led: Event, candidacy: Event) -> Cause:
    """Describe a leadership transfer, with the reason that the old leader last recorded, if any."""
    text = f"{led.n} transferred leadership to {candidacy.n}"
    since_ms = candidacy.ms - DETECTION_TIMEOUTS * election_timeout_ms(trace, led.n, candidacy)
    for note in reversed([e for e in trace.kind("note") if e.n == led.n and led.hlc < e.hlc < candidacy.hlc]):
        if note.get("code") == NoteCode.TRANSFER_REQUESTED and note.ms >= since_ms:
            return Cause(f"{text} because {note.text('why')}", (candidacy, note))
        if led.n in note.sequence("slow_disks"):
            return Cause(f"{text} because its own disk was slow", (candidacy, note))
        if note.get("code") == NoteCode.SLOW_DISKS_CHANGED and not note.sequence("slow_disks"):
            break
    return Cause(text, (candidacy,))


def _cause(trace: Trace, led: Event, ended: Event, successor: Event | None) -> Cause | None:
    """Find why a leadership ended other than by a kill or a transfer. Return None if the trace shows no reason.

    Only the last few election timeouts are searched, newest phase first. The most direct evidence is tried first.
    """
    leader = led.n
    if ended.n == leader and ended.get("cause") == RoleCause.DISK_HUNG:
        return Cause(f"a disk write of the leader {leader} took longer than its election timeout", (ended,))
    timeout_ms = election_timeout_ms(trace, ended.n, ended)
    phases = phases_between(trace, max(led.ms, ended.ms - DETECTION_TIMEOUTS * timeout_ms), ended.ms)[::-1]
    if (cause := leader_impairment(leader, phases)) is not None:
        return cause
    for phase in phases:
        if 0 < timeout_ms <= (round_trip_ms := quorum_round_trip_ms(phase, leader)):
            text = (
                f"a round trip from the leader {leader} to a majority took up to {duration(round_trip_ms)}, "
                f"but the election timeout was {timeout_ms} ms"
            )
            return Cause(text, (ended, *_faults_on(phase, leader)))
    lossy = next((phase for phase in phases if _unreliable(phase, leader)), None)
    if lossy and ended.get("cause") == RoleCause.CHECK_QUORUM:
        text = f"the leader {leader} heard from no majority in time, because its links lost or held back traffic"
        return Cause(text, (ended, *_faults_on(lossy, leader)))
    if successor is not None and (cut := next((p for p in phases if p.link(leader, successor.n).cut), None)):
        return Cause(f"{successor.n} could not hear the leader {leader}", _faults_on(cut, leader))
    return None


def leader_impairment(leader: str, phases: Sequence[Phase]) -> Cause | None:
    """Return what made it impossible for a leader to commit during these phases, if anything did."""
    for phase in phases:
        if condition := phase.condition(leader):
            return Cause(f"the leader {leader} was {condition}", _faults_on(phase, leader))
        if leader in phase.voters and not phase.reaches_majority(leader):
            lost = [voter for voter in phase.voters if not phase.connected(leader, voter)]
            groups = by_failed_direction(lost, partial(failed_direction, phase, leader))
            failures = " or ".join(f"{verb} {join_names(voters)}" for verb, voters in groups.items())
            text = f"the leader {leader} lost its majority, because it could not {failures}"
            return Cause(text, _faults_on(phase, leader, *lost))
    return None


def leadership_trigger(trace: Trace, loss: LeaderLoss) -> Event | None:
    """Return the start of the fault that ended a leadership, or None if no fault explains the loss."""
    if loss.cause is None:
        return None
    leader, phases = loss.elected.n, phases_between(trace, loss.elected.ms, loss.ended.ms)
    cited = [event for event in loss.cause.events if event.k == "fault"]
    if not cited:  # a replica reports the trouble with its disk itself
        disks = [interval for interval in phases[-1].faults if _impairs_disk(interval) and interval.touches(leader)]
        return disks[-1].fault if disks else None
    # The cause cites every fault on the leader, also an older delay that did no harm.
    latest = max(cited, key=lambda event: event.hlc)
    onset = _onset(phases, lambda phase: not phase.reaches_majority(leader))
    return onset.began if onset is not None and onset.until_ms > latest.ms else latest


def _impairs_disk(fault: FaultInterval) -> bool:
    effect = fault.node_effect
    return effect.sync_latency_ms > 0 or effect.disk_hung or effect.disk_full or fault.action.fail_write


def node_trigger(trace: Trace, node: str, before: Event) -> Event | None:
    """Return the start of the last fault that stopped a node or cut it off from the majority, if there was one."""

    def is_impaired(phase: Phase) -> bool:
        if not phase.voters:  # the trace has not named them yet
            return not phase.is_running(node)
        # A replica in a minority cannot renew a lease. One that reaches a possible leader forwards the renewal.
        eligible = [voter for voter in phase.voters if phase.reaches_majority(voter)]
        relays = [voter for voter in phase.voters if any(phase.connected(voter, leader) for leader in eligible)]
        return not any(phase.connected(node, voter) for voter in relays or phase.voters)

    onset = _onset(phases_between(trace, 0, before.ms), is_impaired)
    return None if onset is None else onset.began


def _onset(phases: Sequence[Phase], impaired: Callable[[Phase], bool]) -> Phase | None:
    """Return the last series of consecutive impaired phases, as one phase."""
    series = [list(group) for is_impaired, group in groupby(phases, key=impaired) if is_impaired]
    return replace(series[-1][0], until_ms=series[-1][-1].until_ms) if series else None


def quorum_round_trip_ms(phase: Phase, leader: str) -> float:
    """Return the longest delay that faults add to a round trip to the fastest majority."""
    round_trips_ms = sorted(
        phase.round_trip_ms(leader, voter) + sum(phase.link(a, b).jitter_ms for a, b in phase.round_trip(leader, voter))
        for voter in phase.voters
        if phase.connected(leader, voter)
    )
    return round_trips_ms[len(phase.voters) // 2] if len(round_trips_ms) > len(phase.voters) // 2 else 0


def _unreliable(phase: Phase, leader: str) -> bool:
    """Return whether every majority of the leader depends on a link with loss, resets or a bandwidth limit."""

    def reliable(voter: str) -> bool:
        state = reduce(LinkEffect.combined, (phase.link(a, b) for a, b in phase.round_trip(leader, voter)))
        return phase.connected(leader, voter) and not (state.loss or state.reset or state.bytes_per_s)

    return 2 * sum(map(reliable, phase.voters)) <= len(phase.voters)


def _faults_on(phase: Phase, *nodes: str) -> tuple[Event, ...]:
    touching = tuple(interval.fault for interval in phase.faults if any(map(interval.touches, nodes)))
    return touching or (phase.began,)


def stall_before(trace: Trace, loss: LeaderLoss) -> str:
    """Describe the machine's stall in the two election timeouts before a loss of leadership, or return ""."""
    timeout_ms = election_timeout_ms(trace, loss.ended.n, loss.ended)
    period_ms = loss.ended.ms - 2 * timeout_ms, loss.ended.ms
    return recorded_stall(trace, *period_ms) or starved_replica(trace, *period_ms)


def is_observed(trace: Trace, cause: Cause) -> bool:
    """Return whether a cause rests on a fault that nobody injected."""
    return any(fault.observed and fault.fault in cause.events for fault in trace.derive(known_faults))


def _lasting_faults(trace: Trace) -> list[tuple[str, int, float]]:
    """Return the name, start and end in milliseconds of each fault, except brief observed ones."""
    found = [
        (fault.name, fault.began.ms, fault.healed.ms if fault.healed else FOREVER)
        for fault in trace.derive(described_faults)
    ]
    observed = (fault for fault in trace.derive(observed_faults) if fault.lasted_ms >= BRIEF_MS)
    return found + [(fault.name, fault.interruption.earliest_ms, 1000 * fault.interval.until_s) for fault in observed]


def faults_begun(trace: Trace, at_ms: int) -> int:
    """Count the faults that had begun by a time. What follows a new fault is news, even if it happened before too."""
    return sum(since_ms <= at_ms for _, since_ms, _ in trace.derive(_lasting_faults))


def unknown_cause(trace: Trace, since_ms: int, until_ms: int) -> str:
    """Say that the trace shows no cause, and name the faults of the period without blaming them."""
    active = [name for name, start, end in trace.derive(_lasting_faults) if start <= until_ms and since_ms <= end]
    names = join_some(list(dict.fromkeys(active)), 4, ", ")
    return f"The trace does not prove a cause ({f'active: {names}' if names else 'it has no fault at that time'})."

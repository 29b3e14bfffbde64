"""Narrate what clients saw: outages with their causes and recovery, stranded followers and slow writes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec.structs import replace

from chaos.faults.descriptions import described_faults, leader_at
from chaos.report.story.faults import majority_contact
from chaos.trace.clients.outages import IDLE_MS, Outage, outages, outages_by_side
from chaos.trace.clients.writes import Write, measured_writes, percentile_ms
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Disconnected, NoAcknowledgement
from chaos.trace.observed import observed_faults
from chaos.trace.reachability import Phase, failed_direction, phase_at, phases_between, reachability
from chaos.trace.sentence import (
    REPEAT_GAP_MS,
    REPEATS_MIN,
    TimedSentence,
    duration,
    elapsed,
    join_names,
    join_some,
    pluralise,
    sentence_at,
    sentence_during,
    series,
)
from chaos.verdict.causes import (
    Cause,
    faults_begun,
    leader_impairment,
    leader_losses,
    leaders,
    quorum_round_trip_ms,
    timeout_growths,
    unknown_cause,
)
from chaos.verdict.stalls import meanwhile, recorded_stall, starved_replica

NOTABLE_MS = 500
"""The minimum length of a stranding, and of the part of a side's outage that other sides did not share."""
LEAD_MS = 50
"""How long a request may be in flight when a fault begins."""
SLOWDOWN_FACTOR, SLOWDOWN_MS, SAMPLES_MIN = 2, 10, 5
"""Writes are slow if the median of enough samples exceeds the baseline by both this factor and this time."""
CAUSES_MAX = 3
STARVED = "a replica was starved of CPU"


def write_outages(trace: Trace) -> list[TimedSentence]:
    """Describe every period in which no write was acknowledged."""
    narration = []
    for group in _repeated(trace, trace.derive(outages)):
        facts = [NoAcknowledgement(outage.began.t, outage.ended.t) for outage in group if outage.run]
        causes = [outage_causes(trace, outage) for outage in group]
        if len(group) > 1:
            narration.append(replace(_fold(trace, "outages: no write was", group, causes), facts=tuple(facts)))
            continue
        (outage,) = group
        text = f"Outage: no write was acknowledged for {_extent(outage)}. {_blame(trace, outage, causes[0])}"
        refs = [outage.began, outage.ended, *(event for cause in causes[0] for event in cause.events)]
        narration.append(sentence_at(_start(trace, outage), text, refs, rank=2, facts=facts))
        end = outage.resumed or outage.ended
        narration.append(sentence_at(end, _recovery(trace, outage), [end, outage.began], rank=2))
    return narration


def _repeated(trace: Trace, found: Sequence[Outage]) -> Iterator[list[Outage]]:
    """Group the outages that the same clients saw again and again without a new fault. Others stay alone."""
    alike: dict[tuple[object, ...], list[Outage]] = {}
    for outage in found:
        faults = faults_begun(trace, outage.since_ms + LEAD_MS)
        alike.setdefault((outage.run, outage.side, outage.resumed is None, faults), []).append(outage)
    for outages_alike in alike.values():
        for group in series(outages_alike, lambda outage: (outage.since_ms, outage.until_ms), REPEAT_GAP_MS):
            yield from [group] if len(group) >= REPEATS_MIN else ([outage] for outage in group)


def _fold(trace: Trace, subject: str, group: Sequence[Outage], causes: Sequence[Sequence[Cause]]) -> TimedSentence:
    """Describe repeated outages in one sentence, with how often each cause began one."""
    durations_ms = [outage.duration_ms for outage in group]
    text = f"{len(group)} {subject} acknowledged for {duration(sum(durations_ms))} in total"
    text += f", and for up to {duration(max(durations_ms))} at a time."
    triggers = Counter(STARVED if STARVED in texts else texts[0] for texts in map(_texts, causes) if texts)
    ranked = sorted(triggers, key=lambda trigger: (trigger != STARVED, -triggers[trigger]))
    if ranked:
        counted = [f"{trigger} ({triggers[trigger]} of {len(group)})" for trigger in ranked]
        text += f" Cause: {join_some(counted, CAUSES_MAX)}."
    else:
        text += f" {unknown_cause(trace, group[0].since_ms, group[-1].until_ms)}"
    return sentence_during([event for outage in group for event in (outage.began, outage.ended)], text, rank=2)


def _texts(causes: Sequence[Cause]) -> list[str]:
    return [cause.text for cause in causes]


def _start(trace: Trace, outage: Outage) -> Event:
    """Return the event at which to report an outage. It is the fault if the first request was already in flight."""
    phase = phase_at(trace, outage.since_ms + LEAD_MS)
    return max(outage.began, phase.began, key=lambda event: event.hlc)


def _extent(outage: Outage) -> str:
    """Describe how long an outage lasted, how many requests it affected, and their most common errors."""
    length = f"{'' if outage.resumed else 'at least '}{duration(outage.duration_ms)}"
    ends = [write.ended for write in outage.writes if write.ended is not None and not write.acknowledged]
    codes = Counter(ended.text("code") or "no code" for ended in ends)
    errors = f" ({', '.join(f'{code} {count}' for code, count in codes.most_common(3))})" if codes else ""
    return f"{length}, despite {pluralise(len(outage.writes), 'request')}{errors}"


def stall_during(trace: Trace, outage: Outage) -> str:
    """Describe how the harness's machine or a replica was starved of CPU during an outage, or return ""."""
    period_ms = outage.since_ms, outage.until_ms
    return recorded_stall(trace, *period_ms) or starved_replica(trace, *period_ms)


def _blame(trace: Trace, outage: Outage, causes: Sequence[Cause]) -> str:
    stall = meanwhile(stall_during(trace, outage))
    if not causes:
        return unknown_cause(trace, outage.since_ms, outage.until_ms) + stall
    return f"Cause: {join_some([cause.text for cause in causes], CAUSES_MAX)}.{stall}"


def outage_causes(trace: Trace, outage: Outage) -> list[Cause]:
    """Return what the trace shows to have prevented writes during an outage, starting with the trigger."""
    phases = phases_between(trace, outage.since_ms, outage.until_ms)
    elected = trace.derive(leaders)
    # A loss of leadership is relevant if the time until the next election overlaps the outage.
    losses = [
        loss
        for loss in trace.derive(leader_losses)
        if loss.ended.ms <= outage.until_ms and (loss.successor is None or loss.successor.hlc > outage.began.hlc)
    ]

    # What began the outage: there was no leader yet, the leader was lost, or it stayed but could not commit.
    causes: list[Cause | None] = []
    if not elected or outage.since_ms < elected[0].ms:
        causes.append(Cause("no leader had been elected yet", (outage.began,)))
    if losses:  # the leader may have been unable to commit well before it lost its leadership
        while_leading = [phase for phase in phases if losses[0].elected.ms < phase.until_ms <= losses[0].ended.ms]
        causes.append(leader_impairment(losses[0].elected.n, while_leading))
    for loss in losses:
        unexplained = Cause(f"{loss.elected.n} lost its leadership, which no fault explains", (loss.ended,))
        causes.append(loss.cause or unexplained)
    if not causes and (leader := leader_at(trace, outage.began)):
        causes.append(leader_impairment(leader, phases) or _refusal(outage) or _hung_disks(leader, phases))

    has_fault = any(loss.cause for loss in losses) if losses else any(causes)
    if not has_fault and starved_replica(trace, outage.since_ms, outage.until_ms):
        causes.append(Cause(STARVED, (outage.began,)))

    # The causes that made it last longer.
    causes.append(_no_majority(outage, phases))
    if losses:
        causes.append(_stale_candidates(trace, outage, phases))
    causes.append(_early_timeouts(trace, outage))

    # Several of these checks can find the same cause.
    by_text = {cause.text: cause for cause in causes if cause is not None}
    return list(by_text.values())


def _no_majority(outage: Outage, phases: Sequence[Phase]) -> Cause | None:
    """Return a cause if for some time no replica reached a majority, so that none could have led."""
    stuck = [phase for phase in phases if phase.voters and not any(map(phase.reaches_majority, phase.voters))]
    if not stuck:
        return None
    stuck_ms = sum(_overlap_ms(phase, outage) for phase in stuck)
    return Cause(f"for {duration(stuck_ms)} no replica could {majority_contact(stuck)}", (stuck[0].began,))


def _early_timeouts(trace: Trace, outage: Outage) -> Cause | None:
    """Return a cause if there was a leader, but clients timed out before it could reach a majority and hear back."""
    for write in outage.writes:
        phase = phase_at(trace, write.sent.ms)
        if write.ended is None or write.ended.text("code") != "timeout" or write.ended.ms >= phase.until_ms:
            continue
        leader = leader_at(trace, write.ended) if any(state.latency_ms for state in phase.links.values()) else ""
        if leader and write.ended.ms - write.sent.ms < (round_trip_ms := quorum_round_trip_ms(phase, leader)):
            text = (
                f"while {leader} led, requests timed out after {elapsed(write.sent, write.ended)}, "
                f"less than its round trip to a majority (up to {duration(round_trip_ms)})"
            )
            return Cause(text, (write.sent, write.ended, phase.began))
    return None


def _overlap_ms(period: Phase | Outage, outage: Outage) -> int:
    return max(0, min(period.until_ms, outage.until_ms) - max(period.since_ms, outage.since_ms))


def _refusal(outage: Outage) -> Cause | None:
    """Return the error with which every write was rejected, unless it is only a symptom."""
    failures = [write.ended for write in outage.writes if write.ended is not None and not write.acknowledged]
    codes = {event.text("code") if event.get("ph") == "fail" else "" for event in failures}
    if len(codes) != 1 or codes <= {"", "unreachable", "not-leader"} or 2 * len(failures) < len(outage.writes):
        return None
    return Cause(f"writes were rejected with {codes.pop()}", (failures[0],))


def _hung_disks(leader: str, phases: Sequence[Phase]) -> Cause | None:
    """Return a cause if the disks of a majority hung, so that nothing could be committed."""
    for phase in phases:
        hung = [interval for interval in phase.faults if interval.node_effect.disk_hung]
        working = [v for v in phase.voters if phase.connected(leader, v) and not any(f.touches(v) for f in hung)]
        if hung and 2 * len(working) <= len(phase.voters):
            return Cause(
                "hung disks left no majority that could store a write", tuple(interval.fault for interval in hung)
            )
    return None


def _stale_candidates(trace: Trace, outage: Outage, phases: Sequence[Phase]) -> Cause | None:
    """Return a cause if every replica that reached a majority had too old a log to be elected (Raft §5.4.1)."""
    phase = max(phases, key=lambda phase: _overlap_ms(phase, outage))
    able = [voter for voter in phase.voters if phase.reaches_majority(voter)]
    if not able or _overlap_ms(phase, outage) < NOTABLE_MS:
        return None
    middle_ms = max(phase.since_ms, outage.since_ms) + _overlap_ms(phase, outage) // 2
    appends = {event.n: event for event in trace.kind("append") if event.ms <= middle_ms}
    logs = {node: (event.number("last_term"), event.number("index")) for node, event in appends.items()}
    for node in able:
        votes = sum(phase.connected(node, v) and logs.get(v, (0, 0)) <= logs.get(node, (0, 0)) for v in phase.voters)
        if 2 * votes > len(phase.voters):
            return None
    text = f"only {join_names(able)} could {majority_contact([phase])}, but with too old a log to be elected"
    return Cause(text, tuple(appends.values()))


def _recovery(trace: Trace, outage: Outage) -> str:
    """Describe when writes resumed, relative to the last heal and the last election during the outage."""
    if (end := outage.resumed) is None:
        return "The trace does not show a recovery: the last writes of the outage were not acknowledged."
    described = trace.derive(described_faults)
    # Writes may resume between the cuts of a flapping fault, so the end of each cut counts as a heal.
    ends = [fault.healed for fault in described] + [
        cut.heal for fault in described if fault.flaps for cut in fault.intervals
    ]
    ends += [fault.interruption.ended for fault in trace.derive(observed_faults)]
    heals = [heal for heal in ends if heal and outage.began.hlc < heal.hlc < end.hlc]
    elected = [event for event in trace.derive(leaders) if outage.began.hlc < event.hlc < end.hlc]
    after = [f"{elapsed(max(heals, key=lambda heal: heal.hlc), end)} after a fault ended"] if heals else []
    after += [f"{elapsed(event, end)} after {event.n} became leader" for event in elected[-1:]]
    text = f"Recovery: writes resumed after {_time_to_recover(outage, end)}{', ' if after else ''}{' and '.join(after)}"
    if not heals and phase_at(trace, end.ms).faults:
        text += ", with the fault still in place"
    notes = [note for growth in trace.derive(timeout_growths) for note in growth.notes]
    if raised := [note.number("timeout_ms") for note in notes if outage.began.hlc < note.hlc < end.hlc]:
        text += f". The election timeout had grown to {max(raised)} ms"
    return f"{text}."


def _time_to_recover(outage: Outage, resumed: Event) -> str:
    """Return the length of an outage, or a range if the next acknowledgement came long after its last failure."""
    if resumed.ms - outage.until_ms <= IDLE_MS:
        return duration(outage.duration_ms)
    return f"{duration(outage.duration_ms)} to {elapsed(outage.began, resumed)}"


def partial_outages(trace: Trace) -> list[Outage]:
    """Return the outages of single sides that an outage of the whole cluster does not account for."""
    found = []
    for outage in (outage for side in trace.derive(outages_by_side).values() for outage in side):
        shared_ms = _shared_ms(trace, outage)
        # Over slow links a side recovers later than the cluster, so the threshold grows by two round trips.
        delays_ms = [state.latency_ms for state in phase_at(trace, outage.until_ms).links.values()]
        if not shared_ms or outage.duration_ms - shared_ms >= NOTABLE_MS + 4 * max(delays_ms, default=0):
            found.append(outage)
    return sorted(found, key=lambda outage: outage.since_ms)


def _shared_ms(trace: Trace, outage: Outage) -> int:
    """Return how much of one side's outage coincided with outages of the whole cluster."""
    return sum(_overlap_ms(overall, outage) for overall in trace.derive(outages) if overall.run == outage.run)


def side_name(trace: Trace, side: str) -> str:
    """Name a side's clients: ``clients of n1`` or ``clients on the side minority``."""
    return f"clients of {side}" if side in trace.voters else f"clients on the side {side}"


def side_outages(trace: Trace) -> list[TimedSentence]:
    """Describe the outages that only some clients saw."""
    narration = []
    for group in _repeated(trace, trace.derive(partial_outages)):
        causes = [_side_causes(trace, outage) for outage in group]
        clients = side_name(trace, group[0].side)
        if len(group) > 1:
            narration.append(_fold(trace, f"partial outages: {clients} had no write", group, causes))
            continue
        (outage,) = group
        text = f"Partial outage: {clients} had no write acknowledged for {_extent(outage)}."
        refs = [outage.began, outage.ended, *(event for cause in causes[0] for event in cause.events)]
        text += f" {_blame(trace, outage, causes[0])}"
        narration.append(sentence_at(_start(trace, outage), text, refs, rank=3))
        if outage.resumed:
            text = f"Recovery: {clients} could write again after {_time_to_recover(outage, outage.resumed)}."
            narration.append(sentence_at(outage.resumed, text, [outage.resumed], rank=3))
    return narration


def _side_causes(trace: Trace, outage: Outage) -> list[Cause]:
    """Return why the replicas that a side used could not serve it, ignoring the brief phases of the outage."""
    phases = phases_between(trace, outage.since_ms, outage.until_ms)
    least_ms = min(NOTABLE_MS, max(_overlap_ms(phase, outage) for phase in phases))
    causes = []
    for phase in (phase for phase in phases if _overlap_ms(phase, outage) >= least_ms):
        until_ms = min(phase.until_ms, outage.until_ms)
        leader = next((event.n for event in reversed(trace.derive(leaders)) if event.ms < until_ms), "")
        for replica in sorted({write.replica for write in outage.writes if write.replica and write.sent.ms < until_ms}):
            if text := _obstacle(phase, replica, leader):
                causes.append(Cause(text, (phase.began,)))
            elif any(outage.began.hlc < info.first_hlc < outage.ended.hlc for info in trace.incarnations_of(replica)):
                causes.append(Cause(f"{replica} was down", (outage.began,)))
    if not causes or 2 * _shared_ms(trace, outage) >= outage.duration_ms:
        causes += outage_causes(trace, outage)
    return list({cause.text: cause for cause in causes}.values())


def _obstacle(phase: Phase, replica: str, leader: str) -> str:
    """Return what kept a replica from following the leader and serving writes, or ""."""
    if condition := phase.condition(replica):
        return f"{replica} was {condition}"
    if leader and phase.reaches_majority(leader):
        verb = failed_direction(phase, replica, leader)
        return "" if phase.connected(replica, leader) else f"{replica} could not {verb} the leader {leader}"
    verb = failed_direction(phase, replica)
    return "" if phase.reaches_majority(replica) else f"{replica} could not {verb} a majority"


def _led_phases(trace: Trace) -> Iterator[tuple[str, Phase, Event, int]]:
    """Yield (leader, phase, first event, end in ms) for each period with one leader and one network state."""
    ends = {loss.elected: loss.ended.ms for loss in trace.derive(leader_losses)}
    for led in trace.derive(leaders):
        end_ms = ends.get(led, trace.events[-1].ms)
        for phase in phases_between(trace, led.ms, end_ms):
            yield led.n, phase, max(led, phase.began, key=lambda event: event.hlc), min(end_ms, phase.until_ms)


def stranded_followers(trace: Trace) -> list[TimedSentence]:
    """Describe running followers that were cut off from a leader that kept its majority."""
    narration = []
    periods = list(_led_phases(trace))
    for node in trace.voters:
        # Each period is marked with the leader that the node was cut off from, or "", so that equal ones merge.
        marked = [
            (leader if _is_stranded(phase, node, leader) else "", began, end) for leader, phase, began, end in periods
        ]
        for leader, group in groupby(marked, key=lambda period: period[0]):
            run = list(group)
            _, first_event, _ = run[0]
            _, _, until_ms = run[-1]
            if leader and until_ms - first_event.ms >= NOTABLE_MS:
                narration.append(_stranded(trace, node, leader, first_event, until_ms))
    return narration


def _is_stranded(phase: Phase, node: str, leader: str) -> bool:
    running = node in phase.voters and not phase.condition(node)
    return running and phase.reaches_majority(leader) and not phase.connected(node, leader)


def _stranded(trace: Trace, node: str, leader: str, began: Event, until_ms: int) -> TimedSentence:
    verbs = {failed_direction(phase, node, leader) for phase in phases_between(trace, began.ms, until_ms - 1)}
    text = (
        f"{node} was stranded for {duration(until_ms - began.ms)}: "
        f"it could not {' or '.join(sorted(verbs))} the leader {leader}, which had a majority without it."
    )
    commits = {event.n: event for event in trace.kind("commit") if event.ms < until_ms}
    refs = [began, *(commits[name] for name in (leader, node) if name in commits)]
    goal, own = (commits[name].number("index") if name in commits else 0 for name in (leader, node))
    if goal > own:
        text += f" It fell {pluralise(goal - own, 'entry', 'entries')} behind"
        reached = next((e for e in trace.kind("commit") if e.n == node and e.number("index") >= goal), None)
        text += f" and caught up {duration(max(0, reached.ms - until_ms))} later." if reached else " and stayed behind."
    # With relays, the cut may be on another link of the route.
    is_direct = not any(phase.routes for phase in phases_between(trace, began.ms, until_ms - 1))
    facts = [Disconnected(began.t, until_ms / 1000, node, leader)] if is_direct else []
    topic = f"{node} without {leader}"
    return sentence_at(began, text, refs, rank=2, topic=topic, lasted_ms=until_ms - began.ms, facts=facts)


def split_by_faults(trace: Trace, attempts: Sequence[Write]) -> tuple[list[Write], list[Write]]:
    """Return the baseline (first attempts that overlapped no fault), and the writes that overlapped a fault.

    Only acknowledged writes count. One that was sent after a fault, while its backlog was still in flight, belongs to
    neither group.
    """
    backlog_until_ms = 0
    healthy: list[Write] = []
    faulty: list[Write] = []
    for write in attempts:
        if write.acknowledged and write.ended is not None:
            if any(phase.faults for phase in phases_between(trace, write.first.ms, write.ended.ms)):
                faulty.append(write)
                backlog_until_ms = max(backlog_until_ms, write.ended.ms)
            elif write.sent.ms >= backlog_until_ms and not write.is_retry:
                healthy.append(write)
    return healthy, faulty


def slow_writes(trace: Trace) -> list[TimedSentence]:
    """Describe the phases in which writes were much slower than in the same run without faults."""
    by_run: dict[str, list[Write]] = {}
    for write in measured_writes(trace):
        by_run.setdefault(write.run, []).append(write)
    return [sentence for attempts in by_run.values() for sentence in _slow_phases(trace, attempts)]


def _slow_phases(trace: Trace, attempts: Sequence[Write]) -> list[TimedSentence]:
    healthy, faulty = split_by_faults(trace, attempts)
    baseline_ms = percentile_ms(healthy, 50)
    by_phase: dict[int, list[Write]] = {}
    for write in faulty:
        phase = phase_at(trace, write.first.ms)
        if write.ended is not None and write.ended.ms < phase.until_ms:
            by_phase.setdefault(phase.since_ms, []).append(write)
    narration = []
    for phase in trace.derive(reachability):
        sent = by_phase.get(phase.since_ms, [])
        median_ms = percentile_ms(sent, 50) or 0
        slow_ms = max(SLOWDOWN_FACTOR * (baseline_ms or 0), (baseline_ms or 0) + SLOWDOWN_MS)
        if not phase.faults or len(sent) < SAMPLES_MIN or median_ms < slow_ms:
            continue
        text = (
            f"Latency: during the next {duration(phase.until_ms - phase.since_ms)} the median write took "
            f"{duration(median_ms)} (p99 {duration(percentile_ms(sent, 99) or 0)})"
        )
        text += "." if baseline_ms is None else f", against {duration(baseline_ms)} without faults."
        narration.append(sentence_at(phase.began, text, [phase.began, *(write.sent for write in sent)], rank=2))
    return narration

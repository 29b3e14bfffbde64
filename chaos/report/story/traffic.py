"""Narrate a system's captured packets: silent links, failed connections, and the first data after each heal."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from chaos.faults.descriptions import CLAUSES_MAX, DescribedFault, described_faults, link_blocks, routes
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import (
    member_links,
    member_name,
    member_state,
    members_at,
    observed_period_s,
    state_changes,
    target_name,
)
from chaos.trace.packets.coverage import first_between
from chaos.trace.packets.links import Links, Silence, links_of
from chaos.trace.packets.model import Packet, Traffic
from chaos.trace.sentence import Sentence, TimedSentence, bursts, duration, join_names, join_some, pluralise
from cluster.faults.effects import Pair
from cluster.trace_codes import NoteCode

SILENT_TOGETHER_US = 2_000_000
RESUMED_TOGETHER_US = 500_000
LATE_REFUSAL_US = 100_000
SENTENCES_MAX = 20
"""The most sentences about silences, and the most about connections."""


def traffic_story(trace: Trace, run: str) -> list[TimedSentence]:
    """Tell what the capture shows. Connections that fail while a system is deployed or removed are left out."""
    if (links := trace.derive(links_of)) is None:
        return []
    since_us, until_us = (round(at_s * 1e6) for at_s in observed_period_s(trace, run))
    silences = [silence for silence in links.silences() if since_us <= silence.since_us <= until_us]
    silences = [silence for silence in silences if not _is_target_down(trace, silence)]
    groups = bursts(silences, lambda silence: silence.since_us, SILENT_TOGETHER_US)
    failures = [
        packet
        for packet in links.traffic.packets
        if packet.kind in ("refuse", "reset") and since_us <= (packet.received_us or 0) <= until_us
    ]
    faults = [fault for fault in trace.derive(described_faults) if fault.began.text("id").startswith(f"{run}-")]
    narration = _gaps(links.traffic, since_us, until_us)
    narration += _limited([_silence(trace, run, group) for group in groups], "silent links")
    narration += _limited(_connections(failures, faults, _late_refusals(links.traffic)), "refused or reset connections")
    if load_note(trace, run, NoteCode.CUT_SHORT) and (stopped := load_note(trace, run, NoteCode.LOAD_STOPPED)):
        # Nothing was observed after the heals of an early end.
        faults = [fault for fault in faults if fault.intervals[-1].until_s < stopped.t]
    for fault in faults:
        narration += _after_heal(trace, links, fault, min(until_us, links.traffic.info.until_us))
    return narration


def _is_target_down(trace: Trace, silence: Silence) -> bool:
    _, target = silence.link
    at_s = silence.since_us / 1e6
    faults = (fault for fault in trace.derive(fault_intervals) if fault.overlaps(at_s, at_s))
    return any(
        target_name(trace, node) == target for fault in faults if fault.node_effect.is_down for node in fault.nodes
    )


def _at(at_us: int, text: str, topic: str = "") -> TimedSentence:
    """Place a sentence after all events of its millisecond."""
    return TimedSentence((at_us // 1000) << 16 | 0xFFFF, 1, Sentence(text, ()), topic)


def _limited(sentences: list[TimedSentence], subject: str) -> list[TimedSentence]:
    if len(sentences) <= SENTENCES_MAX:
        return sentences
    text = f"From here on, {subject} are shown only in the timeline."
    return [*sentences[:SENTENCES_MAX], TimedSentence(sentences[SENTENCES_MAX].hlc, 1, Sentence(text, ()))]


def _gaps(traffic: Traffic, since_us: int, until_us: int) -> list[TimedSentence]:
    narration = []
    if traffic.damage:
        narration.append(_at(max(since_us, traffic.info.until_us), f"The capture ends here: {traffic.damage}."))
    if gaps := [gap for gap in traffic.info.gaps if gap.until_us > since_us and gap.since_us < until_us]:
        members = join_some(sorted({gap.member for gap in gaps}), CLAUSES_MAX, ", ")
        longest = max(gaps, key=lambda gap: gap.until_us - gap.since_us)
        length = duration((longest.until_us - longest.since_us) / 1000)
        text = f"The capture has {pluralise(len(gaps), 'gap')} at {members}, of up to {length} ({longest.why})."
        narration.append(_at(max(since_us, min(gap.since_us for gap in gaps)), text))
    return narration


def _range(lengths_us: Collection[int]) -> str:
    return " to ".join(dict.fromkeys(duration(us / 1000) for us in (min(lengths_us), max(lengths_us))))


def _silence(trace: Trace, run: str, group: Sequence[Silence]) -> TimedSentence:
    clauses = []
    for sources, targets, both_ways in link_blocks({silence.link for silence in group}):
        if not targets:
            clauses.append(f"{join_names(sources)} stopped hearing from each other")
        else:
            reverse = ", and vice versa" if both_ways else ""
            clauses.append(f"{join_names(targets)} stopped hearing from {join_names(sources)}{reverse}")
    topic = join_some(clauses, CLAUSES_MAX)
    lengths_us = [silence.until_us - silence.since_us for silence in group if silence.until_us is not None]
    length = f", for {_range(lengths_us)}" if len(lengths_us) == len(group) else ""
    packets = pluralise(sum(silence.packets for silence in group), "packet was", "packets were")
    text = f"{topic}{length}: {packets} dropped or held up."
    if exited := {silence.link[1] for silence in group if _had_target_exited(trace, run, silence)}:
        text += f" {join_names(sorted(exited))} had exited."
    return _at(group[0].since_us, text, topic)


def _had_target_exited(trace: Trace, run: str, silence: Silence) -> bool:
    _, target = silence.link
    for (own, allocation), events in trace.derive(state_changes).items():
        if own == run and member_name(allocation) == target:
            earlier = [event for event in events if event.t <= silence.since_us / 1e6]
            return bool(earlier) and member_state(trace, earlier[-1]) == "exited"
    return False


def _late_refusals(traffic: Traffic) -> dict[Packet, int]:
    """Return the refusals that the network sent late, each with the time of the attempt to connect.

    The kernel looks for a dead member's address for seconds, so its refusal can come after the heal.
    """
    attempts_us: dict[tuple[str, int], int] = {}
    late = {}
    for packet in traffic.packets:
        if packet.kind == "open":
            attempts_us[packet.source, packet.source_port] = packet.sent_us
        elif packet.kind == "refuse" and packet.is_forged and packet.protocol == "tcp":
            attempt_us = attempts_us.get((packet.target, packet.target_port), packet.sent_us)
            if packet.sent_us - attempt_us >= LATE_REFUSAL_US:
                late[packet] = attempt_us
    return late


def _connections(
    failures: Sequence[Packet], faults: Sequence[DescribedFault], attempts_us: dict[Packet, int]
) -> list[TimedSentence]:
    """Tell each member's refusals and resets, once between one fault and the next."""
    groups: dict[tuple[int, str, str], dict[tuple[str, int, int], Packet]] = {}
    for packet in failures:
        period = sum(fault.began.t * 1e6 <= attempts_us.get(packet, packet.sent_us) for fault in faults)
        subject = "The network" if packet.is_forged or not packet.source else packet.source
        # A closed socket answers every packet with another reset.
        connection = packet.target, packet.source_port, packet.target_port
        groups.setdefault((period, subject, packet.kind), {}).setdefault(connection, packet)
    narration = []
    for (_, subject, kind), by_connection in groups.items():
        packets = list(by_connection.values())
        count = pluralise(len(packets), "connection")
        peers = join_names(sorted({packet.target for packet in packets}))
        if kind == "refuse":
            ports = [str(port) for port in sorted({packet.source_port for packet in packets})]
            text = f"{subject} refused {count} from {peers} to port {join_some(ports, CLAUSES_MAX, ', ')}"
            if destinations := {packet.source or "a service" for packet in packets} - {subject}:
                text += f" of {join_names(sorted(destinations))}"
        else:
            text = f"{subject} reset {count} of {peers}"
        if length_ms := (packets[-1].sent_us - packets[0].sent_us) // 1000:
            text += f" within {duration(length_ms)}"
        if waits_us := [packet.sent_us - attempts_us[packet] for packet in packets if packet in attempts_us]:
            text += f". The attempts began here, and were refused up to {duration(max(waits_us) / 1000)} later"
        narration.append(_at(min(attempts_us.get(packet, packet.sent_us) for packet in packets), f"{text}."))
    return narration


def _interrupted_links(trace: Trace, links: Links, fault: DescribedFault) -> list[Pair]:
    """Return the links with any traffic that a fault cut, or whose sender it stopped."""
    interval = fault.intervals[-1]
    if interval.node_effect.is_down or interval.suspends:
        stopped = set(map(member_name, interval.nodes))
        return [link for link in links.sent if link[0] in stopped]
    pairs = member_links(interval.workload_links, members_at(trace, interval.fault, interval.fault.ms))
    cut = {(member_name(source), member_name(target)) for source, target in pairs if interval.link_state.cut}
    return [link for link in links.sent if link in cut]


def _after_heal(trace: Trace, links: Links, fault: DescribedFault, until_us: int) -> list[TimedSentence]:
    """Describe when data flowed again on each link that a fault interrupted, or that it never did."""
    if fault.healed is None:
        return []
    # The nodes end a fault before the harness traces its heal.
    healing_us, healed_us = round(fault.intervals[-1].effective_s[1] * 1e6), fault.healed.ms * 1000
    resumed_us: dict[Pair, int] = {}
    unresumed: dict[str, list[Pair]] = {}
    for link in _interrupted_links(trace, links, fault):
        if links.first_data_us(link, 0, healing_us) is None:
            continue  # the link had never carried data, so there is nothing to resume
        if (at_us := links.first_data_us(link, healing_us, until_us)) is not None:
            resumed_us[link] = max(at_us, healed_us)
        elif until_us <= healed_us or not links.is_recorded(link, healed_us, until_us):
            unresumed.setdefault("but the capture is incomplete", []).append(link)
        else:
            sent = (packet for packet in links.sent[link] if healed_us < packet.sent_us < until_us)
            if any(packet.kind in ("data", "open") for packet in sent):
                remark = "despite new attempts"
            elif first_between(links.unrouted_us.get(link[0], ()), healed_us, until_us) is not None:
                remark = "although packets were sent to a service"
            else:
                remark = "and nothing new was sent"
            unresumed.setdefault(remark, []).append(link)
    narration, last_us = [], healed_us
    for group in bursts(resumed_us, lambda link: resumed_us[link], RESUMED_TOGETHER_US):
        wait = _range([resumed_us[link] - healed_us for link in group])
        is_exact = all(links.is_recorded(link, healed_us, resumed_us[link]) for link in group)
        text = f"Data flowed again {routes(group)}, {'' if is_exact else 'at most '}{wait} after {fault.name} ended."
        last_us = resumed_us[group[0]]
        narration.append(_at(last_us, text))
    # The silent links come last, and are set apart. Otherwise the next sentence would seem to contradict them.
    for remark, group in unresumed.items():
        subject = f"On {'another link' if len(group) == 1 else 'other links'}, no data" if resumed_us else "No data"
        period = f"in the remaining {_range([until_us - healed_us])} " if until_us > healed_us else ""
        text = f"{subject} was seen {routes(group)} {period}after {fault.name} ended, {remark}."
        narration.append(_at(last_us, text))
    return narration

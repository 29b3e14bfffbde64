"""Narrate the operations that a violation affects: where they ran, in which role, and what that member could reach.

A history says only where a client ran. The capture shows whether another member can have answered it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from chaos.faults.descriptions import described_faults
from chaos.history.client_operations import ClientOperation, client_operations, numbered_operations
from chaos.history.jepsen import Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from chaos.trace.members import member_links, member_name, member_roles, run_members_at
from chaos.trace.packets.links import links_of
from chaos.trace.sentence import TimedSentence, duration, elapsed, join_names, join_some, pluralise, sentence_at

GROUPS_MAX = 10
ITEMS_MAX = 3
_WRITE_OUTCOMES = {"ok": "acknowledged", "fail": "reported as failed"}


def affected_operations(trace: Trace, run: str, history: Verdict | None) -> list[TimedSentence]:
    """Tell the affected operations in order, grouped by member, function, outcome, role and active faults."""
    if history is None or not history.affected:
        return []
    groups: dict[tuple[object, ...], list[ClientOperation]] = {}
    for operation in sorted(
        numbered_operations(trace, run, history.affected), key=lambda operation: _moment(operation).hlc
    ):
        at = _moment(operation)
        member = run_members_at(trace, run, at.ms).get(operation.sent.text("node"))
        faults = tuple(fault.fault for fault in _active_faults(trace, at))
        key = operation.client, operation.sent.text("f"), operation.is_write, operation.outcome, member, faults
        groups.setdefault(key, []).append(operation)
    if not groups:
        return []
    first, *others = groups.values()
    others.sort(key=len, reverse=True)
    shown = [first, *others[: GROUPS_MAX - 1]]
    written = {str(write.sent.get("value")) for group in groups.values() for write in group if write.is_write}
    narration = [_group(trace, run, group, written) for group in shown]
    if rest := [operation for group in others[GROUPS_MAX - 1 :] for operation in group]:
        events = sorted(map(_moment, rest), key=lambda event: event.hlc)
        clients = join_names(sorted({operation.client for operation in rest}))
        text = f"Affected: {pluralise(len(rest), 'more operation')} in {clients}."
        narration.append(sentence_at(events[0], text, events, rank=3))
    return sorted(narration, key=lambda sentence: sentence.hlc)


def describe_violation(trace: Trace, run: str, history: Verdict | None) -> str:
    """Say where the affected operations ran, and in which situation the first did. Return "" if there are none."""
    if history is None or not history.affected:
        return ""
    if not (operations := numbered_operations(trace, run, history.affected)):
        return ""
    first = min(operations, key=lambda operation: _moment(operation).hlc)
    at = _moment(first)
    clients = join_names(sorted({operation.client for operation in operations}))
    text = f"It affects {pluralise(len(operations), 'operation')} in {clients}."
    faults = [fault for fault in trace.derive(described_faults) if fault.began.text("id").startswith(f"{run}-")]
    # A lost write precedes the crash that loses it, so the next fault matters as much as the last.
    ended = [(fault.healed, fault.name) for fault in faults if fault.healed and fault.healed.hlc < at.hlc]
    later = [fault for fault in faults if fault.began.hlc > at.hlc]
    times = [f"during {fault.name}" for fault in faults if fault not in later and (fault.healed or at).hlc >= at.hlc]
    if ended and not times:
        healed, name = max(ended, key=lambda pair: pair[0].hlc)
        times.append(f"{elapsed(healed, at)} after {name} ended")
    times += [f"{elapsed(at, fault.began)} before {fault.name}" for fault in later[:1]]
    parts = [text, f"The first came {join_names(times)}." if times else ""]
    if _active_faults(trace, at):
        parts += _circumstances(trace, run, first, operations)
    return " ".join(filter(None, parts))


def _circumstances(trace: Trace, run: str, first: ClientOperation, affected: Sequence[ClientOperation]) -> list[str]:
    """Describe the faults and the network traffic of the member that served the first affected operation.

    Data still crosses a cut while it is being applied, and would read as the cause of the violation. So the sentences
    describe the member's earliest affected operation that was sent after the faults took full effect. If there is no
    such operation, the traffic is left out.
    """
    faults = _active_faults(trace, _moment(first))
    effective_s = max(fault.effective_s[0] for fault in faults)
    covered = [
        operation
        for operation in affected
        if operation.client == first.client
        and operation.sent.t >= effective_s
        and _active_faults(trace, _moment(operation)) == faults
    ]
    if not covered:
        return [_situation(trace, run, first.client, _moment(first))]
    shown = min(covered, key=lambda operation: _moment(operation).hlc)
    situation = _situation(trace, run, first.client, _moment(shown))
    if situation and shown is not first:
        situation = f"During a later affected operation, {situation}"
    return [situation, _exchanges(trace, run, [shown])]


def _moment(operation: ClientOperation) -> Event:
    """Return the event that dates an operation: its response, or its request if the outcome is unknown."""
    return operation.sent if operation.outcome == "info" else operation.ended


def _active_faults(trace: Trace, at: Event) -> list[FaultInterval]:
    return [fault for fault in trace.derive(fault_intervals) if fault.overlaps(at.t, at.t)]


def _group(trace: Trace, run: str, operations: Sequence[ClientOperation], written: Collection[str]) -> TimedSentence:
    first, events = operations[0], list(map(_moment, operations))
    text = f"Affected: {pluralise(len(operations), first.sent.text('f'))}"
    if first.is_write:
        values = join_some([operation.shown_value for operation in operations], ITEMS_MAX, ", ")
        text += f" ({values}) {_WRITE_OUTCOMES.get(first.outcome, 'sent with an unknown outcome')}"
    else:
        text += " answered"
    text += f" in {first.client}"
    if len(operations) > 1:
        text += f" over {duration(events[-1].ms - events[0].ms)}"
    parts = [f"{text}.", _situation(trace, run, first.client, events[0]), _exchanges(trace, run, operations)]
    if not first.is_write:
        parts.append(_matching_packet(trace, run, first, written))
    return sentence_at(events[0], " ".join(filter(None, parts)), events, rank=3)


def _situation(trace: Trace, run: str, name: str, at: Event) -> str:
    """Say which roles a member had, and from which members the faults separated it."""
    members = run_members_at(trace, run, at.ms)
    own = next((allocation for allocation in members if member_name(allocation) == name), None)
    if own is None:
        return ""
    faults = _active_faults(trace, at)
    cuts = {link for fault in faults if fault.link_state.cut for link in member_links(fault.workload_links, members)}
    stopped = {node for fault in faults if fault.node_effect.is_down or fault.suspends for node in fault.nodes}
    # By (the outgoing link is cut, the incoming link is cut).
    relations = {
        (True, True): "was cut off from",
        (True, False): "could not send to",
        (False, True): "could not hear",
        (False, False): "was not cut off from",
    }
    peers: dict[str, list[str]] = {}
    for other in members:
        if other != own and other not in stopped:
            peers.setdefault(relations[(own, other) in cuts, (other, own) in cuts], []).append(member_name(other))
    clauses = [f"was seen as {role}" for role in member_roles(members[own])]
    clauses += [f"{relation} {join_names(names)}" for relation, names in peers.items()]
    text = f"{name} {', and '.join(clauses)}." if clauses else ""
    if down := [member_name(other) for other in members if other in stopped and other != own]:
        text += f" Down or paused: {join_names(down)}."
    return text.strip()


def _exchanges(trace: Trace, run: str, operations: Sequence[ClientOperation]) -> str:
    """Say which members' data reached the client's member during the operations."""
    if (links := trace.derive(links_of)) is None:
        return ""
    first, error_us = operations[0], links.traffic.info.clock_error_us
    if len(run_members_at(trace, run, first.sent.ms)) == 1:
        return ""
    # Packets and operations are timed by different clocks, so each period is widened by the possible error.
    periods_us = [
        (round(operation.sent.t * 1e6) - error_us, round(operation.ended.t * 1e6) + error_us)
        for operation in operations
    ]
    # A gap in the recording must not be reported as silence.
    if not links.is_recorded(("",), min(periods_us)[0], max(until_us for _, until_us in periods_us)):
        return ""
    # By sender, for each operation: whether that sender's data arrived while the operation ran.
    heard = {
        source: [links.first_data_us((source, target), *period_us) is not None for period_us in periods_us]
        for source, target in sorted(links.sent)
        if target == first.client
    }
    sources = [source for source in heard if any(heard[source])]
    is_poll = first.sent.text("f") == "poll"  # it may return what had arrived before it began
    if not sources:
        conclusion = ", so it answered on its own" if first.outcome == "ok" and not is_poll else ""
        return f"No data from other members reached it meanwhile{conclusion}."
    if is_poll and len(heard) > 1:
        return ""
    if len(sources) == 1 and all(heard[sources[0]]):
        situation = _situation(trace, run, sources[0], _moment(first))
        return f"Meanwhile it received data only from {sources[0]}. {situation}".strip()
    if all(all(heard[source]) for source in sources):
        return f"Meanwhile it received data from {join_names(sources)}."
    counts = [f"{source} during {sum(heard[source])}" for source in sources]
    return f"It received data from {join_names(counts)} of them."


def _matching_packet(trace: Trace, run: str, read: ClientOperation, written: Collection[str]) -> str:
    """Quote the first packet before a read's response whose payload has the digits of an affected value.

    The protocol is unknown, so the digits may mean something else. The quotation lets the reader decide.
    """
    if (links := trace.derive(links_of)) is None or not links.traffic.info.has_payloads:
        return ""
    since_s = read.sent.t
    if read.sent.text("f") == "poll":
        operations = trace.derive(client_operations)[run]
        polls = (other.sent for other in operations if other.sent.get("process") == read.sent.get("process"))
        since_s = max((sent.t for sent in polls if sent.hlc < read.sent.hlc), default=since_s)
    values = {*written, str(read.ended.get("value"))}
    for packet in links.traffic.packets:
        received_s = (packet.received_us or 0) / 1e6
        if packet.target != read.client or not since_s <= received_s <= read.ended.t:
            continue
        if value := next((word for word in re.findall(r"\w+", packet.text) if word in values), None):
            earlier = duration(1000 * (read.ended.t - received_s))
            text = (
                f'A packet from {packet.source} with the text {value} had arrived {earlier} earlier: "{packet.text}".'
            )
            return f"{text} {_situation(trace, run, packet.source, read.ended)}".strip()
    return ""

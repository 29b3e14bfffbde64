"""Narrate faults, heals and the state of the network that results from them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, permutations

from msgspec.structs import replace

from chaos.faults.descriptions import CLAUSES_MAX, TOGETHER_MS, DescribedFault, described_faults, leader_at
from chaos.faults.node_proof import describe_evidence, why_unproven
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Cut, Disconnected, Fact, Halted, Leading, ReplicaStates, Unanswered
from chaos.trace.faults import RESTART
from chaos.trace.observed import BRIEF_MS, observed_faults
from chaos.trace.processes import interruptions, starvations
from chaos.trace.reachability import Phase, Shape, reachability
from chaos.trace.sentence import (
    TimedSentence,
    duration,
    elapsed,
    format_bytes,
    join_names,
    join_some,
    pluralise,
    sentence_at,
    sentence_during,
    series,
)
from cluster.faults.effects import NodeEvidence, Pair

STARVED_GAP_MS = 10_000


def faults(trace: Trace) -> list[TimedSentence]:
    """Tell each fault and its heal. Faults that began and were healed together share the sentence about the heal."""
    described = trace.derive(described_faults)
    narration = []
    for fault in described:
        unhealed = "" if fault.healed is not None else " The trace does not show the end of this fault."
        applying_ms = fault.intervals[0].applying_ms
        applying = f" It took {duration(applying_ms)} to apply." if applying_ms else ""
        refs = [part.fault for part in fault.intervals]
        first, leader = fault.intervals[0], leader_at(trace, fault.began)
        hits_leader = first.touches(leader) or any(leader in link for link in first.links)
        facts = [Leading(fault.began.t, leader)] if hits_leader and not first.is_incomplete else []
        narration.append(sentence_at(fault.began, f"{fault.text}.{applying}{unhealed}", refs, facts=facts))
    groups: list[tuple[Event, list[DescribedFault]]] = []
    applied = (fault for fault in described if not fault.intervals[0].is_incomplete)
    healed = [(heal, fault) for fault in applied if (heal := fault.healed) and not fault.began.has("label")]
    for event in trace.kind("admin"):  # these tell the end of a command or an update
        text = event.text("text")
        narration.append(sentence_at(event, f"{text[:1].upper()}{text[1:].removesuffix('.')}.", [event]))
    for event in trace.kind("test-step"):
        if event.text("status") == "failed":
            subject = "The step" if event.number("step") else "The test"
            narration.append(sentence_at(event, f'{subject} "{event.text("text")}" failed.', [event]))
    for heal, fault in sorted(healed, key=lambda pair: pair[0].hlc):
        last, group = groups[-1] if groups else (heal, [])
        if group and heal.ms - last.ms <= TOGETHER_MS and abs(fault.began.ms - group[0].began.ms) <= TOGETHER_MS:
            groups[-1] = (heal, [*group, fault])
        else:
            groups.append((heal, [fault]))
    return narration + [_heal(heal, group) for heal, group in groups]


def _heal(heal: Event, group: list[DescribedFault]) -> TimedSentence:
    """Describe the end of faults that were healed together, with the evidence that they took effect."""
    names = list(dict.fromkeys(fault.name for fault in group))
    are_few_and_distinct = len(group) <= 2 and len(names) == len(group)
    subject = join_names(names) if are_few_and_distinct else f"all {len(group)} faults"
    text = f"{subject[0].upper()}{subject[1:]} ended after {elapsed(group[0].began, heal)}"
    text += ", because the proxy or supervisor that applied it was restarted" if heal.get("by") == RESTART else ""
    cuts = [part for fault in group for part in fault.intervals if part.link_effect.cut]
    # The byte counts show whether the cuts held. Not every backend has them.
    counted = [traffic for cut in cuts for traffic in cut.traffic if traffic.crossed is not None]
    if counted:
        crossed = sum(traffic.crossed or 0 for traffic in counted)
        discarded = sum(traffic.dropped_bytes or 0 for traffic in counted)
        # A flapping link carries traffic between its cuts, which these counts leave out.
        text += "; during the cuts" if any(fault.flaps for fault in group) else "; meanwhile"
        text += f" {format_bytes(crossed) if crossed else 'no bytes'} had crossed"
        text += " the control links that were cut" if any(fault.on_agents for fault in group) else ""
        text += f" and {format_bytes(discarded)} had been discarded" if discarded else ""
    refs = [heal, *(fault.began for fault in group), *(cut.heal for cut in cuts if cut.heal is not None)]
    # The rank puts the heal before other sentences at the same time, such as the resulting state of the network.
    return sentence_at(heal, f"{text}.{_evidence(group)}{_node_evidence(group)}", refs, rank=-1)


def _node_evidence(group: list[DescribedFault]) -> str:
    """Describe the measured effect of healed clock and disk faults on replicas and agents, or why none is proven."""
    sentences = []
    for part in (part for fault in group for part in fault.intervals):
        if part.heal is not None and part.heal.has("evidence"):
            node, evidence = part.heal.text("target"), part.heal.typed("evidence", NodeEvidence)
            if why := why_unproven(part.node_effect, part.action, evidence):
                sentences.append(f" The {part.kind} fault is not proven for {node}: {why}.")
            elif measured := describe_evidence(evidence):
                sentences.append(f" On {node}, {measured}.")
    return "".join(sentences[:CLAUSES_MAX])


def _evidence(group: list[DescribedFault]) -> str:
    """Say what healed faults did to workloads, according to the nodes' counters."""
    touched: dict[bool, int] = {}
    lapsed: set[str] = set()
    for part in (part for fault in group for part in fault.intervals):
        if part.heal is not None and part.heal.has("touched") and not part.heal.has("disks"):
            count = sum(part.heal.typed("touched", dict[str, int]).values())
            touched[part.on_links] = touched.get(part.on_links, 0) + count
            lapsed.update(map(str, part.heal.sequence("lapsed")))
    if not touched:
        # Only the injector's own heal would have counted that traffic.
        is_counted = all(part.heal and part.heal.has("whole_ms") for fault in group for part in fault.intervals)
        is_spared = is_counted and any(fault.on_agents for fault in group)
        return " Traffic between workloads was left alone." if is_spared else ""
    counts = [
        pluralise(count, "packet") if on_links else pluralise(count, "process", "processes")
        for on_links, count in touched.items()
    ]
    text = f" {'It' if len(group) == 1 else 'They'} touched {join_names(counts)} of workloads"
    return f"{text}, but lapsed on {join_names(sorted(lapsed))}." if lapsed else f"{text}."


def observations(trace: Trace) -> list[TimedSentence]:
    """Tell the faults that only the affected processes recorded."""
    narration = []
    for fault in trace.derive(observed_faults):
        seen = fault.interruption
        period_s = seen.since_ms / 1000, seen.until_ms / 1000
        fact: Fact = Halted(seen.earliest_ms / 1000, *period_s, seen.node, seen.process)
        if seen.kind == "disconnection":
            fact = Unanswered(*period_s, seen.node)
        # The text of a stop allows for its uncertain start. The others are told from when they were certain.
        since_ms = seen.earliest_ms if seen.is_stop else seen.since_ms
        topic = fault.name if fault.lasted_ms < BRIEF_MS else ""  # a crash loop, or the stalls of a busy machine
        refs = filter(None, (seen.began, seen.ended))
        told = sentence_at(seen.began, f"Observed: {fault.text}.", refs, topic=topic, facts=[fact])
        narration.append(replace(told, hlc=since_ms << 16, until_ms=seen.until_ms))
    return narration + _starved_replicas(trace)


def _starved_replicas(trace: Trace) -> list[TimedSentence]:
    """Tell when replicas were starved of CPU, with one sentence for those that were starved together."""
    narration = []
    for group in series(trace.derive(starvations), lambda item: (item.began.ms, item.ended.ms), STARVED_GAP_MS):
        names = sorted({item.began.n for item in group})
        share = sum(item.waited_ms for item in group) / sum(item.ended.ms - item.began.ms for item in group)
        text = f"Observed: {join_names(names)} {'was' if len(names) == 1 else 'were'} starved of CPU"
        events = [event for item in group for event in (item.began, item.ended)]
        narration.append(sentence_during(events, f"{text}, and waited for one {min(share, 1):.0%} of the time."))
    return narration


def combined_cut(trace: Trace, since_s: float = 0) -> list[TimedSentence]:
    """Describe the longest cut between replicas that no single fault describes, if there is one since a Unix time."""
    periods = []
    # Other faults begin and end phases too, such as a pause in the middle of a partition.
    for links, group in groupby(trace.derive(reachability), key=_voter_cuts):
        phases = list(group)
        cuts = [fault for fault in phases[0].faults if fault.link_state.cut]
        if links and phases[0].began.t >= since_s and not any(set(links) <= set(fault.links) for fault in cuts):
            periods.append((phases[-1].until_ms - phases[0].since_ms, phases[0]))
    if not periods:
        return []
    lasted_ms, phase = max(periods, key=lambda period: period[0])
    fact = Cut(phase.since_ms / 1000, (phase.since_ms + lasted_ms) / 1000, tuple(_voter_cuts(phase)))
    text = f"{_describe_shape(phase.shape, phase)}, for {duration(lasted_ms)}."
    return [sentence_at(phase.began, text, [phase.began], facts=[fact])]


def _voter_cuts(phase: Phase) -> list[Pair]:
    return [pair for pair in permutations(phase.voters, 2) if phase.link(*pair).cut]


def network_states(trace: Trace) -> list[TimedSentence]:
    """Describe the combined effect of the active faults on the replicas, whenever it changes."""
    narration = []
    told = ""
    for phase in trace.derive(reachability):
        if phase.until_ms - phase.since_ms < TOGETHER_MS:
            continue
        state = describe_state(phase)
        # A stopped minority needs no second sentence.
        notable = phase.shape.kind != "connected" or not any(map(phase.reaches_majority, phase.voters))
        if state and state != told and notable:
            able = sorted(filter(phase.reaches_majority, phase.voters))
            is_known = not any(_may_be_stopped(trace, voter, phase) for voter in able)
            text = f"Now {state}. {_majorities(phase)}" if is_known else f"Now {state}."
            facts = _state_facts(phase, able if is_known else [])
            refs = [phase.began, *(interval.fault for interval in phase.faults)]
            narration.append(sentence_at(phase.began, text, refs, rank=1, topic=text, facts=facts))
        told = state
    return narration


def _may_be_stopped(trace: Trace, replica: str, phase: Phase) -> bool:
    """Return whether a replica may be down in a phase that does not show it, as after an exit on a failing disk."""
    stops = (seen for seen in trace.derive(interruptions) if seen.is_stop and seen.node == replica)
    return any(seen.earliest_ms < phase.since_ms < seen.until_ms - TOGETHER_MS for seen in stops)


def _state_facts(phase: Phase, able: list[str]) -> list[Fact]:
    since_s, until_s = phase.since_ms / 1000, phase.until_ms / 1000
    stopped = tuple(
        sorted(name for name in phase.voters if not phase.is_running(name) and name not in _stopping(phase))
    )
    cuts = _voter_cuts(phase)
    states = ReplicaStates(since_s, until_s, stopped, tuple(able))
    return [states, *(Disconnected(since_s, until_s, *pair) for pair in cuts)]


def describe_state(phase: Phase) -> str:
    """Describe which voters are stopped and how they are connected, or return "" if all is well."""
    voters_by_condition: dict[str, list[str]] = {}
    for voter in filter(phase.condition, phase.voters):
        condition = "stopping or stopped" if voter in _stopping(phase) else phase.condition(voter)
        voters_by_condition.setdefault(condition, []).append(voter)
    clauses = [
        f"{join_names(voters)} {'is' if len(voters) == 1 else 'are'} {condition}"
        for condition, voters in sorted(voters_by_condition.items())
    ]
    if (shape := phase.shape).kind != "connected":
        clauses.append(_describe_shape(shape, phase))
    return ", and ".join(clauses)


def _stopping(phase: Phase) -> list[str]:
    """Return the nodes that were only asked to shut down, which can take them seconds."""
    abrupt = [fault for fault in phase.faults if fault.node_effect.killed or fault.node_effect.powered_off]
    return [node for node in phase.down if not any(fault.touches(node) for fault in abrupt)]


def _describe_shape(shape: Shape, phase: Phase) -> str:
    groups = " | ".join(", ".join(group) for group in shape.groups)
    alone = f"{join_names(shape.isolated)} {'is' if len(shape.isolated) == 1 else 'are'} isolated, and the other "
    replicas = f"{alone if shape.isolated else 'the '}replicas"
    match shape.kind:
        case "partition":
            return f"the replicas are split into {len(shape.groups)} sides ({groups})"
        case "ring":
            order = " - ".join([*shape.groups[0], shape.groups[0][0]])
            return f"{replicas} form a ring ({order}) in which each reaches only its two neighbours"
        case "bridge":
            return (
                f"{replicas} are partially partitioned ({groups}), connected only through {join_names(shape.bridges)}"
            )
    cuts = _voter_cuts(phase)
    links = [f"{a} {'<->' if (b, a) in cuts else '->'} {b}" for a, b in cuts if a < b or (b, a) not in cuts]
    return f"the replicas are partially connected (cut: {join_some(links, 2 * CLAUSES_MAX, ', ')})"


def _majorities(phase: Phase) -> str:
    able = [voter for voter in phase.voters if phase.reaches_majority(voter)]
    ability = f"can {majority_contact([phase])}"
    if len(able) in (0, len(phase.voters)):
        return f"{'Every' if able else 'No'} replica {ability}."
    return f"Only {join_names(able)} {ability}."


def majority_contact(phases: Sequence[Phase]) -> str:
    """Say what a replica needs in order to lead. "Reach" alone would mislead if a replica only lacks the responses."""
    is_one_way = any(
        phase.delivers_to_majority(voter) and not phase.reaches_majority(voter)
        for phase in phases
        for voter in phase.voters
    )
    return "both reach and hear a majority" if is_one_way else "reach a majority"

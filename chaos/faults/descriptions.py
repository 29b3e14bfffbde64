"""Name and describe the faults that a trace records.

A network fault is described by what it did to which links, whether a scenario, the fuzzer or a toxic caused it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import Struct
from msgspec.structs import replace

from chaos.faults.registry import FAULTS
from chaos.trace.events import Event, Trace
from chaos.trace.faults import HEALTHY, FaultInterval, injected_faults
from chaos.trace.members import member_links, member_name, member_roles, members_at, target_name
from chaos.trace.processes import interruptions
from chaos.trace.reachability import shape_of
from chaos.trace.sentence import duration, format_bytes, join_names, join_some, pluralise
from cluster.faults.effects import DNS, LinkEffect, NodeEffect, Pair

TOGETHER_MS = 250
"""Toxics and heals that follow each other within this time share a sentence. Shorter network states are skipped."""
CLAUSES_MAX = 6


class DescribedFault(Struct, frozen=True):
    """A fault, several toxics that were added together, or all cuts of a flap.

    Attributes:
        text: What it did, without a full stop.
        name: A short name, such as ``the isolate fault on n1``.
        on_agents: Whether it impaired an agent's control links, which carry none of its workloads' traffic.
    """

    text: str
    name: str
    intervals: tuple[FaultInterval, ...]
    on_agents: bool = False

    @property
    def flaps(self) -> bool:
        """Whether its intervals are the successive cuts of a flap."""
        return len(self.intervals) > 1 and _is_flap(self.intervals[0])

    @property
    def began(self) -> Event:
        """The fault's first `fault` event."""
        return self.intervals[0].fault

    @property
    def healed(self) -> Event | None:
        """The fault's last `heal` event, or None if a part of it was not healed."""
        heals = [interval.heal for interval in self.intervals if interval.heal is not None]
        return max(heals, key=lambda heal: heal.hlc) if len(heals) == len(self.intervals) else None


def described_faults(trace: Trace) -> list[DescribedFault]:
    """Describe every injected fault, in order."""
    found = []
    bursts: list[list[FaultInterval]] = []
    flaps: dict[str, list[FaultInterval]] = {}
    for interval in trace.derive(injected_faults):
        if interval.is_incomplete:
            name = _fault_name(trace, interval)
            text = f"{name[0].upper()}{name[1:]} failed to apply, and took effect in part or not at all"
            found.append(DescribedFault(text, name, (interval,)))
        elif not interval.on_links or any(DNS in link for link in interval.workload_links):
            found.append(_machine_fault(trace, interval))
        elif _is_flap(interval):
            flaps.setdefault(interval.fault.text("part_of"), []).append(interval)
        elif bursts and _added_together(bursts[-1][-1], interval):
            bursts[-1].append(interval)
        else:
            bursts.append([interval])
    found += [_network_fault(trace, burst) for burst in (*bursts, *flaps.values())]
    return sorted(found, key=lambda fault: fault.began.hlc)


def _is_flap(interval: FaultInterval) -> bool:
    return interval.link_effect.cut and interval.period_ms > 0


def _added_together(one: FaultInterval, other: FaultInterval) -> bool:
    toxics = one.is_toxic and other.is_toxic
    return toxics and one.link_state == other.link_state and other.fault.ms - one.fault.ms <= TOGETHER_MS


def _machine_fault(trace: Trace, interval: FaultInterval) -> DescribedFault:
    """Describe a fault on a process, a clock, a disk or DNS, from the sentence template of its kind."""
    labels = _member_labels(members_at(trace, interval.fault, interval.fault.ms))
    offset_ms, drift_ppm = interval.node_effect.clock_offset_ms, interval.node_effect.clock_drift_ppm
    sentence = FAULTS[interval.kind].sentence if interval.kind in FAULTS else ""
    hits_workload = any("/" in node for node in interval.nodes)  # only allocation IDs have a namespace
    if (interval.action.flip_bit or interval.action.wipe) and hits_workload:
        sentence = "{node} was killed for the {kind} fault"
    if interval.action.fail_write and hits_workload:
        sentence = "The disk of {node} began to fail every sync"
    if interval.heal is not None and interval.heal.has("undamaged"):
        sentence = "The {kind} fault hit {node}, but found too little data to damage"
    text = (sentence or "The fault {kind} hit {node}").format(
        kind=interval.kind,
        label=interval.fault.text("label"),
        node=_names([labels.get(node, node) for node in interval.nodes], leader_at(trace, interval.fault)),
        cpu_millicores=interval.action.cpu_millicores,
        latency=duration(interval.node_effect.sync_latency_ms or interval.link_effect.latency_ms),
        offset=f"{duration(abs(offset_ms))} {'back' if offset_ms < 0 else 'ahead'}",
        drift=f"{abs(drift_ppm) / 10_000:.3g}% {'slow' if drift_ppm < 0 else 'fast'}",
    )
    text += _after_trigger(interval.fault)
    if interval.heal is not None and interval.heal.text("disks"):
        text += f": {interval.heal.text('disks')}"
    return DescribedFault(text, _fault_name(trace, interval), (interval,))


def _after_trigger(fault: Event) -> str:
    if not fault.has("trigger"):
        return ""
    delay_ms = max(0, round(1000 * (fault.t - fault.typed("trigger_at", float))))
    return f" {duration(delay_ms)} after {fault.text('trigger')}"


def _network_fault(trace: Trace, burst: list[FaultInterval]) -> DescribedFault:
    first = burst[0]
    links = {pair for interval in burst for pair in interval.links}
    leader = leader_at(trace, first.fault)
    name = f"the {first.kind} toxic on {pluralise(len(links), 'link')}" if first.is_toxic else _fault_name(trace, first)
    period_ms = first.period_ms if _is_flap(first) and len(burst) > 1 else 0

    def describe(pairs: Collection[Pair]) -> str:
        if period_ms:
            return f"{_cuts(pairs, leader)} {len(burst)} times, for {duration(period_ms)} each with equal breaks"
        return _describe_links(first, pairs, leader)

    told = [describe(links)] if links else []
    members = members_at(trace, first.fault, first.fault.ms)
    if pairs := member_links(first.workload_links, members):
        labels = _member_labels(members)
        told.append(describe({(labels[source], labels[target]) for source, target in pairs}))
    elif first.workload_links:
        told.append(f"Between workloads: {describe(set(first.workload_links))}")
    agents = {event.text("node") for event in trace.kind("node")}
    on_agents = any(not agents.isdisjoint(pair) for pair in links)
    return DescribedFault(
        text=". ".join(told) + _after_trigger(first.fault), name=name, intervals=tuple(burst), on_agents=on_agents
    )


def _describe_links(fault: FaultInterval, links: Collection[Pair], leader: str) -> str:
    if port := fault.link_effect.port:
        state = replace(fault, link_effect=replace(fault.link_effect, port=0)).link_state
        return f"Traffic on port {port} {routes(links, leader)} {_effect(state) or f'got a {fault.kind} fault'}"
    if fault.link_state == HEALTHY:
        return f"Traffic {routes(links, leader)} got a {fault.kind} {'toxic' if fault.is_toxic else 'fault'}"
    if fault.link_state != LinkEffect(cut=True):
        return f"Traffic {routes(links, leader)} {_effect(fault.link_state)}"
    shape = shape_of(sorted({node for pair in links for node in pair}), links)
    if shape.kind == "ring" and not shape.isolated:
        return f"{_names(shape.groups[0], leader)} were cut off from all but their two neighbours"
    return _cuts(links, leader)


def _member_labels(members: dict[str, Event]) -> dict[str, str]:
    """Name each member with its roles, such as ``etcd.0 (leader)``."""
    roles = {allocation: ", ".join(member_roles(event)) for allocation, event in members.items()}
    return {allocation: member_name(allocation) + (f" ({held})" if held else "") for allocation, held in roles.items()}


def _fault_name(trace: Trace, interval: FaultInterval) -> str:
    if label := interval.fault.text("label"):
        return f"the {interval.kind} step `{label}`"
    links = {*interval.links, *interval.workload_links}
    separator = " | " if all((target, source) in links for source, target in links) else " -> "
    sides = separator.join(", ".join(target_name(trace, node) for node in side) for side in interval.sides)
    nodes = join_names([target_name(trace, node) for node in interval.nodes])
    return f"the {interval.kind} fault ({sides})" if sides else f"the {interval.kind} fault on {nodes}"


def _effect(state: LinkEffect) -> str:
    if state.reset:
        return "was blocked by resetting every connection" if state.cut else "had its connections reset repeatedly"
    if state.hold:
        return "was held back"
    if state.silence:
        return "was dropped on the connections that were open, but not on new ones"
    if state.cut:
        return "was dropped"
    clauses = []
    if state.latency_ms:
        jitter = f" ± {duration(state.jitter_ms)}" if state.jitter_ms else ""
        clauses.append(f"was delayed by {duration(state.latency_ms)}{jitter} one way")
    elif state.jitter_ms:
        clauses.append(f"was delayed by up to {duration(state.jitter_ms)} one way")
    if state.loss:
        clauses.append(f"lost {100 * state.loss:.3g}% of its packets")
    if state.bytes_per_s:
        clauses.append(f"was limited to {format_bytes(state.bytes_per_s)} per second")
    return join_names(clauses)


def link_blocks(links: Collection[Pair]) -> list[tuple[list[str], list[str], bool]]:
    """Cover links with few (sources, targets, both ways) blocks. Empty targets mean all links among the sources."""
    nodes = sorted({node for pair in links for node in pair})
    if len(nodes) > 2 and len(links) == len(nodes) * (len(nodes) - 1):
        return [(nodes, [], True)]
    blocks = []
    for both_ways in (True, False):
        left = {(a, b) for a, b in links if ((b, a) in links) == both_ways}
        while left:
            # Greedily take the node with the most links left, and all nodes that have exactly the same targets.
            peers = {node: [other for other in nodes if (node, other) in left] for node in nodes}
            targets = max(peers.values(), key=len)
            sources = [node for node in nodes if peers[node] == targets]
            left -= {pair for a in sources for b in targets for pair in ((a, b), (b, a))}
            blocks.append((sources, targets, both_ways))
    return blocks


def _cuts(links: Collection[Pair], leader: str = "") -> str:
    clauses: list[str] = []
    for sources, targets, both_ways in link_blocks(links):
        one, other = _names(sources, leader), _names(targets, leader)
        if both_ways:
            clauses.append(f"{one} {'was' if len(sources) == 1 else 'were'} cut off from {other or 'each other'}")
        else:
            clauses.append(
                f"{'traffic' if clauses else 'Traffic'} from {one} to {other} was dropped, but not the reverse"
            )
    return join_some(clauses, CLAUSES_MAX)


def routes(links: Collection[Pair], leader: str = "") -> str:
    """Name links briefly, such as ``between a and each of b and c``."""
    clauses = []
    for sources, targets, both_ways in link_blocks(links):
        one, other = _names(sources, leader), _names(targets, leader)
        if both_ways:
            clauses.append(f"between {one} and {'each of ' * (len(targets) > 1)}{other}" if other else f"among {one}")
        else:
            clauses.append(f"from {one} to {other}")
    return join_some(clauses, CLAUSES_MAX, ", and ")


def _names(nodes: Sequence[str], leader: str) -> str:
    return join_names([f"{node} (the leader)" if node == leader else node for node in nodes])


def leader_at(trace: Trace, at: Event) -> str:
    """Return the running replica that led the highest term just before an event, or ""."""
    leading: dict[str, Event] = {}
    for event in trace.kind("role"):
        if event.hlc > at.hlc:
            break
        leading.pop(event.n, None)
        if event.get("role") == "leader":
            leading[event.n] = event
    effect = at.typed("node_effect", NodeEffect) if at.k == "fault" else NodeEffect()
    halted = at.text("target") if effect.is_down or effect.paused or effect.frozen else ""
    for led in sorted(leading.values(), key=lambda event: -event.number("term")):
        info = trace.incarnations[led.n, led.inc]
        stops = (seen for seen in trace.derive(interruptions) if seen.is_stop and seen.began.inc == led.inc)
        # After its last sign of life, a replica may be dead. Only a fault that halts it explains that silence.
        stops_ms = (seen.since_ms if led.n == halted else seen.earliest_ms + 1 for seen in stops)
        ends = (info.killed_hlc, info.next_hlc, *(ms << 16 for ms in stops_ms))
        if all(end is None or end >= at.hlc for end in ends):
            return led.n
    return ""

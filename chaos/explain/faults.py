"""Narrate faults, heals and the state of the network that results from them.

A network fault is described by what it did to which links, whether a scenario, the fuzzer or a toxic caused it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import permutations

from msgspec import Struct

from chaos.explain.sentence import (
    TimedSentence,
    duration,
    elapsed,
    format_bytes,
    join_names,
    join_some,
    pluralise,
    sentence_at,
)
from chaos.trace.events import Event, Trace
from chaos.trace.faults import STOPPED_PROCESS, FaultInterval
from chaos.trace.members import member_links, member_name, member_roles, members_at
from chaos.trace.reachability import (
    HEALTHY,
    LinkState,
    NetworkFault,
    Pair,
    Phase,
    Shape,
    injected_faults,
    network_faults,
    reachability,
    shape_of,
)

TOGETHER_MS = 250
"""Toxics and heals that follow each other within this time share a sentence. Shorter network states are skipped."""
CLAUSES_MAX = 6

MACHINE_FAULTS = {
    "kill": "{node} was killed",
    "pause": "{node} was paused",
    STOPPED_PROCESS: "{node} was paused with SIGSTOP",
    "restart": "{node} was asked to shut down",
    "kill-agent": "The agent of {node} was killed, but not its workloads",
    "kill-sandboxer": "The sandboxer of {node} was killed",
    "kill-sandboxer-midstep": "The sandboxer of {node} was set to crash during its next launch or exit of a workload",
    "kill-node": "The agent and the sandboxer of {node} were killed",
    "upgrade": "The agent of {node} was stopped, to restart with {cpu_millicores} millicores",
    "stall": "The whole machine of {node} was frozen",
    "power": "{node} lost power",
    "power-agent": "{node} lost power",
    "power-all": "{node} lost power",
    "clock-offset": "The wall clock of {node} jumped {offset}",
    "clock-drift": "The clocks of {node} began to run {drift}",
    "slow-disk": "Every disk sync of {node} was delayed by {latency}",
    "hung-disk": "The disk of {node} stopped completing syncs",
    "full-disk": "The disk of {node} became full",
    "failing-disk": "The disk of {node} was set to fail its next write or sync",
    "failing-journal": "The sandboxer's journal on {node} was set to fail its next write or sync",
    "bit-rot": "{node} was powered off and one bit of its log was flipped",
    "wipe": "{node} was powered off and its disk was erased",
    "wipe-agent": "The agent and the sandboxer of {node} were killed and their data was erased",
    "add-member": "{node} started joining the cluster",
    "delay-across-elections": "The messages of {node} began to be held until later terms",
    "power-mid-write": "{node} began to lose power during file operations",
    "reset-mid-request": "The connections to {node} began to be reset between request and response",
    "isolate-mid-request": "{node} began to be isolated while waiting for the result of a forwarded write",
}
"""Sentences for the faults that do not act on links. Faults aimed at a leader change are traced as their parts."""


class DescribedFault(Struct, frozen=True):
    """A fault, several toxics that were added together, or all cuts of a flap.

    Attributes:
        text: What it did, without a full stop.
        name: A short name, such as ``the isolate fault on n1``.
        toxics: The proxy's records of it.
        on_agents: Whether it impaired an agent's control links, which carry none of its workloads' traffic.
    """

    text: str
    name: str
    intervals: tuple[FaultInterval, ...]
    toxics: tuple[FaultInterval, ...] = ()
    on_agents: bool = False

    @property
    def flaps(self) -> bool:
        """Whether its intervals are the successive cuts of a flap."""
        return len(self.intervals) > 1 and _flap_period_ms(self.intervals[0]) > 0

    @property
    def began(self) -> Event:
        """The fault's first `fault` event."""
        return self.intervals[0].fault

    @property
    def healed(self) -> Event | None:
        """The fault's last `heal` event, or None if a part of it was not healed."""
        heals = [each.heal for each in self.intervals if each.heal is not None]
        return max(heals, key=lambda heal: heal.hlc) if len(heals) == len(self.intervals) else None


def described_faults(trace: Trace) -> list[DescribedFault]:
    """Describe every fault, in order."""
    bursts: list[list[NetworkFault]] = []
    flaps: dict[tuple[str, tuple[Pair, ...]], list[NetworkFault]] = {}
    for each in trace.derive(network_faults):
        name = each.interval.fault.text("id").partition(":")[0]  # a flap's cuts are NAME, NAME-2, NAME-3, ...
        flapping = _flap_period_ms(each.interval) > 0
        if flapping and (cuts := flaps.get((name.rpartition("-")[0], each.links))):
            cuts.append(each)
        elif bursts and _added_together(bursts[-1][-1], each):
            bursts[-1].append(each)
        else:
            bursts.append([each])
            if flapping:
                flaps[name, each.links] = bursts[-1]
    on_links = {each.interval.fault for each in trace.derive(network_faults)}
    found = [_network_fault(trace, burst) for burst in bursts]
    found += [_machine_fault(trace, each) for each in trace.derive(injected_faults) if each.fault not in on_links]
    return sorted(found, key=lambda each: each.began.hlc)


def _flap_period_ms(each: FaultInterval) -> int:
    period_ms = each.fault.mapping("args").get("period_ms")
    return period_ms if each.kind == "partition" and isinstance(period_ms, int) and period_ms < 1 << 62 else 0


def _added_together(one: NetworkFault, other: NetworkFault) -> bool:
    toxics = one.interval.link is not None and other.interval.link is not None
    return toxics and one.state == other.state and other.interval.fault.ms - one.interval.fault.ms <= TOGETHER_MS


def _machine_fault(trace: Trace, each: FaultInterval) -> DescribedFault:
    args, nodes = each.fault.mapping("args"), join_names([*map(member_name, each.nodes)])
    labels = _member_labels(members_at(trace, each.fault, each.fault.ms))

    def amount(name: str) -> int:
        value = args.get(name, args.get("amount"))
        return value if isinstance(value, int) and abs(value) < 1 << 62 else 0

    offset_ms, drift_ppm = amount("offset_ms"), amount("drift_ppm")
    text = MACHINE_FAULTS.get(each.kind, "The fault {kind} hit {node}").format(
        kind=each.kind,
        node=_names([labels.get(node, node) for node in each.nodes], leader_at(trace, each.fault)),
        cpu_millicores=amount("cpu_millicores"),
        latency=duration(amount("latency_ms")),
        offset=f"{duration(abs(offset_ms))} {'back' if offset_ms < 0 else 'ahead'}",
        drift=f"{abs(drift_ppm) / 10_000:.3g}% {'slow' if drift_ppm < 0 else 'fast'}",
    )
    return DescribedFault(
        text, f"the {'pause' if each.kind == STOPPED_PROCESS else each.kind} fault on {nodes}", (each,)
    )


def _network_fault(trace: Trace, burst: list[NetworkFault]) -> DescribedFault:
    first, intervals = burst[0], tuple(each.interval for each in burst)
    links = {pair for each in burst for pair in each.links}
    leader = leader_at(trace, first.interval.fault)
    toxics = first.toxics if first.interval.link is None else intervals
    name = _network_name(first.interval, len(links))
    period_ms = _flap_period_ms(first.interval) if len(burst) > 1 else 0

    def describe(pairs: Collection[Pair]) -> str:
        if period_ms:
            return f"{_cuts(pairs, leader)} {len(burst)} times, for {duration(period_ms)} each with equal breaks"
        return _describe_links(first, pairs, leader)

    told = [describe(links)] if links else []
    members = members_at(trace, first.interval.fault, first.interval.fault.ms)
    if pairs := member_links(first.workload_links, members):
        labels = _member_labels(members)
        told.append(describe({(labels[source], labels[target]) for source, target in pairs}))
    elif first.workload_links:
        told.append(f"Between workloads: {describe(set(first.workload_links))}")
    if period_ms:
        name = name.replace("partition", "flap", 1)
        toxics = tuple(toxic for each in burst for toxic in each.toxics)
    agents = {event.text("node") for event in trace.kind("node")}
    return DescribedFault(". ".join(told), name, intervals, toxics, any(not agents.isdisjoint(pair) for pair in links))


def _describe_links(fault: NetworkFault, links: Collection[Pair], leader: str) -> str:
    if fault.state == HEALTHY:
        return f"Traffic {_routes(links, leader)} got a {fault.interval.kind} toxic"
    if fault.state != LinkState(cut=True):
        return f"Traffic {_routes(links, leader)} {_effect(fault.state)}"
    shape = shape_of(sorted({node for pair in links for node in pair}), links)
    if shape.kind == "ring" and not shape.isolated:
        return f"{_names(shape.groups[0], leader)} were cut off from all but their two neighbours"
    return _cuts(links, leader)


def _member_labels(members: dict[str, Event]) -> dict[str, str]:
    """Name each member with its roles, such as ``etcd.0 (leader)``."""
    roles = {allocation: ", ".join(member_roles(event)) for allocation, event in members.items()}
    return {allocation: member_name(allocation) + (f" ({held})" if held else "") for allocation, held in roles.items()}


def _network_name(each: FaultInterval, links: int) -> str:
    if each.link is not None:
        return f"the {each.kind} toxic on {pluralise(links, 'link')}"
    sides = " | ".join(", ".join(map(member_name, side)) for side in each.sides)
    nodes = join_names([*map(member_name, each.nodes)])
    return f"the {each.kind} fault ({sides})" if sides else f"the {each.kind} fault on {nodes}"


def _effect(state: LinkState) -> str:
    if state.reset:
        return "was blocked by resetting every connection" if state.cut else "had its connections reset repeatedly"
    if state.flapping:
        return "was repeatedly cut and restored"
    if state.loss:
        return f"lost {100 * state.loss:.3g}% of its packets"
    if state.bytes_per_s:
        return f"was limited to {format_bytes(state.bytes_per_s)} per second"
    if not state.latency_ms:
        return f"was delayed by up to {duration(state.jitter_ms)} one way"
    jitter = f" ± {duration(state.jitter_ms)}" if state.jitter_ms else ""
    return f"was delayed by {duration(state.latency_ms)}{jitter} one way"


def _blocks(links: Collection[Pair]) -> list[tuple[list[str], list[str], bool]]:
    """Cover links with few (sources, targets, both ways) blocks. Empty targets mean all links among the sources."""
    nodes = sorted({node for pair in links for node in pair})
    if len(nodes) > 2 and len(links) == len(nodes) * (len(nodes) - 1):
        return [(nodes, [], True)]
    blocks = []
    for both_ways in (True, False):
        left = {(a, b) for a, b in links if ((b, a) in links) == both_ways}
        while left:
            peers = {node: [other for other in nodes if (node, other) in left] for node in nodes}
            targets = max(peers.values(), key=len)
            sources = [node for node in nodes if peers[node] == targets]
            left -= {pair for a in sources for b in targets for pair in ((a, b), (b, a))}
            blocks.append((sources, targets, both_ways))
    return blocks


def _cuts(links: Collection[Pair], leader: str = "") -> str:
    clauses: list[str] = []
    for sources, targets, both_ways in _blocks(links):
        one, other = _names(sources, leader), _names(targets, leader)
        if both_ways:
            clauses.append(f"{one} {'was' if len(sources) == 1 else 'were'} cut off from {other or 'each other'}")
        else:
            clauses.append(
                f"{'traffic' if clauses else 'Traffic'} from {one} to {other} was dropped, but not the reverse"
            )
    return join_some(clauses, CLAUSES_MAX)


def _routes(links: Collection[Pair], leader: str) -> str:
    clauses = []
    for sources, targets, both_ways in _blocks(links):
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
    for led in sorted(leading.values(), key=lambda event: -event.number("term")):
        info = trace.incarnations[led.n, led.inc]
        if all(end is None or end >= at.hlc for end in (info.killed_hlc, info.next_hlc)):
            return led.n
    return ""


def faults(trace: Trace) -> list[TimedSentence]:
    """Tell each fault and its heal. Faults that began and were healed together share the sentence about the heal."""
    described = trace.derive(described_faults)
    narration = []
    for each in described:
        unhealed = "" if each.healed is not None else " The trace does not show the end of this fault."
        narration.append(sentence_at(each.began, f"{each.text}.{unhealed}", [part.fault for part in each.intervals]))
    groups: list[tuple[Event, list[DescribedFault]]] = []
    healed = [(heal, each) for each in described if (heal := each.healed) is not None]
    for heal, each in sorted(healed, key=lambda pair: pair[0].hlc):
        last, group = groups[-1] if groups else (heal, [])
        if group and heal.ms - last.ms <= TOGETHER_MS and abs(each.began.ms - group[0].began.ms) <= TOGETHER_MS:
            groups[-1] = (heal, [*group, each])
        else:
            groups.append((heal, [each]))
    return narration + [_heal(heal, group) for heal, group in groups]


def _heal(heal: Event, group: list[DescribedFault]) -> TimedSentence:
    names = list(dict.fromkeys(each.name for each in group))
    subject = join_names(names) if len(names) == len(group) <= 2 else f"all {len(group)} faults"
    text = f"{subject[0].upper()}{subject[1:]} ended after {elapsed(group[0].began, heal)}"
    cuts = [toxic.heal for each in group for toxic in each.toxics if toxic.kind == "timeout" and toxic.heal is not None]
    if cuts and all(each.mapping("counters") for each in cuts):  # a stock Toxiproxy server counts nothing
        crossed, discarded = (
            sum(_counter(each, name) for each in cuts) for name in ("bytes_since_fault", "bytes_discarded")
        )
        text += "; during the cuts" if any(each.flaps for each in group) else "; meanwhile"
        text += f" {format_bytes(crossed) if crossed else 'no bytes'} had crossed"
        text += " the control links" if any(each.on_agents for each in group) else ""
        text += f" and {format_bytes(discarded)} had been discarded" if discarded else ""
    return sentence_at(heal, f"{text}.{_evidence(group)}", [heal, *(each.began for each in group), *cuts], rank=-1)


def _evidence(group: list[DescribedFault]) -> str:
    """Say what healed faults did to workloads, according to the nodes' counters."""
    heals = [part.heal for each in group for part in each.intervals if part.heal is not None]
    touched: dict[bool, int] = {}
    lapsed: set[str] = set()
    for heal in heals:
        args, is_signal = heal.mapping("args"), heal.text("kind") in ("kill", "pause")
        if isinstance(count := args.get("touched"), int):
            touched[is_signal] = touched.get(is_signal, 0) + count
            lapsed.update(map(str, args["lapsed"]) if isinstance(args.get("lapsed"), list) else ())
    if not touched:
        return " Traffic between workloads was left alone." if any(each.on_agents for each in group) else ""
    counts = [
        pluralise(count, "process", "processes") if is_signal else pluralise(count, "packet")
        for is_signal, count in touched.items()
    ]
    text = f" {'It' if len(group) == 1 else 'They'} touched {join_names(counts)} of workloads"
    return f"{text}, but lapsed on {join_names(sorted(lapsed))}." if lapsed else f"{text}."


def _counter(event: Event, name: str) -> int:
    value = event.mapping("counters").get(name)
    return value if isinstance(value, int) else 0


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
            text = f"Now {state}. {_majorities(phase)}"
            refs = [phase.began, *(each.fault for each in phase.faults)]
            narration.append(sentence_at(phase.began, text, refs, rank=1, topic=text))
        told = state
    return narration


def describe_state(phase: Phase) -> str:
    """Describe which voters are stopped and how they are connected, or return "" if all is well."""
    clauses = [
        f"{join_names(nodes)} {'is' if len(nodes) == 1 else 'are'} {word}"
        for word, stopped in (("down", phase.down), ("paused", phase.paused))
        if (nodes := [node for node in stopped if node in phase.voters])
    ]
    if (shape := phase.shape).kind != "connected":
        clauses.append(_describe_shape(shape, phase))
    return ", and ".join(clauses)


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
    cuts = [pair for pair in permutations(phase.voters, 2) if phase.link(*pair).cut]
    links = [f"{a} {'<->' if (b, a) in cuts else '->'} {b}" for a, b in cuts if a < b or (b, a) not in cuts]
    return f"the replicas are partially connected (cut: {join_some(links, 2 * CLAUSES_MAX, ', ')})"


def _majorities(phase: Phase) -> str:
    able = [voter for voter in phase.voters if phase.reaches_majority(voter)]
    if len(able) in (0, len(phase.voters)):
        return f"{'Every' if able else 'No'} replica can reach a majority."
    return f"Only {join_names(able)} can reach a majority."

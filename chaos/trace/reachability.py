"""Reconstruct the directed link state of a cluster over time, and classify its shape.

A pair (a, b) means traffic from a to b. The state comes from the ``args.links`` of a nemesis's `fault` events, and from
the proxy's events for toxics that were added by hand. Overlapping faults combine: five partitions can form one ring.

Example:
    >>> shape_of(["n1", "n2", "n3"], {("n1", "n2"), ("n2", "n1")})
    Shape(kind='bridge', groups=(('n1',), ('n2',)), bridges=('n3',), isolated=(), one_way=())
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise, permutations
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from chaos.trace.raft_state import configuration_of

Pair = tuple[str, str]
Group = tuple[str, ...]

TOXIC_SLACK_MS = 250
"""How far a toxic's events may lie outside the events of the nemesis that added it, which is another process."""


class LinkState(Struct, frozen=True, omit_defaults=True):
    """The impairments of one direction of a link.

    Attributes:
        cut: Nothing gets through.
        latency_ms: Added one-way delay.
        jitter_ms: Variation of that delay.
        loss: Fraction of packets that are dropped.
        bytes_per_s: Bandwidth limit, or 0 for none.
        reset: Connections are reset: from time to time or, with `cut`, as soon as they are opened.
        flapping: The link is cut and restored repeatedly, at times that the trace does not record.
    """

    cut: bool = False
    latency_ms: float = 0
    jitter_ms: float = 0
    loss: float = 0
    bytes_per_s: int = 0
    reset: bool = False
    flapping: bool = False

    def combined(self, other: LinkState) -> LinkState:
        """Return the state of a link that has both impairments."""
        return LinkState(
            self.cut or other.cut,
            self.latency_ms + other.latency_ms,
            self.jitter_ms + other.jitter_ms,
            round(1 - (1 - self.loss) * (1 - other.loss), 6),
            min(filter(None, (self.bytes_per_s, other.bytes_per_s)), default=0),
            self.reset or other.reset,
            self.flapping or other.flapping,
        )


HEALTHY = LinkState()
CUT = LinkState(cut=True)


class NetworkFault(Struct, frozen=True):
    """One fault's effect on directed links.

    Attributes:
        links: The control links.
        toxics: The proxy's records of a nemesis's fault.
        workload_links: The links between workloads. Each end is an allocation, or an agent for all of its workloads.
    """

    interval: FaultInterval
    links: tuple[Pair, ...]
    state: LinkState
    toxics: tuple[FaultInterval, ...] = ()
    workload_links: tuple[Pair, ...] = ()


class Shape(Struct, frozen=True):
    """The shape of a network.

    Attributes:
        kind: ``connected``; ``partition`` (groups with no link between them); ``bridge`` (groups that are connected
            only through `bridges`); ``ring``; ``one-way`` (every cut has a working reverse link); or ``partial``.
        groups: The sides of a partition or bridge, smallest first. For a ring, one group in ring order. Otherwise the
            connected components.
        bridges: The nodes that reach every group of a bridge.
        isolated: Nodes that reach nobody and are not part of the bridge or ring.
        one_way: The cut links whose reverse direction works.
    """

    kind: Literal["connected", "partition", "bridge", "ring", "one-way", "partial"]
    groups: tuple[Group, ...]
    bridges: Group = ()
    isolated: Group = ()
    one_way: tuple[Pair, ...] = ()


class Phase(Struct, frozen=True):
    """A period in which no link, route or process changed state. Times are `Event.ms`, and `until_ms` is exclusive.

    Attributes:
        began: The fault, heal or route change that started the phase, or the first event of the trace.
        voters: The voting replicas.
        links: The impaired links. All others are healthy.
        down: Nodes that were killed and not yet restarted.
        paused: Nodes that were paused.
        faults: All active faults, including disk and clock faults.
        routes: The relays from one replica to another. All other pairs use their direct link.
    """

    since_ms: int
    until_ms: int
    began: Event
    voters: Group
    links: dict[Pair, LinkState]
    down: Group
    paused: Group
    faults: tuple[FaultInterval, ...]
    routes: dict[Pair, Group] = {}

    def link(self, source: str, target: str) -> LinkState:
        """Return the state of the traffic from `source` to `target`."""
        return self.links.get((source, target), HEALTHY)

    @property
    def cuts(self) -> frozenset[Pair]:
        """The links on which nothing gets through."""
        return frozenset(pair for pair, state in self.links.items() if state.cut)

    @property
    def shape(self) -> Shape:
        """The shape of the network between the voters, whether or not they are running."""
        return shape_of(self.voters, self.cuts)

    def is_running(self, node: str) -> bool:
        """Return whether the node is neither down nor paused."""
        return node not in self.down and node not in self.paused

    def connected(self, one: str, other: str) -> bool:
        """Return whether both nodes are running and can make a round trip on their current routes."""
        return all(self.is_running(a) and not self.link(a, b).cut for a, b in self.round_trip(one, other))

    def round_trip(self, one: str, other: str) -> list[Pair]:
        """Return the links that a request from `one` to `other` and its response cross."""
        there, back = self.routes.get((one, other), ()), self.routes.get((other, one), ())
        return list(pairwise((one, *there, other, *back, one)))

    def reaches_majority(self, node: str) -> bool:
        """Return whether the node can make round trips to a majority of the voters, counting itself."""
        return 2 * sum(self.connected(node, voter) for voter in self.voters) > len(self.voters)

    def round_trip_ms(self, one: str, other: str) -> float:
        """Return the delay that faults add to a round trip."""
        return sum(self.link(a, b).latency_ms for a, b in self.round_trip(one, other))


def reachability(trace: Trace) -> tuple[Phase, ...]:
    """Return consecutive phases that cover the whole trace. Call it as ``trace.derive(reachability)`` to cache it."""
    if not trace.events:
        return ()
    network = {each.interval.fault: each for each in trace.derive(network_faults)}
    intervals = {each.fault: each for each in trace.derive(injected_faults)}
    heals: dict[Event, list[Event]] = {}
    for each in intervals.values():
        if each.heal is not None:
            heals.setdefault(each.heal, []).append(each.fault)
    configurations = {note: config for note in trace.kind("note") if (config := configuration_of(note)) is not None}
    active: dict[Event, FaultInterval] = {}
    voters, index = trace.voters, -1
    end_ms = trace.events[-1].ms + 1
    phases = [Phase(trace.events[0].ms, end_ms, trace.events[0], voters, {}, (), (), ())]
    route_changes = _route_changes(trace)
    routes: dict[Pair, Group] = {}
    for event in sorted([*intervals, *heals, *configurations, *route_changes], key=lambda each: each.hlc):
        if event in route_changes:
            routes = route_changes[event]
        elif event in configurations:
            config = configurations[event]
            if config.index <= index:
                continue
            voters, index = tuple(config.all_voters), config.index
            if voters == phases[-1].voters:
                continue
        elif event in intervals:
            active[event] = intervals[event]
        else:
            for fault in heals[event]:
                active.pop(fault, None)
        previous = phases.pop()
        if previous.since_ms < event.ms:
            phases.append(replace(previous, until_ms=event.ms))
        phases.append(replace(_phase(event, end_ms, voters, tuple(active.values()), network), routes=routes))
    return tuple(phases)


def _route_changes(trace: Trace) -> dict[Event, dict[Pair, Group]]:
    """Return the `path` events that changed a relayed route, each with all relayed routes after it."""
    changes: dict[Event, dict[Pair, Group]] = {}
    routes: dict[Pair, Group] = {}
    incarnations: dict[str, str] = {}
    for event in trace.kind("path"):
        restarted, incarnations[event.n] = incarnations.get(event.n) != event.inc, event.inc
        pair, via = (event.n, event.text("to")), tuple(map(str, event.sequence("path")[1:-1]))
        kept = {each: old for each, old in routes.items() if each != pair and not (restarted and each[0] == event.n)}
        if (after := kept | ({pair: via} if via else {})) != routes:
            routes = changes[event] = after
    return changes


def _phase(
    began: Event, end_ms: int, voters: Group, faults: tuple[FaultInterval, ...], network: dict[Event, NetworkFault]
) -> Phase:
    links: dict[Pair, LinkState] = {}
    for fault in (network[interval.fault] for interval in faults if interval.fault in network):
        for pair in fault.links:
            links[pair] = links.get(pair, HEALTHY).combined(fault.state)

    def targets(kind: str) -> tuple[str, ...]:
        intervals = (interval for interval in faults if interval.fault.text("kind") == kind)
        return tuple(sorted({node for interval in intervals for node in interval.nodes}))

    return Phase(began.ms, end_ms, began, voters, links, targets("kill"), targets("pause"), faults)


def phases_between(trace: Trace, since_ms: int, until_ms: int) -> Sequence[Phase]:
    """Return the phases that overlap a period, including both of its ends."""
    phases = trace.derive(reachability)
    first, last = (bisect_right(phases, ms, key=lambda phase: phase.since_ms) for ms in (since_ms, until_ms))
    return phases[max(0, first - 1) : max(1, last)]


def phase_at(trace: Trace, ms: int) -> Phase:
    """Return the phase at a time. The trace must not be empty."""
    return phases_between(trace, ms, ms)[0]


def injected_faults(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return each fault once, in order: without the toxics through which a nemesis applied its faults."""
    network = trace.derive(network_faults)
    toxics = {toxic.fault for each in network for toxic in each.toxics}
    refined = {each.interval.fault: each.interval for each in network}
    return tuple(refined.get(each.fault, each) for each in trace.derive(fault_intervals) if each.fault not in toxics)


def network_faults(trace: Trace) -> tuple[NetworkFault, ...]:
    """Return the faults that impaired links, in order."""
    intervals = trace.derive(fault_intervals)
    toxics = [_toxic(each, each.link, trace.voters) for each in intervals if each.link is not None]
    found = []
    for each in intervals:
        args, links = each.fault.mapping("args"), _links(each, trace)
        workload_links = _pairs(args.get("workload_links"))
        if args.get("traffic") == "workloads" or any("/" in end for pair in links for end in pair):
            links, workload_links = (), workload_links or links
        if each.link is not None or not (links or workload_links):
            continue
        own = [toxic for toxic in toxics if _applies(toxic, each, links)]
        claimed = {toxic.interval.fault for toxic in own}
        toxics = [toxic for toxic in toxics if toxic.interval.fault not in claimed]
        found.append(_with_toxics(NetworkFault(each, links, _state(each), (), workload_links), own))
    return tuple(sorted([*found, *toxics], key=lambda each: each.interval.fault.hlc))


def _links(each: FaultInterval, trace: Trace) -> tuple[Pair, ...]:
    """Return the links of a nemesis's fault. If the event lists none, derive them from its groups or target."""
    names = each.fault.mapping("args").get("links")
    if isinstance(names, list | tuple):
        return _pairs(names)
    if each.kind in ("cut", "one-way-partition") and len(each.sides) == 2:
        return tuple((source, target) for source in each.sides[0] for target in each.sides[1])
    if each.kind in ("partition", "isolate"):
        return tuple(pair for pair in permutations(sorted({*trace.voters, *each.nodes}), 2) if each.separates(*pair))
    return ()


def _pairs(names: object) -> tuple[Pair, ...]:
    parts = [str(name).partition("~") for name in names] if isinstance(names, list | tuple) else []
    return tuple((source, target) for source, _, target in parts if source and target)


def _applies(toxic: NetworkFault, fault: FaultInterval, links: Collection[Pair]) -> bool:
    """Return whether the toxic is the proxy's record of a nemesis's fault."""
    event, name = toxic.interval.fault, fault.fault.text("id").partition(":")[0]
    if event.text("id").startswith(f"{name}@") or str(event.mapping("by").get("toxic")).startswith(f"{name}_"):
        return True
    ended = toxic.interval.heal
    if fault.heal is None or ended is None or toxic.state.cut != _state(fault).cut:
        return False
    within = fault.fault.ms - TOXIC_SLACK_MS <= event.ms and ended.ms <= fault.heal.ms + TOXIC_SLACK_MS
    return within and any(pair in links for pair in toxic.links)


def _with_toxics(fault: NetworkFault, toxics: list[NetworkFault]) -> NetworkFault:
    """Complete a nemesis's fault from its toxics. If the nemesis died, the fault ended with its last toxic."""
    interval = fault.interval
    heals = [toxic.interval.heal for toxic in toxics if toxic.interval.heal is not None]
    if interval.heal is None and toxics and len(heals) == len(toxics):
        last = max(heals, key=lambda heal: heal.hlc)
        interval = replace(interval, heal=last, until_s=last.t)
    state = toxics[0].state if toxics and fault.state == HEALTHY else fault.state
    return replace(fault, interval=interval, state=state, toxics=tuple(toxic.interval for toxic in toxics))


def _number(args: dict[str, Any], name: str) -> float:
    value = args.get(name)
    return value if isinstance(value, int | float) and 0 <= value < 1e15 else 0


def _state(each: FaultInterval) -> LinkState:
    """Return what a nemesis's fault does to each of its links. The fuzzer's `amount` has a unit per kind."""
    args = each.fault.mapping("args")
    amount = _number(args, "amount")
    match each.kind:
        case "delay" | "jitter":
            latency_ms, jitter_ms = _number(args, "latency_ms"), _number(args, "jitter_ms")
            return LinkState(latency_ms=latency_ms or amount / 1000, jitter_ms=jitter_ms or amount / 2000)
        case "loss":
            return LinkState(loss=_number(args, "loss") or _number(args, "loss_ppm") / 1e6 or amount / 1000)
        case "bandwidth":
            return LinkState(
                bytes_per_s=int(_number(args, "bytes_per_s") or _number(args, "rate_bytes_per_s") or amount)
            )
        case "reset" if amount or _number(args, "period_ms"):
            return LinkState(reset=True)
        case "reset" | "refuse":
            return LinkState(cut=True, reset=True)
        case "flap":
            return LinkState(flapping=True)
    return CUT


def _toxic(each: FaultInterval, link: Pair, replicas: Collection[str]) -> NetworkFault:
    """Return the effect of a toxic. Replicas send only on connections that they dial; agents use both streams."""
    args, stream = each.fault.mapping("args"), each.fault.mapping("by").get("stream")
    state = {
        "timeout": CUT,
        "hold": CUT,
        "down": CUT,
        "latency": LinkState(latency_ms=_number(args, "latency"), jitter_ms=_number(args, "jitter")),
        "bandwidth": LinkState(bytes_per_s=int(1000 * _number(args, "rate"))),
        "reset_peer": LinkState(cut=not _number(args, "timeout"), reset=True),
        "limit_data": LinkState(reset=True),
    }.get(each.kind, HEALTHY)
    source, target = link
    if source in replicas:
        return NetworkFault(each, (link,), state if state.cut or state.reset or stream != "downstream" else HEALTHY)
    directions = {"upstream": (link,), "downstream": ((target, source),)}
    return NetworkFault(each, directions.get(str(stream), (link, (target, source))), state)


def shape_of(nodes: Sequence[str], cuts: Collection[Pair]) -> Shape:
    """Classify the network between `nodes`, given the directed links that are cut."""
    nodes = sorted(nodes)
    cut = [pair for pair in permutations(nodes, 2) if pair in cuts]
    one_way = tuple((a, b) for a, b in cut if (b, a) not in cuts)

    def linked(a: str, b: str) -> bool:
        return a != b and (a, b) not in cuts and (b, a) not in cuts

    def complete(groups: Sequence[Group]) -> bool:
        return all(linked(a, b) for group in groups for a, b in permutations(group, 2))

    groups = _components(nodes, linked)
    if not cut:
        return Shape("connected", groups)
    if one_way:
        return Shape("one-way" if len(one_way) == len(cut) else "partial", groups, one_way=one_way)
    if complete(groups):
        return Shape("partition", groups)
    if any(len(group) > 1 for group in groups[:-1]):
        return Shape("partial", groups)
    rest, isolated = groups[-1], tuple(group[0] for group in groups[:-1])
    neighbours = {a: [b for b in rest if linked(a, b)] for a in rest}
    if all(len(found) == 2 for found in neighbours.values()):
        order = [rest[0]]
        while len(order) < len(rest):
            order.append(next(node for node in neighbours[order[-1]] if node not in order))
        return Shape("ring", (tuple(order),), isolated=isolated)
    bridges = tuple(node for node in rest if len(neighbours[node]) == len(rest) - 1)
    sides = _components([node for node in rest if node not in bridges], linked)
    if bridges and complete(sides):
        return Shape("bridge", sides, bridges, isolated)
    return Shape("partial", groups)


def _components(nodes: Sequence[str], linked: Callable[[str, str], bool]) -> tuple[Group, ...]:
    """Return the connected components, smallest first."""
    groups: list[list[str]] = []
    for node in nodes:
        joined = [group for group in groups if any(linked(node, other) for other in group)]
        groups = [group for group in groups if group not in joined]
        groups.append(sorted([node, *(other for group in joined for other in group)]))
    return tuple(sorted(map(tuple, groups), key=lambda group: (len(group), group)))

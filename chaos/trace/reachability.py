"""Reconstruct the directed link state of a cluster over time, and classify its shape.

A pair (a, b) means traffic from a to b. Overlapping faults combine: five partitions can form one ring.

Example:
    >>> shape_of(["n1", "n2", "n3"], {("n1", "n2"), ("n2", "n1")})
    Shape(kind='bridge', groups=(('n1',), ('n2',)), bridges=('n3',), isolated=(), one_way=())
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise, permutations
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.events import Event, Trace
from chaos.trace.faults import HEALTHY, FaultInterval, known_faults, observed_end
from chaos.trace.processes import starvations
from chaos.trace.raft_state import configuration_of
from cluster.faults.effects import LinkEffect, Pair

Group = tuple[str, ...]
Condition = Literal["", "down", "silent", "paused", "frozen", "disconnected"]

NOTICE_MS = 2_500
"""The most time between a fault and the last response before it, as far as the trace shows both."""
FAILOVER_MS = 8_000
"""After a fault begins or ends, a process may need this long to reach the cluster again."""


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
        began: The fault, heal, restart or route change that started the phase, or the first event of the trace.
        voters: The voting replicas.
        links: The impaired links, by `FaultInterval.link_state`. All others are healthy.
        down: Nodes that were killed and not yet restarted.
        paused: Nodes that were paused or frozen.
        faults: All active faults, including observed ones, but not those whose injection failed.
        routes: The relays from one replica to another. All other pairs use their direct link.
        disconnected: Nodes that ran, but got no response from the cluster for a reason that the trace does not have.
    """

    since_ms: int
    until_ms: int
    began: Event
    voters: Group
    links: dict[Pair, LinkEffect]
    down: Group
    paused: Group
    faults: tuple[FaultInterval, ...]
    routes: dict[Pair, Group] = {}
    disconnected: Group = ()

    def link(self, source: str, target: str) -> LinkEffect:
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

    def condition(self, node: str) -> Condition:
        """Return what keeps a node from taking part in the cluster, whatever the state of its links, or ""."""
        if node in self.down:
            stops = (fault.observed for fault in self.faults if fault.node_effect.is_down and fault.touches(node))
            return "silent" if all(stop and stop.is_silence for stop in stops) else "down"
        if node in self.paused:
            is_injected = any(fault.suspends and fault.touches(node) and not fault.observed for fault in self.faults)
            return "paused" if is_injected else "frozen"
        return "disconnected" if node in self.disconnected else ""

    def connected(self, one: str, other: str) -> bool:
        """Return whether both nodes are running and can make a round trip on their current routes."""
        if one != other and (one in self.disconnected or other in self.disconnected):
            return False
        return all(self.is_running(a) and not self.link(a, b).cut for a, b in self.round_trip(one, other))

    def delivers(self, source: str, target: str) -> bool:
        """Return whether messages from `source` arrive at `target`, whatever happens to the responses."""
        route = (source, *self.routes.get((source, target), ()), target)
        return not any(map(self.condition, route)) and not any(self.link(a, b).cut for a, b in pairwise(route))

    def delivers_to_majority(self, node: str) -> bool:
        """Return whether the node's messages arrive at a majority of the voters, counting itself."""
        return 2 * sum(self.delivers(node, voter) for voter in self.voters) > len(self.voters)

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
    return _phases(trace, trace.derive(independent_faults))


def independent_faults(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return the `known_faults` without those that only follow from other faults, or from a starved CPU."""
    known = [
        fault
        for fault in trace.derive(known_faults)
        if not any(fault.observed and starved.explains(fault.observed) for starved in trace.derive(starvations))
    ]
    faults = [fault for fault in known if not fault.is_disconnection]
    formed_ms = next((event.ms for event in trace.kind("role") if event.get("role") == "leader"), 0)
    for process in ("replica", "agent"):  # in this order, because an agent loses contact when its replica does
        own = [
            fault for fault in known if fault.is_disconnection and fault.observed and fault.observed.process == process
        ]
        phases = _phases(trace, faults) if own else ()
        faults += [fault for fault in own if any(_is_unexplained(fault, phase, formed_ms) for phase in phases)]
    return tuple(sorted(faults, key=lambda fault: fault.fault.hlc))


def _is_unexplained(disconnection: FaultInterval, phase: Phase, formed_ms: int) -> bool:
    """Return whether a process stayed disconnected in a phase in which it should have reached the cluster.

    `formed_ms` is the time of the first election. The processes of a new cluster start one by one, and wait for it.
    """
    assert disconnection.observed is not None
    node, since_ms, until_ms = disconnection.nodes[0], disconnection.observed.since_ms, disconnection.observed.until_ms
    if since_ms < phase.since_ms + NOTICE_MS:  # the change that began the phase may have caused it
        since_ms = phase.since_ms + FAILOVER_MS
    if since_ms < formed_ms:
        since_ms = formed_ms + FAILOVER_MS
    if min(until_ms, phase.until_ms) - since_ms < NOTICE_MS:
        return False
    has_leader = any(phase.connected(node, voter) and phase.reaches_majority(voter) for voter in phase.voters)
    return has_leader and not any(map(_is_gray, phase.faults))


def _is_gray(fault: FaultInterval) -> bool:
    """Return whether a fault can hold up responses in a way that `Phase.connected` does not show."""
    if fault.on_links:
        return bool(fault.links) and not fault.link_state.cut
    return not (fault.observed or fault.absence)


def _phases(trace: Trace, faults: Sequence[FaultInterval]) -> tuple[Phase, ...]:
    if not trace.events:
        return ()
    intervals = {interval.fault: interval for interval in faults if not interval.is_incomplete}
    heals: dict[Event, list[Event]] = {}
    for interval in intervals.values():
        if (end := observed_end(trace, interval)) is not None:
            heals.setdefault(end, []).append(interval.fault)
    configurations = {note: config for note in trace.kind("note") if (config := configuration_of(note)) is not None}
    active: dict[Event, FaultInterval] = {}
    voters, index = trace.voters, -1
    end_ms = trace.events[-1].ms + 1
    phases = [Phase(trace.events[0].ms, end_ms, trace.events[0], voters, {}, (), (), ())]
    route_changes = _route_changes(trace)
    routes: dict[Pair, Group] = {}
    for event in sorted([*intervals, *heals, *configurations, *route_changes], key=lambda event: event.hlc):
        for fault in heals.get(event, ()):
            active.pop(fault, None)
        if event in route_changes:
            routes = route_changes[event]
        elif event in configurations:
            config = configurations[event]
            if config.index > index:
                voters, index = tuple(config.all_voters), config.index
            if voters == phases[-1].voters and event not in heals:
                continue
        elif event in intervals:
            active[event] = intervals[event]
        previous = phases.pop()
        if previous.since_ms < event.ms:
            phases.append(replace(previous, until_ms=event.ms))
        phases.append(replace(_phase(event, end_ms, voters, tuple(active.values())), routes=routes))
    return tuple(phases)


def _route_changes(trace: Trace) -> dict[Event, dict[Pair, Group]]:
    """Return the `path` events that changed a relayed route, each with all relayed routes after it."""
    changes: dict[Event, dict[Pair, Group]] = {}
    routes: dict[Pair, Group] = {}
    incarnations: dict[str, str] = {}
    for event in trace.kind("path"):
        restarted, incarnations[event.n] = incarnations.get(event.n) != event.inc, event.inc
        pair, via = (event.n, event.text("to")), tuple(map(str, event.sequence("path")[1:-1]))
        kept = {link: old for link, old in routes.items() if link != pair and not (restarted and link[0] == event.n)}
        if (after := kept | ({pair: via} if via else {})) != routes:
            routes = changes[event] = after
    return changes


def _phase(began: Event, end_ms: int, voters: Group, faults: tuple[FaultInterval, ...]) -> Phase:
    links: dict[Pair, LinkEffect] = {}
    for fault in faults:
        for pair in fault.links:
            links[pair] = links.get(pair, HEALTHY).combined(fault.link_state)
    down = {node for fault in faults if fault.node_effect.is_down for node in fault.nodes}
    paused = {node for fault in faults if fault.suspends for node in fault.nodes}
    disconnected = {node for fault in faults if fault.is_disconnection for node in fault.nodes}
    phase = Phase(began.ms, end_ms, began, voters, links, tuple(sorted(down)), tuple(sorted(paused)), faults)
    return replace(phase, disconnected=tuple(sorted(disconnected)))


def phases_between(trace: Trace, since_ms: int, until_ms: int) -> Sequence[Phase]:
    """Return the phases that overlap a period, including both of its ends."""
    phases = trace.derive(reachability)
    first, last = (bisect_right(phases, ms, key=lambda phase: phase.since_ms) for ms in (since_ms, until_ms))
    return phases[max(0, first - 1) : max(1, last)]


def phase_at(trace: Trace, ms: int) -> Phase:
    """Return the phase at a time. The trace must not be empty."""
    return phases_between(trace, ms, ms)[0]


def shape_of(nodes: Sequence[str], cuts: Collection[Pair]) -> Shape:
    """Classify the network between `nodes`, given the directed links that are cut.

    The shape follows from the links rather than from the faults' names, because overlapping faults combine. A network
    that fits no simpler description is ``partial``. See `Shape` for the other kinds.
    """
    nodes = sorted(nodes)
    cut = [pair for pair in permutations(nodes, 2) if pair in cuts]
    one_way = tuple((a, b) for a, b in cut if (b, a) not in cuts)

    def linked(a: str, b: str) -> bool:
        return a != b and (a, b) not in cuts and (b, a) not in cuts

    def are_full_meshes(groups: Sequence[Group]) -> bool:
        return all(linked(a, b) for group in groups for a, b in permutations(group, 2))

    groups = _components(nodes, linked)
    if not cut:
        return Shape("connected", groups)
    if one_way:  # all remaining shapes are symmetric
        return Shape("one-way" if len(one_way) == len(cut) else "partial", groups, one_way=one_way)
    if are_full_meshes(groups):
        return Shape("partition", groups)

    # A ring or a bridge is one component with missing links. Only isolated nodes may exist beside it.
    *smaller, largest = groups
    if any(len(group) > 1 for group in smaller):
        return Shape("partial", groups)
    isolated = tuple(group[0] for group in smaller)
    neighbours = {node: [other for other in largest if linked(node, other)] for node in largest}

    # A connected graph in which every node has two neighbours is a single cycle.
    if all(len(adjacent) == 2 for adjacent in neighbours.values()):
        return Shape("ring", groups=(_ring_order(largest[0], neighbours),), isolated=isolated)

    # A bridge node reaches all others. Without the bridge nodes, a clean partition must remain.
    bridges = tuple(node for node in largest if len(neighbours[node]) == len(largest) - 1)
    sides = _components([node for node in largest if node not in bridges], linked)
    if bridges and are_full_meshes(sides):
        return Shape("bridge", groups=sides, bridges=bridges, isolated=isolated)
    return Shape("partial", groups)


def sides_of(voters: Sequence[str], agents: Sequence[str], cuts: Collection[Pair]) -> list[list[str]]:
    """Return the sides of a partition, smallest first, or [] if the network has another shape.

    An agent belongs to the only side that it reaches. Agents that reach no replica form one more side.
    """
    shape = shape_of(voters, cuts)
    if shape.kind not in ("connected", "partition") or not cuts:
        return []
    sides: list[list[str]] = [*map(list, shape.groups), []]
    for agent in agents:
        reached = [
            number
            for number, group in enumerate(shape.groups)
            if any((agent, name) not in cuts and (name, agent) not in cuts for name in group)
        ]
        if len(reached) <= 1:
            sides[reached[0] if reached else -1].append(agent)
    sides = sorted(filter(None, sides), key=len)
    return sides if len(sides) > 1 else []


def _ring_order(first: str, neighbours: dict[str, list[str]]) -> Group:
    """Return the nodes of a ring in the order of a walk around it."""
    order = [first]
    while len(order) < len(neighbours):
        order.append(next(node for node in neighbours[order[-1]] if node not in order))
    return tuple(order)


def _components(nodes: Sequence[str], linked: Callable[[str, str], bool]) -> tuple[Group, ...]:
    """Return the connected components, smallest first."""
    groups: list[list[str]] = []
    for node in nodes:
        joined = [group for group in groups if any(linked(node, other) for other in group)]
        groups = [group for group in groups if group not in joined]
        groups.append(sorted([node, *(other for group in joined for other in group)]))
    return tuple(sorted(map(tuple, groups), key=lambda group: (len(group), group)))


def failed_direction(phase: Phase, node: str, other: str = "") -> str:
    """Return ``hear`` if a disconnected node's messages arrive but the responses do not, and otherwise ``reach``.

    The destination is `other`, or a majority if that is "".
    """
    is_delivered = phase.delivers(node, other) if other else phase.delivers_to_majority(node)
    return "hear" if is_delivered else "reach"


def by_failed_direction(nodes: Sequence[str], direction: Callable[[str], str]) -> dict[str, list[str]]:
    """Group nodes by their `failed_direction`."""
    groups: dict[str, list[str]] = {}
    for node in nodes:
        groups.setdefault(direction(node), []).append(node)
    return groups

"""The `sim` backend: the links, processes and machines of a simulated cluster, as the fault engine sees them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import permutations, product

from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import Api, Backend, Emitter
from chaos.faults.selectors import Roles
from chaos.faults.steps import Step
from chaos.simulation.cluster import SimCluster
from chaos.simulation.membership import Membership
from chaos.simulation.net.links import Link
from chaos.simulation.recording import Observer, Recording
from chaos.trace.events import Event
from cluster.faults.effects import LinkEffect, LinkTraffic, NodeEffect, Pair

FOLLOW_INTERVAL_S = 0.001


def sim_backend(cluster: SimCluster, api: Api, trace: Emitter, steps: Sequence[Step] = ()) -> SimBackend:
    """Return the backend for a simulated cluster, with a spare machine for each of the `steps` that adds a replica."""
    added = sum(bool(step.fault and step.definition.effect().joined_as) for step in steps)
    spares = [f"g{number + 1}" for number in range(added)]
    nodes, events = SimNodes(cluster, api, trace, spares), SimEvents(cluster.world.recording)
    return SimBackend("sim", api, SimLinks(cluster, spares), nodes, trace, simulator=nodes, events=events)


class SimBackend(Backend, frozen=True):
    """The backend of a simulated cluster."""

    nodes: SimNodes


class SimEvents:
    """Follow the recording of a simulated run."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording

    async def follow(self, kind: str) -> AsyncGenerator[Event]:
        """Yield the events of a kind that any process traces from now on."""
        seen = {process: len(records) for process, records in self._recording.records_by_process.items()}
        while True:
            await asyncio.sleep(FOLLOW_INTERVAL_S)
            events = []
            for process, records in self._recording.records_by_process.items():
                for number, wall_ns, _, hlc, traced_kind, fields in records[seen.get(process, 0) :]:
                    if traced_kind == kind:
                        events.append(Event(hlc, *process, number, wall_ns / 1e9, kind, fields))
                seen[process] = len(records)
            for event in sorted(events, key=lambda event: event.hlc):
                yield event


class SimLinks:
    """Impair simulated links.

    A fault acts on the packets that travel in one direction. The exception is a cut between replicas: it blocks the
    connections that carry the sender's messages, as the proxy does, so the other replica can still connect and send.
    """

    def __init__(self, cluster: SimCluster, spares: Sequence[str] = ()) -> None:
        self._cluster = cluster
        self._network = cluster.world.network
        replicas = (*cluster.replicas, *spares)  # so that an isolated node is also cut from replicas that join later
        self._matrix = LinkMatrix([*permutations(replicas, 2), *product(cluster.agents, replicas)])
        self._cuts: dict[str, list[tuple[Pair, Link, int]]] = {}
        """For each active cut, its links and the number of segments that each had delivered when it began."""

    async def matrix(self) -> LinkMatrix:
        """Return the cluster's links."""
        return self._matrix

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        """Apply `effect` to the traffic on these links until `heal`."""
        if effect.cut:
            for pair in pairs:
                with_agent = any(name in self._cluster.agents for name in pair)
                link = self._network.link(*pair) if with_agent else self._network.route(*pair)
                link.impair(fault, effect)
                self._cuts.setdefault(fault, []).append((pair, link, link.arrived))
        elif effect.reset:
            both = list(dict.fromkeys([*pairs, *((b, a) for a, b in pairs)]))
            self._network.impair(fault, both, effect)
            self._cluster.reset(both)
        else:
            self._network.impair(fault, pairs, effect)

    async def heal(self, fault: str) -> list[LinkTraffic]:
        """Remove the effect of `fault`. For a cut, return what crossed each link meanwhile."""
        cuts = self._cuts.pop(fault, ())
        traffic = [LinkTraffic(link=pair, crossed=link.arrived - before) for pair, link, before in cuts]
        self._network.heal(fault)
        return traffic


class SimNodes:
    """Implements `Nodes` and `Simulator`."""

    def __init__(self, cluster: SimCluster, api: Api, trace: Emitter, spares: Sequence[str]) -> None:
        self._cluster = cluster
        self._trace = trace
        self._spares = iter(spares)
        self._joined: set[str] = set()
        self.membership = Membership(api, cluster)
        self.replicas, self.agents = cluster.replicas, cluster.agents
        self.clients = tuple(name for name in cluster.world.hosts if name not in (*self.replicas, *self.agents))
        self.leader, self.terms, self.is_contested = cluster.leader, cluster.terms, cluster.is_contested
        self.act, self.reset = cluster.act, cluster.reset
        self.stream, self.transfer = cluster.world.stream, self.membership.transfer

    async def set_effect(self, name: str, effect: NodeEffect) -> None:
        if name in (*self.replicas, *self.agents):
            self._cluster.set_effect(name, effect)
        elif effect.joined_as and name not in self._joined:
            self._joined.add(name)
            self.membership.add(name, learner=effect.joined_as == "learner")
        elif not effect.joined_as and name in self._joined:
            self._joined.remove(name)
            self.membership.remove(name)

    async def known_roles(self, *, refresh_leader: bool) -> Roles:
        """Return the true roles at once. If none of the original replicas leads, the first one stands in."""
        leader = self.leader()
        return Roles(leader if leader in self.replicas else self.replicas[0], self.replicas, self.agents)

    @contextmanager
    def observing_events(self, observe: Observer) -> Iterator[None]:
        observers = self._cluster.world.recording.observers
        observers.append(observe)
        try:
            yield
        finally:
            observers.remove(observe)

    @contextmanager
    def observing_disk(self, machine: str, observe: Callable[[str, str], None]) -> Iterator[None]:
        observers = self._cluster.world.hosts[machine].disks.observers
        observers.append(observe)
        try:
            yield
        finally:
            observers.remove(observe)

    def trace_window(self, window: str, node: str, when: str) -> None:
        self._trace.emit("window", window=window, node=node, when=when)

    def take_spare(self) -> str:
        return next(self._spares)

    def cut_power(self, machine: str) -> bool:
        was_powered = self._cluster.world.hosts[machine].powered
        self._cluster.power_off(machine)
        return was_powered

"""The `sim` backend: the links, processes and machines of a simulated cluster, as a scenario's nemesis sees them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from itertools import permutations, product
from typing import Any

from msgspec.structs import replace

from chaos.backends.links import LinkMatrix, proxy_name
from chaos.backends.protocols import Api, Backend, Emitter
from chaos.faults.registry import Fault
from chaos.sim.cluster import SimCluster
from chaos.sim.injector import Injector, Membership
from chaos.sim.net.links import CUT, MS, Impairment, Link
from chaos.sim.recording import Recording
from chaos.trace.events import Event
from skerry.base.effects import LinkEffect, Pair

FOLLOW_INTERVAL_S = 0.001


def sim_backend(cluster: SimCluster, api: Api, trace: Emitter) -> Backend:
    """Return the backend for a simulated cluster."""
    membership = Membership(api, cluster)
    injector = Injector(cluster, trace, membership)
    links, processes = SimLinks(cluster, trace), SimProcesses(cluster, injector)
    events = SimEvents(cluster.world.recording)
    return Backend("sim", api, links, processes, trace, SimFaults(injector, membership), events=events)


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
    Cuts are traced with traffic counters, like the proxy's, for the ``link-cut-silent`` checker.
    """

    def __init__(self, cluster: SimCluster, trace: Emitter) -> None:
        self._cluster = cluster
        self._network = cluster.world.network
        self._trace = trace
        self._cuts: dict[str, list[tuple[Pair, Link, int]]] = {}
        """For each active cut, its links and the number of segments that each had delivered when it began."""

    async def matrix(self) -> LinkMatrix:
        """Return the cluster's links."""
        replicas = (*self._cluster.replicas, *self._cluster.removable)
        return LinkMatrix([*permutations(replicas, 2), *product(self._cluster.agents, replicas)])

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        """Apply `effect` to the traffic on these links until `heal`."""
        if effect.cut:
            for pair in pairs:
                with_agent = any(name in self._cluster.agents for name in pair)
                link = self._network.link(*pair) if with_agent else self._network.route(*pair)
                link.impair(fault, CUT)
                self._cuts.setdefault(fault, []).append((pair, link, link.arrived))
                self._emit("fault", fault, pair, {"bytes_forwarded": link.arrived})
        elif effect.reset:
            both = list(dict.fromkeys([*pairs, *((b, a) for a, b in pairs)]))
            self._cluster.impair(fault, both, Impairment(refuse=True))
            self._cluster.reset(both)
        else:
            delay_ns, jitter_ns = (effect.latency_ms - effect.jitter_ms) * MS, 2 * effect.jitter_ms * MS
            impairment = Impairment(
                loss=effect.loss, delay_ns=delay_ns, jitter_ns=jitter_ns, bytes_per_s=effect.bytes_per_s
            )
            self._cluster.impair(fault, pairs, impairment)

    async def heal(self, fault: str) -> None:
        """Remove the impairments of `fault`."""
        for pair, link, before in self._cuts.pop(fault, ()):
            counters = {"bytes_forwarded": link.arrived, "bytes_since_fault": link.arrived - before}
            self._emit("heal", fault, pair, counters)
        self._cluster.heal(fault)

    def _emit(self, kind: str, fault: str, pair: Pair, counters: dict[str, int]) -> None:
        to_agent = pair[1] in self._cluster.agents
        proxy, stream = (proxy_name(pair[::-1]), "downstream") if to_agent else (proxy_name(pair), "upstream")
        self._trace.emit(
            kind,
            id=f"{fault}@{proxy_name(pair)}",
            kind="timeout",
            target=proxy,
            args={"timeout": 0, "toxicity": 1.0},
            by={"proxy": proxy, "stream": stream},
            counters=counters,
        )


class SimFaults:
    """Pass a scenario's faults to the injector, and do what the fuzzer's plans and workloads would do for them."""

    def __init__(self, injector: Injector, membership: Membership) -> None:
        self._injector = injector
        self._membership = membership
        self._added = 0
        self._transfers: list[asyncio.Task[None]] = []

    def inject(self, id: str, fault: Fault) -> None:
        """Inject a fault and trace it."""
        if fault.kind == "add-member":
            self._added += 1
            fault = replace(fault, nodes=(f"g{self._added}",))
        elif fault.kind == "interrupt-transfer":
            self._transfers.append(asyncio.create_task(self._membership.transfer(fault.nodes[0])))
        self._injector.inject(id, fault)

    def heal(self, id: str) -> None:
        """Heal a fault and trace that."""
        self._injector.heal(id)


class SimProcesses:
    """Kill, start, pause and resume simulated replicas and agents for the scenario runner."""

    def __init__(self, cluster: SimCluster, injector: Injector) -> None:
        self._injector = injector
        self._cluster = cluster

    async def kill(self, name: str) -> None:
        """Send SIGKILL."""
        self._injector.kill("kill", name)

    async def start(self, name: str) -> None:
        """Start a killed process, unless another fault keeps its machine down."""
        self._injector.release("kill", name)

    async def pause(self, name: str) -> None:
        """Send SIGSTOP."""
        process = self._cluster.process(name)
        if process is not None:
            process.stop()

    async def resume(self, name: str) -> None:
        """Send SIGCONT."""
        process = self._cluster.process(name)
        if process is not None:
            process.resume()

    async def pids(self) -> dict[str, int]:
        """Return the running processes by name, each with the placeholder PID 1."""
        names = (*self._cluster.replicas, *self._cluster.agents)
        found: dict[str, Any] = {name: self._cluster.process(name) for name in names}
        return {name: 1 for name, process in found.items() if process is not None and process.alive}

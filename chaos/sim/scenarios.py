"""The simulator backend for scenario files (``skerry chaos run --backend sim``).

It uses the same runner and verdict as the live backend. The link a→b means the connections that a opens to b, matching
the proxy ``a~b`` of a live cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

from chaos.backends.links import LinkMatrix, Pair, proxy_name
from chaos.backends.protocols import Backend, Emitter
from chaos.errors import SelectorUnresolved
from chaos.faults.links import LinkFault
from chaos.mutations import apply_mutations
from chaos.scenario.results import RunResult
from chaos.scenario.runner import Progress, Run, evaluate_run, no_progress
from chaos.scenario.schema import Scenario
from chaos.sim.cluster import SimApi, SimCluster
from chaos.sim.configs import API_TOKEN, TRACE, api_address
from chaos.sim.logs import quiet_log
from chaos.sim.net.links import CUT, MS, US, Impairment
from chaos.sim.profile import (
    MIB,
    ClockProfile,
    LeaseProfile,
    MachineProfile,
    NodeProfile,
    Profile,
    RaftProfile,
    Range,
    Transport,
)
from chaos.sim.recording import Recording
from chaos.sim.world import ProcessHost, World
from chaos.trace.events import trace_of
from cluster.config.settings import AgentSection, LeaseSection, RaftSection

CLIENT: Final = "client"
Toxic = tuple[str, dict[str, float]]
"""The type and attributes of the equivalent Toxiproxy toxic."""
SETTLE_S: Final = 1.0
"""Extra time after the run for in-flight messages to arrive."""


def run_scenario(
    scenario: Scenario,
    *,
    seed: int | None = None,
    out: Path,
    transport: Transport = "direct",
    say: Progress = no_progress,
) -> RunResult:
    """Run one scenario in a new simulation and check its trace.

    Args:
        scenario: A validated scenario.
        seed: Overrides the scenario's own seed.
        out: The directory for the trace.
        transport: The simulated transport.
        say: Called with each line of progress.
    """
    chosen = scenario.seed if seed is None else seed
    profile = scenario_profile(scenario, chosen, transport)
    breaks = {"breaks": list(scenario.breaks)} if scenario.breaks else {}
    recording = Recording({"seed": chosen, "backend": "sim", "scenario": scenario.name} | breaks)
    latency_ns = (profile.latency_us.low * US, profile.latency_us.high * US)
    runs: list[Run] = []
    with (
        apply_mutations(scenario.breaks),
        quiet_log(),
        World(chosen, transport=transport, latency_ns=latency_ns, recording=recording) as world,
    ):
        client_host = world.host(CLIENT)

        async def main(machine: ProcessHost) -> None:
            tracer = machine.tracer(CLIENT, TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={"role": "client"})
            cluster = SimCluster(world, profile, tracer, scenario.settings)
            async with machine.network.client() as client:
                api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
                backend = Backend("sim", api, SimLinks(cluster, tracer), SimProcesses(cluster), tracer)
                rng = Random(f"scenario:{chosen}")  # noqa: S311  deterministic on purpose
                run = Run(scenario, backend, f"c{tracer.incarnation}", rng, say)
                runs.append(run)
                cluster.start()
                await run.execute()

        process = client_host.spawn("scenario", main)

        async def harness() -> None:
            await process.exited
            await world.loop.sleep_until(world.now_ns + int(SETTLE_S * 1e9))

        world.run(harness())
    recording.write(out)
    return evaluate_run(scenario, trace_of(recording.records_by_process), runs[0], str(out))


def scenario_profile(scenario: Scenario, seed: int, transport: Transport) -> Profile:
    """Return a healthy cluster profile of the scenario's size, with production's default settings."""
    raft, lease, agent = RaftSection(), LeaseSection(), AgentSection()
    shape = scenario.cluster
    exact_clock = ClockProfile(0, 0)
    sync = Range(100, 1_000)
    node = NodeProfile(cpu_millicores=4_000, memory_bytes=4_096 * MIB, labels={}, taints=())
    return Profile(
        seed=seed,
        transport=transport,
        policy="fifo",
        replicas=tuple(MachineProfile(f"n{number + 1}", exact_clock, sync, False) for number in range(shape.replicas)),
        agents=tuple(MachineProfile(f"a{number + 1}", exact_clock, sync, False) for number in range(shape.agents)),
        nodes=(node,) * shape.agents,
        raft=RaftProfile(
            read_lease_ms=raft.read_lease_ms,
            election_timeout_ms=raft.election_timeout_ms,
            snapshot_entries=raft.snapshot_entries,
            snapshot_catchup_entries=raft.snapshot_catchup_entries,
            segment_bytes=1 << 20,
            snapshot_chunk_bytes=raft.snapshot_chunk_bytes,
            max_inflight_messages=raft.max_inflight_messages,
        ),
        lease=LeaseProfile(lease.duration_ms, lease.drift_ppm, lease.fence_margin_ms, agent.heartbeat_ms),
        latency_us=Range(100, 400),
        loss_permille=0,
        safety_ms=0,
    )


class SimLinks:
    """Cut and delay simulated links for the scenario runner.

    Emits the same `fault` and `heal` events and traffic counters as the proxy does.
    """

    def __init__(self, cluster: SimCluster, trace: Emitter) -> None:
        self._network = cluster.world.network
        self._trace = trace
        replicas, agents = cluster.replicas, cluster.agents
        self._matrix = LinkMatrix(
            [(a, b) for a in replicas for b in replicas if a != b] + [(a, b) for a in agents for b in replicas]
        )
        self._active: dict[str, tuple[Toxic, dict[Pair, int]]] = {}
        """For each active fault, its toxic and each link's segment count when it began."""

    async def matrix(self) -> LinkMatrix:
        """Return the cluster's links."""
        return self._matrix

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkFault) -> None:
        """Apply `effect` to the traffic on these links until `heal`."""
        if effect.cut:
            self._impair(fault, pairs, CUT, ("timeout", {"timeout": 0, "toxicity": 1.0}))
            return
        toxic = "latency", {"latency": effect.latency_ms, "jitter": effect.jitter_ms, "toxicity": 1.0}
        impairment = Impairment(
            False, effect.reset, effect.loss, effect.latency_ms * MS, effect.jitter_ms * MS, effect.bytes_per_s
        )
        self._impair(fault, pairs, impairment, toxic)

    async def heal(self, fault: str) -> None:
        """Remove the impairments of `fault`."""
        if fault in self._active:
            toxic, links = self._active.pop(fault)
            for pair, before in links.items():
                now = self._network.route(*pair).arrived
                self._emit("heal", fault, pair, toxic, {"bytes_forwarded": now, "bytes_since_fault": now - before})
        self._network.heal(fault)

    def _impair(self, fault: str, pairs: Sequence[Pair], impairment: Impairment, toxic: Toxic) -> None:
        if not pairs:
            raise SelectorUnresolved(f"fault {fault} affects no link", hint="name two different groups of nodes")
        self._network.impair(fault, pairs, impairment, routes=True)
        links = {pair: self._network.route(*pair).arrived for pair in pairs}
        self._active[fault] = toxic, links
        for pair, before in links.items():
            self._emit("fault", fault, pair, toxic, {"bytes_forwarded": before})

    def _emit(self, kind: str, fault: str, pair: Pair, toxic: Toxic, counters: dict[str, int]) -> None:
        name = proxy_name(pair)
        self._trace.emit(
            kind, id=f"{fault}@{name}", kind=toxic[0], target=name, args=toxic[1],
            by={"proxy": name, "stream": "upstream"}, counters=counters,
        )  # fmt: skip


class SimProcesses:
    """Kill, start, pause and resume simulated replicas and agents for the scenario runner."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    async def kill(self, name: str) -> None:
        """Send SIGKILL."""
        self._cluster.crash(name)

    async def start(self, name: str) -> None:
        """Start a process that is not running."""
        self._cluster.boot(name)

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

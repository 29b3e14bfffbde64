"""Run scenario files in the simulator (``skerry chaos run --backend sim``), with the live runner and verdict."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Final

from msgspec.structs import replace

from chaos.scenario.interruption import Interruption
from chaos.scenario.results import RunResult
from chaos.scenario.runner import Progress, Run, evaluate_run, no_progress
from chaos.scenario.schema import Scenario
from chaos.simulation.backend import sim_backend
from chaos.simulation.cluster import SimApi, SimCluster, UnexpectedExit, describe_error
from chaos.simulation.configs import API_TOKEN, TRACE, api_address
from chaos.simulation.fuzz.oracles.story import Witness
from chaos.simulation.logs import quiet_log
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.net.links import US
from chaos.simulation.profile import (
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
from chaos.simulation.recording import Recording
from chaos.simulation.world import ProcessHost, World
from chaos.trace.reader import read_trace
from chaos.verdict.claims import Claim
from cluster.config.settings import AgentSection, LeaseSection, RaftSection

CLIENT: Final = "client"
SETTLE_S: Final = 1.0
"""Extra time after the run for in-flight messages to arrive."""


def run_scenario(
    scenario: Scenario,
    *,
    seed: int | None = None,
    out: Path,
    evidence: Path | None = None,
    transport: Transport = "direct",
    say: Progress = no_progress,
    interruption: Interruption | None = None,
    witness: Witness | None = None,
) -> RunResult:
    """Run one scenario in a new simulation and check its trace.

    Args:
        scenario: A validated scenario.
        seed: Overrides the scenario's own seed.
        out: The directory for the trace.
        evidence: The directory for the rest of the evidence.
        transport: The simulated transport.
        say: Called with each line of progress.
        interruption: Ends the experiment early.
        witness: Records what really happens, to check the run's story against.
    """
    chosen = scenario.seed if seed is None else seed
    profile = scenario_profile(scenario, chosen, transport)
    breaks = {"breaks": list(scenario.breaks)} if scenario.breaks else {}
    recording = Recording({"seed": chosen, "backend": "sim", "scenario": scenario.name} | breaks)
    latency_ns = (profile.latency_us.low * US, profile.latency_us.high * US)
    runs: list[Run] = []
    unexpected_exits: list[UnexpectedExit] = []
    with (
        apply_mutations(scenario.breaks),
        quiet_log(),
        World(chosen, transport=transport, latency_ns=latency_ns, recording=recording) as world,
    ):
        client_host = world.host(CLIENT)

        async def main(machine: ProcessHost) -> None:
            tracer = machine.tracer(CLIENT, TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={"role": "client"})
            cluster = SimCluster(world, profile, tracer, scenario.settings)
            cluster.unexpected_exits = unexpected_exits
            async with machine.network.client() as client:
                api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
                if witness is not None:
                    witness.watch(cluster, api)
                backend = sim_backend(cluster, api, tracer, scenario.at)
                rng = Random(f"scenario:{chosen}")  # noqa: S311  deterministic on purpose
                run = Run(replace(scenario, seed=chosen), backend, f"c{tracer.incarnation}", rng, say)
                runs.append(run)
                cluster.start()
                await run.execute(interruption)

        process = client_host.spawn("scenario", main)

        async def harness() -> None:
            await process.exited
            await world.loop.sleep_until(world.now_ns + int(SETTLE_S * 1e9))

        world.run(harness())
        crashes = [Claim("no-unexpected-exit", "safety", "violated", str(crash)) for crash in unexpected_exits]
        crashes += [
            Claim("no-uncaught-exception", "safety", "violated", f"{name}: {text}: {describe_error(error)}")
            for _, name, text, error in world.loop.failures
        ]
        runs[0].claims[:0] = crashes  # first, as the likely cause of any other failure
    recording.write(out)
    # The files round the times, and a later judgement has only them.
    return evaluate_run(runs[0], read_trace(out), str(out), evidence)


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

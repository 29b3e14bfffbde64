"""Upgrade simulated replicas: raise the rules between two starts, or start on a release's directories."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from chaos.checkers.runner import check_trace
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.configs import API_TOKEN, DATA, TRACE, api_address
from chaos.simulation.os.disk import FaultyDisk, replace_file
from chaos.simulation.profile import Profile, draw_profile
from chaos.simulation.recording import Recording
from chaos.simulation.world import ProcessHost, World
from chaos.trace.events import Trace, trace_of
from cluster import compatibility
from raft.storage.identity import IDENTITY_NAME, Identity, with_inode, write_identity
from scheduler.state.apply.placement import checks
from testbed.sim.settings import quiet
from tests.support.sim.replicas import NAMES, SimReplicas


def profile_with(agents: int) -> Profile:
    """Return three voters with production leases, small segments, and small parts for the upgraded state."""
    drawn = (draw_profile(seed) for seed in range(100))
    profile = next(one for one in drawn if one.replica_names == NAMES and len(one.agents) >= agents)
    raft = replace(profile.raft, snapshot_entries=50_000, snapshot_catchup_entries=10_000, read_lease_ms=0)
    return replace(
        profile,
        agents=profile.agents[:agents],
        nodes=tuple(replace(node, taints=(), pool="default") for node in profile.nodes[:agents]),
        raft=replace(raft, segment_bytes=1 << 16, snapshot_chunk_bytes=2048),
        lease=replace(profile.lease, duration_ms=10_000, heartbeat_ms=1_000, scaled=False),
        observers=(),
        topology="star",
    )


def leading(leader: str) -> dict[str, Any]:
    """Return the settings with which this replica wins an election if it can."""
    return {f"{name}:raft.election_timeout_ms": 100 if name == leader else 600 for name in NAMES}


def simulate(story: Callable[[SimReplicas], Awaitable[None]], profile: Profile, settings: Mapping[str, Any]) -> Trace:
    """Run a story, which starts the cluster itself, and return the trace. Fail on any unhandled error."""
    recording = Recording({"backend": "sim"})
    with quiet(), World(1, policy="random", transport="direct", recording=recording) as world:

        async def main(machine: ProcessHost) -> None:
            tracer = machine.tracer("client", TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={"role": "client"})
            cluster = SimCluster(world, profile, tracer, settings)
            async with machine.network.client(reuse=False) as client:
                api = SimApi(client, {name: api_address(name) for name in NAMES}, API_TOKEN)
                try:
                    await story(SimReplicas(world, cluster, api))
                finally:
                    assert [str(error) for error in cluster.unexpected_exits] == []

        async def ended() -> None:
            await world.host("desk").spawn("desk", main).exited

        world.run(ended())
        assert world.loop.failures == []
        assert recording.mismatches() == []
        return trace_of(recording.records_by_process)


def violations(trace: Trace) -> dict[str, str]:
    return {verdict.name: verdict.detail for verdict in check_trace(trace).invariants if verdict.ok is False}


def change_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Become a later version, in which apply rejects every placement on a node that already has an attempt."""
    check_node = checks.check_node

    def stricter(store, job, placement):
        is_taken = store.nodes.rows[store.nodes.slot_of[placement.node]]
        return ("node-not-ready", "the node is in use") if is_taken else check_node(store, job, placement)

    monkeypatch.setattr(checks, "check_node", stricter)
    monkeypatch.setattr(compatibility, "RULES", compatibility.RULES + 1)


def copy_directory(source: Path, bed: SimReplicas, name: str) -> None:
    """Put a replica's real directory on its simulated disk."""
    disk = FaultyDisk(bed.world.stream(f"{name}-disk"))
    for file in sorted(source.iterdir()):
        if file.is_file():
            replace_file(disk, file.name, file.read_bytes())
    identity = msgspec.json.decode((source / IDENTITY_NAME).read_bytes(), type=Identity)
    write_identity(disk, with_inode(identity, disk.inode()))
    bed.world.hosts[name].disks._handles[DATA] = disk


async def upgraded(bed: SimReplicas, among: tuple[str, ...] = NAMES) -> None:
    """Wait until these replicas run with a state under the current rules."""

    def is_done() -> bool:
        replicas = bed.cluster.live_replicas()
        return all(name in replicas and replicas[name].state.store.rules == compatibility.RULES for name in among)

    await bed.until(is_done)

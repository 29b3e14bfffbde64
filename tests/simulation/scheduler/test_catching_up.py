"""A replica whose reads time out because it is behind does not mistake that for a lost quorum."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import structlog
from msgspec.structs import replace

from chaos.simulation.net.links import CUT
from chaos.simulation.world import World
from cluster.faults.effects import LinkEffect
from raft.node.state_machine import Snapshotter
from scheduler.provisional.service import QUORUM_TIMEOUT_S
from scheduler.server.server import Replica
from testbed.sim.settings import config_of, quiet
from tests.support.sim.cluster import SimCluster


@pytest.mark.parametrize(("delay_ms", "has_journal"), [(0, False), (150, False), (0, True)])
@pytest.mark.slow_except("150-False", "0-True")
def test_replica_that_receives_a_snapshot_forks_only_once_it_is_cut_off(
    monkeypatch: pytest.MonkeyPatch, delay_ms: int, has_journal: bool
) -> None:
    replicas: dict[str, Replica] = {}

    async def run_replica(host: Any) -> None:
        config = config_of(host.machine.name)
        config = replace(config, raft=replace(config.raft, snapshot_entries=16, snapshot_catchup_entries=0))
        replica = replicas[host.machine.name] = Replica(config, structlog.get_logger(), host=host)
        await replica.run()

    monkeypatch.setattr("tests.support.sim.cluster._replica", run_replica)
    write_chunk = Mock()  # the transfer never ends
    monkeypatch.setattr(Snapshotter, "write_chunk", write_chunk)
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=0)
        for number in range(20):  # n3's own snapshot then has available jobs, so it watches the quorum
            cluster.submit(f"early{number}", "/bin/true", replicas=0, consistency="available")
        world.run_for(1)
        if has_journal:
            cluster.isolate("n3")
            cluster.until(lambda: replicas["n3"].sessions.fork_service.is_active, 5 * QUORUM_TIMEOUT_S)
            with monkeypatch.context() as patch:
                patch.setattr("tests.support.sim.cluster.REPLICAS", ("n3",))
                cluster.submit("provisional", "/bin/true", replicas=0, consistency="available")
        cluster.replicas["n3"].crash()
        cluster.heal()
        world.run_for(5)
        for number in range(90):
            cluster.submit(f"late{number}", "/bin/true", replicas=0)
        links = [("n3", "n1"), ("n3", "n2"), ("n1", "n3"), ("n2", "n3")]
        world.network.impair("far", links, LinkEffect(latency_ms=delay_ms))
        world.hosts["n3"].spawn("replica", run_replica)
        world.run_for(QUORUM_TIMEOUT_S / 2)
        for _ in range(40):
            assert not replicas["n3"].sessions.fork_service.is_active
            world.run_for(QUORUM_TIMEOUT_S / 4)
        assert write_chunk.called
        assert (replicas["n3"].sessions.fork_service.fork is not None) == has_journal

        world.network.impair("one-way", [("n3", "n1"), ("n3", "n2")], CUT)
        cluster.until(lambda: replicas["n3"].sessions.fork_service.is_active, 5 * QUORUM_TIMEOUT_S)

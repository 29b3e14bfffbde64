"""A restarted replica replays only a short log, with the default limits on entries and bytes."""

from __future__ import annotations

from typing import Any

import pytest
import structlog

from chaos.simulation.world import World
from scheduler.replication import snapshot_policy
from scheduler.server.server import Replica
from testbed.sim.settings import config_of, quiet
from tests.support.sim.cluster import SimCluster


def test_replica_starts_from_a_recent_snapshot_and_gets_the_rest_from_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    replicas: dict[str, Replica] = {}
    started_at: dict[str, int] = {}

    async def run_replica(host: Any) -> None:
        name = host.machine.name
        replicas[name] = Replica(config_of(name), structlog.get_logger(), host=host)
        started_at[name] = replicas[name].state.index
        await replicas[name].run()

    monkeypatch.setattr("tests.support.sim.cluster._replica", run_replica)
    monkeypatch.setattr(snapshot_policy, "REPLAY_NS_PER_ENTRY", snapshot_policy.REPLAY_NS_MIN // 10)
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=0)
        for number in range(30):
            cluster.submit(f"early{number}", "/bin/true", replicas=0)
        world.run_for(1)
        crashed_at = replicas["n3"].state.index
        cluster.replicas["n3"].crash()
        world.run_for(2)
        for number in range(30):
            cluster.submit(f"late{number}", "/bin/true", replicas=0)
        world.hosts["n3"].spawn("replica", run_replica)
        cluster.until(lambda: len(replicas["n3"].state.store.jobs) == 60, 10)

        assert crashed_at - started_at["n3"] <= 10
        assert replicas["n3"].replication.driver.counters.installed == 0

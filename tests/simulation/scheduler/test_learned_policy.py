"""A learned policy on production replicas and agents in virtual time."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from chaos.simulation.world import World
from scheduler.model.features.learning import POLICY_FORMAT
from testbed.sim.settings import quiet
from tests.support.models import always
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import sim_run

ROUNDS = {
    "strategies": ["balance", "consolidate"], "automatic": False, "window_seconds": 2, "min_age_seconds": 0,
    "cooldown_seconds": 1,
}  # fmt: skip


@pytest.fixture
def world() -> Iterator[World]:
    with quiet(), World(1) as running:
        yield running
        assert not running.loop.failures


def outcome_becomes(world: World, cluster: SimCluster, text: str) -> Any:
    for _ in range(30):
        world.run_for(1)
        decisions = cluster.call("GET", "/v1/scheduler")["learned"]["decisions"]
        if any(text in decision["outcome"] for decision in decisions):
            return decisions
    raise AssertionError(decisions)


def test_policy_moves_only_when_active_allowed_and_measured(world: World) -> None:
    cluster = SimCluster(world, nodes=2)

    def nodes_in_use() -> int:
        return len({node for _, _, node in cluster.running()})

    cluster.until(lambda: world.run_for(1) or cluster.call("GET", "/v1/pools/default")["nodes"] == 2)
    resources = {"requests": {"cpu": "100m", "memory": "64Mi"}}
    cluster.submit("web", *sim_run("forever", 0, "obeys", "alone", "lean", "quiet"), replicas=2, resources=resources)
    cluster.until(lambda: nodes_in_use() == 2)
    file = POLICY_FORMAT.encode(always("scale"))  # the API takes it as it is, with its format number
    cluster.post("/v1/scheduler/policy", model=msgspec.json.decode(file))
    outcome_becomes(world, cluster, "not allowed: consolidate is not enabled")
    cluster.post("/v1/pools/default", rebalance=ROUNDS)
    outcome_becomes(world, cluster, "would move 1")
    world.run_for(3)
    assert nodes_in_use() == 2

    cluster.post("/v1/scheduler/policy/mode", mode="active")
    outcome_becomes(world, cluster, "1 idle node(s) can be powered off")
    assert nodes_in_use() == 1
    assert "(learned policy)" in str(cluster.call("GET", "/v1/pools/default")["last_round"])

    for node in ("a1", "a2"):
        cluster.isolate(node)
    assert outcome_becomes(world, cluster, "paused")[0]["action"] is None

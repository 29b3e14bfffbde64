"""The leader's load scores reach every replica's planner, and expire when the leader is cut off."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.simulation.world import World
from scheduler.fsm import FSM
from scheduler.server import server
from testbed.sim.settings import REPLICAS, quiet
from tests.support.sim.cluster import SimCluster


def test_every_replica_has_the_scores_until_they_are_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    states: list[FSM] = []

    def remember(*arguments: Any) -> FSM:
        states.append(FSM(*arguments))
        return states[-1]

    def nodes_with_scores() -> list[list[str]]:
        return [sorted(state.load_scores.get("default", ())) for state in states]

    monkeypatch.setattr(server, "FSM", remember)
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=2)
        cluster.until(lambda: world.run_for(1) or cluster.call("GET", "/v1/pools/default")["nodes"] == 2)
        cluster.post("/v1/pools/default", rebalance={"score_load": True, "window_seconds": 2})
        cluster.until(lambda: nodes_with_scores() == [["a1", "a2"]] * len(REPLICAS))
        for replica in REPLICAS:
            cluster.isolate(replica)
        cluster.until(lambda: not any(nodes_with_scores()))
        assert not world.loop.failures

"""An upgrade in the middle of a fuzzer's workloads and faults breaks no invariant, and surprises no oracle."""

from __future__ import annotations

from random import Random

import pytest

from chaos.simulation.cluster import SimCluster
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from cluster import compatibility
from scheduler.replication.state_machine import RaftStateMachine
from tests.support.budget import sample


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", sample(range(900, 1_000), in_ci=[900, 901, 902]))
def test_seed_with_an_upgrade_is_clean(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, start, load, installed = Random(seed), SimCluster.start, RaftStateMachine._load_upgraded, []

    def upgrade(cluster: SimCluster) -> None:
        running = list(cluster.live_replicas())
        for name in running:
            cluster.crash(name)
        monkeypatch.setattr(compatibility, "RULES", compatibility.RULES + 1)
        for name in running:
            cluster.world.loop.call_later(rng.uniform(0.01, 0.3), cluster._restart, name)

    def start_and_upgrade(cluster: SimCluster) -> None:
        start(cluster)
        cluster.world.loop.call_later(rng.uniform(3, 12), upgrade, cluster)

    def count_and_load(machine: RaftStateMachine, snapshot):
        installed.append(snapshot.index)
        return load(machine, snapshot)

    monkeypatch.setattr(SimCluster, "start", start_and_upgrade)
    monkeypatch.setattr(RaftStateMachine, "_load_upgraded", count_and_load)
    with runner() as run:
        assert run(draw_plan(seed), False).failures == ()
    assert installed

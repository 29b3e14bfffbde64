"""Readiness and `maxSurge` in rollouts, drains and disruption budgets."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.mutations import apply_mutations
from scheduler.model.types import ResolvedJob
from tests.support.budget import seeds
from tests.support.scheduler.rollouts import WEB, RolloutWorld, web
from tests.support.scheduler.scheduler_world import STOPPED
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.traced_world import TracedWorld

NEVER_READY = "never"


def surging(version: str, replicas: int = 1, **update: Any) -> ResolvedJob:
    return web(version, replicas, **{"unavailable_max": 0, "surge_max": 1, "ready_ms": 0} | update)


class Probed(RolloutWorld, TracedWorld):
    """Workloads start unready and pass their probes one round later."""

    def __init__(self, spec: ResolvedJob, **options: Any) -> None:
        super().__init__("a1", "a2", **options)
        self.submit(spec)
        self.settle(seconds=4)

    def nodes_act(self, *, broken: str = "") -> None:
        self.schedule()
        for node in self.state.store.nodes.names:
            assigned, stops = self.state.desired_for(node)
            for stop in stops:
                self.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
            for one in assigned:
                ready = self.state_of(one.allocation) == "running" and one.workload.task.env["V"] != NEVER_READY
                self.report(one.allocation, "running", ready=ready)

    def shown(self) -> Any:
        return job_detail(self.state, WEB)

    def watch(self, seconds: int = 20) -> tuple[int, int]:
        """Run for a while. Return the fewest ready allocations and the most live ones."""
        ready, live = [], []
        for _ in range(seconds):
            self.evaluate()
            ready.append(self.shown().counts.ready)
            self.schedule()
            live.append(self.state.store.jobs.by_id[WEB].live)
            self.nodes_act()
            self.now_ms += 1_000
        return min(ready), max(live)


@pytest.mark.parametrize(("replicas", "surge", "unavailable"), [(1, 1, 0), (4, 1, 0), (5, 2, 1), (3, 9, 0), (3, 0, 1)])
def test_update_uses_its_limits_and_leaves_no_surge(replicas: int, surge: int, unavailable: int) -> None:
    cluster = Probed(surging("1", replicas))
    cluster.submit(surging("2", replicas, surge_max=surge, unavailable_max=unavailable))
    assert cluster.watch() == (replicas - unavailable, replicas + min(surge, replicas))
    assert cluster.versions() == {f"{WEB}.{n}": "2" for n in range(replicas)}
    assert len(cluster.shown().allocations) == replicas
    assert not cluster.state.store.jobs.rolling


def test_single_replica_with_a_budget_survives_a_drain() -> None:
    cluster = Probed(replace(surging("1"), available_min=1))
    node = cluster.formatted(f"{WEB}.0").node
    cluster.cordon(node, "draining")
    assert cluster.watch() == (1, 2)
    (allocation,) = cluster.shown().allocations
    assert allocation.node != node


def test_revision_that_is_never_ready_is_rolled_back_without_touching_the_old_one() -> None:
    cluster = Probed(surging("1", 2))
    before = cluster.shown().allocations
    cluster.submit(surging(NEVER_READY, 2, deadline_ms=5_000, auto_rollback=True))
    assert cluster.watch() == (2, 3)
    assert cluster.shown().version == 3
    assert cluster.shown().allocations == [replace(allocation, version=3, revision=3) for allocation in before]


def test_surge_ends_once_the_canary_is_ready() -> None:
    cluster = Probed(surging("1", 3))
    cluster.submit(surging("2", 3, surge_max=2, canary=1))
    assert cluster.watch() == (3, 4)
    assert (cluster.rollout().phase, list(cluster.versions().values())) == ("canary", ["2", "1", "1"])


def test_update_waits_if_the_surge_does_not_fit() -> None:
    cluster = Probed(surging("1", 2), cpu=surging("1").cpu_millicores)
    cluster.submit(surging("2", 2))
    assert cluster.watch() == (2, 2)
    assert cluster.shown().counts.waiting == 1


def test_unready_allocation_uses_up_the_disruption_budget() -> None:
    cluster = Probed(replace(surging("1", 3), available_min=2))
    assert cluster.shown().disruption_budget.allowed == 1
    cluster.report(f"{WEB}.0", "running", ready=False)
    assert cluster.shown().disruption_budget.allowed == 0


@pytest.mark.parametrize("seed", seeds(8, in_ci=2))
def test_no_surge_is_left_after_any_sequence_of_changes(seed: int) -> None:
    rng, cluster = Random(seed), Probed(surging("1", 3))
    for _ in range(8):
        version, replicas = rng.choice(("1", "2", NEVER_READY)), rng.randint(0, 4)
        surge = rng.randint(0, 2)
        cluster.submit(surging(version, replicas, surge_max=surge, unavailable_max=int(not surge)))
        cluster.cordon("a1", rng.choice(("ready", "draining")))
        cluster.watch(rng.randint(1, 4))
        if rng.random() < 0.2:
            cluster.stop()
            cluster.restart()
    cluster.submit(surging("1", 2))
    cluster.watch(12)
    assert cluster.versions() == {f"{WEB}.0": "1", f"{WEB}.1": "1"}
    assert not cluster.state.store.jobs.rolling
    assert cluster.finding("surge-limits").ok


@pytest.mark.parametrize(
    ("mutation", "checker", "drain"),
    [
        ("probes-ignored", "rollout-limits", False),
        ("probes-ignored", "surge-limits", True),
        ("surge-unlimited", "surge-limits", False),
    ],
)
def test_checkers_catch_broken_limits(mutation: str, checker: str, drain: bool) -> None:
    for mutations in ([], [mutation]):
        with apply_mutations(mutations):
            cluster = Probed(surging("1", 3))
            cluster.cordon("a1", "draining") if drain else cluster.submit(surging("2", 3))
            cluster.watch(12)
        assert cluster.finding(checker).ok is (not mutations)


def test_progress_counts_a_ready_surge_allocation() -> None:
    cluster = Probed(surging("1"))
    cluster.submit(surging("2"))
    for _ in range(10):
        cluster.settle(seconds=1)
        assert cluster.state.rollout(WEB, cluster.now_ms).ready == 1

"""Retries avoid broken nodes, and gangs stay all-or-nothing after losing a member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from chaos.simulation.mutations import MUTATIONS, resolve_target
from scheduler.explain.placement import why_not_placed
from scheduler.fsm import FSM
from scheduler.model.batch import BatchRules
from scheduler.model.responses.allocations import Allocation
from scheduler.model.types import (
    Exit,
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    RestartPolicy,
)
from scheduler.planner.planner import Planner
from scheduler.state.apply.placement.reservation import reservation_due
from scheduler.state.tables.allocations import FAILURE_TTL_MS
from scheduler.state.views import instruction_for
from tests.support.scheduler.scheduler_world import BAD, STOPPED, job
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.traced_world import TracedWorld

APART = PlacementRules(
    pod_affinity=PodAffinityRules(
        required_anti=(PodAffinityTerm("skerry/node", LabelSelector({"skerry/job": "gang"})),)
    )
)


class Cluster(TracedWorld):
    """One-CPU nodes with a planner, agents and the leader's periodic pass, stepped a second at a time."""

    def __init__(self, nodes: int, fails: Callable[[Allocation], bool] = lambda _: False) -> None:
        super().__init__()
        for number in range(nodes):
            self.register(f"a{number + 1}", cpu=1000, gpus=Gpus(1, "t4"))
        self.fails = fails
        self.planner = Planner(self.state)

    def allocations(self, state: str, name: str = "") -> list[Allocation]:
        jobs = [job_detail(self.state, job.id) for job in self.state.store.jobs if job.name.startswith(name)]
        return [item for job in jobs for item in job.allocations if item.state == state]

    def run(self, seconds: int) -> None:
        """Jobs named short* finish within three seconds.  One stopping allocation exits per second."""
        for _ in range(seconds):
            self.now_ms += 1000
            for item in self.allocations("stopping")[:1]:
                self.ends(item.id, STOPPED)
            for item in self.allocations("running", "short") if self.now_ms % 3000 == 0 else ():
                self.ends(item.id)
            if self.now_ms % 5000 == 0 and (command := reservation_due(self.state.store, self.now_ms)):
                self.apply(command)
            while placements := self.planner.plan(self.now_ms).placements:
                assert self.plan(*placements).refused == ()
                for item in self.allocations("placed"):
                    self.ends(item.id, BAD) if self.fails(item) else self.runs(item.id)

    def restart(self) -> None:
        old, self.state = self.state, FSM()
        self.state.restore(old.index, old.term, old.freeze().chunks())
        self.planner = Planner(self.state)


def on_a1(item: Allocation) -> bool:
    return item.node == "a1"


@pytest.mark.parametrize("changes", [{"kind": "batch"}, {"ports": (80,)}, {"gang": True}, {"rules": APART}])
def test_retry_leaves_its_node_after_a_crash_loop(changes: dict[str, Any]) -> None:
    cluster = Cluster(2, on_a1)
    cluster.submit(job("other", cpu_millicores=400, node_selector=(("skerry/node", "a2"),)))
    cluster.run(1)
    cluster.submit(job("web", **changes))
    cluster.run(10)
    assert [(item.node, item.attempt) for item in cluster.allocations("running", "web")] == [("a2", 4)]
    assert cluster.state.suspect_nodes() == []


@pytest.mark.parametrize(("reason", "in_place"), [("exited", True), ("oom", True), ("node-fault", False)])
@pytest.mark.parametrize("kind", ["service", "batch"])
def test_restart_is_in_place_although_another_node_scores_higher(kind: str, reason: str, in_place: bool) -> None:
    cluster = Cluster(2)
    cluster.submit(job("web", kind=kind))
    cluster.run(1)
    node = cluster.formatted("default/web.0").node
    cluster.submit(job("other", cpu_millicores=400, node_selector=(("skerry/node", node),)))
    for _ in range(2 if in_place else 1):
        before = cluster.formatted("default/web.0")
        cluster.ends(before.id, Exit(1, None, reason, True))
        cluster.run(3)
        after, store = cluster.formatted(before.id), cluster.state.store
        assert (after.state, after.node == node) == ("running", in_place)
        assignment = instruction_for(store, store.find(after.id, after.epoch))
        assert assignment.restarts_epoch == (before.epoch if in_place else 0)


def test_retry_returns_to_its_node_if_no_other_will_have_capacity() -> None:
    cluster = Cluster(2, lambda item: on_a1(item) and item.attempt < 4)
    cluster.submit(job("other", cpu_millicores=1000, node_selector=(("skerry/node", "a2"),)))
    cluster.run(1)
    cluster.submit(job("short", kind="batch"))
    cluster.run(15)
    assert cluster.state.job_state("default/short") == "complete"


@pytest.mark.parametrize(("jobs", "replicas"), [(1, 24), (24, 1)])
@pytest.mark.slow_except("1-24")
def test_broken_node_does_not_use_up_retries_and_recovers_in_time(jobs: int, replicas: int) -> None:
    cluster = Cluster(3, on_a1)
    for number in range(jobs):
        per_index = {"restart_policy": RestartPolicy.NEVER, "batch": BatchRules(backoff_limit_per_index=2)}
        retries = per_index if replicas > 1 else {"backoff_limit": 2}
        cluster.submit(job(f"short{number}", kind="batch", replicas=replicas, cpu_millicores=500, **retries))
    cluster.run(8)
    assert any("failing on a1" in why_not_placed(cluster.state, job.id, 0) for job in cluster.state.store.jobs)
    cluster.run(30)
    assert len(cluster.allocations("complete")) == 24
    cluster.restart()
    assert cluster.state.suspect_nodes() == ["a1"]
    cluster.fails = lambda _: False
    cluster.submit(job("early", replicas=3))
    cluster.run(1)
    assert not any(map(on_a1, cluster.allocations("running")))
    cluster.now_ms += FAILURE_TTL_MS
    cluster.run(5)
    assert cluster.state.suspect_nodes() == []
    cluster.submit(job("late"))
    cluster.run(1)
    assert on_a1(cluster.formatted("default/late.0"))


def test_job_that_fails_everywhere_fails_and_blames_no_node() -> None:
    cluster = Cluster(3, lambda _: True)
    cluster.submit(job("short", kind="batch", replicas=12, backoff_limit=2))
    cluster.run(10)
    assert (cluster.state.job_state("default/short"), cluster.state.suspect_nodes()) == ("failed", [])


def running_gang(nodes: int = 3, **changes: Any) -> Cluster:
    cluster = Cluster(nodes)
    cluster.submit(job("gang", **{"kind": "batch", "gang": True, "replicas": 3, "cpu_millicores": 1000, **changes}))
    cluster.run(1)
    return cluster


@pytest.mark.parametrize(
    "need", [{"cpu_millicores": 1000}, {"ports": (80,)}, {"gpu_thousandths": 1000}, {"rules": APART}]
)
@pytest.mark.slow_except("need0", "need3")
def test_gang_member_keeps_its_capacity_through_long_backoffs(need: dict[str, Any]) -> None:
    cluster = running_gang(**{"cpu_millicores": 100, **need})
    cluster.submit(job("filler", **need))
    cluster.fails = lambda item: "gang" in item.id and item.attempt < 6
    cluster.ends("default/gang.0", BAD)
    cluster.restart()
    assert "held for default/gang.0" in why_not_placed(cluster.state, "default/filler", cluster.now_ms)
    cluster.run(35)
    assert [item.attempt for item in cluster.allocations("running")] == [6, 1, 1]


def test_stale_plan_does_not_release_held_capacity() -> None:
    cluster = running_gang()
    cluster.submit(job("filler", cpu_millicores=1000))
    node = cluster.formatted("default/gang.0").node
    cluster.ends("default/gang.0", BAD)
    cluster.ends("default/gang.1", BAD)
    assert cluster.plan(cluster.at("default/gang.0", node)).refused
    assert cluster.plan(cluster.at("default/filler.0", node)).refused
    cluster.run(2)
    assert len(cluster.allocations("running", "gang")) == 3


@pytest.mark.parametrize(("kind", "keeps_s"), [("service", 5), ("batch", 60)])
def test_preempted_gang_is_requeued_and_returns_together(kind: str, keeps_s: int) -> None:
    cluster = running_gang(backoff_limit=0)
    cluster.submit(job("urgent", kind=kind, cpu_millicores=1000, priority=9))
    cluster.run(keeps_s)
    assert len(cluster.allocations("running", "gang")) == 2
    cluster.run(10)
    assert cluster.allocations("running", "gang") == []
    assert all(len(reserved.holds) == 3 for reserved in cluster.state.store.holds.reservations())
    cluster.stop("urgent")
    cluster.run(2)
    assert len(cluster.allocations("running", "gang")) == 3


@pytest.mark.parametrize("policy", ["replace", "stop"])
@pytest.mark.parametrize(("nodes", "running"), [(3, 0), (4, 3)])
def test_gang_replaces_a_member_on_a_lost_node_or_is_requeued(nodes: int, running: int, policy: str) -> None:
    cluster = running_gang(nodes, on_disconnect=policy)
    cluster.lose(cluster.formatted("default/gang.0").node)
    cluster.run(15)
    assert len(cluster.allocations("running")) == running
    assert cluster.formatted("default/gang.1").attempt == 1


def test_gang_keeps_its_disruption_budget_and_reserves_no_node_that_it_fills() -> None:
    cluster = running_gang(available_min=2)
    cluster.submit(job("urgent", cpu_millicores=1000, priority=9))
    cluster.run(70)
    assert len(cluster.allocations("running", "gang")) == 2
    assert cluster.state.store.holds.reservations() == []


def test_incomplete_gang_that_its_budget_protects_releases_held_capacity() -> None:
    cluster = running_gang(available_min=1, on_disconnect="stop")
    cluster.submit(job("filler", cpu_millicores=1000))
    lost = cluster.formatted("default/gang.1").node
    cluster.ends("default/gang.0", BAD)
    cluster.lose(lost)
    cluster.run(70)
    assert [item.id for item in cluster.allocations("running")] == ["default/gang.2", "default/filler.0"]


@pytest.mark.parametrize("changes", [{"backoff_limit": 0}, {"restart_policy": RestartPolicy.NEVER}])
def test_gang_fails_as_a_whole_when_a_member_fails_permanently(changes: dict[str, Any]) -> None:
    cluster = running_gang(**changes)
    cluster.ends("default/gang.0", BAD)
    cluster.run(8)
    cluster.restart()
    cluster.run(1)
    assert (cluster.state.job_state("default/gang"), cluster.allocations("running")) == ("failed", [])
    cluster.submit(job("gang", kind="batch", gang=True, replicas=2, cpu_millicores=1000, **changes))
    cluster.run(1)
    assert len(cluster.allocations("running")) == 2


@pytest.mark.parametrize("mutated", [False, True])
def test_checker_finds_a_requeued_gang_that_restarts_piecemeal(mutated: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if mutated:
        mutation = MUTATIONS["gang-restarts-piecemeal"]
        monkeypatch.setattr(*resolve_target(mutation), mutation.replacement)
    cluster = running_gang(on_disconnect="stop")
    cluster.lose("a1")
    cluster.run(9)
    assert len(cluster.allocations("stopping")) == 2
    cluster.register("a4", cpu=1000)
    cluster.run(3)
    cluster.stop("gang")
    assert cluster.finding("gang-atomicity").ok is not mutated

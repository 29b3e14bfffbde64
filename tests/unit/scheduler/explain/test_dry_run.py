"""``job plan`` predicts what a submission does, without changing the state."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.explain.dry_run import dry_run
from scheduler.model import commands
from scheduler.model.responses.plan import JobPlan
from scheduler.state.snapshot import FrozenState
from tests.support.api_calls import as_json
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.rollouts import WEB, RolloutWorld, deployed, web
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail


def plan(cluster: RolloutWorld, spec: Any) -> JobPlan:
    digest = cluster.state.digest()
    told = dry_run(
        cluster.state, cluster.state.freeze(), commands.SubmitJob(spec, "plan", -1, cluster.now_ms), reveal=True
    )
    assert cluster.state.digest() == digest, "a plan changes nothing"
    return told


def where(cluster: RolloutWorld) -> dict[str, str]:
    allocations = job_detail(cluster.state, WEB).allocations
    return {allocation.id: allocation.node for allocation in allocations if allocation.state == "running"}


@pytest.mark.parametrize("replicas", [2, 4, 7])
def test_rollout_matches_the_dry_run(replicas: int) -> None:
    cluster = deployed()
    told = plan(cluster, web("2", replicas))
    cluster.submit(web("2", replicas))
    cluster.settle(seconds=80)
    assert {placement.allocation: placement.node for placement in told.places} == where(cluster)
    assert [stop.allocation for stop in told.stops] == [f"{WEB}.{n}" for n in range(4)]
    assert (told.outcome, told.version, told.waiting) == ("replaced", 2, 0)
    assert {"field": "env.V", "before": "1", "after": "2"} in as_json(told.changes)


def test_scaling_lists_only_added_and_removed_allocations() -> None:
    cluster = deployed()
    more, fewer = plan(cluster, web("1", 6)), plan(cluster, web("1", 3))
    assert ([placement.allocation for placement in more.places], more.stops) == ([f"{WEB}.4", f"{WEB}.5"], [])
    assert ([stop.allocation for stop in fewer.stops], fewer.places) == ([f"{WEB}.3"], [])


def test_preemption_victims_are_listed() -> None:
    cluster = deployed()
    size = {"node_selector": (("skerry/node", "a1"),), "priority": 9}
    urgent = job("urgent", cpu_millicores=cluster.free("a1")[0] + 1, **size)
    told = plan(cluster, urgent)
    assert told.waiting == 0
    assert as_json(told.places) == [{"allocation": "default/urgent.0", "node": "a1"}]
    cluster.submit(urgent)
    (made,) = make_plan(cluster.state, cluster.now_ms).placements
    assert as_json(told.stops) == [{"allocation": name, "node": "a1"} for name, _ in made.victims or ()] != []


def test_pending_allocations_are_reported_with_a_reason() -> None:
    cluster = deployed()
    told = plan(cluster, web("1", 200))
    assert told.waiting > 0
    assert "cpu" in told.reason


def test_infeasible_job_is_rejected_like_a_real_submission() -> None:
    told = plan(deployed(), replace(web("2"), cpu_millicores=10**6))
    assert (told.code, told.outcome) == ("never-fits", "")
    assert "fail cpu" in told.reason
    assert "request at most" in told.hint


def test_dry_run_terminates_with_a_lost_node() -> None:
    cluster = deployed()
    cluster.lose("a1")
    told = plan(cluster, web("2"))
    assert told.steps < 10


def test_dry_run_follows_a_surge_to_its_end() -> None:
    told = plan(deployed(2), web("2", 2, unavailable_max=0, surge_max=1))
    assert [placement.allocation for placement in told.places] == [f"{WEB}.0", f"{WEB}.1"]
    assert told.waiting == 0


def test_dry_run_of_a_huge_job_is_bounded_and_decodes_no_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.explain.dry_run.REPORTS_MAX", 300)
    monkeypatch.delattr(FrozenState, "chunks")
    world = SchedulerWorld("a1", cpu=1 << 30, memory=1 << 50, pids=1 << 30)
    frozen, command = world.state.freeze(), commands.SubmitJob(job(replicas=100_000), "plan", -1, world.now_ms)
    bounded, late = dry_run(world.state, frozen, command), dry_run(world.state, frozen, command, is_late=lambda: True)
    assert (bounded.truncated, late.truncated) == (True, True)
    assert 0 < len(late.places) < 300 <= len(bounded.places) < 600
    assert not dry_run(world.state, frozen, commands.SubmitJob(job(replicas=3), "plan", -1, world.now_ms)).truncated
    with pytest.raises(ZeroDivisionError):
        dry_run(world.state, frozen, command, checkpoint=lambda: 1 / 0)

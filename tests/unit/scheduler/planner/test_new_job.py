"""A small new job is planned before it is committed, and placed by the entry that creates it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.model import commands
from scheduler.model.commands import Placement, Plan, SubmitJob
from scheduler.model.types import (
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    ResolvedJob,
    SpreadConstraint,
)
from scheduler.planner.inflight import AttemptKey
from scheduler.planner.new_job import ALLOCATIONS_MAX, WORKLOAD_RULES_MAX
from scheduler.planner.planner import Planner
from scheduler.state.results import PlannedJobResult, decode_result, encode_result
from scheduler.state.views import traceparent_of
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

APART = PodAffinityTerm("zone", LabelSelector({"skerry/job": "web"}))


class Bench:
    """A world of nodes with 1,000 millicores, a planner and its placements in flight."""

    def __init__(self, *nodes: str) -> None:
        self.world = SchedulerWorld(*nodes, cpu=1000)
        self.planner = Planner(self.world.state)
        self.in_flight: dict[AttemptKey, Placement] = {}

    def plan(self, spec: ResolvedJob, **options: Any) -> tuple[Placement, ...]:
        placements = self.planner.plan_new_job(spec, self.world.now_ms, in_flight=self.in_flight, **options).placements
        self.in_flight |= {(placement.allocation, placement.attempt): placement for placement in placements}
        return placements

    def command(self, spec: ResolvedJob, **options: Any) -> SubmitJob:
        plan = Plan(self.plan(spec, **options), "n1", "test", self.world.now_ms, self.world.state.store.shards.epoch)
        return SubmitJob(spec, "planned", -1, self.world.now_ms, "trace", plan)


def test_one_entry_creates_and_places_the_job() -> None:
    bench = Bench("a1", "a2")
    result = bench.world.apply(bench.command(job(replicas=2)))
    assert result.plan.placed == (("default/web.0", 1, result.index), ("default/web.1", 1, result.index))
    assert [kind for kind, _ in result.changes if kind in ("job", "place")] == ["job", "place", "place"]
    assert decode_result(encode_result(result)) == replace(result, changes=())
    store = bench.world.state.store
    assert not store.jobs.pending
    assert traceparent_of(store, store.find("default/web.0", result.index)) == "trace"


def test_placement_that_no_longer_fits_stays_pending() -> None:
    bench = Bench("a1")
    command = bench.command(job(replicas=2, cpu_millicores=400))
    bench.world.submit(job("other", cpu_millicores=400))
    bench.world.schedule()
    result = bench.world.apply(command)
    assert (len(result.plan.placed), len(result.plan.refused)) == (1, 1)
    assert list(bench.world.state.store.jobs.pending) == ["default/web"]


@pytest.mark.parametrize(
    ("request_id", "expected_version"), [("planned", -1), ("other", -1), ("other", 0)], ids=["retry", "same", "refused"]
)
def test_submission_that_does_not_create_the_job_places_nothing(request_id: str, expected_version: int) -> None:
    bench = Bench("a1")
    command = replace(bench.command(job()), expected_version=expected_version)
    bench.world.submit(job(), request=request_id)
    result = bench.world.apply(command)
    assert not isinstance(result, PlannedJobResult)
    assert result.repeated == (request_id == "planned"), "the plan is not part of the request's digest"
    assert list(bench.world.state.store.jobs.pending) == ["default/web"]


@pytest.mark.parametrize("rebuilds", [False, True])
def test_capacity_is_assumed_until_the_submission_is_abandoned(rebuilds: bool) -> None:
    bench = Bench("a1")
    assert bench.plan(job(cpu_millicores=600))
    assert not bench.plan(job(cpu_millicores=100)), "the same job is in flight"
    if rebuilds:
        bench.world.register("small", cpu=100)
    bench.world.submit(job("low", cpu_millicores=600, priority=-1))
    assert not bench.plan(job("other", cpu_millicores=600))
    assert not bench.planner.plan(bench.world.now_ms, in_flight=bench.in_flight).placements
    bench.in_flight.clear()
    assert bench.planner.plan(bench.world.now_ms).placements
    assert not bench.planner.tracker.new_jobs


def test_applied_placement_is_not_counted_twice() -> None:
    bench = Bench("a1")
    bench.world.apply(bench.command(job(cpu_millicores=500)))
    assert bench.plan(job("other", cpu_millicores=500))


@pytest.mark.parametrize(("priority", "overtakes"), [(-1, False), (0, False), (1, True)])
def test_only_a_higher_priority_overtakes_a_queued_job(priority: int, overtakes: bool) -> None:
    bench = Bench("a1")
    bench.world.submit(job("queued"))
    assert bool(bench.plan(job(priority=priority))) == overtakes


def test_unschedulable_job_is_overtaken_only_until_it_may_fit() -> None:
    bench = Bench("a1")
    bench.world.submit(job("large", cpu_millicores=2000))
    assert not bench.planner.plan(bench.world.now_ms).placements
    assert bench.plan(job("first"))
    assert bench.plan(job("second"))
    bench.world.register("a2", cpu=2000)
    assert not bench.plan(job("third"))


def test_job_that_needs_preemption_is_left_to_the_queue() -> None:
    bench, urgent = Bench("a1"), job("urgent", cpu_millicores=1000, priority=10)
    bench.world.submit(job(cpu_millicores=1000))
    bench.world.schedule()
    assert not bench.plan(urgent)
    bench.world.submit(urgent)
    (nomination,) = bench.planner.plan(bench.world.now_ms).placements
    assert nomination.victims
    bench.world.plan(nomination)
    bench.world.register("a2")
    assert [placement.node for placement in bench.plan(job("other", priority=20))] == ["a2"]


@pytest.mark.parametrize(
    "fields",
    [
        {"replicas": ALLOCATIONS_MAX + 1},
        {"gang": True},
        {"kind": "system"},
        {"depends_on": ("default/db",)},
        {"estimate_ms": 1000, "deadline_after_ms": 60_000},
        {"rules": PlacementRules(pod_affinity=PodAffinityRules(required_anti=(APART,) * (WORKLOAD_RULES_MAX + 1)))},
        {
            "rules": PlacementRules(
                spread=(SpreadConstraint(max_skew=1, topology_key="zone", when_unsatisfiable="ScheduleAnyway"),)
            )
        },
    ],
)
def test_special_job_is_left_to_the_queue(fields: dict[str, Any]) -> None:
    assert not Bench("a1").plan(job(**fields))


def test_job_favours_its_owners_shard_whichever_replica_plans_it() -> None:
    bench = Bench(*[f"a{number}" for number in range(30)])
    bench.world.apply(commands.SetOwners(1, ("n1", "n2", "n3"), "n1", "", 0))
    shards = bench.world.state.store.shards
    for number in range(12):
        (placement,) = bench.plan(job(f"j{number}", cpu_millicores=10), owner="n1")
        assert shards.owner(placement.node) == shards.owner(f"default/j{number}")


@pytest.mark.parametrize(
    "fields",
    [{"gpu_thousandths": 1000}, {"gpu_thousandths": 300}, {"gang": True}, {"ports": (80,)}, {"cpu_millicores": 3000}],
    ids=str,
)
def test_plan_in_flight_does_not_disturb_another_job_of_the_same_name(fields: dict[str, Any]) -> None:
    bench = Bench("a1")
    loser = replace(bench.command(job()), expected_version=0)
    bench.world.register("a2", cpu=8000, gpus=Gpus(count=2))
    bench.world.register("a3")
    assert bench.plan(job("other"))
    bench.world.submit(job(replicas=2, **fields))
    bench.world.plan(*bench.planner.plan(bench.world.now_ms, in_flight=bench.in_flight).placements)
    assert bench.world.apply(loser).code == "version-conflict"
    bench.in_flight.clear()
    bench.world.plan(*bench.planner.plan(bench.world.now_ms).placements)
    assert not bench.world.state.store.jobs.pending

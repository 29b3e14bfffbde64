"""Unschedulable jobs are blocked, and retried when the cluster changes."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Any, cast
from unittest.mock import patch

import pytest

from cluster.constant_functions import always_zero
from scheduler.controllers import worker as placing_module
from scheduler.controllers.worker import SchedulingService
from scheduler.engine.selection import NodePicker
from scheduler.model import commands
from scheduler.model.types import Gpus, LabelSelector, PlacementRules, PodAffinityRules, PodAffinityTerm, ResolvedJob
from scheduler.planner import planner as drafting
from scheduler.planner.blocked import LONG_QUEUE_JOBS, BlockedEvals
from scheduler.planner.planner import Planner
from tests.support.scheduler.scheduler_world import BAD, GIB, SchedulerWorld, job

APART = PlacementRules(
    pod_affinity=PodAffinityRules(required_anti=(PodAffinityTerm("zone", LabelSelector({"skerry/job": "web"})),))
)


@pytest.fixture(params=[1, LONG_QUEUE_JOBS], ids=["parked", "queued"])
def any_length(request: pytest.FixtureRequest) -> Iterator[None]:
    with patch("scheduler.planner.blocked.LONG_QUEUE_JOBS", request.param):
        yield


class Queue:
    """A world and a planner that keeps its caches."""

    def __init__(self, *jobs: ResolvedJob, cpu: int = 1000) -> None:
        self.world = SchedulerWorld("a1", cpu=cpu)
        self.world.apply(commands.SetNodeLabels("a1", {"zone": "a"}, (), 1))
        for spec in jobs:
            self.world.submit(spec)
        self.planner = Planner(self.world.state)

    def rest(self, **options: Any) -> list[str]:
        """Place all allocations that fit, and return their jobs."""
        placed = list[str]()
        for _ in range(1000):
            made = self.planner.plan(self.world.now_ms, limit=20, **options)
            if made.placements:
                self.world.plan(*made.placements)
            elif not made.more:
                return placed
            placed += [placement.allocation.partition("/")[2].partition(".")[0] for placement in made.placements]
        raise AssertionError("it never comes to rest")


def large(name: str, **fields: object) -> ResolvedJob:
    """Return a job that does not fit on a node of 1,000 millicores."""
    return job(name, cpu_millicores=3000, **fields)


@pytest.mark.usefixtures("any_length")
def test_new_node_unblocks_all_jobs() -> None:
    queue = Queue(large("x"), large("y", memory_bytes=GIB))
    assert queue.rest() == []
    queue.world.register("b1", cpu=8000)
    assert sorted(queue.rest()) == ["x", "y"]


@pytest.mark.usefixtures("any_length")
def test_later_job_is_retried_when_the_first_still_does_not_fit() -> None:
    queue = Queue(job("old", cpu_millicores=900))
    assert queue.rest() == ["old"]
    many = [large(f"x{number}") for number in range(20)]
    for spec in (*many, job("y", cpu_millicores=500), job("z", cpu_millicores=400)):
        queue.world.submit(spec)
    assert queue.rest() == []
    queue.world.stop("old")
    queue.world.ends("default/old.0")
    assert sorted(queue.rest()) == ["y", "z"]


@pytest.mark.usefixtures("any_length")
def test_gang_does_not_represent_other_jobs() -> None:
    queue = Queue(
        job("many", replicas=9, cpu_millicores=400, gang=True), job("few", replicas=2, cpu_millicores=400, gang=True)
    )
    assert queue.rest() == ["few", "few"]


@pytest.mark.usefixtures("any_length")
def test_anti_affine_job_does_not_represent_other_jobs() -> None:
    queue = Queue(job("web"))
    assert queue.rest() == ["web"]
    for spec in (job("x", rules=APART), job("y", rules=APART), job("z")):
        queue.world.submit(spec)
    assert queue.rest() == ["z"]


@pytest.mark.usefixtures("any_length")
def test_freed_gpu_unblocks_jobs() -> None:
    """An in-flight placement is abandoned, which frees a GPU but no other resource."""
    queue = Queue()
    queue.world.register("a1", gpus=Gpus(1, "m"))
    for name in ("x", "y", "z"):
        queue.world.submit(job(name, cpu_millicores=0, memory_bytes=0, pids=0, gpu_thousandths=1000))
    (first,) = queue.planner.plan(queue.world.now_ms).placements
    flying = {(first.allocation, first.attempt): first}
    while queue.planner.plan(queue.world.now_ms, in_flight=flying).more:
        pass
    assert len(queue.rest()) == 1


@pytest.mark.usefixtures("any_length")
def test_larger_quota_unblocks_jobs() -> None:
    queue = Queue()
    queue.world.apply(commands.SetNamespace("default", {"cpu": 100}, (), 0, queue.world.now_ms))
    for name in ("x", "y", "z"):
        queue.world.submit(job(name))
    assert len(queue.rest()) == 1
    queue.world.apply(commands.SetNamespace("default", {"cpu": 300}, (), 0, queue.world.now_ms))
    assert len(queue.rest()) == 2


@pytest.mark.usefixtures("any_length")
def test_jobs_are_requeued_when_ownership_changes() -> None:
    queue = Queue(job("x"), job("y"), job("z"))
    ours = ["default/x"]
    assert queue.rest(is_local=ours.__contains__, ownership=1) == ["x"]
    ours += ["default/y", "default/z"]
    assert sorted(queue.rest(is_local=ours.__contains__, ownership=2)) == ["y", "z"]


@pytest.mark.usefixtures("any_length")
def test_updated_job_is_requeued() -> None:
    queue = Queue(large("x"), large("y"), large("z"))
    assert queue.rest() == []
    queue.world.submit(job("y"))
    assert queue.rest() == ["y"]


def test_blocked_jobs_do_not_slow_down_others() -> None:
    """Regression: every pass used to scan the whole queue."""
    queue = Queue(*(large(f"x{number}") for number in range(3 * LONG_QUEUE_JOBS)), cpu=2000)
    assert queue.rest() == []
    queue.world.submit(job("small"))
    with patch.object(
        queue.world.state.store.jobs.queue, "next_job", wraps=queue.world.state.store.jobs.queue.next_job
    ) as turns:
        assert queue.rest() == ["small"]
    assert turns.call_count < 10


@pytest.mark.parametrize("count", [100, 2 * LONG_QUEUE_JOBS])
def test_equivalent_jobs_are_tried_as_one(count: int) -> None:
    """When there is capacity for one job, the planner places it without evaluating all the others."""
    queue = Queue(*(job(f"x{number}", cpu_millicores=1000) for number in range(count)))
    with (
        patch("scheduler.planner.repack.NODES_MAX", 0),
        patch.object(drafting, NodePicker.__name__, wraps=NodePicker) as tried,
    ):
        (placed,) = queue.rest()
        queue.world.stop(placed)
        queue.world.ends(f"default/{placed}.0")
        assert len(queue.rest()) == 1
    assert tried.call_count < 20


@pytest.mark.usefixtures("any_length")
def test_failed_gang_attempts_do_not_unblock_each_other() -> None:
    """Regression: each gang briefly held GPUs and released them, which requeued the other gang forever."""
    queue = Queue(*(job(name, replicas=6, gpu_thousandths=1000, gang=True) for name in ("x", "y")), cpu=4000)
    queue.world.register("a1", gpus=Gpus(2, "m"))
    queue.world.register("b1", gpus=Gpus(2, "m"))
    assert queue.rest() == []


@pytest.mark.usefixtures("any_length")
def test_changed_gang_is_requeued() -> None:
    queue = Queue(*(large(name, replicas=2, gang=True) for name in ("x", "y")))
    assert queue.rest() == []
    queue.world.submit(job("y", replicas=2, gang=True))
    assert queue.rest() == ["y", "y"]


def test_blocked_jobs_are_not_scanned_without_a_relevant_change() -> None:
    """There may be tens of thousands of distinct blocked jobs, and the planner runs after every applied entry."""
    world, looked = SchedulerWorld(), 0
    blocked = BlockedEvals(world.state, lambda _: "now", lambda record: record.number)

    class Kinds(OrderedDict[Any, Any]):
        def items(self) -> Any:
            nonlocal looked
            for pair in super().items():
                looked += 1
                yield pair

    blocked._by_cause["full"].parked = Kinds()
    with patch("scheduler.planner.blocked.LONG_QUEUE_JOBS", 0):
        for number in range(100):
            world.submit(job(f"x{number}"))
            blocked.block(world.state.store.jobs.by_id[f"default/x{number}"], "full")
        blocked.unpark()
    assert not world.state.store.jobs.queue
    assert looked == 1


def test_long_queue_skips_the_ownership_check_per_entry() -> None:
    world, none = SchedulerWorld("a1"), cast(Any, None)
    placing = SchedulingService(
        node="n1",
        consensus=none,
        proposer=none,
        state=world.state,
        presence=none,
        now_s=lambda: 0.0,
        wall_ms=always_zero,
        log=none,
    )
    world.submit(job("x"))
    world.submit(job("y"))
    with (
        patch.object(placing_module, "LONG_QUEUE_JOBS", 1),
        patch.object(placing, "is_responsible", side_effect=AssertionError),
    ):
        placing.applied(world.state.index)


def test_blocked_job_is_not_retried_per_placement_when_other_jobs_have_affinity() -> None:
    world = SchedulerWorld("a1")
    planner = Planner(world.state)

    def placed() -> list[str]:
        placements = planner.plan(world.now_ms).placements
        if placements:
            world.plan(*placements)
        return [placement.allocation for placement in placements]

    world.submit(job("web", cpu_millicores=3000, rules=APART))
    assert placed() == ["default/web.0"]
    world.submit(job("large", cpu_millicores=2000))
    assert placed() == []
    world.submit(job("small"))
    with patch.object(drafting, NodePicker.__name__, wraps=NodePicker) as tried:
        assert (placed(), placed()) == (["default/small.0"], [])
    assert [call.args[1] for call in tried.call_args_list] == ["default/small"]
    world.stop("web")
    world.ends("default/web.0", BAD)
    assert placed() == ["default/large.0"]


@pytest.mark.parametrize("rules", [PlacementRules(), APART], ids=["plain", "ruled"])
def test_blocked_job_is_requeued_when_a_lower_priority_replaces_an_equal_one(rules: PlacementRules) -> None:
    world = SchedulerWorld("a1", cpu=100)
    planner = Planner(world.state)
    world.submit(job("equal", kind="batch", priority=5))
    world.schedule()
    world.submit(job("low"))
    world.submit(job(priority=5, rules=rules))
    assert not planner.plan(world.now_ms).placements
    world.ends("default/equal.0")
    index = world.plan(world.at("default/low.0", "a1")).index  # another replica was faster
    assert [placement.victims for placement in planner.plan(world.now_ms).placements] == [(("default/low.0", index),)]

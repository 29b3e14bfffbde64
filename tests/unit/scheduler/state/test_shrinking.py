"""Which allocations a service keeps when it shrinks, and how it behaves with gaps in its indexes."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import ScaleJob
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs import shrinking
from tests.support.budget import seeds
from tests.support.scheduler.forks import ForkedWorld, available
from tests.support.scheduler.rollouts import WEB, RolloutWorld, deployed, web
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.traced_world import TracedWorld

OWN_VOLUME = {"volumes": [{"name": "data", "local": {"name": "data", "per_allocation": True}}]}


def scale(world: SchedulerWorld, replicas: int) -> None:
    assert world.apply(ScaleJob("default", "web", replicas, f"scale-{world.state.index}", world.now_ms)).ok


def assigned(world: SchedulerWorld) -> list[int]:
    """Return the indexes that the nodes are told to run."""
    told = (one for node in world.state.store.nodes.names for one in world.state.desired_for(node)[0])
    return sorted(int(one.allocation.rpartition(".")[2]) for one in told)


def fail_probes(world: SchedulerWorld, *indexes: int) -> None:
    for index in indexes:
        world.report(f"{WEB}.{index}", "running", ready=False)


def with_gaps(**update: Any) -> RolloutWorld:
    """Return a service with the indexes 1 and 3."""
    world = deployed(4, **update)
    fail_probes(world, 0, 2)
    scale(world, 2)
    world.settle(seconds=2)
    return world


def with_own_volumes(spec: ResolvedJob) -> ResolvedJob:
    volumes = resolve_object({"name": "web", "command": ["/bin/true"], **OWN_VOLUME}).workload.task.volumes
    return replace(spec, workload=replace(spec.workload, task=replace(spec.workload.task, volumes=volumes)))


def test_healthy_service_keeps_its_lowest_indexes() -> None:
    world = deployed(4)
    scale(world, 2)
    assert assigned(world) == [0, 1]


def test_ready_copies_keep_running_and_the_others_are_forgotten() -> None:
    world = with_gaps()
    world.restart()
    shown = job_detail(world.state, WEB)
    assert [(one.id, one.attempt) for one in shown.allocations] == [(f"{WEB}.1", 1), (f"{WEB}.3", 1)]
    assert (shown.state, shown.replicas, shown.counts.ready, shown.counts.waiting) == ("running", 2, 2, 0)
    assert shown.gaps == (0, 2)


def test_copies_are_given_up_from_the_worst_to_the_best() -> None:
    world = RolloutWorld("a1", "draining", "lost")
    world.submit(web("1", 7))
    nodes = {1: "a1", 2: "a1", 3: "lost", 4: "a1", 5: "draining", 6: "a1"}
    world.plan(*(world.at(f"{WEB}.{index}", node) for index, node in nodes.items()))
    for index in (3, 5, 6):
        world.runs(f"{WEB}.{index}")
    world.now_ms += 10_000
    world.crashes(f"{WEB}.1")
    world.runs(f"{WEB}.4")
    world.lose("lost")
    world.cordon("draining", "draining")
    # Pending, crashed, starting, last known, ready for a moment, ready on a draining node, ready.
    for count in range(6, 0, -1):
        scale(world, count)
        assert job_detail(world.state, WEB).gaps == tuple(range(7 - count))


def stalled() -> RolloutWorld:
    """Return a service of three replicas whose first runs a broken release."""
    world = deployed(3, deadline_ms=5_000)
    world.submit(web("bad", 3, deadline_ms=5_000))
    world.settle(broken="bad", seconds=10)
    assert world.rollout().phase == "stalled"
    return world


@pytest.mark.parametrize("replicas", [1, 2])
def test_stalled_rollout_keeps_its_good_copies(replicas: int) -> None:
    world = stalled()
    world.submit(web("bad", replicas, deadline_ms=5_000))
    for _ in range(20):
        world.settle(broken="bad", seconds=1)
        assert list(world.versions().values()).count("1") == replicas


def test_fix_with_fewer_replicas_rolls_out_over_the_good_copies() -> None:
    world = stalled()
    world.submit(web("fix", 2))
    assert world.versions()[f"{WEB}.2"] == "1"
    world.settle(seconds=30)
    assert world.versions() == {f"{WEB}.1": "fix", f"{WEB}.2": "fix"}


def test_gap_that_is_filled_in_a_stalled_rollout_runs_the_stable_revision() -> None:
    world = stalled()
    for replicas in (2, 3):
        world.submit(web("bad", replicas, deadline_ms=5_000))
        world.settle(broken="bad", seconds=10)
    assert [world.versions().get(f"{WEB}.{index}") for index in range(3)] == ["1"] * 3


def test_old_revision_is_preferred_to_an_unpromoted_canary() -> None:
    world = deployed(3)
    world.submit(web("2", 3, canary=1))
    world.settle(seconds=10)
    world.submit(web("2", 2, canary=1))
    assert world.versions() == {f"{WEB}.1": "1", f"{WEB}.2": "1"}


@pytest.mark.parametrize(("bound", "gaps"), [(3, (0, 1)), (2, ())])
def test_ready_surge_copy_becomes_a_replica_within_the_bound(
    bound: int, gaps: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shrinking, "REPLICAS_MAX", bound)
    limits = {"surge_max": 1, "unavailable_max": 0}
    world = deployed(2, **limits)
    world.submit(web("2", 2, **limits))
    world.nodes_act()
    fail_probes(world, 0, 1)
    scale(world, 1)
    assert job_detail(world.state, WEB).gaps == gaps


@pytest.mark.parametrize(("replicas", "indexes"), [(3, [0, 1, 3]), (5, [0, 1, 2, 3, 4])])
def test_scaling_up_fills_the_gaps_first(replicas: int, indexes: list[int]) -> None:
    world = with_gaps()
    scale(world, replicas)
    world.nodes_act()
    assert assigned(world) == indexes


@pytest.mark.parametrize("limits", [{}, {"surge_max": 1, "unavailable_max": 0}])
def test_service_with_gaps_is_updated_and_drained(limits: dict[str, int]) -> None:
    world = with_gaps(**limits)
    world.submit(web("2", 2, **limits))
    world.settle(seconds=30)
    world.cordon(node := world.formatted(f"{WEB}.3").node, "draining")
    world.settle(seconds=30)
    assert world.versions() == {f"{WEB}.1": "2", f"{WEB}.3": "2"}
    assert world.rollout().phase == "done"
    assert not world.state.desired_for(node)[0]


def test_stopped_job_starts_again_without_gaps() -> None:
    world = with_gaps()
    world.stop()
    world.submit(web("1", 2))
    world.settle(seconds=3)
    assert assigned(world) == [0, 1]


def test_gaps_count_towards_the_limit_of_replicas() -> None:
    assert with_gaps().state.store.usage.of("default")["replicas"] == 4


@pytest.mark.parametrize(
    "spec", [with_own_volumes(web("1", 2)), replace(web("1", 2), kubernetes_kind="StatefulSet")], ids=["volume", "set"]
)
def test_job_whose_indexes_matter_loses_the_highest(spec: ResolvedJob) -> None:
    world = RolloutWorld("a1")
    world.submit(spec)
    world.settle(seconds=8)
    fail_probes(world, 0)
    scale(world, 1)
    assert assigned(world) == [0]


@pytest.mark.parametrize(
    "spec",
    [with_own_volumes(web("1", 2)), replace(web("1", 2), ordered=True), replace(web("1", 2), gang=True)],
    ids=["volume", "ordered", "gang"],
)
def test_indexes_cannot_begin_to_matter_until_the_gaps_are_filled(spec: ResolvedJob) -> None:
    world = with_gaps()
    refused = world.submit(spec)
    assert (refused.code, assigned(world)) == ("bad-job-change", [1, 3])
    assert "skerry job scale default/web 4" in refused.hint
    scale(world, 4)
    world.settle(seconds=8)
    assert world.submit(spec).ok
    world.settle(seconds=30)
    assert assigned(world) == [0, 1]


def test_merge_keeps_the_copy_that_the_fork_kept() -> None:
    world = RolloutWorld("a1")
    world.submit(available(replicas=3))
    world.settle(seconds=2)
    side = ForkedWorld(world, 1, "a1")
    fail_probes(side, 0, 1)  # the committed state never learns of this
    scale(side, 1)
    for index in (0, 1):
        side.report(f"{WEB}.{index}", "exited", STOPPED)
    scale(side, 2)
    side.start(f"{WEB}.0")
    side.merge()
    assert assigned(world) == assigned(side) == [0, 2]


class Traced(RolloutWorld, TracedWorld):
    pass


@pytest.mark.parametrize("seed", seeds(12, in_ci=4))
@pytest.mark.slow_except("[01]")
def test_any_sequence_of_changes_ends_with_the_right_count(seed: int) -> None:
    rng, world = Random(seed), Traced("a1", "a2")
    limits = {"ready_ms": 0, "surge_max": seed % 2, "unavailable_max": 1 - seed % 2}
    for _ in range(12):
        replicas = rng.choice((0, 1, 2, 3, 6, 40))
        world.submit(web(rng.choice("112"), replicas, **limits))
        world.settle(seconds=rng.randint(0, 2))
        running = [one.id for one in job_detail(world.state, WEB).allocations if one.state == "running"]
        for allocation in rng.sample(running, len(running) // 2):
            world.crashes(allocation)
        world.restart()
    world.submit(web("3", 2, **limits))
    world.settle(seconds=20)
    shown = job_detail(world.state, WEB)
    assert list(world.versions().values()) == ["3", "3"]
    assert (len(shown.allocations), shown.counts.ready, world.rollout().phase) == (2, 2, "done")
    for checker in ("surge-limits", "rollout-limits"):
        assert world.finding(checker).ok is not False

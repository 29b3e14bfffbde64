"""Planning: fairness between jobs, limits, in-flight placements and blocked jobs."""

from __future__ import annotations

import collections

from scheduler.engine.inputs import PREFERENCE_WEIGHT
from scheduler.engine.profiles import BUILT_IN
from scheduler.engine.scores import AMOUNT_MAX, FIT_THRESHOLD, UNIT, free_of
from scheduler.model.commands import Placement
from scheduler.model.types import Gpus
from scheduler.planner.planner import Planner
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, pending


def nodes_of(world: SchedulerWorld, name: str = "web") -> list[str]:
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return [item.node for item in shown.allocations]


def test_replicas_spread_over_equal_nodes() -> None:
    world = SchedulerWorld("a1", "a2", "a3", "a4")
    world.submit(job(replicas=8))
    world.schedule()
    assert sorted(collections.Counter(nodes_of(world)).values()) == [2, 2, 2, 2]


def test_replicas_with_tiny_requests_spread_too() -> None:
    world = SchedulerWorld("a1", "a2", "a3")
    world.register("big", cpu=400_000, memory=1 << 42)
    world.submit(job(replicas=4, cpu_millicores=1, memory_bytes=1))
    world.schedule()
    assert len(set(nodes_of(world))) == 4


def test_the_emptier_node_is_preferred() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job("heavy", cpu_millicores=3000))
    world.schedule()
    world.submit(job("light"))
    world.schedule()
    assert nodes_of(world, "light") != nodes_of(world, "heavy")


def test_different_jobs_break_ties_between_nodes_differently() -> None:
    first = set()
    for number in range(20):
        world = SchedulerWorld("a1", "a2", "a3")
        world.submit(job(f"j{number}"))
        world.schedule()
        first.update(nodes_of(world, f"j{number}"))
    assert first == {"a1", "a2", "a3"}


def test_every_replica_makes_the_same_plan() -> None:
    worlds = [SchedulerWorld("a1", "a2", "a3"), SchedulerWorld("a1", "a2", "a3")]
    for world in worlds:
        world.submit(job(replicas=20))
        world.submit(job("api", replicas=7, cpu_millicores=333))
    drafts = [make_plan(world.state, world.now_ms) for world in worlds]
    assert drafts[0] == drafts[1]
    assert len(drafts[0].placements) == 27


def test_plan_never_exceeds_capacity() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job(replicas=30))
    made = make_plan(world.state, world.now_ms)
    assert len(made.placements) == 20
    assert made.blocked == ("default/web",)
    assert world.plan(*made.placements).refused == ()


def test_a_large_job_does_not_keep_a_small_one_waiting() -> None:
    world = SchedulerWorld("a1", "a2", cpu=10**6, pids=10**6, memory=1 << 42)
    world.submit(job("large", replicas=10_000))
    world.submit(job("small", replicas=2))
    made = make_plan(world.state, world.now_ms, limit=64)
    assert 32 + 2 < len(made.placements) <= 64
    assert made.more
    assert [item.allocation for item in made.placements if "small" in item.allocation] == [
        "default/small.0",
        "default/small.1",
    ]
    assert len(pending(world.state, world.now_ms, limit=40)) == 40


def test_a_job_that_fits_nowhere_does_not_block_the_next() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("huge", cpu_millicores=10**6, replicas=3))
    world.submit(job("small"))
    made = make_plan(world.state, world.now_ms)
    assert [item.allocation for item in made.placements] == ["default/small.0"]
    assert made.blocked == ("default/huge",)
    assert not made.more


def test_nodes_without_a_session_get_nothing() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=3))
    made = make_plan(world.state, world.now_ms, absent=["a2", "never-heard-of"])
    assert {item.node for item in made.placements} == {"a1"}
    assert make_plan(world.state, world.now_ms, absent=["a1", "a2"]).blocked == ("default/web",)


def test_in_flight_placements_are_not_repeated_and_hold_capacity() -> None:
    world = SchedulerWorld("a1", "a2", cpu=200)
    world.submit(job(replicas=5, ports=()))
    first = make_plan(world.state, world.now_ms, limit=2)
    second = make_plan(world.state, world.now_ms, in_flight=first.placements)
    names = [item.allocation for item in first.placements + second.placements]
    assert sorted(names) == [f"default/web.{n}" for n in range(4)]
    assert world.plan(*first.placements).refused == ()
    assert world.plan(*second.placements).refused == ()


def test_in_flight_placements_that_no_longer_apply_are_ignored() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    first = make_plan(world.state, world.now_ms)
    world.plan(*first.placements)
    world.submit(job("api"))
    assert len(make_plan(world.state, world.now_ms, in_flight=first.placements).placements) == 1


def test_skipping_an_attempt_does_not_skip_its_successors() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    skip = frozenset({("default/web.0", 1)})
    assert [item.allocation for item in make_plan(world.state, world.now_ms, skip=skip).placements] == ["default/web.1"]
    world.schedule()
    world.ends("default/web.0", BAD)
    world.now_ms += 60_000
    assert [item.attempt for item in make_plan(world.state, world.now_ms, skip=skip).placements] == [2]


def test_back_off_delays_placement() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.ends("default/web.0", BAD)
    assert make_plan(world.state, world.now_ms + 999).placements == ()
    assert len(make_plan(world.state, world.now_ms + 1000).placements) == 1


def test_without_nodes_everything_is_blocked() -> None:
    world = SchedulerWorld()
    world.submit(job())
    assert make_plan(world.state, world.now_ms).blocked == ("default/web",)


def test_scores_and_amounts_do_not_overflow() -> None:
    for profile in BUILT_IN.values():
        assert UNIT * (sum(profile.weights.values()) + max(profile.local_bonus, 4 * PREFERENCE_WEIGHT)) < -FIT_THRESHOLD
    assert AMOUNT_MAX * UNIT < 1 << 63
    world = SchedulerWorld()
    world.register("vast", cpu=1 << 60, memory=1 << 60)
    world.submit(job())
    world.schedule()
    assert nodes_of(world) == ["vast"]
    assert free_of((1 << 60, 1 << 60), (1, 1)) > (0, 0)


def test_jobs_waiting_for_the_first_node_are_evaluated_once() -> None:
    """Regression: each pass evaluated the same jobs and requested another pass, until a node registered."""
    world = SchedulerWorld()
    for number in range(40):
        world.submit(job(f"j{number}"))
    planner = Planner(world.state)
    drafts = [planner.plan(world.now_ms, limit=64) for _ in range(20)]
    assert [drafted.more for drafted in drafts][-2:] == [False, False]


def test_failed_gang_attempt_does_not_wake_gpu_jobs() -> None:
    """Regression: two gangs requeued each other in a busy loop."""
    world = SchedulerWorld()
    for node in ("a1", "b1"):
        world.register(node, gpus=Gpus(2, "m"))
    for name in ("x", "y", "z"):
        world.submit(job(name, replicas=6, gpu_thousandths=1000, gang=True))
    planner = Planner(world.state)
    drafts = [planner.plan(world.now_ms, limit=4) for _ in range(20)]
    assert [drafted.more for drafted in drafts][-2:] == [False, False]


def test_unschedulable_jobs_are_cheap_when_nothing_can_be_preempted() -> None:
    world = SchedulerWorld("a1")
    for number in range(60):
        world.submit(job(f"j{number}", cpu_millicores=4000 + number, priority=number))
    world.submit(job("other", cpu_millicores=4000, priority=99))
    assert len(world.schedule().placed) == 1
    made = make_plan(world.state, world.now_ms)
    assert (len(made.blocked), made.more) == (60, False)


def test_abandoned_placement_wakes_jobs_that_need_its_gpu() -> None:
    """Abandoning this placement frees no resource other than the GPU."""
    world = SchedulerWorld()
    world.register("a1", gpus=Gpus(1, "m"))
    world.submit(job(replicas=2, cpu_millicores=0, memory_bytes=0, pids=0, gpu_thousandths=1000))
    planner = Planner(world.state)
    assert [len(planner.plan(world.now_ms).placements) for _ in range(2)] == [1, 1]


def test_lower_priority_in_flight_is_preempted_once_it_is_placed() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("low", cpu_millicores=1000))
    planner = Planner(world.state)
    (low,) = planner.plan(world.now_ms).placements
    world.submit(job("high", cpu_millicores=1000, priority=9))
    assert planner.plan(world.now_ms, in_flight=flying(low)).placements == ()
    world.plan(low)
    (high,) = planner.plan(world.now_ms).placements
    assert high.victims == (("default/low.0", world.state.index),)


def test_preemption_may_free_a_port_that_an_in_flight_placement_needs() -> None:
    world = SchedulerWorld("a1")
    for name in ("web", "api"):
        world.submit(job(name, ports=(80,)))
    planner, web = Planner(world.state), world.at("default/web.0", "a1")
    world.plan(world.at("default/api.0", "a1", victims=()))
    assert planner.plan(world.now_ms, in_flight=flying(web)).placements != ()
    world.stop("api")
    assert [made.allocation for made in planner.plan(world.now_ms).placements] == ["default/web.0"]


def test_in_flight_placement_that_changes_node_is_assumed_on_the_new_one() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("web", cpu_millicores=1000))
    planner = Planner(world.state)
    (web,) = planner.plan(world.now_ms).placements
    (other,) = {"a1", "a2"} - {web.node}
    world.submit(job("api", cpu_millicores=1000))
    (api,) = planner.plan(world.now_ms, in_flight=flying(world.at("default/web.0", other))).placements
    assert api.node == web.node


def flying(placement: Placement) -> dict[tuple[str, int], Placement]:
    return {(placement.allocation, placement.attempt): placement}


def test_retiring_placements_and_building_rows_use_up_the_cycle_budget() -> None:
    world = SchedulerWorld(*(f"n{number}" for number in range(1_100)))
    planner = Planner(world.state)
    world.submit(job(replicas=300))

    def drafted(limit: int = 20) -> tuple[Placement, ...]:
        return planner.plan(world.now_ms, limit=limit).placements

    first, second = drafted(), drafted()
    assert 0 < len(first) < len(second)
    world.plan(*drafted(limit=60))
    assert 0 < len(drafted()) < len(second)

"""Compare plans for small clusters with the optimum found by exhaustive search."""

from __future__ import annotations

from random import Random

from scheduler.model.types import LabelSelector, PlacementRules, PodAffinityRules, PodAffinityTerm
from scheduler.planner.repack import WAITED_MS
from tests.support.budget import SOAK
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import GIB, SchedulerWorld, job

WORLDS = 1_000 if SOAK else 100
WORTH = {0: 1, 5: 2, 10: 4}
"""Of one allocation, by priority."""
Task = tuple[int, int, int]
"""(worth, cores, GiB)."""


def optimum(nodes: list[tuple[int, int]], tasks: list[Task]) -> int:
    """Return the value of the optimal placement, by branch and bound."""
    order = sorted(tasks, key=lambda task: (-task[0], task[1] / 8 + task[2] / 16))
    rest = [sum(task[0] for task in order[first:]) for first in range(len(order) + 1)]
    left, best = [list(node) for node in nodes], 0

    def go(number: int, worth: int) -> None:
        nonlocal best
        best = max(best, worth)
        if number == len(order) or worth + rest[number] <= best:
            return
        value, cores, memory = order[number]
        tried = []
        for node in left:
            if node[0] >= cores and node[1] >= memory and node not in tried:
                tried.append(node[:])
                node[0] -= cores
                node[1] -= memory
                go(number + 1, worth + value)
                node[0] += cores
                node[1] += memory
        go(number + 1, worth)

    go(0, 0)
    return best


def gap(rng: Random) -> float:
    """Return the fraction by which the plan for one random cluster falls short of the optimum."""
    nodes = [(rng.choice((4, 8, 16)), rng.choice((8, 16, 32))) for _ in range(rng.randint(2, 4))]
    tasks, world = list[Task](), SchedulerWorld()
    for number, (cores, memory) in enumerate(nodes):
        world.register(f"a{number}", cpu=cores * 1000, memory=memory * GIB)
    for number in range(rng.randint(2, 7)):
        priority, cores, memory = rng.choice((0, 0, 5, 10)), rng.randint(1, 8), rng.randint(1, 16)
        copies = rng.choice((1, 1, 2))
        request = {"cpu_millicores": cores * 1000, "memory_bytes": memory * GIB}
        world.submit(job(f"j{number}", replicas=copies, priority=priority, **request))
        tasks += [(WORTH[priority], cores, memory)] * copies
    made = make_plan(world.state, world.now_ms)
    assert world.plan(*made.placements).refused == ()
    placed = sum(
        WORTH[world.state.store.locate(placement.allocation)[0].spec.priority] for placement in made.placements
    )
    best = optimum(nodes, tasks)
    return 1 - placed / best if best else 0.0


def test_plan_places_nearly_as_much_as_the_optimum() -> None:
    rng = Random(20)
    gaps = sorted(gap(rng) for _ in range(WORLDS))
    assert gaps[0] >= 0
    assert gaps[WORLDS // 2] == 0
    assert gaps[WORLDS * 95 // 100] <= 0.05


def test_small_jobs_overtake_a_large_job_only_while_it_is_new() -> None:
    world = SchedulerWorld("a1", cpu=4000)
    world.submit(job("large", cpu_millicores=4000))
    for name in ("b", "c"):
        world.submit(job(name, cpu_millicores=2000))
    fresh = make_plan(world.state, world.now_ms)
    assert [placement.allocation for placement in fresh.placements] == ["default/b.0", "default/c.0"]
    assert fresh.blocked == ("default/large",)
    later = make_plan(world.state, world.now_ms + WAITED_MS)
    assert [placement.allocation for placement in later.placements] == ["default/large.0"]
    assert sorted(later.blocked) == ["default/b", "default/c"]


def test_higher_priority_is_not_traded_for_more_lower_priority() -> None:
    world = SchedulerWorld("a1", cpu=4000)
    world.submit(job("large", cpu_millicores=4000, priority=5))
    for name in ("b", "c"):
        world.submit(job(name, cpu_millicores=2000))
    assert [placement.allocation for placement in make_plan(world.state, world.now_ms).placements] == [
        "default/large.0"
    ]


def test_placement_that_another_has_affinity_to_is_not_repacked() -> None:
    world = SchedulerWorld("a1", "a2", cpu=4000)
    near = PodAffinityRules(required=(PodAffinityTerm("skerry/node", LabelSelector({"skerry/job": "db"})),))
    world.submit(job("db", cpu_millicores=1500))
    world.submit(job("cache", cpu_millicores=1500))
    world.submit(job("web", rules=PlacementRules(pod_affinity=near)))
    world.submit(job("large", cpu_millicores=3500))
    assert world.schedule().refused == ()

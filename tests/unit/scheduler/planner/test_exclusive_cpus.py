"""Exclusive CPUs and GPU topology: selection against brute force, and through the planner and apply."""

from __future__ import annotations

from itertools import combinations, product
from random import Random
from typing import Any

import msgspec
import pytest

from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import CpuPool, pick_threads
from scheduler.explain.placement import check_feasible, explain
from scheduler.fsm import FSM
from scheduler.model.types import NO_CPUS, Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import Planner
from tests.support.api_calls import as_json
from tests.support.budget import seeds
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import MIB, STOPPED, SchedulerWorld, job

POLICIES = ("none", "best-effort", "restricted", "single-numa-node")


def topology(policy: str, *sizes: int) -> Cpus:
    """NUMA node N has the CPUs from 10·N on."""
    cores = [(numa, (10 * numa + cpu,)) for numa, size in enumerate(sizes) for cpu in range(size)]
    return msgspec.convert((cores, policy), Cpus)


def cluster(policy: str, *sizes: int, **more: Any) -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("a1", cpu=1000 * sum(sizes), cpus=topology(policy, *sizes), **more)
    return world


def pinned(name: str, cpus: int, **changes: Any) -> ResolvedJob:
    return job(name, cpu_millicores=1000 * cpus, limits=Limits(1000 * cpus, 64 * MIB, 0), **changes)


def run(world: SchedulerWorld, spec: ResolvedJob) -> list[int] | None:
    world.submit(spec)
    assert not world.schedule().refused
    return list(world.formatted(f"default/{spec.workload.job}.0").cpus) or None


def stop_victims(world: SchedulerWorld) -> None:
    store = world.state.store
    for row in [row for rows in store.nodes.rows for row in rows if store.attempts.stop_index[row]]:
        world.report(store.allocation_of(row), "exited", STOPPED, epoch=store.attempts.epoch[row])


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("sizes", [(3, 4), (2, 3, 3), (1, 2, 0, 2)])
def test_cpu_selection_agrees_with_brute_force(policy: str, sizes: tuple[int, ...]) -> None:
    def narrowest(counts: tuple[int, ...], count: int) -> int | None:
        masks = (mask for width in range(len(counts)) for mask in combinations(counts, width + 1))
        return next((len(mask) for mask in masks if sum(mask) >= count), None)

    empty = CpuPool.of(topology(policy, *sizes))
    for free, count in product(product(*(range(size + 1) for size in sizes)), range(1, sum(sizes) + 2)):
        pool, width = empty.with_free(free), narrowest(free, count)
        required = {"restricted": narrowest(sizes, count), "single-numa-node": 1}.get(policy, width)
        assert pool.fits(count) == (width is not None and width == required), (free, count)
        if pool.fits(count):
            split = pool.split(count)
            assert sum(split) == count
            assert all(0 <= taken <= left for taken, left in zip(split, free, strict=True))
            assert policy == "none" or sum(map(bool, split)) == width


def test_threads_come_from_as_few_cores_as_possible() -> None:
    cores = [(0, 4), (1, 5), (2, 6)]
    for held in (subset for size in range(6) for subset in combinations((0, 1, 2, 4, 5, 6), size)):
        free = [cpu for core in cores for cpu in core if cpu not in held]
        for count in range(1, len(free) + 1):
            picked = pick_threads(cores, held, count)
            assert len(set(picked) & set(free)) == len(picked) == count
            fewest = min(len({cpu % 4 for cpu in subset}) for subset in combinations(free, count))
            assert len({cpu % 4 for cpu in picked}) == fewest
    assert pick_threads(cores, [1], 1) == [5], "whole cores stay whole"


def test_gpu_selection_agrees_with_brute_force() -> None:
    rng = Random(1)
    for _ in range(200):
        count = rng.randint(2, 8)
        places = tuple((switch // 2, switch) for switch in rng.choices(range(4), k=count))
        links = tuple(pair for pair in combinations(range(count), 2) if rng.random() < 0.25)
        idle = sorted(rng.sample(range(count), rng.randint(1, count)))
        wanted = rng.randint(1, len(idle))
        quality = {
            chosen: (
                sum(pair in links for pair in combinations(chosen, 2)),
                *(sum(places[a][level] == places[b][level] for a, b in combinations(chosen, 2)) for level in (1, 0)),
            )
            for chosen in combinations(idle, wanted)
        }
        assert quality[gpus.best_connected(Gpus(count, "x", places, links), idle, wanted)] == max(quality.values())


def test_a_large_node_gets_an_nvlink_island_without_comparing_every_set() -> None:
    links = tuple((a, b) for a, b in combinations(range(32), 2) if a % 4 == b % 4)
    node = Gpus(32, "x", tuple((index // 16, index // 2) for index in range(32)), links)
    assert gpus.best_connected(node, range(3, 32), 8) == tuple(range(3, 32, 4))


def test_gpus_keep_linked_pairs_whole_and_cpus_follow_them() -> None:
    node = Gpus(3, "x", ((0, 0), (0, 1), (1, 2)), ((0, 1),))
    world = cluster("single-numa-node", 4, 4, gpus=node)
    assert run(world, pinned("one", 2, gpu_thousandths=1000)) == [10, 11]
    assert run(world, pinned("two", 2, gpu_thousandths=2000)) == [0, 1]
    assert [world.formatted(f"default/{name}.0").gpus for name in ("one", "two")] == [(2,), (0, 1)]


@pytest.mark.parametrize(
    "changes",
    [
        {"cpu_millicores": 1500, "limits": Limits(1500, 64 * MIB, 0)},
        {"cpu_millicores": 1000, "limits": Limits(2000, 64 * MIB, 0)},
        {"cpu_millicores": 1000, "limits": Limits(1000, 0, 0)},
        {"cpu_millicores": 1000, "limits": Limits(1000, 64 * MIB, 0), "consistency": "available"},
    ],
)
def test_other_jobs_share_cpus(changes: dict[str, Any]) -> None:
    world = cluster("none", 4)
    assert run(world, job(**changes)) is None
    assert world.state_of("default/web.0") == "placed"


def test_a_job_waits_for_a_numa_node_and_explain_says_so() -> None:
    world = cluster("single-numa-node", 3, 3)
    assert (run(world, pinned("a", 2)), run(world, pinned("b", 2))) == ([0, 1], [10, 11])
    assert run(world, pinned("c", 2)) is None
    shown = explain(world.state, "default/c", world.now_ms)
    assert shown is not None
    need = "2 exclusive CPUs in 1 NUMA node (single-numa-node)"
    assert as_json(shown.nodes) == [{"node": "a1", "filter": "exclusive-cpus", "need": need, "have": "1 + 1 free"}]
    assert need in shown.nearest.change
    assert [refusal.code for refusal in world.plan(world.at("default/c.0", "a1")).refused] == ["no-exclusive-cpus"]
    assert check_feasible(world.state, pinned("d", 3)) is None
    assert "1 fail exclusive-cpus" in str(check_feasible(world.state, pinned("d", 4)))
    world.stop("b")
    assert not world.schedule().placed, "a stopping attempt still runs on its CPUs"
    stop_victims(world)
    world.schedule()
    assert world.formatted("default/c.0").cpus == (10, 11)


def test_preemption_frees_one_numa_node_and_the_nomination_keeps_it() -> None:
    world = cluster("single-numa-node", 3, 3)
    run(world, pinned("kept", 2, priority=5))
    run(world, pinned("victim", 2))
    assert run(world, pinned("urgent", 2, priority=9)) is None
    assert [world.state_of(f"default/{name}.0") for name in ("kept", "victim")] == ["placed", "stopping"]
    stop_victims(world)
    world.submit(pinned("thief", 2, priority=1))
    assert world.plan(world.at("default/thief.0", "a1")).refused
    world.schedule()
    assert world.formatted("default/urgent.0").cpus == (10, 11)


def test_a_gang_is_placed_only_if_every_member_gets_a_numa_node() -> None:
    world = cluster("single-numa-node", 3, 3)
    assert run(world, pinned("three", 2, replicas=3, gang=True)) is None
    assert len(world.plan(*(world.at(f"default/three.{number}", "a1") for number in range(3))).refused) == 3
    assert run(world, pinned("two", 2, replicas=2, gang=True)) == [0, 1]


def test_cpus_stay_allocated_when_the_policy_is_turned_off_and_on() -> None:
    world = cluster("none", 2)
    assert run(world, pinned("a", 1)) == [0]
    for cpus in (NO_CPUS, topology("best-effort", 2)):
        world.register("a1", cpu=2000, cpus=cpus)
    assert run(world, pinned("b", 1)) == [1]


@pytest.mark.parametrize("seed", seeds(12, in_ci=3))
def test_random_jobs_get_disjoint_cpus_that_the_policy_allows(seed: int) -> None:
    rng, world = Random(seed), SchedulerWorld()
    for node in ("a1", "a2"):
        world.register(node, cpu=12_000, cpus=topology(POLICIES[seed % 4], 3, 4, 4))
    warm, store = Planner(world.state), world.state.store
    for step in range(30):
        shape = {"replicas": rng.randint(1, 3), "priority": rng.randrange(3), "gang": rng.random() < 0.3}
        world.submit(pinned(f"j{step}", rng.randint(1, 5), **shape))
        if rng.random() < 0.6:
            world.stop(f"j{rng.randint(0, step)}")
        if rng.random() < 0.7:
            stop_victims(world)
        plan = warm.plan(world.now_ms).placements
        refused = world.plan(*plan).refused
        assert not [refusal for refusal in refused if "exclusive" in f"{refusal.code} {refusal.reason}"]
        for rows, pool in zip(store.nodes.rows, store.nodes.cpus.pools.values(), strict=True):
            held = [store.attempts.cpus[row] for row in rows]
            assert len({cpu for cpus in held for cpu in cpus}) == sum(map(len, held)) == 11 - sum(pool.free)
            assert all(len({cpu // 10 for cpu in cpus}) <= pool.span_max(len(cpus)) for cpus in held)
    for _ in range(20):
        stop_victims(world)
        world.plan(*warm.plan(world.now_ms).placements)
    assert not make_plan(world.state, world.now_ms).placements
    assert not world.state.nominations(), "no nomination waits for ever"
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    assert restored.store.nodes.cpus.pools == store.nodes.cpus.pools

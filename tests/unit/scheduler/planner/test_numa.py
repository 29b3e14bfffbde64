"""Topology policies align GPUs and exclusive CPUs: against kubelet's rule, and through the planner and apply."""

from __future__ import annotations

from itertools import combinations, product
from random import Random
from typing import Any

import msgspec
import numpy as np
import pytest

from chaos.simulation.fuzz.oracles.node_fit import check_alignment
from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.mutations import apply_mutations
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.numa import Hardware, Layout, Need
from scheduler.explain.placement import check_feasible, explain
from scheduler.fsm import FSM
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import Planner
from tests.support.budget import seeds
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import MIB, STOPPED, SchedulerWorld, job

POLICIES = ("best-effort", "restricted", "single-numa-node")


def machine(policy: str, cpus: tuple[int, ...], gpus: tuple[int, ...], links: Any = ()) -> dict[str, Any]:
    """Describe a node by its CPUs and GPUs in each NUMA node. NUMA node N has the CPUs from 10·N on."""
    cores = [(numa, (10 * numa + cpu,)) for numa, size in enumerate(cpus) for cpu in range(size)]
    places = tuple((numa, numa) for numa, size in enumerate(gpus) for _ in range(size))
    return {"cpus": msgspec.convert((cores, policy), Cpus), "gpus": Gpus(len(places), "x", places, links)}


def cluster(*description: Any) -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("a1", cpu=16_000, **machine(*description))
    return world


def training(name: str, gpus: float, cpus: int = 0, **changes: Any) -> ResolvedJob:
    pinned = {"cpu_millicores": 1000 * cpus, "limits": Limits(1000 * cpus, 64 * MIB, 0)} if cpus else {}
    return job(name, gpu_thousandths=int(1000 * gpus), **pinned, **changes)


def run(world: SchedulerWorld, spec: ResolvedJob) -> tuple[list[int], list[int]]:
    world.submit(spec)
    assert not world.schedule().refused
    allocation = world.formatted(f"default/{spec.workload.job}.0")
    return list(allocation.gpus or ()), list(allocation.cpus)


def stop_victims(world: SchedulerWorld) -> None:
    store = world.state.store
    for row in [row for rows in store.nodes.rows for row in rows if store.attempts.stop_index[row]]:
        world.report(store.allocation_of(row), "exited", STOPPED, epoch=store.attempts.epoch[row])


def preferred_hints(sizes: tuple[int, ...], free: tuple[int, ...], count: int) -> set[tuple[int, ...]]:
    masks = [mask for width in (1, 2, 3) for mask in combinations(range(3), width)]
    narrowest = min(len(mask) for mask in masks if sum(sizes[numa] for numa in mask) >= count)
    return {mask for mask in masks if len(mask) == narrowest and sum(free[numa] for numa in mask) >= count}


@pytest.mark.parametrize("policy", POLICIES)
def test_admission_agrees_with_merged_topology_hints(policy: str) -> None:
    cpu_sizes, gpu_sizes = (1, 2, 1), (2, 1, 0)
    node = machine(policy, cpu_sizes, gpu_sizes)
    layout, pool = Layout.of(node["gpus"], node["cpus"]), CpuPool.of(node["cpus"])
    states = product(product((0, 1), repeat=3), product(range(2), range(3), range(2)), (1, 2, 3), range(4))
    for idle, free_cpus, gpus, cpus in states:
        hints = preferred_hints(gpu_sizes, (idle[0] + idle[1], idle[2], 0), gpus)
        if cpus:
            hints &= preferred_hints(cpu_sizes, free_cpus, cpus)
        is_admitted = {
            "best-effort": sum(idle) >= gpus and sum(free_cpus) >= cpus,
            "restricted": bool(hints),
            "single-numa-node": any(len(mask) == 1 for mask in hints),
        }
        aligned = Hardware(1000 * np.array(idle), pool.with_free(free_cpus), layout).align(Need(1000 * gpus, cpus))
        assert (aligned is not None) == is_admitted[policy]
        if aligned and hints:
            share, counts = aligned
            used = {device // 2 for device in share.devices} | set(np.flatnonzero(counts).tolist())
            assert tuple(sorted(used)) in hints


@pytest.mark.parametrize(("cpu_sizes", "cpus"), [((1,), 1), ((1,), 0), ((), 1)])
def test_gpus_in_two_numa_nodes_never_fit_a_single_one(cpu_sizes: tuple[int, ...], cpus: int) -> None:
    world = cluster("single-numa-node", cpu_sizes, (1, 1))
    assert "1 fail numa-alignment" in str(check_feasible(world.state, training("train", 2, cpus)))
    assert run(world, training("train", 2, cpus)) == ([], [])
    assert [refusal.code for refusal in world.plan(world.at("default/train.0", "a1")).refused] == ["no-numa-alignment"]


@pytest.mark.parametrize("policy", POLICIES)
def test_alignment_outweighs_nvlink(policy: str) -> None:
    world = cluster(policy, (1,), (2, 2), ((2, 3),))
    assert run(world, training("train", 2, 1)) == ([0, 1], [0])


def test_share_avoids_a_fuller_gpu_that_is_far_from_the_free_cpus() -> None:
    world = cluster("single-numa-node", (1, 1), (1, 1))
    assert [run(world, training(name, 0.5, 1)) for name in "ab"] == [([0], [0]), ([1], [10])]


def test_job_waits_with_a_reason_and_a_higher_priority_frees_one_numa_node() -> None:
    world = cluster("restricted", (1, 1), (2, 2))
    run(world, training("kept", 1, 1, priority=5))
    run(world, training("victim", 1, 1))
    assert run(world, training("pair", 2)) == ([], [])
    reason = explain(world.state, "default/pair", world.now_ms).reason
    assert "free 2 GPU in 1 NUMA node (restricted) on a1, which has 1 + 1 GPUs free" in reason
    run(world, training("urgent", 2, priority=9))
    assert run(world, training("thief", 1)) == ([], [])
    stop_victims(world)
    world.schedule()
    assert (world.formatted("default/urgent.0").gpus, world.state_of("default/kept.0")) == ((2, 3), "placed")


def test_gang_needs_a_numa_node_for_every_member() -> None:
    world = cluster("single-numa-node", (), (3, 3))
    assert run(world, training("three", 2, replicas=3, gang=True)) == ([], [])
    assert len(world.plan(*(world.at(f"default/three.{number}", "a1") for number in range(3))).refused) == 3


def test_oracle_catches_its_mutation() -> None:
    with apply_mutations(["gpus-ignore-numa"]):
        world = cluster("single-numa-node", (1,), (1, 1))
        run(world, training("train", 2, 1))
    assert "NUMA" in check_alignment(world.state.store)


@pytest.mark.parametrize("seed", seeds(150, in_ci=3))
def test_random_jobs_are_aligned_and_none_that_fits_stays_pending(seed: int) -> None:
    rng, world = Random(seed), SchedulerWorld()
    for node in ("a1", "a2"):
        world.register(node, cpu=16_000, **machine(POLICIES[seed % 3], (3, 4, 2), (2, 3, 1), ((1, 2),)))
    warm, store = Planner(world.state), world.state.store
    for step in range(25):
        shape = {"replicas": rng.randint(1, 3), "priority": rng.randrange(3), "gang": rng.random() < 0.3}
        world.submit(training(f"j{step}", rng.choice((0, 0.3, 0.6, 1, 2, 4)), rng.choice((0, 1, 2, 5)), **shape))
        if rng.random() < 0.6:
            world.stop(f"j{rng.randint(0, step)}")
        if rng.random() < 0.7:
            stop_victims(world)
        world.plan(*warm.plan(world.now_ms).placements)
        assert not check_alignment(store)
        assert store.nodes.gpus.free(2).min() >= 0
    for _ in range(20):
        stop_victims(world)
        world.plan(*warm.plan(world.now_ms).placements)
    assert not make_plan(world.state, world.now_ms).placements
    assert not world.state.nominations()
    assert not check_placement(world.state, ("a1", "a2"), world.now_ms)
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    assert restored.store.nodes.numa == store.nodes.numa

"""Topology policies align GPUs, exclusive CPUs and memory: against kubelet's rule, and in the planner and apply."""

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
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob, UpdatePolicy
from scheduler.planner.planner import Planner
from scheduler.state import views
from tests.support.budget import seeds
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, MIB, STOPPED, SchedulerWorld, job

POLICIES = ("best-effort", "restricted", "single-numa-node")


def machine(
    policy: str, cpus: tuple[int, ...], gpus: tuple[int, ...], links: Any = (), memory_mib: tuple[int, ...] = ()
) -> dict[str, Any]:
    """Describe a node by its CPUs, GPUs and memory in each NUMA node. NUMA node N has the CPUs from 10·N on."""
    cores = [(numa, (10 * numa + cpu,)) for numa, size in enumerate(cpus) for cpu in range(size)]
    places = tuple((numa, numa) for numa, size in enumerate(gpus) for _ in range(size))
    return {
        "cpus": msgspec.convert((cores, policy, [size * MIB for size in memory_mib]), Cpus),
        "gpus": Gpus(len(places), "x", places, links),
    }


def cluster(*description: Any) -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("a1", cpu=16_000, **machine(*description))
    return world


def training(name: str, gpus: float, cpus: int = 0, mib: int = 64, **changes: Any) -> ResolvedJob:
    pinned = {"cpu_millicores": 1000 * cpus, "limits": Limits(1000 * cpus, mib * MIB, 0)} if cpus else {}
    return job(name, gpu_thousandths=int(1000 * gpus), memory_bytes=mib * MIB, **pinned, **changes)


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
            share, counts, _ = aligned
            assert share is not None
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


def two_sockets(policy: str, memory_mib: tuple[int, ...] = (100, 100)) -> SchedulerWorld:
    return cluster(policy, (3, 3), (), (), memory_mib)


def bind(world: SchedulerWorld, name: str, cpus: int, mib: int, **changes: Any) -> tuple[list[int], tuple[int, ...]]:
    """Run a job, and return its exclusive CPUs and the NUMA nodes of its memory."""
    _, given = run(world, training(name, 0, cpus, mib, **changes))
    return given, world.formatted(f"default/{name}.0").mems


@pytest.mark.parametrize(
    ("policy", "memory_mib", "expected"),
    [
        ("single-numa-node", (100, 100), [([0], (0,)), ([10], (1,)), ([], ())]),
        ("restricted", (100, 100), [([0], (0,)), ([10], (1,)), ([], ())]),
        ("best-effort", (100, 100), [([0], (0,)), ([10], (1,)), ([1], ())]),
        ("none", (100, 100), [([0], ()), ([1], ()), ([2], ())]),
        ("single-numa-node", (), [([0], ()), ([1], ()), ([2], ())]),
        ("single-numa-node", (0, 200), [([10], (1,)), ([11], (1,)), ([12], (1,))]),
    ],
)
def test_cpus_come_from_a_numa_node_with_free_memory(policy: str, memory_mib: tuple[int, ...], expected: Any) -> None:
    world = two_sockets(policy, memory_mib)
    assert [bind(world, name, 1, 60) for name in "abc"] == expected


@pytest.mark.parametrize("policy", POLICIES)
def test_memory_of_two_numa_nodes_needs_a_policy_that_allows_both(policy: str) -> None:
    world = two_sockets(policy)
    assert (check_feasible(world.state, training("big", 0, 1, 150)) is None) == (policy == "best-effort")
    assert bind(world, "wide", 4, 150)[1] == (() if policy == "single-numa-node" else (0, 1))


def test_memory_is_never_bound_to_overlapping_sets() -> None:
    world = two_sockets("restricted")
    assert bind(world, "wide", 4, 10)[1] == (0, 1)
    assert bind(world, "narrow", 1, 10) == ([], ())
    assert "190Mi (only for allocations in 2 NUMA nodes)" in explain(world.state, "default/narrow", world.now_ms).reason
    world.stop("wide")
    stop_victims(world)
    world.schedule()
    assert world.formatted("default/narrow.0").mems == (0,)


def test_job_without_memory_waits_with_a_reason_and_a_higher_priority_preempts() -> None:
    world = two_sockets("single-numa-node")
    bind(world, "kept", 1, 60, priority=5)
    bind(world, "victim", 1, 60)
    bind(world, "late", 1, 60)
    reason = explain(world.state, "default/late", world.now_ms).reason
    assert "60Mi memory in 1 NUMA node (single-numa-node) on a1, which has 2 + 2 CPUs and 40Mi + 40Mi memory" in reason
    assert [refusal.code for refusal in world.plan(world.at("default/late.0", "a1")).refused] == ["no-numa-alignment"]
    bind(world, "urgent", 1, 90, priority=9)
    stop_victims(world)
    world.schedule()
    assert (world.formatted("default/urgent.0").mems, world.state_of("default/kept.0")) == ((1,), "placed")


def test_gang_needs_bound_memory_for_every_member() -> None:
    world = two_sockets("single-numa-node")
    assert bind(world, "three", 1, 60, replicas=3, gang=True) == ([], ())
    assert len(world.plan(*(world.at(f"default/three.{number}", "a1") for number in range(3))).refused) == 3


def test_gpus_and_memory_share_a_numa_node() -> None:
    world = cluster("single-numa-node", (1, 1), (1, 1), (), (50, 100))
    assert run(world, training("train", 1, 1)) == ([1], [10])


def test_memory_is_bound_although_the_places_of_the_gpus_are_unknown() -> None:
    world = SchedulerWorld()
    world.register("a1", cpu=16_000, cpus=machine("restricted", (2, 2), (), (), (50, 200))["cpus"], gpus=Gpus(2, "x"))
    assert [run(world, training(name, 1, 1)) for name in "abc"] == [([0], [10]), ([1], [11]), ([], [])]


def test_bound_memory_stays_counted_when_the_agent_registers_again_and_is_sent_to_it() -> None:
    world = two_sockets("single-numa-node", (100, 50))
    bind(world, "first", 1, 60)
    for memory_mib in ((), (100, 51)):
        world.register("a1", cpu=16_000, **machine("single-numa-node", (3, 3), (), (), memory_mib))
    assert bind(world, "second", 1, 60) == ([], ())
    (row,) = world.state.store.nodes.rows[0]
    assignment = views.instruction_for(world.state.store, row)
    assert isinstance(assignment, Assignment)
    assert assignment.mems == (0,)


def test_restart_keeps_its_bound_memory_from_a_waiting_job() -> None:
    world = two_sockets("single-numa-node", (100, 10))
    bind(world, "db", 1, 60)
    bind(world, "rival", 1, 60)
    world.report("default/db.0", "exited", BAD)
    world.schedule()
    world.now_ms += 60_000
    world.schedule()
    assert (world.formatted("default/db.0").mems, world.state_of("default/rival.0")) == ((0,), "pending")


@pytest.mark.parametrize(("mib", "is_replaced"), [(90, True), (110, False)])
def test_update_stops_a_copy_only_if_its_new_memory_can_be_bound(mib: int, is_replaced: bool) -> None:
    world = two_sockets("single-numa-node", (100, 10))
    bind(world, "db", 1, 60)
    world.report("default/db.0", "running")
    world.submit(training("db", 0, 1, mib))
    world.schedule()
    assert bind(world, "rival", 1, 30)[1] == (() if is_replaced else (0,))
    stop_victims(world)
    world.schedule()
    shown = world.formatted("default/db.0")
    assert (shown.mems, shown.attempt > 1) == ((0,), is_replaced)


@pytest.mark.parametrize(("before", "after"), [((0, 5, 150), (0, 2, 150)), ((3, 5, 20), (1, 5, 20))])
def test_update_to_less_hardware_stops_a_copy_only_if_the_rest_is_aligned(before: Any, after: Any) -> None:
    world = cluster("restricted", (4, 4), (2, 2), (), (100, 100))
    run(world, training("db", *before))
    world.report("default/db.0", "running")
    world.submit(training("db", *after))
    assert not world.state.desired_for("a1")[1]


@pytest.mark.parametrize("together_max", [1024, 0], ids=["small job", "as a very large job"])
@pytest.mark.parametrize("update", [UpdatePolicy(unavailable_max=1), UpdatePolicy()], ids=["rolling", "recreate"])
def test_update_keeps_a_copy_whose_memory_was_not_bound_and_cannot_be(
    update: UpdatePolicy, together_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scheduler.state.capacity.replacements.TOGETHER_MAX", together_max)
    world = two_sockets("single-numa-node", ())
    bind(world, "db", 1, 150)
    world.report("default/db.0", "running")
    world.register("a1", cpu=16_000, **machine("single-numa-node", (3, 3), (), (), (100, 100)))
    world.submit(training("db", 0, 1, 150, env={"V": "2"}, update=update))
    assert not world.state.desired_for("a1")[1]


@pytest.mark.parametrize("memory_mib", [(), (150, 200, 100)])
@pytest.mark.parametrize("seed", seeds(150, in_ci=3))
@pytest.mark.slow_combinations
def test_random_jobs_are_aligned_and_none_that_fits_stays_pending(seed: int, memory_mib: tuple[int, ...]) -> None:
    rng, world = Random(seed), SchedulerWorld()
    for node in ("a1", "a2"):
        world.register(node, cpu=16_000, **machine(POLICIES[seed % 3], (3, 4, 2), (2, 3, 1), ((1, 2),), memory_mib))
    warm, store = Planner(world.state), world.state.store
    for step in range(25):
        shape: dict[str, Any] = {
            "replicas": rng.randint(1, 3),
            "priority": rng.randrange(3),
            "gang": rng.random() < 0.3,
        }
        shape["mib"] = rng.choice((30, 64, 120, 250))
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
    assert restored.store.nodes.cpus.pools == store.nodes.cpus.pools

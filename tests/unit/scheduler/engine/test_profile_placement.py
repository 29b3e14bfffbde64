"""The effect of each scheduling profile on placement, and the precedence of job, namespace and cluster profiles."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from cluster.errors import BadRequest
from scheduler.api.endpoints.profiles import ProfileHandlers, SetProfileRequest
from scheduler.explain.placement import explain
from scheduler.model import commands
from scheduler.model.responses.allocations import Allocation
from scheduler.model.types import Gpus
from scheduler.planner.planner import Planner
from scheduler.state.tables.jobs import REQUEST_SIZES_MAX, GpuDemand
from tests.support.scheduler.scheduler_world import GIB, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

NODES = ("a", "b", "c", "d")
KINDS = ((4000, 200), (4000, 300), (6000, 460), (8000, 700), (12000, 1000), (12000, 1000), (32000, 4000), (16000, 0))
"""Millicores and thousandths of a GPU, as clusters see them."""


def world_by(profile: str, *nodes: str, namespace: str = "") -> SchedulerWorld:
    world = SchedulerWorld(*nodes)
    world.apply(commands.SetProfile(namespace, profile, 1))
    return world


def used(world: SchedulerWorld, name: str, namespace: str = "default") -> int:
    """Return the number of nodes that have an allocation of the job."""
    shown = job_detail(world.state, f"{namespace}/{name}")
    assert shown is not None
    return len(dict.fromkeys(item.node for item in shown.allocations))


def given_away(profile: str, seed: int) -> int:
    """Fill 40 nodes of two kinds almost completely, and return the allocated GPUs in thousandths."""
    world, rng = world_by(profile), Random(seed)
    for number in range(40):
        cpu, gpus = ((64_000, 2), (96_000, 8))[number % 2]
        world.register(f"n{number}", cpu=cpu, memory=512 * GIB, gpus=Gpus(gpus))
    for number in range(500):
        cpu, gpu = rng.choice(KINDS)
        world.submit(job(f"j{number}", cpu_millicores=cpu, gpu_thousandths=gpu, preemption="Never"))
        world.schedule()
        if world.state.store.jobs.pending:
            world.stop(f"j{number}")
    free = world.state.store.nodes.gpus.free(40)
    assert free is not None
    return 20 * 10_000 - int(free.sum())


@pytest.mark.soak
def test_fragmentation_profile_allocates_the_most_gpus() -> None:
    by = {name: sum(given_away(name, seed) for seed in (1, 2)) for name in ("spread", "binpack", "fragmentation")}
    assert by["fragmentation"] > by["binpack"] > by["spread"], by


def test_binpack_leaves_nodes_empty() -> None:
    world = world_by("binpack", *NODES)
    for name in ("web", "api", "etl"):
        world.submit(job(name, replicas=12))
        world.schedule()
    assert len({item.node for name in ("web", "api", "etl") for item in on(world, name)}) == 1


def on(world: SchedulerWorld, name: str) -> list[Allocation]:
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return list(shown.allocations)


def test_balanced_colocates_memory_heavy_and_cpu_heavy_jobs() -> None:
    world = world_by("balanced", "a", "b")
    world.submit(job("cpu", cpu_millicores=3000))
    world.schedule()
    world.submit(job("memory", memory_bytes=3 * GIB))
    world.schedule()
    assert on(world, "cpu")[0].node == on(world, "memory")[0].node


@pytest.mark.parametrize(
    ("cluster", "namespace", "own", "nodes"),
    [("", "", "", 4), ("binpack", "", "", 1), ("binpack", "spread", "", 4), ("", "spread", "binpack", 1)],
)
def test_job_profile_overrides_namespace_which_overrides_cluster(
    cluster: str, namespace: str, own: str, nodes: int
) -> None:
    world = world_by(cluster, *NODES)
    world.apply(commands.SetProfile("default", namespace, 1))
    world.submit(job("web", replicas=4, profile=own))
    world.schedule()
    assert used(world, "web") == nodes


@pytest.mark.parametrize(
    ("kind", "gpu_thousandths", "chooser", "profile"),
    [
        ("batch", 1000, "nobody", "fragmentation"),
        ("batch", 0, "nobody", "spread"),
        ("service", 1000, "nobody", "spread"),
        ("batch", 1000, "job", "spread"),
        ("batch", 1000, "namespace", "spread"),
        ("batch", 1000, "cluster", "spread"),
    ],
)
def test_only_batch_jobs_with_gpus_pack_by_default(kind: Any, gpu_thousandths: int, chooser: str, profile: str) -> None:
    world = SchedulerWorld()
    for node in NODES:
        world.register(node, gpus=Gpus(4, "x"))
    world.submit(job("first"))
    world.schedule()
    if chooser in ("namespace", "cluster"):
        world.apply(commands.SetProfile("default" if chooser == "namespace" else "", "spread", 1))
    own = "spread" if chooser == "job" else ""
    world.submit(job("work", kind=kind, gpu_thousandths=gpu_thousandths, profile=own))
    world.schedule()
    explained = explain(world.state, "default/work", world.now_ms)
    shares_node = world.formatted("default/work.0").node == world.formatted("default/first.0").node
    assert (explained.profile, shares_node) == (profile, profile == "fragmentation")
    assert ("default for batch jobs" in explained.profile_reason) == (profile == "fragmentation")


def test_batch_job_without_gpus_packs_only_where_it_would_strand_requested_gpus() -> None:
    world = SchedulerWorld()
    for node in NODES:
        world.register(node, gpus=Gpus(4, "x"))
    planner = Planner(world.state)

    def nodes_used(name: str) -> int:
        world.submit(job(name, kind="batch", replicas=2))
        world.plan(*planner.plan(world.now_ms).placements)
        return used(world, name)

    assert nodes_used("no-demand") == 2
    world.submit(job("train", gpu_thousandths=1000))
    assert nodes_used("gpu-pool") == 1
    assert "most nodes have GPUs" in explain(world.state, "default/gpu-pool", world.now_ms).profile_reason
    for node in NODES:
        world.register(f"plain-{node}")
    assert nodes_used("mixed-pool") == 2


def test_changing_the_profile_restarts_nothing() -> None:
    world = world_by("spread", *NODES)
    world.submit(job("web", replicas=4))
    world.schedule()
    world.submit(job("web", replicas=4, profile="binpack"))
    assert {item.state for item in on(world, "web")} == {"placed"}


@pytest.mark.parametrize("name", ["binpakc", "BinPack", "é"])
def test_unknown_profile_error_lists_the_available_ones(name: str) -> None:
    services: Any = SimpleNamespace(state=SchedulerWorld().state)
    call: Any = SimpleNamespace(body=msgspec.convert({"profile": name}, SetProfileRequest))
    with pytest.raises(BadRequest, match=f"there is no profile {name}") as refused:
        asyncio.run(ProfileHandlers(services).choose(call))
    assert refused.value.hint == "use one of balanced, binpack, fragmentation, spread"


def test_profiles_and_typical_gpu_demand_survive_a_snapshot() -> None:
    world = world_by("fragmentation", "a", namespace="default")
    world.submit(job("web", replicas=5, gpu_thousandths=500))
    frozen = world.state.freeze()
    again = SchedulerWorld().state
    again.restore(frozen.index, frozen.term, frozen.chunks())
    assert again.store.profiles.selected == {"default": "fragmentation"}
    assert again.cluster_view().gpu_demand == world.state.cluster_view().gpu_demand == ((100, 500, 4),)


def test_typical_gpu_demand_is_the_most_frequent_and_rarely_changes() -> None:
    usual = GpuDemand()
    for number in range(2 * REQUEST_SIZES_MAX):
        usual.put(number, job(cpu_millicores=number, replicas=8 if number % 2 else 1, gpu_thousandths=500))
    kinds = usual.sizes()
    assert kinds == tuple((number, 500, 8) for number in range(1, 2 * REQUEST_SIZES_MAX, 2))
    usual.put(1, job(cpu_millicores=1, replicas=15, gpu_thousandths=500))
    assert usual.sizes() is kinds
    usual.drop(1)
    assert (1, 500, 8) not in usual.sizes()

"""The built-in scoring profiles, and the choice of a profile for a request.

A node's total is the weighted sum of its score parts, each from 0 to `UNIT`. Its score is the total divided by the sum
of the weights. Each profile has parts that depend on free capacity:

- spread: cpu-free and memory-free (Kubernetes' LeastAllocated).
- binpack: cpu-used and memory-used (MostAllocated).
- balanced: balance, the similarity of the used CPU and memory shares (BalancedAllocation).
- fragmentation: unfragmented, the GPU fragmentation gradient. Ties go to the fullest node.

Other parts are shared between profiles:

- job-spread: 1 / (1 + live attempts of the same job on the node).
- untainted: 1 / (1 + untolerated PreferNoSchedule taints).
- gpu-packing: prefers nodes with little free GPU, for GPU requests under a profile that does not score GPUs.
- The request's own preferences (`engine.constraints`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace

from scheduler.engine import gpus, resources, scores
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.gpus import WHOLE
from scheduler.engine.scores import APART, FREE, UNIT
from scheduler.engine.selectors import ByResource, Flags, Int64s, Topology
from scheduler.engine.world import PREFERENCE_WEIGHT, Parts, PlacementRequest, Profile, Stock, World

STEP: Final = 40
"""Gradients are rounded to this many thousandths of a GPU. Following the exact gradient packs worse."""
STEPS: Final = 256
"""The number of distinct steps: from 5 GPUs more fragmentation to 5 GPUs less."""


def _free(stock: Stock, request: PlacementRequest) -> tuple[Int64s, Int64s]:
    """Return the shares of CPU and memory that stay free after the placement."""
    cpu, memory = (
        resources.free_share(whole, taken, 0, UNIT) - resources.used_share(whole, 0, need, UNIT)
        for whole, taken, need in zip(stock.capacity[:2], stock.used[:2], request.need[:2], strict=True)
    )
    return cpu, memory


def _least_allocated(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"cpu-free": cpu, "memory-free": memory}


def _most_allocated(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"cpu-used": UNIT - cpu, "memory-used": UNIT - memory}


def _balance(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"balance": UNIT - np.abs(cpu - memory)}


def _unfragmented(stock: Stock, request: PlacementRequest) -> Parts:
    assert stock.gpus is not None, "another profile is used if no node has GPUs"
    assert stock.usual is not None, "a batch with GPUs has a fragmentation model"
    left = np.maximum(stock.gpus, 0)
    steps = stock.usual.spoiled(stock.capacity[0] - stock.used[0], left, request.need[0], request.gpu_thousandths, STEP)
    return {
        "unfragmented": np.clip(UNIT // 2 - steps * (UNIT // STEPS), 0, UNIT),
        "gpu-used": UNIT - left.sum(axis=1) * UNIT // (left.shape[1] * WHOLE),
        **_most_allocated(stock, request),
    }


SPREAD: Final = Profile(
    "spread", {"cpu-free": FREE, "memory-free": FREE, "job-spread": APART, "untainted": 96}, _least_allocated, own=36,
    live=lambda free, lean, asked: free, rest=lambda asked: -asked,
)  # fmt: skip
"""The default. The local shard bonus (36) is smaller than the cost of a second attempt of the job on a node (40) or of
a soft taint (48).
"""
BINPACK: Final = Profile(
    "binpack", {"cpu-used": FREE, "memory-used": FREE, "untainted": 176}, _most_allocated, own=84, packs=True,
    live=lambda free, lean, asked: -np.abs(free), rest=lambda asked: 2 * FREE * UNIT + asked,
)  # fmt: skip
"""The local shard bonus outweighs usage (80), so that concurrent planners fill different nodes."""
BALANCED: Final = Profile(
    "balanced", {"balance": 2 * FREE, "job-spread": APART, "untainted": 96}, _balance, own=36,
    live=lambda free, lean, asked: -2 * FREE * np.abs(lean - asked), rest=lambda asked: 2 * FREE * UNIT + 0 * asked,
)  # fmt: skip
FRAGMENTATION: Final = Profile(
    "fragmentation",
    {"unfragmented": 4 * STEPS, "gpu-used": 2, "cpu-used": 1, "memory-used": 1, "untainted": 4 * STEPS},
    _unfragmented, own=8, packs=True, sees_gpus=True,
    about=lambda request: request.gpu_thousandths,
)  # fmt: skip
"""One step of fragmentation outweighs how full a node is."""
BUILT_IN: Final[Mapping[str, Profile]] = {
    profile.name: profile for profile in (SPREAD, BINPACK, BALANCED, FRAGMENTATION)
}


def name_of(chosen: Mapping[str, str], own: str, namespace: str) -> str:
    """Return the job's own profile name, else its namespace's, else the cluster's."""
    return own or chosen.get(namespace) or chosen.get("") or SPREAD.name


def profile_of(world: World, request: PlacementRequest) -> Profile:
    """Return the profile for a request.

    `fragmentation` falls back to `binpack` if no node has GPUs. A profile unknown to this replica falls back to
    `spread`.
    """
    name = name_of(world.chosen, request.profile, request.newcomer.namespace)
    profile = BUILT_IN.get(name) or world.profiles.get(name, SPREAD)
    return BINPACK if profile is FRAGMENTATION and world.gpus is None else profile


def usual_work(world: World) -> UsualWork | None:
    """Return the model for the typical GPU demand, or None if no node has GPUs."""
    return None if world.gpus is None else UsualWork(world.usual, world.gpus.shape[1])


def admitted(world: World, request: PlacementRequest) -> Flags:
    """Return the nodes that pass the profile's own filter."""
    admits = profile_of(world, request).admits
    return np.ones(len(world), dtype=bool) if admits is None else admits(stock_of(world, world.used), request)


def stock_of(world: World, used: ByResource) -> Stock:
    """Return all nodes as a batch, without a fragmentation model."""
    topology = world.topology or Topology(world.labels, len(world))
    return Stock(world.capacity, used, world.gpus, resources=world.resources, topology=topology)


def parts(world: World, request: PlacementRequest, used: ByResource) -> Parts:
    """Return each score part for every node."""
    profile = profile_of(world, request)
    stock = stock_of(world, used)
    found = profile.judge(replace(stock, usual=usual_work(world)) if profile.sees_gpus else stock, request)
    if profile.spreads:
        found["job-spread"] = scores.apart(request.peers, len(world))
    return found | {"untainted": scores.untainted(world, request)}


def totals(world: World, request: PlacementRequest, used: ByResource, preferred: Mapping[str, Int64s]) -> Int64s:
    """Return every node's weighted total. `preferred` holds the parts for the request's own preferences."""
    total = profile_of(world, request).total(parts(world, request, used))
    for values in preferred.values():
        total += PREFERENCE_WEIGHT * values
    return total


def packing(world: World, request: PlacementRequest) -> Parts:
    """Return the gpu-packing part, which fills partly used GPU nodes first. Empty if it does not apply."""
    if not request.gpu_thousandths or world.gpus is None or profile_of(world, request).sees_gpus:
        return {}
    return {"gpu-packing": gpus.fullness(world.gpus, UNIT)}

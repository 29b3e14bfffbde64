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
- image-locality: a small bonus for nodes that have cached the job's image, if any node has.
- measured-load: a bonus from the nodes' measured CPU load, in pools that ask for it and have recent measurements.
- The request's own preferences (`engine.constraints`), and the scores that features add (`ClusterView.scorers`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace

from scheduler.engine import scores
from scheduler.engine.inputs import PREFERENCE_WEIGHT, ClusterView, NodeBatch, PlacementRequest, Profile, ScoreParts
from scheduler.engine.rules import gpus, resources
from scheduler.engine.rules.gpus import WHOLE, FragmentationModel
from scheduler.engine.rules.selectors import ByResource, Int64s, Mask, Topology
from scheduler.engine.scores import FREE_WEIGHT, JOB_SPREAD_WEIGHT, UNIT

IMAGE_BONUS: Final = 38
"""The score for a cached image. It outweighs the local shard (36), but not a second attempt on a node (40)."""
LOAD_BONUS: Final = 128
"""The score for the best measured load. Requests still count (80), so a burst does not all go to one node."""
STEP: Final = 40
"""Gradients are rounded to this many thousandths of a GPU. Following the exact gradient packs worse."""
STEPS: Final = 256
"""The number of distinct steps: from 5 GPUs more fragmentation to 5 GPUs less."""


def _free(batch: NodeBatch, request: PlacementRequest) -> tuple[Int64s, Int64s]:
    """Return the shares of CPU and memory that stay free after the placement."""
    cpu, memory = (
        resources.free_share(total_amount, taken, 0, UNIT) - resources.used_share(total_amount, 0, need, UNIT)
        for total_amount, taken, need in zip(batch.capacity[:2], batch.used[:2], request.need[:2], strict=True)
    )
    return cpu, memory


def _least_allocated(batch: NodeBatch, request: PlacementRequest) -> ScoreParts:
    cpu, memory = _free(batch, request)
    return {"cpu-free": cpu, "memory-free": memory}


def _most_allocated(batch: NodeBatch, request: PlacementRequest) -> ScoreParts:
    cpu, memory = _free(batch, request)
    return {"cpu-used": UNIT - cpu, "memory-used": UNIT - memory}


def _balance(batch: NodeBatch, request: PlacementRequest) -> ScoreParts:
    cpu, memory = _free(batch, request)
    return {"balance": UNIT - np.abs(cpu - memory)}


def _unfragmented(batch: NodeBatch, request: PlacementRequest) -> ScoreParts:
    """Score nodes by the GPU fragmentation that the request would add. No change scores half of `UNIT`."""
    assert batch.gpus is not None, "another profile is used if no node has GPUs"
    assert batch.fragmentation is not None, "a batch with GPUs has a fragmentation model"
    left = np.maximum(batch.gpus, 0)
    steps = batch.fragmentation.gradient(
        batch.capacity[0] - batch.used[0], left, request.need[0], request.gpu_thousandths, STEP
    )
    return {
        "unfragmented": np.clip(UNIT // 2 - steps * (UNIT // STEPS), 0, UNIT),
        "gpu-used": UNIT - left.sum(axis=1) * UNIT // (left.shape[1] * WHOLE),
        **_most_allocated(batch, request),
    }


SPREAD: Final = Profile(
    "spread",
    {"cpu-free": FREE_WEIGHT, "memory-free": FREE_WEIGHT, "job-spread": JOB_SPREAD_WEIGHT, "untainted": 96},
    _least_allocated,
    local_bonus=36,
    dynamic_total=lambda free, skew, requested: free,
    static_total=lambda requested: -requested,
)
"""The default. Its local shard bonus (36) is below the cost of a second attempt on a node (40) or a soft taint (48)."""
BINPACK: Final = Profile(
    "binpack",
    {"cpu-used": FREE_WEIGHT, "memory-used": FREE_WEIGHT, "untainted": 176},
    _most_allocated,
    local_bonus=84,
    packs=True,
    # `free` is `NO_FIT` on an unschedulable node. Plain negation would make that the best node.
    dynamic_total=lambda free, skew, requested: -np.abs(free),
    static_total=lambda requested: 2 * FREE_WEIGHT * UNIT + requested,
)
"""The local shard bonus outweighs usage (80), so that concurrent planners fill different nodes."""
BALANCED: Final = Profile(
    "balanced",
    {"balance": 2 * FREE_WEIGHT, "job-spread": JOB_SPREAD_WEIGHT, "untainted": 96},
    _balance,
    local_bonus=36,
    dynamic_total=lambda free, skew, requested: -2 * FREE_WEIGHT * np.abs(skew - requested),
    static_total=lambda requested: 2 * FREE_WEIGHT * UNIT + 0 * requested,  # the same constant for every node
)
FRAGMENTATION: Final = Profile(
    "fragmentation",
    {"unfragmented": 4 * STEPS, "gpu-used": 2, "cpu-used": 1, "memory-used": 1, "untainted": 4 * STEPS},
    _unfragmented,
    local_bonus=8,
    packs=True,
    scores_gpus=True,
    cache_key=lambda request: request.gpu_thousandths,
)
"""One step of fragmentation outweighs how full a node is."""
BUILT_IN: Final[Mapping[str, Profile]] = {
    profile.name: profile for profile in (SPREAD, BINPACK, BALANCED, FRAGMENTATION)
}


def profile_name(chosen: Mapping[str, str], own: str, namespace: str, default: Profile = SPREAD) -> str:
    """Return the job's own profile name, else its namespace's, else the cluster's, else that of `default`."""
    return own or chosen.get(namespace) or chosen.get("") or default.name


def batch_default(view: ClusterView, gpu_thousandths: int, pool: str) -> Profile:
    """Return the default profile of a batch job: `fragmentation` if it competes for nodes with GPUs.

    A job without GPUs competes too, if other jobs request GPUs and its pool consists mostly of such nodes. Spreading it
    would take the CPUs of the emptiest nodes and strand their GPUs: on the openb trace, 86 % of the GPUs are then
    allocated instead of 95 %.
    """
    competes = gpu_thousandths or (view.gpu_demand and pool in view.gpu_pools)
    return FRAGMENTATION if competes and view.gpus is not None else SPREAD


def profile_of(view: ClusterView, request: PlacementRequest) -> Profile:
    """Return the profile for a request.

    `fragmentation` falls back to `binpack` if no node has GPUs. A profile unknown to this replica falls back to
    `spread`.
    """
    default = batch_default(view, request.gpu_thousandths, request.pool) if request.is_batch else SPREAD
    name = profile_name(view.profile_names, request.profile, request.incoming.namespace, default)
    profile = BUILT_IN.get(name) or view.profiles.get(name, SPREAD)
    return BINPACK if profile is FRAGMENTATION and view.gpus is None else profile


def fragmentation_model(view: ClusterView) -> FragmentationModel | None:
    """Return the model for the typical GPU demand, or None if no node has GPUs."""
    return None if view.gpus is None else FragmentationModel(view.gpu_demand, view.gpus.shape[1])


def profile_mask(view: ClusterView, request: PlacementRequest) -> Mask:
    """Return the nodes that pass the profile's own filter."""
    admits = profile_of(view, request).filter_nodes
    return np.ones(len(view), dtype=bool) if admits is None else admits(node_batch(view, view.used), request)


def node_batch(view: ClusterView, used: ByResource) -> NodeBatch:
    """Return all nodes as a batch, without a fragmentation model."""
    topology = view.topology or Topology(view.labels, len(view))
    return NodeBatch(view.capacity, used, view.gpus, resources=view.resources, topology=topology)


def parts(view: ClusterView, request: PlacementRequest, used: ByResource) -> ScoreParts:
    """Return each score part for every node."""
    profile = profile_of(view, request)
    batch = node_batch(view, used)
    found = profile.score_nodes(
        replace(batch, fragmentation=fragmentation_model(view)) if profile.scores_gpus else batch, request
    )
    if profile.spreads:
        found["job-spread"] = scores.job_spread(request.peers, len(view))
    return found | {"untainted": scores.untainted(view, request)}


def totals(view: ClusterView, request: PlacementRequest, used: ByResource, preferred: Mapping[str, Int64s]) -> Int64s:
    """Return every node's weighted total. `preferred` holds the parts for the request's own preferences."""
    total = profile_of(view, request).total(parts(view, request, used))
    for values in preferred.values():
        total += PREFERENCE_WEIGHT * values
    return total


def image_locality(view: ClusterView, request: PlacementRequest) -> ScoreParts:
    """Return the image-locality part. Empty if no node has the request's image."""
    holders = view.images.get(request.image)
    if not holders:
        return {}
    part = np.zeros(len(view), dtype=np.int64)
    part[list(holders)] = IMAGE_BONUS * UNIT // PREFERENCE_WEIGHT
    return {"image-locality": part}


def measured_load(view: ClusterView, request: PlacementRequest) -> ScoreParts:
    """Return the measured-load part. Empty if the request's pool has no scores. A node without one gets the mean."""
    by_node = view.load_scores.get(request.pool)
    if not by_node:
        return {}
    mean = sum(by_node.values()) // len(by_node)
    percent = np.array([by_node.get(name, mean) for name in view.names], dtype=np.int64)
    return {"measured-load": percent * (LOAD_BONUS * UNIT) // (100 * PREFERENCE_WEIGHT)}


def gpu_packing(view: ClusterView, request: PlacementRequest) -> ScoreParts:
    """Return the gpu-packing part, which fills partly used GPU nodes first. Empty if it does not apply."""
    if not request.gpu_thousandths or view.gpus is None or profile_of(view, request).scores_gpus:
        return {}
    return {"gpu-packing": gpus.fullness(view.gpus, UNIT)}

"""Fixed-point score arithmetic, normalization and tie-breaking.

Scores are integers, because a float sum depends on its order and replicas could then disagree. Nodes are compared by
their total: the weighted sum before it is divided by the weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.engine import marks, resources
from scheduler.engine.selectors import ByResource, Int32s, Int64s
from scheduler.engine.world import PlacementRequest, ClusterView
from scheduler.model import TaintEffect

UNIT: Final = 1 << 16
AMOUNT_MAX: Final = resources.PRODUCT_MAX // UNIT
"""Larger nodes are scored as if they had this size."""
FREE_WEIGHT: Final = 40
"""The weight of free CPU, and that of free memory."""
JOB_SPREAD_WEIGHT: Final = 80
"""The weight of job-spread."""
NO_FIT: Final = -(1 << 29)
"""The total of an infeasible node. The sum of two still fits in 32 bits."""
FIT_THRESHOLD: Final = NO_FIT // 2
"""Every feasible node has a total above this."""
NO_SKEW: Final = NO_FIT // (2 * FREE_WEIGHT)
"""The skew of an unschedulable node. Once weighted, it is below `FIT_THRESHOLD`."""
JOB_SPREAD_MAX: Final = JOB_SPREAD_WEIGHT * UNIT
"""The job-spread total of a node without attempts of the job."""


def free(capacity: ByResource, used: ByResource) -> tuple[Int32s, Int32s]:
    """Return, for each node, the weighted sum of its free CPU and memory shares, and their difference (the skew)."""
    cpu, memory = (
        resources.free_share(total, taken, 0, UNIT) for total, taken in zip(capacity[:2], used[:2], strict=True)
    )
    return (FREE_WEIGHT * (cpu + memory)).astype(np.int32), (cpu - memory).astype(np.int32)


def free_of(capacity: Sequence[int], used: Sequence[int]) -> tuple[int, int]:
    """Like `free`, for one node."""
    cpu, memory, cpu_used, memory_used = capacity[0], capacity[1], used[0], used[1]
    if cpu > AMOUNT_MAX:
        cpu = AMOUNT_MAX
    if memory > AMOUNT_MAX:
        memory = AMOUNT_MAX
    of_cpu = (cpu - cpu_used) * UNIT // cpu if cpu > cpu_used else 0
    of_memory = (memory - memory_used) * UNIT // memory if memory > memory_used else 0
    return FREE_WEIGHT * (of_cpu + of_memory), of_cpu - of_memory


def requested(capacity: ByResource, need: Sequence[int]) -> tuple[Int32s, Int32s]:
    """Return how much the request reduces both results of `free`."""
    cpu, memory = (
        resources.used_share(total, 0, more, UNIT) for total, more in zip(capacity[:2], need[:2], strict=True)
    )
    return (FREE_WEIGHT * (cpu + memory)).astype(np.int32), (cpu - memory).astype(np.int32)


def peer_penalty(peers: Int64s) -> Int32s:
    """Return how much these numbers of attempts of the same job subtract from `JOB_SPREAD_MAX`."""
    taken: Int32s = (JOB_SPREAD_MAX - JOB_SPREAD_WEIGHT * (UNIT // (1 + peers))).astype(np.int32)
    return taken


def peer_penalty_of(peers: int) -> int:
    """Like `peer_penalty`, for one node."""
    return JOB_SPREAD_MAX - JOB_SPREAD_WEIGHT * (UNIT // (1 + peers))


def job_spread(peers: Mapping[int, int], count: int) -> Int64s:
    """Return 1 / (1 + live attempts of the same job) by node, in fixed point."""
    found = np.full(count, UNIT, dtype=np.int64)
    found[list(peers)] = [UNIT // (1 + number) for number in peers.values()]
    return found


def untainted(view: ClusterView, request: PlacementRequest) -> Int64s:
    """Return 1 / (1 + untolerated PreferNoSchedule taints) by node, in fixed point."""
    if not any(taint.effect is TaintEffect.PREFER_NO_SCHEDULE for taint in view.taints):
        return np.full(len(view), UNIT, dtype=np.int64)
    return UNIT // (1 + marks.count_soft_taints(request.tolerations, view.taints, len(view)))

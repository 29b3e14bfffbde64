"""Fixed-point score arithmetic, normalization and tie-breaking.

Scores are integers, because a float sum depends on its order and replicas could then disagree. Nodes are compared by
their total: the weighted sum before it is divided by the weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from zlib import crc32

import numpy as np

from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules import resources, taints
from scheduler.engine.rules.selectors import ByResource, Int32s, Int64s, Mask
from scheduler.model.types import TaintEffect

UNIT: Final = 1 << 16
AMOUNT_MAX: Final = resources.PRODUCT_MAX // UNIT
"""Larger nodes are scored as if they had this size."""
FREE_WEIGHT: Final = 40
"""The weights of free CPU and of free memory."""
JOB_SPREAD_WEIGHT: Final = 80
NO_FIT: Final = -(1 << 29)
"""The total of an infeasible node. The sum of two still fits in 32 bits."""
FIT_THRESHOLD: Final = NO_FIT // 2
"""Every feasible node has a total above this."""
NO_SKEW: Final = NO_FIT // (2 * FREE_WEIGHT)
"""The skew of an unschedulable node. Once weighted, it is below `FIT_THRESHOLD`."""
JOB_SPREAD_MAX: Final = JOB_SPREAD_WEIGHT * UNIT
"""The job-spread total of a node without attempts of the job."""

SCALE: Final = 100
"""Kubernetes' score scale. The planner uses the finer `UNIT`."""

_MIXER: Final = 0x9E3779B1
"""2^32 divided by the golden ratio, which maps similar ids far apart (Knuth, volume 3, section 6.4)."""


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


def peer_penalty(peers: int) -> int:
    """Return how much `peers` attempts of the same job on a node subtract from `JOB_SPREAD_MAX`."""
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
    return UNIT // (1 + taints.count_soft_taints(request.tolerations, view.taints, len(view)))


def normalize(raw: Int64s, unit: int = SCALE) -> Int64s:
    """Scale the lowest value to 0 and the highest to `unit`, rounding down. Equal values all become 0.

    The ratio is computed in floats first, as in Kubernetes, so 29 of 100 gives 28.
    """
    if not len(raw) or (low := int(raw.min())) == (high := int(raw.max())):
        return np.zeros(len(raw), dtype=np.int64)
    scaled: Int64s = (unit * ((raw - low) / (high - low))).astype(np.int64)
    return scaled


def normalize_reversed(raw: Int64s, counted: Mask, unit: int = SCALE) -> Int64s:
    """Score ``unit * (highest + lowest - raw) / highest`` on the `counted` nodes, and 0 elsewhere."""
    values = raw[counted]
    if not len(values):
        return np.zeros(len(raw), dtype=np.int64)
    high, low = int(values.max()), int(values.min())
    scaled = np.full(len(raw), unit, dtype=np.int64) if high == 0 else unit * (high + low - raw) // high
    return np.where(counted, scaled, 0)


def tie_break_start(allocation: str, count: int) -> int:
    """Return the slot at which tie-breaking starts. It depends on the allocation ID, so equal nodes share the load."""
    return ((crc32(allocation.encode()) * _MIXER & 0xFFFFFFFF) * count) >> 32


def first_best(row: Int32s, start: int) -> int:
    """Return the slot with the highest total. Among equals, take the first from `start` on, wrapping around."""
    best = int(row.argmax())
    if best >= start:
        return best
    ahead = start + int(row[start:].argmax())
    return ahead if row.item(ahead) == row.item(best) else best

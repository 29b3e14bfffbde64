"""Resource usage: namespace totals, quota arithmetic, dominant shares and cluster utilisation.

A namespace's dominant share is its largest share of any resource, divided by its weight (Ghodsi et al., "Dominant
Resource Fairness", NSDI 2011). Shares are integers, so every replica orders namespaces the same way.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.gpus import FragmentationModel
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.selectors import ByResource, Int64s
from scheduler.model.resources import GPU, RESOURCES, amounts_by_name
from scheduler.model.types import RESOURCE_PATTERN, Capacity

ALLOCATIONS: Final = "allocations"
DIMENSIONS: Final = (*RESOURCES, GPU, ALLOCATIONS)
"""In millicores, bytes, counts and thousandths of a GPU. Extended resources are dimensions too."""
_NAMED: Final = re.compile(RESOURCE_PATTERN)
UNIT: Final = 1 << 40
"""The share that stands for the whole cluster."""
_ALLOCATIONS_MAX: Final = 1 << 20
"""The nominal number of allocations in a cluster, so that allocations without requests have a share too."""
_NOTHING: Final[Amounts] = {}


def is_dimension(name: str) -> bool:
    """Return whether a quota can be set for this name."""
    return name in DIMENSIONS or _NAMED.fullmatch(name) is not None


def in_order(amounts: Amounts) -> dict[str, int]:
    """Sort amounts for display: `DIMENSIONS` first, then extended resources."""
    named = sorted(name for name in amounts if name not in DIMENSIONS)
    return {name: amounts[name] for name in (*DIMENSIONS, *named) if name in amounts}


def allocation_usage(need: Capacity, gpu_thousandths: int) -> Amounts:
    """Return what one allocation is charged to its namespace. Zero amounts are omitted."""
    return amounts_by_name(need, gpu_thousandths) | {ALLOCATIONS: 1}


def total_capacity(resources: Sequence[str], capacity: ByResource, gpus: Int64s | None) -> Amounts:
    """Return the total capacity of all nodes.

    Args:
        resources: The resource names.
        capacity: By resource and node.
        gpus: Thousandths as (nodes, devices), or None if no node has GPUs.
    """
    amounts = {name: sum(column.tolist()) for name, column in zip(resources, capacity, strict=True)}
    return {**amounts, GPU: 0 if gpus is None else int(gpus.sum()), ALLOCATIONS: _ALLOCATIONS_MAX}


def count_within_limits(limits: Amounts, used: Amounts, per_allocation: Amounts) -> int | None:
    """Return how many more allocations of size `per_allocation` fit under the limits, or None if no limit applies."""
    counts = [(limits[name] - used.get(name, 0)) // amount for name, amount in per_allocation.items() if name in limits]
    return max(0, min(counts)) if counts else None


def dominant_share(used: Amounts, total: Amounts, weight: int) -> int:
    """Return the dominant share, where `UNIT` is the whole cluster, divided by `weight`."""
    return max((amount * UNIT // total[name] for name, amount in used.items() if total.get(name)), default=0) // weight


class Usage:
    """Used amounts by namespace."""

    def __init__(self) -> None:
        self._used: dict[str, dict[str, int]] = {}

    def of(self, namespace: str) -> Amounts:
        """Return a namespace's non-zero usage."""
        return self._used.get(namespace, _NOTHING)

    def names(self) -> list[str]:
        """Return the namespaces with any usage."""
        return sorted(self._used)

    def add(self, namespace: str, per_allocation: Amounts, count: int = 1) -> None:
        """Add `count` allocations of size `per_allocation`. A negative count removes them."""
        used = self._used.get(namespace)
        if used is None:
            used = self._used[namespace] = {}
        for name, amount in per_allocation.items():
            used[name] = used.get(name, 0) + amount * count
        if count < 0:
            self._used[namespace] = used = {name: amount for name, amount in used.items() if amount}
        if not used:
            del self._used[namespace]

    def combined(self, namespace: str, other: Usage) -> Amounts:
        """Return a namespace's usage in this object plus `other`."""
        more, used = other.of(namespace), self.of(namespace)
        return {name: used.get(name, 0) + more.get(name, 0) for name in {**used, **more}} if more else used


class Utilisation(Struct, frozen=True):
    """The cluster-wide utilisation of one resource, in that resource's unit."""

    offered: float
    allocated: float
    free_max: float
    """The largest free amount on any single node."""
    imbalance: float
    """The standard deviation of the nodes' allocated shares."""


def utilisation(offered: Int64s, allocated: Int64s) -> Utilisation | None:
    """Return the utilisation over the nodes that offer the resource, or None if none does."""
    has = offered > 0
    if not has.any():
        return None
    total, used = offered[has].astype(float), allocated[has].astype(float)  # sums of bytes may not fit in 64 bits
    return Utilisation(total.sum(), used.sum(), (total - used).max(initial=0), (used / total).std())


def stranded_shares(offered: Sequence[Int64s], allocated: Sequence[Int64s], allocations: int) -> list[float]:
    """Return, by resource, the share of the free capacity on nodes where an allocation of average size does not fit.

    Args:
        offered, allocated: By resource and node.
        allocations: How many allocations make up `allocated`.
    """
    used = np.array(allocated, dtype=float)
    free = np.maximum(np.array(offered, dtype=float) - used, 0)
    average_request = used.sum(axis=1, keepdims=True) / max(allocations, 1)
    too_full = (free < average_request).any(axis=0)
    return [float(per_node[too_full].sum() / max(per_node.sum(), 1)) for per_node in free]


def fragmented(model: FragmentationModel, cpu_free: Int64s, gpus_free: Int64s) -> float:
    """Return the expected thousandths of idle GPU that a typical task cannot use. 0 if there is no GPU demand."""
    return float(model.fragmented(cpu_free, np.maximum(gpus_free, 0)).sum()) / max(model.tasks, 1)

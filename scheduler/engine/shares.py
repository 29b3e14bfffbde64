"""What namespaces have, next to what they may have and to each other.

Owns: amounts by dimension, how many more fit under limits, and dominant shares.
Must not know: nodes one by one, jobs, or where a limit comes from.

A namespace's share is that of the resource of which it has most, divided by its weight (dominant resource fairness,
Ghodsi et al., NSDI 2011), in whole numbers: the same amounts give the same order everywhere.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from scheduler.dimensions import GPU, RESOURCES, named
from scheduler.engine.resources import Amounts
from scheduler.engine.selectors import ByResource, Int64s
from scheduler.model import RESOURCE_PATTERN, Capacity

ALLOCATIONS: Final = "allocations"
DIMENSIONS: Final = (*RESOURCES, GPU, ALLOCATIONS)
"""Millicores, bytes, counts, thousandths of a GPU; named resources come besides."""
_NAMED: Final = re.compile(RESOURCE_PATTERN)
UNIT: Final = 1 << 40
"""All of a resource that the cluster has."""
_ALLOCATIONS_MAX: Final = 1 << 20
"""What counts as all allocations there can be, so that work that needs nothing counts too."""
_NOTHING: Final[Amounts] = {}


def is_dimension(name: str) -> bool:
    """Whether there may be a quota of it."""
    return name in DIMENSIONS or _NAMED.fullmatch(name) is not None


def in_order(amounts: Amounts) -> dict[str, int]:
    """Amounts as they are listed: `DIMENSIONS` first, then named resources."""
    named = sorted(name for name in amounts if name not in DIMENSIONS)
    return {name: amounts[name] for name in (*DIMENSIONS, *named) if name in amounts}


def taken_by(need: Capacity, gpu_thousandths: int) -> Amounts:
    """What one allocation counts for; what it does not need is left out."""
    return named(need, gpu_thousandths) | {ALLOCATIONS: 1}


def whole(resources: Sequence[str], capacity: ByResource, gpus: Int64s | None) -> Amounts:
    """What all nodes have together.

    Args:
        resources: their names.
        capacity: by resource and node.
        gpus: (nodes, devices): thousandths of each; None where no node has any.
    """
    amounts = {name: sum(column.tolist()) for name, column in zip(resources, capacity, strict=True)}
    return {**amounts, GPU: 0 if gpus is None else int(gpus.sum()), ALLOCATIONS: _ALLOCATIONS_MAX}


def fitting(limits: Amounts, taken: Amounts, each: Amounts) -> int | None:
    """How many more allocations fit under limits that take `each`; None when no limit concerns them."""
    counts = [(limits[name] - taken.get(name, 0)) // amount for name, amount in each.items() if name in limits]
    return max(0, min(counts)) if counts else None


def share(taken: Amounts, of: Amounts, weight: int) -> int:
    """The dominant share, in `UNIT`s, by weight."""
    return max((amount * UNIT // of[name] for name, amount in taken.items() if of.get(name)), default=0) // weight


class Usage:
    """What is taken, by namespace."""

    def __init__(self) -> None:
        self._taken: dict[str, dict[str, int]] = {}

    def of(self, namespace: str) -> Amounts:
        """What a namespace has; nothing is left out of it that is not 0."""
        return self._taken.get(namespace, _NOTHING)

    def names(self) -> list[str]:
        """Namespaces that have anything."""
        return sorted(self._taken)

    def take(self, namespace: str, each: Amounts, count: int = 1) -> None:
        """So many more allocations; with a `count` below 0, fewer."""
        taken = self._taken.get(namespace)
        if taken is None:
            taken = self._taken[namespace] = {}
        for name, amount in each.items():
            taken[name] = taken.get(name, 0) + amount * count
        if count < 0:
            self._taken[namespace] = taken = {name: amount for name, amount in taken.items() if amount}
        if not taken:
            del self._taken[namespace]

    def together(self, namespace: str, other: Usage) -> Amounts:
        """What it has here and there."""
        more, taken = other.of(namespace), self.of(namespace)
        return {name: taken.get(name, 0) + more.get(name, 0) for name in {**taken, **more}} if more else taken

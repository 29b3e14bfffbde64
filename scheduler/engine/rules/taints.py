"""Taints and tolerations, node selectors and pools, with Kubernetes semantics, for all nodes at once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final

import numpy as np
from msgspec import UNSET

from scheduler.engine.rules.selectors import Int64s, Mask, NodeSlots, mask_of
from scheduler.model.types import ALL_POOLS, POOL_LABEL, Taint, TaintEffect, Toleration
from scheduler.model.units import whole_number

HARD_EFFECTS: Final = (TaintEffect.NO_SCHEDULE, TaintEffect.NO_EXECUTE)
"""The effects that forbid new placements."""


def tolerates(toleration: Toleration, taint: Taint) -> bool:
    """Return whether a toleration matches a taint.

    An empty effect or key matches all. ``Exists`` matches any value and ``Equal`` the same value. ``Gt`` and ``Lt``
    compare integers.
    """
    if toleration.effect and toleration.effect != taint.effect:
        return False
    if toleration.key and toleration.key != taint.key:
        return False
    if toleration.operator in ("Gt", "Lt"):
        return _compares(toleration, taint.value)
    return toleration.operator == "Exists" or toleration.value == taint.value


def _compares(toleration: Toleration, text: str) -> bool:
    value, bound = whole_number(text), whole_number(toleration.value)
    if value is None or bound is None:
        return False
    return value > bound if toleration.operator == "Gt" else value < bound


def is_tolerated(tolerations: Sequence[Toleration], taint: Taint) -> bool:
    """Return whether any toleration matches the taint."""
    return any(tolerates(toleration, taint) for toleration in tolerations)


def tolerated_s(tolerations: Sequence[Toleration], taint: Taint) -> float:
    """Return the seconds allowed by the first matching toleration: inf if unlimited, 0 if none matches."""
    first = next((toleration for toleration in tolerations if tolerates(toleration, taint)), None)
    if first is None:
        return 0
    return inf if first.seconds is UNSET else first.seconds


def untolerated(
    tolerations: Sequence[Toleration], taints: Iterable[Taint], effects: Sequence[TaintEffect] = HARD_EFFECTS
) -> list[Taint]:
    """Return the taints with one of `effects` that are not tolerated indefinitely.

    Unlike in Kubernetes, a time-limited toleration does not allow placement. The allocation could otherwise be placed
    and evicted repeatedly.
    """
    return [taint for taint in taints if taint.effect in effects and tolerated_s(tolerations, taint) < inf]


def selector_mask(selector: Sequence[tuple[str, str]], labels: Mapping[tuple[str, str], NodeSlots], count: int) -> Mask:
    """Return the nodes that have every label of the selector."""
    mask = np.ones(count, dtype=bool)
    for label in selector:
        mask &= mask_of(labels.get(label, {}), count)
    return mask


def in_pool(pool: str, labels: Mapping[tuple[str, str], NodeSlots], count: int) -> Mask:
    """Return the nodes in the pool."""
    return selector_mask(() if pool == ALL_POOLS else ((POOL_LABEL, pool),), labels, count)


def tolerated_mask(tolerations: Sequence[Toleration], taints: Mapping[Taint, NodeSlots], count: int) -> Mask:
    """Return the nodes without an untolerated hard taint."""
    mask = np.ones(count, dtype=bool)
    for taint in untolerated(tolerations, taints):
        mask &= ~mask_of(taints[taint], count)
    return mask


def count_soft_taints(tolerations: Sequence[Toleration], taints: Mapping[Taint, NodeSlots], count: int) -> Int64s:
    """Count each node's untolerated PreferNoSchedule taints."""
    found = np.zeros(count, dtype=np.int64)
    for taint in untolerated(tolerations, taints, (TaintEffect.PREFER_NO_SCHEDULE,)):
        found += mask_of(taints[taint], count)
    return found

"""Labels and taints: which nodes a request may go to, and which it would rather not.

Owns: Kubernetes' rules of nodeSelector and of toleration, over all nodes at once.
Must not know: where labels and taints come from.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final

import numpy as np
from msgspec import UNSET

from scheduler.engine.selectors import Flags, Holders, Int64s, flags_of
from scheduler.model import ALL_POOLS, POOL_LABEL, Taint, TaintEffect, Toleration
from scheduler.units import whole_number

HARD: Final = (TaintEffect.NO_SCHEDULE, TaintEffect.NO_EXECUTE)
"""Effects that keep new work away altogether."""


def tolerates(toleration: Toleration, taint: Taint) -> bool:
    """Whether one toleration matches one taint.

    An empty effect matches every effect and an empty key every key; ``Exists`` matches every
    value, ``Equal`` the same one, ``Gt`` and ``Lt`` a whole number that is above or below.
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
    """Whether any toleration matches the taint."""
    return any(tolerates(toleration, taint) for toleration in tolerations)


def tolerated_s(tolerations: Sequence[Toleration], taint: Taint) -> float:
    """For how many seconds the first toleration that matches the taint lets work stay; inf: for ever, 0: none does."""
    first = next((toleration for toleration in tolerations if tolerates(toleration, taint)), None)
    if first is None:
        return 0
    return inf if first.seconds is UNSET else first.seconds


def untolerated(
    tolerations: Sequence[Toleration], taints: Iterable[Taint], effects: Sequence[TaintEffect] = HARD
) -> list[Taint]:
    """Those of `taints` with one of `effects` that no toleration matches, or one that ends.

    Unlike in Kubernetes, work does not begin where it would have to leave again: it might, over and over.
    """
    return [taint for taint in taints if taint.effect in effects and tolerated_s(tolerations, taint) < inf]


def selected(selector: Sequence[tuple[str, str]], labels: Mapping[tuple[str, str], Holders], count: int) -> Flags:
    """Which of `count` nodes have every label of the selector."""
    chosen = np.ones(count, dtype=bool)
    for label in selector:
        chosen &= flags_of(labels.get(label, {}), count)
    return chosen


def in_pool(pool: str, labels: Mapping[tuple[str, str], Holders], count: int) -> Flags:
    """Which of `count` nodes are in the pool."""
    return selected(() if pool == ALL_POOLS else ((POOL_LABEL, pool),), labels, count)


def admitted(tolerations: Sequence[Toleration], taints: Mapping[Taint, Holders], count: int) -> Flags:
    """Which of `count` nodes have no hard taint that keeps the request away."""
    open_ = np.ones(count, dtype=bool)
    for taint in untolerated(tolerations, taints):
        open_ &= ~flags_of(taints[taint], count)
    return open_


def reluctance(tolerations: Sequence[Toleration], taints: Mapping[Taint, Holders], count: int) -> Int64s:
    """How many taints each of `count` nodes has that are better avoided: PreferNoSchedule, and not tolerated."""
    found = np.zeros(count, dtype=np.int64)
    for taint in untolerated(tolerations, taints, (TaintEffect.PREFER_NO_SCHEDULE,)):
        found += flags_of(taints[taint], count)
    return found

"""Resource arithmetic: whether a request fits, and the free and used shares of each node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from scheduler.engine.selectors import Flags, Int64s

Amounts = Mapping[str, int]

PRODUCT_MAX: Final = 1 << 62
"""Of an amount and the unit of its score, so that int64 holds it; larger amounts are scored as the largest."""


def room(left: Int64s, need: int) -> Flags:
    """Where `need` fits into what is left.  Needing nothing always fits, also on a node that is over."""
    return np.ones(len(left), dtype=bool) if need <= 0 else left >= need


def free_share(capacity: Int64s, used: Int64s, need: int, unit: int) -> Int64s:
    """Share of each node's capacity that stays free, 0..unit; 0 where there is no capacity."""
    whole = np.minimum(capacity, PRODUCT_MAX // unit)
    return np.maximum(whole - used - need, 0) * unit // np.maximum(whole, 1)


def used_share(capacity: Int64s, used: Int64s | int, need: int, unit: int) -> Int64s:
    """Share of each node's capacity that is taken, 0..unit; 0 where there is no capacity."""
    whole = np.minimum(capacity, PRODUCT_MAX // unit)
    taken = np.minimum(np.maximum(used + need, 0), whole)
    return (taken * unit) // np.maximum(whole, 1)

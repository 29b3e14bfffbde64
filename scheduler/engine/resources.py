"""Resource and host port fit, and the free and used shares of each node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from scheduler.engine.selectors import Mask, Int64s

Amounts = Mapping[str, int]

PRODUCT_MAX: Final = 1 << 62
"""The limit for an amount times a score unit, so that it fits in int64. Larger amounts are clamped."""


def fit_mask(left: Int64s, need: int) -> Mask:
    """Return the nodes on which `need` fits. A need of 0 fits even on an overallocated node."""
    return np.ones(len(left), dtype=bool) if need <= 0 else left >= need


def free_share(capacity: Int64s, used: Int64s, need: int, unit: int) -> Int64s:
    """Return the share of each node that stays free, from 0 to `unit`. It is 0 without capacity."""
    total = np.minimum(capacity, PRODUCT_MAX // unit)
    return np.maximum(total - used - need, 0) * unit // np.maximum(total, 1)


def used_share(capacity: Int64s, used: Int64s | int, need: int, unit: int) -> Int64s:
    """Return the share of each node that is used, from 0 to `unit`. It is 0 without capacity."""
    total = np.minimum(capacity, PRODUCT_MAX // unit)
    taken = np.minimum(np.maximum(used + need, 0), total)
    return (taken * unit) // np.maximum(total, 1)

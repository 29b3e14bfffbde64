from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.engine.selectors import Mask, Int64s

SCALE: Final = 100
"""Kubernetes' score scale. The planner uses the finer `UNIT`."""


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

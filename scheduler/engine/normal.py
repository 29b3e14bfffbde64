"""Raw scores on one scale, so that they can be weighed against each other.

Owns: the two ways to bring the scores of the candidate nodes to 0..unit.
Must not know: what a score is about.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.engine.selectors import Flags, Int64s

SCALE: Final = 100
"""Kubernetes' scale; the placer uses a finer one."""


def by_range(raw: Int64s, unit: int = SCALE) -> Int64s:
    """From 0 for the lowest to `unit` for the highest, cut off; 0 where all are alike.

    The share comes first, in floats, as Kubernetes has it: 29 of 100 are 28.
    """
    if not len(raw) or (low := int(raw.min())) == (high := int(raw.max())):
        return np.zeros(len(raw), dtype=np.int64)
    scaled: Int64s = (unit * ((raw - low) / (high - low))).astype(np.int64)
    return scaled


def by_absence(raw: Int64s, counted: Flags, unit: int = SCALE) -> Int64s:
    """Best where there is least: ``unit·(highest + lowest - raw)/highest`` over the nodes `counted`, 0 for others."""
    of = raw[counted]
    if not len(of):
        return np.zeros(len(raw), dtype=np.int64)
    high, low = int(of.max()), int(of.min())
    scaled = np.full(len(raw), unit, dtype=np.int64) if high == 0 else unit * (high + low - raw) // high
    return np.where(counted, scaled, 0)

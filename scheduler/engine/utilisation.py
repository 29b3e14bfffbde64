from __future__ import annotations

import numpy as np
from msgspec import Struct

from scheduler.engine.fragmentation import FragmentationModel
from scheduler.engine.selectors import Int64s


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


def fragmented(model: FragmentationModel, cpu_free: Int64s, gpus_free: Int64s) -> float:
    """Return the expected thousandths of idle GPU that a typical task cannot use. 0 if there is no GPU demand."""
    return float(model.fragmented(cpu_free, np.maximum(gpus_free, 0)).sum()) / max(model.tasks, 1)

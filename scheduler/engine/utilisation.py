"""How full the nodes are that take work, and how evenly.

Owns: these figures, worked out on whole columns.  Must not know: metric names, or what workloads really use.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.selectors import Int64s


class Utilisation(Struct, frozen=True):
    """Of one resource, in its own unit."""

    offered: float
    booked: float
    free_max: float
    """The most that a single node has left."""
    imbalance: float
    """Standard deviation of the nodes' booked shares."""


def utilisation(offered: Int64s, booked: Int64s) -> Utilisation | None:
    """Over the nodes that offer any of a resource; None when none does."""
    has = offered > 0
    if not has.any():
        return None
    whole, taken = offered[has].astype(float), booked[has].astype(float)  # sums of bytes may not fit in 64 bits
    return Utilisation(whole.sum(), taken.sum(), (whole - taken).max(initial=0), (taken / whole).std())


def fragmented(usual: UsualWork, cpu_free: Int64s, gpus_free: Int64s) -> float:
    """Thousandths of idle GPUs that a task drawn from the usual work could not use; 0 without such work."""
    return float(usual.fragmented(cpu_free, np.maximum(gpus_free, 0)).sum()) / max(usual.tasks, 1)

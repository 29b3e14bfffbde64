"""A histogram of durations that is cheap enough for hot paths."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

_FIRST_BOUND_NS = 31_250


BOUNDS_NS = tuple(_FIRST_BOUND_NS << power for power in range(16))
"""Default upper bounds of the histogram buckets: 31 µs to 1 s, each twice the one before."""


LONG_BOUNDS_NS = tuple(_FIRST_BOUND_NS << power for power in range(3, 21))
"""Bounds for waits on other replicas: 250 µs to 33 s."""


class Histogram:
    """A histogram of durations. The last bucket holds values above all bounds.

    Attributes:
        counts: Non-cumulative count per bucket.
        total_ns, count, max_ns: Statistics over all observations.
    """

    __slots__ = ("bounds_ns", "count", "counts", "max_ns", "total_ns")

    def __init__(self, bounds_ns: Sequence[int] = BOUNDS_NS) -> None:
        self.bounds_ns = bounds_ns
        self.counts = [0] * (len(bounds_ns) + 1)
        self.total_ns = 0
        self.count = 0
        self.max_ns = 0

    def observe(self, duration_ns: int, count: int = 1) -> None:
        """Record `count` operations that took `duration_ns` each."""
        self.counts[bisect_left(self.bounds_ns, duration_ns)] += count
        self.total_ns += duration_ns * count
        self.count += count
        if duration_ns > self.max_ns:
            self.max_ns = duration_ns


def quantile_ns(counts: Sequence[int], quantile: float) -> int:
    """Return the upper bound of the `BOUNDS_NS` bucket that contains the quantile, or 0 if all counts are 0.

    The overflow bucket's bound is taken to be twice the last bound.
    """
    rank, seen = quantile * sum(counts), 0
    for bucket, counted in enumerate(counts):
        seen += counted
        if counted and seen >= rank:
            return _FIRST_BOUND_NS << bucket
    return 0

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

_FIRST_BOUND_NS = 31_250

BOUNDS_NS = tuple(_FIRST_BOUND_NS << power for power in range(16))
"""Upper bounds of the histograms' buckets: 31 µs to 1 s, each twice the one before."""


class Histogram:
    """A histogram of durations. The last bucket holds values above all bounds.

    Attributes:
        counts: Non-cumulative count per bucket.
        total_ns, count, last_ns, max_ns: Statistics over all observations.
    """

    __slots__ = ("count", "counts", "last_ns", "max_ns", "total_ns")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_NS) + 1)
        self.total_ns = 0
        self.count = 0
        self.last_ns = 0
        self.max_ns = 0

    def observe(self, duration_ns: int) -> None:
        """Count one duration."""
        self.counts[bisect_left(BOUNDS_NS, duration_ns)] += 1
        self.total_ns += duration_ns
        self.count += 1
        self.last_ns = duration_ns
        if duration_ns > self.max_ns:
            self.max_ns = duration_ns

    def quantile_ns(self, quantile: float) -> int:
        """Return the upper bound of the bucket that contains the quantile, or 0 if there are no observations."""
        bound_ns = quantile_ns(self.counts, quantile)
        return bound_ns if bound_ns <= BOUNDS_NS[-1] else self.max_ns


def quantile_ns(counts: Sequence[int], quantile: float) -> int:
    """Return the upper bound of the bucket that contains the quantile, or 0 if all counts are 0.

    The overflow bucket's bound is taken to be twice the last bound.
    """
    rank, seen = quantile * sum(counts), 0
    for bucket, counted in enumerate(counts):
        seen += counted
        if counted and seen >= rank:
            return _FIRST_BOUND_NS << bucket
    return 0


class Counters:
    """A driver's counters, written only on the event loop and read when metrics are scraped.

    Attributes:
        writes, written_bytes: Latency and total size of log writes.
        turns: How long each driver turn blocked the event loop.
        freezes: How long freezing the state blocked the event loop.
        steps: Events passed to the core.
        received, received_dropped: Messages processed, and messages dropped as invalid or because the inbox was full.
        proposed, refused: Proposals received, and calls rejected.
        snapshots, installed: Snapshots written locally, and installed from a leader.
        chunks_sent, chunks_taken: Snapshot chunks sent and received.
        segments_removed: Log segments deleted after snapshots.
        lease_reads: Reads served by lease.
        applied: Entries applied.
        elections: Elections won.
    """

    def __init__(self) -> None:
        self.writes = Histogram()
        self.turns = Histogram()
        self.freezes = Histogram()
        self.snapshots = 0
        self.installed = 0
        self.chunks_sent = 0
        self.chunks_taken = 0
        self.segments_removed = 0
        self.written_bytes = 0
        self.steps = 0
        self.received = 0
        self.received_dropped = 0
        self.proposed = 0
        self.refused = 0
        self.lease_reads = 0
        self.applied = 0
        self.elections = 0

"""Limit the capacity that reservations for batch jobs keep idle in each node pool.

In a long backlog every job is overdue. Without a limit, one reservation follows another, and the queue becomes first
come, first served. The idle capacity then makes the backlog longer still. A longer reservation delay only postpones
that.

Each pool has a token bucket, stored as the time at which it is full again. While it is empty, no reservation is made
and jobs start as they fit. Existing reservations stay, and the bucket refills with time alone, so no job starves.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec import Struct

from scheduler.engine.usage import UNIT
from scheduler.state.pages import Section, Value

IDLE_PERCENT: Final = 2
"""The refill rate, as a share of the pool's capacity."""
BURST_DELAYS: Final = 9
"""An empty bucket is full again after this many reservation delays. A busy day must not empty it."""
PAUSE_DELAYS_MAX: Final = 6
"""A bucket stays empty for at most this many reservation delays, however much the last reservation cost."""
SAMPLE_MS: Final = 300_000
"""How often idle capacity is charged. Each charge takes a log entry."""


class Bucket(Struct, frozen=True, gc=False, array_like=True):
    """The Unix times of a pool's last charge, and at which its bucket is full again."""

    charged_ms: int = 0
    full_ms: int = 0


class IdleBudgets:
    """The buckets by pool. All times are Unix milliseconds, and `delay_ms` is `Reserve.delay_ms`."""

    def __init__(self) -> None:
        self.buckets: dict[str, Bucket] = {}
        """Replaced rather than modified, because a snapshot may share it."""

    def paused_until_ms(self, pool: str, delay_ms: int) -> int:
        """Return the time from which the pool can afford another reservation."""
        bucket = self.buckets.get(pool, Bucket())
        # The delay may have been shortened since the last charge.
        return min(bucket.full_ms - BURST_DELAYS * delay_ms, bucket.charged_ms + PAUSE_DELAYS_MAX * delay_ms)

    def next_charge_ms(self, pool: str, reserved_ms: int, delay_ms: int) -> int | None:
        """Return when to charge for the reservation that was made at `reserved_ms`, or None if it is free.

        One that was allowed during a pause is free. A stream of them could otherwise prolong the pause forever.
        """
        charged_ms = self.buckets.get(pool, Bucket()).charged_ms
        if charged_ms <= reserved_ms < self.paused_until_ms(pool, delay_ms):
            return None
        # Samples follow the clock rather than the reservation, so that short reservations pay their share too.
        return (max(charged_ms, reserved_ms) // SAMPLE_MS + 1) * SAMPLE_MS

    def charge(self, pool: str, idle_share: int, now_ms: int, delay_ms: int) -> None:
        """Charge for one sample in which `idle_share` was idle, where `UNIT` is the whole pool."""
        refill_ms = SAMPLE_MS * idle_share * 100 // (IDLE_PERCENT * UNIT)
        full_ms = max(now_ms, self.buckets.get(pool, Bucket()).full_ms) + refill_ms
        full_ms = min(full_ms, now_ms + (BURST_DELAYS + PAUSE_DELAYS_MAX) * delay_ms)
        # A full bucket is kept for one sample, or two pools would erase each other's last charge in every pass.
        buckets = {name: bucket for name, bucket in self.buckets.items() if bucket.full_ms + SAMPLE_MS > now_ms}
        buckets[pool] = Bucket(now_ms, full_ms)
        self.buckets = dict(sorted(buckets.items()))

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"holds/idle_budgets": Value(dict[str, Bucket], lambda: self.buckets, partial(setattr, self, "buckets"))}

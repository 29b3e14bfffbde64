"""Find out whether a follower can serve reads over a slow link to its leader.

The round trip alone cannot tell. Timeouts adapt to a steady one of several seconds. On a saturated link, the same
measurement is out of date when it arrives, because the queue has grown since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.errors import SkerryError

SLOW_ROUND_TRIP_S = 1.5
"""A link with this round trip or more counts only while probes succeed."""
PROBED_ROUND_TRIP_S = SLOW_ROUND_TRIP_S / 2
"""Probes begin earlier, so that readiness does not flap if the round trip varies around the limit."""
TIMEOUT_S = 0.5
"""Shorter than a client's timeout, so that probes fail first. The barrier adds time for latency to both."""
INTERVAL_S = 0.5


class ReadProbe:
    """Take one read barrier after another while the link to the leader is slow. A fast link carries no probes.

    Args:
        round_trip_s: Returns the round trip to the leader, or None without a healthy link to it.
        barrier: Waits for a linearizable read point, given `timeout_s`.
    """

    def __init__(self, round_trip_s: Callable[[], float | None], barrier: Callable[..., Awaitable[int]]) -> None:
        self._round_trip_s = round_trip_s
        self._barrier = barrier
        self._has_succeeded = False

    def link_serves_reads(self) -> bool:
        """Return whether the link is healthy, and either is fast or has passed the latest probe."""
        round_trip_s = self._round_trip_s()
        return round_trip_s is not None and (round_trip_s < SLOW_ROUND_TRIP_S or self._has_succeeded)

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._has_succeeded = await self._probe()

    async def _probe(self) -> bool:
        round_trip_s = self._round_trip_s()
        if round_trip_s is None or round_trip_s < PROBED_ROUND_TRIP_S:
            return False
        try:
            await self._barrier(timeout_s=TIMEOUT_S)
        except SkerryError:
            return False
        return True

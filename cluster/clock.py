"""The system clock, and `Wakeup`, an interruptible sleep.

Only I/O code holds a clock. Decision code receives the time as an argument.
"""

from __future__ import annotations

import time
from typing import Protocol


class WallClock(Protocol):
    """A source of both monotonic time and wall time."""

    def now_ns(self) -> int:
        """Return monotonic nanoseconds, including time spent suspended."""
        ...

    def wall_ns(self) -> int:
        """Return Unix time in nanoseconds; it may jump."""
        ...


class SystemClock:
    """CLOCK_BOOTTIME for deadlines and CLOCK_REALTIME for timestamps; implements `raft.protocols.Clock`.

    Unlike CLOCK_MONOTONIC, CLOCK_BOOTTIME advances during suspend. Leases and election timeouts must keep running then,
    because the rest of the cluster does.
    """

    __slots__ = ()

    def now_ns(self) -> int:
        """Return nanoseconds since boot, including time spent suspended."""
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def wall_ns(self) -> int:
        """Return Unix time in nanoseconds. Safety must never depend on it."""
        return time.time_ns()

"""The system clock, and two ways to wait: `Wakeup`, an interruptible sleep, and `Pacer`, which spreads out a burst.

Only I/O code holds a clock. Decision code receives the time as an argument.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Protocol

_TIMER_SLACK_S = 0.001
"""uvloop rounds timers to whole milliseconds. A timer that fires early would make the caller spin."""


class WallClock(Protocol):
    """A source of both monotonic time and wall time."""

    def now_ns(self) -> int:
        """Return monotonic nanoseconds, including time spent suspended."""
        ...

    def wall_ns(self) -> int:
        """Return Unix time in nanoseconds; it may jump."""
        ...


class SystemClock:
    """CLOCK_BOOTTIME for deadlines and CLOCK_REALTIME for timestamps; implements `cluster.protocols.Clock`.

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


class Wakeup:
    """An auto-resetting `asyncio.Event` for one waiting task, used to wake a periodic loop early."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        """End the current wait, or the next one if no task is waiting."""
        self._event.set()

    def set_after(self, delay_s: float) -> asyncio.TimerHandle:
        """Call `set` after a delay. Unlike the timeout of `wait`, another task can cancel this."""
        return asyncio.get_running_loop().call_later(delay_s + _TIMER_SLACK_S, self.set)

    async def wait(self, timeout_s: float = inf) -> bool:
        """Wait up to `timeout_s` seconds and return whether the event was set."""
        if timeout_s == inf:
            await self._event.wait()
        elif not self._event.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s and timeout_s + _TIMER_SLACK_S):
                    await self._event.wait()
        was_set = self._event.is_set()
        self._event.clear()
        return was_set


class Pacer:
    """Start at most `per_iteration` pieces of work per event loop iteration, in order of arrival.

    The loop polls its sockets and timers between iterations. Raft messages bypass the pacer, so they wait
    for one portion of a burst instead of all of it.
    """

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = per_iteration
        self._started = 0
        self._queue: deque[Callable[[], object]] = deque()

    def call(self, start: Callable[[], object]) -> None:
        """Call `start` now or in a later iteration. It must not raise."""
        if self.try_start():
            start()
        else:
            self._queue.append(start)

    def try_start(self) -> bool:
        """Take a turn if this iteration has one left, and return whether it had."""
        if self._started >= self._per_iteration:
            return False
        if not self._started:
            asyncio.get_running_loop().call_soon(self._next_iteration)
        self._started += 1
        return True

    async def wait(self) -> None:
        """Return when the caller may start its work."""
        turn = asyncio.Event()
        self.call(turn.set)
        await turn.wait()

    def _next_iteration(self) -> None:
        self._started = 0
        for _ in range(min(self._per_iteration, len(self._queue))):
            self.call(self._queue.popleft())

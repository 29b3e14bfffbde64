from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

_TIMER_SLACK_S = 0.001
"""uvloop rounds timers to whole milliseconds. A timer that fires early would make the caller spin."""


class Wakeup:
    """An auto-resetting `asyncio.Event` for one waiting task, used to wake a periodic loop early."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        """End the current wait, or the next one if no task is waiting."""
        self._event.set()

    async def wait(self, timeout_s: float = inf) -> bool:
        """Wait up to `timeout_s` seconds and return whether the event was set."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s == inf else timeout_s and timeout_s + _TIMER_SLACK_S):
                await self._event.wait()
        was_set = self._event.is_set()
        self._event.clear()
        return was_set

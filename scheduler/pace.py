from __future__ import annotations

import asyncio


class Throttle:
    """Let the first caller through at once, and release later callers in batches, at most once per `interval_s`."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._next_s = 0.0
        self._released: asyncio.Event | None = None

    async def wait(self) -> None:
        """Wait for the next release."""
        if self._released is None:
            loop = asyncio.get_running_loop()
            now_s = loop.time()
            if now_s >= self._next_s:
                self._next_s = now_s + self._interval_s
                return
            self._released = asyncio.Event()
            loop.call_at(self._next_s, self._release, loop)
        await self._released.wait()

    def _release(self, loop: asyncio.AbstractEventLoop) -> None:
        assert self._released is not None, "the first waiter creates the event"
        self._released.set()
        self._released, self._next_s = None, loop.time() + self._interval_s

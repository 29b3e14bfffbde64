from __future__ import annotations

import asyncio


class Pace:
    """Let the first caller through at once, and release later callers in batches, at most once per `interval_s`."""

    def __init__(self, apart_s: float) -> None:
        self._apart_s = apart_s
        self._next_s = 0.0
        self._opens: asyncio.Event | None = None

    async def wait(self) -> None:
        """Wait for the next release."""
        if self._opens is None:
            loop = asyncio.get_running_loop()
            now_s = loop.time()
            if now_s >= self._next_s:
                self._next_s = now_s + self._apart_s
                return
            self._opens = asyncio.Event()
            loop.call_at(self._next_s, self._open, loop)
        await self._opens.wait()

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        assert self._opens is not None, "the first waiter creates the event"
        self._opens.set()
        self._opens, self._next_s = None, loop.time() + self._apart_s

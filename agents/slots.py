"""Slots that attempts wait for, with a share for each namespace."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from scheduler.model.shares import is_within_share, namespace_of


class SharedSlots:
    """A semaphore with `total` slots that applies `is_within_share`. Each namespace has its own queue."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._holders: list[str] = []
        self._queues: dict[str, deque[asyncio.Future[None]]] = {}

    def try_take(self, allocation: str) -> bool:
        """Take a slot if the allocation's namespace may have one now. The caller must then `release` it."""
        namespace = namespace_of(allocation)
        is_granted = is_within_share(namespace, self._holders, self._total)
        if is_granted:
            self._holders.append(namespace)
        return is_granted

    def release(self, allocation: str) -> None:
        """Free a slot, and serve the waiting namespaces that hold the fewest."""
        self._holders.remove(namespace_of(allocation))
        while self._queues:
            namespace = min(self._queues, key=self._holders.count)
            if not is_within_share(namespace, self._holders, self._total):
                return
            queue = self._queues.pop(namespace)
            granted = queue.popleft()
            if queue:
                self._queues[namespace] = queue  # at the end, so that equal namespaces take turns
            if not granted.cancelled():
                self._holders.append(namespace)
                granted.set_result(None)

    @asynccontextmanager
    async def hold(self, allocation: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it during the block."""
        if not self.try_take(allocation):
            granted = asyncio.get_running_loop().create_future()
            self._queues.setdefault(namespace_of(allocation), deque()).append(granted)
            try:
                await granted
            except asyncio.CancelledError:
                if not granted.cancelled():  # the slot arrived just before the cancellation
                    self.release(allocation)
                raise
        try:
            yield
        finally:
            self.release(allocation)

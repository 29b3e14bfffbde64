"""Simulated worker threads and disk latency.

A work item runs atomically in one step of the loop, after its latency has passed. A crash before that step leaves the
work undone. A crash just after it leaves the work done but its completion unreported.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from random import Random
from typing import Any, Final, Generic, TypeVar

from chaos.simulation.loop.event_loop import SimLoop
from chaos.simulation.net.links import US

Item = TypeVar("Item")
SYNC_NS: Final = (100 * US, 2_000 * US)
WAKE_NS: Final = (2 * US, 40 * US)
"""Latency from the end of a work item until the event loop is notified."""


class DiskLatency:
    """The latency model of a machine's disk.

    Args:
        loop: The simulation's event loop.
        rng: Used only for latency.
        sync_ns: (min, max) duration of one work item.
    """

    def __init__(self, loop: SimLoop, rng: Random, sync_ns: tuple[int, int] = SYNC_NS) -> None:
        self.loop = loop
        self.random = rng.random
        self.sync_ns = sync_ns
        self.extra_ns = 0
        """Extra latency per work item, to simulate a slow disk."""
        self.hung = False
        """Whether all work is blocked. See `hang`."""
        self.stuck: deque[tuple[Any, Any]] = deque()

    def draw_ns(self) -> int:
        """Draw the duration of the next work item."""
        low, high = self.sync_ns
        return low + self.extra_ns + int(self.random() * (high - low))

    def wake_ns(self) -> int:
        """Draw the latency of waking the event loop."""
        return WAKE_NS[0] + int(self.random() * (WAKE_NS[1] - WAKE_NS[0]))

    def hang(self) -> None:
        """Block all work items, including items in progress."""
        self.hung = True

    def unhang(self) -> None:
        """Resume the blocked workers."""
        self.hung = False
        stuck, self.stuck = self.stuck, deque()
        for worker, _ in stuck:
            worker.resume()

    def clear_blocked(self) -> None:
        """Drop the blocked work after a power loss."""
        self.stuck.clear()


class SimWorker(Generic[Item]):
    """One simulated thread. Implements Raft's `Worker` protocol."""

    def __init__(self, storage: DiskLatency, work: Callable[[Item], None], ended: Callable[[], None]) -> None:
        self._storage = storage
        self._loop = storage.loop
        self._work = work
        self._ended = ended
        self._queue: deque[Any] = deque()
        self._context: Context | None = None
        self._busy = False
        self._last_wakeup_ns = 0

    def start(self) -> None:
        """Start processing items."""
        self._context = copy_context()
        self._next()

    def submit(self, item: Item) -> None:
        """Queue one item."""
        self._queue.append((item,))
        self._next()

    def stop(self) -> None:
        """Stop after the queued items."""
        self._queue.append(None)
        self._next()

    def resume(self) -> None:
        """Resume after the disk was hung."""
        self._loop.at(self._loop.now + self._storage.draw_ns(), self._run_item, context=self._context)

    def _next(self) -> None:
        if self._busy or self._context is None or not self._queue:
            return
        self._busy = True
        delay_ns = 1 if self._queue[0] is None else self._storage.draw_ns()
        self._loop.at(self._loop.now + delay_ns, self._run_item, context=self._context)

    def _run_item(self) -> None:
        """Run the next item, whose latency has passed."""
        item = self._queue[0]
        if item is not None and self._storage.hung:
            self._storage.stuck.append((self, item))
            return
        self._queue.popleft()
        loop = self._loop
        assert loop.thread_delay is None, "simulated threads cannot nest"
        loop.thread_delay = self._next_wakeup_ns
        try:
            if item is None:
                self._ended()
            else:
                self._work(*item)
        finally:
            loop.thread_delay = None
            self._busy = False
        if item is not None:
            self._next()

    def _next_wakeup_ns(self) -> int:
        """Return when the loop receives this thread's next callback, preserving their order."""
        self._last_wakeup_ns = max(self._loop.now + self._storage.wake_ns(), self._last_wakeup_ns + 1)
        return self._last_wakeup_ns


class SimThreads:
    """The thread factory of one machine. Implements Raft's `Threads` protocol."""

    def __init__(self, storage: DiskLatency) -> None:
        self._storage = storage

    def worker(self, name: str, work: Callable[[Item], None], on_exit: Callable[[], None]) -> SimWorker[Item]:
        """Create a worker without starting it."""
        return SimWorker(self._storage, work, on_exit)

    def sleep(self, seconds: float) -> None:
        """Return at once. Simulated work takes no CPU time, so nothing waits for it."""

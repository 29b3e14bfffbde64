"""Worker threads behind an interface, so that the simulator can replace them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Generic, Protocol, TypeVar

Item = TypeVar("Item")
Item_contra = TypeVar("Item_contra", contravariant=True)


class Worker(Protocol[Item_contra]):
    """A background thread that processes submitted items in order."""

    def start(self) -> None:
        """Start the thread. Called once, before anything is submitted."""
        ...

    def submit(self, item: Item_contra) -> None:
        """Queue an item without blocking. The caller must bound the number of queued items."""
        ...

    def stop(self) -> None:
        """Stop after the queued items. Called once."""
        ...


class Threads(Protocol):
    """A factory of threads for blocking work."""

    def worker(self, name: str, work: Callable[[Item], None], on_exit: Callable[[], None]) -> Worker[Item]:
        """Create a worker without starting it.

        The worker's thread calls `work` for each item, and `on_exit` once after `stop`. `work` must not raise. Both may
        reach the event loop only through ``call_soon_threadsafe``.
        """
        ...

    def sleep(self, seconds: float) -> None:
        """Block the calling worker, so that other threads get the CPU and the GIL."""
        ...


class _Stop:
    """Sentinel queued after the last item."""


class QueueThread(Generic[Item]):
    """One daemon thread and its queue; satisfies `Worker`."""

    def __init__(self, name: str, work: Callable[[Item], None], on_exit: Callable[[], None]) -> None:
        self._work = work
        self._on_exit = on_exit
        self._queue: SimpleQueue[Item | _Stop] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, item: Item) -> None:
        """Queue one item."""
        self._queue.put(item)

    def stop(self) -> None:
        """Stop the thread after the queued items."""
        self._queue.put(_Stop())

    def _run(self) -> None:
        while not isinstance(item := self._queue.get(), _Stop):
            self._work(item)
        self._on_exit()


class SystemThreads:
    """Threads of the operating system; satisfies `Threads`."""

    __slots__ = ()

    def worker(self, name: str, work: Callable[[Item], None], on_exit: Callable[[], None]) -> Worker[Item]:
        """Create a worker thread without starting it."""
        return QueueThread(name, work, on_exit)

    def sleep(self, seconds: float) -> None:
        """Block the calling thread."""
        time.sleep(seconds)

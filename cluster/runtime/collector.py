"""Keep the pauses of Python's cycle collector short, however many objects a process has.

A full collection scans every tracked object, which takes seconds with thousands of agent sessions. So objects that
survive a collection are frozen in batches (`gc.freeze`), and no later collection scans them. Reference counting still
frees frozen objects. Only objects that end up in an unreachable cycle stay, so code must not leave cycles behind when a
connection ends. Python cannot unfreeze a part of the heap, so the only remedy for such a leak is a full scan.

Some cycles cannot be avoided: asyncio, aiohttp and uvloop leave them when a dial or a future fails. A small heap is
therefore scanned every hour. In a large heap, a scan would outlast an election timeout, so it is a last resort against
running out of memory, far beyond the size of the largest cluster.

Collections are as rare as short pauses allow, because most objects are then freed before anything has scanned them.

The number of unfrozen objects is judged by the CPU time that scanning them takes. Python can only count them by listing
them, and such a list refers to the unfinished objects of other threads: a thread that is building a tuple then fails
with SystemError, because the tuple cannot be resized.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from cluster.telemetry.metrics import Durations

FIRST_GENERATION: Final = 10_000
"""Generation-0 threshold. Scanning this many objects takes a few milliseconds."""
INTERVAL_S_MIN: Final = 0.1
INTERVAL_S_MAX: Final = 1.0
"""Limits of the time between collections. Python's own trigger counts allocations minus deallocations, so it never
fires while new sessions replace old ones, and then scans all of them at once."""
PAUSE_S: Final = 0.006
"""The interval shrinks when a collection takes longer than this."""
FREEZE_S: Final = 0.002
"""The unfrozen objects are frozen once scanning them takes longer than this."""
FULL_SCAN_BLOCKS_MIN: Final = 50_000_000
"""Frozen objects are scanned when `sys.getallocatedblocks` exceeds this, and has doubled since the last such scan.

That takes seconds. A replica with 500,000 allocations and thousands of reconnecting agents has reached a fifth of it.
"""
SMALL_HEAP_BLOCKS_MAX: Final = 1_000_000
SMALL_HEAP_SCAN_INTERVAL_S: Final = 3600.0
"""A replica of a small cluster has about 460,000 blocks, and scans them in 50 to 115 ms."""
STEPS_PER_HEAP_CHECK: Final = 100
"""Counting the blocks visits every arena of the heap."""
REGULAR_INTERVAL_S: Final = 10.0
_OLDEST_GENERATION: Final = 2


def tune_gc() -> None:
    """Exclude all existing objects from garbage collection, and collect less often."""
    gc.freeze()
    gc.set_threshold(FIRST_GENERATION, 10, 10)


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the cycle collector during a block or a decorated function, and then restore its previous state."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def collect_regularly(interval_s: float = REGULAR_INTERVAL_S) -> None:
    """Collect all objects that are created from now on at an interval, for as long as the running event loop runs.

    This suits a process with few objects. Python collects old ones only once their number has grown by a quarter,
    however much memory they hold, so the buffers of ended connections pile up.
    """
    loop = asyncio.get_running_loop()

    def collect() -> None:
        gc.collect()
        loop.call_later(interval_s, collect)

    gc.freeze()
    collect()


def drop_traceback(error: BaseException | None) -> None:
    """Detach a handled exception from its frames, which form a cycle if any of their variables leads back to it."""
    if error is not None:
        error.__traceback__ = error.__context__ = error.__cause__ = None


class Collector:
    """Schedules this process's collections and measures their pauses.

    Args:
        cpu_s: Returns the CPU time of the calling thread.

    Attributes:
        pauses: The duration of every collection since `start`, by Unix time.
        interval_s: The time until the next collection.
    """

    def __init__(self, cpu_s: Callable[[], float] = time.thread_time) -> None:
        self._cpu_s = cpu_s
        self.pauses = Durations()
        self.interval_s = INTERVAL_S_MIN
        self._steps = 0
        self._since_full_scan_s = 0.0
        self._blocks_max = FULL_SCAN_BLOCKS_MIN
        self._started_s = self._started_cpu_s = 0.0
        self._scan_s = 0.0
        """An estimate of the CPU time that scanning the unfrozen survivors would take."""

    def start(self) -> None:
        """Collect for as long as the running event loop runs. Call this once, when startup is complete."""
        tune_gc()
        gc.callbacks.append(self.on_collection)
        self._tick()

    def _tick(self) -> None:
        self.step()
        asyncio.get_running_loop().call_later(self.interval_s, self._tick)

    def step(self) -> None:
        """Collect all unfrozen objects, and adapt the interval to how long that took."""
        began_s = self._cpu_s()
        gc.collect()
        took_s = self._cpu_s() - began_s
        growth = PAUSE_S / max(took_s, PAUSE_S / 2)
        self.interval_s = min(max(self.interval_s * growth, INTERVAL_S_MIN), INTERVAL_S_MAX)
        self._steps += 1
        self._since_full_scan_s += self.interval_s
        if self._steps % STEPS_PER_HEAP_CHECK == 0 and self._is_full_scan_due():
            self._since_full_scan_s = 0.0
            gc.unfreeze()
            gc.collect()
            self._blocks_max = max(FULL_SCAN_BLOCKS_MIN, 2 * sys.getallocatedblocks())

    def _is_full_scan_due(self) -> bool:
        blocks = sys.getallocatedblocks()
        if blocks <= SMALL_HEAP_BLOCKS_MAX:
            return self._since_full_scan_s >= SMALL_HEAP_SCAN_INTERVAL_S
        return blocks > self._blocks_max

    def on_collection(self, phase: str, info: dict[str, int]) -> None:
        """Measure a collection, and freeze the survivors if there are many. This is a `gc.callbacks` function.

        Python's own collections count too. Otherwise a heap that grows fast, as it does while a snapshot is loaded,
        would make the next step long.
        """
        if phase == "start":
            self._started_s, self._started_cpu_s = time.monotonic(), self._cpu_s()
            return
        self.pauses.observe(time.monotonic() - self._started_s, time.time())
        if info["generation"] == _OLDEST_GENERATION:
            self._scan_s = 0.0
        self._scan_s += self._cpu_s() - self._started_cpu_s
        if self._scan_s > FREEZE_S:
            self._scan_s = 0.0
            gc.freeze()

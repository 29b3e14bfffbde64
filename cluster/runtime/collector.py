"""Keep the pauses of Python's cycle collector short, however many objects a process has.

A full collection scans every tracked object, and each agent session has over 100. So objects that survive a
collection are frozen in batches (`gc.freeze`), and later collections skip them. Reference counting still frees frozen
objects. Only objects that end up in an unreachable cycle stay, so code must not leave cycles behind when a connection
ends. As a safety net, everything is scanned once the heap has grown far beyond its expected size.

The number of unfrozen objects is judged by the CPU time that scanning them takes. Python can only count them by listing
them, and such a list refers to the unfinished objects of other threads: a thread that is building a tuple then fails
with SystemError, because the tuple cannot be resized.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections.abc import Callable
from typing import Final

from cluster.telemetry.metrics import Durations

FIRST_GENERATION: Final = 5_000
"""Generation-0 threshold. Scanning this many objects takes a few milliseconds."""
INTERVAL_S: Final = 0.1
"""How often young objects are collected. Python's own trigger counts allocations minus deallocations, so it never
fires while new sessions replace old ones, and then scans all of them at once."""
SCAN_S_MAX: Final = 0.002
"""The oldest generation is collected when scanning it would take longer, and frozen if it takes half of this."""
FULL_SCAN_BLOCKS_MIN: Final = 20_000_000
"""Frozen objects are scanned when `sys.getallocatedblocks` exceeds this, and has doubled since the last such scan.

That takes seconds. A replica with 500,000 allocations and thousands of reconnecting agents has reached half of it.
"""


def tune_gc() -> None:
    """Exclude all existing objects from garbage collection, and collect less often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(FIRST_GENERATION, 10, 10)


class Collector:
    """Schedules this process's collections and measures their pauses.

    Args:
        full_scan_blocks_min: See `FULL_SCAN_BLOCKS_MIN`.
        cpu_s: Returns the CPU time of the calling thread.

    Attributes:
        pauses: The duration of every collection since `start`, by Unix time.
    """

    def __init__(
        self, full_scan_blocks_min: int = FULL_SCAN_BLOCKS_MIN, cpu_s: Callable[[], float] = time.thread_time
    ) -> None:
        self._cpu_s = cpu_s
        self.pauses = Durations()
        self._blocks_min = self._blocks_max = full_scan_blocks_min
        self._started_s = 0.0
        self._scan_s = 0.0
        """An estimate of the CPU time that collecting the oldest generation would take."""

    def start(self) -> None:
        """Collect for as long as the running event loop runs. Call this once, when startup is complete."""
        tune_gc()
        gc.callbacks.append(self._measure)
        self._tick()

    def _tick(self) -> None:
        self.step()
        asyncio.get_running_loop().call_later(INTERVAL_S, self._tick)

    def step(self) -> None:
        """Collect the young objects, and the old ones if there are many."""
        self._scan_s += self._collect(1)
        if self._scan_s <= SCAN_S_MAX:
            return
        self._scan_s = self._collect(2)
        if self._scan_s <= SCAN_S_MAX / 2:
            return
        self._scan_s = 0.0
        if sys.getallocatedblocks() > self._blocks_max:
            gc.unfreeze()
            gc.collect()
            self._blocks_max = max(self._blocks_min, 2 * sys.getallocatedblocks())
        gc.freeze()

    def _collect(self, generation: int) -> float:
        """Collect a generation and the younger ones, and return the CPU time that this took."""
        began_s = self._cpu_s()
        gc.collect(generation)
        return self._cpu_s() - began_s

    def _measure(self, phase: str, _: dict[str, int]) -> None:
        now_s = time.monotonic()
        if phase == "start":
            self._started_s = now_s
        else:
            self.pauses.observe(now_s - self._started_s, time.time())

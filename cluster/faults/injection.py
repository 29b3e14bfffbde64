"""The event loop and the disk of a process that has a fault file (`cluster.faults.fault_file`)."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
import time
from collections.abc import Callable
from contextvars import Context
from math import inf
from pathlib import Path
from typing import Any, Final

import uvloop

from cluster.faults.fault_file import FaultFile, FaultyClock, true_ns
from cluster.runtime.disk import RealDisk, RealFile

POLL_S: Final = 0.01


def new_event_loop(clock: FaultyClock | None) -> asyncio.AbstractEventLoop:
    """Return an event loop whose timers follow `clock`, or a plain one."""
    return uvloop.new_event_loop() if clock is None else _DriftingLoop(clock)


class _DriftingLoop(uvloop.Loop):
    """As in the simulator, a timer runs at the rate that the clock had when the timer was set.

    uvloop's `call_at` is built on the two methods here.
    """

    def __init__(self, clock: FaultyClock) -> None:
        super().__init__()
        self._clock = clock
        self._latest_s = -inf

    def time(self) -> float:
        # uvloop's time advances in steps, while a slow clock's skew falls continuously.
        self._latest_s = max(self._latest_s, super().time() + self._clock.skew_ns() / 1e9)
        return self._latest_s

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_later(delay / self._clock.rate, callback, *args, context=context)


class ImpairedDisk(RealDisk):
    """A real directory whose writes and syncs are slow, hang or fail while the fault file says so."""

    def __init__(self, directory: Path, file: FaultFile) -> None:
        super().__init__(directory)
        self._faults = _DiskFaults(file)

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""
        self._faults.delay()
        super().sync_directory()

    def _file(self, descriptor: int) -> RealFile:
        return _ImpairedFile(descriptor, self._faults)


class _ImpairedFile(RealFile):
    def __init__(self, descriptor: int, faults: _DiskFaults) -> None:
        super().__init__(descriptor)
        self._faults = faults

    def write_at(self, offset: int, data: bytes) -> None:
        self._faults.fail_if_due()
        self._faults.refuse_growth(self, offset + len(data))
        super().write_at(offset, data)

    def sync(self) -> None:
        self._faults.delay()
        self._faults.fail_if_due()
        super().sync()


class _DiskFaults:
    """Applies and counts the faults, on whichever threads use the disk."""

    def __init__(self, file: FaultFile) -> None:
        self._active = file.active
        self._report = file.disk
        self._lock = threading.Lock()

    def delay(self) -> None:
        began_ns, is_first = true_ns(), True
        while True:
            imposed = self._active()
            left_s = inf if imposed.disk_hung else imposed.sync_latency_ms / 1000 - (true_ns() - began_ns) / 1e9
            if left_s <= 0:
                return
            with self._lock:
                report = self._report.read()
                self._report.write(report._replace(delayed=report.delayed + is_first, waiting_at_ns=true_ns()))
            is_first = False
            time.sleep(min(left_s, POLL_S))  # in steps, so that a heal ends the wait

    def fail_if_due(self) -> None:
        with self._lock:
            report = self._report.read()
            if report.failed < self._active().failures:
                self._report.write(report._replace(failed=report.failed + 1, error_at_ns=true_ns()))
                raise OSError(errno.EIO, os.strerror(errno.EIO))

    def refuse_growth(self, file: RealFile, size: int) -> None:
        if self._active().disk_full and size > file.size():
            with self._lock:
                report = self._report.read()
                self._report.write(report._replace(refused=report.refused + 1, error_at_ns=true_ns()))
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

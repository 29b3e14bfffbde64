"""Let a process record in its trace when it ran, so that a reader can see faults that nobody recorded.

A process cannot record that it is being killed or paused, as by ``docker kill`` or ``docker pause``. It can record that
it is alive, once a second, which bounds the time of its death. And it can notice afterwards that its timer fired late.

This module loads no library, because the sandboxer uses it.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from typing import Final, NamedTuple, Self

from cluster.trace_codes import ALIVE_MS, TICK_MS

FREEZE_MS_MIN: Final = 250

_MS_NS: Final = 1_000_000


class Usage(NamedTuple):
    """Three clocks of a process, in nanoseconds.

    Attributes:
        now_ns: The true monotonic time, which no clock fault changes. It advances while the machine is suspended.
        busy_ns: The CPU time of all its threads.
        waited_ns: How long its event loop's thread was runnable, but had no CPU.
    """

    now_ns: int
    busy_ns: int = 0
    waited_ns: int = 0


def system_usage() -> Usage:
    """Read the clocks of the calling thread. See Documentation/scheduler/sched-stats.rst in the kernel."""
    waited_ns = 0
    with contextlib.suppress(OSError, ValueError, IndexError):  # the kernel may lack these statistics
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        try:
            waited_ns = int(os.read(descriptor, 100).split()[1])
        finally:
            os.close(descriptor)
    return Usage(time.clock_gettime_ns(time.CLOCK_BOOTTIME), time.process_time_ns(), waited_ns)


class Watchdog:
    """Emit the `process` events of one process, from `start` to `stop`. It can be used as a context manager.

    Args:
        name: `replica`, `agent`, `sandboxer` or `proxy`.
        emit: The tracer's `emit`.
        silent_ms: Returns the time since the cluster's last response, or 0 if none is overdue.
        call_later: The event loop's. If it is None, the owner calls `tick` every `TICK_MS`.
        usage: Reads the process's clocks.
    """

    def __init__(
        self,
        name: str,
        emit: Callable[..., object],
        *,
        silent_ms: Callable[[], int] = int,
        call_later: Callable[[float, Callable[[], None]], object] | None = None,
        usage: Callable[[], Usage] = system_usage,
    ) -> None:
        self._name = name
        self._emit = emit
        self._silent_ms = silent_ms
        self._call_later = call_later
        self._usage = usage
        self._on_thaw: Callable[[int], None] | None = None
        self._is_running = False
        self._ticked = self._reported = Usage(0)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.stop(has_failed=error_type is not None)

    def start(self, on_thaw: Callable[[int], None] | None = None) -> None:
        """Record that the process has started. After a freeze, `on_thaw` gets the nanoseconds since the last tick."""
        self._on_thaw = on_thaw
        self._is_running = True
        self._ticked = self._reported = self._usage()
        self._emit("process", do="start", name=self._name)
        self.tick()

    def stop(self, *, has_failed: bool = False) -> None:
        """Record that the process is about to exit."""
        self._check_freeze()  # `docker stop` resumes a paused container, and its signal can overtake the next tick
        self._is_running = False
        self._emit("process", do="fail" if has_failed else "stop", name=self._name)

    def tick(self) -> None:
        """Record a freeze since the previous tick, and that the process is alive if that is due."""
        if not self._is_running:
            return
        self._check_freeze()
        now, reported = self._ticked, self._reported
        if now.now_ns - reported.now_ns >= ALIVE_MS * _MS_NS:
            self._reported = now
            amounts = {
                "cpu_wait_ms": max(0, now.waited_ns - reported.waited_ns) // _MS_NS,
                "silent_ms": self._silent_ms(),
            }
            self._emit("process", do="alive", name=self._name, **{key: ms for key, ms in amounts.items() if ms > 0})
        if self._call_later is not None:
            self._call_later(TICK_MS / 1000, self.tick)

    def _check_freeze(self) -> None:
        before, now = self._ticked, self._usage()
        self._ticked = now
        # A timer is also late if the process was busy, or waited for a CPU. Neither is a freeze.
        explained_ns = (now.busy_ns - before.busy_ns) + max(0, now.waited_ns - before.waited_ns)
        frozen_ms = (now.now_ns - before.now_ns - explained_ns) // _MS_NS - TICK_MS
        if frozen_ms >= FREEZE_MS_MIN:
            self._emit("process", do="thaw", name=self._name, frozen_ms=frozen_ms)
            if self._on_thaw is not None:
                self._on_thaw(now.now_ns - before.now_ns)

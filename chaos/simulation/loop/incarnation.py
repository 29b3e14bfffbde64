"""Track which process incarnation each task and callback belongs to, so that crashes and pauses can stop them.

A crash marks the incarnation dead, and none of its callbacks, timers or `finally` blocks run afterwards. Its pending
callbacks are kept alive in `abandoned`, because freeing a suspended coroutine would run its `finally` blocks.
"""

from __future__ import annotations

import time
from contextvars import ContextVar
from typing import Any, Final, Protocol

from cluster.telemetry.trace import Tracer

NS_PER_S: Final = 1_000_000_000


class IncarnationClock(Protocol):
    """The clock of a process incarnation."""

    ppm: int
    """Drift relative to true time, in parts per million."""

    def now_ns(self) -> int:
        """Return the machine's monotonic time in nanoseconds."""
        ...

    def wall_ns(self) -> int:
        """Return the machine's Unix time in nanoseconds."""
        ...

    def true_delay_ns(self, delay_ns: int) -> int:
        """Convert a delay on this clock to true nanoseconds, rounding up."""
        ...


class _RealClock:
    """The real clock, used outside a simulation."""

    ppm = 0

    def __init__(self) -> None:
        self.now_ns = time.monotonic_ns
        self.wall_ns = time.time_ns

    def true_delay_ns(self, delay_ns: int) -> int:
        return delay_ns


class Incarnation:
    """One run of a process, from spawn to exit or crash.

    The loop checks `halted` before every step. It is true while the process is dead or paused.
    """

    __slots__ = ("_tracers", "abandoned", "clock", "dead", "deferred", "halted", "host", "name", "sockets")

    def __init__(self, name: str, host: Any, clock: IncarnationClock) -> None:
        self.name = name
        self.host = host
        self.clock = clock
        self.dead = False
        self.halted = False
        self.abandoned: list[Any] = []
        self.deferred: list[Any] = []
        """Callbacks that came due while the process was paused, in order."""
        self.sockets: dict[Any, None] = {}
        """Open endpoints and listeners, which the machine closes when the process exits."""
        self._tracers: list[Tracer] = []

    def attach_tracer(self, tracer: Tracer) -> None:
        """Register a tracer to be disabled the moment this process dies."""
        tracer.enabled = tracer.enabled and not self.dead
        self._tracers.append(tracer)

    def end(self) -> None:
        """Mark the process dead and disable its tracers."""
        self.dead = self.halted = True
        self.abandoned.extend(self.deferred)
        self.deferred.clear()
        for tracer in self._tracers:
            tracer.enabled = False

    def __repr__(self) -> str:
        return f"<incarnation {self.name}{' dead' if self.dead else ''}>"


ROOT: Final = Incarnation("world", None, _RealClock())
"""The test harness, which uses true time and is never paused or killed."""

INCARNATION: Final[ContextVar[Incarnation]] = ContextVar("incarnation", default=ROOT)

"""Run a production replica and record how long its event loop is blocked.

A *step* is one event loop callback. In addition, a timer fires every few milliseconds, and its lateness measures whole
loop iterations. Time in which the thread was descheduled counts for neither. Readings are written as JSON lines to the
file named by the first argument. Configuration comes from the environment.

This module also runs with the product modules of other commits (``scale --source``), so it imports few names from them.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, BinaryIO, cast

import msgspec
import uvloop
from msgspec import Struct

from cluster.config.loader import load
from cluster.config.settings import all_keys
from cluster.net.tcp import Connection
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.telemetry import log
from raft.core.replication import Replication
from scheduler.server.main import SWITCH_INTERVAL_S, run_replica

WRITE_INTERVAL_S = 0.25


class Steps:
    """Time event loop callbacks. `taken_ns` holds the CPU time of each."""

    def __init__(self, used_ns: Callable[[], int] = time.thread_time_ns) -> None:
        self.taken_ns: list[int] = []
        self._used_ns = used_ns
        self._within = False

    def run(self, step: Callable[..., object], *args: object) -> None:
        """Run and time a callback. A nested callback counts as part of the outer one."""
        if self._within:
            step(*args)
            return
        self._within, began_ns = True, self._used_ns()
        try:
            step(*args)
        finally:
            self.taken_ns.append(self._used_ns() - began_ns)
            self._within = False

    def new_loop(self) -> uvloop.Loop:
        """A loop that times what it schedules.  Tasks and futures use `call_soon`, `call_at` uses `call_later`."""
        loop: Any = uvloop.new_event_loop()
        later = loop.call_later
        loop.call_soon = partial(loop.call_soon, self.run)
        loop.call_soon_threadsafe = partial(loop.call_soon_threadsafe, self.run)
        loop.call_later = lambda delay_s, *step, context=None: later(delay_s, self.run, *step, context=context)
        return cast("uvloop.Loop", loop)

    def time_protocol(self, protocol: Any) -> None:
        """Time a protocol class's `data_received`, which the loop calls directly."""
        received = protocol.data_received
        protocol.data_received = lambda connection, data: self.run(received, connection, data)


class Counts:
    """Count what the replica's metrics do not. See `Reading`."""

    def __init__(self) -> None:
        self.task_switches = self.read_rounds = 0

    def count_task_switches(self, loop: Any) -> None:
        """Count the callbacks that start or resume a task. They are bound to it, and all pass through `call_soon`."""
        call_soon, task = loop.call_soon, asyncio.Task

        def counting(callback: Callable[..., object], *args: object, context: object = None) -> object:
            if type(getattr(callback, "__self__", None)) is task:
                self.task_switches += 1
            return call_soon(callback, *args, context=context)

        loop.call_soon = counting

    def count_read_rounds(self, replication: Any) -> None:
        """Count the calls of a class's `begin_round`."""
        begin_round = replication.begin_round

        def counting(instance: object) -> object:
            self.read_rounds += 1
            return begin_round(instance)

        replication.begin_round = counting


class Reading(Struct):
    """The measurements since the previous reading."""

    at_s: float
    """Monotonic."""
    used_s: float
    """CPU time of the event loop thread."""
    late_ms: list[float]
    steps_ns: list[int]
    stall_ms: float
    """The timer's worst lateness in wall-clock time, which includes waiting for a CPU or for the GIL."""
    gc_ms: float
    """CPU time of the longest garbage collection."""
    task_switches: int
    """How often an asyncio task was started or resumed. Counting costs about 0.6 µs each."""
    read_rounds: int
    """Rounds of heartbeats with which the leader confirmed its leadership for reads and lease renewals."""


class Watch:
    """Write a `Reading` periodically until `end` is called."""

    def __init__(self, out: BinaryIO, steps: Steps, counts: Counts, every_s: float) -> None:
        self._out = out
        self._counts = counts
        self._every_s = every_s
        self._stall_s = self._gc_s = self._gc_began_s = 0.0
        gc.callbacks.append(self._time_gc)
        self._steps = steps
        self._call_later = partial(uvloop.Loop.call_later, cast("uvloop.Loop", asyncio.get_running_loop()))
        """Bypasses the stopwatch, so that the measurement does not time itself."""
        self._late_ms: list[float] = []
        self._written_s, self._written_used_s = time.monotonic(), time.thread_time()
        # A replica loads its log and snapshot before it first yields. It does not listen yet, so that delays nobody.
        self._timer = asyncio.get_running_loop().call_soon(lambda: self._begin(time.monotonic(), time.thread_time()))

    def end(self) -> None:
        """Stop measuring."""
        self._timer.cancel()
        gc.callbacks.remove(self._time_gc)

    def _time_gc(self, phase: str, _info: dict[str, int]) -> None:
        if phase == "start":
            self._gc_began_s = time.thread_time()
        else:
            self._gc_s = max(self._gc_s, time.thread_time() - self._gc_began_s)

    def _begin(self, now_s: float, used_s: float) -> None:
        self._due_s, self._used_s = now_s + self._every_s, used_s
        self._timer = self._call_later(self._every_s, self._read)  # a sleeping task would cost several times as much

    def _read(self) -> None:
        now_s, used_s = time.monotonic(), time.thread_time()
        self._late_ms.append(round(1e3 * max(0.0, min(now_s - self._due_s, used_s - self._used_s)), 2))
        self._stall_s = max(self._stall_s, now_s - self._due_s)
        if now_s - self._written_s >= WRITE_INTERVAL_S:
            reading = Reading(
                at_s=now_s,
                used_s=used_s - self._written_used_s,
                late_ms=self._late_ms,
                steps_ns=self._steps.taken_ns,
                stall_ms=1e3 * self._stall_s,
                gc_ms=1e3 * self._gc_s,
                task_switches=self._counts.task_switches,
                read_rounds=self._counts.read_rounds,
            )
            self._counts.task_switches = self._counts.read_rounds = 0
            self._stall_s = self._gc_s = 0.0
            self._out.write(msgspec.json.encode(reading) + b"\n")
            self._out.flush()
            self._late_ms, self._steps.taken_ns = [], []
            self._written_s, self._written_used_s = now_s, used_s
        self._begin(now_s, used_s)


async def _run(loaded: Any, path: str, steps: Steps, every_s: float) -> int:
    with open(path, "ab") as out:  # noqa: ASYNC230  opened once, before anything is served
        counts = Counts()
        counts.count_read_rounds(Replication)
        counts.count_task_switches(asyncio.get_running_loop())
        watch = Watch(out, steps, counts, every_s)
        try:
            return await run_replica(loaded)
        finally:
            watch.end()


def _known_settings() -> dict[str, str]:
    """Return the environment's settings that this commit has."""
    known = {key.environment for key in all_keys().values()}
    return {variable: value for variable, value in os.environ.items() if variable in known}


def main() -> int:
    """``python -m benchmarks.submit.replica READINGS TIMER_S [--steps] [--known-settings]``.

    Timing steps costs about 3 µs each. ``--known-settings`` ignores the settings that an older commit would reject.
    """
    loaded = load(environ=_known_settings() if "--known-settings" in sys.argv[2:] else os.environ)
    log.configure(level=loaded.config.log.level, form=loaded.config.log.format)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    steps, timed = Steps(), "--steps" in sys.argv[2:]
    if timed:
        steps.time_protocol(Connection)  # of the API
        steps.time_protocol(asyncio.StreamReaderProtocol)  # of links
    with asyncio.Runner(loop_factory=steps.new_loop if timed else uvloop.new_event_loop) as runner:
        return runner.run(_run(loaded, sys.argv[1], steps, float(sys.argv[2])))


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(main())

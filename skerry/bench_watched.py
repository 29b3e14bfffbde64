"""A replica under measurement: the process of `skerry replica`, and beside it how long its event loop is held.

Owns: the readings, one JSON object a line in the file that is the first argument.
Must not know: what the replica does, or what the readings are for.

Two things are read.  A *step* is one callback: a task from one suspension to the next, a timer, or a protocol that is
given data.  And a timer falls due every few milliseconds: how *late* it is served tells of whole turns of the loop,
which under load have many steps.  Time in which the thread had no processor counts for neither.
Configuration comes from the environment.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, BinaryIO, cast

import msgspec
import uvloop
from msgspec import Struct

from cluster import log
from cluster.config import load
from cluster.sockets import Connection
from scheduler.replica import SWITCH_INTERVAL_S, run_replica

EVERY_S = 0.005
SAY_S = 0.25


class Steps:
    """A stopwatch for steps; `taken_ns` is the processor time of each."""

    def __init__(self, used_ns: Callable[[], int] = time.thread_time_ns) -> None:
        self.taken_ns: list[int] = []
        self._used_ns = used_ns
        self._within = False

    def run(self, step: Callable[..., object], *args: object) -> None:
        """Take a step; within another it is a part of that."""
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
        """Time what a class of protocols does with data: the loop calls that without scheduling it."""
        received = protocol.data_received
        protocol.data_received = lambda connection, data: self.run(received, connection, data)


class Reading(Struct):
    """One line: what was read since the line before."""

    at_s: float
    """Monotonic."""
    used_s: float
    """Processor time of the loop's thread, in steps or not."""
    late_ms: list[float]
    steps_ns: list[int]


class Watch:
    """Writes a `Reading` now and then, from its making until `end`."""

    def __init__(self, out: BinaryIO, steps: Steps) -> None:
        self._out = out
        self._steps = steps
        self._call_later = partial(uvloop.Loop.call_later, cast("uvloop.Loop", asyncio.get_running_loop()))
        """Past the stopwatch: reading is no step of the replica."""
        self._late_ms: list[float] = []
        self._said_s, self._said_used_s = time.monotonic(), time.thread_time()
        self._begin(self._said_s, self._said_used_s)

    def end(self) -> None:
        """Read no more."""
        self._timer.cancel()

    def _begin(self, now_s: float, used_s: float) -> None:
        self._due_s, self._used_s = now_s + EVERY_S, used_s
        self._timer = self._call_later(EVERY_S, self._read)  # a task that sleeps would cost several times as much

    def _read(self) -> None:
        now_s, used_s = time.monotonic(), time.thread_time()
        self._late_ms.append(round(1e3 * max(0.0, min(now_s - self._due_s, used_s - self._used_s)), 2))
        if now_s - self._said_s >= SAY_S:
            reading = Reading(now_s, used_s - self._said_used_s, self._late_ms, self._steps.taken_ns)
            self._out.write(msgspec.json.encode(reading) + b"\n")
            self._out.flush()
            self._late_ms, self._steps.taken_ns = [], []
            self._said_s, self._said_used_s = now_s, used_s
        self._begin(now_s, used_s)


async def _run(loaded: Any, path: str, steps: Steps) -> int:
    with open(path, "wb") as out:  # noqa: ASYNC230  opened once, before anything is served
        watch = Watch(out, steps)
        try:
            return await run_replica(loaded)
        finally:
            watch.end()


def main() -> int:
    """``python -m skerry.bench_watched READINGS [--steps]``; timing steps costs about 3 µs each."""
    loaded = load(environ=os.environ)
    log.configure(level=loaded.config.log.level, form=loaded.config.log.format)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    steps, timed = Steps(), "--steps" in sys.argv[2:]
    if timed:
        steps.time_protocol(Connection)  # of the API
        steps.time_protocol(asyncio.StreamReaderProtocol)  # of links
    with asyncio.Runner(loop_factory=steps.new_loop if timed else uvloop.new_event_loop) as runner:
        return runner.run(_run(loaded, sys.argv[1], steps))


if __name__ == "__main__":
    sys.exit(main())

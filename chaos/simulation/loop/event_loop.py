"""A deterministic asyncio event loop that runs in virtual time.

Time is an integer number of nanoseconds. When no callback is ready, it jumps to the next timer. If there is no timer
either, the loop raises `Deadlock` with a list of the blocked tasks.

A policy chooses among ready callbacks: `fifo` (asyncio's order), `random` or `pct`. Only tasks are reordered, because
asyncio guarantees that plain callbacks run in `call_soon` order.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from asyncio import events
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, copy_context
from functools import partial
from math import ceil
from random import Random
from typing import Any, Final

from chaos.errors import ChaosError
from chaos.simulation.loop.incarnation import INCARNATION, ROOT, Incarnation
from chaos.simulation.loop.tasks import SimFuture, SimHandle, SimTask
from chaos.simulation.profile import Policy

Choose = Callable[[deque[Any]], SimHandle]
"""Removes and returns the next handle from a non-empty ready queue."""

PCT_CHANGES: Final = 12
"""Number of priority change points in a `pct` run."""
PCT_CHOICES: Final = 4_000
"""Approximate number of scheduling decisions in a run. The change points are spread over this range."""
PCT_FAIR: Final = 200
"""Every this many decisions the oldest handle runs, so that a busy-waiting task cannot starve the others."""
CALLBACK_PRIORITY: Final = 0.5
"""The priority of all plain callbacks, in the middle of the range for tasks."""

TASKS_SHOWN_MAX: Final = 60

LIVELOCK_STEPS: Final = 1_000_000
"""This many steps without time advancing count as a livelock."""
_OWNERS: Final = ("handle", "task", "future")
COMPACT_AT: Final = 64
"""Cancelled timers are purged when the heap exceeds twice its size after the last purge by this many entries."""


class RandomOrder:
    """Pick a ready handle uniformly at random. If it is a plain callback, run the oldest plain callback instead."""

    def __init__(self, rng: Random) -> None:
        self._random = rng.random

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Remove and return the next handle."""
        index = int(self._random() * len(ready))
        if ready[index].task is None:
            drawn, index = index, 0
            while index < drawn and ready[index].task is not None:
                index += 1
        return _pop_at(ready, index)


class PctOrder:
    """Probabilistic concurrency testing (PCT): strict random priorities with a few change points.

    Each task gets a random priority, and the lowest value runs first. At each change point, the task that would run
    next is moved behind all others.
    """

    def __init__(self, rng: Random) -> None:
        self._random = rng.random
        self._priorities: dict[int, float] = {}
        self._changes = sorted((rng.randrange(PCT_CHOICES) for _ in range(PCT_CHANGES)), reverse=True)
        self._last = 1.0
        self._choices = 0

    def choose(self, ready: deque[Any]) -> SimHandle:
        """Remove and return the next handle."""
        self._choices += 1
        if self._choices % PCT_FAIR == 0:
            return _pop_at(ready, 0)
        if self._changes and self._choices >= self._changes[-1]:
            self._changes.pop()
            task = ready[self._first(ready)].task
            if task is not None:
                self._last += 1.0
                self._priorities[task.number] = self._last
        return _pop_at(ready, self._first(ready))

    def _first(self, ready: deque[Any]) -> int:
        """Return the index of the oldest handle with the lowest priority value."""
        priorities = [self._priority(handle) for handle in ready]
        return priorities.index(min(priorities))

    def _priority(self, handle: SimHandle) -> float:
        task = handle.task
        if task is None:
            return CALLBACK_PRIORITY
        found = self._priorities.get(task.number)
        if found is None:
            found = self._priorities[task.number] = self._random()
        return found


def _pop_at(ready: deque[Any], index: int) -> SimHandle:
    handle: SimHandle = ready[index]
    del ready[index]
    return handle


def chooser(policy: Policy, rng: Random) -> Choose:
    """Return the selection function for a policy."""
    if policy == "fifo":
        return deque.popleft
    assert policy in ("random", "pct"), f"unknown policy {policy!r}"
    return (RandomOrder if policy == "random" else PctOrder)(rng).choose


class Deadlock(ChaosError):
    """No callback is ready and no timer is set, but the run has not finished."""

    code = "sim-deadlock"

    def __init__(self, now_ns: int, waiting: list[str]) -> None:
        super().__init__(
            f"deadlock at {now_ns / 1e9:.9f} s: nothing is ready and no timer is set\n" + _format_tasks(waiting)
        )


class Livelock(ChaosError):
    """The loop keeps running callbacks without time advancing."""

    code = "sim-livelock"

    def __init__(self, now_ns: int, handle: Any, waiting: list[str]) -> None:
        super().__init__(
            f"livelock at {now_ns / 1e9:.9f} s: time does not pass; the last step was {handle!r}\n"
            + _format_tasks(waiting)
        )


def waiting_tasks(loop: asyncio.AbstractEventLoop) -> list[str]:
    """Describe each unfinished task of a live process: its process, name, stack and what it awaits."""
    tasks = [task for task in asyncio.all_tasks(loop) if not _is_dead(task)]
    return [_describe_task(task) for task in sorted(tasks, key=lambda task: getattr(task, "number", 0))]


def _is_dead(task: asyncio.Task[Any]) -> bool:
    incarnation = getattr(task, "incarnation", None)
    return incarnation is not None and incarnation.dead


def _describe_task(task: asyncio.Task[Any]) -> str:
    incarnation = getattr(task, "incarnation", None)
    frames, awaited = _stack(task.get_coro())
    what = "" if awaited is None else f", awaiting {_describe_awaited(awaited)}"
    return (
        f"  {incarnation.name if incarnation else '?'} · {task.get_name()}: {' → '.join(frames) or 'not started'}{what}"
    )


def _stack(coroutine: Any) -> tuple[list[str], Any]:
    """Return a coroutine's stack, outermost frame first, and the object it is waiting for."""
    frames: list[str] = []
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is None:
            return frames, coroutine
        frames.append(f"{frame.f_code.co_qualname}:{frame.f_lineno}")
        awaits = "cr_await" if hasattr(coroutine, "cr_await") else "gi_yieldfrom"
        coroutine = getattr(coroutine, awaits, None)
    return frames, None


def _describe_awaited(awaited: Any) -> str:
    if isinstance(awaited, asyncio.Task):
        return f"task {awaited.get_name()}"
    return type(awaited).__name__


def _format_tasks(waiting: list[str]) -> str:
    more = len(waiting) - TASKS_SHOWN_MAX
    return "\n".join(waiting[:TASKS_SHOWN_MAX]) + (f"\n  … and {more} more" if more > 0 else "")


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one simulation. Callbacks of dead processes are skipped, and of paused ones deferred.

    Args:
        policy: How to order ready callbacks.
        rng: The source of randomness for `policy`.
    """

    __slots__ = ("_push", "_sequence", "_stopping", "_timers", "_timers_max", "now")  # read in every step

    _stopping: bool

    def __init__(self, policy: Policy = "fifo", rng: Random | None = None) -> None:
        super().__init__()
        self.now = 0
        """True time in nanoseconds since the simulation started."""
        self.steps = 0
        """Callbacks run so far."""
        self.failures: list[tuple[int, str, str, BaseException | None]] = []
        """Uncaught exceptions, as (time, incarnation name, message, exception)."""
        self.thread_delay: Callable[[], int] | None = None
        """Set while a simulated thread runs. Returns the time at which its callbacks reach the loop."""
        self.network: Any = None
        self._ready: deque[SimHandle] = deque()
        self._push = self._ready.append
        self._choose = chooser(policy, rng or Random(0))  # noqa: S311  deterministic on purpose
        self._timers: list[tuple[int, int, SimHandle]] = []
        self._timers_max = COMPACT_AT
        self._observer: tuple[int, Callable[[], None]] | None = None
        self._sequence = itertools.count().__next__
        self._clock_resolution = 1e-9
        self.destroyed = False
        self.get_debug = (0).__bool__  # type: ignore[method-assign]  # a C builtin, for speed
        self.create_future = partial(SimFuture, loop=self)  # type: ignore[method-assign]  # deterministic hashes

    # -- asyncio's interface ----------------------------------------------------------------

    def time(self) -> float:
        """Return the calling process's monotonic time in seconds."""
        return INCARNATION.get().clock.now_ns() / 1e9

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> SimHandle:  # type: ignore[override]
        """Run `callback` in a later step."""
        if context is None:
            context = copy_context()
        handle = SimHandle(callback, args, context, context.get(INCARNATION, ROOT))
        self._push(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        """Like `call_soon`, but add wake-up latency when called from a simulated thread."""
        if self.thread_delay is None:
            return self.call_soon(callback, *args, context=context)
        return self.at(self.thread_delay(), callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        """Run `callback` after `delay` seconds on its process's clock."""
        if context is None:
            context = copy_context()
        incarnation = context.get(INCARNATION, ROOT)
        delay_ns = ceil(delay * 1e9)
        if incarnation.clock.ppm:
            delay_ns = incarnation.clock.true_delay_ns(delay_ns)
        return self._set_timer(self.now + delay_ns, callback, args, context, incarnation)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        """Run `callback` once its process's clock reaches `when`."""
        if context is None:
            context = copy_context()
        incarnation = context.get(INCARNATION, ROOT)
        when_ns = ceil(when * 1e9)
        while when_ns / 1e9 < when:
            when_ns += 1  # round up, or a caller that waits for `time() >= when` would spin forever
        delay_ns = incarnation.clock.true_delay_ns(when_ns - incarnation.clock.now_ns())
        return self._set_timer(self.now + delay_ns, callback, args, context, incarnation)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Record an uncaught exception and the process it occurred in."""
        if self.destroyed:
            return
        owners = [getattr(context.get(name), "incarnation", None) for name in _OWNERS]
        incarnation = next(filter(None, owners), INCARNATION.get())
        self.failures.append((self.now, incarnation.name, str(context.get("message")), context.get("exception")))

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task with a deterministic hash."""
        return SimTask(coro, loop=self, **options)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run `func` in a later step of the loop instead of in a thread."""
        waiter = self.create_future()

        def work() -> None:
            if waiter.done():
                return
            try:
                result = func(*args)
            except BaseException as error:
                waiter.set_exception(error)
            else:
                waiter.set_result(result)

        self.call_soon(work)
        return waiter

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109  asyncio's
        """Do nothing: there is no executor."""

    # -- scheduling in true time ----------------------------------------------------------------

    def at(
        self, when_ns: int, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        """Run `callback` at a true time, as the process that `context` belongs to."""
        if context is None:
            context = copy_context()
        return self._set_timer(when_ns, callback, args, context, context.get(INCARNATION, ROOT))

    def at_root(self, when_ns: int, context: Context, callback: Callable[..., object], *args: Any) -> SimHandle:
        """Run `callback` in `context` at a true time, even if that process is dead or paused."""
        timer = SimHandle(callback, args, context, ROOT)
        heapq.heappush(self._timers, (when_ns, self._sequence(), timer))
        return timer

    def observe_every(self, period_ns: int, observe: Callable[[], None]) -> None:
        """Call `observe` whenever the true time reaches a multiple of `period_ns`, instead of an earlier observer.

        Unlike a timer, this is no step, so it leaves the order of all callbacks unchanged. It must schedule nothing.
        """
        self._observer = period_ns, observe

    async def sleep_until(self, when_ns: int) -> None:
        """Sleep until a true time."""
        if when_ns <= self.now:
            return
        waiter = self.create_future()
        timer = self.at(when_ns, _release, waiter)
        try:
            await waiter
        finally:
            timer.cancel()

    # -- process incarnations -------------------------------------------------------------------

    def release(self, incarnation: Incarnation) -> None:
        """Queue the callbacks that came due while the process was paused, in their original order."""
        deferred, incarnation.deferred = incarnation.deferred, []
        for handle in deferred:
            self._push(handle)

    def destroy(self) -> None:
        """Close all coroutines, drop all pending callbacks and close the loop."""
        self.destroyed = True
        for task in sorted(asyncio.all_tasks(self), key=hash):
            if isinstance(task, SimTask):
                task.discard()
        self._ready.clear()
        self._timers.clear()
        self._observer = None
        self.failures.clear()
        self.close()

    # -- internals ------------------------------------------------------------------------------

    def _set_timer(
        self,
        when_ns: int,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context,
        incarnation: Incarnation,
    ) -> SimHandle:
        timer = SimHandle(callback, args, context, incarnation)
        heapq.heappush(self._timers, (when_ns, self._sequence(), timer))
        return timer

    def _run_once(self) -> None:
        """Run until stopped. Unlike asyncio's version, this runs every iteration in one call, for speed."""
        with _fast_get_running_loop(self):
            self._run()

    def _run(self) -> None:
        ready, choose = self._ready, self._choose
        steps = self.steps
        limit = steps + LIVELOCK_STEPS
        try:
            while not self._stopping:
                if not ready:
                    self._advance()
                    limit = steps + LIVELOCK_STEPS
                handle = choose(ready) if len(ready) > 1 else ready.popleft()
                if handle._cancelled:
                    continue
                if handle.incarnation.halted:
                    _set_aside(handle)
                    continue
                steps += 1
                try:
                    handle._context.run(handle._callback, *handle._args)
                except (SystemExit, KeyboardInterrupt):
                    raise
                except BaseException as error:
                    self._on_callback_error(handle, error)
                if steps > limit:
                    raise Livelock(self.now, handle, waiting_tasks(self))
        finally:
            self.steps = steps

    def _advance(self) -> None:
        """Advance time to the next timer and queue every callback that is due."""
        if len(self._timers) > self._timers_max:
            self._compact()
        timers = self._timers
        while timers:
            when_ns, _, timer = heapq.heappop(timers)
            if timer._cancelled:
                continue
            if timer.incarnation.dead:
                _set_aside(timer)
                continue
            if when_ns > self.now:
                self._pass_time(when_ns)
            self._push(timer)
            while timers and timers[0][0] <= self.now:
                self._push(heapq.heappop(timers)[2])
            return
        raise Deadlock(self.now, waiting_tasks(self))

    def _pass_time(self, until_ns: int) -> None:
        if self._observer is not None:
            period_ns, observe = self._observer
            while (next_ns := self.now - self.now % period_ns + period_ns) <= until_ns:
                self.now = next_ns
                observe()
        self.now = until_ns

    def _compact(self) -> None:
        self._timers = [entry for entry in self._timers if not entry[2]._cancelled]
        heapq.heapify(self._timers)
        self._timers_max = 2 * len(self._timers) + COMPACT_AT

    def _on_callback_error(self, handle: SimHandle, error: BaseException) -> None:
        if handle.incarnation is ROOT:
            raise error  # a bug in the simulator or harness makes the rest of the run meaningless
        self.call_exception_handler(
            {"message": f"exception in callback {handle!r}", "exception": error, "handle": handle}
        )

    def _write_to_self(self) -> None:
        """Do nothing: the loop never blocks."""


@contextmanager
def _fast_get_running_loop(loop: SimLoop) -> Iterator[None]:
    """Patch `get_running_loop` to skip its `getpid` system call."""
    get_loop = itertools.repeat(loop).__next__
    targets = ((asyncio, "get_running_loop"), (events, "get_running_loop"), (events, "_get_running_loop"))
    with ExitStack() as originals:
        for module, name in targets:
            originals.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, get_loop)
        yield


def _set_aside(handle: SimHandle) -> None:
    """Set aside a callback of a paused or dead process."""
    incarnation = handle.incarnation
    (incarnation.abandoned if incarnation.dead else incarnation.deferred).append(handle)


def _release(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)

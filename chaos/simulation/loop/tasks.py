"""Tasks, futures and callback handles for the simulated event loop.

Tasks and futures hash by a counter instead of by address, so that sets of them iterate in a reproducible order.
`SimHandle` replaces asyncio's handles because it is several times cheaper to create.
"""

from __future__ import annotations

import asyncio
import itertools
from contextvars import Context, copy_context
from typing import Any, Final

from msgspec import Struct

from chaos.simulation.loop.incarnation import INCARNATION, ROOT, Incarnation

CLOSE_ATTEMPTS_MAX: Final = 100
"""A coroutine that awaits this many times in `finally` blocks is left to the garbage collector."""


class SimHandle(Struct, eq=False):
    """A scheduled callback. Implements the parts of `asyncio.TimerHandle` that are used."""

    _callback: Any
    _args: Any
    _context: Context
    incarnation: Incarnation
    _cancelled: bool = False

    def cancel(self) -> None:
        """Cancel the callback."""
        self._cancelled = True
        self._callback = self._args = None

    def cancelled(self) -> bool:
        """Return whether the callback was cancelled."""
        return self._cancelled

    def get_context(self) -> Context:
        """The context it runs in."""
        return self._context

    @property
    def task(self) -> SimTask | None:
        """The task that this callback advances, if any."""
        owner = getattr(self._callback, "__self__", None)
        return owner if owner.__class__ is SimTask else None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._callback!r} of {self.incarnation.name}>"


class HashCounter:
    """The counter behind deterministic hashes. Each simulation resets it."""

    __slots__ = ("next",)

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        """Reset the counter to 1."""
        self.next = itertools.count(1).__next__


HASH_COUNTER: Final = HashCounter()


class SimFuture(asyncio.Future[Any]):
    """A future with a deterministic hash."""

    __slots__ = ("_number",)

    def __hash__(self) -> int:
        try:
            return self._number
        except AttributeError:
            self._number: int = HASH_COUNTER.next()
            return self._number


class SimTask(asyncio.Task[Any]):
    """A task with a deterministic hash, tagged with its process incarnation."""

    __slots__ = ("context", "incarnation", "number")

    def __init__(self, coro: Any, *, name: str | None = None, context: Context | None = None, **options: Any) -> None:
        self.number = HASH_COUNTER.next()
        self.context = context = copy_context() if context is None else context
        self.incarnation: Incarnation = context.get(INCARNATION, ROOT)
        super().__init__(coro, name=name or f"task-{self.number}", context=context, **options)

    def __hash__(self) -> int:
        return self.number

    def discard(self) -> None:
        """Close the coroutine and ignore its errors. Used when the simulation shuts down."""
        self._log_destroy_pending = False
        coroutine: Any = self.get_coro()
        for _ in range(CLOSE_ATTEMPTS_MAX):
            try:
                self.context.run(coroutine.close)
            except BaseException:  # noqa: S112  a `finally` that awaits, or fails because the simulation has ended
                continue
            return

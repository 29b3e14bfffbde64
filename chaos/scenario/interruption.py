"""A request to end a run early, which cancels the experiment but not its clean-up."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterator


class Interrupted(Exception):
    """An `Interruption` has ended a block early."""


class Interruption:
    """A flag that a signal handler may set at any moment. It affects only the blocks that have opted in.

    KeyboardInterrupt would not do: it can be raised in the middle of a clean-up, or of writing the evidence.
    """

    def __init__(self) -> None:
        self.is_requested = False
        self._callbacks: list[Callable[[], object]] = []

    def request(self) -> None:
        """Set the flag. Only the first request has an effect."""
        if not self.is_requested:
            self.is_requested = True
            for callback in self._callbacks:
                callback()

    @contextlib.contextmanager
    def calling(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` on a request during the block, or at once after an earlier one. It may be called twice."""
        self._callbacks.append(callback)
        try:
            if self.is_requested:
                callback()
            yield
        finally:
            self._callbacks.remove(callback)

    @contextlib.contextmanager
    def cancelling(self) -> Iterator[None]:
        """Cancel this block of the current task on a request, and then raise Interrupted, like `asyncio.timeout`."""
        if self.is_requested:
            raise Interrupted
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None, "a coroutine enters the block"
        # In the simulator, the handler runs in the context of any process, and a dead one's callbacks are dropped.
        context = contextvars.copy_context()
        is_inside, is_cancelled = True, False

        def cancel() -> None:
            nonlocal is_cancelled
            if is_inside and not is_cancelled:
                is_cancelled = task.cancel()

        try:
            with self.calling(lambda: loop.call_soon_threadsafe(cancel, context=context)):
                yield
        except asyncio.CancelledError:
            if not is_cancelled:
                raise
        finally:
            is_inside = False
            if is_cancelled:
                task.uncancel()
        if is_cancelled:
            raise Interrupted

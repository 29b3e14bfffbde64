"""An event loop with virtual time, which jumps to the next timer whenever the loop is idle."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class _Instant(selectors.SelectSelector):
    """A selector that never blocks, and advances the loop's clock by the timeout instead."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and len(self.get_map()) == 1:
            return []  # callbacks are ready, and the loop's own wake-up socket can wait until none is
        ready = super().select(0)
        if not ready:
            assert timeout is not None, "deadlock: every task is blocked and no timer is set"
            self.now_s += max(timeout, 0.0)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock is virtual and starts at 0."""

    def __init__(self) -> None:
        self._instant = _Instant()
        super().__init__(self._instant)

    def time(self) -> float:
        return self._instant.now_s

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        """Call the function at once. Virtual time would race ahead of a thread."""
        future = self.create_future()
        future.set_result(func(*args))
        return future


def run_virtually(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` to completion in virtual time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main)

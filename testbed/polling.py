"""Wait for a condition that nothing announces: `until` in blocking tests, and `eventually` in asynchronous ones."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections.abc import Callable
from typing import Any


def until(
    probe: Callable[[], Any],
    what: str = "the condition holds",
    timeout_s: float = 120.0,
    *,
    accept: Callable[[Any], object] = bool,
    ignoring: tuple[type[Exception], ...] = (),
    pause_s: float = 0.1,
) -> Any:
    """Call `probe` until `accept` is true for its result, and return that result.

    An exception of the types in `ignoring` counts as a failed attempt. At the timeout, the test fails with `what` and
    the last result.
    """
    deadline, result = time.monotonic() + timeout_s, None
    while True:
        with contextlib.suppress(*ignoring):
            result = probe()
            if accept(result):
                return result
        assert time.monotonic() < deadline, f"not within {timeout_s} s: {what}; the last result was {result!r}"
        time.sleep(pause_s)


async def eventually(
    probe: Callable[[], Any],
    what: str = "the condition holds",
    timeout_s: float = 60.0,
    *,
    ignoring: tuple[type[Exception], ...] = (),
    pause_s: float = 0.005,
) -> Any:
    """Like `until`, on the event loop's clock, which may be virtual. `probe` may be a coroutine function."""
    try:
        async with asyncio.timeout(timeout_s) as limit:
            while True:
                with contextlib.suppress(*ignoring):
                    result = probe()
                    if inspect.iscoroutine(result):
                        result = await result
                    if result:
                        return result
                await asyncio.sleep(pause_s)
    except TimeoutError:
        if not limit.expired():
            raise
        raise AssertionError(f"not within {timeout_s} s: {what}") from None

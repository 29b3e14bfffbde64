from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def run_in_task(work: Coroutine[Any, Any, T]) -> T:
    """Await `work` in a separate task, so that the caller's cancellation is never lost.

    A TaskGroup that is cancelled while one of its tasks fails raises the failure and swallows the cancellation.
    ``Task.cancelling`` does not help, because a failure alone also leaves it above zero. A retry loop that catches the
    failure would then never exit.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # mark any exception as retrieved; the cancellation wins
        raise
    return task.result()

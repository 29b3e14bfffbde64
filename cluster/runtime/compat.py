"""Work around an asyncio bug in Python 3.11.0 to 3.11.2; Debian 12 ships 3.11.2.

In a task where a `TaskGroup` has failed before, `asyncio.timeout` mistakes its own expiry for an external cancellation,
so retry loops exit silently (CPython issue 102780).

Every program that runs an event loop calls `patch_asyncio_timeout` first. The Python client and the simulator call it
themselves, because other people's programs use them.
"""

from __future__ import annotations

import functools
import sys
from asyncio import CancelledError, timeouts
from types import TracebackType
from typing import Any


@functools.cache  # so that only the first call patches
def patch_asyncio_timeout() -> None:
    """Patch `asyncio.timeout` to ignore cancellations from before it was entered, as 3.11.3 does."""
    if sys.version_info >= (3, 11, 3):
        return

    enter, leave = timeouts.Timeout.__aenter__, timeouts.Timeout.__aexit__

    async def patched_enter(self: Any) -> Any:
        await enter(self)
        self._cancelled_before = self._task.cancelling()
        return self

    async def patched_exit(
        self: Any, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        expires = self.expired()
        await leave(self, kind, error, trace)
        # A timeout that was entered before the patch has no count. With 0, it behaves as it would have without it.
        if expires and kind is CancelledError and self._task.cancelling() <= getattr(self, "_cancelled_before", 0):
            raise TimeoutError

    timeouts.Timeout.__aenter__, timeouts.Timeout.__aexit__ = patched_enter, patched_exit  # type: ignore[method-assign, assignment]

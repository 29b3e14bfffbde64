from __future__ import annotations

import asyncio

from scheduler.state import State
from scheduler.state.snapshot import FrozenState


class Fingerprint:
    """Compute the state's digest on demand, in a thread, at most once per index."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._last: tuple[int, str] = (-1, "")
        self._books: object = None
        self._turn = asyncio.Lock()

    async def now(self) -> tuple[int, str]:
        """Return (index, digest) for the currently applied index or a later one."""
        async with self._turn:
            if self._last[0] != self._state.index or self._books is not self._state.books:
                frozen, self._books = self._state.freeze(), self._state.books  # a restore replaces the store
                self._last = (frozen.index, await asyncio.to_thread(_digest, frozen))
            return self._last


def _digest(frozen: FrozenState) -> str:
    return frozen.digest()

from __future__ import annotations

import asyncio

from scheduler.state import FSM
from scheduler.state.snapshot import FrozenState


class StateDigester:
    """Compute the state's digest on demand, in a thread, at most once per index."""

    def __init__(self, state: FSM) -> None:
        self._state = state
        self._last: tuple[int, str] = (-1, "")
        self._store: object = None
        self._lock = asyncio.Lock()

    async def digest(self) -> tuple[int, str]:
        """Return (index, digest) for the currently applied index or a later one."""
        async with self._lock:
            if self._last[0] != self._state.index or self._store is not self._state.store:
                frozen, self._store = self._state.freeze(), self._state.store  # a restore replaces the store
                self._last = (frozen.index, await asyncio.to_thread(_digest, frozen))
            return self._last


def _digest(frozen: FrozenState) -> str:
    return frozen.digest()

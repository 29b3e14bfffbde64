"""The controller that evicts allocations whose toleration of a NoExecute taint has expired."""

from __future__ import annotations

import asyncio
from math import inf

from scheduler.housekeeping import Housekeeper
from scheduler.state.evicting import due

IDLE_S = 30.0
"""Maximum sleep, in case the wall clock was changed."""
PAUSE_S = 0.2
"""Minimum time between two passes."""
NODES_AT_ONCE = 64
"""Nodes checked before yielding to the event loop."""


class Evictor(Housekeeper):
    """Propose evictions when ``tolerationSeconds`` runs out."""

    def applied(self, index: int) -> None:
        """Wake the loop if there are both tainted nodes and jobs with time-limited tolerations."""
        if self._state.books.jobs.lingering and self._state.books.nodes.evicting:
            self._woken.ring()

    async def run(self) -> None:
        """Evict while this replica leads, until cancelled."""
        books = self._state.books
        while True:
            slots, soonest_ms = list(books.nodes.evicting) if books.jobs.lingering else [], inf
            for first in range(0, len(slots), NODES_AT_ONCE):
                command, next_ms = due(books, self._wall_ms(), slots[first : first + NODES_AT_ONCE])
                if command is not None:
                    await self._propose(command, "an eviction was not committed")
                soonest_ms = min(soonest_ms, next_ms)
                await asyncio.sleep(0)
            await asyncio.sleep(PAUSE_S)
            await self._woken.wait(min(IDLE_S, max(0.0, (soonest_ms - self._wall_ms()) / 1000)))

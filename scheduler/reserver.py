"""Having room kept or made for what has waited long, on the leader.

Owns: when the state is asked.  Must not know: who waits, where room is kept (`scheduler.state.reserving`), or what
is moved (`scheduler.defragmenting`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from scheduler.defragmenting import search
from scheduler.housekeeping import Housekeeper
from scheduler.state.reserving import due

LOOK_S = 5.0


class Reserver(Housekeeper):
    """One replica's reserver."""

    moves = 0
    """Allocations that it had moved."""

    async def run(self, absent: Callable[[], Sequence[str]]) -> None:
        """Look while this replica leads, until cancelled; `absent` gives the nodes without a live session."""
        while True:
            await asyncio.sleep(LOOK_S)
            await self._move(absent())
            command = due(self._state.books, self._wall_ms())
            if command is not None:
                await self._propose(command, "no room was kept")

    async def _move(self, absent: Sequence[str]) -> None:
        """Propose the first move that is found, if any."""
        for command in search(self._state, self._wall_ms(), absent):
            if command is not None:
                committed = await self._propose(command, "nothing was moved")
                self.moves += committed is not None and not committed.result.code
                return
            await asyncio.sleep(0)

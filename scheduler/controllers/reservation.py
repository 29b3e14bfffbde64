"""The controller that helps long-pending jobs, by reserving capacity or by migrating other allocations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from scheduler.controllers.leader import Controller
from scheduler.planner.defrag import search
from scheduler.state.apply.reservation import reservation_due

POLL_S = 5.0


class ReservationController(Controller):
    """Periodically propose reservations and GPU defragmentation moves."""

    moves = 0
    """The number of migrations that this controller has committed."""

    async def run(self, absent: Callable[[], Sequence[str]]) -> None:
        """Run until cancelled. `absent` returns the nodes without a session."""
        while True:
            await asyncio.sleep(POLL_S)
            await self._move(absent())
            command = reservation_due(self._state.store, self._wall_ms())
            if command is not None:
                await self._propose(command, "a reservation was not committed")

    async def _move(self, absent: Sequence[str]) -> None:
        """Propose the first move that is found, if any."""
        for command in search(self._state, self._wall_ms(), absent):
            if command is not None:
                committed = await self._propose(command, "a migration was not committed")
                self.moves += committed is not None and not committed.result.code
                return
            await asyncio.sleep(0)

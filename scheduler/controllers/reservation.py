"""The controller that reserves capacity for long-pending jobs."""

from __future__ import annotations

import asyncio
from typing import Any

from scheduler.controllers.leader import Controller
from scheduler.state.apply.placement.reservation import reservation_due

POLL_S = 5.0


class ReservationController(Controller):
    """Periodically propose reservations.

    Args:
        delay_ms: The longest wait before a batch job may get a reservation, cooldowns aside.
    """

    def __init__(self, *, delay_ms: int = 0, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._delay_ms = delay_ms

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            if self._is_blind():  # a gang would fail or be requeued, although all its members may still run
                continue
            command = reservation_due(self._state.store, self._wall_ms(), self._delay_ms)
            if command is not None:
                await self._propose(command, "a reservation was not committed")

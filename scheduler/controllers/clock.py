"""The controller that keeps the time in the log close to the leader's. See `scheduler.state.apply.clock_steps`."""

from __future__ import annotations

import asyncio

from scheduler.controllers.leader import Controller
from scheduler.model.commands import AdvanceTime
from scheduler.state.apply.clock_steps import STEP_MS, TICK_MS

POLL_S = 1.0
RETRY_S = 10.0


class ClockController(Controller):
    """Commit an empty entry when the log has been idle for `TICK_MS`, or the clock was set back."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            idle_ms = self._wall_ms() - self._state.store.jobs.history.now_us // 1000
            if -STEP_MS <= idle_ms < TICK_MS:
                continue
            if await self._propose(AdvanceTime(), "the time in the log was not advanced") is None:
                await asyncio.sleep(RETRY_S)

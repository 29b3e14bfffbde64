"""The controller that garbage-collects finished jobs."""

from __future__ import annotations

import asyncio
from typing import Any

from scheduler.housekeeping import Housekeeper
from scheduler.state.collecting import due
from scheduler.state.results import CollectResult

POLL_S = 60.0


class Collector(Housekeeper):
    """Periodically propose the removal of finished jobs.

    Args:
        poll_s: Seconds between checks. Defaults to `POLL_S`.
    """

    def __init__(self, *, look_s: float | None = None, **parts: Any) -> None:
        super().__init__(**parts)
        self._look_s = POLL_S if look_s is None else look_s

    async def run(self) -> None:
        """Collect while this replica leads, until cancelled."""
        while True:
            while (command := due(self._state.books, self._wall_ms())) is not None:
                done = await self._propose(command, "finished jobs were not collected")
                if done is None:
                    break
                if isinstance(done.result, CollectResult):
                    self._log.info("collected finished jobs", jobs=len(done.result.jobs), index=done.index)
            await asyncio.sleep(self._look_s)

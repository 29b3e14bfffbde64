"""The controller that garbage-collects finished jobs."""

from __future__ import annotations

import asyncio
from typing import Any

from scheduler.controllers.leader import Controller
from scheduler.state.apply.jobs.gc import FINISHED_KEPT_MS, gc_backlog, gc_due
from scheduler.state.results import CollectResult

POLL_S = 60.0
COLLECTED_PER_S = 5000
"""The most allocations that are collected in a second. That is several times the rate at which they can be placed."""


class GcController(Controller):
    """Periodically propose the removal of finished jobs.

    Args:
        kept_ms: How long a finished job is kept.
        poll_s: Seconds between checks. Defaults to `POLL_S`, or to `kept_ms` if that is shorter.
    """

    def __init__(self, *, kept_ms: int = FINISHED_KEPT_MS, poll_s: float | None = None, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._kept_ms = kept_ms
        self._poll_s = min(POLL_S, kept_ms / 1000) if poll_s is None else poll_s

    async def run(self) -> None:
        """Collect while this replica leads, until cancelled."""
        while True:
            command = gc_due(self._state.store, self._wall_ms(), self._kept_ms)
            while command is not None:
                committed = await self._propose(command, "finished jobs were not collected")
                if committed is None:
                    break
                if isinstance(committed.result, CollectResult) and committed.result.jobs:
                    self._log.info("collected finished jobs", jobs=len(committed.result.jobs), index=committed.index)
                # Every replica needs tens of milliseconds for each command. Without a pause, a minute's garbage would
                # delay all submissions for seconds.
                await asyncio.sleep(command.allocations_max / COLLECTED_PER_S)
                # In a busy cluster, some job expires during every pause. Waiting for none would never end the pass.
                command = gc_backlog(self._state.store, self._wall_ms(), self._kept_ms)
            await asyncio.sleep(self._poll_s)

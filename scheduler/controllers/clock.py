"""The controller that keeps the time in the log close to the leader's. See `scheduler.state.apply.clock_steps`."""

from __future__ import annotations

import asyncio
from typing import Any

from scheduler.controllers.leader import Controller
from scheduler.model.commands import AdvanceTime
from scheduler.replication.blindness import BlindnessDetector
from scheduler.state.apply.clock_steps import STEP_MS, TICK_MS
from scheduler.state.store import StateStore

POLL_S = 1.0
RETRY_S = 10.0
TIMER_TICK_MS = 5_000
"""The tick while a timer runs. A new leader counts all time since the last entry as blind, which delays the timer."""


class ClockController(Controller):
    """Commit an empty entry when the log has been idle for `TICK_MS`, or the clock was set back."""

    def __init__(self, *, blindness: BlindnessDetector, **shared: Any) -> None:
        super().__init__(**shared)
        self._blindness = blindness

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            idle_ms = self._wall_ms() - self._state.store.jobs.history.now_us // 1000
            if -STEP_MS <= idle_ms < self._tick_ms():
                continue
            if await self._propose(AdvanceTime(), "the time in the log was not advanced") is None:
                await asyncio.sleep(RETRY_S)

    def _tick_ms(self) -> int:
        if self._blindness.is_log_stalled():
            return 0  # if the last proposal was rejected, only another one can show that the log works
        # No timer runs while all nodes are lost, which may last for months.
        if not _has_timers(self._state.store) or self._state.store.nodes.are_all_lost():
            return TICK_MS
        # Blind time is recorded as it passes, so that no rollout is shown as stalled because of it.
        return 0 if self._blindness.has_unrecorded_time() else TIMER_TICK_MS


def _has_timers(store: StateStore) -> bool:
    """Return whether a timer may be running that is short enough for `TICK_MS` to matter."""
    jobs = store.jobs
    if jobs.rolling or jobs.timers or store.migrations.active or store.attempts.deferred_ms:
        return True
    if jobs.with_timed_tolerations and store.nodes.evicting:
        return True
    return any(jobs.by_number[number].gang_status.incomplete_ms for number in jobs.gangs)

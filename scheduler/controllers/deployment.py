"""The controller that advances rolling updates and node drains, and that makes the timers of jobs expire."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from math import inf
from typing import Any

from scheduler.controllers.leader import Controller
from scheduler.state.apply.jobs.deployment import SilentMs, candidates, never_silent, rollout_due
from scheduler.state.apply.jobs.progress import timers_due
from scheduler.state.store import StateStore

IDLE_S = 30.0
BLIND_POLL_S = 0.5
PAUSE_S = 0.05
"""Minimum time between two passes. Reports that arrive in between are handled in one step."""
JOBS_PER_BATCH = 64
"""Jobs checked and applied before yielding to the event loop. A batch takes a few milliseconds."""
ALLOCATIONS_PER_BATCH = 20_000
"""A batch also ends with the job that takes it to this many allocations."""
ALLOCATIONS_PER_REVISION = 500
"""Checking whether a job could be rolled back to one revision costs as much as this many allocations."""
ALLOCATIONS_PER_SEARCH = 2_000
"""Looking for the place of one replacement costs as much as this many allocations."""


def batches(store: StateStore, numbers: Iterable[int]) -> Iterator[list[int]]:
    """Split job numbers into batches. Jobs may be removed between two batches."""
    batch, allocations = list[int](), 0
    for number in numbers:
        batch.append(number)
        if job := store.jobs.by_number.get(number):
            targets = store.jobs.revisions.get(number, ()) if job.spec.update.auto_rollback else ()
            allocations += job.wanted + ALLOCATIONS_PER_REVISION * len(targets)
            allocations += ALLOCATIONS_PER_SEARCH * len(job.rollout.queued)
        if len(batch) >= JOBS_PER_BATCH or allocations >= ALLOCATIONS_PER_BATCH:
            yield batch
            batch, allocations = [], 0
    if batch:
        yield batch


class DeploymentController(Controller):
    """Propose the next rollout step of each job when it is due.

    Args:
        silent_ms: Returns how long ago a node was last heard from, or None if that is not known.
    """

    def __init__(self, *, silent_ms: SilentMs = never_silent, **shared: Any) -> None:
        super().__init__(**shared)
        self._silent_ms = silent_ms
        self._postponed: dict[int, int] = {}

    def applied(self, index: int) -> None:
        """Wake the loop if a rollout or drain is in progress, or a job has a timer."""
        store = self._state.store
        if store.jobs.rolling or store.nodes.draining or store.jobs.timers:
            self._woken.set()

    async def run(self) -> None:
        """Advance rollouts until cancelled."""
        while True:
            if self._is_blind():  # no allocation on a lost node is ready, so a step would stop them all at once
                await asyncio.sleep(BLIND_POLL_S)
                continue
            jobs, soonest_ms = candidates(self._state.store), inf
            self._postponed = {job: until_ms for job, until_ms in self._postponed.items() if until_ms > self._wall_ms()}
            for batch in batches(self._state.store, jobs):
                command, due_ms = rollout_due(
                    self._state.store, self._wall_ms(), batch, self._silent_ms, self._postponed
                )
                if command is not None:
                    await self._propose(command, "a rollout step was not committed")
                soonest_ms = min(soonest_ms, inf if due_ms is None else due_ms)
                await asyncio.sleep(PAUSE_S)
            command, due_ms = timers_due(self._state.store, self._wall_ms())
            if command is not None:
                await self._propose(command, "the expiry of a job's timer was not committed")
            if due_ms is not None:
                soonest_ms = min(soonest_ms, due_ms)
                await asyncio.sleep(PAUSE_S)
            await self._woken.wait(min(IDLE_S, max(0.0, (soonest_ms - self._wall_ms()) / 1000)))

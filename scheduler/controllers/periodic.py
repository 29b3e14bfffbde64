"""The controller that starts periodic (cron) jobs.

Due runs are derived from the applied state and the clock, so a new leader makes up once for runs missed while there was
no leader. If the clock is set back, schedules are rewound to match.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from math import inf
from typing import Any, NamedTuple

from scheduler.controllers.leader import RETRY_S, Controller
from scheduler.jobspec.cron import last_ms, next_ms
from scheduler.model.commands import Run, StartRuns
from scheduler.state.apply.jobs.job_lifecycle import must_rewind
from scheduler.state.tables.jobs import JobRecord

IDLE_S = 30.0
CLOCK_CHECK_S = 1.0
"""Longest sleep while any job has a schedule: the wall clock may be stepped."""
JOBS_PER_BATCH = 64
"""Jobs evaluated or started per batch. A batch usually takes a few milliseconds."""
BATCH_MS = 20
"""A batch ends early after this long, because a schedule that rarely matches takes milliseconds to evaluate."""


class _NextRun(NamedTuple):
    """A job's next run time, and the time from which it was computed."""

    at_ms: float
    since_ms: int

    def is_due(self, now_ms: int) -> bool:
        return self.at_ms <= now_ms or must_rewind(self.since_ms, now_ms)


class PeriodicController(Controller):
    """Propose the runs of periodic jobs when they are due."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._next: dict[int, _NextRun] = {}
        """By job number. A stopped job's entry may remain until it falls due."""
        self._seen = 0
        """The stamp of the last change to periodic jobs that was processed."""

    def applied(self, index: int) -> None:
        """Wake the loop if a periodic job has changed."""
        if self._state.store.jobs.periodic_stamp != self._seen:
            self._woken.set()

    async def run(self) -> None:
        """Start runs while this replica leads, until cancelled."""
        self._next, self._seen = {}, 0
        while True:
            await self._refresh()
            now_ms = self._wall_ms()
            if due := self._due(now_ms):
                if await self._propose(StartRuns(due, now_ms), "runs were not started") is not None:
                    await self._skip_ignored(due, now_ms)
                await asyncio.sleep(RETRY_S)
            else:
                soonest_ms = min((next_run.at_ms for next_run in self._next.values()), default=inf)
                idle_s = CLOCK_CHECK_S if self._next else IDLE_S
                await self._woken.wait(max(0.001, min(idle_s, (soonest_ms - now_ms) / 1000)))

    async def _skip_ignored(self, committed: tuple[Run, ...], now_ms: int) -> None:
        """Wait for the next scheduled time of every job that the command left unchanged, instead of retrying."""
        jobs = self._state.store.jobs
        began_ms = self._wall_ms()
        for run in committed:
            if self._batch_is_over(began_ms):
                began_ms = await self._next_batch()
            if (job := jobs.get(run.job)) is not None and jobs.periodic.get(job.number, inf) <= self._seen:
                self._log.warning("scheduled run had no effect", job=run.job, due_ms=run.due_ms)
                self._schedule(job, now_ms)

    def _batch_is_over(self, began_ms: int) -> bool:
        return abs(self._wall_ms() - began_ms) >= BATCH_MS  # uvloop's clock stands still until the task yields

    async def _next_batch(self) -> int:
        """Let other tasks run, and return the time at which the next batch begins."""
        await asyncio.sleep(0)
        return self._wall_ms()

    def _schedule(self, job: JobRecord, since_ms: int) -> None:
        with self._state.store.jobs.guard(job, "evaluating its schedule"):
            at_ms = next_ms(job.spec.cron, since_ms)
        self._next[job.number] = _NextRun(inf if at_ms is None else at_ms, since_ms)

    async def _refresh(self) -> None:
        """Recompute the next run of each changed job. There may be thousands at the start of a term."""
        jobs = self._state.store.jobs
        changed = list(takewhile(lambda one: one[1] > self._seen, reversed(jobs.periodic.items())))
        self._seen = jobs.periodic_stamp
        began_ms = self._wall_ms()
        for position, (number, _) in enumerate(changed):
            if position and (position % JOBS_PER_BATCH == 0 or self._batch_is_over(began_ms)):
                began_ms = await self._next_batch()
            if number in jobs.periodic:
                job = jobs.by_number[number]
                self._schedule(job, job.runs.cursor_ms)
        if len(self._next) > 2 * len(jobs.periodic) + JOBS_PER_BATCH:
            self._next = {number: next_run for number, next_run in self._next.items() if number in jobs.periodic}

    def _due(self, now_ms: int) -> tuple[Run, ...]:
        """Return the due runs, up to one batch."""
        jobs, due = self._state.store.jobs, list[Run]()
        for number in [number for number, next_run in self._next.items() if next_run.is_due(now_ms)]:
            job, next_run = jobs.by_number.get(number), self._next[number]
            if job is None or number not in jobs.periodic:
                del self._next[number]
            elif jobs.periodic[number] <= self._seen:  # otherwise it has changed again since
                if must_rewind(next_run.since_ms, now_ms):
                    due.append(Run(job.id, job.version, now_ms, rewind=True))
                else:
                    with jobs.guard(job, "evaluating its schedule"):
                        due.append(Run(job.id, job.version, last_ms(job.spec.cron, now_ms) or int(next_run.at_ms)))
                if len(due) == JOBS_PER_BATCH or self._batch_is_over(now_ms):
                    break
        return tuple(due)


def next_run_ms(job: JobRecord, now_ms: int) -> int | None:
    """Return the next time after `now_ms` at which a scheduled job will run."""
    cursor_ms = job.runs.cursor_ms
    at_ms = next_ms(job.spec.cron, now_ms if must_rewind(cursor_ms, now_ms) else max(cursor_ms, now_ms))
    while at_ms is not None and at_ms in job.runs.recent_ms:
        at_ms = next_ms(job.spec.cron, at_ms)
    return at_ms

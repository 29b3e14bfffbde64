"""Starting jobs whose time has come, on the leader.

Owns: when the state is told so.  Must not know: what a schedule means (`scheduler.timetable`), or what a run is.

Level-triggered: what is due follows from the applied state and the clock, so a run that came due while nobody led is
made up for, once, by the next leader.  A clock that is wrong makes runs early or late, and never two of one.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from math import inf
from typing import Any, NamedTuple

from scheduler.commands import Run, StartRuns
from scheduler.housekeeping import Housekeeper
from scheduler.state.jobs import JobRecord
from scheduler.timetable import last_ms, next_ms

IDLE_S = 30.0
"""Look again after this long: the wall clock may have been set."""
RETRY_S = 0.1
AT_ONCE = 64
"""Jobs whose times are worked out, or whose runs are started, at a time: a few milliseconds."""


class _Next(NamedTuple):
    """When a job runs next, and of which version and after which moment that was worked out."""

    at_ms: float
    version: int
    since_ms: int


class Timekeeper(Housekeeper):
    """One replica's."""

    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        self._next: dict[int, _Next] = {}
        """By job number; one that was stopped may stay until its time."""
        self._seen = 0
        """The stamp of the last change in `JobTable.timed` that was taken in."""

    def applied(self, index: int) -> None:
        """The state moved on; of interest only where jobs run by the clock, and one of them was changed."""
        if self._state.books.jobs.timed_stamp != self._seen:
            self._woken.ring()

    async def run(self) -> None:
        """Start runs while this replica leads, until cancelled."""
        self._next, self._seen = {}, 0
        while True:
            await self._take_in()
            now_ms = self._wall_ms()
            if due := self._due(now_ms):
                await self._propose(StartRuns(due, now_ms), "runs were not started")
                await asyncio.sleep(RETRY_S)
            else:
                soonest_ms = min((comes.at_ms for comes in self._next.values()), default=inf)
                await self._woken.wait(max(0.001, min(IDLE_S, (soonest_ms - now_ms) / 1000)))

    async def _take_in(self) -> None:
        """Work out anew when those run next that were changed; there may be thousands when a reign begins."""
        jobs = self._state.books.jobs
        changed = list(takewhile(lambda one: one[1] > self._seen, reversed(jobs.timed.items())))
        self._seen = jobs.timed_stamp
        for turn, (number, _) in enumerate(changed):
            if turn and turn % AT_ONCE == 0:
                await asyncio.sleep(0)
            if number in jobs.timed:
                job = jobs.by_number[number]
                with jobs.guard(job, "evaluating its schedule"):
                    at_ms = next_ms(job.spec.timetable, _since_ms(job))
                self._next[number] = _Next(inf if at_ms is None else at_ms, job.version, _since_ms(job))
        if len(self._next) > 2 * len(jobs.timed) + AT_ONCE:
            self._next = {number: comes for number, comes in self._next.items() if number in jobs.timed}

    def _due(self, now_ms: int) -> tuple[Run, ...]:
        """What is due, as far as one command goes."""
        jobs, due = self._state.books.jobs, list[Run]()
        for number in [number for number, comes in self._next.items() if comes.at_ms <= now_ms]:
            job, comes = jobs.by_number.get(number), self._next[number]
            if job is None or number not in jobs.timed:
                del self._next[number]
            elif (job.version, _since_ms(job)) == comes[1:]:  # else it was changed again by now
                with jobs.guard(job, "evaluating its schedule"):
                    due.append(Run(job.id, job.version, last_ms(job.spec.timetable, now_ms) or int(comes.at_ms)))
                if len(due) == AT_ONCE:
                    break
        return tuple(due)


def _since_ms(job: JobRecord) -> int:
    """After that its next run comes."""
    return max(job.standing.run_ms, job.standing.time_ms)

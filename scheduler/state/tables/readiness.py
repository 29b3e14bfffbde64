"""Find the services and system jobs that have had no ready allocation for a while.

The times are kept only for reports. They are in neither snapshots nor the digest, so no decision may depend on them.
After a replica has loaded a snapshot, it counts from the time of that snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord

UNREADY_AFTER_MS: Final = 10_000
"""A job is reported after this long without a ready allocation. Ordinary starts and restarts are faster."""
STEADY_AFTER_MS: Final = 5_000
"""An attempt ends an outage only by staying ready this long. A crash loop is ready for a moment after every start."""


class Readiness:
    """When each job that wants running allocations last had one that stayed ready.

    Nothing is recorded while attempts are placed and become ready, only when they may stop being ready.

    Args:
        attempts: The attempt table.
        now_ms: Returns the Unix time of the command that is being applied.
    """

    def __init__(self, attempts: AttemptTable, now_ms: Callable[[], int]) -> None:
        self._attempts = attempts
        self._now_ms = now_ms
        self._last_ready_ms: dict[int, int] = {}
        """By job number. It starts as the time at which the job began to want allocations."""

    def job_saved(self, job: JobRecord) -> None:
        """Start or stop tracking a job."""
        if job.spec.workload.kind == "batch" or job.stopped or not (job.desired or self._lost_its_nodes(job)):
            self.forget(job)
        elif job.number not in self._last_ready_ms:
            self._last_ready_ms[job.number] = self._now_ms()

    def _lost_its_nodes(self, job: JobRecord) -> bool:
        """Return whether a system job has run before, but never with its current revision."""
        if not job.is_system:
            return False
        versions = self._attempts.version.gather(job.newest[job.newest != NONE])
        return len(versions) > 0 and bool(versions.max() < job.revision_start)

    def forget(self, job: JobRecord) -> None:
        """Stop tracking a job."""
        self._last_ready_ms.pop(job.number, None)

    def note(self, row: int) -> None:
        """Record that an attempt has been ready until now, if it has. Call this before changing its readiness."""
        attempts = self._attempts
        if (number := attempts.job[row]) in self._last_ready_ms and attempts.is_ready(row):
            now_ms = self._now_ms()
            if now_ms - attempts.ready_ms[row] >= STEADY_AFTER_MS:
                self._last_ready_ms[number] = now_ms

    def note_many(self, rows: Int64s) -> None:
        """Like `note`, for many attempts."""
        now_ms, since_ms = self._now_ms(), self._attempts.ready_since_ms(rows)
        steady = rows[(since_ms > 0) & (now_ms - since_ms >= STEADY_AFTER_MS)]
        for number in np.unique(self._attempts.job.gather(steady)).tolist():
            if number in self._last_ready_ms:
                self._last_ready_ms[number] = now_ms

    def clock_set_back(self, move: Callable[[int], int]) -> None:
        """Move the times, which would otherwise lie in the future and hide an outage."""
        self._last_ready_ms = {number: move(time_ms) for number, time_ms in self._last_ready_ms.items()}

    def unready(self, now_ms: int) -> tuple[Int64s, Int64s]:
        """Return the numbers of the jobs to report and since when each is unready, longest first."""
        count = len(self._last_ready_ms)
        numbers = np.fromiter(self._last_ready_ms, dtype=np.int64, count=count)
        since_ms = np.fromiter(self._last_ready_ms.values(), dtype=np.int64, count=count)
        due_ms = since_ms + UNREADY_AFTER_MS

        # Find since when each job's longest-ready attempt is ready.
        rows = self._attempts.ready_rows()
        owners = self._attempts.job.gather(rows)
        never = np.iinfo(np.int64).max
        ready_ms = np.full(max(numbers.max(initial=0), owners.max(initial=0)) + 1, never)
        np.minimum.at(ready_ms, owners, self._attempts.ready_ms.gather(rows))
        ready_ms = ready_ms[numbers]

        # An attempt that became ready before the job was due to be reported need not prove itself first.
        has_ready = (ready_ms <= due_ms) | (ready_ms <= now_ms - STEADY_AFTER_MS)
        (found,) = ((due_ms <= now_ms) & ~has_ready).nonzero()
        found = found[np.argsort(since_ms[found], kind="stable")]
        return numbers[found], since_ms[found]

from __future__ import annotations

from typing import Final

from msgspec import Struct

from scheduler.model import AllocationState
from scheduler.state.allocations import NONE, AttemptTable
from scheduler.state.jobs import JobRecord, JobTable
from scheduler.state.paged import Objects, Section

WINDOW_MS: Final = 3_600_000
"""How long a migration counts against the rate limit."""


class Migration(Struct, frozen=True, array_like=True):
    """The migration of the attempt with this `epoch` between two node slots."""

    job: int
    ordinal: int
    epoch: int
    source: int
    target: int
    beneficiary: str
    """The pending allocation that gets the freed capacity."""
    time_ms: int


class Migrations:
    """The last GPU defragmentation move, and those in the hour before it."""

    def __init__(self, jobs: JobTable, attempts: AttemptTable) -> None:
        self._rows: Objects[tuple[Migration, ...]] = Objects(tuple[Migration, ...])
        self._jobs = jobs
        self._attempts = attempts

    def add(self, move: Migration) -> None:
        """Record a migration and drop the expired ones."""
        self._rows[0] = (*self.recent(move.time_ms), move)

    def all(self) -> tuple[Migration, ...]:
        """Return the retained migrations, oldest first."""
        return self._rows.get(0, ())

    def recent(self, time_ms: int) -> list[Migration]:
        """Return the migrations within `WINDOW_MS` of `time_ms`, in either direction in case a clock was wrong."""
        return [move for move in self.all() if abs(time_ms - move.time_ms) < WINDOW_MS]

    def in_progress(self) -> tuple[JobRecord, int] | None:
        """Return (job, ordinal) of the migrating allocation until its exit is reported. It is nominated but not
        pending.
        """
        if not (moves := self.all()) or (job := self._jobs.by_number.get(moves[-1].job)) is None or job.stopped:
            return None
        row = job.newest_row(moves[-1].ordinal)
        if row == NONE or self._attempts.epoch[row] != moves[-1].epoch:
            return None
        return (job, moves[-1].ordinal) if self._attempts.state(row) is AllocationState.STOPPING else None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"moves/rows": self._rows}

"""The allocations that were moved lately, to make room for a GPU request.

Owns: their record, and which one is on its way.  Must not know: who may move, or where (`scheduler.state.moving`).
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from scheduler.model import AllocationState
from scheduler.state.allocations import NONE, AttemptTable
from scheduler.state.jobs import JobRecord, JobTable
from scheduler.state.paged import Objects, Section

WINDOW_MS: Final = 3_600_000
"""How long a move counts against the limits."""


class Moved(Struct, frozen=True, array_like=True):
    """One move, of the attempt of `epoch`, between two node slots."""

    job: int
    ordinal: int
    epoch: int
    source: int
    target: int
    helped: str
    """The allocation that gets its room."""
    time_ms: int


class Moves:
    """The last move, and those of the hour before it."""

    def __init__(self, jobs: JobTable, attempts: AttemptTable) -> None:
        self._rows: Objects[tuple[Moved, ...]] = Objects(tuple[Moved, ...])
        self._jobs = jobs
        self._attempts = attempts

    def add(self, move: Moved) -> None:
        """One more; those that count no longer are forgotten."""
        self._rows[0] = (*self.recent(move.time_ms), move)

    def all(self) -> tuple[Moved, ...]:
        """Oldest first."""
        return self._rows.get(0, ())

    def recent(self, time_ms: int) -> list[Moved]:
        """Those that count at `time_ms` (Unix milliseconds); a clock that was years ahead does not block for years."""
        return [move for move in self.all() if abs(time_ms - move.time_ms) < WINDOW_MS]

    def leaving(self) -> tuple[JobRecord, int] | None:
        """(job, ordinal) of the last one moved, until its exit is reported: room is kept for it before it waits."""
        if not (moves := self.all()) or (job := self._jobs.by_number.get(moves[-1].job)) is None or job.stopped:
            return None
        row = job.newest_row(moves[-1].ordinal)
        if row == NONE or self._attempts.epoch[row] != moves[-1].epoch:
            return None
        return (job, moves[-1].ordinal) if self._attempts.state(row) is AllocationState.STOPPING else None

    def sections(self) -> dict[str, Section]:
        """What of this is replicated: all of it."""
        return {"moves/rows": self._rows}

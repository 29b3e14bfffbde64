"""Bookings: reservations with a start time, one for each unfinished job with a deadline.

Other work may use booked capacity only if, by its estimate, it ends before the booking needs it. This is conservative
backfilling (Mu'alem and Feitelson, IEEE TPDS 2001). `scheduler.features.deadlines.rules` makes the bookings.
"""

from __future__ import annotations

from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.lifecycle import LIVE
from scheduler.model.types import AllocationState
from scheduler.model.units import format_time
from scheduler.state.estimates import NEVER
from scheduler.state.holds import BookedNode, Holds
from scheduler.state.pages import Objects, Section
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable

DeadlineState = Literal["on-track", "at-risk", "missed", "met", "abandoned"]
"""`abandoned`: the job failed or was stopped before its deadline."""


class Booking(Struct, frozen=True, gc=False, array_like=True):
    """The forecast for a job with a deadline, and the capacity that is booked for its pending allocations."""

    state: DeadlineState = "on-track"
    finish_ms: int = NEVER
    """When the job is expected to finish, in Unix milliseconds."""
    nodes: tuple[BookedNode, ...] = ()
    """Earliest first."""
    reason: str = ""
    """Why the deadline is at risk or was missed."""
    idle_since_ms: int = 0
    """Since when the job could have started according to every forecast, or 0."""
    stalled: bool = False
    """Whether that has lasted too long. Nothing is then booked until one of its allocations is placed."""


class Bookings:
    """The forecasts for all jobs with a deadline."""

    def __init__(self, jobs: JobTable, attempts: AttemptTable, holds: Holds) -> None:
        self.rows: Objects[Booking] = Objects(Booking)
        """By job number, without nodes: those are in `Holds`. `get` returns both."""
        self.missed_count = 0
        """Missed deadlines that this replica has applied since it started or loaded a snapshot, for metrics."""
        self.work = 0
        """What forecasts have cost in the command being applied, in the units of `Timeline.work`."""
        self._jobs = jobs
        self._attempts = attempts
        self._holds = holds

    def get(self, number: int) -> Booking | None:
        """Return a job's booking, with the nodes that are still held for the job."""
        booking = self.rows.get(number)
        return None if booking is None else replace(booking, nodes=self._holds.booked(number))

    def put(self, number: int, booking: Booking | None) -> None:
        """Replace a job's booking, or remove it."""
        is_new = number not in self.rows
        if is_new and booking is None:
            return
        job = self._jobs.by_number[number]
        self._holds.book(job, booking.nodes if booking else ())
        self._holds.set_due(job, job.status.deadline_ms if booking else 0)
        if booking is None:
            self.rows.discard(number)
        else:
            self.rows[number] = replace(booking, nodes=())
        if is_new or booking is None:
            self._recharge(number)

    def _recharge(self, number: int) -> None:
        job = self._jobs.by_number[number]
        job.is_booked = number in self.rows
        self._jobs.recharge(job)

    def live_rows(self, job: JobRecord) -> list[int]:
        """Return the job's newest attempts that are live."""
        rows = job.newest[: job.replicas].tolist() if job.live else ()
        return [row for row in rows if row != NONE and self._attempts.state(row) in LIVE]

    def outcome(self, job: JobRecord) -> Booking | None:
        """Return how the job's current run ended with respect to its deadline, or None if it has not ended."""
        if not job.stopped and (job.live or len(job.pending) or job.status.awaited or job.quarantine):
            return None
        attempts, rows = self._attempts, job.newest[: job.replicas].tolist()
        end_ms = max((attempts.ended_ms[row] for row in rows if row != NONE), default=0)
        completed = all(row != NONE and attempts.state(row) is AllocationState.COMPLETE for row in rows)
        if end_ms > job.status.deadline_ms:
            return Booking("missed", end_ms if completed else NEVER, reason="it ended after its deadline")
        return Booking("met", end_ms or NEVER) if completed else Booking("abandoned")

    def describe(self, job: JobRecord) -> dict[str, Any]:
        """Return ``{state, deadline_ms, finish_ms, start_ms, summary}`` for a job with a deadline in force.

        `finish_ms` is the expected or actual end, and `start_ms` the start of its booking. Either may be None.
        """
        booking = (ended := self.outcome(job)) or self.get(job.number) or Booking()
        summary = f"{format_time(job.status.deadline_ms)}: {booking.state.replace('-', ' ')}"
        summary += f", because {booking.reason}" if booking.reason else ""
        if booking.finish_ms < NEVER:
            summary += f" ({'finished' if ended else 'expected to finish'} at {format_time(booking.finish_ms)})"
        return {
            "state": booking.state,
            "deadline_ms": job.status.deadline_ms,
            "finish_ms": None if booking.finish_ms >= NEVER else booking.finish_ms,
            "start_ms": booking.nodes[0].start_ms if booking.nodes else None,
            "summary": summary,
        }

    def rebuild(self) -> None:
        """Charge the jobs after loading."""
        for number, _ in self.rows.items():
            self._recharge(number)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"bookings/rows": self.rows}

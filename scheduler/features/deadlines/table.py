"""The deadlines that are in force, and the forecast for each job that has not finished."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.lifecycle import LIVE
from scheduler.model.types import AllocationState, ResolvedJob
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import BookedNode
from scheduler.state.estimates import NEVER
from scheduler.state.hooks import FeatureState
from scheduler.state.pages import Objects, Section
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import NO_DELAY, Delay, JobRecord

DeadlineState = Literal["on-track", "at-risk", "missed", "met", "abandoned"]
"""`abandoned`: the job failed or was stopped before its deadline."""


class Deadline(Struct, frozen=True, gc=False, array_like=True):
    """When a batch job, or its current run, must have finished, and how long the job waits before it starts."""

    at_ms: int
    delay: Delay = NO_DELAY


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
    """Whether that has lasted too long. Nothing is then booked until one of the job's allocations is placed."""


def deadline_charge(spec: ResolvedJob) -> dict[str, int]:
    """Return what a job counts against the limits while it has a booking."""
    return {"deadline-jobs": 1, "deadline-replicas": spec.replicas}


class DeadlineTable(FeatureState):
    """Deadlines and bookings by job number. A deadline outlives its booking, so that the outcome can be shown."""

    def __init__(self, store: StateStore) -> None:
        self.deadlines: Objects[Deadline] = Objects(Deadline)
        self.bookings: Objects[Booking] = Objects(Booking)
        """Stored without nodes, which are in the core's `Holds`. `booking` returns both."""
        self.missed_count = 0
        """Missed deadlines that this replica has applied since it started or loaded a snapshot, for metrics."""
        self.work = 0
        """What forecasts have cost in the command being applied, in the units of `timeline.Cost`."""
        self._store = store

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"deadlines/rows": self.deadlines, "deadlines/bookings": self.bookings}

    def rebuild(self) -> None:
        """Give the jobs their delays and charges after loading."""
        jobs = self._store.jobs.by_number
        for number, deadline in self.deadlines.items():
            jobs[number].delay = deadline.delay
        for job in self.booked_jobs():
            self._store.recharge(job)

    def deadline_ms(self, job: JobRecord) -> int:
        """Return the job's deadline in Unix milliseconds, or 0 if none is in force."""
        deadline = self.deadlines.get(job.number)
        return 0 if deadline is None else deadline.at_ms

    def set_deadline(self, job: JobRecord, at_ms: int, delay: Delay = NO_DELAY) -> None:
        """Replace the job's deadline and delay, or remove both if `at_ms` is 0. The caller requeues the job."""
        if at_ms:
            self.deadlines[job.number] = Deadline(at_ms, delay)
        else:
            self.deadlines.discard(job.number)
        job.delay = delay if at_ms else NO_DELAY

    def booked_jobs(self) -> list[JobRecord]:
        """Return the jobs that have a booking, oldest first."""
        return [self._store.jobs.by_number[number] for number, _ in self.bookings.items()]

    def booking(self, job: JobRecord) -> Booking | None:
        """Return the job's booking, with the nodes that are still held for the job."""
        booking = self.bookings.get(job.number)
        return None if booking is None else replace(booking, nodes=self._store.holds.booked(job.number))

    def put_booking(self, job: JobRecord, booking: Booking | None) -> None:
        """Replace the job's booking, or remove it."""
        is_new = job.number not in self.bookings
        if is_new and booking is None:
            return
        self._store.holds.book(job, booking.nodes if booking else ())
        self._store.holds.set_due(job, self.deadline_ms(job) if booking else 0)
        if booking is None:
            self.bookings.discard(job.number)
        else:
            self.bookings[job.number] = replace(booking, nodes=())
        if is_new or booking is None:
            self._store.recharge(job)

    def live_rows(self, job: JobRecord) -> list[int]:
        """Return the job's newest attempts that are live."""
        rows = job.newest[: job.replicas].tolist() if job.live else ()
        return [row for row in rows if row != NONE and self._store.attempts.state(row) in LIVE]

    def outcome(self, job: JobRecord) -> Booking | None:
        """Return how the job's current run ended with respect to its deadline, or None if the run has not ended."""
        if not job.stopped and (job.live or len(job.pending) or job.status.awaited or job.quarantine):
            return None
        with WorkingOn(job.id):
            attempts, rows = self._store.attempts, job.newest[: job.replicas].tolist()
            end_ms = max((attempts.ended_ms[row] for row in rows if row != NONE), default=0)
            completed = all(row != NONE and attempts.state(row) is AllocationState.COMPLETE for row in rows)
            if end_ms > self.deadline_ms(job):
                return Booking("missed", end_ms if completed else NEVER, reason="it ended after its deadline")
            return Booking("met", end_ms or NEVER) if completed else Booking("abandoned")

"""How deadlines follow the core's jobs and clock, and what they add to descriptions and explanations."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from scheduler.engine.rules.resources import Amounts
from scheduler.features.deadlines import rules
from scheduler.features.deadlines.admission import admit
from scheduler.features.deadlines.table import Booking, DeadlineTable, deadline_charge
from scheduler.model.responses.jobs import DeadlineForecast
from scheduler.model.types import NO_CRON, ResolvedJob
from scheduler.model.units import format_time
from scheduler.state.blame import WorkingOn
from scheduler.state.estimates import NEVER
from scheduler.state.hooks import FollowUp
from scheduler.state.results import Change, JobResult
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.usage import NO_CHARGE


class DeadlineHooks(DeadlineTable):
    """The table of deadlines, with the hooks that the core calls."""

    def before_command(self) -> None:
        """Give the command the whole budget for forecasts."""
        self.work = 0

    def job_charge(self, job: JobRecord | None, spec: ResolvedJob) -> Amounts:
        """Charge a job that has a booking, or a new job that is about to get one."""
        if not spec.has_deadline:
            return NO_CHARGE
        is_booked = spec.cron == NO_CRON if job is None else job.number in self.bookings
        return deadline_charge(spec) if is_booked else NO_CHARGE

    def admit_job(
        self, job: JobRecord | None, spec: ResolvedJob, index: int, now_ms: int, *, restarts: bool
    ) -> JobResult | FollowUp | None:
        """Reject a deadline that cannot be met. The follow-up stores the bookings that were found."""
        if not spec.has_deadline:
            return None
        verdict = admit(self._store, job, spec, index, now_ms, restarts=restarts)
        return verdict if isinstance(verdict, JobResult) else partial(rules.commit, self._store, index, verdict)

    def job_changed(self, job: JobRecord, now_ms: int, *, continues: ResolvedJob | None, starts_run: bool) -> None:
        """Put the deadline of the new version or run in force."""
        spec = job.spec
        if not spec.has_deadline and job.number not in self.deadlines:
            return
        if continues is None:  # the job starts over, so it is booked afresh even if its deadline is the same
            self.set_deadline(job, 0)
        if starts_run and spec.has_deadline:
            deadline_ms = job.runs.due_ms + spec.deadline_after_ms
        else:
            deadline_ms = rules.deadline_of(spec, now_ms, continues, self.deadline_ms(job))
        rules.track(self._store, job, deadline_ms)

    def job_removed(self, job: JobRecord) -> None:
        """Forget the job's deadline and booking."""
        self.put_booking(job, None)
        self.set_deadline(job, 0)

    def clock_set_back(self, move: Callable[[int], int]) -> None:
        """Move the deadlines that were given as durations, and drop all delays and booked times."""
        for number, deadline in list(self.deadlines.items()):
            job = self._store.jobs.by_number[number]
            with WorkingOn(job.id):
                after_ms = job.spec.deadline_after_ms
                self.set_deadline(job, move(deadline.at_ms - after_ms) + after_ms if after_ms else deadline.at_ms)
                if number in self.bookings and self.outcome(job) is None:
                    self.put_booking(job, Booking())  # the next forecast makes a new booking

    def needs_refresh(self, now_ms: int) -> bool:
        """Return whether the bookings are outdated."""
        return len(self.bookings) > 0 and rules.is_outdated(self._store, now_ms)

    def refresh(self, index: int, now_ms: int) -> Iterable[Change]:
        """Update the bookings."""
        return rules.refresh(self._store, index, now_ms)

    def describe_job(self, job: JobRecord) -> Mapping[str, object]:
        """Return the field `deadline` if one is in force."""
        if job.number not in self.deadlines:
            return {}
        booking, summary = self._status(job)
        forecast = DeadlineForecast(
            state=booking.state,
            deadline_ms=self.deadline_ms(job),
            finish_ms=None if booking.finish_ms >= NEVER else booking.finish_ms,
            start_ms=booking.nodes[0].start_ms if booking.nodes else None,
            summary=summary,
        )
        return {"deadline": forecast}

    def explain_placement(self, job: JobRecord) -> str:
        """Describe the state of the job's deadline, if one is in force."""
        if job.number not in self.deadlines:
            return ""
        _, summary = self._status(job)
        return f"deadline {summary}"

    def _status(self, job: JobRecord) -> tuple[Booking, str]:
        """Return the job's outcome or else its forecast, and the same in words."""
        outcome = self.outcome(job)
        booking = outcome or self.booking(job) or Booking()
        summary = f"{format_time(self.deadline_ms(job))}: {booking.state.replace('-', ' ')}"
        if booking.reason:
            summary += f", because {booking.reason}"
        if booking.finish_ms < NEVER:
            summary += f" ({'finished' if outcome else 'expected to finish'} at {format_time(booking.finish_ms)})"
        return booking, summary

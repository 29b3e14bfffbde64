"""Decide which job with a deadline gets which capacity. Nothing in this module changes the state.

Jobs are booked on a `Timeline` one after another, each at the earliest time that delays no job before it. The order is
by priority and then earliest deadline first (EDF). Rebooking starts from an empty timeline and has three refinements:

1. A job that would be late anyway goes after the others of its priority. Plain EDF lets one late job make every
   following job late too.
2. EDF is optimal on one processor, but not for parallel jobs on many nodes. If it would make a job late that was on
   track, a second pass keeps the previous order and prefers the previous nodes. The pass with fewer late jobs wins.
3. Rebooking blocks apply, so it handles `REBOOKED_MAX` jobs and stops at `REBOOKING_WORK_MAX`. The other jobs keep
   their bookings.

Keeping each booking as it was first made would be simpler. But estimates are inexact: capacity would idle after a job
that ends early, and a job that ends late would invalidate the bookings behind it without a warning.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import chain, groupby
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.features.deadlines.table import Booking, DeadlineTable
from scheduler.features.deadlines.timeline import Timeline
from scheduler.model.types import DEADLINE_REPLICAS_MAX, ResolvedJob
from scheduler.model.units import format_duration
from scheduler.state.apply.jobs.deployment import still_awaited
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import BookedNode
from scheduler.state.estimates import NEVER
from scheduler.state.evaluations import due_ms
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

REBOOKING_WORK_MAX: Final = 60_000
"""Rebooking stops at this `Timeline.work`. The remaining jobs keep their bookings."""
REBOOKED_MAX: Final = 64
"""One command recomputes this many bookings, the most urgent first."""
STALLED_MS: Final = 300_000
"""A job that could have started for this long needs more than the forecast knows, and loses its booked capacity."""

Forecast = dict[int, Booking]
"""Bookings by job number."""


class Demand(Struct, frozen=True):
    """The remaining work of a job with a deadline. All times are Unix milliseconds."""

    job: JobRecord
    deadline_ms: int
    count: int
    """The allocations that have not started."""
    earliest_ms: int
    """When backoffs, a delay and dependencies allow those allocations to start."""
    running_until_ms: int
    """When the live attempts are expected to end, or 0."""
    awaited: tuple[str, ...] = ()
    before: Booking = Booking()
    """The job's current booking."""
    replaces: bool = False
    """Whether a submission is about to stop the job's live attempts."""

    def urgency(self) -> tuple[int, int, int]:
        """Return the sort key for EDF."""
        return -self.job.spec.priority, self.deadline_ms, self.job.number

    def booked_order(self) -> tuple[int, int, int, int]:
        """Return the sort key that keeps the order of the current bookings."""
        start_ms = self.before.nodes[0].start_ms if self.before.nodes else NEVER
        return -self.job.spec.priority, start_ms, self.deadline_ms, self.job.number


class Forecaster:
    """Compute bookings at one time. An instance is valid until the state changes."""

    def __init__(self, store: StateStore, now_ms: int) -> None:
        self._store = store
        self._table = store.feature(DeadlineTable)
        self._now_ms = now_ms

    @cached_property
    def _timeline(self) -> Timeline:
        return Timeline(self._store, self._now_ms)

    @property
    def is_exhausted(self) -> bool:
        """Whether rebooking has reached its limit, and may have left bookings that overlap."""
        return self._timeline.work >= REBOOKING_WORK_MAX

    def demand(self, job: JobRecord) -> Demand:
        """Return the demand of a stored job."""
        with WorkingOn(job.id):
            store, awaited = self._store, job.status.awaited
            rows = self._table.live_rows(job)
            if awaited:  # nothing is pending until the dependencies are complete
                count = job.replicas
            elif job.gang_failed:
                count = len(job.pending)
            else:  # a stopping attempt will be replaced once it has exited
                stopping = sum(store.attempts.stop_index[row] > 0 and store.is_holding(row) for row in rows)
                count = len(job.pending) + stopping
            pending = chain(job.pending.ready(), job.pending.in_backoff())
            retry_ms = max((due_ms(job, store.attempts, ordinal) or 0 for ordinal in pending), default=0)
            earliest_ms = max(self._now_ms, retry_ms, job.delay.until_ms, self._dependencies_done_ms(awaited))
            until_ms = max((store.estimates.expected_end_ms(row, self._now_ms) for row in rows), default=0)
            before = self._current_booking(job)
            return Demand(job, self._table.deadline_ms(job), count, earliest_ms, until_ms, awaited, before)

    def _current_booking(self, job: JobRecord) -> Booking:
        """Return the job's booking. A placement since the job became idle shows that the job is not stalled."""
        booking = self._table.booking(job) or Booking()
        if booking.idle_since_ms:
            newest = job.newest[job.newest != NONE]
            if len(newest) and self._store.attempts.placed_ms.gather(newest).max() >= booking.idle_since_ms:
                return replace(booking, idle_since_ms=0, stalled=False)
        return booking

    def submitted(self, job: JobRecord | None, spec: ResolvedJob, deadline_ms: int, *, in_place: bool) -> Demand:
        """Return the demand that a job will have once `spec` is submitted."""
        record = JobRecord(self._store.jobs.next_number if job is None else job.number, spec)
        awaited = spec.depends_on if job is None else still_awaited(job, spec)
        earliest_ms = max(self._now_ms, self._dependencies_done_ms(awaited))
        if job is None or not in_place:
            return Demand(record, deadline_ms, spec.replicas, earliest_ms, 0, awaited, replaces=True)
        count = max(0, self.demand(job).count + spec.replicas - job.replicas)
        placed_ms = [self._store.attempts.placed_ms[row] for row in self._table.live_rows(job)]
        until_ms = max(self._now_ms, max(placed_ms) + spec.estimate_ms) if placed_ms else 0
        return Demand(record, deadline_ms, count, earliest_ms, until_ms, awaited)

    def _dependencies_done_ms(self, awaited: Sequence[str]) -> int:
        """Return a lower bound for when these jobs are complete. A job without an estimate adds nothing."""
        ends_ms = [0]
        for job in filter(None, map(self._store.jobs.get, awaited)):
            with WorkingOn(job.id):
                booking = self._table.bookings.get(job.number)
                if booking is not None and booking.finish_ms < NEVER:
                    ends_ms.append(booking.finish_ms)
                elif job.spec.estimate_ms and (len(job.pending) or job.status.awaited):
                    ends_ms.append(self._now_ms + job.spec.estimate_ms)
                elif job.spec.estimate_ms and job.replicas <= DEADLINE_REPLICAS_MAX:
                    rows = self._table.live_rows(job)
                    ends_ms += [self._store.estimates.expected_end_ms(row, self._now_ms) for row in rows]
        return max(ends_ms)

    def unfinished(self, but: int = 0) -> list[Demand]:
        """Return the demands of the unfinished jobs with a deadline, except for the job numbered `but`."""
        jobs = self._table.booked_jobs()
        return [self.demand(job) for job in jobs if job.number != but and self._table.outcome(job) is None]

    def between_others(self, demand: Demand) -> Booking:
        """Book a job without moving any other booking."""
        others = (job.number for job in self._table.booked_jobs() if job.number != demand.job.number)
        self._timeline.reset({number: self._store.holds.booked(number) for number in others})
        return self._fit(demand)

    def rebook(self, demands: list[Demand], *, may_slip: bool = False) -> Forecast:
        """Book all these jobs again.

        Args:
            demands: The jobs.
            may_slip: Whether the second pass may overlap the bookings beyond `REBOOKED_MAX`. Every job starts a little
                late, and would otherwise lose its place to the bookings that follow it without a gap.
        """
        started = {
            demand.job.number: self._judged(demand, demand.running_until_ms) for demand in demands if not demand.count
        }
        waiting = [demand for demand in demands if demand.count]
        # Lost causes sort last, so that they do not use up the places in `REBOOKED_MAX`.
        waiting.sort(key=lambda demand: (self._is_lost(demand), demand.urgency()))
        rebooked = sorted(waiting[:REBOOKED_MAX], key=Demand.urgency)
        kept = {demand.job.number: self._kept(demand) for demand in waiting[REBOOKED_MAX:]}
        if not rebooked:
            return started
        best = self._in_order(rebooked, kept, same_nodes=False)
        late_count = len(made_late(rebooked, best))
        if late_count:
            rebooked.sort(key=Demand.booked_order)
            as_before = self._in_order(rebooked, {} if may_slip else kept, same_nodes=True)
            if len(made_late(rebooked, as_before)) < late_count:
                best = as_before
        return started | kept | best

    def _is_lost(self, demand: Demand) -> bool:
        """Return whether no booking can save the deadline."""
        return self._now_ms > demand.deadline_ms or demand.before.stalled

    def _kept(self, demand: Demand) -> Booking:
        """Return the booking of a job that is not booked again. Capacity that is long overdue is given up."""
        before = demand.before
        is_recent = bool(before.nodes) and before.nodes[0].start_ms + STALLED_MS > self._now_ms
        if is_recent and not self._is_lost(demand):
            booking = self._judged(demand, before.finish_ms, before.nodes)
        elif before.state != "on-track" or before.stalled:
            booking = self._judged(demand, before.finish_ms)
        else:  # capacity was not examined, so warn only if the job would be late even with free nodes
            booking = self._judged(demand, demand.earliest_ms + demand.job.spec.estimate_ms)
        return replace(booking, idle_since_ms=before.idle_since_ms, stalled=before.stalled)

    def _in_order(self, demands: list[Demand], kept: Forecast, *, same_nodes: bool) -> Forecast:
        """Book the jobs in the given order, around the `kept` bookings. Within a priority, late jobs go last."""
        timeline, forecast = self._timeline, Forecast()
        timeline.reset({number: booking.nodes for number, booking in kept.items()})
        for _, same_priority in groupby(demands, key=lambda demand: demand.job.spec.priority):
            late = []
            for demand in same_priority:
                with WorkingOn(demand.job.id):
                    booking = self._fit_on_time(demand, same_nodes=same_nodes)
                    if booking is None:
                        late.append(demand)
                    else:
                        forecast[demand.job.number] = booking
                        timeline.book(demand.job, booking.nodes)
            for demand in late:
                with WorkingOn(demand.job.id):
                    booking = self._kept(demand) if self.is_exhausted else self._fit(demand)
                    forecast[demand.job.number] = booking
                    timeline.book(demand.job, booking.nodes)
        return forecast

    def _fit_on_time(self, demand: Demand, *, same_nodes: bool) -> Booking | None:
        """Return a booking that meets the deadline, or None. With `same_nodes`, try the job's current nodes first."""
        if self._is_lost(demand) or self.is_exhausted:
            return None
        within = [node.slot for node in demand.before.nodes] if same_nodes else []
        booking = self._fit(demand, within)
        if within and booking.state != "on-track":
            booking = self._fit(demand)
        return booking if booking.state == "on-track" else None

    def _fit(self, demand: Demand, within: Sequence[int] = ()) -> Booking:
        """Return the job's earliest booking on the timeline. `within`, unless empty, limits the node slots."""
        job, before = demand.job, demand.before
        if not demand.count:
            return self._judged(demand, demand.running_until_ms)
        if before.stalled:
            return self._kept(demand)
        with self._store.jobs.guard(job, "booking capacity"):
            nodes = self._timeline.fit(job, demand.count, demand.earliest_ms, within=within, replaces=demand.replaces)
            can_book = self._can_book(demand) and not self._timeline.exceeds_quota(job, nodes)
        finish_ms = max(nodes[-1].start_ms + job.spec.estimate_ms, demand.running_until_ms) if nodes else NEVER
        if not can_book:
            return self._judged(demand, finish_ms)
        if not nodes or nodes[0].start_ms > self._now_ms:
            return self._judged(demand, finish_ms, nodes)
        # The job could start now. If that stays so, the planner sees an obstacle that the timeline does not model.
        since_ms = min(before.idle_since_ms or self._now_ms, self._now_ms)
        if self._now_ms - since_ms >= STALLED_MS:
            return self._kept(replace(demand, before=Booking(idle_since_ms=since_ms, stalled=True)))
        return replace(self._judged(demand, finish_ms, nodes), idle_since_ms=since_ms)

    def _can_book(self, demand: Demand) -> bool:
        """Return whether free capacity is all that the job needs. Otherwise booked nodes could idle in vain."""
        job, spec = demand.job, demand.job.spec
        has_plugin = profile_name(self._store.profiles.selected, spec.profile, job.namespace) not in BUILT_IN
        has_rules = job.is_pinned or job.ports or has_workload_rules(spec.rules) or has_plugin
        return not (has_rules or demand.awaited or job.quarantine or self._is_over_quota(demand))

    def _is_over_quota(self, demand: Demand) -> bool:
        job = demand.job
        together = demand.count if job.spec.gang else 1
        held = self._store.placeholders.quota_balance(job, self._store.placeholders.owners(job)[:together])
        return bool(demand.count and self._store.namespaces.shortfalls(job.namespace, job.usage, together, held=held))

    def _judged(self, demand: Demand, finish_ms: int, nodes: tuple[BookedNode, ...] = ()) -> Booking:
        """Return the booking of a job that is expected to finish at `finish_ms`, with its state and the reason."""
        if self._now_ms > demand.deadline_ms:
            return Booking("missed", finish_ms, nodes, "it had not finished by its deadline")
        if demand.before.stalled:
            reason = f"it was not placed within {format_duration(STALLED_MS)}, although its booked capacity was free"
        elif finish_ms <= demand.deadline_ms:
            if demand.replaces or not self._is_over_quota(demand):
                return Booking("on-track", finish_ms, nodes)
            reason = "it waits for the quota of its namespace"
        elif finish_ms >= NEVER:
            reason = "no eligible node is expected to have room, because work without an estimate may never end"
        elif demand.running_until_ms > demand.deadline_ms:
            reason = "it started late, or has outlasted its estimate"
        elif demand.earliest_ms + demand.job.spec.estimate_ms <= demand.deadline_ms:
            reason = "the capacity that it needs is in use or booked until too late"
        else:
            reason = "its dependencies finish too late" if demand.awaited else "too little time is left for it to run"
        return Booking("at-risk", finish_ms, nodes, reason)


def made_late(demands: list[Demand], forecast: Forecast) -> list[JobRecord]:
    """Return the jobs that were on track, and would no longer be with this forecast."""
    promised = (demand for demand in demands if demand.before.state == "on-track" and demand.before.finish_ms < NEVER)
    return [demand.job for demand in promised if forecast[demand.job.number].state != "on-track"]

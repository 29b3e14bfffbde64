"""Put deadlines in force, store bookings, report deadlines that are at risk or missed, and delay jobs.

A deadline goes through these steps:

1. `admission.admit` rejects the job, or returns bookings for it and for the jobs that it overtakes.
2. `track` puts the deadline in force, and `commit` stores the bookings as holds in the core. Other work may then use
   the booked capacity only if, by its estimate, it ends in time.
3. Every few seconds the leader makes a new forecast (`is_outdated`). If that differs, it proposes `Reserve`, and every
   replica computes and stores the same forecast (`refresh`).
4. The first forecast after the job has finished reports the outcome and drops the booking.

Forecasts are computed inside apply. Sending the leader's result through the log would cost the followers less, but two
submissions in flight could then both be promised the same capacity. The price is a limit on the work per command.

Sorting the queue by deadline, without bookings, would be simpler. It cannot reject a job in advance, and small jobs
would keep taking the capacity that a large job is waiting for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from scheduler.errors import JobError
from scheduler.features.deadlines.forecast import Forecast, Forecaster
from scheduler.features.deadlines.table import Booking, DeadlineTable, deadline_charge
from scheduler.model.commands import DelayJob
from scheduler.model.types import NO_CRON, ResolvedJob
from scheduler.model.units import format_time
from scheduler.state.apply.placement.reservation import bookings_in_the_way
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.results import Change, JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import NO_DELAY, Delay, JobRecord

COMMAND_WORK_MAX: Final = 100_000
"""A command for several jobs begins no further forecast after this much work. See `timeline.Cost`."""
MARGIN_MS: Final = 60_000
"""A delayed job must be expected to finish this long, plus a tenth of its estimate, before its deadline."""
DRIFT_MS: Final = 60_000
"""A forecast that has moved by less than this is not worth a log entry."""
DELAYS_ENDED_MAX: Final = 4
"""How many delays one `refresh` ends for the sake of a starving job."""


def is_exhausted(store: StateStore) -> bool:
    """Return whether the command being applied may begin no further forecast."""
    return store.feature(DeadlineTable).work >= COMMAND_WORK_MAX


def deadline_of(spec: ResolvedJob, now_ms: int, before: ResolvedJob | None = None, before_ms: int = 0) -> int:
    """Return the deadline in force once `spec` is submitted at `now_ms`, in Unix milliseconds, or 0 for none.

    For a change in place, `before` is the previous specification and `before_ms` the deadline that was in force.
    """
    if not spec.has_deadline:
        return 0
    if spec.cron != NO_CRON:  # the change takes effect with the next run
        return before_ms
    if before is not None and spec.deadline_after_ms == before.deadline_after_ms != 0:
        return before_ms or now_ms + spec.deadline_after_ms  # scaling a job, for example, does not restart its clock
    return spec.deadline_at_ms or now_ms + spec.deadline_after_ms


def track(store: StateStore, job: JobRecord, deadline_ms: int) -> None:
    """Put a deadline in force, or none if it is 0, after the job changed or began a run. Any delay ends."""
    table = store.feature(DeadlineTable)
    is_new, was_delayed = deadline_ms != table.deadline_ms(job), job.delay != NO_DELAY
    table.set_deadline(job, deadline_ms)
    is_booked = job.number in table.bookings
    # A periodic run is not admitted, so it may find the limit reached. It then runs without a booking.
    is_over_limit = not is_booked and store.usage.excess(job.namespace, deadline_charge(job.spec))
    if not deadline_ms or is_over_limit:
        table.put_booking(job, None)
    elif is_new or (not is_booked and job.wanted > (job.newest != NONE).sum()):  # or a finished job was scaled up
        table.put_booking(job, Booking())
    store.recharge(job)  # the charge depends on the number of replicas
    if was_delayed:
        _requeue(store, job)


def forecast_all(store: StateStore, now_ms: int) -> Forecast:
    """Return the bookings of all jobs with a deadline as they should be at `now_ms`, and how finished jobs ended."""
    table, forecaster = store.feature(DeadlineTable), Forecaster(store, now_ms)
    outcomes = {job.number: table.outcome(job) for job in table.booked_jobs()}
    ended = {number: outcome for number, outcome in outcomes.items() if outcome is not None}
    return ended | forecaster.rebook(forecaster.unfinished(), may_slip=True)


def is_outdated(store: StateStore, now_ms: int) -> bool:
    """Return whether `refresh` would change enough to be worth a log entry."""
    table = store.feature(DeadlineTable)
    if _delays_in_the_way(store, now_ms):
        return True
    for number, booking in forecast_all(store, now_ms).items():
        job = store.jobs.by_number[number]
        before = table.booking(job) or Booking()
        has_drifted = abs(booking.finish_ms - before.finish_ms) > DRIFT_MS
        has_changed = replace(booking, finish_ms=before.finish_ms) != before
        if has_drifted or has_changed or table.outcome(job) is not None:
            return True
    return False


def refresh(store: StateStore, index: int, now_ms: int) -> Iterator[Change]:
    """End the delays that keep a starving job waiting, and store a new forecast. Yield the trace events."""
    for job in _delays_in_the_way(store, now_ms):
        why = "another job needs the capacity that it had booked"
        with WorkingOn(job.id):
            yield from delay(store, index, DelayJob(job.id, job.version, 0, why, now_ms)).changes
    yield from commit(store, index, forecast_all(store, now_ms))


def _delays_in_the_way(store: StateStore, now_ms: int) -> list[JobRecord]:
    """Return delayed jobs whose bookings keep the starving job off free capacity. A delay must not idle a node."""
    return bookings_in_the_way(store, now_ms, lambda job: job.delay.until_ms > now_ms)[:DELAYS_ENDED_MAX]


def commit(store: StateStore, index: int, forecast: Forecast) -> list[Change]:
    """Store bookings and drop those of finished jobs. Return an event for each deadline whose state changed."""
    table = store.feature(DeadlineTable)
    changes: list[Change] = []
    for number, booking in sorted(forecast.items()):
        job = store.jobs.by_number[number]
        with WorkingOn(job.id):
            before = table.booking(job)
            if before is None:
                continue
            if table.outcome(job) is not None:
                table.put_booking(job, None)
            elif booking != before:
                table.put_booking(job, booking)
            if booking.nodes != before.nodes:
                changes.append(_booking_event(store, job, index, booking))
            if booking.state != before.state:
                table.missed_count += booking.state == "missed"
                fields = {"deadline": format_time(table.deadline_ms(job)), "why": booking.reason}
                changes.append(("deadline", {"do": booking.state, "index": index, "job": job.id, **fields}))
    return changes


def _booking_event(store: StateStore, job: JobRecord, index: int, booking: Booking) -> Change:
    """Return the trace event that lists [node, start, millicores that the booking leaves to others]."""
    names, sizes, cpu = store.nodes.names, store.nodes.capacities.allocatable, job.spec.cpu_millicores
    nodes = [[names[node.slot], node.start_ms, sizes[node.slot][0] - node.count * cpu] for node in booking.nodes]
    return "booking", {"index": index, "job": job.id, "nodes": nodes}


def delayed_starts(store: StateStore, job: JobRecord, now_ms: int) -> Callable[[int], int | None]:
    """Return a function that gives the booked start of the job if `DelayJob` put it off until a Unix time.

    The function returns None for a delay that would be rejected. It is valid until the state changes.
    """
    forecaster = Forecaster(store, now_ms)

    def start_ms(not_before_ms: int) -> int | None:
        booking = _delayed(forecaster, job, not_before_ms)
        return None if booking is None else booking.nodes[0].start_ms

    return start_ms


def _delayed(forecaster: Forecaster, job: JobRecord, not_before_ms: int) -> Booking | None:
    """Return the job's booking if it waits until `not_before_ms`, or None if that is not safe."""
    try:
        demand = replace(forecaster.demand(job), earliest_ms=not_before_ms)
        booking = forecaster.between_others(demand)
    except JobError:  # the leader's controller hits the same error and quarantines the job
        return None
    safe_finish_ms = demand.deadline_ms - MARGIN_MS - job.spec.estimate_ms // 10
    return booking if booking.nodes and booking.finish_ms <= safe_finish_ms else None


def delay(store: StateStore, index: int, command: DelayJob) -> JobResult:
    """Apply DelayJob. A delay that would endanger the deadline is rejected, and a time in the past ends a delay."""
    table, job = store.feature(DeadlineTable), store.jobs.get(command.job)
    if job is None or job.version != command.version or job.number not in table.bookings or not len(job.pending):
        return JobResult(index=index, job=command.job, outcome="unchanged")
    waits = command.not_before_ms > command.time_ms
    start_ms = command.not_before_ms if waits else command.time_ms
    booking = _delayed(Forecaster(store, command.time_ms), job, start_ms)
    if waits and booking is None:
        message = f"{job.id} cannot wait until {format_time(start_ms)} without endangering its deadline"
        return JobResult(index=index, job=job.id, code="deadline-infeasible", message=message, hint="start it earlier")
    table.set_deadline(job, table.deadline_ms(job), Delay(start_ms, command.reason) if waits else NO_DELAY)
    _requeue(store, job)
    fields = {"until": format_time(start_ms), "why": command.reason}
    changes = commit(store, index, {job.number: booking} if booking else {})
    changes.append(("deadline", {"do": "delay", "index": index, "job": job.id, **fields}))
    return JobResult(index=index, job=job.id, version=job.version, outcome="delayed", changes=tuple(changes))


def _requeue(store: StateStore, job: JobRecord) -> None:
    """Recompute when the job's pending allocations are due, after its delay changed."""
    store.holds.release(job, NOMINATED)
    for ordinal in sorted(chain(job.pending.ready(), job.pending.in_backoff())):
        store.update_pending(job, ordinal)

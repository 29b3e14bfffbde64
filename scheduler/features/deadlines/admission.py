"""Admit a job only if its deadline can be met without making a job of the same or a higher priority late.

The job is first fitted between the existing bookings. If it would have to wait there, all jobs are booked again with
the new one among them, which lets an urgent job overtake jobs with time to spare. Only new work and a new deadline are
checked, so an estimate can always be corrected.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.errors import JobError
from scheduler.features.deadlines.forecast import Demand, Forecast, Forecaster, made_late
from scheduler.features.deadlines.rules import deadline_of, is_exhausted
from scheduler.features.deadlines.table import Booking, DeadlineTable, deadline_charge
from scheduler.model.types import DEADLINE_REPLICAS_MAX, NO_CRON, ResolvedJob, job_id
from scheduler.model.units import format_duration, format_time
from scheduler.state.estimates import NEVER
from scheduler.state.results import JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.usage import OVER_LIMIT


def admit(
    store: StateStore, job: JobRecord | None, spec: ResolvedJob, index: int, now_ms: int, *, restarts: bool
) -> JobResult | Forecast:
    """Return the rejection of a submission with a deadline, or else the bookings that the submission changes."""
    table, name = store.feature(DeadlineTable), job_id(spec.workload.namespace, spec.workload.job)
    if spec.replicas > DEADLINE_REPLICAS_MAX:
        message = f"{name} has a deadline, so it can have at most {DEADLINE_REPLICAS_MAX} replicas"
        return JobResult(index=index, job=name, code="bad-job-change", message=message, hint="divide the job")
    if spec.cron != NO_CRON:  # each run gets its deadline when it starts, and cannot be rejected
        return {}
    in_place = job is not None and not restarts and _keeps_attempts(job, spec)
    if job is not None and in_place:
        before_ms = table.deadline_ms(job)
        deadline_ms = deadline_of(spec, now_ms, job.spec, before_ms)
        if deadline_ms == before_ms and spec.replicas <= job.replicas:
            return {}
    else:
        deadline_ms = deadline_of(spec, now_ms)
    is_charged = job is not None and job.number in table.bookings
    excess = None if is_charged else store.usage.excess(spec.workload.namespace, deadline_charge(spec))
    if excess:
        return JobResult(index=index, job=name, **excess.error())
    if is_exhausted(store):
        message, hint = f"the deadline of {name} is one too many to check at once", "submit fewer jobs together"
        return JobResult(index=index, job=name, code=OVER_LIMIT, message=message, hint=hint)
    forecaster = Forecaster(store, now_ms)
    try:
        demand = forecaster.submitted(job, spec, deadline_ms, in_place=in_place)
        return _book(store, forecaster, demand, index, now_ms)
    except JobError as error:  # nothing has changed yet, so the replica can go on
        message = f"the deadline of {name} cannot be checked, because of an internal error on {error.job}"
        return JobResult(index=index, job=name, code="deadline-infeasible", message=message, hint="report this bug")


def _keeps_attempts(job: JobRecord, spec: ResolvedJob) -> bool:
    """Return whether the job's attempts still count once `spec` is submitted. Any change restarts a failed gang."""
    if job.stopped or (job.gang_failed and job.spec != spec):
        return False
    return job.spec.runtime_spec() == spec.runtime_spec()


def _book(store: StateStore, forecaster: Forecaster, demand: Demand, index: int, now_ms: int) -> JobResult | Forecast:
    number, spec = demand.job.number, demand.job.spec
    booking = forecaster.between_others(demand)
    must_wait = demand.earliest_ms + spec.estimate_ms < booking.finish_ms < NEVER
    if must_wait and store.holds.has_bookings():
        others = forecaster.unfinished(but=number)
        forecast = forecaster.rebook([*others, demand])
        is_booked = forecast[number].state == "on-track" and forecast[number].nodes
        is_harmless = all(late.spec.priority < spec.priority for late in made_late(others, forecast))
        if is_booked and is_harmless and not forecaster.is_exhausted:
            return forecast
    if max(booking.finish_ms, now_ms) <= demand.deadline_ms:
        return {number: booking}
    return _rejection(forecaster, demand, booking, index, now_ms)


def _rejection(forecaster: Forecaster, demand: Demand, booking: Booking, index: int, now_ms: int) -> JobResult:
    """Say why the deadline cannot be met, and which one could."""
    name, finish_ms = demand.job.id, max(booking.finish_ms, now_ms)
    if finish_ms >= NEVER:
        # With a distant deadline, the reason names the obstacle even if the real deadline has passed.
        why = forecaster.between_others(replace(demand, deadline_ms=NEVER - 1)).reason
        hint = "add nodes, raise its priority, give running batch jobs an estimated_run_time, or leave the deadline out"
    else:
        feasible_ms = finish_ms + 999  # times are shown in whole seconds, so round up
        earliest = f"{format_time(feasible_ms)}, in {format_duration(feasible_ms - now_ms)}"
        obstacle = "the deadline has passed" if booking.state == "missed" else booking.reason
        why = f"{obstacle}; the earliest feasible deadline is {earliest}"
        hint = "use a later deadline, request less, raise its priority or add nodes"
    message = f"{name} cannot finish by {format_time(demand.deadline_ms)}: {why}"
    return JobResult(index=index, job=name, code="deadline-infeasible", message=message, hint=hint)

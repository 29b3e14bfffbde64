"""Admit jobs with deadlines, keep their bookings up to date, and report deadlines that are at risk or missed.

Jobs are booked by priority and then earliest deadline first (EDF), each at the earliest time that delays none before
it. A job that would be late anyway is booked after the others of its priority. EDF is not optimal for parallel jobs, so
if it would make an admitted job late, the jobs keep their previous order instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import chain, groupby
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.errors import JobError
from scheduler.features.deadlines.timeline import Timeline
from scheduler.model.commands import DelayJob
from scheduler.model.types import DEADLINE_REPLICAS_MAX, NO_CRON, ResolvedJob
from scheduler.model.units import format_duration, format_time
from scheduler.state.apply.deployment import runtime_spec, still_awaited
from scheduler.state.estimates import NEVER
from scheduler.state.evaluations import due_ms
from scheduler.state.holds import BookedNode
from scheduler.state.results import Change, JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.bookings import Booking
from scheduler.state.tables.jobs import JobRecord, deadline_charge
from scheduler.state.tables.usage import OVER_LIMIT

REBOOKING_WORK_MAX: Final = 60_000
"""Rebooking stops at this `Timeline.work`, since it blocks apply. The remaining jobs keep their bookings."""
COMMAND_WORK_MAX: Final = 100_000
"""A command for several jobs begins no further forecast after this much work."""
STALLED_MS: Final = 300_000
"""A job that could have started for this long needs more than the forecast knows, and loses its booked capacity."""
REBOOKED_MAX: Final = 64
"""One command recomputes this many bookings, the most urgent first. The other jobs keep theirs."""
MARGIN_MS: Final = 60_000
"""A delayed job must be expected to finish this long, plus a tenth of its estimate, before its deadline."""
DRIFT_MS: Final = 60_000
"""A forecast that has moved by less than this is not worth a log entry."""

Forecast = dict[int, Booking]
"""Bookings by job number."""


class _Demand(Struct, frozen=True):
    """The remaining work of a job with a deadline."""

    job: JobRecord
    deadline_ms: int
    count: int
    """The allocations that have not started."""
    earliest_ms: int
    running_until_ms: int
    """When the live attempts are expected to end, or 0."""
    awaited: tuple[str, ...] = ()
    before: Booking = Booking()
    replaces: bool = False
    """Whether a submission is about to stop the job's live attempts."""

    @property
    def urgency(self) -> tuple[int, int, int]:
        return -self.job.spec.priority, self.deadline_ms, self.job.number

    @property
    def booked_order(self) -> tuple[int, int, int, int]:
        start_ms = self.before.nodes[0].start_ms if self.before.nodes else NEVER
        return -self.job.spec.priority, start_ms, self.deadline_ms, self.job.number


class _Forecaster:
    """Compute bookings at one time, without changing the state."""

    def __init__(self, store: StateStore, now_ms: int) -> None:
        self._store = store
        self._now_ms = now_ms

    @cached_property
    def _timeline(self) -> Timeline:
        return Timeline(self._store, self._now_ms)

    @property
    def is_exhausted(self) -> bool:
        """Whether rebooking has reached its limit, and may have left bookings that overlap."""
        return self._timeline.work >= REBOOKING_WORK_MAX

    def demand(self, job: JobRecord) -> _Demand:
        """Return the demand of a stored job."""
        store, status = self._store, job.status
        rows = store.bookings.live_rows(job)
        waiting = chain(job.pending.ready(), job.pending.in_backoff())
        ready_ms = max((due_ms(job, store.attempts, ordinal) or 0 for ordinal in waiting), default=0)
        stopping = sum(store.attempts.stop_index[row] > 0 and store.is_holding(row) for row in rows)
        count = job.replicas if status.awaited else len(job.pending) + (0 if job.gang_failed else stopping)
        until_ms = max((store.estimates.expected_end_ms(row, self._now_ms) for row in rows), default=0)
        earliest_ms = max(self._now_ms, ready_ms, status.not_before_ms, self._ready_ms(status.awaited))
        before = store.bookings.get(job.number) or Booking()
        if before.idle_since_ms:
            newest = job.newest[job.newest != NONE]
            if len(newest) and store.attempts.placed_ms.gather(newest).max() >= before.idle_since_ms:
                before = replace(before, idle_since_ms=0, stalled=False)
        return _Demand(job, status.deadline_ms, count, earliest_ms, until_ms, status.awaited, before)

    def submitted(self, job: JobRecord | None, spec: ResolvedJob, deadline_ms: int, *, in_place: bool) -> _Demand:
        """Return the demand that a job will have once `spec` is submitted."""
        record = JobRecord(self._store.jobs.next_number if job is None else job.number, spec)
        awaited = spec.depends_on if job is None else still_awaited(job, spec)
        earliest_ms = max(self._now_ms, self._ready_ms(awaited))
        if job is None or not in_place:
            return _Demand(record, deadline_ms, spec.replicas, earliest_ms, 0, awaited, replaces=True)
        now = self.demand(job)
        count = max(0, now.count + spec.replicas - job.replicas)
        placed = [self._store.attempts.placed_ms[row] for row in self._store.bookings.live_rows(job)]
        until_ms = max(self._now_ms, max(placed) + spec.estimate_ms) if placed else 0
        return _Demand(record, deadline_ms, count, earliest_ms, until_ms, awaited)

    def _ready_ms(self, awaited: Sequence[str]) -> int:
        """Return a lower bound for when these dependencies are complete."""
        bookings, ends = self._store.bookings, [0]
        for job in filter(None, map(self._store.jobs.get, awaited)):
            if (booking := bookings.rows.get(job.number)) is not None and booking.finish_ms < NEVER:
                ends.append(booking.finish_ms)
            elif job.spec.estimate_ms and (len(job.pending) or job.status.awaited):
                ends.append(self._now_ms + job.spec.estimate_ms)
            elif job.spec.estimate_ms and job.replicas <= DEADLINE_REPLICAS_MAX:
                ends += [self._store.estimates.expected_end_ms(row, self._now_ms) for row in bookings.live_rows(job)]
        return max(ends)

    def unfinished(self, but: int = 0) -> list[_Demand]:
        """Return the demands of the unfinished jobs with a deadline, except for the job numbered `but`."""
        jobs = (self._store.jobs.by_number[number] for number, _ in self._store.bookings.rows.items() if number != but)
        return [self.demand(job) for job in jobs if self._store.bookings.outcome(job) is None]

    def between_others(self, demand: _Demand) -> Booking:
        """Book a job without moving any other booking."""
        booked = {number: self._store.holds.booked(number) for number, _ in self._store.bookings.rows.items()}
        self._timeline.reset({key: nodes for key, nodes in booked.items() if nodes and key != demand.job.number})
        return self._fit(demand)

    def rebook(self, demands: list[_Demand], *, may_slip: bool = False) -> Forecast:
        """Book all these jobs again. With `may_slip`, a late start may overlap the bookings beyond `REBOOKED_MAX`."""
        waiting = sorted((each for each in demands if each.count), key=lambda each: (self._is_lost(each), each.urgency))
        moved, kept = sorted(waiting[:REBOOKED_MAX], key=lambda each: each.urgency), waiting[REBOOKED_MAX:]
        found = {each.job.number: self._judged(each, each.running_until_ms) for each in demands if not each.count}
        others = {each.job.number: self._kept(each) for each in kept}
        if not moved:
            return found
        best = self._in_order(moved, others, same_nodes=False)
        if broken := _broken(moved, best):
            moved.sort(key=lambda each: each.booked_order)
            other = self._in_order(moved, {} if may_slip else others, same_nodes=True)
            best = other if len(_broken(moved, other)) < len(broken) else best
        return found | others | best

    def _is_lost(self, demand: _Demand) -> bool:
        """Return whether no booking can save the deadline. Such a job must not displace others from rebooking."""
        return self._now_ms > demand.deadline_ms or demand.before.stalled

    def _kept(self, demand: _Demand) -> Booking:
        """Return the booking of a job that is not booked again. Capacity that is long overdue is given up."""
        before = demand.before
        is_valid = before.nodes and before.nodes[0].start_ms + STALLED_MS > self._now_ms and not self._is_lost(demand)
        if is_valid or before.state != "on-track" or before.stalled:
            booking = self._judged(demand, before.finish_ms, before.nodes if is_valid else ())
        else:
            booking = self._judged(demand, demand.earliest_ms + demand.job.spec.estimate_ms)
        return replace(booking, idle_since_ms=before.idle_since_ms, stalled=before.stalled)

    def _in_order(self, demands: list[_Demand], kept: Forecast, *, same_nodes: bool) -> Forecast:
        timeline, found = self._timeline, Forecast()
        timeline.reset({number: each.nodes for number, each in kept.items() if each.nodes})
        for _, group in groupby(demands, key=lambda each: each.job.spec.priority):
            late = []
            for each in group:
                if self._is_lost(each) or self.is_exhausted:
                    late.append(each)
                    continue
                within = [node.slot for node in each.before.nodes] if same_nodes else []
                booking = self._fit(each, within)
                if within and booking.state != "on-track":
                    booking = self._fit(each)
                if booking.state == "on-track":
                    found[each.job.number] = booking
                    timeline.book(each.job, booking.nodes)
                else:
                    late.append(each)
            for each in late:
                booking = found[each.job.number] = self._kept(each) if self.is_exhausted else self._fit(each)
                timeline.book(each.job, booking.nodes)
        return found

    def _fit(self, demand: _Demand, within: Sequence[int] = ()) -> Booking:
        job, before = demand.job, demand.before
        if not demand.count:
            return self._judged(demand, demand.running_until_ms)
        if before.stalled:
            return self._kept(demand)
        with self._store.jobs.guard(job, "booking capacity"):
            nodes = self._timeline.fit(job, demand.count, demand.earliest_ms, within=within, replaces=demand.replaces)
            can_book = self._can_book(demand) and not self._timeline.exceeds_quota(job, nodes)
        finish_ms = max(nodes[-1].start_ms + job.spec.estimate_ms, demand.running_until_ms) if nodes else NEVER
        if not (can_book and nodes and nodes[0].start_ms <= self._now_ms):
            return self._judged(demand, finish_ms, nodes if can_book else ())
        since_ms = min(before.idle_since_ms or self._now_ms, self._now_ms)
        if self._now_ms - since_ms >= STALLED_MS:
            return self._kept(replace(demand, before=Booking(idle_since_ms=since_ms, stalled=True)))
        return replace(self._judged(demand, finish_ms, nodes), idle_since_ms=since_ms)

    def _can_book(self, demand: _Demand) -> bool:
        """Return whether free capacity is all that the job needs. Otherwise booked nodes could idle in vain."""
        job, spec = demand.job, demand.job.spec
        has_plugin = profile_name(self._store.profiles.selected, spec.profile, job.namespace) not in BUILT_IN
        has_rules = job.is_pinned or job.ports or has_workload_rules(spec.rules) or has_plugin
        return not (has_rules or demand.awaited or job.quarantine or self._is_over_quota(demand))

    def _is_over_quota(self, demand: _Demand) -> bool:
        job, together = demand.job, demand.count if demand.job.spec.gang else 1
        return bool(demand.count and self._store.namespaces.shortfalls(job.namespace, job.usage, together))

    def _judged(self, demand: _Demand, finish_ms: int, nodes: tuple[BookedNode, ...] = ()) -> Booking:
        """Return the booking of a job that is expected to finish at `finish_ms`."""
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


def _broken(demands: list[_Demand], found: Forecast) -> list[JobRecord]:
    """Return the jobs that were on track, and would no longer be."""
    promised = (each for each in demands if each.before.state == "on-track" and each.before.finish_ms < NEVER)
    return [each.job for each in promised if found[each.job.number].state != "on-track"]


def deadline_of(job: JobRecord | None, spec: ResolvedJob, time_ms: int, *, in_place: bool) -> int:
    """Return the deadline in force once `spec` is submitted at `time_ms`, in Unix milliseconds, or 0 for none."""
    if not spec.has_deadline:
        return 0
    if job is not None and in_place and spec.cron != NO_CRON:  # the change takes effect with the next run
        return job.status.deadline_ms
    if job is not None and in_place and spec.deadline_after_ms == job.spec.deadline_after_ms != 0:
        return job.status.deadline_ms or time_ms + spec.deadline_after_ms
    return 0 if spec.cron != NO_CRON else spec.deadline_at_ms or time_ms + spec.deadline_after_ms


def admit(
    store: StateStore, job: JobRecord | None, spec: ResolvedJob, index: int, time_ms: int, *, restarts: bool = False
) -> JobResult | Forecast:
    """Return the rejection of a submission whose deadline cannot be met, or else the bookings that it changes.

    Only new work and a new deadline are checked. An estimate can thus always be corrected.
    """
    if not spec.has_deadline:
        return {}
    name = f"{spec.workload.namespace}/{spec.workload.job}"
    if spec.replicas > DEADLINE_REPLICAS_MAX:
        message = f"{name} has a deadline, so it can have at most {DEADLINE_REPLICAS_MAX} replicas"
        return JobResult(index=index, job=name, code="bad-job-change", message=message, hint="divide the job")
    in_place = job is not None and not (restarts or job.stopped) and runtime_spec(job.spec) == runtime_spec(spec)
    in_place = in_place and job is not None and (not job.gang_failed or job.spec == spec)
    deadline_ms = deadline_of(job, spec, time_ms, in_place=in_place)
    is_same = job is not None and in_place and deadline_ms == job.status.deadline_ms and spec.replicas <= job.replicas
    is_tracked = job is not None and job.number in store.bookings.rows
    if is_same or spec.cron != NO_CRON:
        return {}
    if not is_tracked and (excess := store.usage.excess(spec.workload.namespace, deadline_charge(spec))):
        return JobResult(index=index, job=name, **excess.error())
    if is_exhausted(store):
        message, hint = f"the deadline of {name} is one too many to check at once", "submit fewer jobs together"
        return JobResult(index=index, job=name, code=OVER_LIMIT, message=message, hint=hint)
    forecaster = _Forecaster(store, time_ms)
    try:
        demand = forecaster.submitted(job, spec, deadline_ms, in_place=in_place)
        return _admit(store, forecaster, demand, index, time_ms)
    except JobError as error:  # nothing has changed yet, so the replica can go on
        message = f"the deadline of {name} cannot be checked, because of an internal error on {error.job}"
        return JobResult(index=index, job=name, code="deadline-infeasible", message=message, hint="report this bug")


def is_exhausted(store: StateStore) -> bool:
    """Return whether the command being applied may begin no further forecast."""
    return store.bookings.work >= COMMAND_WORK_MAX


def _admit(
    store: StateStore, forecaster: _Forecaster, demand: _Demand, index: int, time_ms: int
) -> JobResult | Forecast:
    name, spec, deadline_ms = demand.job.id, demand.job.spec, demand.deadline_ms
    number, booking = demand.job.number, forecaster.between_others(demand)
    if store.holds.has_bookings() and demand.earliest_ms + spec.estimate_ms < booking.finish_ms < NEVER:
        others = forecaster.unfinished(but=number)
        found = forecaster.rebook([*others, demand])
        is_harmless = all(each.spec.priority < spec.priority for each in _broken(others, found))
        if found[number].state == "on-track" and found[number].nodes and is_harmless and not forecaster.is_exhausted:
            return found
    if booking.finish_ms <= deadline_ms and time_ms <= deadline_ms:
        return {number: booking}
    message, finish_ms = f"{name} cannot finish by {format_time(deadline_ms)}", max(booking.finish_ms, time_ms)
    if finish_ms >= NEVER:
        hint = "add nodes, raise its priority, give running batch jobs an estimated_run_time, or leave the deadline out"
        message = f"{message}: {forecaster.between_others(replace(demand, deadline_ms=NEVER - 1)).reason}"
    else:
        hint = "use a later deadline, request less, raise its priority or add nodes"
        earliest = f"{format_time(finish_ms + 999)}, in {format_duration(finish_ms - time_ms + 999)}"
        why = "the deadline has passed" if booking.state == "missed" else booking.reason
        message = f"{message}: {why}; the earliest feasible deadline is {earliest}"
    return JobResult(index=index, job=name, code="deadline-infeasible", message=message, hint=hint)


def track(store: StateStore, job: JobRecord, deadline_ms: int) -> None:
    """Put a deadline in force, or none if it is 0, after the job changed or began a run. The caller saves the job."""
    is_new = deadline_ms != job.status.deadline_ms
    if not (is_new or deadline_ms or job.number in store.bookings.rows):
        return
    job.status = replace(job.status, deadline_ms=deadline_ms)
    rows = store.bookings.rows
    if not deadline_ms or (job.number not in rows and store.usage.excess(job.namespace, deadline_charge(job.spec))):
        store.bookings.put(job.number, None)
    elif is_new or (job.number not in rows and job.wanted > (job.newest != NONE).sum()):
        store.bookings.put(job.number, Booking())
    if job.status.not_before_ms:
        _set_delay(store, job, 0, "")


def forecast(store: StateStore, now_ms: int) -> Forecast:
    """Return the bookings of all jobs with a deadline as they should be at `now_ms`, and how finished jobs ended."""
    bookings, forecaster = store.bookings, _Forecaster(store, now_ms)
    ended = {number: bookings.outcome(store.jobs.by_number[number]) for number, _ in bookings.rows.items()}
    rebooked = forecaster.rebook(forecaster.unfinished(), may_slip=True)
    return {number: each for number, each in ended.items() if each} | rebooked


def is_outdated(store: StateStore, now_ms: int) -> bool:
    """Return whether the bookings should be updated."""
    for number, booking in forecast(store, now_ms).items() if len(store.bookings.rows) else ():
        before = store.bookings.get(number) or Booking()
        if (
            replace(booking, finish_ms=before.finish_ms) != before
            or abs(booking.finish_ms - before.finish_ms) > DRIFT_MS
        ):
            return True
        if store.bookings.outcome(store.jobs.by_number[number]) is not None:
            return True
    return False


def commit(store: StateStore, index: int, found: Forecast) -> list[Change]:
    """Store bookings and drop those of finished jobs. Return an event for each deadline whose state changed."""
    changes: list[Change] = []
    for number, booking in sorted(found.items()):
        job, before = store.jobs.by_number[number], store.bookings.get(number)
        if before is None:
            continue
        has_ended = store.bookings.outcome(job) is not None
        if has_ended or booking != before:
            store.bookings.put(number, None if has_ended else booking)
        if booking.nodes != before.nodes:
            changes.append(_booking_event(store, job, index, booking))
        if booking.state != before.state:
            store.bookings.missed_count += booking.state == "missed"
            fields = {"deadline": format_time(job.status.deadline_ms), "why": booking.reason}
            changes.append(("deadline", {"do": booking.state, "index": index, "job": job.id, **fields}))
    return changes


def _booking_event(store: StateStore, job: JobRecord, index: int, booking: Booking) -> Change:
    """Return the trace event that lists [node, start, millicores that the booking leaves to others]."""
    names, sizes, cpu = store.nodes.names, store.nodes.capacities.allocatable, job.spec.cpu_millicores
    nodes = [[names[each.slot], each.start_ms, sizes[each.slot][0] - each.count * cpu] for each in booking.nodes]
    return "booking", {"index": index, "job": job.id, "nodes": nodes}


def delayed_starts(store: StateStore, job: JobRecord, now_ms: int) -> Callable[[int], int | None]:
    """Return a function that gives the booked start of the job if `DelayJob` put it off until a Unix time.

    The function returns None for a delay that would be rejected. It is valid until the state changes.
    """
    forecaster = _Forecaster(store, now_ms)

    def start_ms(not_before_ms: int) -> int | None:
        booking = _delayed(forecaster, job, not_before_ms)
        return None if booking is None else booking.nodes[0].start_ms

    return start_ms


def _safe_finish_ms(job: JobRecord) -> int:
    return job.status.deadline_ms - MARGIN_MS - job.spec.estimate_ms // 10


def _delayed(forecaster: _Forecaster, job: JobRecord, not_before_ms: int) -> Booking | None:
    """Return the job's booking if it waits until `not_before_ms`, or None if that is not safe."""
    try:
        booking = forecaster.between_others(replace(forecaster.demand(job), earliest_ms=not_before_ms))
    except JobError:  # the leader's controller hits the same error and quarantines the job
        return None
    return booking if booking.nodes and booking.finish_ms <= _safe_finish_ms(job) else None


def delay(store: StateStore, index: int, command: DelayJob) -> JobResult:
    """Apply DelayJob. A delay that would endanger the deadline is rejected."""
    job = store.jobs.get(command.job)
    if job is None or job.version != command.version or job.number not in store.bookings.rows or not len(job.pending):
        return JobResult(index=index, job=command.job, outcome="unchanged")
    not_before_ms = command.not_before_ms if command.not_before_ms > command.time_ms else 0
    booking = _delayed(_Forecaster(store, command.time_ms), job, not_before_ms or command.time_ms)
    if not_before_ms and booking is None:
        message = f"{job.id} cannot wait until {format_time(not_before_ms)} without endangering its deadline"
        return JobResult(index=index, job=job.id, code="deadline-infeasible", message=message, hint="start it earlier")
    _set_delay(store, job, not_before_ms, command.reason if not_before_ms else "")
    store.jobs.save(job)
    fields = {"until": format_time(not_before_ms or command.time_ms), "why": command.reason}
    changes = commit(store, index, {job.number: booking} if booking else {})
    changes.append(("deadline", {"do": "delay", "index": index, "job": job.id, **fields}))
    return JobResult(index=index, job=job.id, version=job.version, outcome="delayed", changes=tuple(changes))


def _set_delay(store: StateStore, job: JobRecord, not_before_ms: int, reason: str) -> None:
    job.status = replace(job.status, not_before_ms=not_before_ms, not_before_reason=reason)
    store.nominations.drop_all(job.number)
    for ordinal in sorted(chain(job.pending.ready(), job.pending.in_backoff())):
        store.update_pending(job, ordinal)

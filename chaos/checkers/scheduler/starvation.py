"""The checkers for the order of waiting work: large jobs do not starve, and system jobs go first."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.capacity import Allocatable
from chaos.trace.events import Event, Trace
from chaos.trace.members import job_of
from scheduler.model.types import ALL_POOLS

_OF_JOB = ("job", "roll", "preempt", "autoscale", "quarantine", "hold-released", "place")
"""The kinds of change that may end the reservation of their job."""
_OF_CLUSTER = ("node", "rebalance")
"""The kinds of change that may end any reservation."""


class _Rank(NamedTuple):
    """A job's place in the queue for reservations. The lowest rank goes first."""

    negated_priority: int
    created_index: int


def no_starvation(trace: Trace) -> Finding:
    """Check that a waiting job does not lose its reservation to a later job of equal or lower priority.

    A reservation is followed until something happens that may end it, such as a placement of its job, a change of a
    node, or the finding that it cannot be met. Batch work that starts on a reserved node must leave room for the job.
    """
    verdict = Verdict("no-starvation")
    clock_steps_back = [note.number("step_index") for note in trace.kind("note") if note.number("step_ms") < 0]
    for _, events in applied_from_start(trace, "reserve", "status", "pool", "booking", *_OF_JOB, *_OF_CLUSTER):
        ranks: dict[str, _Rank] = {}  # by job
        held: dict[str, Event] = {}  # by job, the reservation that it certainly still has
        is_ordered: dict[str, bool] = {}  # by job
        spare = _SpareCapacity(verdict)
        for event in events:
            spare.check(event, held)
            if event.k in ("pool", "booking"):
                continue
            if event.k in _OF_CLUSTER:
                held.clear()
                continue
            if event.k == "status":
                for job in _unready_jobs(event):
                    if is_ordered.get(job):  # its later allocations wait for readiness again, not for capacity
                        held.pop(job, None)
                continue
            job, index = event.text("job"), event.number("index")
            if event.k == "job":
                _update_rank(ranks, event)
                is_ordered[job] = "ordered" in event.mapping("rules")
            if event.k != "reserve":
                held.pop(job, None)
                continue

            # A pool has one reservation, so this one replaces it. A `reserve` event without a job only ends it.
            displaced = [holder for holder, earlier in held.items() if _share_a_pool(earlier, event)]
            for holder in displaced:
                earlier = held.pop(holder)
                is_overtaken = not job or (job in ranks and ranks[job] > ranks[holder])
                # The scheduler compares waiting times, which need not follow the log's order if the clock went back.
                if is_overtaken and not any(earlier.number("index") < step <= index for step in clock_steps_back):
                    text = f"{holder} lost its reservation to {job or 'no job'} while waiting"
                    verdict.violated(text, earlier, event)
            if job in ranks and not event.is_past:  # compaction may have dropped the end of a past reservation
                held[job] = event
                verdict.checked += 1
    return verdict.finding("no nodes were reserved")


class _SpareCapacity:
    """Check that the batch work that started on a reserved node could have run beside the waiting job.

    The trace shows a job's size only at its placement, so this looks back from there.
    """

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._allocatable = Allocatable()
        self._jobs: dict[str, Event] = {}
        self._may_hold: set[str] = set()
        """The jobs that may have a hold, which comes before a reservation."""
        self._running: dict[str, dict[str, int]] = {}
        """By reserved node and allocation, the millicores of spare capacity in use."""
        self._peaks: dict[str, int] = {}
        """By reserved node, the most millicores of spare capacity that were in use at once."""

    def check(self, event: Event, held: dict[str, Event]) -> None:
        """Check the use of spare capacity. `held` maps each job to its reservation before the event."""
        if event.k in ("node", "pool"):
            self._allocatable.update(event)
            self._peaks.clear()
        elif event.k == "job":
            self._jobs[event.text("job")] = event
        elif event.k in ("preempt", "booking"):
            self._may_hold.add(event.text("job"))
        elif event.k == "rebalance":  # the trace does not name the job that it nominates
            self._may_hold |= self._jobs.keys()
        elif event.k == "reserve":
            for node in map(str, event.sequence("nodes")):
                self._running[node], self._peaks[node] = {}, 0
        elif event.k == "place" and event.text("do") == "release":
            self._running.get(event.text("node"), {}).pop(event.text("allocation"), None)
        elif event.k == "place" and event.text("do") == "bind" and event.text("node") in self._peaks:
            for reservation in held.values():
                if event.text("node") in reservation.sequence("nodes"):
                    self._check_bind(event, reservation)

    def _check_bind(self, bind: Event, reservation: Event) -> None:
        node, holder = bind.text("node"), reservation.text("job")
        if bind.text("job") == holder:
            peak = self._peaks[node]
            if peak and peak + _cpu_of(bind) > self._allocatable.of(node).get("cpu_millicores", 0):
                text = f"later jobs took {peak}m of {node}, which left no room for the reservation of {holder}"
                self._verdict.violated(text, reservation, bind)
        elif self._needs_spare_capacity(bind, holder):
            self._running[node][bind.text("allocation")] = _cpu_of(bind)
            self._peaks[node] = max(self._peaks[node], sum(self._running[node].values()))
        else:
            del self._peaks[node]  # the holder may now have to wait for work on spare capacity too

    def _needs_spare_capacity(self, bind: Event, holder: str) -> bool:
        """Return whether a placement has no other right to a reserved node, such as backfilling or a placeholder."""
        job = self._jobs.get(bind.text("job"))
        if job is None or bind.text("job") in self._may_hold or any(map(job.has, ("estimate_ms", "available"))):
            return False
        is_batch = "parallelism" in job.mapping("rules")
        is_first = job.number("version") == bind.number("attempt") == 1
        return is_batch and is_first and priority_of(job) <= priority_of(self._jobs[holder])


def _update_rank(ranks: dict[str, _Rank], event: Event) -> None:
    """Apply a `job` event. A job gets a rank, and so is checked, only if the trace shows its creation."""
    job = event.text("job")
    if event.text("do") == "collect" or event.has("available"):
        ranks.pop(job, None)  # a merge may replace the attempts of an available job
    elif job in ranks or event.number("version") == 1:
        created_index = ranks[job].created_index if job in ranks else event.number("index")
        ranks[job] = _Rank(negated_priority=-priority_of(event), created_index=created_index)


def _unready_jobs(status: Event) -> set[str]:
    reports = status.rows("reports", str, int, int, str)
    return {job_of(allocation) for allocation, _, _, state in reports if state != "running"}


def _share_a_pool(first: Event, second: Event) -> bool:
    pools = {first.text("pool") or ALL_POOLS, second.text("pool") or ALL_POOLS}
    return len(pools) == 1 or ALL_POOLS in pools


def system_job_first(trace: Trace) -> Finding:
    """Check that a system job does not wait for work of at most its priority that took its capacity.

    The trace does not show why an allocation is pending, so this looks back from its placement. If another allocation
    came and went on that node just before, and nothing else changed, then the system job could have run in its place.
    """
    verdict = Verdict("system-job-first")
    kinds = (*_OF_JOB, *_OF_CLUSTER, "pool", "namespace", "booking")
    for _, events in applied_from_start(trace, *kinds):
        allocatable, jobs = Allocatable(), dict[str, Event]()
        cpu_used = Counter[str]()  # by node
        started: set[str] = set()  # the jobs whose current version has been placed, and so awaits no dependency
        may_hold: set[str] = set()  # the jobs that may have a hold, which comes before a system job
        for position, event in enumerate(events):
            job = event.text("job") if event.k in _OF_JOB else ""
            node = event.text("node") if event.k == "place" else ""
            if event.k in ("node", "pool"):
                allocatable.update(event)
            elif event.k == "job":
                jobs[job] = event
                started.discard(job)
            elif event.k in ("preempt", "booking"):
                may_hold.add(event.text("job"))
            elif event.k == "rebalance":  # the trace does not name the job that it nominates
                may_hold |= jobs.keys()
            elif node and event.text("do") == "release":
                cpu_used[node] -= _cpu_of(event)
            elif node and event.text("do") == "bind":
                cpu_used[node] += _cpu_of(event)
                if job in jobs and jobs[job].has("system"):
                    verdict.checked += 1
                    visit = _last_visit(events[max(0, position - 2) : position], node) if job in started else None
                    if visit is not None and visit.text("job") not in may_hold:
                        cpu_left = allocatable.of(node).get("cpu_millicores", 0) - cpu_used[node]
                        if _cpu_of(visit) > cpu_left and _comes_after(visit, event, jobs):
                            verdict.violated(f"{visit.text('allocation')} went before {job} on {node}", visit, event)
                started.add(job)
    return verdict.finding("no system job was placed")


def _last_visit(events: list[Event], node: str) -> Event | None:
    """Return the first of two events if they are the placement and the release of one allocation on a node."""
    if [event.text("do") for event in events if event.k == "place" and event.text("node") == node] != [
        "bind",
        "release",
    ]:
        return None
    bind, release = events
    return bind if bind.text("allocation") == release.text("allocation") else None


def _comes_after(bind: Event, system_bind: Event, jobs: dict[str, Event]) -> bool:
    """Return whether a placement had to let a system job's go first. Later attempts may have a hold or a backoff."""
    job = jobs.get(bind.text("job"))
    if job is None or any(map(job.has, ("system", "available", "together"))):
        return False
    # After an update, even a first attempt may inherit capacity.
    are_first = job.number("version") == bind.number("attempt") == system_bind.number("attempt") == 1
    return are_first and priority_of(job) <= priority_of(jobs[system_bind.text("job")])


def _cpu_of(event: Event) -> int:
    amount = event.mapping("requests").get("cpu_millicores")
    return amount if isinstance(amount, int) else 0

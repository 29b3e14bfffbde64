"""The controller that adjusts the replicas of jobs with an ``autoscaling`` section.

::

    gateway --report--> any replica --forward--> leader: Measurements -> Recommender -> AutoscaleJob -> Raft log
    agent --heartbeat--> its replica <--UsageFeed-- leader

Measurements stay in the leader's memory. Only the load `histories` for forecasts are copied to the other replicas.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from cluster.errors import NoQuorum, SkerryError
from scheduler.controllers.leader import Controller
from scheduler.errors import REASON_MAX, JobNotFound
from scheduler.features.autoscaling.histories import LoadHistories
from scheduler.features.autoscaling.measurements import FRESH_S, Demand, Measurements, Traffic
from scheduler.features.autoscaling.recommender import Recommendation, Recommender
from scheduler.features.autoscaling.table import ScalingTable, autoscaled_jobs
from scheduler.features.feature import ReplicaParts
from scheduler.model.commands import AutoscaleJob
from scheduler.model.features.autoscaling import (
    TRAFFIC_METRICS,
    UNITS,
    Autoscaling,
    AutoscalingStatus,
    MetricStatus,
    MetricTarget,
    Point,
)
from scheduler.model.features.traffic import TrafficReport
from scheduler.model.types import Capacity
from scheduler.state.apply.jobs.shrinking import shrinks_by_health
from scheduler.state.catalog.parts import STEP_ENTRIES
from scheduler.state.tables.jobs import JobRecord
from scheduler.usage.feed import OfJobs, Page
from scheduler.usage.forecast import Forecast

INTERVAL_S: Final = 1.0
PAUSE_S: Final = 0.05
"""Minimum time between two passes, however many requests wake the controller."""
REJECTED_S: Final = 10.0
"""How long to wait before proposing a count again that was rejected."""
POINT_INTERVAL_S: Final = 1.9
POINTS_KEPT: Final = 600
JOBS_PER_BATCH: Final = 16
"""Jobs evaluated before their decisions are committed."""


class _Tracked:
    """What the leader remembers about one job."""

    def __init__(self, policy: Autoscaling) -> None:
        self.recommender = Recommender(policy)
        self.evaluated_s = self.point_s = -float("inf")
        self.cores_per_replica = float("inf")
        """At the last complete reading without a surge. An idle copy uses no more than this."""
        self.reason = ""
        self.metrics: tuple[MetricStatus, ...] = ()
        self.series: deque[Point] = deque(maxlen=POINTS_KEPT)
        self.rejected: tuple[float, int, str] = 0.0, -1, ""
        """(until when, count, message) of the latest rejection."""


class Autoscaler(Controller):
    """Evaluate every autoscaled job once a second while this replica leads, and keep load histories otherwise."""

    def __init__(self, replica: ReplicaParts) -> None:
        super().__init__(consensus=replica.consensus, state=replica.state, wall_ms=replica.wall_ms, log=replica.log)
        self._replicas, self._usage, self._catalog = replica.replicas, replica.usage, replica.catalog
        self._trace, self._now_s = replica.trace, replica.now_s
        add_rpc = replica.replicas.add_rpc
        self._report_rpc = add_rpc("traffic-report", TrafficReport, None, self._serve_report, is_frequent=True)
        self._status_rpc = add_rpc("autoscaling-status", str, AutoscalingStatus, self._serve_status, is_frequent=True)
        self._histories = LoadHistories(replica)
        self._leading = False
        self._measurements = Measurements()
        self._tracked: dict[int, _Tracked] = {}
        self._services: tuple[int, dict[str, list[str]]] = -1, {}
        """A version of the catalog, and its services by job."""
        self.decisions = {"up": 0, "down": 0}
        """How many changes this replica has committed."""

    @property
    def _table(self) -> ScalingTable:
        return self._state.store.feature(ScalingTable)  # a snapshot replaces the store

    def applied(self, index: int) -> None:
        """Wake the loop when the first job becomes autoscaled."""
        if self._leading and not self._tracked and self._table.autoscaled:
            self._woken.set()

    # --- requests, on any replica -------------------------------------------------------------

    async def report(self, report: TrafficReport) -> None:
        """Deliver a gateway's report to the leader. Raises NoQuorum if it is not reachable."""
        await self._report_rpc.ask_leader(report)

    async def status(self, job: JobRecord) -> AutoscalingStatus:
        """Describe a job's autoscaling. If the leader is not reachable, the measurements are left out."""
        if not self._leading and job.number in self._table.autoscaled:
            with suppress(SkerryError):
                return await self._status_rpc.ask_leader(job.id)
        return self._status(job)

    def _check_leading(self) -> None:
        if not self._leading:
            raise NoQuorum(f"{self._replicas.node} is not the leader", hint="retry")

    async def _serve_status(self, name: str) -> AutoscalingStatus:
        self._check_leading()
        if (job := self._state.store.jobs.get(name)) is None:
            raise JobNotFound(f"there is no job {name}", hint="see `skerry job ls`", job=name)
        return self._status(job)

    async def _serve_report(self, report: TrafficReport) -> None:
        self._check_leading()
        jobs = self._state.store.jobs
        if not self._table.autoscaled:
            return
        self._catalog.advance(STEP_ENTRIES)
        services = self._catalog.catalog.services
        # The traffic of every service is kept, because its job may be autoscaled next.
        kept = [traffic for traffic in report.services if traffic.service in services]
        self._measurements.add_report(self._now_s(), report.gateway, report.interval_ms / 1000, kept)
        in_use = (services[traffic.service] for traffic in kept if traffic.queued or traffic.requests)
        called = (jobs.get(name) for service in in_use for name in service.jobs)
        if any(job is not None and not job.desired and job.number in self._table.autoscaled for job in called):
            self._woken.set()

    def _status(self, job: JobRecord) -> AutoscalingStatus:
        policy = job.spec.autoscaling
        decisions = tuple(reversed(self._table.decisions.get(job.number, ())))
        status = AutoscalingStatus(job=job.id, enabled=False, replicas=job.desired, decisions=decisions)
        if policy is None or job.number not in self._table.autoscaled:
            return status
        predictor, tracked = self._histories.predictor(job), self._tracked.get(job.number) or _Tracked(policy)
        return replace(
            status,
            enabled=True,
            min_replicas=policy.min_replicas,
            max_replicas=policy.max_replicas,
            reason=tracked.reason or "no evaluation by the leader is available yet",
            metrics=tracked.metrics,
            series=tuple(tracked.series),
            forecast=predictor.status() if predictor else None,
        )

    def evaluated(self) -> Iterator[tuple[JobRecord, tuple[MetricStatus, ...], Forecast | None]]:
        """Yield each job that this replica autoscales now, with its latest readings and forecast."""
        for job in autoscaled_jobs(self._state.store):
            if (tracked := self._tracked.get(job.number)) is not None:
                predictor = self._histories.predictor(job)
                yield job, tracked.metrics, predictor.forecast if predictor else None

    # --- the leader's loop --------------------------------------------------------------------

    async def run(self) -> None:
        """Autoscale until cancelled. Every run starts without measurements."""
        self._leading = True
        try:
            await self._loop()
        finally:
            self._leading, self._measurements, self._tracked = False, Measurements(), {}

    async def _loop(self) -> None:
        polls: dict[str, asyncio.Task[None]] = {}
        fitting: asyncio.Task[None] | None = None
        sampled_s = -float("inf")
        try:
            while True:
                if not self._table.autoscaled:
                    self._measurements, self._tracked = Measurements(), {}
                    self._histories.prune()
                    await self._woken.wait()
                    continue
                if (now_s := self._now_s()) >= sampled_s + INTERVAL_S:
                    sampled_s = now_s
                    # Each replica has a task of its own, so that a slow one does not make the others' samples stale.
                    polls = {replica: task for replica, task in polls.items() if _is_running(task)}
                    for replica in (self._replicas.node, *self._replicas.others()):
                        if replica not in polls:
                            polls[replica] = asyncio.create_task(self._poll(replica))
                    if fitting is None or not _is_running(fitting):
                        fitting = asyncio.create_task(self._histories.fit())
                await asyncio.sleep(PAUSE_S)  # the polls usually return meanwhile
                await self._evaluate_all()
                await self._woken.wait(max(0.0, sampled_s + INTERVAL_S - self._now_s()))
        finally:
            tasks = [*polls.values(), *filter(None, [fitting])]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self, replica: str) -> None:
        """Sample a replica's nodes, and reconcile its histories. If it fails, its allocations count as missing."""
        began_s = self._now_s()

        def record(page: Page) -> None:
            for sample in page.samples:
                self._measurements.add_sample(began_s, (sample.allocation, sample.epoch), *sample.usage[:2])

        measured = tuple(job.number for job in autoscaled_jobs(self._state.store) if _needs_usage(job))
        requests: list[Awaitable[object]] = [self._usage.read(replica, OfJobs(measured), record)] if measured else []
        if replica != self._replicas.node:
            requests.append(self._histories.reconcile(replica))
        await asyncio.gather(*requests)

    async def _evaluate_all(self) -> None:
        numbers = sorted(self._table.autoscaled)
        self._tracked = {number: self._tracked[number] for number in numbers if number in self._tracked}
        expired_s = -float("inf")
        for first in range(0, len(numbers), JOBS_PER_BATCH):
            jobs, commits = self._state.store.jobs, []
            if self._now_s() > expired_s + PAUSE_S:
                self._measurements.expire(expired_s := self._now_s())
            services = self._services_by_job()
            for number in numbers[first : first + JOBS_PER_BATCH]:
                if number in self._table.autoscaled:
                    with jobs.guard(job := jobs.by_number[number], "autoscaling"):
                        if (command := self._evaluate(job, services.get(job.id, ()))) is not None:
                            commits.append((self._tracked[number], job.desired, command))
            await asyncio.gather(asyncio.sleep(0), *(self._commit(*commit) for commit in commits))

    def _services_by_job(self) -> dict[str, list[str]]:
        self._catalog.advance(STEP_ENTRIES)
        if self._services[0] != self._catalog.version:
            by_job: dict[str, list[str]] = {}
            for name, service in self._catalog.catalog.services.items():
                for job in service.jobs:
                    by_job.setdefault(job, []).append(name)
            self._services = self._catalog.version, by_job
        return self._services[1]

    def _share(self, job: JobRecord, service: str) -> float:
        """Return the fraction of a service's traffic that goes to one of its jobs, judging by their replicas."""
        selected = filter(None, map(self._state.store.jobs.get, self._catalog.catalog.services[service].jobs))
        total = sum(max(1, other.desired) for other in selected if not other.stopped)
        return max(1, job.desired) / max(1, total)

    def _evaluate(self, job: JobRecord, services: Sequence[str]) -> AutoscaleJob | None:
        """Read a job's metrics, and return the command that scales it, or None if its replica count should stay.

        This also records the readings and the reason for `status`. `services` are the services that select the job.
        """
        store, policy, now_s, now_ms = self._state.store, job.spec.autoscaling, self._now_s(), self._wall_ms()
        assert policy is not None, "the job is in the index of autoscaled jobs"
        tracked = self._track(job, policy, now_s)

        # One attempt per allocation: a migration or a lost node may leave a second copy running, which is no demand.
        rows = job.wanted_rows.tolist()
        live = {
            (job.allocation(ordinal), store.attempts.epoch[row]): row
            for ordinal, row in zip(job.ordinals.tolist(), rows, strict=True)
            if store.is_live(row)
        }
        ready = [attempt for attempt, row in live.items() if store.attempts.is_ready(row)]
        unready = [allocation for (allocation, _), row in live.items() if not store.attempts.is_ready(row)]
        traffic = self._measurements.traffic({service: self._share(job, service) for service in services})
        demand = self._measurements.demand(ready, unready, job.desired, tracked.cores_per_replica)
        # `demand` subtracts at most this much idle CPU for each surge allocation. The bound is frozen during a surge,
        # so that it never comes from the readings that it corrects.
        if ready and not demand.missing and not job.rollout.surge:
            tracked.cores_per_replica = demand.cores / len(ready)
        # The requests of a revision that does not become ready say nothing about the copies that carry the load.
        needs = [store.attempts.need(live[attempt]) for attempt in ready if job.has_revisions] or [job.need]
        tracked.metrics = tuple(self._read(needs, metric, traffic, demand) for metric in policy.metrics)
        # Forecasts are made for the policy's first metric.
        load = None if tracked.metrics[0].missing else tracked.metrics[0].total
        if (predictor := self._histories.predictor(job)) is not None:
            predictor.observe(now_ms, load)

        is_ready = [store.is_live(row) and store.attempts.is_ready(row) for row in rows]
        if shrinks_by_health(store, job):  # a scale-down takes the last of this list, and a scale-out adds to its end
            is_ready.sort(reverse=True)
        recommended = tracked.recommender.recommend(
            now_s,
            job.desired,
            tracked.metrics,
            forecast=predictor.expected(now_ms) if predictor else None,
            in_use=traffic.in_use,
            hold="a rollout is in progress" if job.rollout.is_active else "",
            ready=is_ready,
        )
        recommended = self._feasible(job, recommended, is_ready)
        # Apply would probably reject the same count again, and every try costs a log entry.
        retry_at_s, rejected_count, message = tracked.rejected
        if recommended.replicas == rejected_count and now_s < retry_at_s:
            reason = f"{recommended.reason}; {rejected_count} replicas were rejected: {message}"
            recommended = Recommendation(job.desired, reason)
        tracked.reason = recommended.reason
        if now_s >= tracked.point_s + POINT_INTERVAL_S:
            tracked.point_s = now_s
            forecast = predictor.forecast.at(now_ms) if predictor and predictor.forecast else None
            tracked.series.append(Point(now_ms, job.desired, len(ready), load, forecast, *self._shown(traffic)))

        if recommended.replicas == job.desired:
            return None
        self._trace.emit(
            "autoscale-input",
            job=job.id,
            based_on=job.submitted_index,
            before=job.desired,
            after=recommended.replicas,
            metrics=[metric.name for metric in policy.metrics],
            gateways=self._measurements.gateways,
            measured=[attempt[0] for attempt in live if self._measurements.has_sample(attempt)],
        )
        return AutoscaleJob(
            job.id, job.version, job.submitted_index, recommended.replicas, recommended.reason[:REASON_MAX], now_ms
        )

    def _track(self, job: JobRecord, policy: Autoscaling, now_s: float) -> _Tracked:
        """Return the leader's record of a job that is evaluated now.

        The recommender starts afresh if the policy has changed. It does so too after a gap in the evaluations, such as
        a pause of this process, because the load during the gap is unknown.
        """
        tracked = self._tracked.get(job.number) or self._tracked.setdefault(job.number, _Tracked(policy))
        if tracked.recommender.policy != policy or now_s > tracked.evaluated_s + FRESH_S:
            tracked.recommender = Recommender(policy)
        tracked.evaluated_s = now_s
        return tracked

    def _missing_gateways(self) -> str:
        return self._measurements.missing_gateways(sorted(self._table.gateways.number_of))

    def _shown(self, traffic: Traffic) -> tuple[float | None, float | None, float | None, int | None]:
        """Return the traffic fields of a `Point`. They are unknown while a gateway's report is missing."""
        if self._missing_gateways():
            return None, None, None, None
        return traffic.requests_per_s, traffic.errors_per_s, traffic.concurrency, traffic.queued

    def _read(self, needs: list[Capacity], metric: MetricTarget, traffic: Traffic, demand: Demand) -> MetricStatus:
        """Return a metric's total and its target for one replica. A utilization refers to the mean of `needs`."""
        name, target = metric.name, float(metric.average_value or 0)
        if name in TRAFFIC_METRICS:
            total = traffic.requests_per_s if name == "requests" else traffic.concurrency + traffic.queued
            failing = "most requests fail" if name == "concurrency" and traffic.mostly_fails else ""
            return MetricStatus(name, UNITS[name], total, target, self._missing_gateways() or failing)
        if name == "cpu":
            total, request = demand.cores, fmean(need.cpu_millicores for need in needs) / 1000
        else:
            total, request = demand.memory_bytes, fmean(need.memory_bytes for need in needs)
        target = target or request * (metric.average_utilization or 0) / 100
        return MetricStatus(name, UNITS[name], total, target, demand.missing)

    def _feasible(self, job: JobRecord, recommended: Recommendation, ready: list[bool]) -> Recommendation:
        """Keep a scale-out within the quota, and a scale-down from stopping ready allocations that are needed."""
        count = recommended.replicas
        if count > job.desired:
            left = self._state.store.namespaces.quota_left(job.namespace, job.usage)
            if left is not None and (most := max(job.desired, job.live - job.rollout.surge + left)) < count:
                return Recommendation(most, f"{recommended.reason}; limited to {most} by the quota of {job.namespace}")
        elif count < job.desired:  # unless it shrinks by health, the highest indexes stop first, even if ready
            ready_below = list(accumulate(ready[: job.desired], initial=0))
            if (least := ready_below.index(min(count, ready_below[-1]))) > count:
                return Recommendation(
                    least, f"{recommended.reason}; keeping {least}, because lower indexes are not ready"
                )
        return recommended

    async def _commit(self, tracked: _Tracked, before: int, command: AutoscaleJob) -> None:
        committed = await self._propose(command, "a scaling decision was not committed")
        if committed is None:
            return
        if committed.result.code:
            tracked.rejected = self._now_s() + REJECTED_S, command.replicas, committed.result.message
        elif committed.result.outcome == "scaled":
            self.decisions["up" if command.replicas > before else "down"] += 1
            self._log.info("autoscaled", job=command.job, before=before, after=command.replicas, why=command.reason)


def _needs_usage(job: JobRecord) -> bool:
    policy = job.spec.autoscaling
    return policy is not None and any(metric.name not in TRAFFIC_METRICS for metric in policy.metrics)


def _is_running(task: asyncio.Task[None]) -> bool:
    """Return whether a background task is still running. If it failed, raise its error."""
    if task.done():
        task.result()
    return not task.done()

"""The controller that adjusts the replicas of jobs with an ``autoscaling`` section.

::

    gateway --report--> any replica --forward--> leader: Measurements -> Recommender -> AutoscaleJob -> Raft log
    agent --heartbeat--> its replica <--poll---- leader

Measurements stay in the leader's memory. The poll also reconciles the replicas' copies of each load history, so that a
new leader can forecast at once.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, islice
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raft.errors import NoQuorum
from scheduler.controllers.leader import Controller
from scheduler.errors import REASON_MAX
from scheduler.features.autoscaling.measurements import FRESH_S, Attempt, Measurements, Traffic
from scheduler.features.autoscaling.recommender import Recommendation, Recommender
from scheduler.features.autoscaling.table import GatewayTable
from scheduler.model.agent_protocol import Heartbeat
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
from scheduler.model.secrets import CONFIG_MAP, Values
from scheduler.protocols import Trace
from scheduler.replication.proposals import Peers, decode_rpc
from scheduler.state.catalog import STEP_ENTRIES, CatalogFeed
from scheduler.state.tables.jobs import JobRecord
from scheduler.usage.forecast import Forecast, History
from scheduler.usage.predictor import Predictor
from skerry.base.errors import SkerryError

AUTOSCALER_RPC: Final = "autoscaler"
RPC_TIMEOUT_S: Final = 2.0
INTERVAL_S: Final = 1.0
PAUSE_S: Final = 0.05
"""Minimum time between two passes, however many requests wake the controller."""
REJECTED_S: Final = 10.0
"""How long to wait before proposing a count again that was rejected."""
POINT_INTERVAL_S: Final = 1.9
POINTS_KEPT: Final = 600
HISTORIES_PER_POLL: Final = 4
ALLOCATIONS_PER_BATCH: Final = 2048
"""Allocations sampled before yielding to the event loop."""
JOBS_PER_BATCH: Final = 16
"""Jobs evaluated before their decisions are committed."""


class _Forward(Struct, frozen=True, tag=1):
    """Pass a report on to the leader."""

    report: TrafficReport


class _Show(Struct, frozen=True, tag=2):
    """Ask the leader for a job's status."""

    job: str


class _Poll(Struct, frozen=True, tag=3):
    """Ask a replica for its nodes' usage. It merges `histories`, and returns the results."""

    histories: dict[str, History]


class _Polled(Struct, frozen=True):
    samples: list[tuple[Attempt, int, int]]
    histories: dict[str, History]
    digests: dict[str, int]


_request_decoder = msgspec.msgpack.Decoder(_Forward | _Show | _Poll)


class _Tracked:
    """What the leader remembers about one job."""

    def __init__(self, policy: Autoscaling) -> None:
        self.recommender = Recommender(policy)
        self.evaluated_s = self.point_s = -float("inf")
        self.reason = ""
        self.metrics: tuple[MetricStatus, ...] = ()
        self.series: deque[Point] = deque(maxlen=POINTS_KEPT)
        self.rejected: tuple[float, int, str] = 0.0, -1, ""
        """(until when, count, message) of the latest rejection."""


class Autoscaler(Controller):
    """Evaluate every autoscaled job once a second while this replica leads, and serve the leader's polls otherwise.

    Args:
        node: This replica's ID.
        others: Returns the IDs of the other replicas.
        heartbeats: Returns the recent heartbeat of each node that is connected to this replica.
        now_s: Monotonic seconds.
    """

    def __init__(
        self,
        *,
        node: str,
        others: Callable[[], Sequence[str]],
        peers: Peers,
        heartbeats: Callable[[], Mapping[str, Heartbeat]],
        catalog: CatalogFeed,
        trace: Trace,
        now_s: Callable[[], float],
        **shared: Any,
    ) -> None:
        super().__init__(**shared)
        self._node, self._others, self._peers = node, others, peers
        self._heartbeats, self._catalog, self._trace, self._now_s = heartbeats, catalog, trace, now_s
        self._leading = False
        self._measurements = Measurements()
        self._tracked: dict[int, _Tracked] = {}
        self._predictors: dict[str, Predictor] = {}
        """On every replica, by `_history_key`."""
        self._differing: dict[str, list[str]] = {}
        """The histories that each replica had another copy of at its last poll."""
        self._services: tuple[int, dict[str, list[str]]] = -1, {}
        """A version of the catalog, and its services by job."""
        self.decisions = {"up": 0, "down": 0}
        """How many changes this replica has committed."""

    def applied(self, index: int) -> None:
        """Wake the loop when the first job becomes autoscaled."""
        if self._leading and not self._tracked and self._state.store.jobs.autoscaled:
            self._woken.set()

    # --- requests, on any replica -------------------------------------------------------------

    async def report(self, report: TrafficReport) -> None:
        """Deliver a gateway's report to the leader. Raises NoQuorum if it is not reachable."""
        if self._leading:
            self._record(report)
        else:
            await self._ask_leader(_Forward(report))

    async def status(self, job: JobRecord) -> AutoscalingStatus:
        """Describe a job's autoscaling. If the leader is not reachable, the measurements are left out."""
        if not self._leading and job.number in self._state.store.jobs.autoscaled:
            with suppress(SkerryError, msgspec.DecodeError):
                return msgspec.msgpack.decode(await self._ask_leader(_Show(job.id)), type=AutoscalingStatus)
        return self._status(job)

    async def serve(self, body: bytes) -> bytes:
        """Handle an `AUTOSCALER_RPC` request. Raises BadRpc, or NoQuorum if it needs the leader."""
        request = decode_rpc(_request_decoder.decode, body)
        if isinstance(request, _Poll):
            samples = await self._local_samples()
            merged = {key: each.history for key, each in self._merge(request.histories).items()}
            digests = {key: each.digest for key, each in self._predictors.items()}
            return msgspec.msgpack.encode(_Polled(samples, merged, digests))
        if not self._leading:
            raise NoQuorum(f"{self._node} is not the leader", hint="retry")
        if isinstance(request, _Forward):
            self._record(request.report)
            return b""
        job = self._state.store.jobs.get(request.job)
        return msgspec.msgpack.encode(job and self._status(job))

    async def _ask_leader(self, request: _Forward | _Show) -> bytes:
        leader = self._consensus.leader
        if leader is None or leader == self._node:
            raise NoQuorum("the autoscaler has no leader", hint="retry; see `skerry status`")
        try:
            return await self._request(leader, request)
        except SkerryError as error:
            raise NoQuorum(f"the autoscaler on {leader} did not answer: {error.message}", hint="retry") from None

    async def _request(self, peer: str, request: _Forward | _Show | _Poll) -> bytes:
        return await self._peers.request(peer, AUTOSCALER_RPC, msgspec.msgpack.encode(request), timeout_s=RPC_TIMEOUT_S)

    def _record(self, report: TrafficReport) -> None:
        jobs = self._state.store.jobs
        if not jobs.autoscaled:
            return
        self._catalog.advance(STEP_ENTRIES)
        services = self._catalog.catalog.services
        kept = [each for each in report.services if each.service in services]  # their jobs may be autoscaled next
        self._measurements.add_report(self._now_s(), report.gateway, report.interval_ms / 1000, kept)
        called = (jobs.get(job) for each in kept if each.queued or each.requests for job in services[each.service].jobs)
        if any(job is not None and not job.replicas and job.number in jobs.autoscaled for job in called):
            self._woken.set()

    def _status(self, job: JobRecord) -> AutoscalingStatus:
        jobs, policy = self._state.store.jobs, job.spec.autoscaling
        decisions = tuple(reversed(jobs.decisions.get(job.number, ())))
        status = AutoscalingStatus(job=job.id, enabled=False, replicas=job.desired, decisions=decisions)
        if policy is None or job.number not in jobs.autoscaled:
            return status
        predictor, tracked = self._predictor(job), self._tracked.get(job.number) or _Tracked(policy)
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
        for job in self._jobs():
            if (tracked := self._tracked.get(job.number)) is not None:
                predictor = self._predictor(job)
                yield job, tracked.metrics, predictor.forecast if predictor else None

    def _jobs(self) -> list[JobRecord]:
        jobs = self._state.store.jobs
        return [jobs.by_number[number] for number in sorted(jobs.autoscaled)]

    # --- usage and histories ------------------------------------------------------------------

    async def _local_samples(self) -> list[tuple[Attempt, int, int]]:
        """Return the steady usage of the autoscaled attempts on this replica's nodes. A node reports only its own.

        The agent decides what is steady. Only it knows when a sample began, and its answer survives a leader change.
        """
        heartbeats = self._heartbeats()
        unsteady = {node: frozenset(beat.unsteady) for node, beat in heartbeats.items() if beat.unsteady}
        samples, examined = [], 0
        for position, job in enumerate(self._jobs(), 1):
            store, policy = self._state.store, job.spec.autoscaling
            if store.jobs.get(job.id) is job and policy and any(m.name not in TRAFFIC_METRICS for m in policy.metrics):
                for ordinal in range(job.wanted):
                    if (examined := examined + 1) % ALLOCATIONS_PER_BATCH == 0:
                        await asyncio.sleep(0)
                    if store.is_live(row := job.newest_row(ordinal)):
                        node, name = store.nodes.names[store.attempts.node[row]], job.allocation(ordinal)
                        usage = heartbeats[node].usage.get(name) if node in heartbeats else None
                        if usage is not None and name not in unsteady.get(node, ()):
                            samples.append(((name, store.attempts.epoch[row]), usage[0], usage[1]))
            if position % JOBS_PER_BATCH == 0:
                await asyncio.sleep(0)
        return samples

    def _predictor(self, job: JobRecord) -> Predictor | None:
        policy = job.spec.autoscaling
        if policy is None or policy.predictive is None:
            return None
        if (key := _history_key(job)) not in self._predictors:
            self._predictors[key] = Predictor(policy.predictive)
        self._predictors[key].policy = policy.predictive
        return self._predictors[key]

    def _merge(self, histories: Mapping[str, History]) -> dict[str, Predictor]:
        """Merge another replica's histories, and return their predictors. Drop those of jobs that have none now."""
        self._predictors = {_history_key(job): each for job in self._jobs() if (each := self._predictor(job))}
        merged = {key: self._predictors[key] for key in histories if key in self._predictors}
        for key, predictor in merged.items():
            if predictor.history != histories[key]:
                predictor.merge(histories[key], self._wall_ms())
        return merged

    async def _poll(self, peer: str) -> None:
        keys = [key for key in self._differing.pop(peer, ()) if key in self._predictors]
        sent = {key: self._predictors[key].history for key in islice(keys, HISTORIES_PER_POLL)}
        began_s = self._now_s()
        try:
            polled = msgspec.msgpack.decode(await self._request(peer, _Poll(sent)), type=_Polled)
        except (SkerryError, msgspec.DecodeError):
            return  # its nodes' allocations count as missing
        for sample in polled.samples:
            self._measurements.add_sample(began_s, *sample)
        self._merge(polled.histories)
        # Those that were just sent go last, so that a copy that never converges cannot starve the others.
        order = dict.fromkeys(
            [*keys[HISTORIES_PER_POLL:], *(key for key in self._predictors if key not in sent), *sent]
        )
        self._differing[peer] = [
            key for key in order if key in self._predictors and polled.digests.get(key) != self._predictors[key].digest
        ]

    async def _fit(self) -> None:
        self._merge({})
        for job, predictor in [(job, each) for job in self._jobs() if (each := self._predictor(job))]:
            if (source := predictor.policy.model) is not None:
                row = self._state.store.objects.get(CONFIG_MAP, job.namespace, source.name)
                predictor.model = None if row is None else _config_map_values(row.payload).get(source.key)
            if (fit := predictor.due(self._wall_ms())) is not None:
                await self._forecast(predictor, fit)

    # --- the leader's loop --------------------------------------------------------------------

    async def run(self) -> None:
        """Autoscale until cancelled. Every run starts without measurements."""
        self._leading = True
        try:
            await self._loop()
        finally:
            self._leading, self._measurements, self._tracked, self._differing = False, Measurements(), {}, {}

    async def _loop(self) -> None:
        polls: dict[str, asyncio.Task[None]] = {}
        fitting: asyncio.Task[None] | None = None
        sampled_s = -float("inf")
        try:
            while True:
                if not self._state.store.jobs.autoscaled:
                    self._measurements, self._tracked, self._predictors = Measurements(), {}, {}
                    await self._woken.wait()
                    continue
                if (now_s := self._now_s()) >= sampled_s + INTERVAL_S:
                    sampled_s = now_s
                    polls = {peer: task for peer, task in polls.items() if _is_running(task)}
                    polls |= {
                        each: asyncio.create_task(self._poll(each)) for each in self._others() if each not in polls
                    }
                    if fitting is None or not _is_running(fitting):
                        fitting = asyncio.create_task(self._fit())
                    for sample in await self._local_samples():
                        self._measurements.add_sample(now_s, *sample)
                await asyncio.sleep(PAUSE_S)  # the polls usually return meanwhile
                await self._evaluate_all()
                await self._woken.wait(max(0.0, sampled_s + INTERVAL_S - self._now_s()))
        finally:
            tasks = [*polls.values(), *filter(None, [fitting])]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _evaluate_all(self) -> None:
        numbers = sorted(self._state.store.jobs.autoscaled)
        self._tracked = {number: self._tracked[number] for number in numbers if number in self._tracked}
        expired_s = -float("inf")
        for first in range(0, len(numbers), JOBS_PER_BATCH):
            jobs, commits = self._state.store.jobs, []
            if self._now_s() > expired_s + PAUSE_S:
                self._measurements.expire(expired_s := self._now_s())
            services = self._services_by_job()
            for number in numbers[first : first + JOBS_PER_BATCH]:
                if number in jobs.autoscaled:
                    with jobs.guard(job := jobs.by_number[number], "autoscaling"):
                        if (command := self._evaluate(job, services.get(job.id, ()))) is not None:
                            commits.append((self._tracked[number], job.replicas, command))
            await asyncio.gather(asyncio.sleep(0), *(self._commit(*each) for each in commits))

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
        total = sum(max(1, each.desired) for each in selected if not each.stopped)
        return max(1, job.desired) / max(1, total)

    def _evaluate(self, job: JobRecord, services: Sequence[str]) -> AutoscaleJob | None:
        """Read a job's metrics, and return the command for the count that it should have, if that is another."""
        store, policy, now_s, now_ms = self._state.store, job.spec.autoscaling, self._now_s(), self._wall_ms()
        assert policy is not None, "the job is in the index of autoscaled jobs"
        tracked = self._tracked.get(job.number) or self._tracked.setdefault(job.number, _Tracked(policy))
        if tracked.recommender.policy != policy or now_s > tracked.evaluated_s + FRESH_S:
            tracked.recommender = Recommender(policy)  # the load during a pause of this process is unknown too
        tracked.evaluated_s = now_s

        rows = [job.newest_row(ordinal) for ordinal in range(job.wanted)]
        live = {
            (job.allocation(at), store.attempts.epoch[row]): row for at, row in enumerate(rows) if store.is_live(row)
        }
        ready = [attempt for attempt, row in live.items() if store.attempts.is_ready(row)]
        unready = [attempt[0] for attempt, row in live.items() if not store.attempts.is_ready(row)]
        traffic = self._measurements.traffic({service: self._share(job, service) for service in services})
        tracked.metrics = tuple(self._read(job, metric, traffic, ready, unready) for metric in policy.metrics)
        load = None if tracked.metrics[0].missing else tracked.metrics[0].total
        if (predictor := self._predictor(job)) is not None:
            predictor.observe(now_ms, load)

        is_ready = [store.is_live(row) and store.attempts.is_ready(row) for row in rows]
        found = tracked.recommender.recommend(
            now_s,
            job.replicas,
            tracked.metrics,
            forecast=predictor.expected(now_ms) if predictor else None,
            in_use=traffic.in_use,
            hold="a rollout is in progress" if job.status.rolling_out else "",
            ready=is_ready,
        )
        found = self._feasible(job, found, is_ready)
        until_s, refused, message = tracked.rejected
        if found.replicas == refused and now_s < until_s:
            found = Recommendation(job.replicas, f"{found.reason}; {refused} replicas were rejected: {message}")
        tracked.reason = found.reason
        if now_s >= tracked.point_s + POINT_INTERVAL_S:
            tracked.point_s = now_s
            forecast = predictor.forecast.at(now_ms) if predictor and predictor.forecast else None
            tracked.series.append(Point(now_ms, job.replicas, len(ready), load, forecast, *self._shown(traffic)))
        if found.replicas == job.replicas:
            return None
        self._trace.emit(
            "autoscale-input",
            job=job.id,
            based_on=job.submitted_index,
            before=job.replicas,
            after=found.replicas,
            metrics=[metric.name for metric in policy.metrics],
            gateways=self._measurements.gateways,
            measured=[attempt[0] for attempt in live if self._measurements.has_sample(attempt)],
        )
        return AutoscaleJob(job.id, job.version, job.submitted_index, found.replicas, found.reason[:REASON_MAX], now_ms)

    def _missing_gateways(self) -> str:
        return self._measurements.missing_gateways(sorted(self._state.store.feature(GatewayTable).named.number_of))

    def _shown(self, traffic: Traffic) -> tuple[float | None, float | None, float | None, int | None]:
        if self._missing_gateways():
            return None, None, None, None
        return traffic.requests_per_s, traffic.errors_per_s, traffic.concurrency, traffic.queued

    def _read(
        self, job: JobRecord, metric: MetricTarget, traffic: Traffic, ready: list[Attempt], unready: list[str]
    ) -> MetricStatus:
        name, target = metric.name, float(metric.average_value or 0)
        if name in TRAFFIC_METRICS:
            total = traffic.requests_per_s if name == "requests" else traffic.concurrency + traffic.queued
            failing = "most requests fail" if name == "concurrency" and traffic.mostly_fails else ""
            return MetricStatus(name, UNITS[name], total, target, self._missing_gateways() or failing)
        cores, memory_bytes = self._measurements.usage(ready)  # the others may be busy starting or stopping
        total, request = (
            (cores, job.need.cpu_millicores / 1000) if name == "cpu" else (memory_bytes, job.need.memory_bytes)
        )
        missing = self._measurements.missing_allocations(ready, unready)
        if job.replicas and not ready:
            missing = missing or "no allocation is ready"
        return MetricStatus(
            name, UNITS[name], total, target or request * (metric.average_utilization or 0) / 100, missing
        )

    def _feasible(self, job: JobRecord, found: Recommendation, ready: list[bool]) -> Recommendation:
        """Keep a scale-out within the quota, and a scale-down from stopping ready allocations that are needed."""
        count = found.replicas
        if count > job.replicas:
            left = self._state.store.namespaces.quota_left(job.namespace, job.usage)
            if left is not None and (most := max(job.replicas, job.live - job.status.surge + left)) < count:
                return Recommendation(most, f"{found.reason}; limited to {most} by the quota of {job.namespace}")
        elif count < job.replicas:  # the highest indexes stop first, whether they are ready or not
            ready_below = list(accumulate(ready[: job.replicas], initial=0))
            if (least := ready_below.index(min(count, ready_below[-1]))) > count:
                return Recommendation(least, f"{found.reason}; keeping {least}, because lower indexes are not ready")
        return found

    async def _commit(self, tracked: _Tracked, before: int, command: AutoscaleJob) -> None:
        committed = await self._propose(command, "a scaling decision was not committed")
        if committed is None:
            return
        if committed.result.code:
            tracked.rejected = self._now_s() + REJECTED_S, command.replicas, committed.result.message
        elif committed.result.outcome == "scaled":
            self.decisions["up" if command.replicas > before else "down"] += 1
            self._log.info("autoscaled", job=command.job, before=before, after=command.replicas, why=command.reason)


@lru_cache(maxsize=32)
def _config_map_values(payload: bytes) -> Values:
    try:
        return msgspec.msgpack.decode(payload, type=Values)
    except msgspec.DecodeError:
        return {}


def _history_key(job: JobRecord) -> str:
    """Identify a job's history. A new job of the same name, another metric or another step starts a new one."""
    policy = job.spec.autoscaling
    assert policy is not None, "only autoscaled jobs have a history"
    assert policy.predictive is not None, "only predictive jobs have a history"
    return f"{job.number}/{policy.metrics[0].name}/{policy.predictive.step_seconds}"


def _is_running(task: asyncio.Task[None]) -> bool:
    """Return whether a background task is still running. If it failed, raise its error."""
    if task.done():
        task.result()
    return not task.done()

"""Name the jobs without a ready allocation and the stalled rollouts, for `skerry status` and for Prometheus.

Clients poll this, so it never visits every job in Python, and yields to the event loop as it goes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from prometheus_client.core import Metric

from cluster.http.server import Call
from cluster.telemetry.metrics import family
from scheduler.api.common import CHUNK_KEYS, Services
from scheduler.controllers.deployment import batches
from scheduler.errors import JobError
from scheduler.model.lifecycle import Phase
from scheduler.model.responses.status import FailingJobs, FailingJobsResponse, StalledRollout, UnreadyJob
from scheduler.state import ClusterState, views
from scheduler.state.store import StateStore

LISTED_MAX: Final = 100
"""The most jobs in each list. This also limits the number of Prometheus series."""
ROLLOUTS_CHECKED_MAX: Final = 500
"""Checking a rollout takes about 0.1 ms. The oldest are checked, because those that work soon end."""


class FailingJobsHandler:
    """The handler for `/v1/failing-jobs`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> FailingJobsResponse:
        """Report the failing jobs in the caller's namespaces."""
        await self._services.read_barrier(call.query)
        now_ms = self._services.wall_ms()
        jobs = await survey_jobs(self._services.state, now_ms, call.caller.namespaces)
        return FailingJobsResponse(time_ms=now_ms, jobs=jobs)


async def survey_jobs(state: ClusterState, now_ms: int, namespaces: Collection[str] = ()) -> FailingJobs:
    """Find the failing jobs at a Unix time. With `namespaces`, all other jobs are left out, also from the totals."""
    store = state.store
    numbers, times_ms = store.readiness.unready(now_ms)
    unready = await _in_namespaces(store, numbers.tolist(), namespaces)
    since_ms = {number: int(times_ms[(numbers == number).argmax()]) for number in unready[:LISTED_MAX]}
    rolling = await _in_namespaces(store, list(store.jobs.rolling), namespaces)
    stalled = await _stalled_rollouts(state, rolling[:ROLLOUTS_CHECKED_MAX], now_ms)
    return FailingJobs(
        unready=await _describe_unready(store, since_ms),
        unready_total=len(unready),
        stalled=stalled[:LISTED_MAX],
        stalled_total=len(stalled),
        rollouts_unchecked=max(0, len(rolling) - ROLLOUTS_CHECKED_MAX),
        waiting=tuple(islice(_waiting(store, namespaces), LISTED_MAX)),
    )


def _waiting(store: StateStore, namespaces: Collection[str]) -> Iterator[str]:
    for job in filter(None, map(store.jobs.get, islice(store.jobs.pending, CHUNK_KEYS))):
        if not namespaces or job.namespace in namespaces:
            yield from map(job.allocation, chain(job.pending.ready(), job.pending.in_backoff()))


async def _in_namespaces(store: StateStore, numbers: list[int], namespaces: Collection[str]) -> list[int]:
    if not namespaces:
        return numbers
    remaining, kept = iter(numbers), list[int]()
    while chunk := list(islice(remaining, CHUNK_KEYS)):
        jobs = filter(None, map(store.jobs.by_number.get, chunk))
        kept += [job.number for job in jobs if job.namespace in namespaces]
        await asyncio.sleep(0)
    return kept


async def _describe_unready(store: StateStore, since_ms: dict[int, int]) -> tuple[UnreadyJob, ...]:
    described = []
    for batch in batches(store, since_ms):
        for job in filter(None, map(store.jobs.by_number.get, batch)):
            state = views.state_of(store, job, views.counts(store, job))
            described.append(UnreadyJob(job=job.id, state=state, replicas=job.desired, since_ms=since_ms[job.number]))
        await asyncio.sleep(0)
    return tuple(described)


async def _stalled_rollouts(state: ClusterState, numbers: list[int], now_ms: int) -> tuple[StalledRollout, ...]:
    stalled = []
    for batch in batches(state.store, numbers):
        for job in filter(None, map(state.store.jobs.by_number.get, batch)):
            with suppress(JobError):  # the leader meets the same error and quarantines the job, which is a warning
                rollout = state.rollout(job.id, now_ms)
                if rollout.phase is Phase.STALLED:
                    stalled.append(StalledRollout(job=job.id, replicas=job.desired, rollout=rollout))
        await asyncio.sleep(0)
    return tuple(stalled)


def failing_job_metrics(jobs: FailingJobs) -> Iterator[Metric]:
    """Yield a series for each listed job, and the number of those that are not listed."""
    labels, limit = ("namespace", "workload"), f"at most {LISTED_MAX} series"
    unready = [(entry.job.split("/"), 1) for entry in jobs.unready]
    description = f"1 for a service or system job that has had no ready allocation for a while; {limit}"
    yield family("job_unready", description, unready, labels=labels)
    stalled = [(entry.job.split("/"), 1) for entry in jobs.stalled]
    yield family("job_rollout_stalled", f"1 for a job whose rollout has stalled; {limit}", stalled, labels=labels)
    omitted = [
        (("unready",), jobs.unready_total - len(unready)),
        (("stalled",), jobs.stalled_total - len(stalled)),
        (("unchecked",), jobs.rollouts_unchecked),
    ]
    description = "Unready jobs and stalled rollouts that have no series, and rollouts that were not checked"
    yield family("failing_jobs_truncated", description, omitted, labels=("kind",))

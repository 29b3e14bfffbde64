"""Endpoints for the atomic submission of several jobs, and for reading a job at a timestamp. Both need a quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from cluster.errors import SkerryError
from cluster.http.server import Call
from scheduler.api.common import READ_S, WRITE_S, Services
from scheduler.api.endpoints.jobs import ANY_VERSION, JobHandlers, JobObject, job_path
from scheduler.api.endpoints.profiles import check_profile
from scheduler.api.endpoints.resubmission import resolve_submission
from scheduler.api.security.access import admitted_job, sees_values
from scheduler.api.security.secrets import object_warnings
from scheduler.errors import CommandRejected, JobFileError, JobNotFound, TimestampTooOld
from scheduler.jobspec.cron import check_fires
from scheduler.model.commands import ATOMIC_JOBS_MAX, SubmitJobs
from scheduler.model.containers.task import shown_task
from scheduler.model.resources import capacity_fields, requests_of
from scheduler.model.responses.jobs import AtomicResponse, JobAtTime
from scheduler.model.types import NO_CRON, RequestId, ResolvedJob, job_id
from scheduler.replication.timestamps import SafeTime
from scheduler.state.results import AtomicResult


class AtomicJob(Struct, forbid_unknown_fields=True):
    """One job of an atomic submission."""

    job: JobObject
    expected_version: Annotated[int, Meta(ge=-1, le=1 << 53)] = ANY_VERSION
    """Submit only if the job has this version. 0 requires a new job; -1 accepts any version."""


class AtomicRequest(Struct, forbid_unknown_fields=True):
    """Request to submit all of these jobs or none. `request_id` makes retries safe."""

    jobs: Annotated[list[AtomicJob], Meta(min_length=1, max_length=ATOMIC_JOBS_MAX)]
    request_id: RequestId


class AtQuery(Struct, frozen=True):
    """Query parameters of a read at a timestamp."""

    at_us: Annotated[int, Meta(ge=0, le=1 << 62)]
    """Unix time in microseconds, such as the ``timestamp_us`` of a write."""


class TransactionHandlers(JobHandlers):
    """Handlers for `/v1/jobs/atomic` and `/v1/jobs/{namespace}/{name}/version`."""

    def __init__(self, services: Services) -> None:
        super().__init__(services)
        self._safe_time = SafeTime(services.state, services.proposer)

    async def submit_all(self, call: Call) -> AtomicResponse:
        """Create or replace several jobs in one log entry, or none of them."""
        async with self._services.submissions.admit(call.caller.namespaces):
            return await self._submit_all(call)

    async def _submit_all(self, call: Call) -> AtomicResponse:
        body: AtomicRequest = call.body
        await self._catch_up([edit.job for edit in body.jobs])
        services, specs = self._services, await self._admit_all(call)
        versions = [edit.expected_version for edit in body.jobs]
        command = SubmitJobs(tuple(zip(specs.values(), versions, strict=True)), body.request_id, services.wall_ms())

        def trace(phase: str, values: Iterable[tuple[str, dict[str, Any]]], **more: Any) -> None:
            for key, value in values:
                common = {"id": body.request_id, "client": f"api-{services.node}", "op": "submit", "key": key}
                services.trace.emit("op", ph=phase, value=value, **common, **more)

        trace("invoke", ((name, {"atomic": list(specs)}) for name in specs))
        try:
            for name, spec in specs.items():
                await self._reject_infeasible(spec, name, body.request_id)
            applied = await services.proposer.propose(command, timeout_s=WRITE_S)
            result: AtomicResult = applied.result
            if result.code:  # certain even after a retry, which would have got the first result
                raise CommandRejected(result.code, result.message, result.hint)
        except BaseException as error:
            code, outcome = (error.code, error.outcome) if isinstance(error, SkerryError) else ("cancelled", "unknown")
            trace("info" if outcome == "unknown" else "fail", ((name, {}) for name in specs), code=code)
            raise
        position = {"index": result.index, "term": applied.term, "timestamp_us": result.timestamp_us}
        trace("ok", ((job_result.job, {"version": job_result.version, **position}) for job_result in result.jobs))
        responses = []
        for job_result, spec in zip(result.jobs, specs.values(), strict=True):
            expected = "pending" if spec.cron == NO_CRON else "scheduled"
            response = self._response(job_result.job, replace(applied, result=job_result), expected)
            responses.append(replace(response, warnings=await object_warnings(services, spec)))
        return AtomicResponse(result.index, result.timestamp_us, tuple(responses))

    async def _admit_all(self, call: Call) -> dict[str, ResolvedJob]:
        """Resolve the jobs in the body, and check that the caller may run every one. Return them by ID."""
        specs: dict[str, ResolvedJob] = {}
        for position, edit in enumerate(call.body.jobs):
            try:
                spec = resolve_submission(call.caller, self._services.state.store, edit.job)
                check_fires(spec.cron, self._services.wall_ms())
                check_profile(spec, self._services.state.profiles)
            except JobFileError as error:
                raise JobFileError(f"jobs[{position}]: {error.message}", hint=error.hint, **error.details) from None
            name = job_id(spec.workload.namespace, spec.workload.job)
            if name in specs:
                raise JobFileError(f"jobs[{position}]: {name} is named twice", hint="name each job once", field="name")
            specs[name] = spec
            await asyncio.sleep(0)  # one job can take milliseconds
        call.admission.target = ",".join(specs)
        return {name: admitted_job(call.caller, self._services.state.store, spec) for name, spec in specs.items()}

    async def show_at(self, call: Call) -> JobAtTime:
        """Show the version that a job had at a timestamp. Repeating the read gives the same version."""
        key, at_us = job_id(*job_path(call)), call.query.at_us
        await self._safe_time.reach(at_us, timeout_s=READ_S)
        jobs = self._services.state.store.jobs
        found = jobs.version_at(key, at_us)
        if found is None and at_us < (horizon_us := jobs.history.horizon_us(call.path["namespace"])):
            raise TimestampTooOld(
                f"the namespace's history of jobs begins {(horizon_us - at_us) / 1e6:.3f} s after the timestamp",
                hint="use a later timestamp, or see `skerry job history`",
                oldest_us=horizon_us,
            )
        seen = {} if found is None else {"version": found.version, "timestamp_us": found.timestamp_us}
        self._services.trace.emit("version", job=key, at_us=at_us, **seen)
        if found is None:
            hint = f"try a later time; `skerry job history {key}` shows when its revisions began"
            raise JobNotFound(f"there was no job {key} at that time", hint=hint, job=key)
        spec = found.spec
        return JobAtTime(
            job=key,
            at_us=at_us,
            version=found.version,
            timestamp_us=found.timestamp_us,
            stopped=found.stopped,
            kind=spec.workload.kind,
            replicas=spec.replicas,
            priority=spec.priority,
            pool=spec.pool,
            requests=capacity_fields(requests_of(spec)),
            **asdict(shown_task(spec.workload.task, reveal=sees_values(call.caller))),
        )

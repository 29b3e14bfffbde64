"""Job endpoints: submit, plan, stop, promote, roll back, list, show and explain.

A write is acknowledged only after its command is committed and applied. Submits, stops and reads are traced as ``op``
events with the outcome ``ok``, ``fail`` (definitely not applied) or ``info`` (unknown).
"""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Awaitable
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from cluster.http import Call
from raft.errors import SkerryError
from scheduler.api.scheduler import check_profile
from scheduler.api.services import WRITE_S, ReadQuery, Services, holders, in_parts, missing
from scheduler.commands import PromoteJob, StopJob, SubmitJob
from scheduler.errors import JobError, JobNotFound, NeverFits, RefusedByState
from scheduler.explain import awaits_nodes, could_ever_fit, quarantine_reason, why_not_placed
from scheduler.jobfile import resolve_object
from scheduler.lifecycle import JobState
from scheduler.model import NAME_PATTERN, ONCE, RequestId, ResolvedJob, job_id
from scheduler.proposals import Applied
from scheduler.rehearsal import rehearse
from scheduler.state.drains import staying
from scheduler.state.views import job_summary
from scheduler.timekeeper import next_run_ms

ANY_VERSION = -1
INLINE_MAX = 256
"""Jobs with more allocations than this are serialised in a thread."""
JobObject = Annotated[dict[str, Any], Meta(extra_json_schema={"$ref": "#/components/schemas/JobSpec"})]
"""Validated by `resolve_object` instead of the HTTP layer, so that errors name the field and give a hint."""


class SubmitCall(Struct, forbid_unknown_fields=True):
    """Request to submit a job. `request_id` makes retries safe."""

    job: JobObject
    request_id: RequestId
    expected_version: Annotated[int, Meta(ge=-1, le=1 << 53)] | UnsetType | None = UNSET
    """Submit only if the job has this version. 0 requires a new job; -1 or absent accepts any version."""


class JobsQuery(ReadQuery, frozen=True):
    """Filters for listing jobs."""

    namespace: Annotated[str, Meta(max_length=253)] = ""
    """Empty matches all namespaces."""
    state: JobState | None = None
    """None matches all states."""


class PlanCall(Struct, forbid_unknown_fields=True):
    """Request for a dry run of a job submission."""

    job: JobObject


class StopCall(Struct, forbid_unknown_fields=True):
    """Request to stop a job. `request_id` makes retries safe."""

    request_id: RequestId


class PromoteCall(Struct, forbid_unknown_fields=True):
    """Request to promote the canaries of `version`."""

    version: Annotated[int, Meta(ge=1, le=1 << 53)]


class RollbackCall(Struct, forbid_unknown_fields=True):
    """Request to roll back to `version`, or by default to the previous revision."""

    request_id: RequestId
    version: Annotated[int, Meta(ge=1, le=1 << 53)] | None = None


class Acknowledged(Struct, frozen=True):
    """Response to a job write that was committed and applied."""

    v: int
    job: str
    version: int
    index: int
    state: str
    outcome: str


class Jobs:
    """Handlers for `/v1/jobs` and `/v1/plan`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._reads = itertools.count(1)

    async def submit(self, call: Call) -> Acknowledged:
        """Create or replace a job."""
        body: SubmitCall = call.body
        job = resolve_object(body.job)
        check_profile(job, self._services.state.profiles)
        name = job_id(job.workload.namespace, job.workload.job)
        version = body.expected_version if isinstance(body.expected_version, int) else ANY_VERSION
        command = SubmitJob(job, body.request_id, version, self._services.wall_ms())

        async def carry_out() -> Applied:
            await self._refuse_misfit(job, name, body.request_id)
            return await self._services.door.propose(command, timeout_s=WRITE_S)

        expected = "pending" if job.cron == ONCE else "scheduled"
        return await self._operation("submit", name, body.request_id, carry_out(), expected)

    async def plan(self, call: Call) -> dict[str, Any]:
        """Report what submitting a job would do, without changing anything."""
        services = self._services
        job = resolve_object(call.body.job)
        check_profile(job, services.state.profiles)
        command = SubmitJob(job, "plan", ANY_VERSION, services.wall_ms())
        await services.fresh(call.query)
        absent = missing(services.state, holders(await services.rows()))
        frozen = services.state.freeze()
        told = await asyncio.to_thread(rehearse, frozen, command, absent, services.state.profiles)
        return {"v": 1, "index": frozen.index, **told}

    async def stop(self, call: Call) -> Acknowledged:
        """Stop every allocation of a job."""
        body: StopCall = call.body
        namespace, name = job_path(call)
        command = StopJob(namespace, name, body.request_id, self._services.wall_ms())
        proposal = self._services.door.propose(command, timeout_s=WRITE_S)
        return await self._operation("stop", job_id(namespace, name), body.request_id, proposal, "stopped")

    async def promote(self, call: Call) -> Acknowledged:
        """Promote a rollout's canaries so that it continues."""
        namespace, name = job_path(call)
        command = PromoteJob(namespace, name, call.body.version, self._services.wall_ms())
        applied = await self._services.door.propose(command, timeout_s=WRITE_S)
        applied.granted()
        return self._acknowledged(job_id(namespace, name), applied)

    async def rollback(self, call: Call) -> Acknowledged:
        """Resubmit an earlier revision with the job's current size. It has run before, so it skips the canary phase."""
        body: RollbackCall = call.body
        namespace, name = job_path(call)
        key, state = job_id(namespace, name), self._services.state
        await self._services.door.barrier(timeout_s=WRITE_S / 2)
        job = state.books.jobs.get(key)
        if job is None:
            raise self._services.no_job(key)
        if (done := job.requests.get(body.request_id)) is not None:
            spec = job.spec
            told = Acknowledged(1, key, done.version, done.index, state.job_state(key) or "", done.outcome)
        elif (earlier := state.revision(key, body.version)) is not None:
            spec = earlier
            command = SubmitJob(spec, body.request_id, job.version, self._services.wall_ms())
            proposal = self._services.door.propose(command, timeout_s=WRITE_S)
            told = await self._operation("submit", key, body.request_id, proposal)
        else:
            wanted = "no earlier revision" if body.version is None else f"no version {body.version} to roll back to"
            raise RefusedByState("no-such-version", f"{key} has {wanted}", "see `skerry job history`")
        if spec.update.canary:  # otherwise the rollback would wait for a manual promotion
            promote = PromoteJob(namespace, name, told.version, self._services.wall_ms())
            await self._services.door.propose(promote, timeout_s=WRITE_S)
        return told

    async def history(self, call: Call) -> dict[str, Any]:
        """List a job's revisions, newest first."""
        await self._services.fresh(call.query)
        key, state = job_id(*job_path(call)), self._services.state
        revisions = state.history(key)
        if revisions is None:
            raise self._services.no_job(key)
        return {"v": 1, "index": state.index, "job": key, "revisions": revisions}

    async def ls(self, call: Call) -> dict[str, Any]:
        """List jobs, optionally filtered by namespace and state."""
        query: JobsQuery = call.query
        await self._services.fresh(query)
        index = self._services.state.index
        found = self._services.state.jobs(query.namespace)
        return {"v": 1, "index": index, "jobs": await in_parts(found, lambda job: query.state in (None, job["state"]))}

    async def show(self, call: Call) -> dict[str, Any]:
        """Show one job with its allocations."""
        key = job_id(*job_path(call))
        trace, state = self._services.trace, self._services.state
        number = f"{trace.incarnation}-{next(self._reads)}"
        operation: dict[str, Any] = {
            "id": f"read-{self._services.node}-{number}",
            "client": f"api-{self._services.node}",
        }
        if call.query.stale:
            operation["stale"] = True
        trace.emit("op", ph="invoke", op="read", key=key, value={}, **operation)
        try:
            await self._services.fresh(call.query)
        except SkerryError as error:
            trace.emit("op", ph="fail", op="read", key=key, value={}, code=error.code, **operation)
            raise
        found = state.job_head(key)
        held = None if found is None else state.listing(key)
        value = {"version": state.job_version(key), "index": state.index, "term": state.term}
        trace.emit("op", ph="ok", op="read", key=key, value=value, **operation)
        if found is None or held is None:
            raise self._services.no_job(key)
        job, now_ms, failure = state.books.jobs.by_id[key], self._services.wall_ms(), None
        head = {"v": 1, "index": state.index, **found, "rollout": None}
        try:
            with state.books.jobs.guard(job, "explaining"):
                head["rollout"] = state.rollout(key, now_ms)
                if "schedule" in found:
                    head["next_run_ms"] = None if job.stopped or job.quarantine else next_run_ms(job, now_ms)
        except JobError as error:
            failure = error
        if len(held) <= INLINE_MAX:
            allocations = held.json()
        else:
            held.hold()
            allocations = await asyncio.to_thread(held.json)
        try:
            head["reason"] = quarantine_reason(job) if job.quarantine else await self._reason(found)
        except JobError as error:
            failure = error
        if failure is not None:
            job, head["reason"] = await self._services.quarantine(failure, key)
            head |= job_summary(state.books, job)
        return {**head, "allocations": msgspec.Raw(allocations)}

    async def _reason(self, job: dict[str, Any]) -> str:
        """Explain in one line why allocations are pending or remain on a draining node. Return "" if none are."""
        state = self._services.state
        if not job["counts"]["waiting"]:
            return staying(state.books, state.books.jobs.by_id[job["job"]])
        held = holders(await self._services.rows())
        return why_not_placed(state, job["job"], self._services.wall_ms(), missing(state, held))

    async def _refuse_misfit(self, job: ResolvedJob, name: str, request_id: str) -> None:
        """Reject a job that no registered node could ever run.

        A rejection needs a read barrier, because this replica may lag. A job that fits a known node needs none. If no
        node is known and the barrier fails, the job is accepted, since a new leader may soon be able to commit it.
        """
        misfit = self._misfit(job, name, request_id)
        if misfit is None and not awaits_nodes(self._services.state, job.pool):
            return
        try:
            await self._services.door.barrier(timeout_s=WRITE_S / 2)
        except SkerryError:
            if misfit is None:
                return
            raise
        misfit = self._misfit(job, name, request_id)
        if misfit is not None:
            raise NeverFits.because(name, misfit)

    def _misfit(self, job: ResolvedJob, name: str, request_id: str) -> dict[str, Any] | None:
        """Return why the job fits no node, or None if it fits or the request is a retry."""
        state = self._services.state
        known = state.books.jobs.get(name)
        if known is not None and request_id in known.requests:
            return None
        return could_ever_fit(state, job)

    async def _operation(
        self, kind: str, key: str, request_id: str, work: Awaitable[Applied], expected: str = "pending"
    ) -> Acknowledged:
        trace = self._services.trace
        fields = {"id": request_id, "client": f"api-{self._services.node}", "op": kind, "key": key}
        trace.emit("op", ph="invoke", value={}, **fields)
        try:
            applied = await work
            if (result := applied.result).code:
                # A retry gets the original result, unless garbage collection removed the job and its results.
                in_doubt = applied.in_doubt and result.code == "no-such-job"
                raise RefusedByState(result.code, result.message, result.hint, in_doubt=in_doubt)
        except SkerryError as error:
            phase = "info" if error.outcome == "unknown" else "fail"
            trace.emit("op", ph=phase, value={}, code=error.code, **fields)
            raise
        except BaseException:  # the client disconnected, so the outcome is unknown
            trace.emit("op", ph="info", value={}, code="cancelled", **fields)
            raise
        value = {"version": applied.result.version, "index": applied.result.index, "term": applied.term}
        trace.emit("op", ph="ok", value=value, **fields)
        return self._acknowledged(key, applied, expected)

    def _acknowledged(self, key: str, applied: Applied, expected: str = "pending") -> Acknowledged:
        """Build the response. `expected` is the job state to report if this replica has not applied the command."""
        result, known = applied.result, self._services.state
        tells = known.index >= result.index or result.outcome == "unchanged"
        state = (known.job_state(key) if tells else None) or expected
        return Acknowledged(1, key, result.version, result.index, state, result.outcome)


_NAME = re.compile(NAME_PATTERN)


def job_path(call: Call) -> tuple[str, str]:
    """Return (namespace, name) from the path. Raise JobNotFound if either is malformed."""
    namespace, name = call.path["namespace"], call.path["name"]
    if not (_NAME.fullmatch(namespace) and _NAME.fullmatch(name)):
        raise JobNotFound(
            f"{namespace[:64]}/{name[:64]} is not a valid job name", hint="namespace and name must be DNS labels"
        )
    return namespace, name

"""Job endpoints: submit, plan, scale, restart, stop, promote, roll back, list, show and explain.

A write is acknowledged only after its command is committed and applied. Submits, stops and reads are traced as ``op``
events with the outcome ``ok``, ``fail`` (definitely not applied) or ``info`` (unknown).
"""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, cast

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from cluster.errors import OutcomeUnknown, SkerryError
from cluster.http.server import Call
from cluster.telemetry import spans
from raft.errors import Overloaded
from scheduler.api.common import (
    WRITE_S,
    NamespaceListQuery,
    PageQuery,
    Services,
    page_start,
    page_token,
    read_page,
    visible,
)
from scheduler.api.endpoints.profiles import check_profile
from scheduler.api.endpoints.resubmission import has_earlier_defaults, resolve_submission
from scheduler.api.heavy_reads import encode_in_thread, run_cancellable
from scheduler.api.security.access import (
    HIDDEN,
    admitted_job,
    check_rollback_targets,
    check_workload,
    hide_others,
    sees_values,
)
from scheduler.api.security.secrets import object_warnings
from scheduler.controllers.periodic import next_run_ms
from scheduler.errors import CommandRejected, JobError, JobNotFound, NeverFits
from scheduler.explain.dry_run import dry_run
from scheduler.explain.merges import losing_spec, lost_edit, merge_history
from scheduler.explain.placement import (
    check_feasible,
    describe_waiting_replacements,
    explain,
    has_no_nodes_yet,
    is_held_back,
    quarantine_reason,
    reason_only,
    why_not_placed,
)
from scheduler.explain.reasons import describe_restarting
from scheduler.explain.rollouts import describe_wait
from scheduler.jobspec import earlier_forms
from scheduler.jobspec.cron import check_fires
from scheduler.jobspec.defaults import current_defaults
from scheduler.jobspec.export import export_job
from scheduler.model.commands import PromoteJob, PurgeJob, RestartJob, ScaleJob, StopJob, SubmitJob
from scheduler.model.containers.task import Task
from scheduler.model.lifecycle import JobState
from scheduler.model.redaction import redacted
from scheduler.model.responses.allocations import Allocation, AllocationCounts
from scheduler.model.responses.explain import Explanation
from scheduler.model.responses.jobs import (
    AllocationPage,
    JobDetail,
    JobHistory,
    JobList,
    JobPurgeResponse,
    JobSpecification,
    JobSummary,
    JobWriteResponse,
)
from scheduler.model.responses.plan import JobPlan
from scheduler.model.timeouts import DRY_RUN_S
from scheduler.model.types import (
    FIRST_DEFAULTS_VERSION,
    NAME_PATTERN,
    NO_CRON,
    REPLICAS_MAX,
    RequestId,
    ResolvedJob,
    job_id,
)
from scheduler.replication.proposals import Applied
from scheduler.state.apply.jobs import pinning
from scheduler.state.apply.jobs.dependencies import failed_dependency
from scheduler.state.apply.jobs.progress import describe as describe_progress
from scheduler.state.apply.jobs.rollback import is_abandoned
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import AllocationListing, counts, describe_drain, job_summary, ready_for_ms

ANY_VERSION = -1
INLINE_MAX = 256
"""Pages with more allocations than this are serialised in a thread."""
SUMMARY_ALLOCATIONS = 200
"""This many allocations double the work of summarizing a job."""
JobObject = Annotated[dict[str, Any], Meta(extra_json_schema={"$ref": "#/components/schemas/JobSpec"})]
"""Validated by `resolve_submission` instead of the HTTP layer, so that errors name the field and give a hint."""

_NAME = re.compile(NAME_PATTERN)


class SubmitRequest(Struct, forbid_unknown_fields=True):
    """Request to submit a job. `request_id` makes retries safe."""

    job: JobObject
    request_id: RequestId
    expected_version: Annotated[int, Meta(ge=-1, le=1 << 53)] | UnsetType | None = UNSET
    """Submit only if the job has this version. 0 requires a new job; -1 or absent accepts any version."""
    traceparent: Annotated[str, Meta(max_length=512)] = ""
    """The W3C trace context, instead of the header of that name."""


class JobsQuery(NamespaceListQuery, frozen=True):
    """Filters for listing jobs."""

    state: JobState | None = None
    """None matches all states."""
    prefer_quorum: bool = False
    """See `JobReadQuery`."""


class JobQuery(PageQuery, frozen=True):
    """Selects a page of a job's allocations."""

    prefer_quorum: bool = False
    """See `JobReadQuery`."""


class DryRunRequest(Struct, forbid_unknown_fields=True):
    """Request for a dry run of a job submission."""

    job: JobObject


class StopRequest(Struct, forbid_unknown_fields=True):
    """Request to stop a job. `request_id` makes retries safe."""

    request_id: RequestId


class ScaleRequest(Struct, forbid_unknown_fields=True):
    """Request to change a job's number of replicas. `request_id` makes retries safe."""

    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)]
    request_id: RequestId


class RestartRequest(Struct, forbid_unknown_fields=True):
    """Request to restart a job. `request_id` makes retries safe."""

    request_id: RequestId


class PromoteRequest(Struct, forbid_unknown_fields=True):
    """Request to promote the canaries of `version`."""

    version: Annotated[int, Meta(ge=1, le=1 << 53)]


class RollbackRequest(Struct, forbid_unknown_fields=True):
    """Request to roll back to `version`, by default the previous revision, or during a rollout the stable one."""

    request_id: RequestId
    version: Annotated[int, Meta(ge=1, le=1 << 53)] | None = None


class RecoverRequest(Struct, forbid_unknown_fields=True):
    """Submit the specification of a provisional edit that a merge did not apply. `edit` is from the job's history."""

    request_id: RequestId
    edit: Annotated[str, Meta(max_length=64)]


class JobHandlers:
    """Handlers for `/v1/jobs`, `/v1/plan` and `/v1/explain`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._reads = itertools.count(1)
        self._has_caught_up = False

    async def submit(self, call: Call) -> JobWriteResponse:
        """Create or replace a job. Its trace continues the ``traceparent`` of the body or header, if there is one."""
        async with self._services.submissions.admit(call.caller.namespaces):
            with spans.start_request("submit", call.body.traceparent or call.request.header("traceparent")) as span:
                return await self._submit(call, span)

    async def _submit(self, call: Call, span: spans.Span) -> JobWriteResponse:
        body: SubmitRequest = call.body
        await self._catch_up([body.job])
        job = self._admit(call)
        check_fires(job.cron, self._services.wall_ms())
        check_profile(job, self._services.state.profiles)
        name = job_id(job.workload.namespace, job.workload.job)
        version = body.expected_version if isinstance(body.expected_version, int) else ANY_VERSION
        command = SubmitJob(job, body.request_id, version, self._services.wall_ms(), traceparent=span.traceparent)
        span.set({"job": name, "replicas": job.replicas, "request_id": body.request_id})

        async def propose() -> Applied:
            await self._reject_infeasible(job, name, body.request_id)
            with span.child("commit"):
                if self._services.submit is None:
                    return await self._services.proposer.propose(command, timeout_s=WRITE_S)
                return await self._services.submit(command)

        expected = "pending" if job.cron == NO_CRON else "scheduled"
        response = await self._traced_write("submit", name, body.request_id, propose(), expected)
        span.set({"version": response.version, "index": response.index, "outcome": response.outcome})
        warnings = (*await object_warnings(self._services, job), *self._rollout_warnings(call, name))
        return replace(response, warnings=warnings, trace_id=span.trace_id)

    async def _catch_up(self, jobs: Sequence[JobObject]) -> None:
        """Wait for a read barrier if a lagging replica could choose the wrong defaults for one of these jobs.

        A submission normally needs no barrier. Only a job from before the upgrade can have earlier defaults, so after
        its first barrier a replica knows all such jobs.
        """
        if current_defaults().version == FIRST_DEFAULTS_VERSION and not any(earlier_forms.KEY in job for job in jobs):
            return  # there is nothing to choose from
        if not self._has_caught_up or any(has_earlier_defaults(self._services.state.store, job) for job in jobs):
            await self._services.proposer.barrier(timeout_s=WRITE_S / 2)
            self._has_caught_up = True

    def _rollout_warnings(self, call: Call, key: str) -> tuple[str, ...]:
        """Name the allocations that the job's rollout cannot replace. They may go on with an old image or secret."""
        state = self._services.state
        with suppress(JobError):  # the write has succeeded, and the leader will quarantine the job
            job = state.store.jobs.get(key)
            if job is not None and (why := describe_waiting_replacements(state, job, self._services.wall_ms())):
                return (hide_others(call.caller, state.store, why, prose=True),)
        return ()

    async def plan(self, call: Call) -> JobPlan:
        """Report what submitting a job would do, without changing anything."""
        await self._services.read_barrier(call.query)
        disconnected = await self._services.disconnected_nodes()
        async with self._services.dry_runs.take(call):
            return await self._plan(call, disconnected)

    async def _plan(self, call: Call, disconnected: list[str]) -> JobPlan:
        services = self._services
        job = self._admit(call)
        check_fires(job.cron, services.wall_ms())
        check_profile(job, services.state.profiles)
        command = SubmitJob(job, "plan", ANY_VERSION, services.wall_ms())
        frozen = services.state.freeze()

        def simulate(checkpoint: Callable[[], None]) -> JobPlan:
            # It counts from the first round, because copying a large state could use it up.
            deadline_s = cache(lambda: time.thread_time() + DRY_RUN_S)
            return dry_run(
                services.state,
                frozen,
                command,
                disconnected,
                reveal=sees_values(call.caller),
                checkpoint=checkpoint,
                is_late=lambda: time.thread_time() > deadline_s(),
            )

        try:
            plan = await run_cancellable(call, simulate)
        except JobError as error:
            raise SkerryError(services.report_bug(error), hint="nothing was changed; see the replica's log") from None
        stops = [  # victims of preemption may be in any namespace
            stop if call.caller.sees(stop.allocation.partition("/")[0]) else replace(stop, allocation=HIDDEN)
            for stop in plan.stops
        ]
        plan = hide_others(call.caller, services.state.store, replace(plan, stops=stops))
        # These warnings depend on whether the job is unchanged, which would confirm a guess of its hidden values.
        compared = job if sees_values(call.caller) else redacted(job)
        return replace(plan, warnings=(*plan.warnings, *await object_warnings(services, compared)))

    def _admit(self, call: Call) -> ResolvedJob:
        """Resolve the job in the body, and check that the caller may run it."""
        job = resolve_submission(call.caller, self._services.state.store, call.body.job)
        call.admission.target = job_id(job.workload.namespace, job.workload.job)
        return admitted_job(call.caller, self._services.state.store, job)

    async def stop(self, call: Call) -> JobWriteResponse:
        """Stop every allocation of a job."""
        body: StopRequest = call.body
        namespace, name = job_path(call)
        command = StopJob(namespace, name, body.request_id, self._services.wall_ms())
        proposal = self._services.proposer.propose(command, timeout_s=WRITE_S)
        return await self._traced_write("stop", job_id(namespace, name), body.request_id, proposal, "stopped")

    async def purge(self, call: Call) -> JobPurgeResponse:
        """Remove a finished job without waiting for garbage collection."""
        namespace, name = job_path(call)
        written = await self._services.write(PurgeJob(namespace, name, self._services.wall_ms()))
        return JobPurgeResponse(job=job_id(namespace, name), **written)

    async def scale(self, call: Call) -> JobWriteResponse:
        """Change a job's number of replicas without restarting any."""
        return await self._change(
            ScaleJob(*job_path(call), call.body.replicas, call.body.request_id, self._services.wall_ms())
        )

    async def restart(self, call: Call) -> JobWriteResponse:
        """Replace a job's allocations according to its update strategy."""
        store = self._services.state.store
        if (job := store.jobs.get(job_id(*job_path(call)))) is not None and job.spec.update.auto_rollback:
            check_rollback_targets(call.caller, store, job, job.spec)
        response = await self._change(RestartJob(*job_path(call), call.body.request_id, self._services.wall_ms()))
        return replace(response, warnings=self._rollout_warnings(call, response.job))

    async def _change(self, command: ScaleJob | RestartJob) -> JobWriteResponse:
        proposal = self._services.proposer.propose(command, timeout_s=WRITE_S)
        return await self._traced_write("submit", job_id(command.namespace, command.name), command.request_id, proposal)

    async def promote(self, call: Call) -> JobWriteResponse:
        """Promote a rollout's canaries so that it continues."""
        namespace, name = job_path(call)
        command = PromoteJob(namespace, name, call.body.version, self._services.wall_ms())
        applied = await self._services.proposer.propose(command, timeout_s=WRITE_S)
        applied.checked_result()
        return self._response(job_id(namespace, name), applied)

    async def rollback(self, call: Call) -> JobWriteResponse:
        """Resubmit an earlier revision with the job's current size. If it was stable, it skips the canary phase."""
        body: RollbackRequest = call.body
        namespace, name = job_path(call)
        key, state = job_id(namespace, name), self._services.state
        await self._services.proposer.barrier(timeout_s=WRITE_S / 2)
        job = state.store.jobs.get(key)
        if job is None:
            raise self._services.job_not_found(key)
        if (done := job.requests.get(body.request_id)) is not None:
            # This is a retry. Choosing the previous revision again would undo the rollback.
            spec = job.spec
            response = JobWriteResponse(key, done.version, done.index, state.job_state(key) or "", done.outcome)
            response = replace(response, timestamp_us=done.timestamp_us)
            await self._services.commit_wait(done.timestamp_us)
        elif (earlier := state.revision(key, body.version)) is not None:
            spec = earlier
            check_workload(call.caller, spec.workload)
            command = SubmitJob(spec, body.request_id, job.version, self._services.wall_ms())
            proposal = self._services.proposer.propose(command, timeout_s=WRITE_S)
            response = await self._traced_write("submit", key, body.request_id, proposal)
        else:
            wanted = "no earlier revision" if body.version is None else f"no version {body.version} to roll back to"
            raise CommandRejected("no-such-version", f"{key} has {wanted}", "see `skerry job history`")
        warnings = [f"{name} was deleted, so the current one is used" for name in pinning.deleted(state.store, spec)]
        if spec.update.canary and is_abandoned(state.store, job, spec):
            warnings.append(f"that revision never became stable, so it waits for `skerry job promote {key}`")
        elif spec.update.canary:  # otherwise the rollback would wait for a manual promotion
            promote = PromoteJob(namespace, name, response.version, self._services.wall_ms())
            try:
                await self._services.proposer.propose(promote, timeout_s=WRITE_S)
            except SkerryError as error:  # its outcome may be not-done, but the rollback itself is committed
                raise OutcomeUnknown(
                    f"{key} was rolled back as version {response.version}, but may await promotion: {error.message}",
                    hint=f"retry with the same request id, or run `skerry job promote {key}`",
                ) from error
        return replace(response, warnings=(*warnings, *self._rollout_warnings(call, key)))

    async def recover(self, call: Call) -> JobWriteResponse:
        """Submit the specification of a provisional edit that lost, with the caller's own permissions."""
        body: RecoverRequest = call.body
        key = job_id(*job_path(call))
        await self._services.proposer.barrier(timeout_s=WRITE_S / 2)
        store = self._services.state.store
        if (spec := losing_spec(store, key, body.edit)) is None:
            hint = f"`skerry job history {key}` shows the ID of each edit that can be recovered"
            raise CommandRejected("no-such-version", f"{key} has no lost edit {body.edit}", hint)
        command = SubmitJob(
            admitted_job(call.caller, store, spec), body.request_id, ANY_VERSION, self._services.wall_ms()
        )
        proposal = self._services.proposer.propose(command, timeout_s=WRITE_S)
        return await self._traced_write("submit", key, body.request_id, proposal)

    async def specification(self, call: Call) -> JobSpecification:
        """Return the current version of a job as a job file."""
        await self._services.read_barrier(call.query)
        key, state = job_id(*job_path(call)), self._services.state
        job = state.store.jobs.get(key)
        if job is None:
            raise self._services.job_not_found(key)
        exported = export_job(job.spec, reveal=sees_values(call.caller))
        return JobSpecification(index=state.index, job=key, version=job.version, specification=exported)

    async def history(self, call: Call) -> JobHistory:
        """List a job's revisions, merge decisions and scaling decisions, newest first."""
        await self._services.read_barrier(call.query)
        key, state = job_id(*job_path(call)), self._services.state
        revisions = state.history(key, reveal=sees_values(call.caller))
        merges = hide_others(call.caller, state.store, merge_history(state.store, key, exact=sees_values(call.caller)))
        if revisions is None and not merges:
            raise self._services.job_not_found(key)
        history = JobHistory(index=state.index, job=key, revisions=revisions or [], merges=merges)
        if (job := state.store.jobs.get(key)) is not None:
            for feature in state.store.features:
                history = feature.complete_history(job, history)
        return history

    async def ls(self, call: Call) -> JobList:
        """List one page of jobs, optionally filtered by namespace and state."""
        query: JobsQuery = call.query
        await self._services.read_barrier(query)
        state, index = self._services.state, self._services.state.index
        is_fork = self._services.forked is None  # only the fork's own services have no forked ones
        # Provisional edits are not committed, so a linearizable read must not show them.
        fork = self._services.provisional.fork if query.stale or is_fork else None
        changed = {} if fork is None else dict.fromkeys(fork.ledger.changed)

        def describe(name: str) -> JobSummary | None:
            store = fork.state.store if fork is not None and name in changed else state.store
            job = store.jobs.get(name)
            if job is None or (is_fork and not job.spec.is_available and name not in changed):
                return None  # the fork's copies of strong jobs are stale
            summary = job_summary(store, job)
            if summary.application and not call.caller.sees(summary.application.partition("/")[0]):
                summary = replace(summary, application="")
            if query.state not in (None, summary.state):
                return None
            return replace(summary, provisional=True) if name in changed else summary

        def cost(name: str) -> int:
            job = state.store.jobs.get(name)
            return 1 if job is None else 1 + job.wanted // SUMMARY_ALLOCATIONS

        only_in_fork = (name for name in changed if not state.store.jobs.get(name))
        names = itertools.chain(state.store.jobs.by_id, only_in_fork)
        page = await read_page(query, "jobs", visible(call, names), describe, cost)
        return JobList(index=index, jobs=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> JobDetail | AllocationPage:
        """Show one job with the first page of its allocations. Later pages have only the allocations."""
        key, first = job_id(*job_path(call)), page_start(call.query, "allocations", -1) + 1
        if first:
            await self._services.read_barrier(call.query)
            state = self._services.state
            if (job := state.store.jobs.get(key)) is None:
                raise self._services.job_not_found(key)
            listing = AllocationListing(state.store, job, first, call.query.limit)
            index = state.index
            allocations, next_token = await _allocation_page(listing)
            return AllocationPage(index=index, job=key, allocations=allocations, next_token=next_token)
        return await self._show(call, key)

    async def _show(self, call: Call, key: str) -> JobDetail:
        """Describe a job, and trace the read so that the checkers can test it for linearizability."""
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
            await self._services.read_barrier(call.query)
        except SkerryError as error:
            trace.emit("op", ph="fail", op="read", key=key, value={}, code=error.code, **operation)
            raise
        detail = state.job_head(key, reveal=sees_values(call.caller))
        listing = None if detail is None else state.listing(key, call.query.limit)
        value = {"version": state.job_version(key), "index": state.index, "term": state.term}
        trace.emit("op", ph="ok", op="read", key=key, value=value, **operation)
        if detail is None or listing is None:
            raise self._services.job_not_found(key)
        job, now_ms, failure = state.store.jobs.by_id[key], self._services.wall_ms(), None
        detail = replace(detail, lost_edit=lost_edit(state.store, key, exact=sees_values(call.caller)))
        # A bug in explaining the job must not hide the job. It is reported in place of the reason.
        try:
            with state.store.jobs.guard(job, "explaining"):
                detail = replace(
                    detail,
                    rollout=replace(state.rollout(key, now_ms), reason=describe_wait(state.store, job, now_ms)),
                    ready_for_ms=ready_for_ms(state.store, job, now_ms),
                    failed_dependency=failed_dependency(state.store, job),
                )
                if detail.schedule:
                    due_ms = next_run_ms(job, now_ms) if job.is_scheduled else None
                    detail = replace(detail, next_run_ms=due_ms)
        except JobError as error:
            failure = error
        allocations, next_token = await _allocation_page(listing)
        try:
            reason = quarantine_reason(job) if job.quarantine else await self._reason(call, job, detail.counts)
        except JobError as error:
            failure = error
        if failure is not None:
            reason = self._services.report_bug(failure)
        may_be_preparing = _may_be_preparing(job.spec.workload.task, detail.counts, detail.state)
        progress = await self._progress(key) if may_be_preparing else None
        detail = replace(detail, reason=reason, progress=progress, allocations=allocations, next_token=next_token)
        if not call.caller.sees(detail.application.partition("/")[0]):
            detail = replace(detail, application="")
        return hide_others(call.caller, state.store, detail)

    async def _progress(self, key: str) -> dict[str, str]:
        """Return what the job's placed allocations are waiting for, from the replicas that hold their sessions."""
        rows = await self._services.replica_statuses()
        return {name: text for row in rows for name, text in row.progress.items() if name.rpartition(".")[0] == key}

    async def explain(self, call: Call) -> Explanation:
        """Explain a job's placement, or why it is pending. Nodes without a session count as disconnected."""
        await self._services.read_barrier(call.query)
        disconnected = await self._services.disconnected_nodes()
        state = self._services.state
        key = job_id(*job_path(call))
        async with self._services.explanations.take(call):
            job = state.store.jobs.get(key)
            try:
                explanation = explain(state, key, self._services.wall_ms(), disconnected)
            except JobError as error:
                explanation = None if job is None else reason_only(state, job, self._services.report_bug(error))
        if job is None or explanation is None:
            raise self._services.job_not_found(key)
        if _may_be_preparing(job.spec.workload.task, counts(state.store, job), explanation.state):
            for name, text in sorted((await self._progress(key)).items())[:1]:
                explanation = replace(explanation, reason=f"{explanation.reason}; {name}: {text}")
        for explain_feature in self._services.explainers:
            explanation = await explain_feature(job, explanation)
        return hide_others(call.caller, state.store, explanation)

    async def _reason(self, call: Call, record: JobRecord, state_counts: AllocationCounts) -> str:
        """Explain in one line why allocations are pending, restarting or on a draining node. Return "" if none are."""
        state = self._services.state
        if not state_counts.waiting and not is_held_back(record):
            current = state.store.jobs.get(record.id)  # it may have been collected while its page was encoded
            if current is None:
                return ""
            held = describe_drain(state.store, current) or describe_progress(state.store, current)
            waiting = describe_waiting_replacements(state, current, self._services.wall_ms())
            whys = held, describe_restarting(state.store, current), waiting
            return "; ".join(filter(None, whys))
        disconnected = await self._services.disconnected_nodes()
        try:
            async with self._services.explanations.take(call):
                return why_not_placed(state, record.id, self._services.wall_ms(), disconnected)
        except Overloaded as error:  # the job can still be shown
            return f"not explained: {error.message}"

    async def _reject_infeasible(self, job: ResolvedJob, name: str, request_id: str) -> None:
        """Reject a job that no registered node could ever run.

        A rejection needs a read barrier, because this replica may lag. A job that fits a known node needs none. If no
        node is known, a job with zero replicas needs none either. Any other job is then accepted if the barrier fails,
        since a new leader may soon be able to commit it.
        """
        infeasible = self._infeasibility(job, name, request_id)
        if infeasible is None and not (job.replicas and has_no_nodes_yet(self._services.state, job.pool)):
            return
        try:
            await self._services.proposer.barrier(timeout_s=WRITE_S / 2)
        except SkerryError:
            if infeasible is None:
                return
            raise
        infeasible = self._infeasibility(job, name, request_id)
        if infeasible is not None:
            raise infeasible

    def _infeasibility(self, job: ResolvedJob, name: str, request_id: str) -> NeverFits | None:
        """Return why the job fits no node, or None if it fits or the request is a retry."""
        state = self._services.state
        known = state.store.jobs.get(name)
        if known is not None and request_id in known.requests:
            return None
        return check_feasible(state, job)

    async def _traced_write(
        self, kind: str, key: str, request_id: str, work: Awaitable[Applied], expected: str = "pending"
    ) -> JobWriteResponse:
        """Await a write, and trace it as Jepsen does: ``invoke``, then ``ok``, ``fail`` or (if unknown) ``info``."""
        trace = self._services.trace
        fields = {"id": request_id, "client": f"api-{self._services.node}", "op": kind, "key": key}
        trace.emit("op", ph="invoke", value={}, **fields)
        try:
            applied = await work
            # A retry gets the original result only until its job is garbage collected. After that it can be rejected
            # for any reason, so no rejection proves that an earlier attempt had no effect.
            applied.checked_result()
        except SkerryError as error:
            phase = "info" if error.outcome == "unknown" else "fail"
            trace.emit("op", ph=phase, value={}, code=error.code, **fields)
            raise
        except BaseException:  # the client disconnected, so the outcome is unknown
            trace.emit("op", ph="info", value={}, code="cancelled", **fields)
            raise
        value = {"version": applied.result.version, "index": applied.result.index, "term": applied.term}
        trace.emit("op", ph="ok", value=value | {"timestamp_us": applied.result.timestamp_us}, **fields)
        return self._response(key, applied, expected)

    def _response(self, key: str, applied: Applied, expected: str = "pending") -> JobWriteResponse:
        """Build the response. `expected` is the job state to report if this replica has not applied the command."""
        result, known = applied.result, self._services.state
        up_to_date = known.index >= result.index or result.outcome == "unchanged"
        state = (known.job_state(key) if up_to_date else None) or expected
        return JobWriteResponse(
            key, result.version, result.index, state, result.outcome, timestamp_us=result.timestamp_us
        )


async def _allocation_page(listing: AllocationListing) -> tuple[list[Allocation], str]:
    """Return the allocations and the token of the next page. The list is already encoded, so it can only be sent."""
    if len(listing) <= INLINE_MAX:
        allocations = listing.json()
    else:
        listing.freeze()
        allocations = await encode_in_thread(listing.json)
    next_token = "" if listing.cut_after is None else page_token("allocations", listing.cut_after)
    return cast(list[Allocation], msgspec.Raw(allocations)), next_token


def job_path(call: Call) -> tuple[str, str]:
    """Return (namespace, name) from the path. Raise JobNotFound if either is malformed."""
    namespace, name = call.path["namespace"], call.path["name"]
    if not (_NAME.fullmatch(namespace) and _NAME.fullmatch(name)):
        raise JobNotFound(
            f"{namespace[:64]}/{name[:64]} is not a valid job name", hint="namespace and name must be DNS labels"
        )
    return namespace, name


def _may_be_preparing(task: Task, state_counts: AllocationCounts, job_state: str) -> bool:
    """Return whether a node may be preparing an attempt. Other jobs are shown without asking other replicas."""
    if task.config_updates == "live" and task.volumes:  # a node also reports files that it cannot update
        return True
    is_restarting = state_counts.running and job_state in (JobState.RESTARTING, JobState.CRASH_LOOPING)
    # After a node's return, an attempt is unknown until it runs.
    if not state_counts.placed and not state_counts.unknown and not is_restarting:
        return False
    references = any(not isinstance(value, str) for value in task.env.values())
    return bool(task.image or task.init_containers or task.containers or task.volumes or task.env_from or references)

"""Submit, change and inspect jobs."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from cluster.serialization.encoding import if_set
from scheduler.model.features.autoscaling import AutoscalingStatus
from scheduler.model.responses.explain import Explanation
from scheduler.model.responses.jobs import (
    AtomicResponse,
    JobAtTime,
    JobDetail,
    JobHistory,
    JobList,
    JobPurgeResponse,
    JobSpecification,
    JobWriteResponse,
)
from scheduler.model.responses.plan import JobPlan
from scheduler.model.timeouts import DRY_RUN_S
from skerry.client.failover import PREFER_QUORUM
from skerry.client.resources.resource import Resource, job_path, split_job
from skerry.client.transport import new_request_id
from skerry.errors import ClientMisused


class Jobs(Resource):
    """The methods of ``client.jobs``."""

    async def submit(
        self,
        job: Mapping[str, Any],
        *,
        request_id: str | None = None,
        expected_version: int | None = None,
        traceparent: str = "",
    ) -> JobWriteResponse:
        """Create or replace a job. Returns once the job is durable on a majority of replicas.

        Submitting the same `request_id` again has no further effect. Without one, a new ID is generated for this call.
        The job's OpenTelemetry trace continues `traceparent`, by default the variable ``TRACEPARENT``.

        If the response is `provisional`, the job is durable on one replica only.

        Raises:
            ApiError: The request was rejected; ``outcome`` says whether it may still take effect.
            Unreachable: No replica was reachable, and the job was not submitted.
            OutcomeUnknown: The job may have been submitted. Retry with the same request ID.
        """
        body: dict[str, Any] = {"job": dict(job), "request_id": request_id or new_request_id()}
        if expected_version is not None:
            body["expected_version"] = expected_version
        if traceparent := traceparent or os.environ.get("TRACEPARENT", ""):
            body["traceparent"] = traceparent[:512]
        return await self._transport.call("POST", "/v1/jobs", body, query=PREFER_QUORUM, returns=JobWriteResponse)

    async def submit_all(
        self,
        jobs: Sequence[Mapping[str, Any]],
        *,
        request_id: str | None = None,
        expected_versions: Mapping[str, int] | None = None,
    ) -> AtomicResponse:
        """Create or replace up to 64 jobs atomically: all of them, or none. Retries and errors are as for `submit`.

        `expected_versions` maps ``name`` or ``namespace/name`` to the version that the job must have; 0 means that it
        must not exist.
        """
        items = with_versions(jobs, expected_versions)
        return await self._transport.call(
            "POST",
            "/v1/jobs/atomic",
            {"jobs": items, "request_id": request_id or new_request_id()},
            returns=AtomicResponse,
        )

    async def stop(self, job: str, *, request_id: str | None = None) -> JobWriteResponse:
        """Stop every allocation of a job."""
        body = {"request_id": request_id or new_request_id()}
        return await self._transport.call(
            "POST", f"{job_path(job)}/stop", body, query=PREFER_QUORUM, returns=JobWriteResponse
        )

    async def purge(self, job: str) -> JobPurgeResponse:
        """Remove a finished job now, with its revisions, request IDs and containers' files."""
        return await self._transport.call("POST", f"{job_path(job)}/purge", returns=JobPurgeResponse)

    async def scale(self, job: str, replicas: int, *, request_id: str | None = None) -> JobWriteResponse:
        """Change a job's number of replicas. The remaining allocations keep running."""
        body = {"replicas": replicas, "request_id": request_id or new_request_id()}
        return await self._transport.call(
            "POST", f"{job_path(job)}/scale", body, query=PREFER_QUORUM, returns=JobWriteResponse
        )

    async def restart(self, job: str, *, request_id: str | None = None) -> JobWriteResponse:
        """Replace a job's allocations according to its update strategy."""
        return await self._transport.call(
            "POST", f"{job_path(job)}/restart", {"request_id": request_id or new_request_id()}, returns=JobWriteResponse
        )

    async def plan(self, job: Mapping[str, Any]) -> JobPlan:
        """Dry-run a submission: return what would change and where allocations would be placed."""
        return await self._transport.call("POST", "/v1/plan", {"job": dict(job)}, extra_s=DRY_RUN_S, returns=JobPlan)

    async def promote(self, job: str, version: int) -> JobWriteResponse:
        """Promote the canaries of `version`, so that its rollout continues."""
        return await self._transport.call(
            "POST", f"{job_path(job)}/promote", {"version": version}, returns=JobWriteResponse
        )

    async def rollback(
        self, job: str, version: int | None = None, *, request_id: str | None = None
    ) -> JobWriteResponse:
        """Roll back to `version` (default: the previous revision, or during a rollout the stable one)."""
        body = {"request_id": request_id or new_request_id(), **if_set(version=version)}
        return await self._transport.call("POST", f"{job_path(job)}/rollback", body, returns=JobWriteResponse)

    async def recover(self, job: str, edit: str, *, request_id: str | None = None) -> JobWriteResponse:
        """Submit the specification of a provisional edit that a merge did not apply. `history` gives its ID."""
        body = {"request_id": request_id or new_request_id(), "edit": edit}
        return await self._transport.call("POST", f"{job_path(job)}/recover", body, returns=JobWriteResponse)

    async def specification(self, job: str) -> JobSpecification:
        """Get the current version of a job. Its ``specification`` can be changed and passed to `submit`."""
        path = f"{job_path(job)}/specification"
        return await self._transport.call("GET", path, query=PREFER_QUORUM, returns=JobSpecification)

    async def history(self, job: str) -> JobHistory:
        """List a job's retained ``revisions`` and the decisions of its ``merges``, both newest first."""
        return await self._transport.call("GET", f"{job_path(job)}/history", query=PREFER_QUORUM, returns=JobHistory)

    async def autoscaling(self, job: str) -> AutoscalingStatus:
        """Get a job's metrics, forecast and scaling decisions."""
        return await self._transport.call("GET", f"{job_path(job)}/autoscaling", returns=AutoscalingStatus)

    async def list(
        self, *, namespace: str = "", state: str = "", prefix: str = "", limit: int | None = None
    ) -> JobList:
        """List jobs, optionally filtered by namespace, state and a prefix of ``namespace/name``."""
        filters = {"namespace": namespace, "state": state, "prefix": prefix, **PREFER_QUORUM}
        return await self._transport.get_pages("/v1/jobs", "jobs", filters, limit, returns=JobList)

    async def get(self, job: str, *, limit: int | None = None) -> JobDetail:
        """Get a job with all its allocations, or the first `limit`; `job` is ``name`` or ``namespace/name``."""
        return await self._transport.get_pages(job_path(job), "allocations", PREFER_QUORUM, limit, returns=JobDetail)

    async def get_at(self, job: str, at_us: int) -> JobAtTime:
        """Get the version that a job had at a time in Unix microseconds, such as the ``timestamp_us`` of a write.

        Reads of several jobs at one timestamp are consistent with each other. Allocations are not included.

        Raises:
            ApiError: With the code ``no-such-job``, ``timestamp-too-old`` or ``timestamp-in-future``.
        """
        return await self._transport.call(
            "GET", f"{job_path(job)}/version", query={"at_us": str(at_us)}, returns=JobAtTime
        )

    async def explain(self, job: str) -> Explanation:
        """Explain a job's placement, or why it is pending."""
        namespace, name = split_job(job)
        return await self._transport.call(
            "GET", f"/v1/explain/{namespace}/{name}", query=PREFER_QUORUM, returns=Explanation
        )


def with_versions(
    jobs: Sequence[Mapping[str, Any]], expected_versions: Mapping[str, int] | None
) -> list[dict[str, Any]]:
    """Pair each job with the version that it must have. Raises ClientMisused for the version of another job."""
    names = [f"{job.get('namespace', 'default')}/{job.get('name')}" for job in jobs]
    expected = {"/".join(split_job(name)): version for name, version in (expected_versions or {}).items()}
    if unknown := [name for name in expected if name not in names]:
        raise ClientMisused(f"{unknown[0]} has an expected version, but is not submitted", hint="check its name")
    return [
        {"job": dict(job), **if_set(expected_version=expected.get(name))} for name, job in zip(names, jobs, strict=True)
    ]

"""The cluster as a whole: health, usage, the audit log, certificates and backups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from scheduler.model.responses.status import FailingJobsResponse, StatusResponse
from scheduler.model.responses.tokens import AuditResponse, CertificateRevokedResponse
from scheduler.model.responses.usage import UsageResponse
from skerry.client.resources.resource import Resource

BACKUP_READ_TIMEOUT_S = 75.0
"""The read timeout of a backup. A replica may take a minute to write the snapshot."""


class Cluster(Resource):
    """The methods of ``client.cluster``."""

    async def status(self, *, digest: bool = True) -> StatusResponse:
        """Get the cluster's health. Works without a quorum. With `digest`, each replica hashes its state.

        ``nodes`` has the first 100 nodes. ``node_counts`` and ``alerts`` cover all of them, and `Nodes.list` lists all.
        """
        return await self._transport.call(
            "GET", "/v1/status", query=None if digest else {"digest": "false"}, returns=StatusResponse
        )

    async def failing_jobs(self) -> FailingJobsResponse:
        """Get the ``jobs`` of `status`. Unlike that, this also works with a token that is limited to namespaces."""
        return await self._transport.call("GET", "/v1/failing-jobs", returns=FailingJobsResponse)

    async def usage(
        self, *, namespace: str = "", job: str = "", node: str = "", sort: str = "cpu", limit: int = 1000
    ) -> UsageResponse:
        """Get the CPU and memory that nodes and allocations use now. Works without a quorum.

        Args:
            namespace, job, node: Filters for the allocations. `job` is a bare name. `node` also filters the nodes.
            sort: ``cpu`` or ``memory``. Allocations that use most come first.
            limit: How many allocations to list, at most 5,000.
        """
        query = {"namespace": namespace, "job": job, "node": node, "sort": sort, "limit": str(limit)}
        return await self._transport.call(
            "GET", "/v1/usage", query={key: value for key, value in query.items() if value}, returns=UsageResponse
        )

    async def audit(
        self, *, since_ms: int = 0, until_ms: int = 0, caller: str = "", refused: bool = False, limit: int = 100
    ) -> AuditResponse:
        """Get the newest matching audit records of all replicas, oldest first."""
        query = {"since_ms": since_ms, "until_ms": until_ms, "caller": caller, "refused": int(refused), "limit": limit}
        return await self._transport.call(
            "GET", "/v1/audit", query={key: str(value) for key, value in query.items() if value}, returns=AuditResponse
        )

    async def revoke_certificate(self, role: str, name: str) -> CertificateRevokedResponse:
        """Revoke the certificate of a ``node`` or ``replica``."""
        return await self._transport.call(
            "POST", "/v1/certificates/revoke", {"role": role, "name": name}, returns=CertificateRevokedResponse
        )

    async def backup(self) -> AsyncIterator[bytes]:
        """Download a backup for `skerry restore` in chunks, from the first replica that provides one.

        Raises:
            Unreachable: No replica provided one, or the download was interrupted.
        """
        # A backup has a long timeout. A cheap read first moves hung replicas to the back of the list, and fails quickly
        # if there is no quorum.
        await self._transport.call("GET", "/v1/pools")
        async with aclosing(self._transport.download("/v1/backup", "backup", BACKUP_READ_TIMEOUT_S)) as chunks:
            async for chunk in chunks:
                yield chunk

"""Audit endpoint: merge the audit logs of all replicas. It needs no quorum."""

from __future__ import annotations

import asyncio

from cluster.auth import AuditRecord
from cluster.errors import StoreError
from cluster.http.server import Call
from cluster.telemetry.audit import AuditLog, AuditQuery
from scheduler.model.responses.tokens import AuditResponse
from scheduler.replication.rpc import Replicas

TIMEOUT_S = 2.0


class AuditReader:
    """Handler for `/v1/audit`."""

    def __init__(self, log: AuditLog, replicas: Replicas) -> None:
        self.log = log
        self._rpc = replicas.add_rpc("audit", AuditQuery, list[AuditRecord], self._read, timeout_s=TIMEOUT_S)

    async def show(self, call: Call) -> AuditResponse:
        """Ask every replica, and merge the responses by time."""
        query: AuditQuery = call.query
        parts, errors = await self._rpc.ask_all(query)
        records = sorted((record for part in parts.values() for record in part), key=lambda record: record.time_ms)
        missing = {replica: str(error) for replica, error in errors.items()}
        return AuditResponse(records=records[-query.limit :], missing=missing)

    async def _read(self, query: AuditQuery) -> list[AuditRecord]:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self.log.read(query)
        except OSError as error:  # includes TimeoutError
            raise StoreError(f"cannot read the audit log: {error.strerror or 'timed out'}") from None

"""Audit endpoint: merge the audit logs of all replicas. It needs no quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec
from msgspec import Struct

from cluster.auth import AuditRecord
from cluster.http.server import Call
from cluster.telemetry.audit import AuditLog, AuditQuery
from raft.errors import StoreError
from raft.messages import DECODE_ERRORS
from scheduler.replication.proposals import Peers, decode_rpc
from skerry.base.errors import SkerryError

AUDIT_RPC = "audit"
TIMEOUT_S = 2.0

_query_decoder = msgspec.msgpack.Decoder(AuditQuery)
_records_decoder = msgspec.msgpack.Decoder(list[AuditRecord])


class AuditResponse(Struct, frozen=True):
    """The newest matching records of all replicas, oldest first."""

    v: int
    records: list[AuditRecord]
    missing: dict[str, str]
    """The replicas whose records could not be read, with the reason."""


class AuditReader:
    """Handler for `/v1/audit` and for `AUDIT_RPC`. `others` returns the IDs of the other replicas."""

    def __init__(self, node: str, log: AuditLog, others: Callable[[], Sequence[str]], peers: Peers) -> None:
        self.log = log
        self._node = node
        self._others = others
        self._peers = peers

    async def show(self, call: Call) -> AuditResponse:
        """Ask every replica, and merge the responses by time."""
        query: AuditQuery = call.query
        missing: dict[str, str] = {}

        async def ask(replica: str) -> list[AuditRecord]:
            try:
                if replica == self._node:
                    return await self._read(query)
                body = msgspec.msgpack.encode(query)
                return _records_decoder.decode(await self._peers.request(replica, AUDIT_RPC, body, timeout_s=TIMEOUT_S))
            except (SkerryError, *DECODE_ERRORS) as error:
                missing[replica] = str(error)
                return []

        parts = await asyncio.gather(*map(ask, (self._node, *self._others())))
        records = sorted((record for part in parts for record in part), key=lambda record: record.time_ms)
        return AuditResponse(1, records[-query.limit :], missing)

    async def serve(self, body: bytes) -> bytes:
        """Handle another replica's request. Raises BadRpc or StoreError."""
        return msgspec.msgpack.encode(await self._read(decode_rpc(_query_decoder.decode, body)))

    async def _read(self, query: AuditQuery) -> list[AuditRecord]:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self.log.read(query)
        except OSError as error:  # includes TimeoutError
            raise StoreError(f"cannot read the audit log: {error.strerror or 'timed out'}") from None

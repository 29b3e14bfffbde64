"""Endpoints for client sessions (open, renew, close) and the locks that they hold (acquire, release, list)."""

from __future__ import annotations

import re
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.http.server import Call
from scheduler.api.common import WRITE_S, Services, read_page
from scheduler.errors import LockNameError
from scheduler.model.commands import LOCK_PATTERN, Identity, Serial, TtlMs
from scheduler.model.responses.locks import (
    AcquireResponse,
    LockList,
    LockResponse,
    LockSummary,
    ReleaseResponse,
    SessionClosedResponse,
    SessionOpenedResponse,
    SessionRenewedResponse,
)
from scheduler.state.tables.locks import LockRow

WAIT_MS_MAX = 60_000

_NAME = re.compile(LOCK_PATTERN)


class OpenSessionRequest(Struct, forbid_unknown_fields=True):
    """Request to open a session. `ttl_ms` is its lifetime without renewal, and `client` is a display name."""

    ttl_ms: TtlMs = 10_000
    client: Annotated[str, Meta(max_length=128)] = ""


class AcquireRequest(Struct, forbid_unknown_fields=True):
    """Request to acquire a lock. `serial` increases with each request of the session and makes retries safe."""

    session: Identity
    serial: Serial
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 0
    """How long to wait for the lock. With 0, the request fails at once if another session holds it."""


class ReleaseRequest(Struct, forbid_unknown_fields=True):
    """Request to release a lock."""

    session: Identity
    serial: Serial


class LockHandlers:
    """Handlers for `/v1/sessions` and `/v1/locks`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._sessions = services.clients

    async def open(self, call: Call) -> SessionOpenedResponse:
        """Open a session."""
        body: OpenSessionRequest = call.body
        opened = await self._sessions.open(body.ttl_ms, body.client, timeout_s=WRITE_S)
        return SessionOpenedResponse(session=opened.session, ttl_ms=opened.ttl_ms, index=opened.index)

    async def renew(self, call: Call) -> SessionRenewedResponse:
        """Renew a session for `ttl_ms`, measured from when the request was sent."""
        session = call.path["session"]
        return SessionRenewedResponse(session=session, ttl_ms=await self._sessions.renew(session))

    async def close(self, call: Call) -> SessionClosedResponse:
        """Close a session."""
        session = call.path["session"]
        return SessionClosedResponse(session=session, index=await self._sessions.close(session, timeout_s=WRITE_S))

    async def acquire(self, call: Call) -> AcquireResponse:
        """Acquire a lock, or queue for it."""
        lock, body = _lock_path(call), call.body
        if not self._services.generation():  # still joining: tokens would have generation 0
            await self._services.proposer.barrier(timeout_s=WRITE_S)
        result = await self._sessions.acquire(
            body.session, body.serial, lock, wait_s=body.wait_ms / 1000, timeout_s=WRITE_S
        )
        token = self._token(result.token) if result.token else None
        return AcquireResponse(lock=lock, state=result.outcome, session=body.session, token=token)

    async def release(self, call: Call) -> ReleaseResponse:
        """Release a lock, or leave its queue."""
        lock, body = _lock_path(call), call.body
        result = await self._sessions.release(body.session, body.serial, lock, timeout_s=WRITE_S)
        return ReleaseResponse(lock=lock, state=result.outcome, session=body.session, index=result.index)

    async def ls(self, call: Call) -> LockList:
        """List the locks that are held."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        index, locks = state.index, state.store.locks.named

        def describe(name: str) -> LockSummary | None:
            return None if (row := locks.get(name)) is None else self._describe(row)

        page = await read_page(call.query, "locks", locks.number_of, describe)
        return LockList(index=index, locks=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> LockResponse:
        """Show one lock. An unknown lock is reported as free."""
        lock = _lock_path(call)
        await self._services.read_barrier(call.query)
        state = self._services.state
        row = state.store.locks.get(lock)
        if row is None:
            return LockResponse(index=state.index, lock=lock, state="free")
        return LockResponse(**asdict(self._describe(row)), index=state.index, line=list(row.waiting))

    def _describe(self, row: LockRow) -> LockSummary:
        session = self._services.state.store.clients.get(row.session)
        return LockSummary(
            lock=row.lock,
            state="held",
            session=row.session,
            client="" if session is None else session.client,
            token=self._token(row.token),
            since_ms=row.since_ms,
            waiting=len(row.waiting),
        )

    def _token(self, index: int) -> str:
        return f"{self._services.generation()}:{index}"


def _lock_path(call: Call) -> str:
    lock = call.path["lock"]
    if not _NAME.fullmatch(lock):
        raise LockNameError(
            f"{lock[:64]!r} is not a valid lock name", hint="use 1 to 128 letters, digits, '.', '_' or '-'"
        )
    return lock

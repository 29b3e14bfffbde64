"""Client sessions and locks: open, renew, close; acquire, release, list.

Owns: the shapes of these calls, and the fencing token as text.  Must not know: how a lease is kept.
"""

from __future__ import annotations

import re
from typing import Annotated, Any

from msgspec import Meta, Struct

from cluster.http import Call
from scheduler.api.services import WRITE_S, Services
from scheduler.commands import LOCK_PATTERN, Identity, Serial, TtlMs
from scheduler.errors import LockNameError
from scheduler.state.locks import LockRow

WAIT_MS_MAX = 60_000


class OpenCall(Struct, forbid_unknown_fields=True):
    """How long the session lasts without a renewal, and who opens it, for people."""

    ttl_ms: TtlMs = 10_000
    client: Annotated[str, Meta(max_length=128)] = ""


class AcquireCall(Struct, forbid_unknown_fields=True):
    """Whose lock it shall be; `serial` numbers the session's requests upwards, and makes asking again safe."""

    session: Identity
    serial: Serial
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 0
    """How long this call may wait; 0 = refuse at once what another session holds."""


class ReleaseCall(Struct, forbid_unknown_fields=True):
    """Whose lock it is."""

    session: Identity
    serial: Serial


class Clients:
    """Handlers."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._sessions = services.clients

    async def open(self, call: Call) -> dict[str, Any]:
        """Begin a session."""
        body: OpenCall = call.body
        opened = await self._sessions.open(body.ttl_ms, body.client, timeout_s=WRITE_S)
        return {"v": 1, "session": opened.session, "ttl_ms": opened.ttl_ms, "index": opened.index}

    async def renew(self, call: Call) -> dict[str, Any]:
        """Prolong a session: it lasts `ttl_ms` from when this was sent."""
        session = call.path["session"]
        return {"v": 1, "session": session, "ttl_ms": await self._sessions.renew(session)}

    async def close(self, call: Call) -> dict[str, Any]:
        """End a session."""
        session = call.path["session"]
        return {"v": 1, "session": session, "index": await self._sessions.close(session, timeout_s=WRITE_S)}

    async def acquire(self, call: Call) -> dict[str, Any]:
        """Take a lock, or wait in line for it."""
        lock, body = _lock_path(call), call.body
        if not self._services.generation():  # this replica only joins: its tokens would be below all before
            await self._services.door.barrier(timeout_s=WRITE_S)
        result = await self._sessions.acquire(
            body.session, body.serial, lock, wait_s=body.wait_ms / 1000, timeout_s=WRITE_S
        )
        token = self._token(result.token) if result.token else None
        return {"v": 1, "lock": lock, "state": result.outcome, "session": body.session, "token": token}

    async def release(self, call: Call) -> dict[str, Any]:
        """Give a lock back, or leave its line."""
        lock, body = _lock_path(call), call.body
        result = await self._sessions.release(body.session, body.serial, lock, timeout_s=WRITE_S)
        return {"v": 1, "lock": lock, "state": result.outcome, "session": body.session, "index": result.index}

    async def ls(self, call: Call) -> dict[str, Any]:
        """All locks that are held."""
        await self._services.fresh(call.query)
        state = self._services.state
        return {"v": 1, "index": state.index, "locks": [self._shown(row) for row in state.books.locks.named]}

    async def show(self, call: Call) -> dict[str, Any]:
        """One lock; a free one is no error."""
        lock = _lock_path(call)
        await self._services.fresh(call.query)
        state = self._services.state
        row = state.books.locks.get(lock)
        shown = {"lock": lock, "state": "free"} if row is None else {**self._shown(row), "line": list(row.waiting)}
        return {"v": 1, "index": state.index, **shown}

    def _shown(self, row: LockRow) -> dict[str, Any]:
        session = self._services.state.books.clients.get(row.session)
        return {
            "lock": row.lock,
            "state": "held",
            "session": row.session,
            "client": "" if session is None else session.client,
            "token": self._token(row.token),
            "since_ms": row.since_ms,
            "waiting": len(row.waiting),
        }

    def _token(self, index: int) -> str:
        return f"{self._services.generation()}:{index}"


_NAME = re.compile(LOCK_PATTERN)


def _lock_path(call: Call) -> str:
    lock = call.path["lock"]
    if not _NAME.fullmatch(lock):
        raise LockNameError(f"{lock[:64]!r} is no name of a lock", hint="use 1 to 128 letters, digits, '.', '_' or '-'")
    return lock

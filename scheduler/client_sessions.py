from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from scheduler.commands import AcquireLock, EndSessions, Once, OpenSession, ReleaseLock
from scheduler.errors import SessionExpired, CommandRejected, SessionExpiring
from scheduler.proposals import Applied, Proposer
from scheduler.renewals import GRANTED, WITHHELD, Renewal, Renewer
from scheduler.state import FSM
from scheduler.state.results import LockResult, Result, SessionResult

EXPIRED_CODES = frozenset({"session-expired", "answer-forgotten"})
LOCK_WAITERS_MAX = 256
"""Maximum number of blocked lock requests per replica. Further clients keep their queue position and poll."""


class ClientSessions:
    """Serve client session and lock requests on any replica.

    Args:
        state: The replicated state, read-only here.
        proposer: Commits commands.
        renewals: Forwards session renewals to the leader.
        wall_ms: Unix milliseconds.
    """

    def __init__(self, *, state: FSM, proposer: Proposer, renewals: Renewer, wall_ms: Callable[[], int]) -> None:
        self._state = state
        self._proposer = proposer
        self._renewals = renewals
        self._wall_ms = wall_ms
        self._locks_index = 0
        self._locks_changed = asyncio.Event()
        self._waiting = 0

    async def open(self, ttl_ms: int, client: str, *, timeout_s: float) -> SessionResult:
        """Open a session. It expires unless it is renewed within `ttl_ms`."""
        result: SessionResult = _checked(
            (await self._proposer.propose(OpenSession(ttl_ms, client, self._wall_ms()), timeout_s=timeout_s)).result
        )
        return result

    async def close(self, session: str, *, timeout_s: float) -> int:
        """Close a session, release its locks and return the log index. Idempotent."""
        command = EndSessions((session,), "closed", self._wall_ms())
        return (await self._proposer.propose(command, timeout_s=timeout_s)).index

    async def renew(self, session: str) -> int:
        """Renew a session and return its TTL in milliseconds, counted from when the renewal was *sent*.

        Raises:
            SessionExpired: The session has ended.
            SkerryError: The renewal could not be confirmed. Retry.
        """
        _, grant = await self._renewals.renew(Renewal(session, "", 0))
        if grant.code == GRANTED:
            return grant.lease_ms
        if grant.code == WITHHELD:
            raise SessionExpiring(f"the expiry of session {session} is being committed", hint="retry")
        raise SessionExpired(grant.code, f"the session {session} has ended", "open a new one; its locks were released")

    async def apply_once(self, session: str, serial: int, command: Any, *, timeout_s: float) -> Applied:
        """Apply a command exactly once, however often the client retries it.

        Args:
            session: An open session.
            serial: The client's request number. A retry must use the same number.
            command: Any command that `Once` can wrap.

        Raises:
            SessionExpired: The session has ended or the request is too old. An earlier try may have taken effect.
            CommandRejected: The command was rejected, and always will be under this serial.
            SkerryError: See `Proposals.propose`.
        """
        applied = await self._proposer.propose(Once(session, serial, command), timeout_s=timeout_s)
        _checked(applied.result)
        return applied

    # -- locks -------------------------------------------------------------------------------------

    async def acquire(self, session: str, serial: int, lock: str, *, wait_s: float, timeout_s: float) -> LockResult:
        """Acquire a lock, waiting up to `wait_s` in its queue.

        On timeout the outcome is ``waiting``, and a retry with the same serial keeps waiting. With a `wait_s` of 0, a
        lock held by another session is rejected with ``lock-held``.
        """
        command = AcquireLock(lock, wait_s > 0, self._wall_ms())
        result = await self._lock_request(session, serial, lock, command, timeout_s)
        token = await self._wait_for_lock(session, lock, result.index, wait_s) if result.outcome == "waiting" else 0
        return replace(result, outcome="held", token=token) if token else result

    async def release(self, session: str, serial: int, lock: str, *, timeout_s: float) -> LockResult:
        """Release a lock, or leave its queue."""
        return await self._lock_request(session, serial, lock, ReleaseLock(lock, self._wall_ms()), timeout_s)

    async def _lock_request(
        self, session: str, serial: int, lock: str, command: AcquireLock | ReleaseLock, timeout_s: float
    ) -> LockResult:
        result = (await self.apply_once(session, serial, command, timeout_s=timeout_s)).result
        acquired = ("held", "waiting")
        if (
            not isinstance(result, LockResult)
            or result.lock != lock
            or (result.outcome in acquired) != isinstance(command, AcquireLock)
        ):
            raise serial_reused(session, serial)
        return result

    async def _wait_for_lock(self, session: str, lock: str, index: int, wait_s: float) -> int:
        """Wait until the session, queued at log `index`, holds the lock. Returns the fencing token, or 0 on timeout."""
        self._waiting += 1
        try:
            async with asyncio.timeout(wait_s if self._waiting <= LOCK_WAITERS_MAX else 0):
                while True:
                    changed = self._locks_changed
                    row = self._state.store.locks.get(lock)
                    if row is not None and row.session == session:
                        return row.token
                    if self._state.index >= index and (row is None or session not in row.waiting):
                        raise CommandRejected(
                            "lock-not-held", f"the session {session} is no longer waiting for {lock}",
                            "it released the lock, left the queue or ended",
                        )  # fmt: skip
                    await changed.wait()
        except TimeoutError:
            return 0
        finally:
            self._waiting -= 1

    def applied(self, index: int) -> None:
        """Wake the blocked lock requests if any lock changed."""
        moved_index = self._state.store.locks.changed_index
        if moved_index != self._locks_index:
            self._locks_index = moved_index
            self._locks_changed.set()
            self._locks_changed = asyncio.Event()


def serial_reused(session: str, serial: int) -> CommandRejected:
    """Return the error for a serial that was already used for a different request."""
    return CommandRejected(
        "serial-reused", f"serial {serial} was already used for another request in session {session}",
        "use increasing serials, and reuse one only to retry its request",
    )  # fmt: skip


def _checked(result: Result) -> Any:
    if result.code in EXPIRED_CODES:
        raise SessionExpired(result.code, result.message, result.hint)
    if result.code:
        raise CommandRejected(result.code, result.message, result.hint)
    return result

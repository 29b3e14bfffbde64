"""Client sessions: exactly-once requests, lock operations, and renewal and expiry of session leases.

Sessions are replicated, so any replica can serve any session, and a client retries elsewhere with the same serial
number. Their leases work like node leases: the client counts from sending a renewal and the leader from receiving it. A
new leader grants every session a full TTL. Renewals write nothing to the log; only expiry does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from scheduler.errors import CommandRejected, SessionExpired, SessionExpiring
from scheduler.leases.renewals import (
    GRANTED,
    IDLE_NS,
    WITHHELD,
    Grant,
    LeaseManager,
    Renewal,
    Renewer,
    RenewRequest,
    RenewResponse,
    batch_delay_s,
)
from scheduler.leases.table import MS_NS, LeaseHolder, LeaseTable, Overdue
from scheduler.model.commands import AcquireLock, EndSessions, Once, OpenSession, ReleaseLock
from scheduler.replication.proposals import Applied, Proposer
from scheduler.state import ClusterState
from scheduler.state.results import LockResult, Result, SessionResult
from scheduler.state.tables.locks import SessionRow

EXPIRED_CODES = frozenset({"session-expired", "answer-forgotten"})
LOCK_WAITERS_MAX = 256
"""Maximum number of blocked lock requests per replica. Further clients keep their queue position and poll."""

EXPIRE_BATCH = 32


class ClientSessions:
    """Serve client session and lock requests on any replica.

    Args:
        state: The replicated state, read-only here.
        proposer: Commits commands.
        renewals: Forwards session renewals to the leader.
        wall_ms: Unix milliseconds.
    """

    def __init__(
        self, *, state: ClusterState, proposer: Proposer, renewals: Renewer, wall_ms: Callable[[], int]
    ) -> None:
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
                            "lock-not-held",
                            f"the session {session} is no longer waiting for {lock}",
                            "it released the lock, left the queue or ended",
                        )
                    await changed.wait()
        except TimeoutError:
            return 0
        finally:
            self._waiting -= 1

    def applied(self, index: int) -> None:
        """Wake the blocked lock requests if any lock changed."""
        changed_index = self._state.store.locks.changed_index
        if changed_index != self._locks_index:
            self._locks_index = changed_index
            self._locks_changed.set()
            self._locks_changed = asyncio.Event()


def serial_reused(session: str, serial: int) -> CommandRejected:
    """Return the error for a serial that was already used for a different request."""
    return CommandRejected(
        "serial-reused",
        f"serial {serial} was already used for another request in session {session}",
        "use increasing serials, and reuse one only to retry its request",
    )


def _checked(result: Result) -> Any:
    if result.code in EXPIRED_CODES:
        raise SessionExpired(result.code, result.message, result.hint)
    if result.code:
        raise CommandRejected(result.code, result.message, result.hint)
    return result


Tables = dict[int, LeaseTable]
"""One lease table per TTL in milliseconds."""


class ClientLeaseManager(LeaseManager):
    """Renew and expire client sessions while this replica is the leader."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._tables: Tables | None = None

    # -- renewals ----------------------------------------------------------------------------------

    async def renew(self, request: RenewRequest) -> RenewResponse:
        """Record the renewals, then confirm them with a quorum round that starts afterwards.

        Raises:
            NotLeader: This replica is not the leader, or has not caught up yet.
            NoQuorum: No majority responded.
        """
        tables = self._active_tables()
        recorded = [self._record(tables, renewal) for renewal in request.renewals]
        shortest_ns = min([table.timing.lease_ns for table in recorded if table is not None], default=0)
        wait_s = batch_delay_s(shortest_ns, request)
        index = await self._consensus.read_index(timeout_s=request.timeout_ms / 1000, wait_s=wait_s)
        if self._active_tables() is not tables:
            raise self._not_leader()
        return RenewResponse(
            index, tuple(self._grant(r, table) for r, table in zip(request.renewals, recorded, strict=True))
        )

    def _active_tables(self) -> Tables:
        if self._tables is None or self._term != self._current_term():
            raise self._not_leader()
        return self._tables

    def _record(self, tables: Tables, renewal: Renewal) -> LeaseTable | None:
        """Record a renewal and return its table, or None if it must not be confirmed."""
        row = self._state.store.clients.get(renewal.node)
        table = None if row is None else tables.get(row.ttl_ms)
        recorded = table is not None and table.receive(renewal.node, "", renewal.number, self._now_ns())
        return table if recorded else None

    def _grant(self, renewal: Renewal, table: LeaseTable | None) -> Grant:
        row = self._state.store.clients.get(renewal.node)
        if row is None:
            return Grant("session-expired", 0, 0)
        if table is None or table.confirm(renewal.node, "") is None:
            return Grant(WITHHELD, 0, 0)
        return Grant(GRANTED, row.ttl_ms, row.opened_index)

    # -- leader loop -------------------------------------------------------------------------------

    def applied(self, index: int) -> None:
        """Start the leases of newly opened sessions."""
        if self._tables is None:
            return
        now_ns = self._now_ns()
        for row in self._state.store.clients.opened_after(self._seen_index):
            table = self._table(self._tables, row, now_ns)
            if not len(table):
                self._woken.set()  # in a non-empty table, an earlier lease already sets the next wake-up
            table.registered(_holder(row), now_ns)
        self._seen_index = index

    def excuse(self, since_s: float, until_s: float) -> None:
        """Do not count a stall of this replica against any session. The times are monotonic seconds."""
        for table in (self._tables or {}).values():
            table.excuse(round(since_s * 1e9), round(until_s * 1e9))

    async def run(self) -> None:
        """Expire sessions until cancelled. All entries from earlier terms must be applied already."""
        self._term = self._current_term()
        tables: Tables = {}
        elected_ns = self._now_ns()
        for row in self._state.store.clients.opened_after(0):
            self._table(tables, row, elected_ns).inherit(_holder(row))
        self._seen_index = self._state.index
        self._tables = tables
        try:
            while True:
                wake_ns = await self._expire_due(tables)
                await self._woken.wait(max(0.001, (wake_ns - self._now_ns()) / 1e9))
        finally:
            self._tables = None

    def _table(self, tables: Tables, row: SessionRow, now_ns: int) -> LeaseTable:
        if row.ttl_ms not in tables:
            timing = replace(self._timing, lease_ns=row.ttl_ms * MS_NS, reconnect_ns=0)
            tables[row.ttl_ms] = LeaseTable(timing, now_ns, pauses=False)
        return tables[row.ttl_ms]

    async def _expire_due(self, tables: Tables) -> int:
        """Expire the overdue sessions and return when to check again, in nanoseconds."""
        now_ns = self._now_ns()
        self._detect_stall()
        wakes = [now_ns + IDLE_NS]
        for table in list(tables.values()):
            expiry = table.check_expiry(now_ns, _no_grace)
            for first in range(0, len(expiry.lost), EXPIRE_BATCH):
                await self._expire(table, expiry.lost[first : first + EXPIRE_BATCH])
            if expiry.next_ns is not None:
                wakes.append(expiry.next_ns)
        return min(wakes)

    async def _expire(self, table: LeaseTable, overdue: tuple[Overdue, ...]) -> None:
        """Propose the expiry until it is applied. The sessions cannot be renewed in the meantime."""
        for lease in overdue:
            table.begin_loss(lease, self._now_ns())
        still_open = tuple(lease.node for lease in overdue if lease.node in self._state.store.clients)
        if still_open:
            await self._propose_until_applied(EndSessions(still_open, "expired", self._wall_ms()))
        for lease in overdue:
            table.remove(lease.node)


def _holder(row: SessionRow) -> LeaseHolder:
    return LeaseHolder(row.session, "", row.opened_index)


def _no_grace(session: str) -> int:
    """Return 0: a lock holder must be finished by its deadline, so sessions have no grace period."""
    return 0

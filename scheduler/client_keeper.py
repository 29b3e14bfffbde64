"""Client sessions: exactly-once requests, lock operations, and renewal and expiry of session leases.

Sessions are replicated, so any replica can serve any session, and a client retries elsewhere with the same serial
number. Their leases work like node leases: the client counts from sending a renewal and the leader from receiving it. A
new leader grants every session a full TTL. Renewals write nothing to the log; only expiry does.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from scheduler.commands import EndSessions
from scheduler.leases import MS_NS, LeaseTable, Overdue, LeaseHolder
from scheduler.renewals import (
    GRANTED,
    IDLE_NS,
    WITHHELD,
    Grant,
    LeaseManager,
    Renewal,
    RenewRequest,
    RenewResponse,
    batch_delay_s,
)
from scheduler.state.clients import SessionRow

EXPIRE_BATCH = 32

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
        shortest_ns = min([table.rules.lease_ns for table in recorded if table is not None], default=0)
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
            rules = replace(self._rules, lease_ns=row.ttl_ms * MS_NS, reconnect_ns=0)
            tables[row.ttl_ms] = LeaseTable(rules, now_ns, pauses=False)
        return tables[row.ttl_ms]

    async def _expire_due(self, tables: Tables) -> int:
        """Expire the overdue sessions and return when to check again, in nanoseconds."""
        now_ns = self._now_ns()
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
        for each in overdue:
            table.begin_loss(each, self._now_ns())
        still_open = tuple(each.node for each in overdue if each.node in self._state.store.clients)
        if still_open:
            await self._propose_until_applied(EndSessions(still_open, "expired", self._wall_ms()))
        for each in overdue:
            table.remove(each.node)


def _holder(row: SessionRow) -> LeaseHolder:
    return LeaseHolder(row.session, "", row.opened_index)


def _no_grace(session: str) -> int:
    """Return 0: a lock holder must be finished by its deadline, so sessions have no grace period."""
    return 0

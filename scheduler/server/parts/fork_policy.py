"""When a replica without a quorum may fork its state, and what the fork needs to know about Raft."""

from __future__ import annotations

from raft.messages import Entry
from scheduler.provisional.service import QUORUM_TIMEOUT_S, Membership
from scheduler.replication.condition import Duty
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.replication import ReplicationLayer


class ForkPolicy:
    """Answer the questions of `ProvisionalService`, which knows neither the Raft driver nor the membership."""

    def __init__(self, context: ReplicaContext, replication: ReplicationLayer) -> None:
        self._context = context
        self._replication = replication
        self._roster = replication.roster
        self._driver = replication.driver
        self._last_index_at_start = self._driver.core.log.last_index

    def may_fork(self) -> bool:
        """Return whether the state is sound and has every entry that this replica knows to be committed.

        Read barriers also fail while a snapshot is loaded or the log is replayed, although there is a quorum.
        """
        if not self._replication.condition().permits(Duty.FORK):
            return False
        if self.membership().is_being_removed:
            return False  # it could never merge the edits that it acknowledged
        # The commit index stays low while a snapshot or the missing entries are still being received. The leader's
        # heartbeats would be no proof of a quorum, because they also arrive in a one-way partition.
        # On a slow network, a read round outlasts the search for a quorum, and its confirmation is that much older.
        return not self._driver.is_behind_quorum(within_s=QUORUM_TIMEOUT_S + 2 * self._replication.slack_s())

    def membership(self) -> Membership:
        """Return this replica's place in the cluster. The origin, ``replica/store``, marks the fork's work."""
        position = sorted({*self._roster.addresses(), self._context.node}).index(self._context.node)
        origin = f"{self._context.node}/{self._context.log_store.store_id}"
        is_being_removed = self._context.node not in self._roster.joined()
        return Membership(self._roster.cluster_id(), origin, position, is_being_removed)

    def is_member_origin(self, origin: str) -> bool:
        """Return whether the store that made a fork is still a member, and so can still merge it."""
        replica, _, store = origin.partition("/")
        return self._roster.joined().get(replica) == store

    def unapplied(self) -> tuple[Entry, ...]:
        """Return the entries that were in the log at startup and have not been applied since."""
        log, applied = self._driver.core.log, self._context.state.index
        last = min(self._last_index_at_start, log.last_index)
        return log.slice(applied + 1, last) if log.base_index <= applied < last else ()

"""Mutations of the rules for a log that has gone back."""

from __future__ import annotations

from chaos.simulation.mutations.registry import mutation
from raft.storage.log_store import LogStore
from scheduler.model.agent_protocol import LogPosition
from scheduler.model.commands import Command
from scheduler.replication.reverts import RevertGuard


@mutation(
    "reverted-store-kept",
    replaces="raft.storage.log_store:LogStore.mark_reverted",
    checker="reverted-store-retired",
    lesson="a store that has lost acknowledged entries may have lost votes too, and could vote twice in a term",
)
def keep_store(self: LogStore) -> None:
    """Restart with the same store."""


@mutation(
    "writes-after-revert",
    replaces="scheduler.model.commands:is_allowed_after_revert",
    checker="no-token-after-revert",
    lesson="a log that has gone back uses its indexes again, so it would issue the same fencing tokens twice",
)
def allow_all(command: Command) -> bool:
    """Raise the alert, but keep accepting writes."""
    return True


@mutation(
    "older-position-is-a-revert",
    replaces="scheduler.replication.reverts:RevertGuard._lacks",
    checker="no-false-revert",
    lesson="witnesses usually lag behind the log, and a false alarm halts the cluster",
)
def compare_with_end(self: RevertGuard, position: LogPosition) -> bool:
    """Compare a position with the end of the log, instead of with the entry at its index."""
    return position.prefix_hash != self._core.log.hash_at(self._core.last_index)

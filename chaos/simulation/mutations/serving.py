"""Mutations that keep the cluster safe, but make it stop serving or misreport its status during a gray failure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from chaos.simulation.mutations.registry import mutation
from raft.core.core import Core
from scheduler.model.commands import AllocationStatus
from scheduler.replication.health import ReplicaStatus
from scheduler.state.apply.nodes.status_reports import EXITED, _apply
from scheduler.state.results import Change
from scheduler.state.store import StateStore

if TYPE_CHECKING:
    from scheduler.server.parts.replication import ReplicationLayer


@mutation(
    "stuck-replica-keeps-shard",
    replaces="scheduler.server.parts.replication:ReplicationLayer.replicating_peers",
    checker="progress",
    lesson="a replica whose disk hangs still answers pings, but schedules nothing for its shard",
)
def every_linked_peer(self: ReplicationLayer) -> list[str]:
    """Count a replica as live if its link works."""
    return self.healthy_peers()


@mutation(
    "sessions-not-relayed",
    replaces="scheduler.replication.presence:NodePresence._fetch_relayed",
    checker="progress",
    lesson="a job's owner may be cut off from a node's replica, although both reach the leader",
)
async def fetch_nothing(self: object, peer: str, missing: Sequence[str]) -> None:
    """Know only the sessions of the replicas that answer directly."""


@mutation(
    "ready-without-progress",
    replaces="scheduler.api.endpoints.status:not_ready_reason",
    checker="true-status",
    lesson="a load balancer sends reads to every ready replica, so knowing a leader is not enough",
)
def ready_with_any_leader(row: ReplicaStatus) -> str:
    """Report a replica as ready if it knows a leader."""
    return "" if row.leader else f"{row.id} knows no leader"


@mutation(
    "survives-ignores-links",
    replaces="scheduler.replication.health:disconnected_pairs",
    checker="true-status",
    lesson="two followers can replace their leader only if they reach each other",
)
def no_broken_links(rows: Sequence[ReplicaStatus]) -> list[tuple[str, str]]:
    """Assume that every link works."""
    return []


@mutation(
    "own-stall-blamed-on-peers",
    replaces="raft.core.core:Core._on_stalled",
    checker="stall-keeps-leader",
    lesson="a leader that did not run has asked nothing, so its followers' silence proves nothing",
)
def no_grace(self: Core) -> None:
    """Count a replica's own stall as its peers' silence."""


@mutation(
    "exit-not-shown",
    replaces="scheduler.state.apply.nodes.status_reports:_apply",
    checker="true-status",
    lesson="an attempt whose exit report is dropped is shown as running, although its process is gone",
)
def only_ordered_exits(
    store: StateStore, row: int, status: AllocationStatus, index: int, time_ms: int, changes: list[Change]
) -> None:
    """Drop the report of an exit that no stop order has caused."""
    if status.state != EXITED or store.attempts.stop_index[row]:
        _apply(store, row, status, index, time_ms, changes)

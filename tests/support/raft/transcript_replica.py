"""The state of one replica in a transcript."""

from __future__ import annotations

from raft.messages import Snapshot, SnapshotId
from tests.support.raft.manual_cluster import store_of
from tests.support.raft.stepped_replica import MemoryStore, SteppedReplica


class TranscriptReplica:
    """One replica's disk and its process, which is None while the replica is down."""

    def __init__(self, name: str) -> None:
        self.store_id = store_of(name)
        self.may_bootstrap = True
        self.disk = MemoryStore()
        self.snapshots: dict[SnapshotId, Snapshot] = {}
        self.received_bytes: dict[SnapshotId, int] = {}
        self.process: SteppedReplica | None = None

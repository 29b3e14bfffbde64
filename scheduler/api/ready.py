from __future__ import annotations

from typing import Any

from cluster.http import Call
from raft.status import ConsistencyStatus
from scheduler.api.services import Services
from scheduler.errors import NotReady
from scheduler.roster import ReplicaStatus


class ReadyHandler:
    """Handler for `/readyz`.

    A replica is ready if it knows a leader and has applied every entry that it knows to be committed. A partitioned
    replica passes `/healthz` but is not ready.
    """

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> dict[str, Any]:
        """Return the leader and the applied index, or raise NotReady."""
        row = self._services.roster.own()
        if reason := not_ready_reason(row):
            raise NotReady(reason, hint="retry later; `skerry status` shows the cluster's health")
        return {"v": 1, "ready": True, "id": row.id, "leader": row.leader, "applied_index": row.applied_index}


def not_ready_reason(row: ReplicaStatus) -> str:
    """Return why a replica is not ready, or "" if it is."""
    if row.leader is None:
        return f"{row.id} knows no leader"
    if row.consistency == ConsistencyStatus.DIVERGED:
        return f"the state of {row.id} diverged and is being restored from a snapshot"
    if row.commit_index == 0:
        return f"{row.id} has applied nothing yet"
    if row.applied_index < row.commit_index:
        return f"{row.id} has applied {row.applied_index} of {row.commit_index} committed entries"
    return ""

"""Cluster health and replica readiness endpoints. Both respond without a quorum.

The cluster is ``unavailable`` if it cannot commit writes, ``degraded`` if it can but has alerts, else ``healthy``. A
quarantined job raises a warning, which does not degrade the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from msgspec import Struct, to_builtins

from cluster.http.server import Call
from raft.node.telemetry import LEARNER, ConsistencyStatus
from scheduler.api.nodes import with_sessions
from scheduler.api.services import Services, encode_in_chunks, session_holders
from scheduler.errors import NotReady
from scheduler.explain.placement import quarantine_reason
from scheduler.model.types import DISK_PRESSURE
from scheduler.replication.health import UNREACHABLE, QuorumHealth, ReplicaStatus, quorum_health
from scheduler.state import FSM

NAMES_PER_ALERT_MAX = 5


class StatusQuery(Struct, frozen=True):
    """Query parameters of `/v1/status`."""

    digest: bool = True
    """Hash each replica's state. Clients that poll can turn this off."""


class StatusHandler:
    """Handlers for `/v1/status` and `/readyz`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> dict[str, Any]:
        """Report health, replicas and nodes within a second. Nodes come from this replica's applied state."""
        rows = await self._services.replica_statuses(digest=call.query.digest)
        found = quorum_health(rows)
        affected: dict[str, list[str]] = {}
        provisional = {node: row.id for row in rows for node in row.provisional_sessions}

        def checked(node: dict[str, Any]) -> dict[str, Any]:
            if node["id"] in provisional:
                node["provisional_session"] = provisional[node["id"]]
            for problem in node_problems(node):
                affected.setdefault(problem, []).append(node["id"])
            return node

        nodes = await encode_in_chunks(map(checked, with_sessions(self._services.state.nodes(), session_holders(rows))))
        alerts = [
            *replica_alerts(rows, found),
            *(alert("node", names, problem) for problem, names in affected.items()),
        ]
        if suspects := self._services.state.suspect_nodes():
            alerts.append(alert("node", suspects, "ranked down for placement: jobs that work elsewhere fail there"))
        health = "unavailable" if not found.available else "degraded" if alerts else "healthy"
        tolerance = f"survives {found.survives} more replica {'failure' if found.survives == 1 else 'failures'}"
        return {
            "v": 1,
            "summary": f"{health}; {found.why or tolerance}",
            "health": health,
            "healthy": health == "healthy",
            "available": found.available,
            "survives": found.survives,
            "why": found.why,
            "leader": found.leader,
            "term": found.term,
            "time_ms": self._services.wall_ms(),
            "answered_by": self._services.node,
            "shard_owners": self._services.state.store.shards.owners,
            "alerts": alerts,
            "warnings": [
                *(line for row in rows for line in row.warning.splitlines()),
                *route_warnings(rows),
                *_quarantine_warnings(self._services.state),
            ],
            "replicas": [_row(row) for row in rows],
            "nodes": nodes,
        }

    async def ready(self, call: Call) -> dict[str, Any]:
        """Return the leader and the applied index, or raise NotReady.

        A replica is ready if it knows a leader and has applied every entry that it knows to be committed. A partitioned
        replica passes `/healthz` but is not ready.
        """
        row = self._services.health.own()
        if reason := not_ready_reason(row):
            raise NotReady(reason, hint="retry later; `skerry status` shows the cluster's health")
        return {"v": 1, "ready": True, "id": row.id, "leader": row.leader, "applied_index": row.applied_index}


def alert(noun: str, names: Sequence[str], problem: str) -> str:
    """Format one alert of bounded length, such as ``nodes a1, a2: disconnected``."""
    more = f" and {len(names) - NAMES_PER_ALERT_MAX} more" if len(names) > NAMES_PER_ALERT_MAX else ""
    return f"{noun}{'s' * (len(names) > 1)} {', '.join(names[:NAMES_PER_ALERT_MAX])}{more}: {problem}"


def node_problems(node: dict[str, Any]) -> Iterator[str]:
    """Yield the problems of one node, given its API document. Nodes with the same problem share an alert."""
    if replica := node.get("provisional_session"):
        yield f"connected provisionally to {replica}, which places only available jobs"
    elif node["state"] == "lost":
        yield "lost (if gone for good, use `skerry node rm`)"
    elif not node["connected"]:
        yield "disconnected"
    elif f"{DISK_PRESSURE}:NoSchedule" in node["taints"]:
        yield "disk pressure, not accepting new allocations"


def replica_alerts(rows: Sequence[ReplicaStatus], quorum: QuorumHealth) -> Iterator[str]:
    """Yield an alert for each impaired replica, then the alerts that the replicas raised themselves."""
    voters = {voter for row in rows if row.id == quorum.leader for half in row.voter_sets for voter in half}
    for row in rows:
        if row.role == UNREACHABLE:
            yield f"replica {row.id}: unreachable"
        elif row.consistency == ConsistencyStatus.DIVERGED:
            yield f"replica {row.id}: diverged, restoring its state from a snapshot"
        elif row.role == LEARNER and row.id in voters:
            yield f"replica {row.id}: catching up, cannot vote yet"
        elif quorum.available and (row.leader, row.term) != (quorum.leader, quorum.term):
            yield f"replica {row.id}: not following the leader {quorum.leader}"
    yield from dict.fromkeys(line for row in rows for line in row.alert.splitlines())


def route_warnings(rows: Sequence[ReplicaStatus]) -> Iterator[str]:
    """Yield warnings about broken links that relaying hides, and about replicas with different topologies."""
    relayed = [(row.id, route) for row in rows for route in row.routes if route.via and not route.direct]
    if pairs := sorted({"~".join(sorted((source, route.to))) for source, route in relayed}):
        yield alert("link", pairs, "down, traffic is relayed")
    if len({row.topology for row in rows if row.topology}) > 1:
        settings = ", ".join(f"{row.id} {row.topology}" for row in rows if row.topology)
        yield f"links.topology differs between replicas: {settings}"


def _quarantine_warnings(state: FSM) -> list[str]:
    jobs = state.store.jobs
    named = islice(jobs.quarantined.items(), NAMES_PER_ALERT_MAX)
    warnings = [quarantine_reason(jobs.by_number[number]) for number, _ in named]
    if more := len(jobs.quarantined) - len(warnings):
        warnings.append(f"{more} more quarantined; see `skerry job ls --state quarantined`")
    return warnings


def _row(row: ReplicaStatus) -> dict[str, Any]:
    return {
        "id": row.id,
        "role": row.role,
        "term": row.term,
        "leader": row.leader,
        "commit_index": row.commit_index,
        "applied_index": row.applied_index,
        "digest": row.digest,
        "state": row.consistency,
        "election_timeout_ms": row.election_timeout_ms,
        "program": row.version,
        "topology": row.topology,
        "routes": to_builtins(row.routes),
        "clock_error_us": row.clock_error_us,
    }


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

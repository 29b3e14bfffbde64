"""Cluster health and replica readiness endpoints. Both respond without a quorum.

The cluster is ``unavailable`` if it cannot commit writes, ``degraded`` if it can but has alerts, else ``healthy``. A
quarantined job or an unknown volume raises a warning, which does not degrade the cluster. Neither do failing jobs.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from cluster.http.server import Call
from cluster.identity.tls import CA_KEY
from raft.node.telemetry import LEARNER, ConsistencyStatus
from scheduler.api.common import Limit, ListQuery, Services, read_page, session_holders
from scheduler.api.endpoints.failing_jobs import survey_jobs
from scheduler.api.endpoints.nodes import node_cost, node_summary
from scheduler.api.security.access import sees_values
from scheduler.errors import NotReady
from scheduler.explain.placement import quarantine_reason
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import Health, NodeCounts, ReadinessResponse, ReplicaSummary, StatusResponse
from scheduler.model.types import DISK_PRESSURE, NodeState, TaintEffect
from scheduler.replication.condition import Duty
from scheduler.replication.health import UNREACHABLE, QuorumHealth, ReplicaStatus, disconnected_pairs, quorum_health
from scheduler.state import ClusterState
from scheduler.state.tables.nodes import Registration

NAMES_PER_ALERT_MAX = 5
SURVEY_CHUNK = 2000
"""Nodes to check before yielding to the event loop."""


class StatusQuery(ListQuery, frozen=True):
    """Query parameters of `/v1/status`. Only its ``nodes`` are paginated, and it is always a stale read."""

    limit: Limit = 100
    digest: bool = True
    """Hash each replica's state. Clients that poll can turn this off. The scope `read` gets no digests."""


class StatusHandler:
    """Handlers for `/v1/status` and `/readyz`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> StatusResponse:
        """Report health, replicas and a page of nodes within a second. Alerts and ``node_counts`` cover all nodes.

        Nodes and jobs come from this replica's applied state.
        """
        rows = await self._services.replica_statuses(digest=call.query.digest and sees_values(call.caller))
        quorum = quorum_health(rows)
        state, sessions = self._services.state, session_holders(rows)
        provisional = {node: row.id for row in rows for node in row.provisional_sessions}

        def describe(name: str) -> NodeSummary | None:
            node = node_summary(state, name, sessions)
            return replace(node, provisional_session=provisional[name]) if node and name in provisional else node

        page = await read_page(call.query, "nodes", state.store.nodes.slot_of, describe, partial(node_cost, state))
        counts, affected = await survey_nodes(state, sessions, provisional)
        jobs = await survey_jobs(state, self._services.wall_ms())
        alerts = [
            *replica_alerts(rows, quorum),
            *signing_alerts(rows),
            *(alert("node", names, problem) for problem, names in affected.items()),
        ]
        if suspects := self._services.state.suspect_nodes():
            alerts.append(alert("node", suspects, "ranked down for placement: jobs that work elsewhere fail there"))
        if missing := sorted(state.store.volumes.missing):
            alerts.append(alert("volume", missing, "files are missing (restore them, or use `skerry volume rm`)"))
        health: Health = "unavailable" if not quorum.available else "degraded" if alerts else "healthy"
        tolerance = f"survives {quorum.survives} more replica {'failure' if quorum.survives == 1 else 'failures'}"
        return StatusResponse(
            summary=f"{health}; {quorum.why or tolerance}",
            health=health,
            healthy=health == "healthy",
            available=quorum.available,
            survives=quorum.survives,
            why=quorum.why,
            leader=quorum.leader,
            term=quorum.term,
            time_ms=self._services.wall_ms(),
            answered_by=self._services.node,
            shard_owners=self._services.state.store.shards.owners,
            network=state.store.nodes.subnets.network,
            alerts=alerts,
            warnings=[
                *(line for row in rows for line in row.warning.splitlines()),
                *route_warnings(rows),
                *_quarantine_warnings(self._services.state),
                *_unknown_volume_warnings(state),
            ],
            replicas=[_row(row) for row in rows],
            jobs=jobs,
            node_counts=counts,
            nodes=page.items,
            next_token=page.next_token,
        )

    async def ready(self, call: Call) -> ReadinessResponse:
        """Return the leader and the applied index, or raise NotReady.

        A replica is ready if it reaches a leader and makes progress. One that is partitioned, or whose disk hangs,
        passes `/healthz` but is not ready. Ready means that it serves reads: writes may be halted, as after a revert.
        """
        row = self._services.health.own()
        if reason := not_ready_reason(row):
            raise NotReady(reason, hint="retry later; `skerry status` shows the cluster's health")
        return ReadinessResponse(ready=True, id=row.id, leader=row.leader, applied_index=row.applied_index)


def alert(noun: str, names: Sequence[str], problem: str) -> str:
    """Format one alert of bounded length, such as ``nodes a1, a2: disconnected``."""
    more = f" and {len(names) - NAMES_PER_ALERT_MAX} more" if len(names) > NAMES_PER_ALERT_MAX else ""
    return f"{noun}{'s' * (len(names) > 1)} {', '.join(names[:NAMES_PER_ALERT_MAX])}{more}: {problem}"


async def survey_nodes(
    state: ClusterState, connected: Container[str], provisional: Mapping[str, str]
) -> tuple[NodeCounts, dict[str, list[str]]]:
    """Count the nodes by state, and return the sorted nodes that have each problem."""
    counts = Counter[str]()
    nodes, affected = state.store.nodes, dict[str, list[str]]()
    for name in sorted(nodes.slot_of):
        if (slot := nodes.slot_of.get(name)) is None:
            continue
        word, problem = _condition(nodes.entries[slot], name in connected, provisional.get(name))
        counts[word] += 1
        counts["total"] += 1
        counts["connected"] += name in connected
        counts["allocations"] += len(nodes.rows[slot])
        if problem:
            affected.setdefault(problem, []).append(name)
        if counts["total"] % SURVEY_CHUNK == 0:
            await asyncio.sleep(0)
    return NodeCounts(**counts), affected


def _condition(node: Registration, is_connected: bool, provisional: str | None) -> tuple[str, str]:
    """Return the state in which a node is counted, and its problem or "". Nodes with one problem share an alert."""
    if provisional:
        return "provisional", f"connected provisionally to {provisional}, which places only available jobs"
    if node.lost_index:
        return "lost", "lost (if gone for good, use `skerry node rm`)"
    if not is_connected:
        return "disconnected", "disconnected"
    word = "unhealthy" if node.failing_check and node.state is NodeState.READY else node.state
    for taint in node.all_taints():
        if taint.key == DISK_PRESSURE and taint.effect is TaintEffect.NO_SCHEDULE:
            return word, "disk pressure, not accepting new allocations"
    if node.failing_check:
        return word, f"unhealthy ({node.failing_check} check fails), not accepting new allocations"
    return word, ""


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
        elif quorum.available and not row.reaches_leader:
            yield f"replica {row.id}: cannot reach the leader {quorum.leader}"
        elif row.can_append and (lag := row.condition.obstacle(Duty.OWN_SHARD)):  # it reports a bad disk itself
            yield f"replica {row.id}: {lag.removeprefix('is ')}"
    yield from dict.fromkeys(line for row in rows for line in row.alert.splitlines())


def signing_alerts(rows: Sequence[ReplicaStatus]) -> Iterator[str]:
    """Yield an alert if no replica that responds has the CA's key. Each replica reports an expired CA itself.

    A replica that joins later does not get the key, so replacing the first replicas loses it. Nothing else shows that
    until a machine enrols or a certificate is due for renewal.
    """
    responding = [row for row in rows if row.role != UNREACHABLE]
    if responding and all(row.lacks_ca_key for row in responding):
        subject = "no replica" if len(responding) == len(rows) else "no reachable replica"
        yield (
            f"{subject} can sign certificates, so machines cannot enrol or renew "
            f"(copy {CA_KEY} into a replica's security.tls_dir and restart it)"
        )


def route_warnings(rows: Sequence[ReplicaStatus]) -> Iterator[str]:
    """Yield warnings about broken links between running replicas, and about replicas with different topologies."""
    relayed = [(row.id, route) for row in rows for route in row.routes if route.via and not route.direct]
    if pairs := sorted({"~".join(sorted((source, route.to))) for source, route in relayed}):
        yield alert("link", pairs, "down, traffic is relayed")
    if disconnected := disconnected_pairs(rows):
        yield alert("link", ["~".join(pair) for pair in disconnected], "down")
    if len({row.topology for row in rows if row.topology}) > 1:
        settings = ", ".join(f"{row.id} {row.topology}" for row in rows if row.topology)
        yield f"links.topology differs between replicas: {settings}"


def _quarantine_warnings(state: ClusterState) -> list[str]:
    jobs = state.store.jobs
    named = islice(jobs.quarantined.items(), NAMES_PER_ALERT_MAX)
    warnings = [quarantine_reason(jobs.by_number[number]) for number, _ in named]
    if more := len(jobs.quarantined) - len(warnings):
        warnings.append(f"{more} more quarantined; see `skerry job ls --state quarantined`")
    return warnings


def _unknown_volume_warnings(state: ClusterState) -> list[str]:
    names = sorted(state.store.volumes.unknown.number_of)
    return [alert("volume", names, "unknown to the cluster (use `skerry volume adopt` or `rm`)")] if names else []


def _row(row: ReplicaStatus) -> ReplicaSummary:
    is_lagging = row.consistency == ConsistencyStatus.OK and not row.condition.permits(Duty.OWN_SHARD)
    return ReplicaSummary(
        id=row.id,
        role=row.role,
        term=row.term,
        leader=row.leader,
        commit_index=row.commit_index,
        applied_index=row.applied_index,
        digest=row.digest,
        state="lagging" if is_lagging else row.consistency,
        election_timeout_ms=row.election_timeout_ms,
        program=row.version,
        topology=row.topology,
        routes=row.routes,
        clock_error_us=row.clock_error_us,
    )


def not_ready_reason(row: ReplicaStatus) -> str:
    """Return why a replica is not ready, or "" if it is."""
    obstacle = row.condition.obstacle(Duty.BE_READY)
    return obstacle and f"{row.id} {obstacle}"

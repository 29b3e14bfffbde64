"""A replica's report on itself, with the alerts and warnings that `skerry status` shows."""

from __future__ import annotations

from cluster.identity.enrolment import Renewer
from raft.node.telemetry import DriverStatus, describe_slow_disks
from raft.transport.framing import OTHER_RULES_HINT
from scheduler.replication.condition import ReplicaCondition
from scheduler.replication.consistency import StateDigester
from scheduler.replication.health import STATUS_RPC, ClusterHealth, ReplicaStatus
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.leases import Leases
from scheduler.server.parts.replication import ReplicationLayer
from scheduler.server.parts.sessions import AgentSessions


class StatusReporter:
    """Collect this replica's status from its parts.

    Attributes:
        cluster_health: Gathers the status of every replica.
        fork_health: Gathers the status for requests that the fork handles. It asks no other replica.
    """

    def __init__(
        self,
        context: ReplicaContext,
        replication: ReplicationLayer,
        leases: Leases,
        sessions: AgentSessions,
        renewer: Renewer | None,
    ) -> None:
        self._context = context
        self._replication = replication
        self._node_leases = leases.nodes
        self._sessions = sessions
        self._renewer = renewer
        self._is_repaired = False
        self.cluster_health = ClusterHealth(
            node=context.node,
            members=replication.roster.ids,
            own=self._status,
            digest=StateDigester(context.state).digest,
            peers=replication.links,
            linked=replication.links.linked_peers,
            with_sessions=sessions.regular.add_to_status,
            slack_s=replication.slack_s,
        )
        self.fork_health = ClusterHealth(
            node=context.node,
            members=lambda: [context.node],
            own=self._status,
            digest=StateDigester(sessions.fork_service.state).digest,
            peers=replication.links,
            linked=replication.links.linked_peers,
            with_sessions=sessions.provisional.add_to_status,
        )
        replication.replicas.add_handler(STATUS_RPC, self.cluster_health.serve, is_frequent=True)

    def _status(self) -> ReplicaStatus:
        context, replication, sessions = self._context, self._replication, self._sessions
        status, condition = replication.driver.status(), replication.condition()
        # Until a leader has brought this replica up to date, what it lost may be missing from the cluster.
        self._is_repaired = self._is_repaired or (
            status.leader is not None and status.applied_index > context.last_index_at_start
        )
        warnings = (
            describe_slow_disks(replication.driver.core.slow_disks),
            context.log_damage if self._is_repaired else "",
            context.credentials.ca_warning if context.credentials else "",
        )
        alerts = (
            "" if self._is_repaired else context.log_damage,
            replication.revert_guard.alert,
            _version_alert(context.node, replication.links.peers_with_other_rules()),
            replication.upgrade.alert,
            sessions.consistency_guard.alert,
            self._node_leases.alert,
            *self._node_leases.duplicate_alerts(),
            _disk_alert(context.node, condition),
            sessions.fork_service.alert,
            context.commit_clock.alert or self._skew_alert(),
            context.audit_log.alert,
            self._renewer.alert if self._renewer else "",
        )
        return ReplicaStatus(
            id=status.id,
            role=status.role,
            term=status.term,
            leader=status.leader,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            alert="\n".join(alert for alert in alerts if alert),
            voter_sets=_voter_sets(status),
            consistency=condition.consistency,
            election_timeout_ms=status.election_timeout_ms,
            version=context.host.version,
            warning="\n".join(warning for warning in warnings if warning),
            is_reverted=condition.is_reverted,
            is_upgrading=condition.is_upgrading,
            topology=context.config.links.topology,
            routes=replication.links.routes(),
            clock_error_us=context.commit_clock.error_us,
            redirected=sessions.redirector.reconnecting(),
            provisional_sessions=tuple(sessions.provisional.by_node()),
            can_append=condition.can_append,
            lag=condition.lag,
            reaches_leader=condition.reaches_leader,
            lacks_ca_key=context.credentials is not None and context.credentials.authority is None,
        )

    def _skew_alert(self) -> str:
        problem = self._context.wall_clock.problem
        return problem and f"the clock of replica {self._context.node} {problem}; it uses their time"


def _version_alert(node: str, peers: list[str]) -> str:
    if not peers:
        return ""
    return f"replica {node} runs another version of Skerry than {', '.join(peers)}; {OTHER_RULES_HINT}"


def _disk_alert(node: str, condition: ReplicaCondition) -> str:
    disk = f"the disk of replica {node}"
    if condition.can_append:
        return f"{disk} is full" if condition.is_disk_full else ""
    return f"{disk} {'is full' if condition.is_disk_full else 'hangs'}, and it cannot append to its log"


def _voter_sets(status: DriverStatus) -> tuple[tuple[str, ...], ...]:
    if status.outgoing:  # joint consensus
        return status.voters, status.outgoing
    return (status.voters,) if status.voters else ()

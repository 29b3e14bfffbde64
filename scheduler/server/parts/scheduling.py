"""The scheduling worker of one replica, and the controllers that run while it leads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from scheduler.controllers.clock import ClockController
from scheduler.controllers.deployment import DeploymentController
from scheduler.controllers.eviction import EvictionController
from scheduler.controllers.gc import GcController
from scheduler.controllers.leader import Controller
from scheduler.controllers.migration import MigrationController
from scheduler.controllers.periodic import PeriodicController
from scheduler.controllers.reservation import ReservationController
from scheduler.controllers.shards import ShardController
from scheduler.controllers.waits import WaitTracer
from scheduler.controllers.worker import SchedulingService
from scheduler.leases.renewals import Grant, Renewal
from scheduler.replication.condition import Duty
from scheduler.replication.presence import PRESENCE_RPC, RELAY_RPC, NodePresence
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.leases import Leases
from scheduler.server.parts.replication import ReplicationLayer


class Scheduling:
    """The components that decide where and when allocations run.

    Args:
        connected: Returns the nodes that have a session with this replica.
    """

    def __init__(
        self,
        context: ReplicaContext,
        replication: ReplicationLayer,
        leases: Leases,
        *,
        connected: Callable[[], Iterable[str]],
    ) -> None:
        self._context = context
        self._lease_ends_s: dict[str, float] = {}
        """When the last lease ends that each node was granted through this replica."""
        self._presence: NodePresence = NodePresence(
            node=context.node,
            peers=replication.links,
            others=replication.replicas.others,
            linked=replication.links.linked_peers,
            connected=lambda: self._with_lasting_lease(connected()),
            registered=lambda: context.state.store.nodes.slot_of,
            now_s=context.now_s,
            on_change=lambda: self.worker.wake(),
            slack_s=replication.slack_s,
            lease_s=context.config.lease.duration_ms / 1000,
            age_s=self._node_age_s,
        )
        leases.node_renewals.on_answered.append(self._note_leases)
        replication.replicas.add_handler(PRESENCE_RPC, self._presence.serve, is_frequent=True)
        replication.replicas.add_handler(RELAY_RPC, self._presence.serve_relay, is_frequent=True)
        self.worker: SchedulingService = SchedulingService(
            node=context.node,
            consensus=replication.driver,
            proposer=replication.proposals,
            state=context.state,
            presence=self._presence,
            now_s=context.now_s,
            wall_ms=context.wall_ms,
            log=context.log,
            waits=WaitTracer(context.state, context.tracer, context.wall_ms),
        )
        self.shard_controller = ShardController(
            node=context.node,
            consensus=replication.driver,
            state=context.state,
            members=replication.roster.ids,
            following=replication.replicating_peers,
            on_live=self.worker.set_live_replicas,
            now_s=context.now_s,
            wall_ms=context.wall_ms,
            log=context.log,
            shard_owners_max=context.config.cluster.shard_owners_max,
            makes_progress=lambda: replication.condition().permits(Duty.OWN_SHARD),
        )
        shared: dict[str, Any] = {
            "consensus": replication.driver,
            "state": context.state,
            "wall_ms": context.wall_ms,
            "log": context.log,
        }
        blindness = replication.blindness
        self.controllers: list[Controller] = [
            ClockController(blindness=blindness, **shared),
            GcController(kept_ms=1000 * context.config.retention.finished_jobs_s, **shared),
            MigrationController(
                absent=self.worker.absent,
                is_outage=blindness.is_outage,
                is_blind=blindness.has_unrecorded_time,
                **shared,
            ),
            DeploymentController(silent_ms=leases.nodes.silent_ms, is_blind=blindness.is_outage, **shared),
            PeriodicController(**shared),
            EvictionController(**shared),
            ReservationController(
                delay_ms=1000 * context.config.cluster.reservation_delay_s, is_blind=blindness.is_outage, **shared
            ),
        ]

    def _note_leases(self, renewals: Sequence[Renewal], grants: Sequence[Grant]) -> None:
        now_s = self._context.now_s()
        for renewal, grant in zip(renewals, grants, strict=True):
            if not grant.code:
                self._lease_ends_s[renewal.node] = now_s + grant.lease_ms / 1000
                self._presence.note_renewed(renewal.node)

    def _with_lasting_lease(self, connected: Iterable[str]) -> list[str]:
        """Return the nodes that may be listed as present. A session can stay open long after its node went silent."""
        ends_s = self._lease_ends_s
        self._lease_ends_s = {node: ends_s[node] for node in connected if node in ends_s}
        needed_s = self._context.now_s() + self._presence.lease_left_s_min
        return [node for node, end_s in self._lease_ends_s.items() if end_s > needed_s]

    def _node_age_s(self, node: str) -> float:
        nodes = self._context.state.store.nodes
        return max(0, self._context.wall_ms() - nodes.entries[nodes.slot_of[node]].created_ms) / 1000

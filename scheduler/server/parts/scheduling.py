"""The scheduling worker of one replica, and the controllers that run while it leads."""

from __future__ import annotations

from collections.abc import Callable, Iterable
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
from scheduler.controllers.worker import SchedulingService
from scheduler.replication.presence import PRESENCE_RPC, NodePresence
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.replication import ReplicationLayer


class Scheduling:
    """The components that decide where and when allocations run.

    Args:
        connected: Returns the nodes that have a session with this replica.
    """

    def __init__(
        self, context: ReplicaContext, replication: ReplicationLayer, *, connected: Callable[[], Iterable[str]]
    ) -> None:
        presence = NodePresence(
            node=context.node,
            peers=replication.links,
            linked=replication.links.linked_peers,
            connected=connected,
            registered=lambda: context.state.store.nodes.slot_of,
            now_s=context.now_s,
            on_change=lambda: self.worker.wake(),
            slack_s=replication.slack_s,
        )
        replication.replicas.add_handler(PRESENCE_RPC, presence.serve, is_frequent=True)
        self.worker: SchedulingService = SchedulingService(
            node=context.node,
            consensus=replication.driver,
            proposer=replication.proposals,
            state=context.state,
            presence=presence,
            now_s=context.now_s,
            wall_ms=context.wall_ms,
            log=context.log,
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
            makes_progress=lambda: replication.driver.core.makes_progress,
        )
        shared: dict[str, Any] = {
            "consensus": replication.driver,
            "state": context.state,
            "wall_ms": context.wall_ms,
            "log": context.log,
        }
        self.controllers: list[Controller] = [
            ClockController(**shared),
            GcController(kept_ms=1000 * context.config.retention.finished_jobs_s, **shared),
            MigrationController(absent=self.worker.absent, **shared),
            DeploymentController(**shared),
            PeriodicController(**shared),
            EvictionController(**shared),
            ReservationController(delay_ms=1000 * context.config.cluster.reservation_delay_s, **shared),
        ]

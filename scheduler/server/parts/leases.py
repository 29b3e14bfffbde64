"""The leases of nodes and of client sessions on one replica."""

from __future__ import annotations

from typing import Any

from cluster.config.settings import Config
from scheduler.leases.clients import ClientLeaseManager
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.leases.renewals import RENEW, RENEW_CLIENTS, RenewalForwarder
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.replication import ReplicationLayer


def lease_timing(config: Config) -> LeaseTiming:
    """Build the lease timing from the configuration."""
    lease = config.lease
    allowance_ms = lease.reconnect_allowance_ms or lease.duration_ms * 3 // 2
    return LeaseTiming(
        lease_ns=lease.duration_ms * MS_NS,
        reconnect_ns=allowance_ms * MS_NS,
        drift_ppm=lease.drift_ppm,
        fence_margin_ns=lease.fence_margin_ms * MS_NS,
        renewals_per_s=lease.renewals_per_s,
        lease_ns_max=lease.duration_max_ms * MS_NS,
    )


class Leases:
    """The lease managers, which run on the leader, and the forwarders that send renewals to them."""

    def __init__(self, context: ReplicaContext, replication: ReplicationLayer) -> None:
        shared: dict[str, Any] = {
            "node": context.node,
            "consensus": replication.driver,
            "term": lambda: replication.driver.core.term,
            "state": context.state,
            "timing": lease_timing(context.config),
            "log": context.log,
            "now_ns": context.host.clock.now_ns,
            "wall_ms": context.wall_ms,
            "detect_stall": replication.blindness.poll,
        }
        self.nodes = NodeLeaseManager(
            trace=context.tracer,
            unapplied=lambda: replication.driver.core.commit_index - context.state.index,
            on_granted=replication.blindness.renewed,
            **shared,
        )
        self.clients = ClientLeaseManager(**shared)
        replication.blindness.on_stall += [self.nodes.excuse, self.clients.excuse]
        self.node_renewals = RenewalForwarder(
            node=context.node,
            leader=replication.leader,
            peers=replication.links,
            manager=self.nodes,
            slack_s=replication.slack_s,
            lease_bound_ms=lambda: context.state.store.nodes.lease_bound_ms,
        )
        self.client_renewals = RenewalForwarder(
            node=context.node,
            leader=replication.leader,
            peers=replication.links,
            manager=self.clients,
            method=RENEW_CLIENTS,
            slack_s=replication.slack_s,
        )
        replication.replicas.add_handler(RENEW, self.node_renewals.serve, is_frequent=True)
        replication.replicas.add_handler(RENEW_CLIENTS, self.client_renewals.serve, is_frequent=True)

"""Raft on one replica: the links to its peers, the driver, and the means to send proposals and RPCs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf

from cluster.config.settings import Config
from cluster.errors import SkerryError
from cluster.http.tenants import Tenants
from raft.core.events import Role
from raft.core.lag import LAG_NS
from raft.core.state import CoreConfig
from raft.messages import Message, Space
from raft.node.driver import Driver
from raft.transport.transport import LinkIdentity, PeerTransport
from scheduler.leases.table import MS_NS
from scheduler.model.commands import Command
from scheduler.replication.admission import Admission
from scheduler.replication.blindness import BlindnessDetector
from scheduler.replication.condition import Duty, ReplicaCondition
from scheduler.replication.distant_leader import ASK_TIMEOUT_S, quorum_round_trip_s, replace_distant_leader
from scheduler.replication.events import EventBroker
from scheduler.replication.idle_snapshots import IdleSnapshots
from scheduler.replication.proposals import PROPOSE, Proposals
from scheduler.replication.read_probe import ReadProbe
from scheduler.replication.reverts import RevertGuard
from scheduler.replication.revocations import UnappliedRevocations
from scheduler.replication.rpc import Replicas
from scheduler.replication.state_machine import RaftStateMachine
from scheduler.replication.upgrade.proposer import UpgradeProposer
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.roster import Roster
from scheduler.state.results import decode_result, encode_result

TRANSFER_S = 1.0
LINK_HEALTHY_NS = 1_500_000_000
"""A peer link counts as healthy only if it was verified within this time."""
SLACK_ROUND_TRIPS = 3
"""A forwarded request takes one round trip to the leader and one to a quorum, and may queue for a third."""
LINKS_REQUESTS_MIN = 1024
"""Lower bound of the limit on concurrent forwarded requests."""


def core_config(config: Config, store_id: str, *, bootstrap: bool = True) -> CoreConfig:
    """Build the Raft configuration. `bootstrap` says whether this store may help to bootstrap a new cluster."""
    raft = config.raft
    return CoreConfig(
        id=config.replica.id,
        store_id=store_id,
        may_bootstrap=bootstrap,
        peers=tuple(sorted(config.replica.peers)),
        observers=config.replica.observers,
        election_timeout_ns=raft.election_timeout_ms * 1_000_000,
        election_timeout_ns_max=raft.election_timeout_max_ms * 1_000_000,
        max_inflight_messages=raft.max_inflight_messages,
        max_inflight_bytes=raft.max_inflight_bytes,
        max_message_bytes=raft.max_message_bytes,
        uncommitted_bytes_max=raft.uncommitted_bytes_max,
        log_entries_max=raft.log_entries_max,
        log_bytes_max=raft.log_bytes_max,
        snapshot_log_bytes=raft.snapshot_log_bytes,
        snapshot_entries=raft.snapshot_entries,
        snapshot_chunk_bytes=raft.snapshot_chunk_bytes,
        snapshot_bytes_per_s=raft.snapshot_bytes_per_s,
        snapshot_catchup_entries=raft.snapshot_catchup_entries,
        digest_every=raft.digest_every,
        lease_ns=raft.read_lease_ms * 1_000_000,
        lease_drift_ppm=config.lease.drift_ppm,
    )


class ReplicationLayer:
    """Keep the local state in step with the other replicas.

    Args:
        check_command: Returns a command as it is proposed to Raft. It raises an error to refuse the command.
        on_link_rejected: Called with (peer, code) when a peer rejects this replica's handshake.

    Attributes:
        replicas: The table of RPCs. Every part registers the methods that it serves here.
    """

    def __init__(
        self,
        context: ReplicaContext,
        *,
        check_command: Callable[[Command], Command],
        on_link_rejected: Callable[[str, str], None],
    ) -> None:
        config = context.config
        self._context = context
        self.roster: Roster = Roster(context.node, config.replica.peers, lambda: self.driver.core)
        self.event_broker = EventBroker(changes_max=config.retention.events)
        self.tenants = Tenants(context.host.clock.now_ns, config.http.tenant_time_percent)
        self.machine = RaftStateMachine(
            context.state,
            observer=context.tracer,
            event_broker=self.event_broker,
            log=context.log,
            now_ns=context.host.clock.now_ns,
            charge=self.tenants.charge,
            is_tracing=context.tracer.enabled,
        )
        self.blindness: BlindnessDetector = BlindnessDetector(
            state=context.state,
            leading_term=lambda: self.driver.core.term if self.driver.core.role is Role.LEADER else 0,
            lease_ms=config.lease.duration_ms,
            now_s=context.now_s,
            wall_ms=context.wall_ms,
        )
        self.links: PeerTransport = self._create_links(on_link_rejected)
        self.driver: Driver = self._create_driver(check_command)
        entries = context.log_store.recovered.entries
        self.revocations = UnappliedRevocations(context.state, entries, lambda: self.driver.core.log)
        self.replicas = Replicas(
            node=context.node,
            others=self.roster.peer_ids,
            leader=self.leader,
            peers=self.links,
            trace_by_sampling=self.links.trace_by_sampling,
        )
        self.proposals = Proposals(
            node=context.node,
            consensus=self.driver,
            term=lambda: self.driver.core.term,
            peers=self.links,
            encode_result=encode_result,
            decode_result=decode_result,
            commit_wait=context.commit_clock.wait_past,
            slack_s=self.slack_s,
            on_forward=lambda id, leader: context.tracer.emit("proposal", do="forward", id=id, to=leader),
        )
        self.replicas.add_handler(PROPOSE, self.proposals.serve)
        self.read_probe = ReadProbe(self._leader_round_trip_s, self.proposals.barrier)
        self._round_trips = self.replicas.add_rpc(
            "quorum-round-trip", None, float, self._serve_quorum_round_trip_s, timeout_s=ASK_TIMEOUT_S
        )
        self.revert_guard = RevertGuard(
            driver=self.driver,
            state=context.state,
            replicas=self.replicas,
            proposer=self.proposals,
            # Node tokens are signed with the link token already, so it reveals nothing new. With TLS there is none.
            secret=config.security.link_token or config.security.api_token,
            cluster_name=config.cluster.name,
            now_s=context.now_s,
            trace=context.tracer,
            log=context.log,
        )
        self.upgrade = UpgradeProposer(driver=self.driver, machine=self.machine, trace=context.tracer, log=context.log)
        self.idle_snapshots = IdleSnapshots(self.driver, self.machine)
        self.machine.on_applied += [self.revert_guard.applied, self.upgrade.applied, self.idle_snapshots.applied]
        self.driver.on_members.append(self._members_changed)
        self._members_changed()

    def _create_links(self, on_rejected: Callable[[str, str], None]) -> PeerTransport:
        context, config, host = self._context, self._context.config, self._context.host
        return PeerTransport(
            identity=LinkIdentity(
                node=context.node,
                store_id=context.log_store.store_id,
                cluster_name=config.cluster.name,
                cluster_id=self.roster.cluster_id,
                generation=self.roster.generation,
                retired=self.roster.retired_stores,
                members=lambda: tuple(self.roster.joined()),
                address=config.replica.peers[context.node],
            ),
            peers=dict(config.replica.peers),
            gate=context.gate,
            tracer=context.tracer,
            clock=host.clock,
            rng=host.rng,
            deliver=self._deliver,
            serve=self._serve,
            network=host.network,
            on_peer_down=lambda peer, is_refused: self.driver.peer_down(peer, is_refused),
            requests_max=max(config.links.requests_max, LINKS_REQUESTS_MIN),
            ping_ns=config.links.ping_ms * MS_NS,
            on_rejected=on_rejected,
            topology=config.links.topology,
            wall_clock=context.wall_clock,
        )

    def _create_driver(self, check_command: Callable[[Command], Command]) -> Driver:
        context, host, store = self._context, self._context.host, self._context.log_store
        admission = Admission(
            is_upgrading=lambda: not self.machine.is_usable,
            check=check_command,
            stamp=context.commit_clock.stamp,
            blind=self.blindness.proposing,
        )
        # A replica that joins, or that has replaced a damaged store, belongs to a cluster that exists already.
        may_bootstrap = not store.replaces and not context.config.replica.join
        return Driver(
            config=core_config(context.config, store.store_id, bootstrap=may_bootstrap),
            store=store,
            transport=self.links,
            clock=host.clock,
            rng=host.rng,
            machine=self.machine,
            observer=context.tracer,
            threads=host.threads,
            off_cpu_ns=host.off_cpu_ns,
            admit=admission.admit,
        )

    def leader(self) -> str | None:
        """Return the leader's ID, if it is known."""
        return self.driver.leader

    def healthy_peers(self) -> list[str]:
        """Return the peers whose links are healthy in both directions."""
        return self.links.responsive_peers(LINK_HEALTHY_NS)

    def condition(self) -> ReplicaCondition:
        """Return this replica's condition. It looks at every peer's link, so do not call it for each request."""
        driver, core = self.driver, self.driver.core
        is_leader = core.role is Role.LEADER
        return ReplicaCondition(
            is_disk_full=core.space is not Space.OK,
            is_log_blocked=not core.can_append,
            is_probe_overdue=driver.is_probe_overdue,
            is_writing_term=core.is_writing_term,
            lag=core.lag,
            is_catching_up=core.catching_up,
            is_stuck=core.is_stuck,
            applied_index=driver.applied_index,
            commit_index=core.commit_index,
            consistency=driver.consistency.value,
            is_reverted=self.revert_guard.is_halted(),
            is_upgrading=not self.machine.is_usable,
            leader=core.leader,
            is_leader=is_leader,
            reaches_leader=is_leader or self.read_probe.link_serves_reads(),
        )

    def _leader_round_trip_s(self) -> float | None:
        """Return the round trip to the leader, or None if the link is unhealthy or too slow for any timeout."""
        leader = self.leader()
        if leader is None or leader not in self.healthy_peers():
            return None
        round_trip_s = self.links.round_trip_s(leader)
        return round_trip_s if round_trip_s < max(LAG_NS, self.driver.core.config.max_timeout_ns) / 1e9 else None

    def replicating_peers(self) -> list[str]:
        """Return the linked peers to which this leader replicates normally, and that make progress."""
        # Over a very slow link, a replica learns of commits too late to notice that it is behind.
        linked = [peer for peer in self.healthy_peers() if self.links.round_trip_s(peer) < LAG_NS / 1e9]
        return [peer for peer in self._followers_fit_for(Duty.OWN_SHARD) if peer in linked]

    def _followers_fit_for(self, duty: Duty) -> list[str]:
        """On a leader, return the sorted followers that follow its log, and whose reports permit the duty."""
        core = self.driver.core
        reports = {peer: core.progress[peer] for peer in core.replicating_followers}
        return [
            peer
            for peer, report in reports.items()
            if ReplicaCondition(is_log_blocked=report.space is Space.NONE, lag=report.lag).permits(duty)
        ]

    def slack_s(self) -> float:
        """Return the time to add to a request's timeout for network latency. It rounds to 0 on a fast network."""
        return round(SLACK_ROUND_TRIPS * max(map(self.links.round_trip_s, self.healthy_peers()), default=0.0), 1)

    async def transfer_leadership(self) -> None:
        """Try briefly to transfer leadership, so that the shutdown does not cause an election."""
        if self.driver.core.role is not Role.LEADER:
            return
        try:
            async with asyncio.timeout(TRANSFER_S):
                leader = await self.driver.transfer_leadership(why="it was shutting down")
        except (SkerryError, TimeoutError) as error:
            self._context.log.info("leadership transfer failed", why=str(error))
        else:
            self._context.log.info("transferred leadership", leader=leader)

    async def replace_distant_leader(self) -> None:
        """Until cancelled, transfer leadership whenever another voter is much closer to a quorum."""
        await replace_distant_leader(
            lease_s=self._context.config.lease.duration_ms / 1000,
            is_leader=lambda: self.driver.core.role is Role.LEADER,
            own_s=self._quorum_round_trip_s,
            successors_s=self._successor_round_trips_s,
            transfer=partial(self.driver.transfer_leadership, why="its links were slow"),
        )

    def _quorum_round_trip_s(self) -> float:
        configuration, node = self.driver.core.configuration, self._context.node
        if configuration is None or node not in configuration.voters:
            return inf
        round_trips_s = {peer: self.links.round_trip_s(peer) for peer in self.healthy_peers()}
        return quorum_round_trip_s(configuration.voters, {node: 0.0, **round_trips_s})

    async def _serve_quorum_round_trip_s(self, _: None) -> float:
        return self._quorum_round_trip_s()

    async def _successor_round_trips_s(self) -> dict[str, float]:
        responses, _ = await self._round_trips.ask_all(None)
        return {peer: responses[peer] for peer in self._followers_fit_for(Duty.TAKE_OVER) if peer in responses}

    def _members_changed(self) -> None:
        self.links.set_peers(self.roster.addresses())
        self._context.wall_clock.retain(self.roster.addresses())

    def _deliver(self, sender: str, message: Message, store: str) -> None:
        self.driver.receive(sender, message, store)

    async def _serve(self, sender: str, method: str, body: bytes) -> bytes:
        """Handle an RPC from another replica. Every method is only for members."""
        self.roster.require_member(sender)
        return await self.replicas.serve(sender, method, body)

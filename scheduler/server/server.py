"""Wire up the components of one replica and run them.

A replica listens on two ports: the peer port serves other replicas and agents, and the API port serves clients. Raft
starts last, once everything it calls exists. If any component fails, the whole replica stops with that error: a crash
is easier to detect than a partly working replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from msgspec.structs import replace

from cluster.config.settings import Config
from cluster.errors import NotAMember, Revoked, SkerryError
from cluster.faults.fault_file import FaultyClock
from cluster.http.tenants import Tenants
from cluster.identity.enrolment import Renewer, certificate_hosts
from cluster.identity.principal import Gate, Principal
from cluster.net.interfaces import Listening, ListenLimits
from cluster.runtime.bounded_clock import BoundedClock
from cluster.runtime.clock import SystemClock
from cluster.runtime.host import Host, SystemHost
from cluster.runtime.majority_clock import MajorityClock
from cluster.telemetry.audit import AuditLog
from cluster.telemetry.metrics import Metrics
from raft.core import confchange
from raft.core.events import Role, RoleChanged
from raft.core.state import CoreConfig
from raft.errors import Removed, StoreCorrupt
from raft.messages import Entry, Message
from raft.node.driver import Driver
from raft.node.telemetry import DriverStatus, describe_slow_disks
from raft.storage.log_store import LogStore
from raft.transport.framing import RETIRED_STORE
from raft.transport.transport import LinkIdentity, PeerTransport
from scheduler.api.common import WRITE_S, Services
from scheduler.api.endpoints.events import EventStreamHandler
from scheduler.api.endpoints.usage import UsageHandlers
from scheduler.api.routes import api_limits, make_api, problem
from scheduler.api.security.audit import AuditReader
from scheduler.controllers.clock import ClockController
from scheduler.controllers.deployment import DeploymentController
from scheduler.controllers.eviction import EvictionController
from scheduler.controllers.gc import GcController
from scheduler.controllers.leader import Controller, LeaderLoop
from scheduler.controllers.migration import MigrationController
from scheduler.controllers.periodic import PeriodicController
from scheduler.controllers.reservation import ReservationController
from scheduler.controllers.shards import ShardController
from scheduler.controllers.worker import SchedulingService
from scheduler.encryption import Keyring, read_key_file
from scheduler.engine.inputs import Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.features.registry import FEATURE_STATUSES, FEATURES
from scheduler.fsm import FSM
from scheduler.leases import renewals
from scheduler.leases.clients import ClientLeaseManager, ClientSessions
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.leases.renewals import RenewalForwarder
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model.agent_protocol import PROVISIONAL_PATH, PROVISIONAL_REFUSAL, SESSION_PATH
from scheduler.model.commands import VERSION, Command, RegisterNode
from scheduler.model.networking.network import ClusterNetwork
from scheduler.protocols import NoTrace
from scheduler.provisional.catalog import ForkFeed
from scheduler.provisional.journal import FILE_NAME as JOURNAL_NAME
from scheduler.provisional.journal import Journal
from scheduler.provisional.service import QUORUM_TIMEOUT_S, Membership, ProvisionalService
from scheduler.replication import health, members, presence, proposals
from scheduler.replication.consistency import ConsistencyGuard, StateDigester
from scheduler.replication.events import EventBroker
from scheduler.replication.health import ClusterHealth, ReplicaStatus
from scheduler.replication.members import Members
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.presence import NodePresence
from scheduler.replication.proposals import Proposals
from scheduler.replication.rpc import Replicas
from scheduler.replication.state_machine import RaftStateMachine
from scheduler.replication.timestamps import CommitClock, last_stamp_us
from scheduler.replication.versions import VersionGate, log_version
from scheduler.server.identity import CertificateIssuer, LinkGuard, load_credentials
from scheduler.server.metrics import add_metrics
from scheduler.sessions import relay
from scheduler.sessions.logs import LogReader
from scheduler.sessions.redirect import Redirector
from scheduler.sessions.registry import SessionDenied, SessionRegistry
from scheduler.sessions.relay import AgentRelay
from scheduler.sessions.secrets import ValueService
from scheduler.state.apply.clock_steps import STEP_MS
from scheduler.state.catalog import CatalogFeed
from scheduler.state.results import decode_result, encode_result
from scheduler.usage.feed import UsageFeed

STOP_S = 1.8
TRANSFER_S = 1.0
LINK_HEALTHY_NS = 1_500_000_000
"""A peer link counts as healthy only if it was verified within this time."""
SLACK_ROUND_TRIPS = 3
"""A forwarded request takes one round trip to the leader and one to a quorum, and may queue for a third."""
REDIRECT_ROUND_TRIP_S_MAX = 0.5
"""Agents are not redirected over slower links, because reconnecting would use up much of their lease."""
PEER_CONNECTIONS = 64
"""Connections to the link port that agents cannot take, so that the other replicas always get in."""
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


def cluster_network(config: Config) -> ClusterNetwork:
    """Return the settings of the workload network. Raises ValueError if the range is invalid."""
    return ClusterNetwork(config.network.range, config.network.subnet_prefix, config.network.vxlan_port)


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


def _disk_alert(status: DriverStatus) -> str:
    disk = f"the disk of replica {status.id}"
    if status.can_append:
        return f"{disk} is full" if status.disk_full else ""
    return f"{disk} {'is full' if status.disk_full else 'hangs'}, and it cannot append to its log"


class Replica:
    """One scheduler server with all its components.

    Args:
        config: The validated configuration.
        log: The logger.
        host: Provides clock, RNG, disk and network. Defaults to the real machine.
        profiles: The available scheduling profiles.
        read_keys: Returns the keys for secrets. Defaults to reading ``security.secrets_key_file``.

    Raises:
        StoreError: The data directory is locked, corrupt, too new or belongs to another replica.
    """

    def __init__(
        self,
        config: Config,
        log: structlog.stdlib.BoundLogger,
        host: Host | None = None,
        profiles: Mapping[str, Profile] = BUILT_IN,
        read_keys: Callable[[], bytes] | None = None,
        faults: FaultyClock | None = None,
    ) -> None:
        settings = config.replica
        self._credentials = credentials = load_credentials(config)
        tls = credentials.client if credentials else None
        self._host = host = host or SystemHost(config.links.routes, tls, faults)
        self._takes_clock_faults = faults is not None
        self.config = config
        self.node = settings.id
        self._log = log
        self._clock = host.clock
        self._wall_clock = MajorityClock(host.clock, self._log_time_ns)
        read_keys = read_keys or partial(read_key_file, config.security.secrets_key_file)
        self._keyring = Keyring(settings.id, read_keys, host.rng)
        self._stop = asyncio.Event()
        self._removed: Removed | None = None
        self._listeners: list[Listening] = []
        self._disk = host.disk(settings.data_dir)
        store = LogStore.open(
            self._disk,
            node_id=settings.id,
            cluster_name=config.cluster.name,
            rng=host.rng,
            segment_bytes=config.raft.segment_bytes,
            # A single replica has no peer to recover from.
            retire_damaged=len(settings.peers) > 1 or bool(settings.join),
            keep=[JOURNAL_NAME],  # peers can replace the log, but no peer has the provisional edits
        )
        self.tracer = host.tracer(
            settings.id,
            config.trace.dir,
            roll_bytes=config.trace.roll_bytes,
            heartbeat_sample=config.trace.heartbeat_sample,
            meta={"nodes": sorted(settings.peers), "backend": "process", "role": "replica"},
        )
        self._store_id = store.store_id
        self._log_damage = self._report_log_damage(store)
        self._end_at_start, self._is_repaired = store.last_index, False
        self._stamp_at_start_us = last_stamp_us(store.recovered.entries)
        audit_directory = Path(settings.data_dir, "audit")
        self.audit_log = AuditLog(audit_directory, settings.id, config.security.audit_bytes_max, self._wall_ms)
        self.state = FSM(profiles)
        self._add_commit_clock()
        self.event_broker = EventBroker(changes_max=config.retention.events)
        self.tenants = Tenants(self._clock.now_ns, config.http.tenant_time_percent)
        self.machine = RaftStateMachine(
            self.state,
            observer=self.tracer,
            event_broker=self.event_broker,
            log=log,
            now_ns=self._clock.now_ns,
            charge=self.tenants.charge,
            is_tracing=self.tracer.enabled,
        )
        self._gate = Gate(config.cluster.name, config.security.link_token, self._is_revoked)
        self.links = PeerTransport(
            identity=LinkIdentity(
                settings.id,
                store.store_id,
                config.cluster.name,
                self._cluster_id,
                generation=self._generation,
                retired=self._retired_stores,
                address=settings.peers[settings.id],
                command_version=VERSION,
            ),
            peers=dict(settings.peers),
            gate=self._gate,
            tracer=self.tracer,
            clock=self._clock,
            rng=host.rng,
            deliver=self._deliver,
            serve=self._serve,
            network=host.network,
            on_peer_down=lambda peer: self.driver.peer_gone(peer),
            requests_max=max(config.links.requests_max, LINKS_REQUESTS_MIN),
            ping_ns=config.links.ping_ms * MS_NS,
            sampled_methods=(health.STATUS_RPC, presence.PRESENCE_RPC, renewals.RENEW, renewals.RENEW_CLIENTS),
            on_rejected=self._link_rejected,
            topology=config.links.topology,
            wall_clock=self._wall_clock,
        )
        self.driver = Driver(
            config=core_config(config, store.store_id, bootstrap=not store.replaces and not settings.join),
            store=store,
            transport=self.links,
            clock=self._clock,
            rng=host.rng,
            machine=self.machine,
            observer=self.tracer,
            threads=host.threads,
            off_cpu_ns=host.off_cpu_ns,
            admit=VersionGate(
                settings.id,
                self._member_versions,
                reached=self._log_version,
                term=lambda: self.driver.core.term,
                check=self._check_command,
                stamp=self.commit_clock.stamp,
            ).admit,
        )
        self.replicas = Replicas(
            node=settings.id,
            others=self._peer_ids,
            leader=self._leader,
            peers=self.links,
            trace_by_sampling=self.links.trace_by_sampling,
        )
        self.proposals = Proposals(
            node=settings.id,
            consensus=self.driver,
            term=lambda: self.driver.core.term,
            peers=self.links,
            encode_result=encode_result,
            decode_result=decode_result,
            commit_wait=self.commit_clock.wait_past,
            slack_s=self._slack_s,
        )
        self.health = ClusterHealth(
            node=settings.id,
            members=lambda: sorted(self._replicas()),
            own=self._status,
            digest=StateDigester(self.state).digest,
            peers=self.links,
            linked=self.links.linked_peers,
            with_sessions=lambda status: self.sessions.add_to_status(status),
            slack_s=self._slack_s,
        )
        self._add_certificates()
        self._add_leases()
        self._add_controllers()
        self._add_services()
        self.machine.on_applied += [
            self.sessions.applied,
            self.provisional.applied,
            self.scheduling.applied,
            self.node_leases.applied,
            self.client_leases.applied,
            self.services.clients.applied,
            *(controller.applied for controller in self.controllers),
        ]
        leader_tasks = [self.shard_controller.run, self.node_leases.run, self.client_leases.run]
        leader_tasks += [controller.supervise for controller in self.controllers]
        self.leader_loop = LeaderLoop(consensus=self.driver, tasks=leader_tasks)
        self.driver.on_role.append(self._role_changed)
        self.driver.on_members.append(self._members_changed)
        self._members_changed()

    def _report_log_damage(self, store: LogStore) -> str:
        """Log and trace any damage that opening the store found, and return a line about it for the status, or ""."""
        retired = store.retired
        if retired is None and not store.torn_bytes:
            return ""
        if retired is None:
            text = f"replica {self.node} discarded an incomplete log record after index {store.last_index} at its start"
            hint = "harmless after a power loss; otherwise the disk lost a write that may have been acknowledged"
            self._log.warning(text, hint=hint)
            self.tracer.emit("note", text=text)
            return text
        text = f"store {retired.store} is corrupt and was retired: {retired.reason}"
        self._log.error(
            text,
            code=StoreCorrupt.code,
            hint=f"its files are kept in {retired.directory} of the data directory; delete them when no longer needed",
            store=store.store_id,
        )
        self.tracer.emit("note", text=f"{text}; restarting empty as store {store.store_id}")
        return f"replica {self.node} found its log damaged at its start, and began again with an empty one"

    def _add_commit_clock(self) -> None:
        settings = self.config.clock
        clock = BoundedClock(self._wall_clock.wall_ns, self._host.clock_error_us, settings.error_ms * 1000)
        self.commit_clock = CommitClock(self.node, clock, settings, self.state, lambda: self._wall_clock.problem)
        if settings.commit_wait or settings.error_ms:  # tells the checkers what to expect of the timestamps
            self.tracer.emit("clock", commit_wait=settings.commit_wait, error_ms=settings.error_ms)

    def _add_certificates(self) -> None:
        """With TLS, create the components that issue certificates and renew this replica's."""
        self._issuer: CertificateIssuer | None = None
        self._renewer: Renewer | None = None
        if self._credentials is None:
            return
        self._issuer = CertificateIssuer(
            config=self.config,
            credentials=self._credentials,
            gate=self._gate,
            state=self.state,
            proposer=self.proposals,
            members=self._joined_replicas,
            # No clock fault reaches TLS, so it would reject a certificate with a faulty date long after the heal.
            wall_ms=(lambda: SystemClock().wall_ns() // 1_000_000) if self._takes_clock_faults else self._wall_ms,
            log=self._log,
            audit=self.audit_log.add,
        )
        self._renewer = Renewer(
            self._credentials,
            self._host.network,
            lambda: filter(None, map(self.links.address, self._peer_ids())),
            hosts=certificate_hosts(self.config),
            lifetime_s=self.config.security.certificate_lifetime_s,
        )

    def _add_leases(self) -> None:
        """Create the lease managers, which run on the leader, and the forwarders that send renewals to them."""
        shared: dict[str, Any] = {
            "node": self.node,
            "consensus": self.driver,
            "term": lambda: self.driver.core.term,
            "state": self.state,
            "timing": lease_timing(self.config),
            "log": self._log,
            "now_ns": self._clock.now_ns,
            "wall_ms": self._wall_ms,
        }
        self.node_leases = NodeLeaseManager(
            trace=self.tracer, unapplied=lambda: self.driver.core.commit_index - self.state.index, **shared
        )
        self.client_leases = ClientLeaseManager(**shared)
        self.renewals = RenewalForwarder(
            node=self.node,
            leader=self._leader,
            peers=self.links,
            manager=self.node_leases,
            slack_s=self._slack_s,
            lease_bound_ms=lambda: self.state.store.nodes.lease_bound_ms,
        )
        self.client_renewals = RenewalForwarder(
            node=self.node,
            leader=self._leader,
            peers=self.links,
            manager=self.client_leases,
            method=renewals.RENEW_CLIENTS,
            slack_s=self._slack_s,
        )

    def _add_controllers(self) -> None:
        """Create the scheduling worker and the leader-only controllers."""
        self.presence = NodePresence(
            node=self.node,
            peers=self.links,
            linked=self.links.linked_peers,
            connected=lambda: self.sessions.by_node(),
            registered=lambda: self.state.store.nodes.slot_of,
            now_s=self._now_s,
            on_change=lambda: self.scheduling.wake(),
            slack_s=self._slack_s,
        )
        self.scheduling: SchedulingService = SchedulingService(
            node=self.node,
            consensus=self.driver,
            proposer=self.proposals,
            state=self.state,
            presence=self.presence,
            now_s=self._now_s,
            wall_ms=self._wall_ms,
            log=self._log,
            common_version=self._common_version,
        )
        self.shard_controller = ShardController(
            node=self.node,
            consensus=self.driver,
            state=self.state,
            members=lambda: sorted(self._replicas()),
            following=self._replicating_peers,
            on_live=self.scheduling.set_live_replicas,
            now_s=self._now_s,
            wall_ms=self._wall_ms,
            log=self._log,
            shard_owners_max=self.config.cluster.shard_owners_max,
        )
        shared: dict[str, Any] = {
            "consensus": self.driver,
            "state": self.state,
            "wall_ms": self._wall_ms,
            "log": self._log,
        }
        self.controllers: list[Controller] = [
            ClockController(**shared),
            GcController(kept_ms=1000 * self.config.retention.finished_jobs_s, **shared),
            MigrationController(absent=self.scheduling.absent, **shared),
            DeploymentController(**shared),
            PeriodicController(**shared),
            EvictionController(**shared),
            ReservationController(delay_ms=1000 * self.config.cluster.reservation_delay_s, **shared),
        ]

    def _add_features(self, usage: UsageFeed) -> list[Feature]:
        """Create the optional features, and add their controllers."""
        parts = ReplicaParts(
            state=self.state,
            consensus=self.driver,
            replicas=self.replicas,
            absent=self.scheduling.absent,
            usage=usage,
            catalog=self.sessions.catalog,
            trace=self.tracer,
            log=self._log,
            now_s=self._now_s,
            wall_ms=self._wall_ms,
        )
        for feature_type in FEATURES:
            parts.features.append(feature_type(parts))
        self.controllers += [feature.controller for feature in parts.features if feature.controller]
        return parts.features

    def _add_provisional(self, registry: Callable[..., SessionRegistry]) -> None:
        """Create available mode, and the agent sessions of its fork."""
        self.provisional = service = ProvisionalService(
            committed=self.state,
            proposer=self.proposals,
            journal=Journal(self._disk),
            membership=self._membership,
            unapplied=partial(self._unapplied, self.driver.core.log.last_index),
            is_usable=self._may_fork,
            connected=lambda: sorted(self.provisional_sessions.by_node()),
            lease_s=self.config.lease.duration_ms / 1000,
            trace=self.tracer,
            log=self._log,
            wall_ms=self._wall_ms,
        )
        self.provisional_sessions: SessionRegistry = registry(
            state=service.state,
            proposer=service,
            wait_applied=service.wait_applied,
            renewals=service,
            values=ValueService(service.state, self._keyring, self.tracer),
            check_open=partial(self._check_sessions_open, provisional=True),
            for_agent=service.for_agent,
            catalog=ForkFeed(
                service.state, lambda: self.sessions.catalog, name_all_jobs=self.config.network.name_all_jobs
            ),
        )
        service.on_applied.append(self.provisional_sessions.applied)
        service.on_switched.append(self._switch_sessions)

    def _forked_services(self) -> Services:
        """Return the services for requests that the fork handles. They involve no other replica."""
        service, sessions = self.provisional, self.provisional_sessions
        agents = AgentRelay(others=list, sessions=sessions, peers=self.links)
        local = ClusterHealth(
            node=self.node,
            members=lambda: [self.node],
            own=self._status,
            digest=StateDigester(service.state).digest,
            peers=self.links,
            linked=self.links.linked_peers,
            with_sessions=sessions.add_to_status,
        )
        return replace(
            self.services,
            state=service.state,
            catalog=sessions.publisher,
            proposer=service,
            submit=None,
            health=local,
            agents=agents,
            log_reader=LogReader(agents),
            trace=NoTrace(),
            submissions=SubmissionLimiter(backlog=int),
        )

    def _add_services(self) -> None:
        """Create the components that serve agents and API clients."""
        config, log = self.config, self._log
        registry = partial(
            SessionRegistry,
            replica=self.node,
            trace=self.tracer,
            log=log,
            gate=self._gate,
            error_response=lambda error: problem(error, self._leader()),
            cluster=lambda: (self._cluster_id(), self._generation()),
            leader=self._leader,
            wall_ms=self._wall_ms,
            joined_addresses=self._added_addresses,
            timing=lease_timing(config),
            sessions_max=config.links.connections_max - min(PEER_CONNECTIONS, config.links.connections_max // 2),
            admissions_per_s=config.links.admissions_per_s,
            catalog_messages_per_s=config.links.catalog_messages_per_s,
            network=cluster_network(config),
        )
        self._add_provisional(registry)
        self.sessions = registry(
            state=self.state,
            proposer=self.proposals,
            wait_applied=self.driver.wait_applied,
            renewals=self.renewals,
            values=ValueService(self.state, self._keyring, self.tracer),
            check_open=partial(self._check_sessions_open, provisional=False),
            is_catching_up=self._is_catching_up,
            is_member=self._is_member_origin,
            catalog=CatalogFeed(self.state, name_all_jobs=config.network.name_all_jobs),
        )
        self.consistency_guard = ConsistencyGuard(
            node=self.node,
            status=lambda: self.driver.consistency,
            sessions=self.sessions,
            pause=self.scheduling.leader_changed,
            log=log,
        )
        self.driver.on_consistency.append(self.consistency_guard.changed)
        self.redirector = Redirector(
            sessions=self.sessions.by_node,
            owner_of=lambda node: self.state.store.shards.owner(node),
            targets=self._redirect_targets,
            share=self._session_share,
            address_of=lambda owner: self._replicas().get(owner, ""),
            now_s=self._now_s,
        )
        agents = AgentRelay(others=self._peer_ids, sessions=self.sessions, peers=self.links)
        membership = Members(
            node=self.node,
            driver=self.driver,
            proposer=self.proposals,
            address=lambda peer: config.replica.peers[peer] if peer == self.node else self.links.address(peer),
            now_ns=self._clock.now_ns,
            on_removed=self._issuer.revoke_replica if self._issuer else None,
        )
        clients = ClientSessions(
            state=self.state, proposer=self.proposals, renewals=self.client_renewals, wall_ms=self._wall_ms
        )
        usage = UsageFeed(self.replicas, self.state, self.sessions.heartbeats)
        features = self._add_features(usage)
        self.services = Services(
            explainers=[feature.complete_explanation for feature in features],
            catalog=self.sessions.publisher,
            node=self.node,
            state=self.state,
            proposer=self.proposals,
            submit=partial(self.scheduling.submit, timeout_s=WRITE_S),
            health=self.health,
            usage=UsageHandlers(self.state, usage, self.sessions.metrics),
            agents=agents,
            log_reader=LogReader(agents),
            members=membership,
            snapshot=self.driver.snapshot,
            event_broker=self.event_broker,
            trace=self.tracer,
            wall_ms=self._wall_ms,
            is_clock_checked=lambda: self._wall_clock.is_confirmed or not self._peer_ids(),
            commit_wait=self.commit_clock.wait_past,
            check_usable=self.consistency_guard.check,
            clients=clients,
            keyring=self._keyring,
            audit=AuditReader(self.audit_log, self.replicas),
            ca_pem=self._credentials.ca_pem if self._credentials else "",
            generation=self._generation,
            provisional=self.provisional,
            submissions=SubmissionLimiter(self.scheduling.backlog),
        )
        self.services = replace(self.services, forked=self._forked_services())
        self.events = EventStreamHandler(self.services)
        self.metrics = Metrics()
        add_metrics(
            self.metrics,
            node=self.node,
            driver=self.driver,
            state=self.state,
            sessions=self.sessions,
            proposals=self.proposals,
            scheduling=self.scheduling,
            submissions=self.services.submissions,
            tenants=self.tenants,
            credentials=self._credentials,
            commit_clock=self.commit_clock,
            log_damaged=bool(self._log_damage),
            wall_ms=self._wall_ms,
            links=self.links,
            gc_pauses=self._host.gc_pauses,
        )
        for feature in features:
            feature.add_metrics(self.metrics)
        routes = [route for feature in features for route in feature.routes(self.services)]
        self.api = make_api(
            config, self.services, self.events, self.metrics, self._leader, self.tenants, routes, FEATURE_STATUSES
        )

    # --- running ------------------------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Request a graceful shutdown."""
        if not self._stop.is_set():
            self._log.info("stopping", why=reason)
            self._stop.set()

    async def run(self) -> None:
        """Serve until `stop` is called. Re-raises the error of any component that fails."""
        try:
            await self._listen()
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(task, name=name)
                    for name, task in (
                        ("links", self.links.run()),
                        ("proposals", self.proposals.run()),
                        ("renewals", self.renewals.run()),
                        ("client-renewals", self.client_renewals.run()),
                        ("sessions", self.sessions.run()),
                        ("provisional-sessions", self.provisional_sessions.run()),
                        ("placing", self.scheduling.run()),
                        ("redirector", self.redirector.run()),
                        ("provisional", self.provisional.run()),
                        ("guard", self.consistency_guard.run()),
                        ("leader-loop", self.leader_loop.run()),
                        ("driver", self.driver.run()),
                    )
                ]
                if self.config.security.audit_bytes_max:
                    tasks.append(group.create_task(self.audit_log.run(), name="audit"))
                if self._renewer is not None:
                    tasks.append(group.create_task(self._renewer.run(), name="certificate"))
                self._host.startup_complete()
                await self._stop.wait()
                await self._close()
                for task in tasks:
                    task.cancel()
            if self._removed is not None:
                raise self._removed
        finally:
            for listener in self._listeners:
                await listener.close()
            await self.driver.stop()
            await self.audit_log.close()
            self.tracer.close()

    async def _listen(self) -> None:
        limits = ListenLimits(connections_max=self.config.links.connections_max, pace_anonymous=True)
        settings = self.config.replica
        sockets = {**self.links.sockets(), **self.sessions.sockets()}
        sockets[PROVISIONAL_PATH] = self.provisional_sessions.sockets()[SESSION_PATH]
        network, credentials, issuer = self._host.network, self._credentials, self._issuer
        guard = LinkGuard(self._gate, self._log, self._now_s, self.audit_log.add)
        self._listeners.append(
            await network.listen(
                settings.listen_links,
                sockets=guard.protect(sockets | (issuer.sockets() if issuer else {})),
                key="replica.listen_links",
                limits=limits,
                tls=credentials.links if credentials else None,
            )
        )
        self._listeners.append(
            await network.listen(
                settings.listen_api,
                api=self.api,
                sockets=issuer.public_sockets() if issuer else {},
                key="replica.listen_api",
                limits=api_limits(self.config),
                tls=credentials.api if credentials else None,
            )
        )
        links, api = (listener.address for listener in self._listeners)
        self._log.info("listening", links=links, api=api, tls=credentials is not None)

    async def _close(self) -> None:
        """Shut down in order: transfer leadership, close clients, stop Raft, close peer links."""
        await self._transfer_leadership()
        try:
            async with asyncio.timeout(STOP_S):
                self.events.close()
                await self.sessions.close()
                await self.provisional_sessions.close()
                await self.driver.stop()
                await self.links.close()
        except TimeoutError:
            self._log.warning("graceful shutdown timed out; exiting anyway")

    async def _transfer_leadership(self) -> None:
        """Try briefly to transfer leadership, so that the shutdown does not cause an election."""
        if self.driver.core.role is not Role.LEADER:
            return
        try:
            async with asyncio.timeout(TRANSFER_S):
                leader = await self.driver.transfer_leadership(why="it was shutting down")
        except (SkerryError, TimeoutError) as error:
            self._log.info("leadership transfer failed", why=str(error))
        else:
            self._log.info("transferred leadership", leader=leader)

    # --- wiring -------------------------------------------------------------------------------

    def _common_version(self) -> int:
        """Return the newest command version that all replicas support. A disconnected one must support the log's."""
        versions, reached = self.links.command_versions(), self.state.store.log_version
        return min([VERSION, *(versions.get(peer, reached) for peer in self._peer_ids())])

    def _member_versions(self) -> dict[str, int | None]:
        """Return the command version of each other replica, or None for a member that is disconnected."""
        members = [member for member in self._joined_replicas() if member != self.node]
        return {**dict.fromkeys(members), **self.links.command_versions()}

    def _log_version(self) -> int | None:
        core = self.driver.core
        return log_version(core.log, self.state) if core.role is Role.LEADER else None  # Raft rejects the proposal

    def _check_command(self, command: Command) -> None:
        if isinstance(command, RegisterNode):
            self.node_leases.check_registration(command)

    def _membership(self) -> Membership:
        position = sorted({*self._replicas(), self.node}).index(self.node)
        return Membership(self._cluster_id(), f"{self.node}/{self._store_id}", position)

    def _unapplied(self, upto: int) -> tuple[Entry, ...]:
        log, applied = self.driver.core.log, self.state.index
        last = min(upto, log.last_index)
        return log.slice(applied + 1, last) if log.base_index <= applied < last else ()

    def _is_member_origin(self, origin: str) -> bool:
        replica, _, store = origin.partition("/")
        return self._joined_replicas().get(replica) == store

    def _check_sessions_open(self, *, provisional: bool) -> None:
        """Raise SessionDenied unless agents of this kind are admitted now. Only one kind is at a time."""
        if self.provisional.is_active and not provisional:
            message = f"replica {self.node} has no quorum, and schedules available jobs provisionally"
            raise SessionDenied(PROVISIONAL_REFUSAL, message, "try another replica, or open a provisional session")
        if provisional and not self.provisional.is_active:
            raise SessionDenied("not-provisional", f"replica {self.node} has no active fork", "open a normal session")

    def _is_catching_up(self) -> bool:
        """Return whether agents should try another replica, because this one is far behind a leader.

        Without a leader they are let in, because the handshake tells them whether to open a provisional session.
        """
        return self.driver.core.catching_up and self._leader() is not None and not self.provisional.is_active

    def _may_fork(self) -> bool:
        """Return whether the state is sound and has every entry that this replica knows to be committed.

        Read barriers also fail while a snapshot is loaded or the log is replayed. A fork of the old state would revive
        stopped jobs and revoked credentials. Applying needs no quorum, so this only delays a fork.
        """
        if self.node not in self._joined_replicas():
            return False  # it is being removed, so it could never merge the edits that it acknowledged
        # The commit index stays low while a snapshot or the missing entries are still being received. The leader's
        # heartbeats would be no proof of a quorum, because they also arrive in a one-way partition.
        # On a slow network, a read round outlasts the search for a quorum, and its confirmation is that much older.
        if self.driver.is_behind_quorum(within_s=QUORUM_TIMEOUT_S + 2 * self._slack_s()):
            return False
        return not self.consistency_guard.alert and self.driver.applied_index >= self.driver.core.commit_index

    async def _switch_sessions(self) -> None:
        if self.provisional.is_active:
            await self.sessions.end_all("the quorum is lost")
        else:
            await self.provisional_sessions.end_all("the quorum has returned")

    def _require_member(self, sender: str) -> None:
        if sender not in self._replicas():
            raise NotAMember(f"{sender} is not a member of the cluster", hint="see `skerry member ls`")

    def _is_revoked(self, principal: Principal) -> bool:
        """This runs for every frame of every session, so it reads the clock only where that decides."""
        enrolment = principal.role, principal.name, principal.enrolled_ms, lambda: self._wall_ms() + STEP_MS
        if self.state.store.identities.is_revoked(*enrolment):
            return True
        has_fork = principal.role == "node" and self.provisional.fork is not None  # after a restart, it knows more
        return has_fork and self.provisional.state.store.identities.is_revoked(*enrolment)

    def _deliver(self, sender: str, message: Message, store: str) -> None:
        self.driver.receive(sender, message, store)

    async def _serve(self, sender: str, method: str, body: bytes) -> bytes:
        """Dispatch an RPC from another replica. Every method is only for members."""
        self._require_member(sender)
        match method:
            case proposals.PROPOSE:
                return await self.proposals.serve(method, body)
            case renewals.RENEW:
                return await self.renewals.serve(body)
            case renewals.RENEW_CLIENTS:
                return await self.client_renewals.serve(body)
            case health.STATUS_RPC:
                return await self.health.serve(body)
            case presence.PRESENCE_RPC:
                return self.presence.serve(sender, body)
            case relay.SESSION_REQUEST:
                return await self.services.agents.serve(body)
            case members.MEMBERS:
                return await self.services.members.serve(body)
        return await self.replicas.serve(sender, method, body)

    def _role_changed(self, change: RoleChanged) -> None:
        self._log.info("role", role=change.role.value, term=change.term, leader=change.leader, why=change.why)
        self.proposals.leader_changed()
        self.scheduling.leader_changed()
        self.leader_loop.role_changed(change)

    def _members_changed(self) -> None:
        self.links.set_peers(self._replicas())
        self._wall_clock.retain(self._replicas())

    def _replicas(self) -> dict[str, str]:
        """Return each replica's address: the one in the Raft configuration, else the locally configured one.

        The address is "" if neither is known. That replica then announces it when it connects.
        """
        configured, configuration = self.config.replica.peers, self.driver.core.configuration
        if configuration is None:
            return configured
        known = {member: configured.get(member, "") for member in confchange.members(configuration)}
        return known | configuration.addresses

    def _joined_replicas(self) -> dict[str, str]:
        configuration = self.driver.core.configuration
        return confchange.members(configuration) if configuration else self.config.replica.peers

    def _added_addresses(self) -> tuple[str, ...]:
        configuration = self.driver.core.committed_configuration
        return tuple(sorted(configuration.addresses.values())) if configuration else ()

    def _peer_ids(self) -> list[str]:
        return [peer for peer in sorted(self._replicas()) if peer != self.node]

    def _link_rejected(self, peer: str, code: str) -> None:
        """Stop if a peer reports that this replica was removed from the cluster (Raft dissertation §4.2.3)."""
        if code in (RETIRED_STORE, Revoked.code) and self._removed is None:
            changed = self.provisional.fork.ledger.changed if self.provisional.fork else ()
            lost = f"; its provisional work on {', '.join(changed)} cannot be merged" if changed else ""
            self._removed = Removed(
                f"{peer} reports that this store of {self.node} was removed from the cluster{lost}",
                hint="to rejoin, start with an empty directory; unless the ID is still a member, add --join and, "
                "with TLS, an empty --tls-dir and a --join-token",
            )
            self.stop(self._removed.message)

    def _status(self) -> ReplicaStatus:
        status = self.driver.status()
        # Until a leader has brought this replica up to date, what it lost may be missing from the cluster.
        self._is_repaired = self._is_repaired or (
            status.leader is not None and status.applied_index > self._end_at_start
        )
        warnings = (
            describe_slow_disks(self.driver.core.slow_disks),
            self._log_damage if self._is_repaired else "",
            self._credentials.ca_warning if self._credentials else "",
        )
        alerts = (
            "" if self._is_repaired else self._log_damage,
            self.consistency_guard.alert,
            self.node_leases.alert,
            *self.node_leases.duplicate_alerts(),
            _disk_alert(status),
            self.provisional.alert,
            self.commit_clock.alert or self._skew_alert(),
            self.audit_log.alert,
            self._renewer.alert if self._renewer else "",
        )
        return ReplicaStatus(
            status.id,
            status.role,
            status.term,
            status.leader,
            status.commit_index,
            status.applied_index,
            "",
            {},
            "\n".join(alert for alert in alerts if alert),
            (status.voters, status.outgoing) if status.outgoing else (status.voters,) if status.voters else (),
            self.driver.consistency.value,
            status.election_timeout_ms,
            self._host.version,
            "\n".join(warning for warning in warnings if warning),
            topology=self.config.links.topology,
            routes=self.links.routes(),
            clock_error_us=self.commit_clock.error_us,
            redirected=self.redirector.reconnecting(),
            provisional_sessions=tuple(self.provisional_sessions.by_node()),
            can_append=status.can_append,
        )

    def _skew_alert(self) -> str:
        problem = self._wall_clock.problem
        return problem and f"the clock of replica {self.node} {problem}; it uses their time"

    def _leader(self) -> str | None:
        return self.driver.leader

    def _cluster_id(self) -> str:
        configuration = self.driver.core.configuration
        return configuration.cluster_id if configuration else ""

    def _generation(self) -> int:
        configuration = self.driver.core.configuration
        return configuration.generation if configuration else 0

    def _retired_stores(self) -> tuple[str, ...]:
        configuration = self.driver.core.committed_configuration
        return confchange.banned_stores(configuration) if configuration else ()

    def _now_s(self) -> float:
        return self._clock.now_ns() / 1e9

    def _linked_peers(self) -> list[str]:
        """Return the peers whose links are healthy in both directions."""
        return self.links.responsive_peers(LINK_HEALTHY_NS)

    def _slack_s(self) -> float:
        """Return the time to add to a request's timeout for network latency. It rounds to 0 on a fast network."""
        return round(SLACK_ROUND_TRIPS * max(map(self.links.round_trip_s, self._linked_peers()), default=0.0), 1)

    def _session_share(self) -> float:
        """Return how many sessions this replica would have if they were spread evenly over the shard owners."""
        owners = self.state.store.shards.owners
        return len(self.state.store.nodes.slot_of) / len(owners) if self.node in owners else 0.0

    def _redirect_targets(self) -> list[str]:
        """Return the peers to which agents may be sent. Agents use no relays, so the direct link must work."""
        direct = [peer for peer in self._linked_peers() if self.links.direct(peer, LINK_HEALTHY_NS)]
        return [peer for peer in direct if self.links.round_trip_s(peer) <= REDIRECT_ROUND_TRIP_S_MAX]

    def _replicating_peers(self) -> list[str]:
        """Return the linked peers to which this leader replicates normally, and that are not catching up."""
        linked = self._linked_peers()
        return [peer for peer in self.driver.replicating_followers if peer in linked]

    def _log_time_ns(self) -> int:
        """Return the latest Unix time in the log. A restarted replica may lead before it has applied its log again."""
        is_replaying = self.state.index < self._end_at_start
        return 1000 * ((is_replaying and self._stamp_at_start_us) or self.state.store.jobs.history.now_us)

    def _wall_ms(self) -> int:
        return self._wall_clock.wall_ns() // 1_000_000

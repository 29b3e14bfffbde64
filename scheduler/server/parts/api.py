"""The HTTP API of one replica, with the optional features and the metrics that it exposes."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from cluster.telemetry.metrics import Metrics
from scheduler.api.common import WRITE_S, Services
from scheduler.api.endpoints.events import EventStreamHandler
from scheduler.api.endpoints.usage import UsageHandlers
from scheduler.api.routes import make_api
from scheduler.api.security.audit import AuditReader
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.features.registry import FEATURE_STATUSES, FEATURES
from scheduler.leases.clients import ClientSessions
from scheduler.protocols import NoTrace
from scheduler.replication.health import ClusterHealth
from scheduler.replication.members import MEMBERS, Members
from scheduler.replication.overload import SubmissionLimiter
from scheduler.server.identity import CertificateIssuer
from scheduler.server.metrics import add_metrics
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.leases import Leases
from scheduler.server.parts.replication import ReplicationLayer
from scheduler.server.parts.scheduling import Scheduling
from scheduler.server.parts.sessions import AgentSessions
from scheduler.server.parts.status import StatusReporter
from scheduler.sessions.logs import LogReader
from scheduler.sessions.relay import AgentRelay
from scheduler.usage.feed import UsageFeed


class ClientApi:
    """The components that serve clients.

    Attributes:
        features: The optional features. Each may add routes, metrics and a controller.
        services: What the request handlers use.
        application: Handles the requests that arrive at the API port.
    """

    def __init__(
        self,
        context: ReplicaContext,
        replication: ReplicationLayer,
        *,
        leases: Leases,
        scheduling: Scheduling,
        sessions: AgentSessions,
        status: StatusReporter,
        issuer: CertificateIssuer | None,
    ) -> None:
        self._context = context
        self._replication = replication
        self._worker = scheduling.worker
        self._sessions = sessions
        members = self._create_members(issuer)
        clients = ClientSessions(
            state=context.state,
            proposer=replication.proposals,
            renewals=leases.client_renewals,
            wall_ms=context.wall_ms,
        )
        usage = UsageFeed(replication.replicas, context.state, sessions.regular.heartbeats)
        self.features = self._create_features(usage)
        self.services = self._create_services(members, clients, usage, status)
        self.events = EventStreamHandler(self.services)
        self.metrics = self._create_metrics()
        routes = [route for feature in self.features for route in feature.routes(self.services)]
        self.application = make_api(
            context.config,
            self.services,
            self.events,
            self.metrics,
            replication.leader,
            replication.tenants,
            routes,
            FEATURE_STATUSES,
        )

    def _create_members(self, issuer: CertificateIssuer | None) -> Members:
        context, replication = self._context, self._replication
        configured = context.config.replica.peers
        members = Members(
            node=context.node,
            driver=replication.driver,
            proposer=replication.proposals,
            address=lambda peer: configured[peer] if peer == context.node else replication.links.address(peer),
            now_ns=context.host.clock.now_ns,
            on_removed=issuer.revoke_replica if issuer else None,
        )
        replication.replicas.add_handler(MEMBERS, members.serve)
        return members

    def _create_features(self, usage: UsageFeed) -> list[Feature]:
        context, replication, sessions = self._context, self._replication, self._sessions
        parts = ReplicaParts(
            state=context.state,
            consensus=replication.driver,
            replicas=replication.replicas,
            absent=self._worker.absent,
            usage=usage,
            catalog=sessions.regular.catalog,
            trace=context.tracer,
            log=context.log,
            now_s=context.now_s,
            wall_ms=context.wall_ms,
        )
        for feature_type in FEATURES:
            parts.features.append(feature_type(parts))
        return parts.features

    def _create_services(
        self, members: Members, clients: ClientSessions, usage: UsageFeed, status: StatusReporter
    ) -> Services:
        context, replication, sessions = self._context, self._replication, self._sessions
        services = Services(
            explainers=[feature.complete_explanation for feature in self.features],
            catalog=sessions.regular.publisher,
            node=context.node,
            state=context.state,
            proposer=replication.proposals,
            submit=partial(self._worker.submit, timeout_s=WRITE_S),
            absent=self._worker.absent,
            health=status.cluster_health,
            usage=UsageHandlers(context.state, usage, sessions.regular.metrics),
            agents=sessions.relay,
            log_reader=LogReader(sessions.relay),
            members=members,
            snapshot=replication.driver.snapshot,
            event_broker=replication.event_broker,
            trace=context.tracer,
            wall_ms=context.wall_ms,
            is_clock_checked=lambda: context.wall_clock.is_confirmed or not replication.roster.peer_ids(),
            is_revoked_in_log=replication.revocations.covers,
            commit_wait=context.commit_clock.wait_past,
            check_usable=sessions.consistency_guard.check,
            clients=clients,
            keyring=context.keyring,
            audit=AuditReader(context.audit_log, replication.replicas),
            ca_pem=context.credentials.ca_pem if context.credentials else "",
            generation=replication.roster.generation,
            provisional=sessions.fork_service,
            submissions=SubmissionLimiter(self._worker.backlog),
        )
        return replace(services, forked=self._forked_services(services, status.fork_health))

    def _forked_services(self, services: Services, health: ClusterHealth) -> Services:
        """Return the services for requests that the fork handles. They involve no other replica."""
        service, sessions = self._sessions.fork_service, self._sessions.provisional
        agents = AgentRelay(others=lambda: (), sessions=sessions, peers=self._replication.links)
        return replace(
            services,
            state=service.state,
            catalog=sessions.publisher,
            proposer=service,
            submit=None,
            absent=tuple,
            health=health,
            agents=agents,
            log_reader=LogReader(agents),
            trace=NoTrace(),
            submissions=SubmissionLimiter(backlog=lambda: 0),
        )

    def _create_metrics(self) -> Metrics:
        context, replication, sessions = self._context, self._replication, self._sessions
        metrics = Metrics()
        add_metrics(
            metrics,
            node=context.node,
            driver=replication.driver,
            condition=replication.condition,
            state=context.state,
            sessions=sessions.regular,
            proposals=replication.proposals,
            scheduling=self._worker,
            submissions=self.services.submissions,
            tenants=replication.tenants,
            credentials=context.credentials,
            commit_clock=context.commit_clock,
            log_damaged=bool(context.log_damage),
            wall_ms=context.wall_ms,
            links=replication.links,
            gc_pauses=context.host.gc_pauses,
        )
        for feature in self.features:
            feature.add_metrics(metrics)
        return metrics

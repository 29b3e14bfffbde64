"""A replica's two listening ports, and the certificates that protect them."""

from __future__ import annotations

from cluster.identity.enrolment import Renewer, certificate_hosts
from cluster.net.interfaces import Application, Listening, ListenLimits
from cluster.runtime.clock import SystemClock
from scheduler.api.routes import api_limits
from scheduler.model.agent_protocol import PROVISIONAL_PATH, SESSION_PATH
from scheduler.server.identity import CertificateIssuer, LinkGuard
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.replication import ReplicationLayer
from scheduler.server.parts.sessions import AgentSessions


class Ports:
    """The link port, which serves other replicas and agents, and the API port, which serves clients.

    Attributes:
        issuer: Issues certificates to other machines. None without TLS.
        renewer: Renews this replica's certificate. None without TLS.
    """

    def __init__(self, context: ReplicaContext, replication: ReplicationLayer) -> None:
        self._context = context
        self._links = replication.links
        self._listeners: list[Listening] = []
        self.issuer: CertificateIssuer | None = None
        self.renewer: Renewer | None = None
        if context.credentials is None:
            return
        self.issuer = CertificateIssuer(
            config=context.config,
            credentials=context.credentials,
            gate=context.gate,
            state=context.state,
            proposer=replication.proposals,
            members=replication.roster.joined,
            # No clock fault reaches TLS, so it would reject a certificate with a faulty date long after the heal.
            wall_ms=(lambda: SystemClock().wall_ns() // 1_000_000) if context.takes_clock_faults else context.wall_ms,
            log=context.log,
            audit=context.audit_log.add,
        )
        self.renewer = Renewer(
            context.credentials,
            context.host.network,
            lambda: filter(None, map(replication.links.address, replication.roster.peer_ids())),
            hosts=certificate_hosts(context.config),
            lifetime_s=context.config.security.certificate_lifetime_s,
        )

    async def listen(self, sessions: AgentSessions, api: Application) -> None:
        """Open both ports. Call `close` even if this fails, because the first port may be open."""
        context = self._context
        limits = ListenLimits(connections_max=context.config.links.connections_max, pace_anonymous=True)
        settings = context.config.replica
        sockets = {**self._links.sockets(), **sessions.regular_acceptor.sockets()}
        sockets[PROVISIONAL_PATH] = sessions.provisional_acceptor.sockets()[SESSION_PATH]
        network, credentials, issuer = context.host.network, context.credentials, self.issuer
        guard = LinkGuard(context.gate, context.log, context.now_s, context.audit_log.add)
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
                api=api,
                sockets=issuer.public_sockets() if issuer else {},
                key="replica.listen_api",
                limits=api_limits(context.config),
                tls=credentials.api if credentials else None,
            )
        )
        links_address, api_address = (listener.address for listener in self._listeners)
        context.log.info("listening", links=links_address, api=api_address, tls=credentials is not None)

    async def close(self) -> None:
        """Close the ports and their connections."""
        for listener in self._listeners:
            await listener.close()

"""The agents' sessions with one replica: regular ones, or provisional ones while it has no quorum."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from cluster.config.settings import Config
from cluster.errors import SkerryError
from scheduler.api.routes import problem
from scheduler.model.agent_protocol import PROVISIONAL_REFUSAL
from scheduler.model.networking.network import ClusterNetwork
from scheduler.provisional.catalog import ForkFeed
from scheduler.provisional.journal import Journal
from scheduler.provisional.service import ProvisionalService
from scheduler.replication.condition import Duty
from scheduler.replication.consistency import ConsistencyGuard
from scheduler.replication.proposals import Proposer
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.fork_policy import ForkPolicy
from scheduler.server.parts.leases import Leases, lease_timing
from scheduler.server.parts.replication import LINK_HEALTHY_NS, ReplicationLayer
from scheduler.sessions.acceptor import SessionAcceptor
from scheduler.sessions.handshake import Handshake, SessionDenied
from scheduler.sessions.redirect import Redirector
from scheduler.sessions.registry import SessionRegistry
from scheduler.sessions.relay import SESSION_REQUEST, AgentRelay
from scheduler.sessions.secrets import ValueService
from scheduler.sessions.session import AgentSession
from scheduler.state import ClusterState
from scheduler.state.catalog.feed import CatalogFeed

REDIRECT_ROUND_TRIP_S_MAX = 0.5
"""Agents are not redirected over slower links, because reconnecting would use up much of their lease."""
PEER_CONNECTIONS = 64
"""Connections to the link port that agents cannot take, so that the other replicas always get in."""


def cluster_network(config: Config) -> ClusterNetwork:
    """Return the settings of the workload network. Raises ValueError if the range is invalid."""
    return ClusterNetwork(config.network.range, config.network.subnet_prefix, config.network.vxlan_port)


class AgentSessions:
    """The components that serve agents.

    Args:
        pause_scheduling: Makes the scheduling worker wait for a usable state before it plans again.
        absent: Returns the nodes that get no new allocations. See `NodePresence`.

    Attributes:
        regular: The sessions that follow the replicated state.
        provisional: The sessions that follow the fork.
        fork_service: Available mode, which creates the fork and merges it.
        relay: Sends a request to an agent through whichever replica has its session.
    """

    regular: SessionRegistry
    provisional: SessionRegistry

    def __init__(
        self,
        context: ReplicaContext,
        replication: ReplicationLayer,
        leases: Leases,
        *,
        pause_scheduling: Callable[[], None],
        absent: Callable[[], Sequence[str]],
    ) -> None:
        self._context = context
        self._replication = replication
        fork_policy = ForkPolicy(context, replication)
        self._add_provisional(fork_policy)
        self.redirector = Redirector(
            sessions=lambda: self.regular.by_node(),
            owner_of=lambda node: context.state.store.shards.owner(node),
            targets=self._redirect_targets,
            peers=replication.roster.peer_ids,
            share=self._session_share,
            address_of=lambda owner: replication.roster.addresses().get(owner, ""),
            now_s=context.now_s,
            is_left_behind=lambda: not replication.condition().permits(Duty.KEEP_AGENTS),
            is_stuck=lambda: replication.condition().is_stuck,
            disconnected=lambda: len(absent()) - len(context.state.store.nodes.lost),
            admitting=self._admitting,
        )
        self.regular, self.regular_acceptor = self._create_sessions(
            state=context.state,
            proposer=replication.proposals,
            wait_applied=replication.driver.wait_applied,
            new_session=partial(
                AgentSession,
                renewals=leases.node_renewals,
                is_member=fork_policy.is_member_origin,
                position=replication.revert_guard.position,
                is_halted=replication.revert_guard.is_halted,
                absent=absent,
                fallback_of=self.redirector.fallback_of,
            ),
            provisional=False,
            catalog=CatalogFeed(context.state, name_all_jobs=context.config.network.name_all_jobs),
        )
        self.consistency_guard: ConsistencyGuard = ConsistencyGuard(
            node=context.node,
            status=lambda: replication.driver.consistency,
            sessions=self.regular_acceptor,
            pause=pause_scheduling,
            log=context.log,
        )
        replication.driver.on_consistency.append(self.consistency_guard.changed)
        self._room = replication.replicas.add_rpc("session-room", None, int, self._serve_room, is_frequent=True)
        self.relay = AgentRelay(others=replication.roster.peer_ids, sessions=self.regular, peers=replication.links)
        replication.replicas.add_handler(SESSION_REQUEST, self.relay.serve)

    async def _serve_room(self, _: None) -> int:
        """Return this replica's share minus its sessions. Raises SessionDenied if peers must not send it agents."""
        can_renew = self._replication.leader() is not None and not self.fork_service.is_active
        if not can_renew or not self.regular_acceptor.is_admitting() or self.redirector.is_draining:
            raise SessionDenied("overloaded", f"replica {self._context.node} takes no agents now", "try another one")
        return round(self._session_share()) - len(self.regular.by_node())

    async def _admitting(self, peers: Sequence[str]) -> dict[str, int]:
        room = {}
        for peer in peers:
            with suppress(SkerryError):
                room[peer] = await self._room.ask(peer, None)
        return room

    def _create_sessions(
        self,
        *,
        state: ClusterState,
        proposer: Proposer,
        wait_applied: Callable[..., Awaitable[None]],
        new_session: Callable[..., AgentSession],
        catalog: CatalogFeed,
        provisional: bool,
    ) -> tuple[SessionRegistry, SessionAcceptor]:
        """Create the registry and the acceptor for one kind of session."""
        context, config, replication = self._context, self._context.config, self._replication
        check_open = partial(self._check_sessions_open, provisional=provisional)
        registry = SessionRegistry(
            state=state,
            proposer=proposer,
            new_session=partial(
                new_session,
                state=state,
                proposer=proposer,
                log=context.log,
                wall_ms=context.wall_ms,
                wait_applied=wait_applied,
                joined_addresses=replication.roster.added_addresses,
                values=ValueService(state, context.keyring, context.tracer),
            ),
            generation=replication.roster.generation,
            wall_ms=context.wall_ms,
            timing=lease_timing(config),
            check_open=check_open,
            catalog=catalog,
            catalog_messages_per_s=config.links.catalog_messages_per_s,
            catalog_bytes_per_s=config.links.catalog_bytes_per_s,
        )
        handshake = Handshake(
            replica=context.node,
            state=state,
            proposer=proposer,
            gate=context.gate,
            cluster_id=replication.roster.cluster_id,
            leader=replication.leader,
            wait_applied=wait_applied,
            wall_ms=context.wall_ms,
            timing=lease_timing(config),
            network=cluster_network(config),
            revert_guard=None if provisional else replication.revert_guard,
            check_open=check_open,
        )
        return registry, SessionAcceptor(
            replica=context.node,
            registry=registry,
            handshake=handshake,
            trace=context.tracer,
            log=context.log,
            gate=context.gate,
            error_response=lambda error: problem(error, replication.leader()),
            sessions_max=config.links.connections_max - min(PEER_CONNECTIONS, config.links.connections_max // 2),
            admissions_per_s=config.links.admissions_per_s,
            is_catching_up=lambda: not provisional and self._is_catching_up(),
        )

    def _add_provisional(self, fork_policy: ForkPolicy) -> None:
        """Create available mode, and the agent sessions of its fork."""
        context, replication = self._context, self._replication
        self.fork_service = service = ProvisionalService(
            committed=context.state,
            proposer=replication.proposals,
            journal=Journal(context.disk),
            membership=fork_policy.membership,
            unapplied=fork_policy.unapplied,
            stalled_s=lambda: replication.driver.stalled_s,
            is_usable=fork_policy.may_fork,
            connected=lambda: sorted(self.provisional.by_node()),
            lease_s=context.config.lease.duration_ms / 1000,
            trace=context.tracer,
            log=context.log,
            wall_ms=context.wall_ms,
        )
        self.provisional, self.provisional_acceptor = self._create_sessions(
            state=service.state,
            proposer=service,
            wait_applied=service.wait_applied,
            new_session=partial(AgentSession, renewals=service, for_agent=service.for_agent),
            provisional=True,
            catalog=ForkFeed(
                service.state, lambda: self.regular.catalog, name_all_jobs=context.config.network.name_all_jobs
            ),
        )
        service.on_applied.append(self.provisional.applied)
        service.on_switched.append(self._switch_sessions)

    def _check_sessions_open(self, *, provisional: bool) -> None:
        """Raise SkerryError unless agents of this kind are served now. Only one kind is at a time."""
        node = self._context.node
        if self.fork_service.is_active and not provisional:
            message = f"replica {node} has no quorum, and schedules available jobs provisionally"
            raise SessionDenied(PROVISIONAL_REFUSAL, message, "try another replica, or open a provisional session")
        if provisional and not self.fork_service.is_active:
            raise SessionDenied("not-provisional", f"replica {node} has no active fork", "open a normal session")
        if not provisional:
            self.consistency_guard.check()  # sessions end gradually, and a push may already have passed its barrier

    def _is_catching_up(self) -> bool:
        """Return whether agents should try another replica. With an active fork, the handshake must tell them of it."""
        return not self.fork_service.is_active and not self._replication.condition().permits(Duty.ADMIT_AGENTS)

    async def _switch_sessions(self) -> None:
        if self.fork_service.is_active:
            await self.regular.end_all("the quorum is lost")
        else:
            await self.provisional.end_all("the quorum has returned")

    def _session_share(self) -> float:
        """Return how many sessions this replica would have if they were spread evenly over the shard owners."""
        owners = self._context.state.store.shards.owners
        return len(self._context.state.store.nodes.slot_of) / len(owners) if self._context.node in owners else 0.0

    def _redirect_targets(self) -> list[str]:
        """Return the peers to which agents may be sent. Agents use no relays, so the direct link must work."""
        links = self._replication.links
        direct = [peer for peer in self._replication.healthy_peers() if links.direct(peer, LINK_HEALTHY_NS)]
        return [peer for peer in direct if links.round_trip_s(peer) <= REDIRECT_ROUND_TRIP_S_MAX]

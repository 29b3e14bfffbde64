"""`PeerTransport`, the entry point for replica-to-replica traffic: manages all links and dispatches received items."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import structlog
from msgspec import Struct

from cluster.config.settings import Topology
from cluster.constant_functions import always_empty, always_zero
from cluster.identity.principal import Gate
from cluster.net.interfaces import Network, UpgradeHandler
from cluster.net.topology import PeerRoute
from cluster.protocols import Clock, Rng
from cluster.runtime.clock import Wakeup
from cluster.runtime.majority_clock import MajorityClock
from cluster.telemetry.trace import Tracer
from raft.messages import Message
from raft.transport.framing import (
    LINK_PATH,
    PROTOCOL_VERSION_DIFFERS,
    Call,
    Consensus,
    Identity,
    Item,
    LinkReports,
    Ping,
    Pong,
    Relayed,
    Request,
)
from raft.transport.inbound import LIVE_NS, InboundLink, LinkAcceptor
from raft.transport.outbound import PING_NS_DEFAULT, LinkContext, PeerLink
from raft.transport.relay import RelayedLink, Router
from raft.transport.rpc import Rpc, not_reached
from raft.transport.tracing import WireTrace, counter_of

SWEEP_S = 1.0
NON_MEMBER_LINKS_MAX = 16
"""A replica that is not yet a known member is dialed back only while there are fewer links than this."""
REQUESTS_MAX_DEFAULT = 256


class LinkIdentity(Struct, frozen=True):
    """This replica's identity as presented to peers.

    The callables are evaluated for every handshake, because their values change. See `Identity` for the fields.
    """

    node: str
    store_id: str
    cluster_name: str
    cluster_id: Callable[[], str]
    generation: Callable[[], int] = always_zero
    retired: Callable[[], tuple[str, ...]] = always_empty
    address: str = ""
    members: Callable[[], tuple[str, ...]] = always_empty


class PeerTransport:
    """Carries Raft messages and RPCs between replicas; implements `raft.protocols.Transport`.

    Each directed pair of replicas has one WebSocket. A replica sends only on links that it dialed, so each direction
    can fail independently. In a ring or mesh, `router` may send a peer's traffic through other replicas instead.

    Args:
        peers: Maps replica IDs to ``host:port``; see `set_peers`.
        gate: Authenticates dialers. In clear text, this replica presents its link token.
        deliver: Called with (sender, Raft message, sender's store ID). Must not block.
        serve: Handles an RPC: (sender, method, body) -> body. A SkerryError reaches the caller as a PeerError.
        on_peer_down: Called with (peer, is_refused) when a peer's links are closed and no route to it remains. If its
            port also refuses connections, its process appears to have exited. It may be called repeatedly.
        requests_max: Limit on concurrent incoming RPCs.
        ping_ns: The interval between pings.
        on_rejected: Called with (peer, code) when a peer rejects our handshake.
        wall_clock: Learns the peers' wall clocks from their handshakes and pongs.
    """

    def __init__(
        self,
        *,
        identity: LinkIdentity,
        peers: dict[str, str],
        gate: Gate,
        tracer: Tracer,
        clock: Clock,
        rng: Rng,
        deliver: Callable[[str, Message, str], None],
        serve: Callable[[str, str, bytes], Awaitable[bytes]],
        network: Network,
        on_peer_down: Callable[[str, bool], None],
        requests_max: int = REQUESTS_MAX_DEFAULT,
        ping_ns: int = PING_NS_DEFAULT,
        on_rejected: Callable[[str, str], None] = lambda peer, code: None,
        topology: Topology = "star",
        wall_clock: MajorityClock | None = None,
    ) -> None:
        self._identity = identity
        self._addresses: dict[str, str] = {}
        self._tracer = tracer
        self._clock = clock
        self._network = network
        self._deliver = deliver
        self._on_peer_down = on_peer_down
        self._log = structlog.get_logger("links").bind(node=identity.node)
        self._context = LinkContext(
            self._current_identity, gate.link_token, clock, rng, tracer, self._log, ping_ns, on_rejected, wall_clock
        )
        self._links: dict[str, PeerLink] = {}
        self._relayed: dict[str, RelayedLink] = {}
        self._sampled_methods: set[str] = set()
        self._rpc = Rpc(
            tracer,
            serve,
            self._link_to,
            clock=clock,
            requests_max=requests_max,
            sampled_methods=self._sampled_methods,
            log=self._log,
        )
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._acceptor = LinkAcceptor(
            identity=self._current_identity,
            peers=self._addresses,
            gate=gate,
            on_hello=self._on_hello,
            clock=clock,
            wall_ns=wall_clock.local_ns if wall_clock else lambda: 0,
            tracer=tracer,
            on_item=self._received,
            on_silent=self._check_peer_down,
            log=self._log,
        )
        self.router: Router | None = None
        if topology != "star":
            self.router = Router(
                identity.node,
                topology,
                self._context,
                members=self._addresses,
                links=self._links,
                acceptor=self._acceptor,
                relayed=self._relayed,
                on_item=self._received_relayed,
                on_broken=self._rpc.fail_pending,
                on_unreachable=self._check_peer_down,
            )
        self._stopping = Wakeup()
        self._stopped: asyncio.Event = asyncio.Event()
        self._running = False
        self.set_peers(peers)

    def set_peers(self, replicas: Mapping[str, str]) -> None:
        """Replace the set of peers, given as replica ID to ``host:port``. The local ID is ignored.

        A peer without an address is dialed at the address that it advertises. A removed peer still gets responses while
        it stays connected.
        """
        self._addresses.clear()  # mutate in place: the acceptor holds a reference
        self._addresses |= {peer: replicas[peer] for peer in sorted(replicas) if peer != self._identity.node}
        self._drop_non_members()
        for peer, address in self._addresses.items():
            if address:
                self._connect(peer, address)
        if self.router is not None:
            self.router.wake()

    def address(self, peer: str) -> str:
        """Return the address at which a peer is dialed, or "" if unknown."""
        link = self._links.get(peer)
        return link.address if link is not None else self._addresses.get(peer, "")

    def send(self, to: str, message: Message) -> None:
        """Queue a Raft message without blocking. It is dropped if the link is down or the queue is full."""
        link = self._relayed.get(to) or self._links.get(to)
        if link is not None:
            link.send(message)

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        """Send an RPC to a peer and return the response body.

        Raises:
            PeerNotReached: The request was definitely not sent (outcome ``not-done``).
            PeerUnreachable: The request was sent but no response arrived (outcome ``unknown``).
            PeerError: The peer responded with an error.
        """
        link = self._link_to(to)
        if link is None:
            raise not_reached(to, method, "no such peer")
        return await self._rpc.request(link, method, body, timeout_s=timeout_s)

    def trace_by_sampling(self, method: str) -> None:
        """Trace only a sample of the requests of a frequent RPC method."""
        self._sampled_methods.add(method)

    def sockets(self) -> dict[str, UpgradeHandler]:
        """Return the upgrade handlers that the link port must serve."""
        return {LINK_PATH: self._acceptor.handle}

    async def run(self) -> None:
        """Keep links to all peers connected until cancelled or closed."""
        assert not self._running, "the transport can only run once"
        self._running = True
        try:
            # A refused connection is not kept, because the peer's address may lead to another process next time.
            async with self._network.client(reuse=False) as client:
                self._context.client = client
                await self._run_links()
        finally:
            self._acceptor.close()
            await self._rpc.close()
            self._context.client = None
            self._stopped.set()

    async def close(self) -> None:
        """Close all links and wait for `run` to return."""
        self._stopping.set()
        if self._running:
            await self._stopped.wait()

    def linked_peers(self) -> list[str]:
        """Return the sorted IDs of peers with an open outbound link or a working route."""
        return [peer for peer in self._addresses if (link := self._link_to(peer)) is not None and link.connected]

    def silent_ms(self) -> int:
        """Return the time since the last pong of any peer, or 0 if none is overdue."""
        silent_ns = self._clock.now_ns() - self._context.last_pong_ns
        return silent_ns // 1_000_000 if self._tasks and silent_ns > 2 * self._context.ping_ns else 0

    def peers_with_other_rules(self) -> list[str]:
        """Return the sorted IDs of the peers that refuse a link because they run another version."""
        return sorted(peer for peer, link in self._links.items() if link.down_reason == PROTOCOL_VERSION_DIFFERS)

    def responsive_peers(self, within_ns: int) -> list[str]:
        """Return the sorted IDs of peers that sent a pong in the last `within_ns`, directly or along their route."""
        now_ns = self._clock.now_ns()
        return [
            peer
            for peer in self.linked_peers()
            if (
                now_ns - link.pong_ns < within_ns if (link := self._relayed.get(peer)) else self.direct(peer, within_ns)
            )
        ]

    def direct(self, peer: str, within_ns: int) -> bool:
        """Return whether a peer is linked in both directions and sent a pong on that link in the last `within_ns`."""
        now_ns, link, heard_ns = self._clock.now_ns(), self._links.get(peer), self._acceptor.heard_ns(peer)
        if link is None or link.session is None or heard_ns is None:
            return False
        return now_ns - link.session.last_pong_ns < within_ns and now_ns - heard_ns < LIVE_NS

    def round_trip_s(self, peer: str) -> float:
        """Return the latest end-to-end round-trip time to a linked peer."""
        return (self._relayed.get(peer) or self._links[peer]).rtt_ns / 1e9

    def routes(self) -> tuple[PeerRoute, ...]:
        """Return the route to every peer, sorted by ID."""
        responsive = self.responsive_peers(LIVE_NS)
        return tuple(
            PeerRoute(
                peer,
                self._relayed[peer].path[1:-1] if peer in self._relayed else (),
                round(1000 * self.round_trip_s(peer), 2) if peer in responsive else None,
                self.direct(peer, LIVE_NS),
            )
            for peer in self._addresses
        )

    async def _run_links(self) -> None:
        async with asyncio.TaskGroup() as self._group:
            for link in self._links.values():
                self._start(link)
            routing = [self._group.create_task(self.router.run(), name="router")] if self.router else []
            self._acceptor.sweep()
            while not await self._stopping.wait(SWEEP_S):
                self._acceptor.sweep()
                self._drop_non_members()
            self._group = None
            for task in (*self._tasks.values(), *routing):
                task.cancel()

    def _connect(self, peer: str, address: str) -> None:
        """Create the link to `peer`, or update its address."""
        link = self._links.get(peer)
        if link is not None:
            link.set_address(address)
            return
        link = self._links[peer] = PeerLink(
            self._context, peer, address, on_lost=self._link_lost, on_absent=self._check_peer_down
        )
        if self._group is not None:
            self._start(link)

    def _start(self, link: PeerLink) -> None:
        assert self._group is not None, "the transport is not running"
        if not self._tasks:  # no pong was due while the replica started, or had no peer
            self._context.last_pong_ns = self._clock.now_ns()
        name = f"link {self._identity.node}~{link.peer}"
        self._tasks[link.peer] = self._group.create_task(link.run(), name=name)

    def _drop_non_members(self) -> None:
        """Drop the links to non-members that are no longer connected to us."""
        for peer in [peer for peer in self._links if peer not in self._addresses and self._acceptor.count(peer) == 0]:
            link = self._links.pop(peer)
            task = self._tasks.pop(peer, None)
            if task is not None:
                task.cancel()
                self._rpc.fail_pending(link, "it is no longer a member")

    def _on_hello(self, peer: str, address: str) -> None:
        """Dial a connecting peer back at its advertised address, unless its address is already known."""
        known = bool(self._addresses.get(peer))
        if address and not known and (peer in self._addresses or len(self._links) < NON_MEMBER_LINKS_MAX):
            self._connect(peer, address)

    def _received(self, inbound: InboundLink, item: Item, size_bytes: int) -> None:
        """Dispatch a received item, testing the most frequent types first."""
        peer = inbound.peer
        link = self._links.get(peer)
        if link is None:
            return  # no link to respond on
        if isinstance(item, Consensus):
            if item.counter:
                link.trace.received(item.message, f"{peer}/{inbound.incarnation}/{item.counter}", size_bytes)
            self._deliver(peer, item.message, inbound.store_id)
        elif isinstance(item, Ping):
            link.send_control(self._context.pong(item))
        elif isinstance(item, Pong):
            if link.on_pong(item) and self.router is not None:
                self.router.measured(link)
        elif isinstance(item, Relayed):
            if self.router is not None:
                self.router.on_relayed(inbound, item)
        elif isinstance(item, LinkReports):
            if self.router is not None:
                self.router.on_reports(inbound, item)
        else:
            self._received_call(link.trace, peer, inbound.incarnation, item, size_bytes)

    def _received_relayed(self, trace: WireTrace, envelope: Relayed, item: Consensus | Call) -> None:
        """Dispatch a relayed item as if its origin had sent it directly."""
        peer, via, origin, size_bytes = envelope.path[0], envelope.path[1:-1], envelope.origin, len(envelope.payload)
        if isinstance(item, Consensus):
            if item.counter:
                trace.received(item.message, f"{peer}/{origin.incarnation}/{item.counter}", size_bytes, via=via)
            self._deliver(peer, item.message, origin.store_id)
        else:
            self._received_call(trace, peer, origin.incarnation, item, size_bytes, via=via)

    def _received_call(
        self, trace: WireTrace, peer: str, incarnation: str, call: Call, size_bytes: int, **more: Any
    ) -> None:
        if counter := counter_of(call):
            trace.received_call(call, f"{peer}/{incarnation}/{counter}", size_bytes, **more)
        if isinstance(call, Request):
            self._rpc.serve(peer, call)
        else:
            self._rpc.on_response(peer, call)

    def _link_to(self, peer: str) -> PeerLink | RelayedLink | None:
        return self._relayed.get(peer) or self._links.get(peer)

    def _link_lost(self, link: PeerLink, reason: str) -> None:
        self._rpc.fail_pending(link, reason)
        if self.router is not None:
            self.router.wake()
        self._check_peer_down(link.peer)

    def _check_peer_down(self, peer: str) -> None:
        """Report a peer as down if both directions are closed and it has no route."""
        link = self._links.get(peer)
        if link is not None and not link.connected and not self._acceptor.count(peer) and peer not in self._relayed:
            self._on_peer_down(peer, link.absent)

    def _current_identity(self) -> Identity:
        me = self._identity
        return Identity(
            node=me.node,
            store_id=me.store_id,
            incarnation=self._tracer.incarnation,
            cluster_name=me.cluster_name,
            cluster_id=me.cluster_id(),
            generation=me.generation(),
            retired=me.retired(),
            members=me.members(),
            address=me.address,
        )

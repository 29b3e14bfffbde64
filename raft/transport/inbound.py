"""Inbound links: accept handshakes from peers, decode their frames and close silent connections."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from cluster.errors import ProtocolViolation, SkerryError
from cluster.http.problems import PROBLEM_TYPE, REFUSED_HEADER, STATUSES
from cluster.identity.principal import Gate, Principal, Role
from cluster.net.interfaces import Channel, ChannelClosed, NotAnUpgrade, Response, UpgradeRequest
from cluster.protocols import Clock
from cluster.telemetry.trace import Tracer
from raft.transport.framing import (
    BAD_HELLO,
    FRAME_BYTES_MAX,
    HELLO_HEADER,
    PROTOCOL_VERSION,
    RETIRED_STORE,
    STOPPING,
    TOO_MANY_LINKS,
    Hello,
    Identity,
    Item,
    LiveLink,
    Rejection,
    Welcome,
    check_hello,
    decode_frame,
    decode_hello,
    decode_item,
    encode_welcome,
)

LIVE_NS = 1_500_000_000
"""A link that was active this recently belongs to a live process (dialers ping every 250 ms by default)."""
SILENT_NS = 10_000_000_000
"""A link that is silent for this long is closed."""
LINKS_PER_PEER_MAX = 64
REJECTION_LOG_INTERVAL_NS = 5_000_000_000
CLOSE_S = 0.2
_ONLY_REPLICAS = "this path is only for Skerry replicas"


class InboundLink:
    """One accepted link from a peer."""

    __slots__ = ("channel", "heard_ns", "incarnation", "peer", "principal", "store_id")

    def __init__(self, hello: Hello, principal: Principal, channel: Channel, now_ns: int) -> None:
        self.principal = principal
        self.peer = hello.node
        self.store_id = hello.store_id
        self.incarnation = hello.incarnation
        self.channel = channel
        self.heard_ns = now_ns

    def live(self) -> LiveLink:
        """Return the dialer's authenticated identity."""
        return LiveLink(self.peer, self.incarnation, self.store_id)

    def cut(self) -> None:
        """Abort the connection, discarding buffered data."""
        self.channel.cut()


OnItem = Callable[[InboundLink, Item, int], None]


class LinkAcceptor:
    """Accepts links at ``/v1/links``.

    Args:
        identity: Returns the local replica's current identity.
        peers: A live view of the known replica IDs.
        gate: Authenticates the dialer.
        on_hello: Called with a peer's ID and advertised address, before any of its items.
        wall_ns: Returns this machine's Unix time for the dialer, or 0.
        on_item: Called with the link, the decoded item and its size in bytes.
        on_silent: Called when the last link from a peer has closed.
    """

    def __init__(
        self,
        *,
        identity: Callable[[], Identity],
        peers: Collection[str],
        gate: Gate,
        on_hello: Callable[[str, str], None],
        clock: Clock,
        wall_ns: Callable[[], int],
        tracer: Tracer,
        on_item: OnItem,
        on_silent: Callable[[str], None],
        log: Any,
    ) -> None:
        self._identity = identity
        self._peers = peers
        self._gate = gate
        self._on_hello = on_hello
        self._clock = clock
        self._wall_ns = wall_ns
        self._swept_ns = 0
        self._tracer = tracer
        self._on_item = on_item
        self._on_silent = on_silent
        self._log = log
        self._links: dict[str, list[InboundLink]] = {}
        self._rejections_logged: dict[tuple[str, str], int] = {}
        self._closing = False

    def heard_ns(self, peer: str) -> int | None:
        """Return when a frame last arrived from `peer`, or None if it has no link."""
        return max((link.heard_ns for link in self._links.get(peer, ())), default=None)

    def count(self, peer: str) -> int:
        """Return the number of open links from `peer`."""
        return len(self._links.get(peer, ()))

    def has_other_process(self, peer: str, incarnation: str) -> bool:
        """Return whether a live process other than `incarnation` is connected as `peer`."""
        now_ns, links = self._clock.now_ns(), self._links.get(peer, ())
        return any(link.incarnation != incarnation and now_ns - link.heard_ns < LIVE_NS for link in links)

    async def handle(self, request: UpgradeRequest) -> Response | None:
        """Validate the handshake, then receive frames until the link closes."""
        try:
            hello = decode_hello(request.header(HELLO_HEADER))
        except ProtocolViolation as error:
            return self._reject("?", Rejection(BAD_HELLO, str(error), _ONLY_REPLICAS), request)
        try:
            principal = self._gate.admit(request, (Role.REPLICA,))
            principal.check(hello.node)
        except SkerryError as error:
            return self._reject(hello.node, Rejection(error.code, error.message, error.hint), request)
        rejection = self._check(hello)
        if rejection is not None:
            return self._reject(hello.node, rejection, request)
        try:
            channel = await request.accept(frame_bytes_max=FRAME_BYTES_MAX, close_s=CLOSE_S)
        except NotAnUpgrade as error:
            return self._reject(hello.node, Rejection(BAD_HELLO, str(error), _ONLY_REPLICAS), request)
        except ConnectionError:  # the dialer abandoned this attempt
            return Response(400)
        link = InboundLink(hello, principal, channel, self._clock.now_ns())
        self._on_hello(hello.node, hello.address)
        self._register(link)
        try:
            await self._send_welcome(channel)
            await self._receive(link)
        except ConnectionError as error:
            self._log.info("link ended early", peer=link.peer, why=type(error).__name__)
        finally:
            self._unregister(link)
        return None

    def sweep(self) -> None:
        """Close links that are silent, or whose store or certificate is retired. Call this about once a second."""
        now_ns, retired = self._clock.now_ns(), self._identity().retired
        previous_ns, self._swept_ns = self._swept_ns, now_ns
        for links in list(self._links.values()):
            for link in tuple(links):
                # Only the silence up to the previous sweep counts, because this process may have stalled since.
                if previous_ns - link.heard_ns > SILENT_NS:
                    self._log.info("closing a silent link", peer=link.peer)
                    link.cut()
                elif link.store_id in retired:
                    self._log.info(
                        "closing the link of a removed or replaced store", peer=link.peer, code=RETIRED_STORE
                    )
                    link.cut()
                elif self._gate.is_revoked(link.principal):
                    self._log.info("closing the link of a revoked certificate", peer=link.peer)
                    link.cut()

    def close(self) -> None:
        """Close all links and reject new ones."""
        self._closing = True
        for links in list(self._links.values()):
            for link in tuple(links):
                link.cut()

    def _check(self, hello: Hello) -> Rejection | None:
        if self._closing:
            return Rejection(STOPPING, f"{self._identity().node} is stopping", "no action needed: the peer reconnects")
        links = self._links.get(hello.node, ())
        if len(links) >= LINKS_PER_PEER_MAX:
            return Rejection(TOO_MANY_LINKS, f"{hello.node} has {len(links)} links open", "retry")
        now_ns = self._clock.now_ns()
        live = tuple(
            link.live()
            for peer_links in self._links.values()
            for link in peer_links
            if now_ns - link.heard_ns < LIVE_NS
        )
        return check_hello(hello, self._identity(), self._peers, live)

    def _reject(self, node: str, rejection: Rejection, request: UpgradeRequest) -> Response:
        now_ns = self._clock.now_ns()
        key = (node if node in self._peers else "?", rejection.code)
        if (
            rejection.code != STOPPING
            and now_ns - self._rejections_logged.get(key, -REJECTION_LOG_INTERVAL_NS) >= REJECTION_LOG_INTERVAL_NS
        ):
            self._rejections_logged[key] = now_ns
            self._log.error(
                "link refused",
                peer=node,
                code=rejection.code,
                why=rejection.message,
                hint=rejection.hint,
                ip=request.remote,
            )
            self._tracer.emit("conn", peer=node, what="refused", why=rejection.code, by=self._tracer.node)
        status = STATUSES.get(rejection.code, 400 if rejection.code == BAD_HELLO else 409)
        document = {
            "type": f"urn:skerry:problem:{rejection.code}",
            "title": rejection.code,
            "status": status,
            "detail": rejection.message,
            "code": rejection.code,
            "hint": rejection.hint,
            "retryable": False,
            "outcome": "not-done",
        }
        return Response(status, msgspec.json.encode(document), PROBLEM_TYPE, {REFUSED_HEADER: rejection.code})

    async def _send_welcome(self, channel: Channel) -> None:
        me = self._identity()
        welcome = Welcome(PROTOCOL_VERSION, me.node, me.store_id, me.incarnation, me.cluster_id, self._wall_ns())
        await channel.send_bytes(encode_welcome(welcome))

    def _register(self, link: InboundLink) -> None:
        """Register a link. One process may have several: it closes the older ones once the new one works."""
        links = self._links.setdefault(link.peer, [])
        for other in tuple(links):
            if other.incarnation != link.incarnation:
                other.cut()  # `check_hello` has established that its process is dead
        links.append(link)

    def _unregister(self, link: InboundLink) -> None:
        self._links[link.peer].remove(link)
        if not self._links[link.peer]:
            self._on_silent(link.peer)

    async def _receive(self, link: InboundLink) -> None:
        channel = link.channel
        try:
            while True:
                self._handle_frame(link, await channel.receive())
        except ChannelClosed:
            return
        except ProtocolViolation as error:
            self._report_violation(link, str(error))
            link.cut()

    def _handle_frame(self, link: InboundLink, data: bytes) -> None:
        """Decode a frame and dispatch its items; raises ProtocolViolation."""
        link.heard_ns = self._clock.now_ns()
        frame = decode_frame(data)
        self._tracer.observe(frame.lc, frame.hlc)
        for raw in frame.items:
            self._on_item(link, decode_item(raw), len(raw))

    def _report_violation(self, link: InboundLink, why: str) -> None:
        self._log.error("link closed: protocol violation by the peer", peer=link.peer, why=why[:300])
        self._tracer.emit("conn", peer=link.peer, what="closed", why="protocol-violation")

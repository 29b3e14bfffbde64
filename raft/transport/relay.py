"""Relaying for the ``ring`` and ``mesh`` topologies: measure links, exchange reports and carry items along routes.

This is link-state routing with source routes. Each replica reports the round-trip times of its own links, and passes on
the reports of others. The origin of an item writes the whole path into its envelope, so replicas that disagree about
the network cannot form a loop. A relay never decodes, answers or resends what it carries.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from itertools import pairwise

from cluster.config.settings import Topology
from cluster.errors import ProtocolViolation
from cluster.net.topology import Path, compute_routes, reported_delay_ms, working_links
from cluster.runtime.clock import Wakeup
from raft.messages import Message
from raft.transport.framing import (
    Call,
    Consensus,
    Item,
    LinkReport,
    LinkReports,
    Origin,
    Ping,
    Pong,
    Relayed,
    check_relayed,
    decode_item,
    encode_item,
)
from raft.transport.inbound import InboundLink, LinkAcceptor
from raft.transport.outbound import SUSPECT_PINGS, UNRESPONSIVE_NS, LinkContext, PeerLink, clock_offset_ns
from raft.transport.tracing import WireTrace

DOWN_NS_MIN = 500_000_000
"""A link is reported as down after `SUSPECT_PINGS` ping intervals without a pong, but not sooner than this."""
SAMPLES = 4
"""A link's delay is the least of this many round trips, which filters out pauses of either process."""
REPORT_PINGS = 4
"""Reports are sent when they change, and again after this many ping intervals in case they were lost."""


class RelayedLink:
    """The way to one peer through other replicas. Like `PeerLink`, it implements `rpc.Link`.

    Attributes:
        path: The route in use; empty while the peer is reached directly or not at all.
        rtt_ns: The latest end-to-end round trip; 0 until it is measured.
        pong_ns: When the latest end-to-end pong arrived.
    """

    down_reason = "no response through the relays"

    def __init__(self, context: LinkContext, peer: str, post: Callable[[Path, bytes], str]) -> None:
        self.peer = peer
        self.path: Path = ()
        self.trace = WireTrace(context.tracer, peer)
        self.rtt_ns = 0
        self.pong_ns = 0
        self._clock = context.clock
        self._post = post
        self._incarnation = ""
        self._ahead_ns: int | None = None
        self._ponged = asyncio.Event()

    @property
    def connected(self) -> bool:
        """Whether the peer itself has recently answered a ping along a route."""
        return bool(self.path) and self._ahead_ns is not None and self._clock.now_ns() - self.pong_ns < UNRESPONSIVE_NS

    def send(self, message: Message) -> None:
        """Queue a Raft message for the first relay, or drop it."""
        counter = self.trace.number(message)
        data = encode_item(Consensus(counter, message))
        if why := self._post(self.path, data):
            self.trace.drop(message, why)
        elif counter:
            self.trace.sent(message, counter, len(data), via=self.path[1:-1])

    def send_call(self, call: Call) -> bool:
        """Queue a request or response for the first relay; return False if that is impossible."""
        data = encode_item(call)
        if not self.path or self._post(self.path, data):
            return False
        self.trace.sent_call(call, len(data), via=self.path[1:-1])
        return True

    def cancel_request(self, request_id: int) -> bool:
        """Return False: a relayed request cannot be taken back."""
        return False

    def ping(self) -> None:
        """Probe the route. The ping's number is the time of sending, which the pong returns."""
        self._post(self.path, encode_item(Ping(0, self._clock.now_ns())))

    def on_pong(self, pong: Pong, incarnation: str) -> None:
        """Record the round trip and the peer's clock offset."""
        self.pong_ns = self._clock.now_ns()
        self.rtt_ns = max(1, self.pong_ns - pong.number)
        known_ns = self._ahead_ns if incarnation == self._incarnation else None
        self._ahead_ns, self._incarnation = clock_offset_ns(known_ns, pong, self.pong_ns), incarnation
        self._ponged.set()

    def peer_clock_ns(self, after_s: float) -> int:
        """Estimate the peer's clock `after_s` seconds from now; 0 if unknown."""
        return 0 if self._ahead_ns is None else max(1, self._clock.now_ns() + self._ahead_ns + int(after_s * 1e9))

    async def wait_up(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for a pong, and return whether the peer is connected."""
        self._ponged.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._ponged.wait()
        return self.connected


class Router:
    """Keeps this replica's routes up to date, and relays the items of other members.

    Args:
        members: A live view of the other members' IDs.
        links: A live view of the direct links.
        relayed: Updated in place to hold the peers whose route has a relay.
        on_item: Called with a Raft message or call that was relayed to this replica: (trace, envelope, item).
        on_broken: Called with the link of a route that has stopped working, and the reason.
        on_unreachable: Called with a peer to which no route remains.

    Attributes:
        paths: The route to each peer that has one.
        changes: How often a route has changed.
        outcomes: Counts the envelopes from other replicas: ``forwarded``, ``delivered``, or why they were dropped.
    """

    def __init__(
        self,
        node: str,
        topology: Topology,
        context: LinkContext,
        *,
        members: Collection[str],
        links: Mapping[str, PeerLink],
        acceptor: LinkAcceptor,
        relayed: dict[str, RelayedLink],
        on_item: Callable[[WireTrace, Relayed, Consensus | Call], None],
        on_broken: Callable[[PeerLink | RelayedLink, str], None],
        on_unreachable: Callable[[str], None],
    ) -> None:
        self.paths: dict[str, Path] = {}
        self.changes = 0
        self.outcomes: Counter[str] = Counter()
        self._topology = topology
        self._context = context
        self._members = members
        self._links = links
        self._acceptor = acceptor
        self._relayed = relayed
        self._on_item = on_item
        self._on_broken = on_broken
        self._on_unreachable = on_unreachable
        self._node = node
        self._down_ns = max(DOWN_NS_MIN, int(SUSPECT_PINGS * context.ping_ns))
        self._reports = {self._node: LinkReport(0, {})}
        self._reports_changed = False
        self._reporting: dict[str, str] = {}
        """The incarnation of each peer that has sent reports. A peer in a star sends none, and relays nothing."""
        self._samples: dict[str, deque[tuple[int, int]]] = {}
        """For each direct link, the latest pongs as (arrival, round trip) in nanoseconds."""
        self._known: dict[str, RelayedLink] = {}
        self._wakeup = Wakeup()

    async def run(self) -> None:
        """Update the routes, probe them and send reports until cancelled."""
        clock, ping_ns = self._context.clock, self._context.ping_ns
        ping_due_ns = report_due_ns = 0
        while True:
            now_ns = clock.now_ns()
            self._update_own_report(now_ns)
            if self._reports_changed or report_due_ns <= now_ns:
                report_due_ns = now_ns + REPORT_PINGS * ping_ns
                self._send_reports(self._members)
            if self._reports_changed:
                self._reports_changed = False
                self._update_routes()
            if ping_due_ns <= now_ns:
                ping_due_ns = now_ns + ping_ns
                for link in self._relayed.values():
                    link.ping()
            expiries_ns = [samples[-1][0] + self._down_ns for samples in self._samples.values()]
            await self._wakeup.wait((min([ping_due_ns, *expiries_ns]) - now_ns) / 1e9)

    def wake(self) -> None:
        """Look at the links and members again, because one has changed."""
        self._wakeup.set()

    def measured(self, link: PeerLink) -> None:
        """Record the pong that a direct link has just received."""
        if link.peer not in self._members:
            return
        if link.peer not in self._samples:
            self._samples[link.peer] = deque(maxlen=SAMPLES)
            self._send_reports([link.peer])
            self.wake()
        self._samples[link.peer].append((self._context.clock.now_ns(), link.rtt_ns))

    # ---- reports and routes ----

    def on_reports(self, inbound: InboundLink, item: LinkReports) -> None:
        """Keep the newest report of each member. Only members are believed."""
        if inbound.peer not in self._members:
            return
        if self._reporting.get(inbound.peer) != inbound.incarnation:
            self._reporting[inbound.peer] = inbound.incarnation
            self._send_reports([inbound.peer])
            self.wake()
        for node, report in item.reports.items():
            known = self._reports.get(node)
            if node == self._node:
                if known is not None and report.version >= known.version and report != known:
                    # A previous incarnation wrote it. Overtake it, as OSPF does (RFC 2328, section 13.4).
                    self._set_report(node, LinkReport(report.version + 1, known.delays_ms))
                    self.wake()
            elif node in self._members and (known is None or report.version > known.version):
                self._set_report(node, report)
                self.wake()

    def _set_report(self, node: str, report: LinkReport) -> None:
        self._reports[node] = report
        self._reports_changed = True

    def _update_own_report(self, now_ns: int) -> None:
        for peer, samples in list(self._samples.items()):
            link = self._links.get(peer)
            if link is None or not link.connected or now_ns - samples[-1][0] >= self._down_ns:
                del self._samples[peer]
        own = self._reports[self._node]
        delays_ms = {peer: self._delay_ms(peer, own.delays_ms.get(peer)) for peer in self._members}
        if delays_ms != own.delays_ms:
            self._set_report(self._node, LinkReport(own.version + 1, delays_ms))
        for table in (self._reports, self._reporting):
            for node in [node for node in table if node != self._node and node not in self._members]:
                del table[node]

    def _delay_ms(self, peer: str, previous_ms: int | None) -> int | None:
        session = self._links[peer].session if peer in self._samples else None
        if session is None or self._reporting.get(peer) != session.welcome.incarnation:
            return None
        return reported_delay_ms(previous_ms, min(rtt_ns for _, rtt_ns in self._samples[peer]) // 1_000_000)

    def _send_reports(self, peers: Collection[str]) -> None:
        item = LinkReports(dict(self._reports))
        for peer in peers:
            if (link := self._links.get(peer)) is not None:
                link.send_control(item)

    def _update_routes(self) -> None:
        delays = {node: report.delays_ms for node, report in self._reports.items()}
        graph = working_links(self._node, delays)
        # Where a ring is broken in two places, a working direct link is better than no route.
        paths = compute_routes("star", self._node, delays) | compute_routes(self._topology, self._node, delays)
        before, self.paths = self.paths, paths
        for peer in sorted(before | paths):
            old, new = before.get(peer, ()), paths.get(peer, ())
            if old == new:
                continue
            broken = not all(other in graph.get(one, ()) for one, other in pairwise(old))
            previous = self._relayed.get(peer) or self._links.get(peer)
            self._use(peer, new)
            self.changes += 1
            why = "link-down" if broken else "better" if old else "link-up"
            delay_ms = sum(graph[one][other] for one, other in pairwise(new))
            self._context.tracer.emit(
                "path",
                to=peer,
                path=new,
                why=why,
                delay_ms=delay_ms,
                direct=peer in graph[self._node],
                topology=self._topology,
            )
            if len(old) > 2 or len(new) > 2:
                self._context.log.info("route changed", peer=peer, path=" > ".join(new) or "none", why=why)
                if broken and previous is not None:
                    self._on_broken(previous, "its route failed")
            if not new:
                self._on_unreachable(peer)
        self._known = {peer: link for peer, link in self._known.items() if peer in self._members}

    def _use(self, peer: str, path: Path) -> None:
        """Send to `peer` along `path`. Without a relay in it, or without a path, the direct link is used."""
        if len(path) > 2:
            link = self._relayed[peer] = self._link_to(peer)
            link.path = path
            link.ping()
        elif peer in self._relayed:
            self._relayed.pop(peer).path = ()

    def _link_to(self, peer: str) -> RelayedLink:
        if peer not in self._known:
            self._known[peer] = RelayedLink(self._context, peer, self._post)
        return self._known[peer]

    # ---- envelopes ----

    def on_relayed(self, inbound: InboundLink, envelope: Relayed) -> None:
        """Forward an envelope to the next replica on its path or, at its destination, open it."""
        path = envelope.path
        why = check_relayed(envelope, inbound.live(), self._context.identity(), self._members)
        if not why and path[-1] == self._node:
            why = self._open(envelope)
        elif not why:
            why = self._enqueue(path[path.index(self._node) + 1], envelope)
        self.outcomes[why or ("delivered" if path[-1] == self._node else "forwarded")] += 1
        if why:
            self._context.tracer.emit("drop", to=path[-1], why=why, type="relayed", fr=inbound.peer)

    def _open(self, envelope: Relayed) -> str:
        """Handle an envelope for this replica. Return why it was dropped, or ""."""
        origin, incarnation = envelope.path[0], envelope.origin.incarnation
        if self._acceptor.has_other_process(origin, incarnation):
            return "duplicate-node"
        try:
            item: Item = decode_item(envelope.payload)
        except ProtocolViolation:
            return "malformed"  # not the fault of the relay, so its link stays open
        if isinstance(item, Relayed | LinkReports):
            return "malformed"
        if isinstance(item, Ping):
            self._post(envelope.path[::-1], encode_item(self._context.pong(item)))
        elif isinstance(item, Pong):
            link = self._link_to(origin)
            link.on_pong(item, incarnation)
            if self._context.wall_clock is not None:
                self._context.wall_clock.observe(origin, item.wall_ns, link.rtt_ns)
        else:
            self._on_item(self._link_to(origin).trace, envelope, item)
        return ""

    def _post(self, path: Path, payload: bytes) -> str:
        me = self._context.identity()
        origin = Origin(me.store_id, me.incarnation, me.cluster_id, me.generation)
        return self._enqueue(path[1], Relayed(path, origin, payload))

    def _enqueue(self, peer: str, envelope: Relayed) -> str:
        """Queue an envelope on the direct link to `peer`. Return why it was dropped, or ""."""
        link = self._links.get(peer)
        if link is None or not link.connected:
            return "down"
        return "" if link.send_relayed(encode_item(envelope)) else "full"

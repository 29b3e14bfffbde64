"""Pair each packet that a member sent with its arrival at another member. No I/O.

Addresses and ports may be translated between the two sightings. A TCP segment is then recognized by its sequence and
acknowledgement numbers, and any other packet by its IP ID and size. The first match links the two sockets, which also
gives a target to their packets that never arrive.

Every packet in a capture was meant for a member (see `selection`). It counts as dropped only if its target was recorded
for as long as the packet could have been under way.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import islice
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from chaos.errors import TraceUnreadable
from chaos.trace.packets.coverage import Coverage, first_between
from chaos.trace.packets.flows import MOVES_PER_STEP, Budget, Flow, Message
from chaos.trace.packets.headers import ACK, SYN, Endpoint, Header, Protocol, read_header
from chaos.trace.packets.model import Capture, CaptureInfo, Fate, Packet, Sighting, Traffic

PROMPT_US: Final = 1_000
"""A packet that nothing holds back usually arrives within this time."""
DELAYED_US: Final = 10_000
TRANSIT_US_MAX: Final = 1_000_000
"""How long a packet may be under way, in addition to known delays."""
MTU_BYTES: Final = 1500
SIGHTINGS_MAX: Final = 6_000_000
STEPS_PER_SIGHTING: Final = 20
SENDERS_MAX: Final = 32
"""How many sockets with identical datagrams under way are compared with a translated datagram."""

_SENT: Final = attrgetter("sent_us")

Fingerprint = tuple[object, ...]
Periods = Sequence[tuple[float, float]]


def match(capture: Capture, delay_us_max: int = 0, slowed_us: Periods = ()) -> Traffic:
    """Return what became of each packet. A damaged capture gives the packets before the damage.

    Args:
        delay_us_max: The longest time for which the run's faults may have held a packet back.
        slowed_us: The start and end of each fault that delays packets or limits the bandwidth.
    """
    info, damage = capture.info, ""
    matcher = _Matcher(info, delay_us_max, slowed_us)
    try:
        for count, sighting in enumerate(capture.sightings):
            if count >= SIGHTINGS_MAX:
                raise TraceUnreadable(f"the capture has more than {SIGHTINGS_MAX} packets")
            matcher.add(sighting)
        matcher.flush()
    except TraceUnreadable as error:
        damage = str(error)
        info = replace(info, until_us=max(info.since_us, min(info.until_us, matcher.now_us - info.clock_error_us)))
    return Traffic(info, matcher.packets(Coverage(info)), damage, matcher.unpaired_us)


class _Matcher:
    def __init__(self, info: CaptureInfo, delay_us_max: int, slowed_us: Periods) -> None:
        self.now_us = 0
        self.unpaired_us: dict[tuple[str, str], list[int]] = {}
        self._parts_us: dict[tuple[str, str], list[int]] = {}
        """The times of datagrams whose sending was not captured, keyed as `unpaired_us`. The target "" means any."""
        self._socket_parts_us: dict[Flow, list[int]] = {}
        """The times of datagrams whose sending was not captured, by receiving socket."""
        self._slowed_starts_us = sorted(since_us for since_us, _ in slowed_us)
        self._slowed_ends_us = sorted(until_us for _, until_us in slowed_us)
        self._info = info
        self._delay_us_max = delay_us_max
        self._coverage = Coverage(info)
        self._budget = Budget()
        self._messages: list[Message] = []
        self._forged: list[Packet] = []
        self._arrivals: deque[tuple[Sighting, Header]] = deque()
        self._flows: dict[tuple[Protocol, Endpoint, Endpoint], Flow] = {}
        self._by_tcp_number: dict[int, Flow] = {}
        self._datagrams: dict[Fingerprint, OrderedDict[Flow, list[Message]]] = {}
        """The UDP datagrams, resets and refusals that have not arrived."""

    def add(self, sighting: Sighting) -> None:
        """Take the next sighting."""
        self.now_us = sighting.at_us
        self._budget.steps += STEPS_PER_SIGHTING
        # Arrivals wait, because by another node's clock a packet can arrive before it was sent.
        while self._arrivals and self._arrivals[0][0].at_us + self._info.clock_error_us < self.now_us:
            self._receive(*self._arrivals.popleft())
        header = read_header(sighting, with_text=self._info.has_payloads)
        if header is None:
            return
        if sighting.is_sent:
            self._send(sighting, header)
        else:
            self._arrivals.append((sighting, header))

    def flush(self) -> None:
        """Match the arrivals that are still waiting."""
        while self._arrivals:
            self._receive(*self._arrivals.popleft())

    def _flow(self, member: str, protocol: Protocol, source: Endpoint, target: Endpoint) -> Flow:
        key = protocol, source, target
        flow = self._flows.get(key)
        if flow is None or flow.member != member:
            flow = self._flows[key] = Flow(member, *key)
        return flow

    def _send(self, sighting: Sighting, header: Header) -> None:
        at_us, key = sighting.at_us, (header.protocol, header.source, header.target)
        flow = self._flow(sighting.member, *key)
        if header.kind is not None:
            message = Message(flow, flow.peer, header.kind, at_us, at_us, header.payload_bytes, header.text)
            message.exceeds_mtu = sighting.size_bytes > MTU_BYTES
            self._messages.append(message)
            senders = self._datagrams.setdefault(_fingerprint(header), OrderedDict())
            senders.setdefault(flow, []).append(message)
            senders.move_to_end(flow)
            return
        if header.flags & SYN and header.sequence != flow.initial_sequence:
            # A new connection, possibly on the ports of an old one. A service may choose another member for it.
            caller = flow.peer if header.flags & ACK else None
            flow = self._flows[key] = Flow(sighting.member, *key)
            flow.initial_sequence, flow.peer = header.sequence, caller
        self._by_tcp_number[_tcp_number(header)] = flow
        self._messages += flow.send(header, at_us, self._budget)

    def _receive(self, sighting: Sighting, header: Header) -> None:
        receiver = self._flow(sighting.member, header.protocol, header.target, header.source)
        untranslated = self._flows.get((header.protocol, header.source, header.target))
        deliver = self._deliver_segment if header.kind is None else self._deliver_datagram
        sender = deliver(header, sighting.at_us, receiver, untranslated)
        if sender is not None:
            sender.peer, receiver.peer = receiver, sender
        elif header.kind in ("refuse", "reset"):
            self._add_forged(header, sighting.at_us, receiver)
        elif header.payload_bytes:
            source, _ = self._remote_end(receiver, receiver.peer, sighting.at_us)
            self._add_unpaired(source, receiver.member, sighting.at_us)
            if header.protocol == "udp":
                self._socket_parts_us.setdefault(receiver, []).append(sighting.at_us)
                for target in (receiver.member, ""):
                    self._parts_us.setdefault((source, target), []).append(sighting.at_us)

    def _add_unpaired(self, source: str, target: str, at_us: int) -> None:
        if source != target:
            self.unpaired_us.setdefault((source, target), []).append(at_us)

    def _deliver_segment(self, header: Header, at_us: int, receiver: Flow, untranslated: Flow | None) -> Flow | None:
        for flow in (untranslated, receiver.peer):
            if flow is not None and flow.deliver(header, at_us, receiver, self._budget):
                return flow
        flow = self._by_tcp_number.get(_tcp_number(header))
        if flow and self._may_have_sent(flow, header, at_us) and flow.deliver(header, at_us, receiver, self._budget):
            return flow
        return None

    def _may_have_sent(self, flow: Flow, header: Header, at_us: int) -> bool:
        """Translation never replaces a member's address as the target, and never puts one in as the source."""
        owner = self._coverage.owner
        source_fits = flow.source[0] == header.source[0] or not owner(header.source[0], at_us)
        target_fits = flow.target[0] == header.target[0] or not owner(flow.target[0], at_us)
        return source_fits and target_fits

    def _deliver_datagram(self, header: Header, at_us: int, receiver: Flow, untranslated: Flow | None) -> Flow | None:
        fingerprint = _fingerprint(header)
        senders = self._datagrams.get(fingerprint)
        if senders is None:
            return None
        flow = untranslated if untranslated in senders else receiver.peer
        if flow not in senders:
            latest = islice(reversed(senders), SENDERS_MAX)
            candidates = (sender for sender in latest if self._may_have_sent(sender, header, at_us))
            flow = max(candidates, key=lambda sender: sender.source == header.source, default=None)
        if flow is None:
            return None
        pending = senders[flow]
        index = self._mark_ambiguous(pending, at_us) if header.kind == "data" and len(pending) > 1 else None
        if index is None:
            index = self._choose_among_identical(pending, at_us)
        sent_us = pending[index].sent_us
        is_stale = at_us - sent_us > TRANSIT_US_MAX + self._delay_us_max + self._info.clock_error_us
        if is_stale and (header.kind != "data" or not self._coverage.is_complete(flow.member, sent_us, at_us)):
            return None  # more likely a forged packet, or one that was sent in a gap
        self._budget.spend((len(pending) - index) // MOVES_PER_STEP)
        message = pending.pop(index)
        message.received_us, message.receiver = at_us, receiver
        if not pending:
            del senders[flow]
        if not senders:
            del self._datagrams[fingerprint]
        return flow

    def _mark_ambiguous(self, pending: list[Message], at_us: int) -> int | None:
        """If a fault may be holding several identical datagrams, mark them and return the oldest.

        Timing proves nothing then: with a delay of ten heartbeats, each seems to arrive at the moment it is sent.
        """
        earliest_us = at_us - TRANSIT_US_MAX - self._delay_us_max - self._info.clock_error_us
        faults = bisect_right(self._slowed_starts_us, at_us) - bisect_left(self._slowed_ends_us, earliest_us)
        oldest = bisect_left(pending, earliest_us, key=_SENT)
        if not faults or len(pending) - oldest < 2 or at_us - pending[oldest].sent_us <= PROMPT_US:
            return None
        for message in islice(reversed(pending), len(pending) - oldest):
            if message.is_ambiguous:  # and so are all before it
                break
            message.is_ambiguous = True
        return oldest

    def _choose_among_identical(self, pending: list[Message], at_us: int) -> int:
        """Return the datagram that was just sent, or else the oldest that can still be under way.

        Some sockets give every datagram the IP ID 0. Always taking the oldest would turn one loss into lasting delay.
        """
        latest = max(0, bisect_right(pending, at_us, key=_SENT) - 1)
        for index in range(latest, min(latest + 2, len(pending))):  # the next one, if the sender's clock is ahead
            if at_us - pending[index].sent_us <= PROMPT_US + self._info.clock_error_us:
                return index
        return min(latest, bisect_left(pending, at_us - self._delay_us_max - DELAYED_US, key=_SENT))

    def _add_forged(self, header: Header, at_us: int, receiver: Flow) -> None:
        """Record a reset or refusal that no member was seen to send, unless the capture may have missed the sending."""
        assert header.kind is not None
        source, port = self._remote_end(receiver, receiver.peer, at_us)
        if source == receiver.member:
            return
        if self._coverage.is_complete(source, at_us - self._delay_us_max - DELAYED_US, at_us):
            packet = Packet(
                source=source,
                target=receiver.member,
                sent_us=at_us,
                received_us=at_us,
                kind=header.kind,
                fate="delivered",
                protocol=header.protocol,
                source_port=port,
                target_port=header.target[1],
                payload_bytes=0,
                is_forged=True,
            )
            self._forged.append(packet)

    def _remote_end(self, flow: Flow, peer: Flow | None, at_us: int) -> tuple[str, int]:
        """Return the member and port that a socket's packets were meant for. The member is "" if it is unknown."""
        address, port = flow.target
        owner = self._coverage.owner(address, at_us)
        if peer is not None and owner in ("", peer.member):
            return peer.member, peer.source[1]
        return owner, port

    def packets(self, coverage: Coverage) -> list[Packet]:
        """Decide the fate of every message. `coverage` describes the part of the capture that could be read."""
        self._unpair_ambiguous()
        # A bandwidth limit delays packets by as much as its queue holds, which only the capture shows.
        transits_us = (
            message.received_us - message.last_sent_us for message in self._messages if message.received_us is not None
        )
        transit_us_max = TRANSIT_US_MAX + max(self._delay_us_max, max(transits_us, default=0))
        packets = []
        for message in self._messages:
            flow, receiver, received_us = message.flow, message.receiver, message.received_us
            if receiver is not None and received_us is not None:
                target, port = receiver.member, receiver.source[1]
                received_us = max(received_us, message.sent_us)
            else:
                # A connection has one peer for life, but a service may choose again for a datagram.
                peer = receiver or (flow.peer if flow.protocol == "tcp" else None)
                target, port = self._remote_end(flow, peer, message.sent_us)
            if target == flow.member:
                continue
            packet = Packet(
                source=flow.member,
                target=target,
                sent_us=message.sent_us,
                received_us=received_us,
                kind=message.kind,
                fate=self._fate(message, target, coverage, transit_us_max),
                protocol=flow.protocol,
                source_port=flow.source[1],
                target_port=port,
                payload_bytes=message.payload_bytes,
                retransmissions=message.retransmissions,
                text=message.text,
            )
            packets.append(packet)
        return sorted(packets + self._forged, key=_SENT)

    def _unpair_ambiguous(self) -> None:
        """Take back the arrivals that may be another datagram's. A part of a batch can look like a single datagram."""
        for message in self._messages:
            at_us, receiver = message.received_us, message.receiver
            if at_us is None or receiver is None or message.kind != "data":
                continue
            if parts_us := self._socket_parts_us.get(receiver):
                message.is_ambiguous |= first_between(parts_us, at_us - DELAYED_US, at_us + DELAYED_US) is not None
            if message.is_ambiguous:
                message.received_us = None
                self._add_unpaired(message.flow.member, receiver.member, at_us)
        for times_us in self.unpaired_us.values():
            times_us.sort()

    def _fate(self, message: Message, target: str, coverage: Coverage, transit_us_max: int) -> Fate:
        sent_us, received_us = message.sent_us, message.received_us
        if received_us is None:
            until_us = message.last_sent_us + transit_us_max
            is_recorded = coverage.is_complete(target, sent_us, until_us)
            return "dropped" if is_recorded and not self._may_have_arrived(message, target, until_us) else "unknown"
        if not message.needed_retransmission and received_us - sent_us <= DELAYED_US + self._info.clock_error_us:
            return "delivered"
        # The original may have arrived in a gap, and only its acknowledgement have been lost.
        may_be_copy = message.flow.protocol == "tcp"
        return "unknown" if may_be_copy and not coverage.is_complete(target, sent_us, received_us) else "delayed"

    def _may_have_arrived(self, message: Message, target: str, until_us: int) -> bool:
        """Return whether a message without an arrival may have had one, although its target was recorded."""
        flow, coverage = message.flow, self._coverage
        if flow.protocol == "tcp":
            # `selection` recognizes the arrivals of a masqueraded connection only if it has seen the SYN.
            if not target and flow.initial_sequence is None:
                return True
            # A much later retransmission may be missing at both ends.
            return all(coverage.has_gap_after(member, message.last_sent_us) for member in (flow.member, target))
        if message.is_ambiguous:
            return True
        # With segmentation offload, as in QUIC, a batch leaves as one datagram and may arrive as several. Successive
        # batches reuse IP IDs, so the parts cannot be assigned. If they are masqueraded, `selection` omits them.
        if message.exceeds_mtu and not coverage.owner(flow.target[0], message.sent_us):
            return True
        since_us = message.sent_us - self._info.clock_error_us
        parts_us = (self._parts_us.get((source, target), ()) for source in (flow.member, ""))
        return any(first_between(times_us, since_us, until_us) is not None for times_us in parts_us)


def _tcp_number(header: Header) -> int:
    """Return a random number of the connection that survives translation, splitting and merging."""
    return header.acknowledged if header.flags & ACK else header.sequence


def _fingerprint(header: Header) -> Fingerprint:
    return header.kind, header.ip_id, header.payload_bytes, header.text, header.sequence, header.acknowledged

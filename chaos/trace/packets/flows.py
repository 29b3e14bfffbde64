"""Track what one socket has sent, and which of its TCP sequence numbers have arrived.

Segments are split and merged on the way, and a retransmission may have other boundaries than the original. A message is
therefore the range of sequence numbers that a segment carried for the first time. It arrives when all of it has.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from msgspec import Struct

from chaos.errors import TraceUnreadable
from chaos.trace.packets.headers import ACK, FIN, SYN, Endpoint, Header, Protocol
from chaos.trace.packets.model import Kind

STEPS_AT_START: Final = 2_000_000
MOVES_PER_STEP: Final = 1000
"""Moving this many items of a list takes about as long as one turn of a loop."""
_END: Final = attrgetter("end")


class Budget:
    """Keeps the work linear. A crafted capture could repeat a segment that overlaps 65,000 others."""

    def __init__(self) -> None:
        self.steps = STEPS_AT_START

    def spend(self, steps: int) -> None:
        """Raise TraceUnreadable if too few steps are left."""
        self.steps -= steps
        if self.steps < 0:
            raise TraceUnreadable("too many packets in the capture overlap each other")


class Message(Struct, eq=False):
    """A `Packet` whose fate is still open."""

    flow: Flow
    receiver: Flow | None
    """The socket at which it arrived. Until then, the peer of `flow` at the time of sending."""
    kind: Kind
    sent_us: int
    last_sent_us: int
    payload_bytes: int
    text: str
    start: int = 0
    end: int = 0
    received_us: int | None = None
    missing: list[tuple[int, int]] | None = None
    """The ranges that have not arrived, if others have."""
    retransmissions: int = 0
    retransmission_ip_id: int = 0
    """The IP ID of the first retransmission. A socket numbers its packets, so this tells copies from the original."""
    needed_retransmission: bool = False
    exceeds_mtu: bool = False
    """True for a batch of datagrams. A single large datagram leaves in fragments."""
    is_ambiguous: bool = False
    """Whether an arrival could have been this datagram or an identical one."""


class Flow:
    """The sending half of a socket. Its endpoints are those that its member sees, before any translation."""

    __slots__ = ("_messages", "_position", "initial_sequence", "member", "peer", "protocol", "source", "target")

    def __init__(self, member: str, protocol: Protocol, source: Endpoint, target: Endpoint) -> None:
        self.member = member
        self.protocol = protocol
        self.source = source
        self.target = target
        self.peer: Flow | None = None
        self.initial_sequence: int | None = None
        self._messages: list[Message] = []
        """Disjoint, and in the order of their sequence numbers."""
        self._position = 0

    def send(self, header: Header, at_us: int, budget: Budget) -> Iterator[Message]:
        """Record a TCP segment, and yield the messages that are new in it."""
        start, end = self._range(header)
        self._position = start
        overlapping = self._overlapping(start, end, budget)
        if overlapping and header.payload_bytes == 1 and overlapping[0].start < start == self._messages[-1].end - 1:
            return  # a keep-alive may repeat the last byte (RFC 1122, 4.2.3.6)
        for message in overlapping:
            if start < message.start:
                yield from self._add(header, start, message.start, at_us, budget)
            if not message.retransmissions:
                message.retransmission_ip_id = header.ip_id
            message.retransmissions += 1
            message.last_sent_us = at_us
            start = message.end
        if start < end:
            yield from self._add(header, start, end, at_us, budget)

    def deliver(self, header: Header, at_us: int, receiver: Flow, budget: Budget) -> bool:
        """Record the arrival of a TCP segment. Return False if this flow has sent no part of it."""
        start, end = self._range(header)
        overlapping = self._overlapping(start, end, budget)
        for message in overlapping:
            if message.received_us is not None:
                continue
            before = message.missing or [(message.start, message.end)]
            budget.spend(len(before))
            missing = [(low, min(high, start)) for low, high in before if low < start]
            missing += [(max(low, end), high) for low, high in before if high > end]
            message.missing = missing or None
            message.receiver = receiver
            if message.retransmissions and missing != before:
                message.needed_retransmission |= _distance(message.retransmission_ip_id, header.ip_id, bits=16) >= 0
            if not missing:
                message.received_us = at_us
        return bool(overlapping)

    def _range(self, header: Header) -> tuple[int, int]:
        """Return a segment's sequence numbers, without wrap-around. SYN and FIN each take one."""
        start = self._position + _distance(self._position, header.sequence, bits=32)
        return start, start + header.payload_bytes + (header.flags & (SYN | FIN)).bit_count()

    def _overlapping(self, start: int, end: int, budget: Budget) -> list[Message]:
        messages = self._messages
        if not messages or messages[-1].end <= start:
            return []
        if messages[-1].start <= start:
            return messages[-1:]
        first = last = bisect_right(messages, start, key=_END)
        while last < len(messages) and messages[last].start < end:
            last += 1
        budget.spend(last - first)
        return messages[first:last]

    def _add(self, header: Header, start: int, end: int, at_us: int, budget: Budget) -> Iterator[Message]:
        """Add the messages in a new part of the segment at `_position`."""
        data_start = self._position + bool(header.flags & SYN)
        data_end = data_start + header.payload_bytes
        parts: tuple[tuple[Kind, int, int], ...] = (
            ("accept" if header.flags & ACK else "open", start, data_start),
            ("data", max(start, data_start), min(end, data_end)),
            ("close", data_end, end),
        )
        for kind, low, high in parts:
            if low >= high:
                continue
            message = Message(self, self.peer, kind, at_us, at_us, 0, "", low, high)
            if kind == "data":
                message.payload_bytes = high - low
                message.text = header.text[low - data_start : high - data_start]
            index = len(self._messages)
            if index and low < self._messages[-1].end:  # the original was sent before the capture, or in a gap
                index = bisect_right(self._messages, low, key=_END)
                budget.spend((len(self._messages) - index) // MOVES_PER_STEP)
            self._messages.insert(index, message)
            yield message


def _distance(origin: int, number: int, *, bits: int) -> int:
    """Return how far `number` is ahead of `origin` on a counter that wraps around (RFC 1982)."""
    half = 1 << (bits - 1)
    return (number - origin + half) % (2 * half) - half

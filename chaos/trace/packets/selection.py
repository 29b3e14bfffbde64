"""Select the packets between members from all that the members sent and received. No I/O.

The other end of a packet is a member if, at that time, it was a member's address, a service of the namespace or one of
its published ports. A call through a service or a port may also arrive masqueraded, from a node's address. It is then
recognized by the fields that address translation leaves alone.
"""

from __future__ import annotations

import socket
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Final

from agents.capture import headers
from agents.capture.headers import DESTINATION, ICMP, SOURCE, TCP, UDP, ip_header_bytes, is_later_fragment
from agents.capture.protocol import Frontend, Interval, Record
from chaos.trace.packets.model import Address, CaptureInfo, Sighting

REMEMBERED_MAX: Final = 65_536
"""The size limit of each of three tables: calls in flight, masqueraded flows and fragmented datagrams."""
_SYN, _MORE_FRAGMENTS = 0x02, 0x20

_Recent = OrderedDict[bytes, None]


class MemberTraffic:
    """Decide which packets belong in a capture. All times are on one clock."""

    def __init__(
        self, info: CaptureInfo, frontends: Iterable[tuple[Frontend, Interval]], node_addresses: Iterable[str]
    ) -> None:
        self._info = info
        self._addresses: defaultdict[bytes, list[Address]] = defaultdict(list)
        for address in info.addresses:
            self._addresses[socket.inet_aton(address.address)].append(address)
        self._frontends: defaultdict[tuple[bytes, int, int], list[Interval]] = defaultdict(list)
        for frontend, interval in frontends:
            self._frontends[socket.inet_aton(frontend.address), frontend.protocol, frontend.port].append(interval)
        self._nodes = set(map(socket.inet_aton, node_addresses))
        self._calls: _Recent = OrderedDict()
        """The fingerprints of the packets that members have sent to frontends, and that have not arrived yet."""
        self._masqueraded: _Recent = OrderedDict()
        self._fragmented: _Recent = OrderedDict()

    def select(self, records: Iterable[Record]) -> Iterator[Sighting]:
        """Yield the sightings among the records, which must be sorted by time, or nearly so."""
        latest_us = 0
        for at_us, is_sent, size_bytes, data in self._noting_calls(records):
            member = self._owner(data[SOURCE if is_sent else DESTINATION], at_us)
            if member and self._info.since_us <= at_us <= self._info.until_us and self._keeps(data, is_sent, at_us):
                latest_us = max(latest_us, at_us)  # two CPUs can fill a ring slightly out of order
                yield Sighting(latest_us, member, is_sent, data, size_bytes)

    def _noting_calls(self, records: Iterable[Record]) -> Iterator[Record]:
        """Read ahead by the clocks' error, within which a call can seem to arrive before it was sent."""
        ahead: deque[Record] = deque()
        for record in records:
            at_us, is_sent, _, data = record
            if len(data) < headers.IP_HEADER_BYTES:
                continue
            is_indirect = is_sent and data[DESTINATION] not in self._addresses
            if is_indirect and _may_begin_flow(data) and self._is_frontend(data, is_sent, at_us):
                _remember(self._calls, _fingerprint(data))
            ahead.append(record)
            while ahead[0][0] < at_us - self._info.clock_error_us or len(ahead) > REMEMBERED_MAX:
                yield ahead.popleft()
        yield from ahead

    def _owner(self, address: bytes, at_us: int) -> str:
        for owned in self._addresses.get(address, ()):
            if owned.since_us <= at_us <= owned.until_us:
                return owned.member
        return ""

    def _keeps(self, data: bytes, is_sent: bool, at_us: int) -> bool:
        if is_later_fragment(data):
            return self._is_with_member(data, is_sent, at_us) or _datagram(data) in self._fragmented
        if data[9] == ICMP:
            message = data[ip_header_bytes(data) :]
            if message and message[0] in headers.ICMP_ERRORS:
                # A node may be its sender, so the quoted packet decides. That one went the other way.
                quoted = message[headers.ICMP_HEADER_BYTES :]
                return len(quoted) >= headers.IP_HEADER_BYTES and self._is_with_member(quoted, not is_sent, at_us)
        if not is_sent and (self._calls or self._masqueraded) and _may_begin_flow(data):
            self._note_arrival(data, at_us)
        is_kept = self._is_with_member(data, is_sent, at_us)
        if data[6] & _MORE_FRAGMENTS:
            self._fragmented.pop(_datagram(data), None)
            if is_kept:
                _remember(self._fragmented, _datagram(data))
        return is_kept

    def _note_arrival(self, data: bytes, at_us: int) -> None:
        fingerprint = _fingerprint(data)
        if data[SOURCE] in self._nodes and fingerprint in self._calls:
            del self._calls[fingerprint]
            _remember(self._masqueraded, _flow(data, is_sent=False))
        elif self._owner(data[SOURCE], at_us):
            self._calls.pop(fingerprint, None)
        else:  # the node may have given the port to another caller
            self._masqueraded.pop(_flow(data, is_sent=False), None)

    def _is_with_member(self, data: bytes, is_sent: bool, at_us: int) -> bool:
        if self._owner(data[DESTINATION if is_sent else SOURCE], at_us):
            return True
        return self._is_frontend(data, is_sent, at_us) or _flow(data, is_sent) in self._masqueraded

    def _is_frontend(self, data: bytes, is_sent: bool, at_us: int) -> bool:
        peer = data[DESTINATION if is_sent else SOURCE]
        intervals = self._frontends.get((peer, 0, 0))
        if intervals is None:
            source_port, destination_port = _ports(data)
            port = int.from_bytes(destination_port if is_sent else source_port)
            intervals = self._frontends.get((peer, data[9], port), [])
        return any(since_us <= at_us <= until_us for since_us, until_us in intervals)


def _remember(recent: _Recent, key: bytes) -> None:
    recent[key] = None
    if len(recent) > REMEMBERED_MAX:
        recent.popitem(last=False)


def _ports(data: bytes) -> tuple[bytes, bytes]:
    if is_later_fragment(data):
        return b"", b""
    start = ip_header_bytes(data)
    return data[start : start + 2], data[start + 2 : start + 4]


def _flow(data: bytes, is_sent: bool) -> bytes:
    """Return the protocol, the member's end and the other end."""
    source_port, destination_port = _ports(data)
    source, destination = data[SOURCE] + source_port, data[DESTINATION] + destination_port
    return data[9:10] + (source + destination if is_sent else destination + source)


def _datagram(data: bytes) -> bytes:
    """Return what the fragments of a datagram share: its ID, protocol and addresses."""
    return data[4:6] + data[9:10] + data[SOURCE] + data[DESTINATION]


def _may_begin_flow(data: bytes) -> bool:
    flags = ip_header_bytes(data) + 13
    is_syn = data[9] == TCP and len(data) > flags and bool(data[flags] & _SYN)
    return (is_syn or data[9] == UDP) and not is_later_fragment(data)


def _fingerprint(data: bytes) -> bytes:
    """Return the IP ID, with TCP's sequence number or UDP's length."""
    after_ports = ip_header_bytes(data) + 4
    return data[4:6] + data[after_ports : after_ports + (4 if data[9] == TCP else 2)]

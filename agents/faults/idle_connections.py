"""Make both ends of idle TCP connections send a packet, so that the rule of a reset can respond with RST.

A kernel accepts an RST only with the right sequence number, which nobody else knows while the connection is idle. But
it answers any SYN on an open connection with an ACK (RFC 5961, section 4.2). ``ss --kill`` was rejected: it gives the
program ECONNABORTED instead of ECONNRESET, and misses workloads with a network stack of their own.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from agents.faults.packet_rules import ActiveFault
from agents.sandboxer.linux.netlink import Netlink, attributes

_ORIGINAL, _REPLY, _INFO = 1, 2, 4  # attributes of a flow, from linux/netfilter/nfnetlink_conntrack.h
_ADDRESSES, _PROTOCOL = 1, 2  # attributes of a tuple
_SOURCE, _DESTINATION = 1, 2
_NUMBER, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_TCP_INFO = _STATE = 1
_ENDED_STATES: Final = (6, 7)
"""LAST_ACK and TIME_WAIT. CLOSE is not among them: another node in this namespace may just have reset one end."""
_IP_HEADER: Final = struct.Struct("!B7xBB2xII")
"""The version and length, TTL, protocol, source and destination. The kernel fills in the rest."""
_TCP_HEADER: Final = struct.Struct("!HH8xBB2xH2x")
"""The two ports, length, flags and checksum."""
_SYN: Final = 0x02


class _End(NamedTuple):
    """A connection as one of its two ends sees it. A client's peer may be the address of a service."""

    address: int
    port: int
    peer: int
    peer_port: int


def provoke(active: ActiveFault) -> None:
    """Send a SYN to this node's ends of the connections that a reset covers. Blocks. Raises OSError."""
    spans = {pair for route in active.routes for pair in ((route.source, route.target), (route.target, route.source))}
    local_first = [(own, other) for own, other in spans if own.is_local]
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, active.token)
        for client, server in _connections():
            # A socket answers only one such SYN in 500 ms, so a needless one could save it from the next reset.
            if active.fault.effect.port not in (0, server.port):
                continue
            for end, peer in ((client, server), (server, client)):
                if any(own.includes(end.address) and other.includes(peer.address) for own, other in local_first):
                    with contextlib.suppress(OSError):  # conntrack also remembers workloads that are gone
                        raw.sendto(_syn_to(end), socket.MSG_DONTWAIT, (socket.inet_ntoa(end.address.to_bytes(4)), 0))


def _connections() -> Iterator[tuple[_End, _End]]:
    """Yield the client and the server of each open TCP connection that conntrack knows."""
    with contextlib.closing(Netlink(netfilter=True)) as netlink:
        flows = netlink.flows()
    for flow in flows:
        client, server = _sender_of(flow[_ORIGINAL]), _sender_of(flow[_REPLY])
        if not (client and server):
            continue
        # A socket in TIME_WAIT would respond too, which would pass for traffic that the fault has met.
        tcp = dict(attributes(dict(attributes(flow[_INFO]))[_TCP_INFO]))
        if tcp[_STATE][0] not in _ENDED_STATES:
            yield client, server


def _sender_of(direction: bytes) -> _End | None:
    parts = dict(attributes(direction))
    addresses, protocol = dict(attributes(parts[_ADDRESSES])), dict(attributes(parts[_PROTOCOL]))
    if protocol[_NUMBER][0] != socket.IPPROTO_TCP:
        return None
    fields = addresses[_SOURCE], protocol[_SOURCE_PORT], addresses[_DESTINATION], protocol[_DESTINATION_PORT]
    return _End(*map(int.from_bytes, fields))


def _syn_to(end: _End) -> bytes:
    """Return an IP packet that seems to come from the end's peer."""
    header_length = _TCP_HEADER.size // 4 << 4
    unchecked = _TCP_HEADER.pack(end.peer_port, end.port, header_length, _SYN, 0)
    # The checksum covers a pseudo header too (RFC 9293, section 3.1). A sum modulo 0xFFFF is one of 16-bit words.
    total = end.peer + end.address + socket.IPPROTO_TCP + len(unchecked) + int.from_bytes(unchecked)
    segment = _TCP_HEADER.pack(end.peer_port, end.port, header_length, _SYN, -total % 0xFFFF)
    return _IP_HEADER.pack(0x45, 64, socket.IPPROTO_TCP, end.peer, end.address) + segment

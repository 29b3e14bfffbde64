"""Read the few header fields that matching needs. Building dpkt's objects would take longer than the matching."""

from __future__ import annotations

import struct
from typing import Final, Literal

from msgspec import Struct

from chaos.trace.packets.model import Kind, Sighting

FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
TEXT_BYTES_MAX: Final = 96

Protocol = Literal["tcp", "udp"]
Endpoint = tuple[int, int]
"""An IPv4 address and a port."""

_IP: Final = struct.Struct("!B3xHHxB2xII")
_TCP: Final = struct.Struct("!HHIIBB")
_UDP: Final = struct.Struct("!HHH2x")
_ICMP: Final = struct.Struct("!BB6x")
_PORTS: Final = struct.Struct("!HH")
_PROTOCOLS: Final[dict[int, Protocol]] = {6: "tcp", 17: "udp"}
_ICMP_PROTOCOL, _UNREACHABLE, _FRAGMENTATION_NEEDED = 1, 3, 4
_FRAGMENT_OFFSET: Final = 0x1FFF
_PRINTABLE: Final = bytes(byte if 32 <= byte < 127 else ord(".") for byte in range(256))


class Header(Struct, frozen=True, gc=False):
    """A packet's headers. An ICMP error has the protocol and endpoints of a response to the packet that it quotes."""

    protocol: Protocol
    source: Endpoint
    target: Endpoint
    ip_id: int
    kind: Kind | None
    """None for a TCP segment that takes up sequence numbers. It can be of several kinds, such as data with a FIN."""
    payload_bytes: int = 0
    text: str = ""
    sequence: int = 0
    acknowledged: int = 0
    flags: int = 0


def read_header(sighting: Sighting, *, with_text: bool) -> Header | None:
    """Return None for bare acknowledgements, other protocols, and malformed packets, which any member could send.

    The first fragment stands for its datagram, because a node reassembles a datagram before it forwards any part.
    """
    try:
        return _read(sighting.data, sighting.size_bytes, TEXT_BYTES_MAX if with_text else 0)
    except struct.error:
        return None


def _read(data: bytes, size_bytes: int, text_bytes: int) -> Header | None:
    version_and_length, ip_id, fragment, number, source, target = _IP.unpack_from(data)
    offset = (version_and_length & 0xF) * 4
    if version_and_length >> 4 != 4 or offset < _IP.size or fragment & _FRAGMENT_OFFSET:
        return None
    if number == _ICMP_PROTOCOL:
        return _read_refusal(data[offset:], ip_id)
    protocol = _PROTOCOLS.get(number)
    if protocol is None:
        return None
    kind: Kind | None = None
    sequence = acknowledged = flags = 0
    if protocol == "udp":
        source_port, target_port, length = _UDP.unpack_from(data, offset)
        offset += _UDP.size
        kind, payload_bytes = "data", length - _UDP.size
    else:
        source_port, target_port, sequence, acknowledged, length, flags = _TCP.unpack_from(data, offset)
        offset += (length >> 4) * 4
        payload_bytes = size_bytes - offset
        if flags & RST:
            # RFC 9293, 3.10.7.1: this is the response to a segment without an ACK, and only a SYN has none.
            kind = "refuse" if sequence == 0 and flags & ACK else "reset"
        elif not payload_bytes and not flags & (SYN | FIN):
            return None
    if payload_bytes < 0:
        return None
    text = data[offset : offset + min(payload_bytes, text_bytes)].translate(_PRINTABLE).decode() if text_bytes else ""
    endpoints = (source, source_port), (target, target_port)
    return Header(protocol, *endpoints, ip_id, kind, payload_bytes, text, sequence, acknowledged, flags)


def _read_refusal(icmp: bytes, ip_id: int) -> Header | None:
    icmp_type, code = _ICMP.unpack_from(icmp)
    version_and_length, _, _, number, caller, callee = _IP.unpack_from(icmp, _ICMP.size)
    if icmp_type != _UNREACHABLE or code == _FRAGMENTATION_NEEDED or number not in _PROTOCOLS:
        return None
    caller_port, callee_port = _PORTS.unpack_from(icmp, _ICMP.size + (version_and_length & 0xF) * 4)
    return Header(_PROTOCOLS[number], (callee, callee_port), (caller, caller_port), ip_id, "refuse")

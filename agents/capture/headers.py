"""Find where the headers of an IPv4 packet end. No I/O."""

from __future__ import annotations

from typing import Final

ICMP, TCP, UDP = 1, 6, 17
IP_HEADER_BYTES: Final = 20
"""Without options."""
ICMP_HEADER_BYTES: Final = 8
ICMP_ERRORS: Final = (3, 4, 5, 11, 12)
"""The types of message that quote the packet which caused them (RFC 792)."""
SOURCE, DESTINATION = slice(12, 16), slice(16, 20)
_SHORT_HEADER_BYTES: Final = 8
"""The header of UDP or ICMP, or TCP's ports and sequence number."""
_CHECKSUM_OFFSETS: Final = {ICMP: 2, TCP: 16, UDP: 6}


def ip_header_bytes(packet: bytes) -> int:
    """Return the size of the IP header with its options."""
    return max(IP_HEADER_BYTES, (packet[0] & 0x0F) * 4)


def is_later_fragment(packet: bytes) -> bool:
    """Return whether the packet continues a datagram, and so has no transport header."""
    return bool(packet[6] & 0x1F or packet[7])


def peer_address(packet: bytes, *, is_sent: bool) -> bytes:
    """Return the other end of a packet. A node may send an ICMP error, so the packet that it quotes decides."""
    if packet[9] == ICMP and not is_later_fragment(packet):
        message = packet[ip_header_bytes(packet) :]
        quoted = message[ICMP_HEADER_BYTES:]
        if len(quoted) >= IP_HEADER_BYTES and message[0] in ICMP_ERRORS:
            return quoted[SOURCE if is_sent else DESTINATION]
    return packet[DESTINATION if is_sent else SOURCE]


def without_payload(packet: bytes, *, is_quoted: bool = False) -> bytes:
    """Return a packet's headers. The transport checksum becomes 0, because it gives a short payload away."""
    if len(packet) < IP_HEADER_BYTES:
        return b""
    start, protocol = ip_header_bytes(packet), packet[9]
    end = start + _SHORT_HEADER_BYTES
    if protocol not in _CHECKSUM_OFFSETS or is_later_fragment(packet) or len(packet) < end:
        return packet[:start]
    checksum = start + _CHECKSUM_OFFSETS[protocol]
    if protocol == TCP:
        if is_quoted or len(packet) < checksum + 2:
            return packet[:end]
        end = start + (packet[start + 12] >> 4) * 4
    headers = packet[:checksum] + b"\0\0" + packet[checksum + 2 : end]
    if protocol == ICMP and packet[start] in ICMP_ERRORS and not is_quoted:
        return headers + without_payload(packet[end:], is_quoted=True)
    return headers

"""Write and read ``traffic.pcapng`` (draft-ietf-opsawg-pcapng).

Each member is an interface, and a packet's flags say whether the member sent or received it. The section's comments
hold the `CaptureInfo` as JSON. Name records let Wireshark show members in place of addresses.

dpkt does not help here: its reader drops a packet's interface and flags, and it has no name records.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from chaos.errors import TraceUnreadable
from chaos.trace.packets.model import Address, Capture, CaptureInfo, Gap, Sighting
from cluster.runtime.files import replacing

FILE_BYTES_MAX: Final = 1 << 30
BLOCK_BYTES_MAX: Final = 16 << 20
MEMBERS_MAX: Final = 4096
NAME_BYTES_MAX: Final = 256
TIME_US_MAX: Final = 1 << 53

_SECTION, _INTERFACE, _NAMES, _PACKET = 0x0A0D0D0A, 1, 4, 6  # block types
_COMMENT, _INTERFACE_NAME, _FLAGS, _IPV4_NAME = 1, 2, 2, 1  # option codes
_INBOUND, _OUTBOUND = 1, 2
_COMMENT_BYTES: Final = 60_000
_INFO: Final = msgspec.json.Decoder(CaptureInfo)
_BLOCK_HEAD: Final = struct.Struct("<II")
_OPTION_HEAD: Final = struct.Struct("<HH")
_PACKET_HEAD: Final = struct.Struct("<5I")
_SECTION_HEAD: Final = struct.Struct("<8sq")
_LITTLE_ENDIAN_VERSION_1: Final = struct.pack("<IHH", 0x1A2B3C4D, 1, 0)
_IPV4_INTERFACE: Final = struct.pack("<HHI", 228, 0, 0)
"""LINKTYPE_IPV4, because tcpdump cannot read a file that has several interfaces with LINKTYPE_RAW."""


def write_capture(path: Path, capture: Capture) -> None:
    """Write a capture atomically. Payloads may hold passwords, so only the owner can read them. Raises OSError."""
    with replacing(path, 0o600 if capture.info.has_payloads else 0o666) as file:
        header_bytes = file.write(_section(capture.info, 0))
        file.writelines(_section_body(capture))
        body_bytes = file.tell() - header_bytes
        file.seek(0)
        file.write(_section(capture.info, body_bytes))


def _section(info: CaptureInfo, body_bytes: int) -> bytes:
    text = msgspec.json.encode(info)
    comments = [(_COMMENT, text[start : start + _COMMENT_BYTES]) for start in range(0, len(text), _COMMENT_BYTES)]
    return _block(_SECTION, _SECTION_HEAD.pack(_LITTLE_ENDIAN_VERSION_1, body_bytes) + _options(comments))


def _section_body(capture: Capture) -> Iterator[bytes]:
    interfaces: dict[str, int] = {}

    def add_interface(member: str) -> bytes:
        interfaces[member] = len(interfaces)
        return _block(_INTERFACE, _IPV4_INTERFACE + _options([(_INTERFACE_NAME, member.encode())]))

    # libpcap rejects a file without an interface.
    yield from map(add_interface, sorted({address.member for address in capture.info.addresses}) or ["none"])
    owners: dict[str, set[str]] = {}
    for address in capture.info.addresses:
        owners.setdefault(address.address, set()).add(address.member)
    # A name record has no time, so an address that several members had gets none.
    names = [socket.inet_aton(ip) + f"{min(members)}\0".encode() for ip, members in owners.items() if len(members) == 1]
    yield _block(_NAMES, _options((_IPV4_NAME, name) for name in names))
    received, sent = _direction(_INBOUND), _direction(_OUTBOUND)
    for sighting in capture.sightings:
        if sighting.member not in interfaces:
            yield add_interface(sighting.member)
        high, low = divmod(sighting.at_us, 1 << 32)
        head = _PACKET_HEAD.pack(interfaces[sighting.member], high, low, len(sighting.data), sighting.size_bytes)
        yield _block(_PACKET, head + _padded(sighting.data) + (sent if sighting.is_sent else received))


def _block(kind: int, body: bytes) -> bytes:
    head = _BLOCK_HEAD.pack(kind, len(body) + 12)
    return head + body + head[4:]


def _options(options: Iterable[tuple[int, bytes]]) -> bytes:
    return b"".join(_OPTION_HEAD.pack(code, len(value)) + _padded(value) for code, value in (*options, (0, b"")))


def _direction(flags: int) -> bytes:
    return _options([(_FLAGS, flags.to_bytes(4, "little"))])


def _padded(data: bytes) -> bytes:
    return data + b"\0" * (-len(data) % 4)


def read_capture(path: Path) -> Capture:
    """Read a file that `write_capture` wrote. The call and the iteration of its sightings raise TraceUnreadable."""
    with _reading(path) as file:
        kind, body = next(_read_blocks(file), (0, b""))
        if kind != _SECTION or not body.startswith(_LITTLE_ENDIAN_VERSION_1):
            raise ValueError("it is not a little-endian pcapng file")
        _, body_bytes = _SECTION_HEAD.unpack_from(body)
        if body_bytes < 0:  # packets that were filtered out would appear to be lost
            raise ValueError("another program has written it")
        info = _INFO.decode(_read_option(body[_SECTION_HEAD.size :], _COMMENT))
        _check_info(info)
        return Capture(info, _read_sightings(path, file.tell(), file.tell() + body_bytes))


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[BinaryIO]:
    try:
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            raise ValueError(f"it is not a regular file of at most {FILE_BYTES_MAX >> 20} MiB")
        with path.open("rb") as file:
            yield file
    except (OSError, ValueError, RecursionError, struct.error, msgspec.MsgspecError) as error:
        raise TraceUnreadable(f"cannot read {path.name}: {error}", hint="use the file as the run wrote it") from None


def _check_info(info: CaptureInfo) -> None:
    entries: list[Address | Gap] = [*info.addresses, *info.gaps]
    intervals = [(entry.since_us, entry.until_us) for entry in entries]
    intervals += [(info.since_us, info.until_us), (0, info.clock_error_us)]
    if not all(0 <= since_us <= until_us <= TIME_US_MAX for since_us, until_us in intervals):
        raise ValueError("its description has an invalid time")
    members = {entry.member for entry in entries}
    if len(members) > MEMBERS_MAX or any(len(member) > NAME_BYTES_MAX for member in members):
        raise ValueError("its description has too many members, or too long a name")
    for address in info.addresses:
        IPv4Address(address.address[:NAME_BYTES_MAX])


def _read_sightings(path: Path, start: int, end: int) -> Iterator[Sighting]:
    members: list[str] = []
    directions = {_direction(_INBOUND): False, _direction(_OUTBOUND): True}
    previous_us = 0
    with _reading(path) as file:
        file.seek(start)
        for kind, body in _read_blocks(file):
            if kind == _PACKET:
                interface, high, low, kept_bytes, size_bytes = _PACKET_HEAD.unpack_from(body)
                at_us, data_end = high << 32 | low, _PACKET_HEAD.size + kept_bytes
                is_sent = directions.get(body[data_end + -data_end % 4 :])
                if is_sent is None or interface >= len(members) or kept_bytes > size_bytes:
                    raise ValueError("a packet has an invalid direction, interface or size")
                if not previous_us <= at_us <= TIME_US_MAX:
                    raise ValueError("its packets are not in order of time")
                previous_us = at_us
                yield Sighting(at_us, members[interface], is_sent, body[_PACKET_HEAD.size : data_end], size_bytes)
            elif kind == _INTERFACE:
                name = _read_option(body[len(_IPV4_INTERFACE) :], _INTERFACE_NAME)
                if len(members) >= MEMBERS_MAX or not 0 < len(name) <= NAME_BYTES_MAX:
                    raise ValueError("it has too many interfaces, or one without a valid name")
                members.append(name.decode())
            elif kind != _NAMES:
                raise ValueError(f"it has an unexpected block of type {kind}")
        if file.tell() != end:
            raise ValueError("it is not as long as its header says")


def _read_blocks(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    while head := file.read(_BLOCK_HEAD.size):
        kind, size = _BLOCK_HEAD.unpack(head)
        if size % 4 or not 12 <= size <= BLOCK_BYTES_MAX:
            raise ValueError("a block has an invalid length")
        rest = file.read(size - len(head))
        if len(rest) != size - len(head) or rest[-4:] != head[4:]:
            raise ValueError("a block is incomplete")
        yield kind, rest[:-4]


def _read_option(options: bytes, wanted: int) -> bytes:
    """Return the joined values of the options at the start that have this code."""
    values: list[bytes] = []
    offset = 0
    while True:
        code, size = _OPTION_HEAD.unpack_from(options, offset)
        if code != wanted or not size:
            return b"".join(values)
        offset += _OPTION_HEAD.size
        values.append(options[offset : offset + size])
        offset += size + -size % 4

"""A capture as it was recorded, and the traffic that follows from it.

Members have the names of `chaos.trace.members.member_name`. Times are Unix microseconds on the harness's clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

Kind = Literal["data", "open", "accept", "refuse", "reset", "close"]
"""Data is TCP's or UDP's. The others are SYN, SYN-ACK, a refusal, any other reset, and FIN.

A refusal is a reset that answers a SYN, or an ICMP "destination unreachable".
"""
Fate = Literal["delivered", "delayed", "dropped", "unknown"]
"""A delayed packet arrived late, or only as a retransmission. The fate is unknown if a gap may hide the arrival."""


class Sighting(Struct, frozen=True, gc=False):
    """One packet on a member's interface: before the fault rules if it was sent, and after them if it was received."""

    at_us: int
    member: str
    is_sent: bool
    data: bytes
    """The start of the packet, from its IPv4 header on."""
    size_bytes: int
    """The size of the whole IP packet."""


class Gap(Struct, frozen=True):
    """A time in which some or all of a member's packets may not have been recorded."""

    member: str
    since_us: int
    until_us: int
    why: str


class Address(Struct, frozen=True):
    """An IPv4 address, and the time in which it belonged to a member."""

    member: str
    address: str
    since_us: int
    until_us: int


class CaptureInfo(Struct, frozen=True):
    """The scope of a capture. Between its start and its end, everything outside the gaps was recorded."""

    since_us: int
    until_us: int
    addresses: tuple[Address, ...] = ()
    gaps: tuple[Gap, ...] = ()
    has_payloads: bool = False
    clock_error_us: int = 0
    """The most by which the times of two nodes may disagree. 0 if they share a clock."""


class Capture(Struct, frozen=True):
    """The contents of ``traffic.pcapng``. The sightings are in order of time, and can be iterated once."""

    info: CaptureInfo
    sightings: Iterable[Sighting]


class Packet(Struct, frozen=True, gc=False):
    """A packet from one member to another, together with its retransmissions. Bare acknowledgements have none."""

    source: str
    target: str
    """Empty if it went to a service's address, and the capture does not show which member was chosen."""
    sent_us: int
    received_us: int | None
    kind: Kind
    fate: Fate
    protocol: Literal["tcp", "udp"]
    source_port: int
    target_port: int
    payload_bytes: int
    retransmissions: int = 0
    text: str = ""
    """A printable prefix of the payload, if the scenario asked for payloads."""
    is_forged: bool = False
    """Whether the network sent this reset or refusal in the name of `source`, as the reset fault does.

    `source` is empty if the name was a service's address.
    """


class Traffic(Struct, frozen=True):
    """The packets of a run, in the order in which they were first sent."""

    info: CaptureInfo
    packets: list[Packet]
    damage: str = ""
    """Why the capture could not be read to its end. `info` then ends where the readable part does."""
    unpaired_us: dict[tuple[str, str], list[int]] = {}
    """By (source, target), the sorted times at which data arrived that belongs to no particular packet.

    It was sent in a gap, is a part of a UDP batch, or is one of several identical datagrams. The source may be "".
    """

"""The messages with which the chaos harness reads a capture. Times are Unix microseconds on the node's clock."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

Record = tuple[int, bool, int, bytes]
"""A packet's time, whether the workload sent it, its size, and its first bytes from the IPv4 header on."""
Interval = tuple[int, int]


class CaptureRequest(Struct, frozen=True):
    """The body of ``PUT /v1/captures/ID``, which starts a capture or renews its lease, and takes its next packets."""

    namespace: Annotated[str, Meta(min_length=1, max_length=63)]
    ttl_ms: Annotated[int, Meta(ge=1, le=60_000)]
    has_payloads: bool = False


class Attempt(Struct, frozen=True):
    """An attempt of the namespace on this node. Its address is "" on the host network."""

    allocation: str
    epoch: int
    address: str
    since_us: int
    until_us: int
    """When it ended, or the time of the batch."""
    address_until_us: int
    """When another attempt got its address, or the time of the batch. Peers keep calling an attempt that has ended."""


class Frontend(Struct, frozen=True):
    """A published port of the namespace or, without a protocol and port, the address of one of its services."""

    address: str
    protocol: int = 0
    port: int = 0


class CaptureBatch(Struct, frozen=True, kw_only=True):
    """The packets since the previous batch. Overflows, attempts and frontends are repeated, in case one is lost."""

    packets: bytes
    """A list of `Record` in MessagePack, which the harness decodes only after the run."""
    covers: Interval
    """The time that the packets are from. It ends before `now_us` if more packets are waiting."""
    now_us: int
    clock_id: str
    overflows: tuple[Interval, ...] = ()
    """When the kernel had no room for packets."""
    withheld: tuple[tuple[str, Interval], ...] = ()
    """The peers whose packets this batch omits, because the node takes them for another namespace's."""
    attempts: tuple[Attempt, ...] = ()
    frontends: tuple[tuple[Frontend, Interval], ...] = ()
    node_addresses: tuple[str, ...] = ()
    """The source addresses of the packets that this node masquerades."""
    placements: tuple[tuple[str, str], ...] = ()
    """The (allocation, node) pairs that the catalog now has for the namespace. Some nodes may record nothing."""

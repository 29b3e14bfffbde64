"""The messages between the chaos harness and an agent."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

LINKS_MAX: Final = 16_384
DELAY_MS_MAX: Final = 3_600_000

Link = tuple[str, str]
"""The packets from one member to another. A member is an allocation (its ID contains "/") or a node's workloads."""


class Effect(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What happens to the packets of a link.

    Attributes:
        cut: Drop every packet.
        latency_ms: Added delay.
        jitter_ms: The delay varies uniformly by ± this much, but is never negative. Packets keep their order.
        loss: The fraction of packets to drop, from 0 to 1.
        bytes_per_s: The bandwidth of each link, including IP headers, or 0 for no limit.
        reset: Answer every TCP segment with a reset.
    """

    cut: bool = False
    latency_ms: int = 0
    jitter_ms: int = 0
    loss: float = 0.0
    bytes_per_s: int = 0
    reset: bool = False

    def __post_init__(self) -> None:
        if not (0 <= self.latency_ms <= DELAY_MS_MAX and 0 <= self.jitter_ms <= DELAY_MS_MAX):
            raise ValueError(f"latency_ms and jitter_ms must be between 0 and {DELAY_MS_MAX}")
        if not 0 <= self.loss <= 1:
            raise ValueError("loss must be between 0 and 1")
        if self.bytes_per_s < 0:
            raise ValueError("bytes_per_s must not be negative")

    @property
    def holds_packets(self) -> bool:
        """Whether packets must wait in a queue."""
        return bool(self.latency_ms or self.jitter_ms or self.bytes_per_s)


class NetworkFault(Struct, frozen=True):
    """An effect on some links. Every node gets the same fault, and picks the links that concern it.

    Attributes:
        links: The directed links.
        effect: What happens on each of them.
        addresses: The latest address of each allocation, and the subnet of each node, such as ``10.192.1.0/24``. A
            member without one is missing or "". A node's knowledge of its own subnet and workloads takes precedence.
    """

    links: tuple[Link, ...]
    effect: Effect
    addresses: dict[str, str]

    def __post_init__(self) -> None:
        if len(self.links) > LINKS_MAX or len(self.addresses) > 2 * LINKS_MAX:
            raise ValueError(f"a fault can have at most {LINKS_MAX} links")

"""What a network fault does to a link. The chaos harness uses the same types for all its links. No I/O."""

from __future__ import annotations

from msgspec import Struct

Pair = tuple[str, str]
"""A directed link: the traffic from the first end to the second, whichever of them opened the connection.

Between workloads, an end is an allocation (its ID contains "/") or a node, which stands for all its workloads.
"""


class LinkFault(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The effect of one fault on one directed link.

    Attributes:
        cut: Drop all traffic.
        latency_ms: Added delay.
        jitter_ms: The delay varies uniformly by ± this much, and is clipped at zero.
        loss: The fraction of packets to drop, from 0 to 1.
        bytes_per_s: A bandwidth limit, or 0 for none.
        reset: Reset the connections between the two ends, both existing and new ones.
    """

    cut: bool = False
    latency_ms: int = 0
    jitter_ms: int = 0
    loss: float = 0.0
    bytes_per_s: int = 0
    reset: bool = False

    @property
    def holds_packets(self) -> bool:
        """Whether packets must wait in a queue."""
        return bool(self.latency_ms or self.jitter_ms or self.bytes_per_s)

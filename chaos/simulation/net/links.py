"""Directed network links and their impairments: cuts, loss, delay and bandwidth limits.

Impairments are added and removed by name, so overlapping faults combine and heal independently.
"""

from __future__ import annotations

from functools import reduce
from typing import Any, Final

from chaos.simulation.loop.incarnation import NS_PER_S
from cluster.faults.effects import LinkEffect

US: Final = 1_000
MS: Final = 1_000_000


CUT: Final = LinkEffect(cut=True)


class Link:
    """The combined impairments of one direction between two hosts, or of the connections that one opens to the other.

    `plain` is true when the link is not cut, not throttled and needs no clipping, which enables the fast path.
    """

    __slots__ = (
        "arrived",
        "base_ns",
        "baseline_loss",
        "baseline_ns",
        "baseline_span_ns",
        "bytes_per_s",
        "cut",
        "free_ns",
        "held",
        "hold",
        "impairments",
        "loss",
        "pipes",
        "plain",
        "refuse",
        "span_ns",
    )

    def __init__(self, base_ns: int, span_ns: int, loss: float) -> None:
        self.baseline_ns = base_ns
        self.baseline_span_ns = span_ns
        self.baseline_loss = loss
        self.arrived = 0
        """Number of segments delivered."""
        self.free_ns = 0
        """When a throttled link can start sending the next segment."""
        self.pipes: dict[Any, None] = {}
        self.impairments: dict[str, LinkEffect] = {}
        self.held: dict[Any, None] = {}
        """The endpoints whose segments are held."""
        self.cut = self.refuse = self.hold = False
        self.base_ns, self.span_ns, self.loss, self.bytes_per_s = base_ns, span_ns, loss, 0
        self.plain = True

    def impair(self, name: str, impairment: LinkEffect) -> None:
        """Add an impairment. A cut also drops the segments in flight."""
        self.impairments[name] = impairment
        self._changed()

    def heal(self, name: str) -> None:
        """Remove an impairment if it is present."""
        if self.impairments.pop(name, None) is not None:
            self._changed()

    def latency_ns(self, draw: float) -> int:
        """Return a segment's latency for a random `draw` from 0 to 1."""
        return max(self.baseline_ns, self.base_ns + int(draw * self.span_ns))

    def queue_ns(self, now_ns: int, size_bytes: int) -> int:
        """Reserve bandwidth for a segment and return its queueing plus transmission time."""
        start_ns = max(now_ns, self.free_ns)
        self.free_ns = start_ns + size_bytes * NS_PER_S // self.bytes_per_s
        return self.free_ns - now_ns

    def _changed(self) -> None:
        was_cut = self.cut
        effect = reduce(LinkEffect.combined, self.impairments.values(), LinkEffect(loss=self.baseline_loss))
        self.cut, self.refuse, self.hold = effect.cut, effect.reset, effect.hold
        self.loss, self.bytes_per_s = effect.loss, effect.bytes_per_s
        self.base_ns = self.baseline_ns + (effect.latency_ms - effect.jitter_ms) * MS
        self.span_ns = self.baseline_span_ns + 2 * effect.jitter_ms * MS
        self.plain = not (self.cut or self.bytes_per_s or self.base_ns < self.baseline_ns)
        for pipe in tuple(self.pipes):
            pipe.link_changed(cut_now=self.cut and not was_cut)
        if not self.hold:
            held, self.held = self.held, {}
            for end in held:
                end.net.loop.call_soon(end.resumed, context=end.context)

"""Nodes that are lost time and again.

Owns: when a node counts as flapping, and when no more.  Must not know: leases, the log, or a clock.

A node that comes back has been emptied, so it is the best place for new work, which it then loses as well.  A taint
makes it the last choice instead.  The count is one leader's; the next one finds the taints and starts their time anew.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from scheduler.model import Taint, TaintEffect

FLAPPING: Final = Taint("skerry/flapping", "", TaintEffect.PREFER_NO_SCHEDULE)
LOSSES: Final = 3
WINDOW_NS: Final = 600 * 10**9
"""A node flaps from `LOSSES` within this time until it has had none for as long."""


class Flaps:
    """The last losses of each node, in a reign that began at `elected_ns`."""

    def __init__(self, elected_ns: int) -> None:
        self._elected_ns = elected_ns
        self._lost_ns: dict[str, list[int]] = {}

    def lost(self, node: str, now_ns: int) -> bool:
        """Count a loss; returns whether the node flaps."""
        times = self._lost_ns[node] = [*self._lost_ns.get(node, ()), now_ns][-LOSSES:]
        return len(times) == LOSSES and now_ns - times[0] < WINDOW_NS

    def steady(self, nodes: Iterable[str], now_ns: int) -> list[str]:
        """Those of `nodes` that flap no more."""
        return [node for node in nodes if now_ns - self._lost_ns.get(node, [self._elected_ns])[-1] >= WINDOW_NS]

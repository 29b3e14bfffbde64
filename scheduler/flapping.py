from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from scheduler.model import Taint, TaintEffect

FLAPPING: Final = Taint("skerry/flapping", "", TaintEffect.PREFER_NO_SCHEDULE)
FLAP_LOSSES: Final = 3
FLAP_WINDOW_NS: Final = 600 * 10**9
"""A node flaps after `FLAP_LOSSES` losses within this window, until it has had none for a whole window."""


class FlapDetector:
    """Detect nodes that are lost repeatedly, within the leadership term that began at `elected_ns`.

    A returning node is empty, so it would attract new allocations and then lose those too. The flapping taint makes it
    the last choice instead. A new leader keeps existing taints and restarts their timers.
    """

    def __init__(self, elected_ns: int) -> None:
        self._elected_ns = elected_ns
        self._lost_ns: dict[str, list[int]] = {}

    def record_loss(self, node: str, now_ns: int) -> bool:
        """Record a loss and return whether the node is flapping."""
        times = self._lost_ns[node] = [*self._lost_ns.get(node, ()), now_ns][-FLAP_LOSSES:]
        return len(times) == FLAP_LOSSES and now_ns - times[0] < FLAP_WINDOW_NS

    def recovered(self, nodes: Iterable[str], now_ns: int) -> list[str]:
        """Return those of `nodes` that no longer flap."""
        return [node for node in nodes if now_ns - self._lost_ns.get(node, [self._elected_ns])[-1] >= FLAP_WINDOW_NS]

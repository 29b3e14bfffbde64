from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Incarnation

LOSS_WINDOW_S = 60.0 * 0.99
"""One minute, less the allowed clock error."""
LOST_NODES_MAX = 3
LOST_PERCENT_MAX = 20


class NodeLossRateLimit(Rule):
    """A leader declares at most 3 nodes or 20% of all nodes lost per minute, whichever is more.

    Many nodes going silent at once suggests a network fault. Nodes still silent a minute later are exempt from the
    limit.
    """

    name = "node-loss-rate-limit"
    empty_reason = "no node was declared lost"

    def __init__(self) -> None:
        super().__init__()
        self._known: set[str] = set()
        self._lost: dict[Incarnation, dict[str, Event]] = {}
        """By leader, the latest loss event of each node."""

    def on_role(self, event: Event) -> None:
        """Reset the count when the role changes."""
        self._lost.pop((event.n, event.inc), None)

    def on_node(self, event: Event) -> None:
        """Stop counting a node that registers again."""
        if event.f.get("do") == "register":
            self._known.add(event.text("node"))
            self._lost.get((event.n, event.inc), {}).pop(event.text("node"), None)

    def on_lease(self, event: Event) -> None:
        """Check the rate when a node is declared lost."""
        if event.f.get("do") != "lost":
            return
        losses = self._lost.setdefault((event.n, event.inc), {})
        losses[event.text("node")] = event
        recent = [lost for lost in losses.values() if _due_s(lost) > event.t - LOSS_WINDOW_S]
        self.verdict.checked += 1
        if len(recent) > LOST_NODES_MAX and 100 * len(recent) > LOST_PERCENT_MAX * len(self._known):
            self.verdict.violated(
                f"{event.n} declared {len(recent)} of {len(self._known)} nodes lost within a minute", *recent
            )


def _due_s(lost: Event) -> float:
    """Return the earliest time at which the node could have been declared lost."""
    required_ms = sum(max(0, lost.number(name)) for name in ("lease_ms", "grace_ms", "delta_ms"))
    return lost.t - (lost.number("silent_ms") - required_ms) / 1000

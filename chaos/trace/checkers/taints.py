from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event

EVICTING = ":NoExecute"
"""Suffix of a taint that evicts allocations that do not tolerate it."""


class StaysAsTolerated(Rule):
    """A taint does not evict an allocation before its `tolerationSeconds` have passed."""

    name = "toleration-seconds"
    nothing = "no allocation was evicted by a taint that it tolerated"

    def __init__(self) -> None:
        super().__init__()
        self._stays_s: dict[str, int] = {}
        """By job, the shortest toleration of any version."""
        self._came_ms: dict[str, dict[str, int]] = {}
        """By node, the time at which each taint was added."""
        self._told: dict[str, int] = {}
        """By node, the last index processed. Other replicas trace the same change later."""

    def on_job(self, event: Event) -> None:
        """Record how long the job tolerates taints."""
        if event.f.get("do") == "submit":
            job, stays_s = event.text("job"), max(0, event.number("stays_s"))
            self._stays_s[job] = min(stays_s, self._stays_s.get(job, stays_s))

    def on_node(self, event: Event) -> None:
        """Track the node's taints and check its evictions."""
        node, index, now_ms = event.text("node"), event.number("index"), event.number("time_ms")
        if now_ms < 0 or index <= self._told.get(node, 0):
            return
        self._told[node] = index
        before = self._came_ms.get(node, {})
        taints = [str(taint) for taint in event.many("taints") if str(taint).endswith(EVICTING)]
        self._came_ms[node] = came_ms = {taint: before.get(taint, now_ms) for taint in taints}
        if came_ms.keys() - before.keys():
            return  # a new taint may evict immediately
        for allocation in map(str, event.many("evicted")):
            if not (stays_s := self._stays_s.get(allocation.rpartition(".")[0], 0)):
                continue  # some version of the job has no toleration
            self.verdict.checked += 1
            stayed_ms = now_ms - min(came_ms.values(), default=now_ms)
            if stayed_ms < 1000 * stays_s:
                self.verdict.violated(
                    f"{allocation} was evicted from {node} at index {index}, {stayed_ms / 1000:.1f} s after the taint "
                    f"was added, but tolerates it for {stays_s} s",
                    event,
                )

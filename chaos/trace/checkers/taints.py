from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event

NO_EXECUTE = ":NoExecute"
"""Suffix of a taint that evicts allocations that do not tolerate it."""


class TolerationSeconds(Rule):
    """A taint does not evict an allocation before its `tolerationSeconds` have passed."""

    name = "toleration-seconds"
    empty_reason = "no allocation was evicted by a taint that it tolerated"

    def __init__(self) -> None:
        super().__init__()
        self._toleration_s: dict[str, int] = {}
        """By job, the shortest toleration of any version."""
        self._added_ms: dict[str, dict[str, int]] = {}
        """By node, the time at which each taint was added."""
        self._last_index: dict[str, int] = {}
        """By node, the last index processed. Other replicas trace the same change later."""

    def on_job(self, event: Event) -> None:
        """Record how long the job tolerates taints."""
        if event.f.get("do") == "submit":
            job, toleration_s = event.text("job"), max(0, event.number("stays_s"))
            self._toleration_s[job] = min(toleration_s, self._toleration_s.get(job, toleration_s))

    def on_node(self, event: Event) -> None:
        """Track the node's taints and check its evictions."""
        node, index, now_ms = event.text("node"), event.number("index"), event.number("time_ms")
        if now_ms < 0 or index <= self._last_index.get(node, 0):
            return
        self._last_index[node] = index
        before = self._added_ms.get(node, {})
        taints = [str(taint) for taint in event.sequence("taints") if str(taint).endswith(NO_EXECUTE)]
        self._added_ms[node] = added_ms = {taint: before.get(taint, now_ms) for taint in taints}
        if added_ms.keys() - before.keys():
            return  # a new taint may evict immediately
        for allocation in map(str, event.sequence("evicted")):
            if not (toleration_s := self._toleration_s.get(allocation.rpartition(".")[0], 0)):
                continue  # some version of the job has no toleration
            self.verdict.checked += 1
            stayed_ms = now_ms - min(added_ms.values(), default=now_ms)
            if stayed_ms < 1000 * toleration_s:
                self.verdict.violated(
                    f"{allocation} was evicted from {node} at index {index}, {stayed_ms / 1000:.1f} s after the taint "
                    f"was added, but tolerates it for {toleration_s} s",
                    event,
                )

"""Compute each node's allocatable resources from a trace, independently of the scheduler's own code."""

from __future__ import annotations

from chaos.trace.events import Event

OVERCOMMIT_FIELDS = {"cpu_millicores": "cpu_percent", "memory_bytes": "memory_percent"}
"""By resource, the `pool` event field that holds its overcommit percentage."""


class Allocatable:
    """The allocatable resources of all nodes, according to the `node` and `pool` events so far."""

    def __init__(self) -> None:
        self._pools: dict[str, Event] = {}
        self._pool_of: dict[str, str] = {}
        self.capacity: dict[str, dict[str, int]] = {}
        """Physical capacity by node, before overcommit."""

    def update(self, event: Event) -> list[str]:
        """Process an event and return the nodes whose allocatable resources may have changed."""
        if event.k == "pool":
            self._pools[event.text("pool")] = event
            return [node for node, pool in self._pool_of.items() if pool == event.text("pool")]
        node = event.text("node")
        if capacity := event.mapping("capacity"):
            self.capacity[node] = {name: value for name, value in capacity.items() if isinstance(value, int)}
        if pool := event.text("pool"):
            self._pool_of[node] = pool
        return [node]

    def of(self, node: str) -> dict[str, int]:
        """Return a node's allocatable resources; empty if the node is unknown."""
        pool = self._pools.get(self._pool_of.get(node, ""))
        return {
            name: amount
            if pool is None or name not in OVERCOMMIT_FIELDS
            else amount * pool.number(OVERCOMMIT_FIELDS[name]) // 100
            for name, amount in self.capacity.get(node, {}).items()
        }

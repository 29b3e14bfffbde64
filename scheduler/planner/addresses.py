"""Count the addresses that nodes have left once the in-flight placements are applied.

Addresses are not a resource of the score table, because they rarely run out and must not affect scores. Leaving them to
apply is not enough: each cycle would choose the same best node for all allocations, and a gang would never be placed.
"""

from __future__ import annotations

import numpy as np

from scheduler.engine.rules.selectors import Int64s
from scheduler.model.types import REPLICAS_MAX
from scheduler.planner.inflight import InFlightTracker
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import NodeTable


class FreeAddresses:
    """The free addresses during one scheduling cycle."""

    def __init__(self, nodes: NodeTable, tracker: InFlightTracker) -> None:
        self._nodes = nodes
        self._tracker = tracker
        self._full = dict(nodes.without_addresses)
        """The nodes that have had no address left at some time in this cycle."""
        self._by_slot: Int64s | None = None
        """`_left` for every slot. Only gangs need it."""
        # Thousands of placements are in flight during an overload, and almost none is on a node that is nearly full.
        addresses = REPLICAS_MAX if nodes.subnets.network is None else nodes.subnets.network.addresses_per_node
        for slot, count in tracker.on_node.items():
            if nodes.addresses_taken(slot) + count >= addresses:
                self.note_placed(slot)

    def is_exhausted(self, job: JobRecord, slot: int) -> bool:
        """Return whether a node has no address for another allocation of the job."""
        return slot in self._full and job.needs_address and self._left(slot) <= 0

    def _left(self, slot: int) -> int:
        free = self._nodes.free_addresses(slot)
        return REPLICAS_MAX if free is None else free - self._tracker.on_node.get(slot, 0)

    def note_placed(self, slot: int) -> None:
        """Account for a placement that was added to the tracker."""
        if not self._nodes.has_addresses(slot, self._tracker.on_node[slot] + 1):
            self._full[slot] = None
        if self._by_slot is not None:
            self._by_slot[slot] = self._left(slot)

    def exhausted(self, job: JobRecord) -> list[int]:
        """Return the slots of the nodes that have no address for the job. Normally there are none."""
        return [slot for slot in self._full if self.is_exhausted(job, slot)]

    def for_gang(self, job: JobRecord) -> Int64s:
        """Return the addresses left in every slot."""
        if not job.needs_address:
            return np.full(len(self._nodes), REPLICAS_MAX, dtype=np.int64)
        if self._by_slot is None:
            self._by_slot = np.array([self._left(slot) for slot in range(len(self._nodes))], dtype=np.int64)
        return np.maximum(self._by_slot, 0)

"""Count the addresses that nodes have left once the in-flight placements are applied.

Addresses are not a resource of the score table, because they rarely run out and must not affect scores. Leaving them to
apply is not enough: each cycle would choose the same best node for all allocations, and a gang would never be placed.
"""

from __future__ import annotations

from collections.abc import Iterable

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
        for slot in tracker.on_node:
            self.note_placed(slot)

    def left(self, job: JobRecord, slot: int) -> int:
        """Return for how many more allocations of the job a node has addresses."""
        return self._left(slot) if job.needs_address else REPLICAS_MAX

    def _left(self, slot: int) -> int:
        free = self._nodes.free_addresses(slot)
        return REPLICAS_MAX if free is None else free - self._tracker.on_node.get(slot, 0)

    def note_placed(self, slot: int) -> None:
        """Account for a placement that was added to the tracker."""
        left = self._left(slot)
        if left <= 0:
            self._full[slot] = None
        if self._by_slot is not None:
            self._by_slot[slot] = left

    def exhausted(self, job: JobRecord) -> list[int]:
        """Return the slots of the nodes that have no address for the job. Normally there are none."""
        return [slot for slot in self._full if self.left(job, slot) <= 0]

    def for_gang(self, job: JobRecord, held: Iterable[int]) -> Int64s:
        """Return `left` for every slot. The gang can also use the addresses of the slots that are `held` for it."""
        if not job.needs_address:
            return np.full(len(self._nodes), REPLICAS_MAX, dtype=np.int64)
        if self._by_slot is None:
            self._by_slot = np.array([self._left(slot) for slot in range(len(self._nodes))], dtype=np.int64)
        left = self._by_slot.copy()
        for slot in held:
            left[slot] += 1
        return np.maximum(left, 0)

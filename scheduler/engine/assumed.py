from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from scheduler.engine.groups import WorkloadIndex, DomainCounter
from scheduler.engine.selectors import Int64s


class AssumedWorkloads:
    """A planner's assumed allocations, counted by topology domain.

    Apply shares the `WorkloadIndex` with the planner and must not see assumed allocations. So they are counted here and
    added to the index's answers only during a scheduling cycle.

    Args:
        workloads: The committed workloads.
        counts: Job -> node slot -> assumed allocations. The owner calls `record_change` after each update.
    """

    def __init__(self, workloads: WorkloadIndex, counts: Mapping[str, Mapping[int, int]]) -> None:
        self._workloads = workloads
        self._counts = counts
        self._sums: dict[DomainCounter, Int64s] = {}
        """Sums by domain for each counter that was requested."""
        self._generation = workloads.generation

    def record_change(self, job: str, slot: int, number: int) -> None:
        """Update the sums after `counts` changed by `number` for a job on a node."""
        if self._sums and self._validate_cache():
            for counter, weight in self._workloads.counters_of(job):
                if (sums := self._sums.get(counter)) is not None:
                    sums[counter.domain(slot)] += number * weight

    def sums_with(self, counter: DomainCounter) -> Int64s:
        """Return a counter's sums including the assumed allocations. The result is read-only."""
        sums = self._sums.get(counter) if self._validate_cache() else None
        if sums is None:
            sums = self._sums[counter] = np.zeros_like(counter.sums)
            for job, counts in self._counts.items():
                if weight := self._workloads.weight(counter, job):
                    for slot, number in counts.items():
                        sums[counter.domain(slot)] += number * weight
        total: Int64s = counter.sums + sums
        total[-1] = 0
        return total

    def _validate_cache(self) -> bool:
        """Return whether the cached sums are still valid, and drop them if not."""
        if self._generation != self._workloads.generation:
            self._sums.clear()
            self._generation = self._workloads.generation
            return False
        return True

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from scheduler.engine.groups import Crowd, Tally
from scheduler.engine.selectors import Int64s


class Assumed:
    """A planner's assumed allocations, counted by topology domain.

    Apply shares the `WorkloadIndex` with the planner and must not see assumed allocations. So they are counted here and
    added to the index's answers only during a scheduling cycle.

    Args:
        workloads: The committed workloads.
        counts: Job -> node slot -> assumed allocations. The owner calls `record_change` after each update.
    """

    def __init__(self, crowd: Crowd, counts: Mapping[str, Mapping[int, int]]) -> None:
        self._crowd = crowd
        self._counts = counts
        self._sums: dict[Tally, Int64s] = {}
        """Sums by domain for each counter that was requested."""
        self._era = crowd.era

    def grew(self, job: str, slot: int, number: int) -> None:
        """Update the sums after `counts` changed by `number` for a job on a node."""
        if self._sums and self._is_of_this_era():
            for tally, weight in self._crowd.concerns(job):
                if (sums := self._sums.get(tally)) is not None:
                    sums[tally.domain(slot)] += number * weight

    def beside(self, tally: Tally) -> Int64s:
        """Return a counter's sums including the assumed allocations. The result is read-only."""
        sums = self._sums.get(tally) if self._is_of_this_era() else None
        if sums is None:
            sums = self._sums[tally] = np.zeros_like(tally.sums)
            for job, counts in self._counts.items():
                if weight := self._crowd.weight(tally, job):
                    for slot, number in counts.items():
                        sums[tally.domain(slot)] += number * weight
        together: Int64s = tally.sums + sums
        together[-1] = 0
        return together

    def _is_of_this_era(self) -> bool:
        """Return whether the cached sums are still valid, and drop them if not."""
        if self._era != self._crowd.era:
            self._sums.clear()
            self._era = self._crowd.era
            return False
        return True

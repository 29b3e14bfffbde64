"""Fragmentation: how much of the idle GPUs the usual work could not use.

Owns: that measure, and its gradient, by which a demand goes where it spoils least.
Must not know: who asks, or how ties fall.

After Weng et al., "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient Descent"
(USENIX ATC 2023), §3–§4: a node's fragmentation is the idle GPU that a task drawn from the usual work cannot use, as an
expectation over that work.  A task uses nothing of a node that lacks the processors or the number of GPUs;
else all devices that have its share left.  Tasks without GPUs use none.

Everything is counted in thousandths of a GPU times tasks, so it is exact in integers.  What one device is worth depends
only on what is left of it and on the processors left: so it is looked up, not worked out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from scheduler.engine import gpus
from scheduler.engine.gpus import WHOLE
from scheduler.engine.selectors import Int64s

_WIDTH: Final = WHOLE + 1


class UsualWork:
    """What idle GPUs are good for, by the work that is usually asked for.

    Args:
        kinds: (millicores, thousandths of a GPU, count) of each kind of request.
        devices: the most GPUs that a node has.
    """

    def __init__(self, kinds: Sequence[tuple[int, int, int]], devices: int) -> None:
        self.tasks = sum(count for *_, count in kinds)
        fitting = [kind for kind in kinds if 0 < kind[1] <= devices * WHOLE]
        self._levels = np.unique(np.array([cpu for cpu, *_ in fitting], dtype=np.int64))
        one = np.zeros((len(self._levels) + 1, _WIDTH), dtype=np.int64)
        several = np.zeros((len(self._levels) + 1, devices + 1), dtype=np.int64)
        for cpu, thousandths, count in fitting:
            number, share = gpus.asked(thousandths)
            table, need = (one, share) if number == 1 else (several, number)
            table[np.searchsorted(self._levels, cpu, side="right"), need] += count
        self._one = self._summed(one, np.arange(_WIDTH))
        self._several = self._summed(several, WHOLE * np.arange(devices + 1))
        self._devices = devices

    @staticmethod
    def _summed(tasks: Int64s, amounts: Int64s) -> Int64s:
        """From tasks that need exactly so much to what all that need no more could use; flat."""
        usable: Int64s = tasks.cumsum(axis=0).cumsum(axis=1) * amounts
        return usable.ravel()

    def fragmented(self, cpu_free: Int64s, gpus_free: Int64s) -> Int64s:
        """Return each node's unusable idle GPU, in thousandths times tasks.

        Args:
            cpu_free: free millicores, by node.
            gpus_free: free thousandths, with shape (nodes, devices).
        """
        row = np.searchsorted(self._levels, cpu_free, side="right")
        usable = gpus.by_node(self._each(row, gpus_free)) + self._together(row, gpus.by_node(gpus_free == WHOLE))
        return gpus.by_node(gpus_free) * self.tasks - usable

    def spoiled(self, cpu_free: Int64s, gpus_free: Int64s, cpu: int, thousandths: int, step: int) -> Int64s:
        """How much one demand would add to each node's fragmentation: thousandths of a GPU, in whole steps.

        It says nothing of nodes without room.
        """
        after = self.fragmented(cpu_free - cpu, gpus.without(gpus_free, thousandths))
        added = after - self.fragmented(cpu_free, gpus_free)
        size = step * max(self.tasks, 1)
        steps: Int64s = (2 * added + size) // (2 * size)
        return steps

    def _each(self, row: Int64s, free: Int64s) -> Int64s:
        """What devices with so much left are worth to tasks of one GPU or less."""
        return self._one.take((row * _WIDTH)[:, None] + free)

    def _together(self, row: Int64s, whole: Int64s) -> Int64s:
        """What so many whole devices are worth to tasks of several."""
        return self._several.take(row * (self._devices + 1) + whole)

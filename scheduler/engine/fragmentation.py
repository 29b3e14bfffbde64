"""Fragmentation: how much of the idle GPUs the usual work could not use.

Owns: that measure, and its gradient, by which a demand goes where it spoils least.
Must not know: who asks, or how ties fall.

After Weng et al., "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient Descent"
(USENIX ATC 2023), §3–§4: a node's fragmentation is the idle GPU that a task drawn from the usual work cannot use, as an
expectation over that work.  A task uses nothing of a node that lacks the processors, the model or the number of GPUs;
else all devices that have its share left.  Tasks without GPUs use none.

Everything is counted in thousandths of a GPU times tasks, so it is exact in integers.  What one device is worth depends
only on what is left of it, on the model, and on the processors left: so it is looked up, not worked out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from scheduler.engine import gpus
from scheduler.engine.gpus import WHOLE, Demand, Demands, Nodes
from scheduler.engine.selectors import Int64s

_WIDTH: Final = WHOLE + 1


class UsualWork:
    """What idle GPUs are good for, by the work that is usually asked for.

    Args:
        demands: kinds of work.
        counts: how often each occurs.
        devices: the most GPUs that a node has.
    """

    def __init__(self, demands: Demands, counts: Int64s, devices: int) -> None:
        self.tasks = int(counts.sum())
        asking = np.flatnonzero((demands.gpus > 0) & (demands.gpus <= devices))
        self._levels = np.unique(demands.cpu[asking])
        self._models = len(demands.accepts)
        one = np.zeros((len(self._levels) + 1, self._models, _WIDTH), dtype=np.int64)
        several = np.zeros((len(self._levels) + 1, self._models, devices + 1), dtype=np.int64)
        for kind in asking.tolist():
            level = int(np.searchsorted(self._levels, demands.cpu[kind], side="right"))
            table, need = (one, demands.share[kind]) if demands.gpus[kind] == 1 else (several, demands.gpus[kind])
            table[level, demands.accepts[:, kind], need] += counts[kind]
        self._one = self._summed(one, np.arange(_WIDTH))
        self._several = self._summed(several, WHOLE * np.arange(devices + 1))
        self._devices = devices

    @classmethod
    def of(cls, kinds: Sequence[tuple[int, int, int]], devices: int) -> UsualWork:
        """That of (millicores, thousandths of a GPU, how often) on nodes with GPUs of any model."""
        demands = [Demand(cpu, 0, *gpus.asked(thousandths)) for cpu, thousandths, _ in kinds]
        return cls(Demands.of(demands, [""]), np.array([count for *_, count in kinds], dtype=np.int64), devices)

    @staticmethod
    def _summed(tasks: Int64s, amounts: Int64s) -> Int64s:
        """From tasks that need exactly so much to what all that need no more could use; flat."""
        usable: Int64s = tasks.cumsum(axis=0).cumsum(axis=2) * amounts
        return usable.ravel()

    def usable(self, nodes: Nodes) -> Int64s:
        """Idle GPU that could be used, by node: thousandths · tasks."""
        row = self._row(nodes.cpu, nodes.model)
        whole = gpus.by_node(nodes.gpus == WHOLE)
        each = gpus.by_node(self._each(row, nodes.gpus))
        return each + self._together(row, whole)

    def fragmented(self, nodes: Nodes) -> Int64s:
        """Idle GPU that could not be used, by node: thousandths · tasks."""
        idle = gpus.by_node(nodes.gpus)
        return idle * self.tasks - self.usable(nodes)

    def spoiled(self, nodes: Nodes, cpu: int, thousandths: int, step: int) -> Int64s:
        """How much one demand would add to each node's fragmentation: thousandths of a GPU, in whole steps.

        It says nothing of nodes without room.
        """
        after = Nodes(nodes.cpu - cpu, nodes.memory, gpus.without(nodes.gpus, thousandths), nodes.model)
        added = self.fragmented(after) - self.fragmented(nodes)
        size = step * max(self.tasks, 1)
        steps: Int64s = (2 * added + size) // (2 * size)
        return steps

    def left(self, node: Nodes, demands: Demands) -> Int64s:
        """What of a single node stays usable after each demand, for which there is room: thousandths · tasks."""
        row, share, need = self._row(node.cpu - demands.cpu, node.model), demands.share, demands.gpus
        free = sorted(left for left in node.gpus[0].tolist() if left > 0)
        start = row * _WIDTH
        left = np.zeros(len(row), dtype=np.int64)
        for amount in dict.fromkeys(free):
            left += free.count(amount) * self._one.take(start + amount)
        device = np.array(free or [0]).take(np.searchsorted(free, share), mode="clip")
        whole = free.count(WHOLE) - need * (device == WHOLE)
        left -= need * (self._one.take(start + device) - self._one.take(start + device - share))
        return left + self._together(row, whole)

    def _row(self, cpu: Int64s, model: Int64s) -> Int64s:
        return np.searchsorted(self._levels, cpu, side="right") * self._models + model

    def _each(self, row: Int64s, free: Int64s) -> Int64s:
        """What devices with so much left are worth to tasks of one GPU or less."""
        return self._one.take((row * _WIDTH)[:, None] + free)

    def _together(self, row: Int64s, whole: Int64s) -> Int64s:
        """What so many whole devices are worth to tasks of several."""
        return self._several.take(row * (self._devices + 1) + whole)

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from scheduler.engine import gpus
from scheduler.engine.gpus import WHOLE
from scheduler.engine.selectors import Int64s

_WIDTH: Final = WHOLE + 1


class FragmentationModel:
    """Measure GPU fragmentation against the typical mix of requests.

    A node's fragmentation is the expected amount of idle GPU that a task drawn from the mix cannot use. A task can use
    the devices that have its share free, provided that the node has enough CPU and GPUs for it. See Weng et al.,
    "Beware of Fragmentation" (USENIX ATC 2023), §3-4.

    Amounts are thousandths of a GPU times tasks, so they are exact integers. The usable amount of a device depends only
    on its free share and the node's free CPU, so it is precomputed.

    Args:
        kinds: (millicores, thousandths of a GPU, count) for each request size.
        devices: The largest number of GPUs on any node.
    """

    def __init__(self, kinds: Sequence[tuple[int, int, int]], devices: int) -> None:
        self.tasks = sum(count for *_, count in kinds)
        fitting = [kind for kind in kinds if 0 < kind[1] <= devices * WHOLE]
        self._levels = np.unique(np.array([cpu for cpu, *_ in fitting], dtype=np.int64))
        one = np.zeros((len(self._levels) + 1, _WIDTH), dtype=np.int64)
        several = np.zeros((len(self._levels) + 1, devices + 1), dtype=np.int64)
        for cpu, thousandths, count in fitting:
            number, share = gpus.split_request(thousandths)
            table, need = (one, share) if number == 1 else (several, number)
            table[np.searchsorted(self._levels, cpu, side="right"), need] += count
        self._one = self._cumulative(one, np.arange(_WIDTH))
        self._several = self._cumulative(several, WHOLE * np.arange(devices + 1))
        self._devices = devices

    @staticmethod
    def _cumulative(tasks: Int64s, amounts: Int64s) -> Int64s:
        """Turn task counts by exact need into a flat table of usable amounts by free CPU and free GPU."""
        usable: Int64s = tasks.cumsum(axis=0).cumsum(axis=1) * amounts
        return usable.ravel()

    def fragmented(self, cpu_free: Int64s, gpus_free: Int64s) -> Int64s:
        """Return each node's unusable idle GPU, in thousandths times tasks.

        Args:
            cpu_free: free millicores, by node.
            gpus_free: free thousandths, with shape (nodes, devices).
        """
        row = np.searchsorted(self._levels, cpu_free, side="right")
        usable = gpus.sum_devices(self._usable_single(row, gpus_free)) + self._usable_multi(
            row, gpus.sum_devices(gpus_free == WHOLE)
        )
        return gpus.sum_devices(gpus_free) * self.tasks - usable

    def gradient(self, cpu_free: Int64s, gpus_free: Int64s, cpu: int, thousandths: int, step: int) -> Int64s:
        """Return the fragmentation that one request would add to each node, in units of `step` thousandths.

        The value is meaningless for nodes on which the request does not fit.
        """
        after = self.fragmented(cpu_free - cpu, gpus.after_placing(gpus_free, thousandths))
        added = after - self.fragmented(cpu_free, gpus_free)
        size = step * max(self.tasks, 1)
        steps: Int64s = (2 * added + size) // (2 * size)
        return steps

    def _usable_single(self, row: Int64s, free: Int64s) -> Int64s:
        """Return how much of each device is usable by tasks that need at most one GPU."""
        return self._one.take((row * _WIDTH)[:, None] + free)

    def _usable_multi(self, row: Int64s, whole: Int64s) -> Int64s:
        """Return how much of `whole` idle devices is usable by multi-GPU tasks."""
        return self._several.take(row * (self._devices + 1) + whole)

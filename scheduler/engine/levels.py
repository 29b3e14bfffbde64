from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import neg
from typing import Final

import numpy as np

from scheduler.engine.selectors import Int64s

LEVELS_MAX: Final = 64
"""The most distinct priorities tracked. Allocations of further priorities are never found for preemption."""


class UsageByPriority:
    """Allocated amounts by priority and node. Preemption uses them to shortlist nodes."""

    def __init__(self) -> None:
        self._allocated: dict[int, Int64s] = {}
        self._cells: dict[int, list[memoryview]] = {}
        """Memory views of the same arrays by resource, which are much faster for single values."""
        self._counts: dict[int, int] = {}
        self._untracked: dict[int, None] = {}
        """Rows of the attempts beyond `LEVELS_MAX`."""

    def count_resources(self, number: int) -> None:
        """Extend the arrays to `number` resources. New resources start at zero."""
        for priority, allocated in self._allocated.items():
            self._store(priority, np.pad(allocated, ((0, number - len(allocated)), (0, 0))))

    def _store(self, priority: int, allocated: Int64s) -> None:
        self._allocated[priority], self._cells[priority] = allocated, [row.data for row in allocated]

    def allocate(self, slot: int, priority: int, row: int, amounts: Sequence[int]) -> None:
        """Count an attempt on a node."""
        cells = self._cells.get(priority)
        if cells is None or slot >= len(cells[0]):
            if cells is None and len(self._allocated) >= LEVELS_MAX:
                self._untracked[row] = None
                return
            wider = np.zeros((len(amounts), 2 * slot + 64), dtype=np.int64)
            if cells is None:
                self._counts[priority] = 0
            else:
                wider[:, : len(cells[0])] = self._allocated[priority]
            self._store(priority, wider)
        self._add(slot, priority, amounts)
        self._counts[priority] += 1

    def free(self, slot: int, priority: int, row: int, amounts: Sequence[int]) -> None:
        """Stop counting an attempt."""
        if row in self._untracked:
            del self._untracked[row]
            return
        self._add(slot, priority, map(neg, amounts))
        self._counts[priority] -= 1
        if not self._counts[priority]:
            del self._counts[priority], self._allocated[priority], self._cells[priority]

    def _add(self, slot: int, priority: int, amounts: Iterable[int]) -> None:
        for cells, amount in zip(self._cells[priority], amounts, strict=True):
            if amount:
                cells[slot] += amount

    def any_below(self, priority: int) -> bool:
        """Return whether any allocation has a lower priority."""
        return any(level < priority for level in self._allocated)

    def below(self, priority: int, count: int) -> Iterator[tuple[int, Int64s]]:
        """Yield each lower priority, ascending, with the cumulative usage by resource and node (read-only)."""
        total: Int64s | None = None
        for level in sorted(level for level in self._allocated if level < priority):
            allocated = self._allocated[level][:, :count]
            if allocated.shape[1] < count:
                allocated = np.pad(allocated, ((0, 0), (0, count - allocated.shape[1])))
            total = allocated if total is None else total + allocated
            yield level, total

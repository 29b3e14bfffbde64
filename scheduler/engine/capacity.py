"""Node capacity and usage, in total and by priority, with a change log for incremental readers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from operator import neg
from typing import Final

import numpy as np

from scheduler.engine.rules.selectors import Int64s
from scheduler.model.resources import EXTENDED_FROM, RESOURCES

CHANGES_KEPT: Final = 65_536
NAMES_MAX: Final = 64
"""The most extended resources in a cluster. Each one adds a number to every node."""

LEVELS_MAX: Final = 64
"""The most distinct priorities tracked. Allocations of further priorities are never found for preemption."""


@lru_cache(maxsize=1024)
def _interned(amounts: tuple[int, ...]) -> tuple[int, ...]:
    """Return an equal tuple that nodes of the same size share. Unlike a copy for each, it stays in the CPU's cache."""
    return amounts


class NodeChangeLog:
    """A bounded log of the slots of changed nodes."""

    def __init__(self) -> None:
        self._slots: list[int] = []
        self.end = 0
        """The number of entries ever appended."""

    def append(self, slot: int) -> None:
        """Append a slot."""
        self._slots.append(slot)
        self.end += 1
        if len(self._slots) > CHANGES_KEPT:
            del self._slots[: CHANGES_KEPT // 2]

    def extend(self, slots: Sequence[int]) -> None:
        """Append several slots."""
        self._slots += slots
        self.end += len(slots)
        if len(self._slots) > CHANGES_KEPT:
            del self._slots[: -CHANGES_KEPT // 2]

    def since(self, position: int) -> list[int] | None:
        """Return the entries from `position` on, or None if some were already dropped."""
        count = self.end - position
        if count > len(self._slots):
            return None
        return self._slots[-count:] if count else []


class NodeCapacities:
    """Amounts by node slot, in the order of `resources`. Readers must not modify them or keep them across changes."""

    def __init__(self) -> None:
        self.resources: tuple[str, ...] = RESOURCES
        """The resource names. Replaced by a new tuple whenever a name is added."""
        self.allocatable: list[tuple[int, ...]] = []
        """The allocatable amounts of each node."""
        self.largest: list[tuple[int, ...]] = []
        """The physical capacity for `RESOURCES`, which limits a single request."""
        self.resizes = 0
        """Counts changes of `allocatable` and `largest`."""
        self.allocated: list[list[int]] = []
        """The amounts of each node that attempts and placeholders take."""
        self.generations: list[int] = []
        """The generation of each node's registration."""
        self.ready: list[bool] = []
        """Whether each node is schedulable."""
        self.changes = NodeChangeLog()

    def can_track(self, slot: int | None, names: Iterable[str]) -> bool:
        """Return whether a node with these extended resources stays within `NAMES_MAX`. Unused names do not count."""
        if len(dict.fromkeys((*self.resources[EXTENDED_FROM:], *names))) <= NAMES_MAX:
            return True
        # Finding the unused names scans all nodes, so it is done only when the limit is in the way.
        names_in_use = (self.resources[position] for position in self._in_use(slot))
        return len(dict.fromkeys((*names, *names_in_use))) <= NAMES_MAX

    def track_resources(self, names: Collection[str]) -> None:
        """Start tracking these extended resources, reusing the positions of unused names."""
        new = sorted(name for name in names if name not in self.resources)
        if not new:
            return
        in_use, known = self._in_use(), list(self.resources)
        idle = [
            position
            for position in range(EXTENDED_FROM, len(known))
            if position not in in_use and known[position] not in names
        ]
        for name, position in zip(new, idle, strict=False):
            known[position] = name
        known += new[len(idle) :]
        more = (0,) * (len(known) - len(self.resources))
        if more:
            self.allocatable = [sizes + more for sizes in self.allocatable]
            for taken in self.allocated:
                taken.extend(more)
        self.resources = tuple(known)

    def _in_use(self, excluded: int | None = None) -> list[int]:
        """Return the positions of extended resources that are allocated, or offered by a node other than `excluded`."""
        offered = [sizes for slot, sizes in enumerate(self.allocatable) if slot != excluded]
        return [
            position
            for position in range(EXTENDED_FROM, len(self.resources))
            if any(amounts[position] for table in (offered, self.allocated) for amounts in table)
        ]

    def put(self, slot: int, sizes: tuple[int, ...], largest: tuple[int, ...], generation: int, *, ready: bool) -> None:
        """Set a node's capacity. The slot after the last one adds a node."""
        sizes, largest = _interned(sizes), _interned(largest)
        if slot == len(self.allocatable):
            self.allocatable.append(sizes)
            self.largest.append(largest)
            self.allocated.append([0] * len(sizes))
            self.generations.append(generation)
            self.ready.append(ready)
        self.resizes += (sizes, largest) != (self.allocatable[slot], self.largest[slot])
        self.allocatable[slot], self.largest[slot] = sizes, largest
        self.generations[slot], self.ready[slot] = generation, ready
        self.changes.append(slot)

    def set_allocatable(self, slot: int, first: tuple[int, ...]) -> None:
        """Replace a node's allocatable amounts for the first resources only."""
        self.allocatable[slot] = _interned((*first, *self.allocatable[slot][len(first) :]))
        self.resizes += 1

    def fits(self, slot: int, need: Sequence[int], in_use: Sequence[int]) -> bool:
        """Return whether `need` fits on a node on top of `in_use`."""
        allocatable, largest = self.allocatable[slot], self.largest[slot]
        for resource, want in enumerate(need):
            if want > allocatable[resource] - in_use[resource]:
                return False
            # With overcommit, the sum may exceed the physical capacity, but a single request may not.
            if resource < EXTENDED_FROM and want > largest[resource]:
                return False
        return True


class UsageByPriority:
    """Allocated amounts by priority and node. Preemption uses them to shortlist nodes."""

    def __init__(self) -> None:
        self._allocated: dict[int, Int64s] = {}
        self._cells: dict[int, list[memoryview]] = {}
        """Memory views of the same arrays by resource, which are much faster for single values."""
        self._counts: dict[int, int] = {}
        self._untracked: dict[int, None] = {}
        """Rows of the attempts beyond `LEVELS_MAX`."""

    def resize(self, number: int) -> None:
        """Extend the arrays to `number` resources. New resources start at zero."""
        for priority, allocated in self._allocated.items():
            self._store(priority, np.pad(allocated, ((0, number - len(allocated)), (0, 0))))

    def _store(self, priority: int, allocated: Int64s) -> None:
        self._allocated[priority], self._cells[priority] = allocated, [row.data for row in allocated]

    def allocate(self, slots: Sequence[int], priority: int, rows: Sequence[int], amounts: Sequence[int]) -> None:
        """Count a few attempts, each with the same amounts, on their nodes."""
        cells = self._cells.get(priority)
        if cells is None or max(slots) >= len(cells[0]):
            if cells is None and len(self._allocated) >= LEVELS_MAX:
                self._untracked.update(dict.fromkeys(rows))
                return
            self._widen(priority, max(slots), len(amounts))
        self._add(slots, priority, amounts)
        self._counts[priority] += len(rows)

    def _widen(self, priority: int, slot: int, resources: int) -> None:
        """Create or grow the array of a priority, so that it has this slot."""
        wider = np.zeros((resources, 2 * slot + 64), dtype=np.int64)
        if (before := self._allocated.get(priority)) is None:
            self._counts[priority] = 0
        else:
            wider[:, : before.shape[1]] = before
        self._store(priority, wider)

    def allocate_many(self, rows: Int64s, slots: Int64s, amounts: Int64s, priority: int) -> None:
        """Count attempts on nodes. `amounts` has the shape (resources, rows), and there is at least one row."""
        if priority not in self._allocated and len(self._allocated) >= LEVELS_MAX:
            self._untracked.update(dict.fromkeys(rows.tolist()))
            return
        if priority not in self._allocated or slots.max() >= self._allocated[priority].shape[1]:
            self._widen(priority, int(slots.max()), len(amounts))
        for totals, amount in zip(self._allocated[priority], amounts, strict=True):
            np.add.at(totals, slots, amount)
        self._counts[priority] += len(rows)

    def move(self, rows: Int64s, slots: Int64s, amounts: Int64s, before: int, after: int) -> None:
        """Change the priority of attempts. The arrays are as for `allocate_many`."""
        tracked = ~np.isin(rows, list(self._untracked))
        for row in rows[~tracked].tolist():
            del self._untracked[row]
        if tracked.any():
            for totals, amount in zip(self._allocated[before], amounts, strict=True):
                np.subtract.at(totals, slots[tracked], amount[tracked])
            self._uncount(before, int(tracked.sum()))
        self.allocate_many(rows, slots, amounts, after)

    def free(self, slot: int, priority: int, row: int, amounts: Sequence[int]) -> None:
        """Stop counting an attempt."""
        if row in self._untracked:
            del self._untracked[row]
            return
        self._add((slot,), priority, map(neg, amounts))
        self._uncount(priority, 1)

    def _uncount(self, priority: int, count: int) -> None:
        self._counts[priority] -= count
        if not self._counts[priority]:
            del self._counts[priority], self._allocated[priority], self._cells[priority]

    def _add(self, slots: Sequence[int], priority: int, amounts: Iterable[int]) -> None:
        for cells, amount in zip(self._cells[priority], amounts, strict=True):
            if amount:
                for slot in slots:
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

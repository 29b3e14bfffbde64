"""Node capacity and usage, in total and by priority, with a change log for incremental readers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from operator import gt
from typing import Final

from scheduler.dimensions import EXTENDED_FROM, RESOURCES

CHANGES_KEPT: Final = 65_536
NAMES_MAX: Final = 64
"""The most named resources in a cluster. Each one adds a number to every node."""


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
        """The allocated amounts of each node."""
        self.generations: list[int] = []
        """The generation of each node's registration."""
        self.ready: list[bool] = []
        """Whether each node is schedulable."""
        self.changes = NodeChangeLog()

    def can_track(self, slot: int | None, names: Iterable[str]) -> bool:
        """Return whether a node with these named resources stays within `NAMES_MAX`. Unused names do not count."""
        if len(dict.fromkeys((*self.resources[EXTENDED_FROM:], *names))) <= NAMES_MAX:
            return True
        return len(dict.fromkeys((*names, *(self.resources[position] for position in self._in_use(slot))))) <= NAMES_MAX

    def track_resources(self, names: Collection[str]) -> None:
        """Start tracking these named resources, reusing the positions of unused names."""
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
        """Return the positions of the named resources that are allocated anywhere or offered by a node other than
        `excluded`.
        """
        offered = [sizes for slot, sizes in enumerate(self.allocatable) if slot != excluded]
        return [
            position
            for position in range(EXTENDED_FROM, len(self.resources))
            if any(amounts[position] for table in (offered, self.allocated) for amounts in table)
        ]

    def put(self, slot: int, sizes: tuple[int, ...], largest: tuple[int, ...], generation: int, *, ready: bool) -> None:
        """Set a node's capacity. The slot after the last one adds a node."""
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
        self.allocatable[slot] = (*first, *self.allocatable[slot][len(first) :])
        self.resizes += 1

    def fits(self, slot: int, need: Sequence[int], in_use: Sequence[int]) -> bool:
        """Return whether `need` fits on a node on top of `in_use`."""
        for want, total, used in zip(need, self.allocatable[slot], in_use, strict=True):
            if want > total - used:
                return False
        return not any(map(gt, need, self.largest[slot]))

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from scheduler.engine.scores import UNIT

ITEMS_MAX: Final = 16
NODES_MAX: Final = 32
STEPS_MAX: Final = 100
"""Search steps per item, about 3 µs each. Nearly all searches need less than a third of them."""


class Item(Struct, frozen=True):
    """One allocation to pack."""

    rank: tuple[int, int]
    """Higher ranks are packed first, even if that keeps out several lower ones."""
    need: Sequence[int]
    """By resource."""
    nodes: Mapping[int, None]
    """The nodes that are feasible apart from capacity."""


def repack(items: Sequence[Item], capacity: Mapping[int, Sequence[int]]) -> dict[int, int]:
    """Place as many items of each rank as possible. Return item index -> node.

    Items are added smallest first, each on the fullest node that fits. If none fits, a depth-first search rearranges
    all accepted items, largest first.

    Args:
        items: Items of equal rank and size are packed in this order.
        capacity: Node -> free amounts by resource.
    """
    packing = _Packing(items, capacity)
    smallest_first = sorted(range(len(items)), key=packing.size)
    for number in sorted(smallest_first, key=lambda number: items[number].rank, reverse=True):
        packing.add(number)
    return packing.places


class _Packing:
    def __init__(self, items: Sequence[Item], capacity: Mapping[int, Sequence[int]]) -> None:
        self.places: dict[int, int] = {}
        self._items = items
        self._capacity = capacity
        self._left = {node: list(free) for node, free in capacity.items()}
        self._largest = [max(1, *amounts) for amounts in zip(*capacity.values(), strict=True)]
        self._feasible_items = {node: tuple(node in item.nodes for item in items) for node in capacity}
        """Nodes with the same feasible items and the same free capacity are interchangeable."""
        self._steps = 0

    def size(self, number: int) -> int:
        """Return an item's size relative to the largest node."""
        return self._weigh(self._items[number].need)

    def _weigh(self, amounts: Sequence[int]) -> int:
        return sum(amount * UNIT // whole for amount, whole in zip(amounts, self._largest, strict=True))

    def add(self, number: int) -> None:
        """Add an item if any arrangement is found that includes it."""
        for node in self._fitting(number, self._left):
            self._put(self._left, number, node, 1)
            self.places[number] = node
            return
        wanted = [*self.places, number]
        if not self._suffices(wanted):
            return
        left = {node: list(free) for node, free in self._capacity.items()}
        found: dict[int, int] = {}
        self._steps = STEPS_MAX
        if self._arrange(sorted(wanted, key=self.size, reverse=True), left, found):
            self.places, self._left = found, left

    def _suffices(self, wanted: Sequence[int]) -> bool:
        """Return whether the total free capacity covers the items."""
        return all(
            sum(free[resource] for free in self._capacity.values())
            >= sum(self._items[each].need[resource] for each in wanted)
            for resource in range(len(self._largest))
        )

    def _arrange(self, wanted: Sequence[int], left: dict[int, list[int]], found: dict[int, int]) -> bool:
        """Place the items of `wanted` that are not in `found` yet, with backtracking."""
        if len(found) == len(wanted):
            return True
        self._steps -= 1
        number, tried = wanted[len(found)], dict[Any, None]()
        for node in self._fitting(number, left):
            signature = (self._feasible_items[node], tuple(left[node]))
            if signature in tried or self._steps < 0:
                continue
            tried[signature] = None
            self._put(left, number, node, 1)
            found[number] = node
            if self._arrange(wanted, left, found):
                return True
            self._put(left, number, node, -1)
            del found[number]
        return False

    def _fitting(self, number: int, left: Mapping[int, Sequence[int]]) -> list[int]:
        """Return the nodes on which an item fits, fullest first."""
        item = self._items[number]
        nodes = [
            node
            for node in left
            if node in item.nodes
            and all(want <= max(free, 0) for want, free in zip(item.need, left[node], strict=True))
        ]
        return sorted(nodes, key=lambda node: (self._weigh(left[node]), node))

    def _put(self, left: dict[int, list[int]], number: int, node: int, sign: int) -> None:
        free = left[node]
        for resource, amount in enumerate(self._items[number].need):
            free[resource] -= sign * amount

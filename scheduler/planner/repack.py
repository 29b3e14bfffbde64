"""Rearrange the placements of a small scheduling cycle so that more allocations fit.

Greedy placement can spread a few small allocations so that a large one fits nowhere. With few nodes and few pending
allocations, a bounded search packs them again. Running allocations never move. Jobs that have waited for `WAITED_MS` go
in submission order, so that a stream of small jobs cannot starve a large one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.inputs import PlacementRequest
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.scores import FIT_THRESHOLD, UNIT
from scheduler.planner.inflight import AttemptKey, InFlightPlacement
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for

ITEMS_MAX: Final = 16
NODES_MAX: Final = 32
STEPS_MAX: Final = 100
"""Search steps per item, about 3 µs each. Nearly all searches need less than a third of them."""

WAITED_MS: Final = 5_000
_JUST_NOW: Final = -(1 << 62)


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
            >= sum(self._items[position].need[resource] for position in wanted)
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


class Repacker:
    """Collects the candidates for repacking during one cycle.

    Attributes:
        placed: Placements that may be moved or dropped. They are assumed in the score table.
        unschedulable: Jobs with an allocation that did not fit.
    """

    def __init__(self, table: ScoreTable) -> None:
        self.placed: dict[AttemptKey, InFlightPlacement] = {}
        self.unschedulable: list[JobRecord] = []
        self._table = table

    def can_repack(self, request: PlacementRequest) -> bool:
        """Return whether the cluster is small enough, and the request simple enough, for repacking."""
        return self._table.view.node_count <= NODES_MAX and self._table.is_capacity_only(request)

    def find_better(
        self, unplaced: Callable[[JobRecord], Iterator[tuple[AttemptKey, int]]], now_ms: int
    ) -> dict[AttemptKey, InFlightPlacement] | None:
        """Return an arrangement that places more allocations of the highest ranks, or None.

        Args:
            unplaced: Yields (key, ordinal) for a job's allocations that are not placed.
            now_ms: Unix milliseconds.
        """
        if not self.placed or not self.unschedulable:
            return None
        entries = dict(self.placed)
        for job in self.unschedulable:
            for key, ordinal in islice(unplaced(job), ITEMS_MAX):
                entries[key] = InFlightPlacement(
                    job.id, request_for(job, self._table.view.resources), -1, job, ordinal, job.version
                )
        if len(entries) > ITEMS_MAX:
            return None
        items = [self._item(entry, now_ms) for entry in entries.values()]
        places = repack(items, self._free_capacity())
        ranks = sorted(dict.fromkeys(item.rank for item in items), reverse=True)
        now, then = (Counter(items[number].rank for number in kept) for kept in (places, range(len(self.placed))))
        if [now[rank] for rank in ranks] <= [then[rank] for rank in ranks]:
            return None
        keys = list(entries)
        return {keys[number]: replace(entries[keys[number]], slot=slot) for number, slot in sorted(places.items())}

    def _free_capacity(self) -> dict[int, list[int]]:
        """Return the free capacity of each schedulable node, as if `placed` were not assumed."""
        cache = self._table.cache
        capacity = {
            slot: cache.left[:, slot].tolist() for slot in range(len(cache.free)) if cache.free[slot] > FIT_THRESHOLD
        }
        for entry in self.placed.values():
            for resource, amount in enumerate(entry.request.need):
                capacity[entry.slot][resource] += amount
        return capacity

    def _item(self, entry: InFlightPlacement, now_ms: int) -> Item:
        """Build an item, ranked by priority and then by waiting time."""
        job, base = entry.record, self._table.row_for(entry.request).base
        waited = now_ms - job.status.time_ms >= WAITED_MS
        rank = job.spec.priority, -job.submitted_index if waited else _JUST_NOW
        return Item(rank, entry.request.need, dict.fromkeys((base > FIT_THRESHOLD).nonzero()[0].tolist()))

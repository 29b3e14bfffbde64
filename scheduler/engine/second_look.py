"""Rearrange the placements of a small scheduling cycle so that more allocations fit.

Greedy placement can spread a few small allocations so that a large one fits nowhere. With few nodes and few pending
allocations, a bounded search packs them again. Running allocations never move. Jobs that have waited for `WAITED_MS` go
in submission order, so that a stream of small jobs cannot starve a large one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from scheduler.engine.flights import InFlightPlacement, AttemptKey
from scheduler.engine.repack import ITEMS_MAX, NODES_MAX, Item, repack
from scheduler.engine.scores import FIT_THRESHOLD
from scheduler.engine.table import ScoreTable
from scheduler.engine.world import PlacementRequest
from scheduler.state.views import request_for

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord

WAITED_MS: Final = 5_000
_JUST_NOW: Final = -(1 << 62)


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
        """Return whether the request can be repacked."""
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

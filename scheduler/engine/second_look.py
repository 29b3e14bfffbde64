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

from scheduler.engine.flights import Flight, Key
from scheduler.engine.repack import ITEMS_MAX, NODES_MAX, Item, repack
from scheduler.engine.scores import LEAST
from scheduler.engine.table import Table
from scheduler.engine.world import PlacementRequest
from scheduler.state.views import request_for

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord

WAITED_MS: Final = 5_000
_JUST_NOW: Final = -(1 << 62)


class SecondLook:
    """Collects the candidates for repacking during one cycle.

    Attributes:
        placed: Placements that may be moved or dropped. They are assumed in the score table.
        unschedulable: Jobs with an allocation that did not fit.
    """

    def __init__(self, table: Table) -> None:
        self.placed: dict[Key, Flight] = {}
        self.hopeless: list[JobRecord] = []
        self._table = table

    def is_for(self, request: PlacementRequest) -> bool:
        """Return whether the request can be repacked."""
        return self._table.world.node_count <= NODES_MAX and self._table.is_plain(request)

    def more_fitting(
        self, left_out: Callable[[JobRecord], Iterator[tuple[Key, int]]], now_ms: int
    ) -> dict[Key, Flight] | None:
        """Return an arrangement that places more allocations of the highest ranks, or None.

        Args:
            unplaced: Yields (key, ordinal) for a job's allocations that are not placed.
            now_ms: Unix milliseconds.
        """
        if not self.placed or not self.hopeless:
            return None
        flights = dict(self.placed)
        for job in self.hopeless:
            for key, ordinal in islice(left_out(job), ITEMS_MAX):
                flights[key] = Flight(
                    job.id, request_for(job, self._table.world.resources), -1, job, ordinal, job.version
                )
        if len(flights) > ITEMS_MAX:
            return None
        items = [self._item(flight, now_ms) for flight in flights.values()]
        places = repack(items, self._room())
        ranks = sorted(dict.fromkeys(item.rank for item in items), reverse=True)
        now, then = (Counter(items[number].rank for number in kept) for kept in (places, range(len(self.placed))))
        if [now[rank] for rank in ranks] <= [then[rank] for rank in ranks]:
            return None
        keys = list(flights)
        return {keys[number]: replace(flights[keys[number]], slot=slot) for number, slot in sorted(places.items())}

    def _room(self) -> dict[int, list[int]]:
        """Return the free capacity of each schedulable node, as if `placed` were not assumed."""
        ledger = self._table.ledger
        room = {slot: ledger.left[:, slot].tolist() for slot in range(len(ledger.free)) if ledger.free[slot] > LEAST}
        for flight in self.placed.values():
            for resource, amount in enumerate(flight.request.need):
                room[flight.slot][resource] += amount
        return room

    def _item(self, flight: Flight, now_ms: int) -> Item:
        """Build an item, ranked by priority and then by waiting time."""
        job, worth = flight.record, self._table.kind(flight.request).worth
        waited = now_ms - job.standing.time_ms >= WAITED_MS
        rank = job.spec.priority, -job.submitted_index if waited else _JUST_NOW
        return Item(rank, flight.request.need, dict.fromkeys((worth > LEAST).nonzero()[0].tolist()))

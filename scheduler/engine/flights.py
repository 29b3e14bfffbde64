"""What is in flight: placements that were drafted and are booked until the state has them, or they come to nothing.

Owns: which bookings still hold.  Must not know: how a node is chosen, or how a plan is proposed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from scheduler.commands import Placement
from scheduler.dimensions import vector
from scheduler.engine.ledger import Booking
from scheduler.engine.world import PlacementRequest
from scheduler.model import PRIORITY_MAX

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord
    from scheduler.state.state import State

Key = tuple[str, int]
"""(allocation, attempt)."""


class Flight(Booking, frozen=True):
    """The booking of one of them."""

    record: JobRecord
    ordinal: int
    version: int
    """Of the job, when this was booked."""

    def holds(self, leaving: tuple[JobRecord, int] | None) -> bool:
        """Whether the allocation still waits, or is `leaving` for this node, and is still what was booked."""
        is_due = self.ordinal in self.record.waiting or leaving == (self.record, self.ordinal)
        return is_due and self.version == self.record.version


class Flights:
    """All of them, by key and by job."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_key: dict[Key, Flight] = {}
        self._ordinals: dict[str, dict[int, int]] = {}
        """By job, how many there are of each: while nobody knows what became of one, room may be kept for the next."""
        self.moves = 0
        """How often one more was in flight, or one less."""
        self._index = -1
        """Of the log, when it was last looked what holds."""

    def add(self, key: Key, flight: Flight) -> None:
        """One more."""
        self.moves += 1
        self._by_key[key] = flight
        ordinals = self._ordinals.get(flight.job)
        if ordinals is None:
            ordinals = self._ordinals[flight.job] = {}
        ordinals[flight.ordinal] = ordinals.get(flight.ordinal, 0) + 1

    def withdraw(self, key: Key) -> None:
        """Remove held capacity that a placement replaces.  It is booked again if the placement is not proposed."""
        self.remove(key)
        self._index = -1

    def get(self, key: Key) -> Flight | None:
        """One of them."""
        return self._by_key.get(key)

    def remove(self, key: Key) -> Flight:
        """One less: this one."""
        self.moves += 1
        flight = self._by_key.pop(key)
        ordinals = self._ordinals[flight.job]
        ordinals[flight.ordinal] -= 1
        if not ordinals[flight.ordinal]:
            del ordinals[flight.ordinal]
        if not ordinals:
            del self._ordinals[flight.job]
        return flight

    def clear(self) -> None:
        """The table of their bookings is gone."""
        self._by_key.clear()
        self._ordinals.clear()

    def counts(self) -> list[tuple[str, int]]:
        """(job, how many of it) of all that is in flight."""
        return [(job, len(ordinals)) for job, ordinals in self._ordinals.items()]

    def lowest_priority(self) -> int:
        """That of the least important in flight; `PRIORITY_MAX` when nothing is."""
        return min((flight.record.spec.priority for flight in self._by_key.values()), default=PRIORITY_MAX)

    def of(self, job: str) -> Mapping[int, int]:
        """Ordinals of a job that are in flight."""
        return self._ordinals.get(job, {})

    def landed(self, in_flight: Mapping[Key, Placement]) -> list[Flight]:
        """Forget what is not `in_flight` to that node, or is placed, changed or not wanted by now; their bookings."""
        index = self._state.index
        if index == self._index and self._by_key.keys() <= in_flight.keys():
            return []  # only with the state does any of it change: what is in flight to a node stays so
        self._index = index
        jobs, names, ended = self._state.books.jobs.by_id, self._state.books.nodes.names, list[Key]()
        leaving = self._state.books.moves.leaving()
        for key, flight in self._by_key.items():
            placement = in_flight.get(key)
            flies = placement is not None and placement.node == names[flight.slot]
            if not flies or not flight.holds(leaving) or jobs.get(flight.job) is not flight.record:
                ended.append(key)
        return [self.remove(key) for key in ended]

    def unknown(self, in_flight: Mapping[Key, Placement]) -> list[tuple[Key, Placement, JobRecord, int]]:
        """What is in flight, still waits or is being moved, and was not drafted here."""
        found = []
        if len(self._by_key) < len(in_flight):
            leaving = self._state.books.moves.leaving()
            for key, placement in in_flight.items():
                job, ordinal = self._state.books.locate(placement.allocation) if key not in self._by_key else (None, 0)
                if job is not None and (ordinal in job.waiting or leaving == (job, ordinal)):
                    found.append((key, placement, job, ordinal))
        return found


def request_for(job: JobRecord, resources: Sequence[str], ordinal: int = 0) -> PlacementRequest:
    """The placement request of one allocation of a job, to a world that counts these resources."""
    spec = job.spec
    return PlacementRequest(
        job.allocation(ordinal),
        vector(job.need, resources),
        job.ports,
        job.per_node,
        spec.node_selector,
        spec.tolerations,
        spec.rules,
        job.newcomer,
        spec.gpu_thousandths,
        spec.extended,
        spec.pool,
        spec.profile,
    )

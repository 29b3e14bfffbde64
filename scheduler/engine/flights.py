"""Track placements that are planned but not yet applied. They stay assumed until they are applied or abandoned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from scheduler.commands import Placement
from scheduler.engine.ledger import Booking
from scheduler.model import PRIORITY_MAX

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord
    from scheduler.state.state import State

Key = tuple[str, int]
"""(allocation, attempt)."""


class Flight(Booking, frozen=True):
    """The assumption for one in-flight placement."""

    record: JobRecord
    ordinal: int
    version: int
    """The job's version when the placement was assumed."""

    def holds(self, leaving: tuple[JobRecord, int] | None) -> bool:
        """Return whether the job is unchanged and the allocation is still pending or `migrating`."""
        is_due = self.ordinal in self.record.waiting or leaving == (self.record, self.ordinal)
        return is_due and self.version == self.record.version


class Flights:
    """In-flight placements by key and by job."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_key: dict[Key, Flight] = {}
        self._ordinals: dict[str, dict[int, int]] = {}
        """Job -> ordinal -> count. While one attempt's outcome is unknown, the next may already be nominated."""
        self.moves = 0
        """Counts additions and removals."""
        self._index = -1
        """The log index at which the entries were last validated."""

    def add(self, key: Key, flight: Flight) -> None:
        """Add a placement."""
        self.moves += 1
        self._by_key[key] = flight
        ordinals = self._ordinals.get(flight.job)
        if ordinals is None:
            ordinals = self._ordinals[flight.job] = {}
        ordinals[flight.ordinal] = ordinals.get(flight.ordinal, 0) + 1

    def withdraw(self, key: Key) -> None:
        """Remove held capacity that a placement replaces. It is assumed again if the placement is not proposed."""
        self.remove(key)
        self._index = -1

    def get(self, key: Key) -> Flight | None:
        """Return the placement with this key, if any."""
        return self._by_key.get(key)

    def remove(self, key: Key) -> Flight:
        """Remove and return a placement."""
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
        """Remove all placements, after the score table that assumed them was discarded."""
        self._by_key.clear()
        self._ordinals.clear()

    def counts(self) -> list[tuple[str, int]]:
        """Return (job id, number of allocations in flight) pairs."""
        return [(job, len(ordinals)) for job, ordinals in self._ordinals.items()]

    def lowest_priority(self) -> int:
        """Return the lowest priority in flight, or `PRIORITY_MAX` if there is none."""
        return min((flight.record.spec.priority for flight in self._by_key.values()), default=PRIORITY_MAX)

    def of(self, job: str) -> Mapping[int, int]:
        """Return the job's ordinals that are in flight."""
        return self._ordinals.get(job, {})

    def landed(self, in_flight: Mapping[Key, Placement]) -> list[Flight]:
        """Remove and return the entries that were applied, became obsolete or are no longer in `in_flight`."""
        index = self._state.index
        if index == self._index and self._by_key.keys() <= in_flight.keys():
            return []  # entries become invalid only when the state changes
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
        """Return the placements of `in_flight` that are not tracked yet and whose allocation is pending or
        migrating.
        """
        found = []
        if len(self._by_key) < len(in_flight):
            leaving = self._state.books.moves.leaving()
            for key, placement in in_flight.items():
                job, ordinal = self._state.books.locate(placement.allocation) if key not in self._by_key else (None, 0)
                if job is not None and (ordinal in job.waiting or leaving == (job, ordinal)):
                    found.append((key, placement, job, ordinal))
        return found

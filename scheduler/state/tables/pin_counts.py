"""Count the jobs that pin each version of a secret or config map. The counts are derived from the job table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from scheduler.model.pins import ObjectPin
from scheduler.model.types import ResolvedJob

_Held = tuple[tuple[ObjectPin, ...], ...]


class PinCounts:
    """A set of versions, by the log index that wrote them, with a reference count for each."""

    def __init__(self) -> None:
        self._held: dict[int, _Held] = {}
        """By job number."""
        self._counts: Counter[int] = Counter()

    def __contains__(self, index: int) -> bool:
        return index in self._counts

    def put(self, number: int, specs: Iterable[ResolvedJob]) -> list[int]:
        """Set the specifications of a job, and return the versions that are no longer pinned as a result."""
        held, before = tuple([spec.pins.objects for spec in specs if spec.pins.objects]), self._held.pop(number, ())
        if held:
            self._held[number] = held
        if held == before:  # the usual case, and fast because the elements are the same objects
            return []
        self._counts.update(_indexes(held))
        self._counts.subtract(dropped := _indexes(before))
        released = [index for index in dropped if not self._counts[index]]
        for index in released:
            del self._counts[index]
        return released


def _indexes(held: _Held) -> list[int]:
    return list(dict.fromkeys(pin.index for pins in held for pin in pins))

from __future__ import annotations

from collections.abc import Iterable

from scheduler.state.paged import Objects

StopKey = tuple[str, int]
"""(allocation, epoch)."""


class StopRecords:
    """Stop orders for workloads that run on a node but match no attempt in the state."""

    def __init__(self) -> None:
        self.pages: Objects[tuple[tuple[str, int, int], ...]] = Objects(tuple[tuple[str, int, int], ...])
        """By slot: (allocation, epoch, index)."""

    def of(self, slot: int) -> dict[StopKey, int]:
        """Return a node's records as key -> log index, oldest first."""
        return {(allocation, epoch): index for allocation, epoch, index in self.pages.get(slot, ())}

    def add(self, slot: int, keys: Iterable[StopKey], index: int) -> None:
        """Add records at `index`. Existing records keep their index."""
        records = self.of(slot)
        for key in keys:
            records.setdefault(key, index)
        self._put(slot, records)

    def drop(self, slot: int, key: StopKey) -> bool:
        """Remove a record, and return whether it existed."""
        records = self.of(slot)
        if records.pop(key, None) is None:
            return False
        self._put(slot, records)
        return True

    def clear(self, slot: int) -> None:
        """Remove all records of a node."""
        self.pages.discard(slot)

    def _put(self, slot: int, records: dict[StopKey, int]) -> None:
        if records:
            self.pages[slot] = tuple((*key, index) for key, index in records.items())
        else:
            self.pages.discard(slot)

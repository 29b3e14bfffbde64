from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

from scheduler.state.paged import Objects

T = TypeVar("T")


class NamedRows(Generic[T]):
    """Immutable rows, looked up by name and stored by number.

    A new row gets the smallest free number, so a replica restored from a snapshot numbers rows like the others.

    Args:
        kind: The row type, for decoding.
        name_of: Returns the name of a row.
    """

    def __init__(self, kind: Any, name_of: Callable[[T], str]) -> None:
        self.rows: Objects[T] = Objects(kind)
        """The replicated part."""
        self.number_of: dict[str, int] = {}
        self._name_of = name_of
        self._free: list[int] = []
        """A heap of the free numbers below the highest ever used."""

    def __len__(self) -> int:
        return len(self.number_of)

    def __contains__(self, name: str) -> bool:
        return name in self.number_of

    def __iter__(self) -> Iterator[T]:
        """Iterate over the rows in order of their names."""
        return (self.rows[self.number_of[name]] for name in sorted(self.number_of))

    def get(self, name: str) -> T | None:
        """Return the row with this name, if any."""
        number = self.number_of.get(name)
        return None if number is None else self.rows[number]

    def put(self, row: T) -> int:
        """Add or replace a row, and return its number."""
        name = self._name_of(row)
        number = self.number_of.get(name)
        if number is None:
            number = heapq.heappop(self._free) if self._free else len(self.number_of)
            self.number_of[name] = number
        self.rows[number] = row
        return number

    def remove(self, name: str) -> int:
        """Remove an existing row, and return its number."""
        number = self.number_of.pop(name)
        self.rows.discard(number)
        heapq.heappush(self._free, number)
        return number

    def rebuild(self) -> None:
        """Rebuild the name index and free list after loading. Raise ValueError on a duplicate name."""
        numbers = {self._name_of(row): number for number, row in self.rows.items()}
        if len(numbers) != len(self.rows):
            raise ValueError("two rows have the same name")
        self.number_of = numbers
        self._free = [number for number in range(max(numbers.values(), default=0)) if number not in self.rows]

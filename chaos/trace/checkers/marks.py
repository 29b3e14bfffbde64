from __future__ import annotations

from collections.abc import Iterator

from chaos.trace.checkers.members import Rosters
from chaos.trace.events import Event


class HeldLogs:
    """The durable log of every store, as the (index, prefix hash, event) marks of its `append` events."""

    def __init__(self) -> None:
        self._rosters = Rosters()
        self._held: dict[tuple[str, str], list[tuple[int, str, Event]]] = {}

    def store(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process a `store` event. Return the marks that the store lost in the restart."""
        self._rosters.store(event)
        return self._cut(self._of(event), event.number("index") + 1)

    def append(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process an `append` event. Return the marks that it overwrote."""
        mine = self._of(event)
        replaced = self._cut(mine, event.number("first"))
        mine += [(index, ph, event) for index, ph in event.marks]
        return replaced

    def last(self, event: Event) -> int:
        """Return the last index in the store of the event's incarnation."""
        mine = self._of(event)
        return mine[-1][0] if mine else 0

    def down_from(self, event: Event, index: int) -> Iterator[tuple[int, str]]:
        """Yield the store's marks at or below `index`, highest first."""
        for at, ph, _ in reversed(self._of(event)):
            if at <= index:
                yield at, ph

    def all(self) -> Iterator[tuple[int, str, Event]]:
        """Yield the current marks of all stores."""
        for mine in self._held.values():
            yield from mine

    def _of(self, event: Event) -> list[tuple[int, str, Event]]:
        return self._held.setdefault(self._rosters.holder(event), [])

    @staticmethod
    def _cut(mine: list[tuple[int, str, Event]], first: int) -> list[tuple[int, str, Event]]:
        """Remove and return the marks at `first` and above."""
        if not mine or mine[-1][0] < first:
            return []
        at = len(mine)
        while at and mine[at - 1][0] >= first:
            at -= 1
        cut = mine[at:]
        del mine[at:]
        return cut

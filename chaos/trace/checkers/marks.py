from __future__ import annotations

from collections.abc import Iterator

from chaos.trace.checkers.members import ConfigurationTracker
from chaos.trace.events import Event


class DurableLogs:
    """The durable log of every store, as the (index, prefix hash, event) marks of its `append` events."""

    def __init__(self) -> None:
        self._configs = ConfigurationTracker()
        self._logs: dict[tuple[str, str], list[tuple[int, str, Event]]] = {}

    def store(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process a `store` event. Return the marks that the store lost in the restart."""
        self._configs.store(event)
        return self._truncate(self._of(event), event.number("index") + 1)

    def append(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process an `append` event. Return the marks that it overwrote."""
        log = self._of(event)
        replaced = self._truncate(log, event.number("first"))
        log += [(index, ph, event) for index, ph in event.marks]
        return replaced

    def last(self, event: Event) -> int:
        """Return the last index in the store of the event's incarnation."""
        log = self._of(event)
        return log[-1][0] if log else 0

    def down_from(self, event: Event, index: int) -> Iterator[tuple[int, str]]:
        """Yield the store's marks at or below `index`, highest first."""
        for at, ph, _ in reversed(self._of(event)):
            if at <= index:
                yield at, ph

    def all(self) -> Iterator[tuple[int, str, Event]]:
        """Yield the current marks of all stores."""
        for log in self._logs.values():
            yield from log

    def _of(self, event: Event) -> list[tuple[int, str, Event]]:
        return self._logs.setdefault(self._configs.store_key(event), [])

    @staticmethod
    def _truncate(log: list[tuple[int, str, Event]], first: int) -> list[tuple[int, str, Event]]:
        """Remove and return the marks at `first` and above."""
        if not log or log[-1][0] < first:
            return []
        at = len(log)
        while at and log[at - 1][0] >= first:
            at -= 1
        removed = log[at:]
        del log[at:]
        return removed

from __future__ import annotations

from bisect import bisect_right

from chaos.trace.events import Event, Life, Trace

INSTALL, WRITE = "snapshot-install", "snapshot-write"
REFETCH = "state-refetch"
"""A diverged state is replaced by a snapshot and later entries are applied again. The log is unchanged."""
REPLACED = (INSTALL, REFETCH)


def snapshot_events(trace: Trace, *operations: str) -> list[Event]:
    """Return the `disk` events with these operations, in order."""
    return [event for event in trace.kind("disk") if event.f.get("op") in operations]


def installs(trace: Trace) -> dict[Life, list[Event]]:
    """Return the events in which a snapshot replaced the state, by incarnation."""
    found: dict[Life, list[Event]] = {}
    for event in sorted(snapshot_events(trace, *REPLACED), key=lambda e: e.i):
        found.setdefault((event.n, event.inc), []).append(event)
    return found


class AppliedRanges:
    """The indexes that each incarnation applied entry by entry. Incarnations with trace gaps are omitted."""

    def __init__(self, trace: Trace) -> None:
        self._ranges: dict[Life, list[tuple[int, int]]] = {}
        for event in trace.kind("apply"):
            life = (event.n, event.inc)
            if not trace.lives[life].gap:
                self._ranges.setdefault(life, []).append((event.number("first"), event.number("index")))
        for ranges in self._ranges.values():
            ranges.sort()

    def by(self, life: Life, index: int) -> bool:
        """Return whether this incarnation applied `index`."""
        ranges = self._ranges.get(life, [])
        place = bisect_right(ranges, (index, 1 << 62)) - 1
        return place >= 0 and ranges[place][1] >= index

    def by_any(self, index: int) -> bool:
        """Return whether any incarnation applied `index`."""
        return any(self.by(life, index) for life in self._ranges)

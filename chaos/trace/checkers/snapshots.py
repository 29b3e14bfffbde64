from __future__ import annotations

from bisect import bisect_right

from chaos.trace.events import Event, Incarnation, Trace

SNAPSHOT_INSTALL, SNAPSHOT_WRITE = "snapshot-install", "snapshot-write"
STATE_REFETCH = "state-refetch"
"""A diverged state is replaced by a snapshot and later entries are applied again. The log is unchanged."""
STATE_REPLACED = (SNAPSHOT_INSTALL, STATE_REFETCH)


def snapshot_events(trace: Trace, *operations: str) -> list[Event]:
    """Return the `disk` events with these operations, in order."""
    return [event for event in trace.kind("disk") if event.f.get("op") in operations]


def snapshot_installs(trace: Trace) -> dict[Incarnation, list[Event]]:
    """Return the events in which a snapshot replaced the state, by incarnation."""
    found: dict[Incarnation, list[Event]] = {}
    for event in sorted(snapshot_events(trace, *STATE_REPLACED), key=lambda e: e.i):
        found.setdefault((event.n, event.inc), []).append(event)
    return found


class AppliedRanges:
    """The indexes that each incarnation applied entry by entry. Incarnations with trace gaps are omitted."""

    def __init__(self, trace: Trace) -> None:
        self._ranges: dict[Incarnation, list[tuple[int, int]]] = {}
        for event in trace.kind("apply"):
            incarnation = (event.n, event.inc)
            if not trace.incarnations[incarnation].gap:
                self._ranges.setdefault(incarnation, []).append((event.number("first"), event.number("index")))
        for ranges in self._ranges.values():
            ranges.sort()

    def applied_by(self, incarnation: Incarnation, index: int) -> bool:
        """Return whether this incarnation applied `index`."""
        ranges = self._ranges.get(incarnation, [])
        position = bisect_right(ranges, (index, 1 << 62)) - 1
        return position >= 0 and ranges[position][1] >= index

    def applied_by_any(self, index: int) -> bool:
        """Return whether any incarnation applied `index`."""
        return any(self.applied_by(incarnation, index) for incarnation in self._ranges)

"""Follow the cluster's trace for the freezes and restarts that its processes recorded, but that nobody injected."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.observed import observed_faults
from chaos.trace.reader import TraceTail
from skerry.dashboard.views import ObservedView

SHOWN_S: Final = 300.0
"""A fault is shown for this long after its end."""
EVENTS_MAX: Final = 1000
LOOKBACK_BYTES: Final = 64 << 10
"""Enough for the last sign of life of a process that stopped before the dashboard started."""


class RecentFaults:
    """The observed faults that have ended recently, for a trace in a local directory."""

    def __init__(self, directory: Path) -> None:
        kinds = "process", "applied-fault", "applied-heal", "faults-reset"
        self._tail = TraceTail(directory, *kinds, lookback_bytes=LOOKBACK_BYTES)
        self._changes: list[Event] = []
        self._alive: dict[Incarnation, Event] = {}
        """Only the last `alive` event of a process says when it stopped."""

    def read(self) -> list[ObservedView]:
        """Return the recent faults, newest first. This blocks, and only one thread may call it at a time."""
        while events := self._tail.read():
            for event in events:
                if event.k == "process" and event.get("do") == "alive":
                    self._alive.pop((event.n, event.inc), None)
                    self._alive[event.n, event.inc] = event
                else:
                    self._changes.append(event)
            self._changes = self._changes[-EVENTS_MAX:]
            self._alive = dict(list(self._alive.items())[-EVENTS_MAX:])
        # While a fault lasts, or for a disconnection, the dashboard's own requests tell more.
        recent = [
            ObservedView(fault.text, fault.interval.until_s)
            for fault in observed_faults(Trace([*self._changes, *self._alive.values()]))
            if fault.interruption.ended and not (fault.interval.is_disconnection or fault.is_brief)
            if fault.interval.until_s > time.time() - SHOWN_S
        ]
        return sorted(recent, key=lambda view: -view.ended_s)

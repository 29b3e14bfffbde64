"""A scheduler state that records its changes as a trace, which the checkers can read."""

from __future__ import annotations

from typing import Any

from chaos.checkers import CHECKERS
from chaos.checkers.base import Finding
from chaos.trace.events import Event, Trace
from scheduler.model import commands
from tests.support.scheduler.scheduler_world import SchedulerWorld


class TracedWorld(SchedulerWorld):
    """A world whose changes are kept as a replica's trace."""

    def __init__(self, *nodes: str, **options: Any) -> None:
        self.events: list[Event] = []
        super().__init__(*nodes, **options)

    def apply(self, command: commands.Command) -> Any:
        result = super().apply(command)
        for kind, fields in (*result.changes, *result.traced):
            number = len(self.events) + 1
            self.events.append(Event((1000 + number) << 16, "n1", "x", number, 1.0 + number / 1000, kind, fields))
        return result

    def finding(self, rule: str) -> Finding:
        """Return a checker's finding for the trace so far."""
        return CHECKERS[rule](Trace(self.events))

"""Who may run for so long is ended then, also by a sandboxer that found it running.

Owns: when a time-out was told, against when the program began.  Must not know: how a sandboxer counts.
"""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Trace
from chaos.trace.faults import beyond_promise

SLACK = 0.01
"""Relative error of a clock within its bound."""
SOON_S = 0.5
"""A sandboxer that is busy, or has just been started, takes its time."""

Attempt = tuple[str, str, int]
"""(node, allocation, epoch)."""


class EndedInTime(Rule):
    """A time-out comes when it is due, counted from the beginning, or as soon as there is a sandboxer again."""

    name = "ended-in-time"
    nothing = "nothing ran for too long"

    def __init__(self) -> None:
        super().__init__()
        self._began: dict[Attempt, Event] = {}
        self._adopted: dict[Attempt, Event] = {}
        self._late: list[tuple[Event, Event, float]] = []

    def on_run(self, event: Event) -> None:
        """A program begins, is found again, or has run for too long."""
        do, attempt = event.f.get("do"), (event.n, event.text("allocation"), event.number("epoch"))
        if do in ("began", "start"):
            self._began.setdefault(attempt, event)
        elif do in ("ended", "exit"):
            self._began.pop(attempt, None)  # a node that lost its disk starts it again
        elif do == "adopt":
            self._adopted[attempt] = event
        elif do == "timeout" and (began := self._began.get(attempt)) is not None:
            self.verdict.checked += 1
            due_s = began.t + event.number("run_ms_max") / 1000 * (1 + SLACK)
            adopted = self._adopted.get(attempt)
            late_s = event.t - max(due_s, 0.0 if adopted is None else adopted.t)
            if late_s > SOON_S:
                self._late.append((began, event, late_s))

    def finish(self, trace: Trace) -> None:
        """A machine that stood still, or whose clock ran out of bounds, is excused."""
        for began, ended, late_s in self._late:
            allocation = ended.text("allocation")
            if beyond_promise(trace, [ended.n], began.t, ended.t) is not None:
                self.verdict.retract(f"{ended.n} stood still, or its clock ran out of bounds")
            else:
                self.verdict.violated(f"{allocation} was ended {late_s:.1f} s later than it should", began, ended)

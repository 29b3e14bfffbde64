from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.graces import CLOCK_ERROR
from chaos.trace.checkers.kernels import NodeAttemptId
from chaos.trace.events import Event, Trace
from chaos.trace.faults import timing_fault

DEADLINE_SLACK_S = 0.5
"""Delay allowed for a sandboxer that is busy or has just started."""


class ActiveDeadline(Rule):
    """An attempt is stopped at its active deadline or, if no sandboxer was running then, as soon as one adopts it."""

    name = "active-deadline"
    empty_reason = "no attempt reached its deadline"

    def __init__(self) -> None:
        super().__init__()
        self._began: dict[NodeAttemptId, Event] = {}
        self._adopted: dict[NodeAttemptId, Event] = {}
        self._late: list[tuple[Event, Event, float]] = []

    def on_run(self, event: Event) -> None:
        """Track starts and adoptions, and check each timeout."""
        do, attempt = event.f.get("do"), (event.n, event.text("allocation"), event.number("epoch"))
        if do in ("began", "start"):
            self._began.setdefault(attempt, event)
        elif do in ("ended", "exit"):
            self._began.pop(attempt, None)  # a node that lost its disk starts it again
        elif do == "adopt":
            self._adopted[attempt] = event
        elif do == "timeout" and (began := self._began.get(attempt)) is not None:
            self.verdict.checked += 1
            due_s = began.t + event.number("active_deadline_ms") / 1000 * (1 + CLOCK_ERROR)
            adopted = self._adopted.get(attempt)
            late_s = event.t - max(due_s, 0.0 if adopted is None else adopted.t)
            if late_s > DEADLINE_SLACK_S:
                self._late.append((began, event, late_s))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the node was paused or its clock drifted."""
        for began, ended, late_s in self._late:
            allocation = ended.text("allocation")
            if timing_fault(trace, [ended.n], began.t, ended.t) is not None:
                self.verdict.retract(f"{ended.n} was paused, or its clock drifted out of bounds")
            else:
                self.verdict.violated(f"{allocation} was stopped {late_s:.1f} s after its deadline", began, ended)

"""Checkers for how agents stop workloads and report on them: signals, deadlines, exit statuses and report order.

Most of them compare the sandboxer's events with those of the simulated kernel, so they only apply to simulated runs.
"""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.processes import ORDER_TOLERANCE_S
from chaos.trace.events import Event, Trace

NodeAttemptId = tuple[str, str, int]
"""(node, allocation, epoch)."""


def _attempt(event: Event) -> NodeAttemptId:
    return event.n, event.text("allocation"), event.number("epoch")


class ExitAfterLastProcess(Rule):
    """An exit, which frees capacity, is reported only after the attempt's last process is gone."""

    name = "exit-after-last-process"
    empty_reason = "no kernel process events in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._running: dict[NodeAttemptId, Event] = {}
        self._seen: set[NodeAttemptId] = set()
        self._early: dict[NodeAttemptId, tuple[Event, Event]] = {}

    def on_run(self, event: Event) -> None:
        """Track the attempt's processes and check each reported exit."""
        do, attempt = event.f.get("do"), _attempt(event)
        if do == "began":
            self._running[attempt] = event
            self._seen.add(attempt)
        elif do == "emptied":
            self._running.pop(attempt, None)
            if attempt in self._early and event.t <= self._early[attempt][1].t + ORDER_TOLERANCE_S:
                del self._early[attempt]
        elif do == "exit" and attempt in self._seen:
            self.verdict.checked += 1
            if attempt in self._running:
                self._early[attempt] = (self._running[attempt], event)

    def finish(self, trace: Trace) -> None:
        """Report the exits that were traced while a process was still running."""
        for (node, allocation, _), (began, reported) in self._early.items():
            self.verdict.violated(f"{node} reported the exit of {allocation} while it was running", began, reported)


class NoStraySignals(Rule):
    """A sandboxer signals only workload processes, even when a PID is reused."""

    name = "no-stray-signals"
    empty_reason = "no kernel signal events in the trace"

    def on_run(self, event: Event) -> None:
        """Count process exits and report stray signals."""
        if event.f.get("do") == "ended":
            self.verdict.checked += 1
        elif event.f.get("do") == "harmed":
            self.verdict.violated(
                f"{event.n} sent signal {event.number('signal')} to non-workload process {event.number('pid')}",
                event,
            )

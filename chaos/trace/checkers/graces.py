from __future__ import annotations

from signal import SIGKILL

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.kernels import NodeAttemptId
from chaos.trace.events import Event, Trace
from chaos.trace.faults import timing_fault

CLOCK_ERROR = 0.01
"""Relative error of a clock that is within its drift bound."""
TRACE_DELAY_S = 0.002


class TerminationGracePeriod(Rule):
    """A stopping attempt is not killed before its grace period ends, unless its node's lease expired."""

    name = "termination-grace-period"
    empty_reason = "no stopping attempt was killed"

    def __init__(self) -> None:
        super().__init__()
        self._grace_s: dict[str, int] = {}
        """By job, the shortest grace period of any version."""
        self._stop_requests: dict[NodeAttemptId, Event] = {}
        self._fenced: dict[NodeAttemptId, None] = {}
        """Exempt attempts: their grace period starts at lease expiry, which a sandboxer may notice late."""
        self._early: list[tuple[Event, Event, int]] = []

    def on_job(self, event: Event) -> None:
        """Record the job's grace period."""
        if event.f.get("do") == "submit":
            job, grace_s = event.text("job"), max(0, event.number("grace_s"))
            self._grace_s[job] = min(grace_s, self._grace_s.get(job, grace_s))

    def on_run(self, event: Event) -> None:
        """Record a stop request, or check the time of a kill."""
        do, attempt = event.f.get("do"), (event.n, event.text("allocation"), event.number("epoch"))
        if do == "stop":
            self._stop_requests[attempt] = event  # a restarted sandboxer repeats the stop and restarts the timer
        elif do == "fenced":
            self._fenced[attempt] = None
        elif do == "ended" and (stop := self._stop_requests.get(attempt)) is not None and attempt not in self._fenced:
            grace_s = self._grace_s.get(attempt[1].rpartition(".")[0], 0)
            if not grace_s or event.f.get("signal") != SIGKILL or event.f.get("why") != "kill":
                return
            self.verdict.checked += 1
            if event.t - stop.t < grace_s * (1 - CLOCK_ERROR) - TRACE_DELAY_S:
                self._early.append((stop, event, grace_s))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the node was paused or its clock drifted."""
        for stop, ended, grace_s in self._early:
            text = f"{ended.text('allocation')} was killed {ended.t - stop.t:.1f} s after the stop request"
            if timing_fault(trace, [ended.n], stop.t, ended.t) is not None:
                self.verdict.retract(f"{text}, but the clock was out of bounds")
            else:
                self.verdict.violated(f"{text}, but its grace period is {grace_s} s", stop, ended)

"""Checkers for how agents stop workloads and report on them: signals, deadlines, exit statuses and report order.

Most checks compare the events of the sandboxer and of the simulated kernel, so they only apply to simulated runs.
"""

from __future__ import annotations

from signal import SIGKILL
from typing import Any

from agents.sandboxer.events import SUSPENDED
from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import CLOCK_ERROR, ORDER_TOLERANCE_S, Rule
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import timing_fault
from chaos.trace.raft_state import STATE_REPLACED

NodeAttemptId = tuple[str, str, int]
"""(node, allocation, epoch)."""

TRACE_DELAY_S = 0.002

DEADLINE_SLACK_S = 0.5
"""Delay allowed for a sandboxer that is busy or has just started."""


class StatusInOrder(Rule):
    """An attempt's status reports are applied in increasing sequence order, until its node has to resend them all."""

    name = "status-in-order"
    empty_reason = "no report was applied twice for an attempt"

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[Incarnation, dict[tuple[str, AttemptId], tuple[int, Event]]] = {}
        self._known: dict[Incarnation, dict[str, Event]] = {}

    def on_status(self, event: Event) -> None:
        """Check the sequence numbers of the applied reports."""
        sequences, node = self._last.setdefault((event.n, event.inc), {}), event.text("node")
        for allocation, epoch, sequence, _ in event.rows("reports", str, int, int, str):
            key = (node, (allocation, epoch))
            before = sequences.get(key)
            sequences[key] = (sequence, event)
            if before is None:
                continue
            self.verdict.checked += 1
            if sequence <= before[0]:
                self.verdict.violated(
                    f"{event.n} applied report {sequence} of {allocation} (epoch {epoch}) after {before[0]}",
                    before[1],
                    event,
                )

    def on_node(self, event: Event) -> None:
        """Reset the sequences of a node that was lost or has a new sandboxer."""
        incarnation, node = (event.n, event.inc), event.text("node")
        known = self._known.setdefault(incarnation, {}).get(node)
        if event.get("do") not in ("register", "lost"):
            return
        self._known[incarnation][node] = event
        same = known is not None and all(known.get(name) == event.get(name) for name in ("do", "incarnation"))
        if event.get("do") == "lost" or not same:
            sequences = self._last.get(incarnation, {})
            for key in [key for key in sequences if key[0] == node]:
                del sequences[key]

    def on_disk(self, event: Event) -> None:
        """Reset the sequences when a snapshot replaces the state."""
        if event.get("op") in STATE_REPLACED:
            self._last.pop((event.n, event.inc), None)


class ExitStatusAccurate(Rule):
    """A reported exit status matches what the kernel saw. An unobserved status is reported as unknown."""

    name = "exit-status-accurate"
    empty_reason = "no kernel exit events in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._ended: dict[tuple[str, AttemptId], Event] = {}
        self._container_statuses: set[tuple[tuple[str, AttemptId], int | None, int | None]] = set()

    def on_run(self, event: Event) -> None:
        """Record the kernel's exit status, or compare a reported one with it."""
        key = (event.n, attempt_of(event))
        if event.get("do") == "ended":
            self._ended[key] = event
            if event.has("container"):
                self._container_statuses.add((key, event.get("code"), event.get("signal")))
            return
        if event.get("do") != "exit":
            return
        reported = event.mapping("exit")
        if reported.get("status_known") is not True or (actual := self._take_exit(event)) is None:
            return
        self.verdict.checked += 1
        # A pod has the status of a container, and may have stored it before a power loss ended its sidecars.
        if (key, reported.get("code"), reported.get("signal")) in self._container_statuses:
            return
        for name in ("code", "signal"):
            if actual.has(name) and actual.get(name) != reported.get(name):
                self.verdict.violated(
                    f"{key[1][0]} ended with {name} {actual.get(name)} on {event.n}, "
                    f"which reported {reported.get(name)}",
                    actual,
                    event,
                )
                return

    def on_note(self, event: Event) -> None:
        """Pair the reported exit of a container with the kernel's."""
        if event.has("exit"):
            self._take_exit(event)

    def _take_exit(self, report: Event) -> Event | None:
        """Remove and return the kernel's exit that a report is about.

        A process that was stopped before exec has none. It may have the PID of an earlier process of its attempt,
        so each exit is paired with only one report.
        """
        key = (report.n, attempt_of(report))
        if key in self._ended and self._ended[key].get("pid") == report.get("pid"):
            return self._ended.pop(key)
        return None


class AtMostOneEffect(Rule):
    """A resource that checks fencing tokens never accepts a token lower than one it has already accepted."""

    name = "at-most-one-effect"
    empty_reason = "no token was presented"

    def __init__(self) -> None:
        super().__init__()
        self._highest: dict[str, tuple[tuple[int, ...], Event]] = {}

    def on_effect(self, event: Event) -> None:
        """Check a token presented for a key."""
        self.verdict.checked += 1
        if event.get("accepted") is not True:
            return
        token, key = _token(event.get("token")), event.text("key")
        before = self._highest.get(key)
        if before is not None and token < before[0]:
            self.verdict.violated(
                f"{key} accepted token {event.get('token')} after {before[1].get('token')}", before[1], event
            )
        else:
            self._highest[key] = (token, event)


def _token(value: Any) -> tuple[int, ...]:
    """Return a fencing token as comparable integers. A trace may hold it as a number, a string or a list."""
    if isinstance(value, int):
        return (value,)
    if isinstance(value, str):
        return tuple(int(part) for part in value.replace(":", ".").replace("-", ".").split(".") if part.isdigit())
    return tuple(part for part in value if isinstance(part, int)) if isinstance(value, list | tuple) else ()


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
        do, attempt = event.get("do"), _attempt(event)
        if do == "began":
            self._running[attempt] = event
            self._seen.add(attempt)
        elif do == "emptied":
            self._running.pop(attempt, None)
            # An exit that was traced just before this event is no violation, because their order is undefined.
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
        if event.get("do") == "ended":
            self.verdict.checked += 1
        elif event.get("do") == "harmed":
            self.verdict.violated(
                f"{event.n} sent signal {event.number('signal')} to non-workload process {event.number('pid')}",
                event,
            )


class TerminationGracePeriod(Rule):
    """A stopping attempt is not killed before its grace period ends, unless it is paused or its lease expired."""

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
        if event.get("do") == "submit":
            job, grace_s = event.text("job"), max(0, event.number("grace_s"))
            self._grace_s[job] = min(grace_s, self._grace_s.get(job, grace_s))

    def on_run(self, event: Event) -> None:
        """Record a stop request, or check the time of a kill."""
        do, attempt = event.get("do"), _attempt(event)
        if do == "stop" and event.get("migration") not in SUSPENDED:
            self._stop_requests[attempt] = event  # a restarted sandboxer repeats the stop and restarts the timer
        elif do == "fenced":
            self._fenced[attempt] = None
        elif do == "ended" and (stop := self._stop_requests.get(attempt)) is not None and attempt not in self._fenced:
            grace_s = self._grace_s.get(attempt[1].rpartition(".")[0], 0)
            if not grace_s or event.get("signal") != SIGKILL or event.get("why") != "kill":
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
        do, attempt = event.get("do"), _attempt(event)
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

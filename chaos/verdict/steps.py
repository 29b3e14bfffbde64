"""Decide how the `command` and `apply` steps of a run affect its verdict.

A step that failed may have left the system in any state. So what goes wrong afterwards is not held against the system.
"""

from __future__ import annotations

import math
from typing import Final

from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval
from chaos.trace.members import job_of
from chaos.verdict.claims import STEPS, Claim

LINES_MAX: Final = 12
EXIT_DELAY_S: Final = 1.0
"""A command can fail because of a crash before the node reports that crash."""
SHUTDOWN_S_MAX: Final = 30.0
"""How long after its step a member may take to shut down."""


def steps_claim(trace: Trace, run: str) -> Claim | None:
    """Return the claim that every command and update succeeded, or None if the run had none."""
    outcomes = _outcomes(trace, run)
    if problems := [event.text("text") for event in outcomes if event.text("status") != "ok"]:
        return Claim(STEPS, "validity", "undecided", problems[0], tuple(problems[1:LINES_MAX]))
    lines = [event.text("text") for event in outcomes[:LINES_MAX]]
    lines += [f"and {len(outcomes) - LINES_MAX} more"] if len(outcomes) > LINES_MAX else []
    return Claim(STEPS, "validity", "held", "no command or update failed", tuple(lines)) if outcomes else None


def failed_step(trace: Trace, run: str, *, began_by_s: float = math.inf, ended_by_s: float = math.inf) -> str:
    """Describe the first command or update that failed, of those that had begun and ended by these Unix times."""
    for event in _outcomes(trace, run):
        began_s = event.t - event.typed("lasted_ms", int) / 1000
        if event.text("status") == "failed" and began_s <= began_by_s and event.t <= ended_by_s:
            return event.text("text")
    return ""


def is_replacement(trace: Trace, step: FaultInterval, stop: Event) -> bool:
    """Return whether a step was updating the job of an allocation that Skerry stopped."""
    outcomes = [event for event in trace.kind("admin") if step.fault.text("id").startswith(f"{event.text('fault')}:")]
    is_updated = any(job_of(stop.text("allocation")) in event.sequence("jobs") for event in outcomes)
    has_finished = all(event.text("status") == "ok" for event in outcomes)
    return is_updated and (stop.t <= step.until_s + EXIT_DELAY_S or not has_finished)


def is_announced(trace: Trace, step: FaultInterval, exit: Event) -> bool:
    """Return whether an earlier step's ``exits`` or ``removes`` covers an exit."""
    allocation = exit.text("allocation")
    if allocation in step.fault.sequence("removes"):
        additions = (event for event in trace.kind("admin") if allocation in event.sequence("added"))
        return not any(step.fault.hlc < event.hlc < exit.hlc for event in additions)
    if allocation not in step.fault.sequence("exits") or exit.t > step.until_s + SHUTDOWN_S_MAX:
        return False
    # A process that started after the step has no reason to exit.
    starts = (run for run in trace.kind("run") if (run.text("do"), run.text("allocation")) == ("start", allocation))
    return not any(step.until_s < start.t and start.hlc < exit.hlc for start in starts)


def _outcomes(trace: Trace, run: str) -> list[Event]:
    return [event for event in trace.kind("admin") if event.text("run") == run]

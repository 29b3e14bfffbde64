"""Whether one copy, asked one call after the other, could have given all answers about jobs, and about locks.

Owns: the search's verdict as a finding.  Must not know: the search (`chaos.history`).
"""

from __future__ import annotations

from chaos.history.jobs import job_history
from chaos.history.linear import check
from chaos.history.locks import lock_history
from chaos.history.models import Job, Lock
from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.events import Trace
from chaos.trace.faults import drifted

STEPS_MAX = 200_000


def linearizable(trace: Trace) -> Finding:
    """The calls about each job have an order that agrees with time and with every answer (Herlihy and Wing)."""
    verdict = Verdict("linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(job_history(trace), Job(), STEPS_MAX):
        if outcome.ok is None:
            verdict.unknown(f"the search over the calls on {outcome.key} was given up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → version {o.output[0]} at {o.output[1]}" for o in outcome.stuck[:3])
            shown = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            verdict.violated(f"no order of the calls on {outcome.key} gives {stuck}", *shown)
    return verdict.finding("no call about a job was answered")


def locks_linearizable(trace: Trace) -> Finding:
    """The calls about each lock have an order that agrees with time, and in which it has one holder at a time."""
    verdict = Verdict("locks-linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(lock_history(trace), Lock(), STEPS_MAX):
        if outcome.ok is None:
            verdict.unknown(f"the search over the calls on {outcome.key} was given up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → {o.output}" for o in outcome.stuck[:3])
            shown = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            text = f"no order of the calls on {outcome.key} gives {stuck}"
            times = [event.t for event in shown] or [0.0]
            if drifted(trace, min(times), max(times)):
                verdict.retract(text, outcome.operations)
            else:
                verdict.violated(text, *shown)
    return verdict.finding("no call about a lock was answered")

from __future__ import annotations

from chaos.history.jobs import job_history
from chaos.history.linear import check
from chaos.history.locks import lock_history
from chaos.history.models import Job, Lock
from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.events import Trace
from chaos.trace.faults import replica_clock_drifted

STEPS_MAX = 200_000


def linearizable(trace: Trace) -> Finding:
    """Check that the operations on each job are linearizable."""
    verdict = Verdict("linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(job_history(trace), Job(), STEPS_MAX):
        if outcome.ok is None:
            verdict.unknown(f"the linearizability search on {outcome.key} gave up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → version {o.output[0]} at {o.output[1]}" for o in outcome.stuck[:3])
            evidence = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            verdict.violated(f"no order of the operations on {outcome.key} gives {stuck}", *evidence)
    return verdict.finding("no job operation completed")


def locks_linearizable(trace: Trace) -> Finding:
    """Check that the operations on each lock are linearizable."""
    verdict = Verdict("locks-linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(lock_history(trace), Lock(), STEPS_MAX):
        if outcome.ok is None:
            verdict.unknown(f"the linearizability search on {outcome.key} gave up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → {o.output}" for o in outcome.stuck[:3])
            evidence = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            text = f"no order of the operations on {outcome.key} gives {stuck}"
            times = [event.t for event in evidence] or [0.0]
            if replica_clock_drifted(trace, min(times), max(times)):
                verdict.retract(text, outcome.operations)
            else:
                verdict.violated(text, *evidence)
    return verdict.finding("no lock operation completed")

"""The clock of one run within a trace. The trace of a long-lived cluster also holds earlier runs."""

from __future__ import annotations

from msgspec import Struct

from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from cluster.trace_codes import NoteCode


class RunClock(Struct, frozen=True):
    """Where a run begins in a trace. The story and the report both count time from `zero`.

    Attributes:
        first: The run's first event. Earlier events belong to the cluster's past.
        zero: The scenario's ``t = "0s"``. A run that never got that far counts from `first`.
    """

    first: Event
    zero: Event


def run_clock(trace: Trace, run: str) -> RunClock | None:
    """Return the clock of a run, or None if `run` is "" or the trace does not show its beginning."""
    if not run:
        return None
    started = load_note(trace, run, NoteCode.LOAD_STARTED)
    own = started or next((event for event in trace.kind("member", "output") if event.text("run") == run), None)
    # A harness opens its trace file with the scenario's name. A run that failed early traces nothing else, but its
    # copy of the trace ends with it, so the last harness is its own.
    harnesses = [meta for meta in trace.kind("meta") if meta.text("scenario")]
    candidates = [meta for meta in harnesses if own is None or (meta.n, meta.inc) == (own.n, own.inc)]
    first = candidates[-1] if candidates else own
    return None if first is None else RunClock(first, started or first)


def never_started(trace: Trace, run: str) -> bool:
    """Return whether a run ended before its load and its faults began. False if `run` is ""."""
    if not run or load_note(trace, run, NoteCode.LOAD_STARTED) is not None:
        return False
    return not any(fault.text("id").startswith(f"{run}-") for fault in trace.kind("fault"))


def run_since_s(trace: Trace, run: str, started_s: float | None) -> float:
    """Return the Unix time from which a run's figures count: `started_s` if its result has one, or its clock's zero."""
    clock = run_clock(trace, run)
    return started_s or (clock.zero.t if clock else 0)

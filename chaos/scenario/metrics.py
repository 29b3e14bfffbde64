"""Compute a scenario run's metrics (downtime, lost writes, replacement time) and coverage from its trace."""

from __future__ import annotations

from itertools import pairwise

from chaos.checkers.client_requests import lost_writes
from chaos.checkers.harness import full_cuts
from chaos.trace.attempts import Attempt, attempts, gap_ms, overlap_candidates, overlap_ms, successions
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals

SCENARIO_FAULTS = ("partition", "cut", "isolate", "delay", "kill", "pause")
LOAD_STARTED, LOAD_STOPPED = "load started", "load stopped"
"""Texts of the trace notes that delimit the load period."""
ROUNDING_S = 0.002
"""A heal event reports two durations in whole milliseconds, so the start derived from them can be this early."""


def _faults(trace: Trace, run: str) -> list[Event]:
    return [e for e in trace.kind("fault") if e.f.get("kind") in SCENARIO_FAULTS and e.text("id").startswith(f"{run}-")]


def _requests(trace: Trace, run: str, phase: str) -> dict[str, Event]:
    """Return the first client-side event of this phase for each submission, by request ID."""
    found: dict[str, Event] = {}
    for event in trace.kind("op"):
        by_client = event.text("id").startswith(f"{run}.") and not event.text("client").startswith("api-")
        if by_client and event.f.get("op") == "submit" and event.f.get("ph") == phase:
            found.setdefault(event.text("id"), event)
    return found


def _note_ms(trace: Trace, run: str, text: str) -> int | None:
    return next((e.ms for e in trace.kind("note") if e.text("run") == run and e.text("text") == text), None)


def _start_ms(trace: Trace, run: str) -> int | None:
    """The time of the first fault or, without faults, the start of the load."""
    faults = _faults(trace, run)
    return faults[0].ms if faults else _note_ms(trace, run, LOAD_STARTED)


def _belongs_to_run(allocation: str, run: str) -> bool:
    return allocation.startswith(f"default/{run}-")


def metrics(trace: Trace, run: str) -> dict[str, int | None]:
    """The metrics of one scenario run. A metric with nothing to measure is None, never 0."""
    acks = list(_requests(trace, run, "ok").values())
    start = _start_ms(trace, run)
    elected = [e for e in _elections(trace) if start is not None and e.ms >= start]
    lost = [e for e in lost_writes(trace) if e.text("id").startswith(f"{run}.")]
    return {
        "unavailable_ms": _unavailable_ms(trace, run, acks),
        "elect_ms": elected[0].ms - start if elected and start is not None else None,
        "acked": len(acks),
        "acked_lost": len(lost) if acks and trace.voters else None,
        "placed_during_fault": _placed_during_fault(trace, run),
        "double_run_ms": double_run_ms(trace, run),
        **_replacement_metrics(trace, run, start),
        "elections": len(elected) if start is not None and trace.voters else None,
    }


def _replacement_metrics(trace: Trace, run: str, start: int | None) -> dict[str, int | None]:
    """Measure how soon replacements started, and their gap or overlap with the attempts they replaced."""
    found = replacements(trace, run)
    gaps = [gap for older, newer in found if (gap := gap_ms(older, newer)) is not None]
    return {
        "replaced": len(found),
        "replaced_ms": max((newer.start_ms - start for _, newer in found), default=None) if start is not None else None,
        "overlap_ms": sum(overlap_ms(older, newer) for older, newer in found) if found else None,
        "gap_ms": min(gaps, default=None),
    }


def _elections(trace: Trace) -> list[Event]:
    """Return the first `leader` event of every term."""
    terms: dict[int, Event] = {}
    for event in trace.kind("role"):
        if event.f.get("role") == "leader":
            terms.setdefault(event.number("term"), event)
    return sorted(terms.values(), key=lambda e: e.hlc)


def _unavailable_ms(trace: Trace, run: str, acks: list[Event]) -> int | None:
    """The longest part of the load period without an acknowledged write, including its start and its end."""
    start, end = _note_ms(trace, run, LOAD_STARTED), _note_ms(trace, run, LOAD_STOPPED)
    if start is None or end is None:
        return None
    times = [start, *(e.ms for e in acks if start <= e.ms <= end), end]
    return max(later - earlier for earlier, later in pairwise(times))


def double_run_ms(trace: Trace, run: str) -> int | None:
    """Total time in which an allocation of the load ran twice, even if its job allows that. None if none ran."""
    if not any(_belongs_to_run(allocation, run) for allocation in attempts(trace)):
        return None
    return sum(
        overlap_ms(older, newer) for older, newer in overlap_candidates(trace) if _belongs_to_run(older.allocation, run)
    )


def replacements(trace: Trace, run: str) -> list[tuple[Attempt, Attempt]]:
    """(replaced attempt, replacement) for the load's allocations that changed node after the first fault."""
    start = _start_ms(trace, run)
    return [
        (older, newer)
        for older, newer in successions(trace)
        if _belongs_to_run(older.allocation, run)
        and start is not None
        and newer.start_ms >= start
        and older.node != newer.node
    ]


def _during_fault(trace: Trace, run: str, spans: list[tuple[Event, Event]]) -> int:
    """Count the spans that begin and end while one fault of the run is fully in effect."""
    own = {event.ref for event in _faults(trace, run)}
    faults = [each for each in trace.derive(fault_intervals) if each.fault.ref in own]
    return sum(any(fault.lasts_through(begin.t - ROUNDING_S, end.t) for fault in faults) for begin, end in spans)


def _placed_during_fault(trace: Trace, run: str) -> int:
    """Count the load's allocations that were both placed and started during a fault."""
    binds: dict[tuple[str, int], Event] = {}
    for event in trace.kind("place"):
        if event.f.get("do") == "bind" and _belongs_to_run(event.text("allocation"), run):
            binds.setdefault((event.text("allocation"), event.number("epoch")), event)
    starts = {(each.allocation, each.epoch): each.started for found in attempts(trace).values() for each in found}
    return _during_fault(trace, run, [(bind, starts[key]) for key, bind in binds.items() if key in starts])


def _leader_changed(trace: Trace, start_ms: int) -> bool:
    """Whether a different replica became the leader; a re-election is no change."""
    return any(new.ms >= start_ms and new.n != old.n for old, new in pairwise(_elections(trace)))


def sometimes(trace: Trace, run: str) -> dict[str, bool]:
    """Return which coverage points the run reached. A run that misses the expected ones proves little."""
    faults = _faults(trace, run)
    start, start_hlc = (faults[0].ms, faults[0].hlc) if faults else (None, None)
    sent = _requests(trace, run, "invoke")
    writes = [(sent[id], ack) for id, ack in _requests(trace, run, "ok").items() if id in sent]
    return {
        "leader-changed": start is not None and _leader_changed(trace, start),
        "write-during-fault": _during_fault(trace, run, writes) > 0,
        "placed-during-fault": _placed_during_fault(trace, run) > 0,
        "unknown-outcome": bool(_requests(trace, run, "info")),
        "replaced": bool(replacements(trace, run)),
        "link-cut": any(
            heal is not None for fault, heal in full_cuts(trace) if start is not None and fault.ms >= start - 1
        ),
        "process-restarted": any(
            incarnation.next_hlc is not None and start_hlc is not None and incarnation.killed_hlc >= start_hlc
            for incarnation in trace.incarnations.values()
            if incarnation.killed_hlc
        ),
    }

"""Summarise a run in five lines: faults, leadership, availability, latency and safety."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from msgspec import Struct

from chaos.checkers import Finding
from chaos.checkers.runner import check_trace
from chaos.explain.sentence import join_names, pluralise
from chaos.trace.events import Trace
from chaos.trace.outages import outages, writes
from chaos.trace.reachability import injected_faults


class Headline(Struct, frozen=True):
    """One line of the summary, such as ``Headline("Latency", "The median write took 2 ms.")``."""

    label: str
    text: str


def headlines(trace: Trace, findings: Sequence[Finding] | None = None) -> list[Headline]:
    """Return the five lines. Pass the checkers' `findings` if you have them, to avoid checking the trace again."""
    findings = check_trace(trace).invariants if findings is None else findings
    leaders = [event.n for event in trace.kind("role") if event.f.get("role") == "leader"]
    latencies = [each.latency_ms for each in trace.derive(writes) if each.acknowledged]
    violated = [each.name for each in findings if each.ok is False]
    return [
        Headline("Faults", f"{join_names([each.kind for each in trace.derive(injected_faults)]) or 'None'}."),
        Headline("Leadership", f"{', then '.join(leaders) or 'No leader'}."),
        Headline("Availability", f"{pluralise(len(trace.derive(outages)), 'outage').capitalize()}."),
        Headline("Latency", f"The median write took {median(latencies):.0f} ms." if latencies else "No writes."),
        Headline("Safety", f"Violated: {join_names(violated)}." if violated else "No invariant was violated."),
    ]

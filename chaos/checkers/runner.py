"""Run the checkers over a trace from files or from memory (`skerry trace check`)."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec import Struct, json, to_builtins

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.base import RuleChecker, run_rules
from chaos.checkers.harness import weaknesses
from chaos.checkers.needs import within_evidence
from chaos.errors import ScenarioInvalid
from chaos.trace.events import Event, Trace
from chaos.trace.excerpt.namespaces import remove_other_namespaces

TRACE_ONLY_CHECKERS = ("internal-assertions", "trace-complete")
"""Checkers of the trace itself. Passing only these proves nothing about the cluster."""

_Findings = list[Finding]
_INSPECTED = json.Decoder(_Findings)  # before any thread needs it: see `chaos.trace.events`


class CheckResult(Struct, frozen=True):
    """The result of `skerry trace check`.

    Attributes:
        ok: No invariant is violated, and at least one cluster invariant was checked.
        weak: Reasons why a clean result proves little, for example that no fault was injected.
    """

    ok: bool
    events: int
    invariants: tuple[Finding, ...]
    weak: tuple[str, ...]

    @property
    def violated(self) -> tuple[Finding, ...]:
        """The invariants that do not hold."""
        return tuple(finding for finding in self.invariants if finding.ok is False)


def check_trace(trace: Trace, names: Iterable[str] | None = None) -> CheckResult:
    """Run all checkers, or the named ones. Rules share a single pass over the events.

    Raises:
        ScenarioInvalid: A name is not a known checker.
    """
    wanted = list(names) if names is not None else list(CHECKERS)
    for name in wanted:
        if name not in CHECKERS:
            raise ScenarioInvalid(f"there is no invariant {name!r}", hint=f"known invariants: {', '.join(CHECKERS)}")
    rules = {name: found.rule for name in wanted if isinstance(found := CHECKERS[name], RuleChecker)}
    rule_findings = dict(zip(rules, run_rules(trace, list(rules.values())), strict=True))
    recorded = {finding.name: finding for note in trace.kind("note") for finding in note.typed("findings", _Findings)}
    findings = tuple(
        recorded.get(name) or within_evidence(rule_findings.get(name) or CHECKERS[name](trace), trace)
        for name in wanted
    )
    proven = any(finding.ok for finding in findings if finding.name not in TRACE_ONLY_CHECKERS)
    ok = proven and all(finding.ok is not False for finding in findings)
    return CheckResult(ok=ok, events=len(trace.events), invariants=findings, weak=tuple(weaknesses(trace)))


def without_other_namespaces(events: list[Event], run: str, own: Collection[str]) -> list[Event]:
    """Return a run's trace without other namespaces, in which `check_trace` still finds the same violations.

    Some invariants are about whole nodes. So the trace is checked before and after the removal, and records the first
    result wherever the second would be wrong.
    """
    kept = remove_other_namespaces(events, run, own)
    if kept == events:
        return kept
    pairs = zip(check_trace(Trace(events)).invariants, check_trace(Trace(kept)).invariants, strict=True)
    findings = [to_builtins(_recorded(whole, part)) for whole, part in pairs if _is_misled(whole, part)]
    if not findings:
        return kept
    # Every file has a copy, so that the loss of one does not bring back a wrong result.
    fields = {"text": "the run recorded the results of some invariants", "findings": findings}
    firsts = {(event.n, event.inc): event for event in reversed(kept)}.values()
    return kept + [Event(at.hlc, at.n, at.inc, 0, at.t, "note", fields, at.lc, is_past=at.is_past) for at in firsts]


def _is_misled(whole: Finding, part: Finding) -> bool:
    """Return whether a part of a trace shows other violations than the whole, or passes what that leaves undecided."""
    if whole.ok is False or part.ok is False:
        return (whole.ok, whole.detail) != (part.ok, part.detail)
    return part.ok is True and whole.ok is None


def _recorded(whole: Finding, part: Finding) -> Finding:
    """Return the outcome of `whole` without its description and its count, which can be about other namespaces."""
    detail = "recorded by the run, because this trace lacks the events of other namespaces"
    if whole.ok is False:
        detail = f"a violation was {detail}; see {whole.at or 'the details'} in the cluster's own trace"
    return Finding(whole.name, whole.ok, part.checked, detail=detail, gave_up=whole.gave_up)

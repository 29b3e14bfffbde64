"""Run the checkers over a trace from files or from memory (`skerry trace check`)."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.base import RuleChecker, run_rules
from chaos.checkers.harness import weaknesses
from chaos.errors import ScenarioInvalid
from chaos.trace.events import Trace

TRACE_ONLY_CHECKERS = ("internal-assertions", "trace-complete")
"""Checkers of the trace itself. Passing only these proves nothing about the cluster."""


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
    findings = tuple(rule_findings.get(name) or CHECKERS[name](trace) for name in wanted)
    proven = any(finding.ok for finding in findings if finding.name not in TRACE_ONLY_CHECKERS)
    ok = proven and all(finding.ok is not False for finding in findings)
    return CheckResult(ok=ok, events=len(trace.events), invariants=findings, weak=tuple(weaknesses(trace)))

"""Write verdicts as JUnit XML, which CI systems display.

A violation is a `failure`. An unknown verdict is an `error`, because CI systems count a skipped test as a success.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree.ElementTree import Element, ElementTree, SubElement, indent

from msgspec import Struct

from chaos.history.jepsen import Verdict
from chaos.history.wording import draw_cycles, operation_rows
from chaos.scenario.results import RunResult

_NOT_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


class _Case(Struct, frozen=True):
    name: str
    problem: str | None
    """`failure`, `error` or `skipped`."""
    message: str
    details: Sequence[str] = ()


def write_history_junit(verdict: Verdict, name: str, path: Path) -> None:
    """Write a suite with one test, named after the model."""
    problem = {True: None, False: "failure", None: "error"}[verdict.ok]
    _write(path, name, [_Case(verdict.model, problem, verdict.summary, _history_lines(verdict))], 0.0)


def write_run_junit(result: RunResult, path: Path) -> None:
    """Write a suite with a test for the run's verdict, for each claim, and for each of Skerry's own invariants.

    A run with a system has only the claim that sums up the invariants, because they say nothing about that system.
    """
    details = [*result.reasons, *result.notes]
    problem = {"pass": None, "fail": "failure", "unknown": "error"}[result.verdict]
    cases = [_Case("verdict", problem, "; ".join(result.reasons), details)]
    numbers = Counter[str]()
    for claim in result.claims:
        problem = {"violated": "failure", "undecided": "error"}.get(claim.status) if claim.counts else "skipped"
        numbers[claim.name] += 1
        name = claim.name if numbers[claim.name] == 1 else f"{claim.name}-{numbers[claim.name]}"
        lines = (claim.summary, *claim.evidence, *claim.warning_lines)
        cases.append(_Case(name, problem, f"{claim.label}: {claim.summary}", lines))
    for finding in () if result.has_system else result.invariants:
        if finding.ok is False:
            continue  # it has a claim, which also knows whether a stall explains it
        problem = None if finding.ok else "skipped"
        cases.append(_Case(f"skerry/{finding.name}", problem, finding.detail, finding.refs))
    # CI systems merge tests of the same name, so the name tells the runs of a sweep apart.
    variant = [f"{name}={value}" for name, value in (result.params | result.settings).items()]
    name = " ".join([result.scenario, *variant, *result.breaks, f"seed={result.seed}"])
    seconds = result.ended_s - result.started_s if result.started_s and result.ended_s else 0.0
    _write(path, name, cases, seconds)


def _history_lines(verdict: Verdict) -> list[str]:
    rows = (" | ".join(row) for row in operation_rows(verdict.operations))
    return [verdict.summary, *draw_cycles(verdict.cycles), *rows]


def _write(path: Path, name: str, cases: Sequence[_Case], seconds: float) -> None:
    root, problems = Element("testsuites"), [case.problem for case in cases]
    suite = SubElement(root, "testsuite", name=_text(name), tests=str(len(cases)), time=f"{seconds:.3f}")
    for attribute, problem in (("failures", "failure"), ("errors", "error"), ("skipped", "skipped")):
        suite.set(attribute, str(problems.count(problem)))
    for case in cases:
        test = SubElement(suite, "testcase", classname=_text(name), name=_text(case.name))
        if case.problem:
            SubElement(test, case.problem, message=_text(case.message)).text = _text("\n".join(case.details))
        elif case.details:
            SubElement(test, "system-out").text = _text("\n".join(case.details))
    indent(root)
    ElementTree(root).write(path, encoding="utf-8", xml_declaration=True)


def _text(text: str) -> str:
    """Replace the characters that XML forbids even when escaped, such as the colour codes in a client's errors."""
    return _NOT_XML.sub("\ufffd", text)

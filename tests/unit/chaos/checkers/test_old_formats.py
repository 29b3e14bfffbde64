"""Traces of other formats: their conversion, and the rules that need what they lack."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.needs import NEEDS, within_evidence
from chaos.errors import TraceUnreadable
from chaos.trace.attempts import all_attempts
from chaos.trace.events import Event, Trace
from chaos.trace.reader import read_appended, read_trace
from cluster.errors import FormatTooNew
from cluster.trace_codes import TRACE_VERSION
from tests.support.traces.builder import TraceBuilder


def process(incarnation: str, version: int, *, is_past: bool = False) -> list[Event]:
    meta = Event(1, "a1", incarnation, 0, 0.0, "meta", {"version": version}, is_past=is_past)
    return [meta, Event(2, "a1", incarnation, 1, 0.0, "note", {}, is_past=is_past)]


def test_needs_name_checkers_and_formats_that_exist() -> None:
    assert {rule for need in NEEDS for rule in need.rules} <= CHECKERS.keys()
    assert max(need.version for need in NEEDS) <= TRACE_VERSION


@pytest.mark.parametrize(
    ("rule", "found", "reported"),
    [
        ("at-most-one-process", True, None),
        ("at-most-one-process", False, None),
        ("no-early-node-loss", True, True),
        ("no-early-node-loss", False, None),
        ("election-safety", False, False),
    ],
)
def test_format_2_decides_only_what_it_recorded(rule: str, found: bool, reported: bool | None) -> None:
    finding = Finding(rule, found, 1)
    assert within_evidence(finding, Trace(process("old", 2) + process("new", 3))).ok is reported
    assert within_evidence(finding, Trace(process("new", 3))) == finding


def test_old_processes_in_the_past_of_a_run_do_not_limit_its_checks() -> None:
    finding = Finding("at-most-one-process", False, 1)
    assert within_evidence(finding, Trace(process("old", 2, is_past=True) + process("new", 3))) == finding


@pytest.mark.parametrize(("is_adopted", "is_certain"), [(True, True), (False, False)])
def test_exit_in_format_2_is_only_a_bound_unless_a_sandboxer_watched_it(
    tmp_path: Path, is_adopted: bool, is_certain: bool
) -> None:
    made, attempt = TraceBuilder(), {"allocation": "default/web.0", "epoch": 5, "on_disconnect": "stop"}
    made.start("a1", "first").line("run", do="start", **attempt)
    successor = made.start("a1", "second")
    if is_adopted:
        successor.line("run", do="adopt", **attempt)
    successor.line("run", do="exit", **attempt)
    for meta in made.lines("meta"):
        meta["version"] = 2
    made.write(tmp_path)
    assert [attempt.certain for attempt in all_attempts(read_trace(tmp_path))] == [is_certain]


@pytest.mark.parametrize(("version", "error"), [(TRACE_VERSION + 1, FormatTooNew), ("3", TraceUnreadable)])
def test_unknown_format_is_refused(tmp_path: Path, version: object, error: type[Exception]) -> None:
    made = TraceBuilder()
    made.start("a1", "first").lines[0]["version"] = version
    made.write(tmp_path)
    with pytest.raises(error, match=f"has trace format {version!r}"):
        read_trace(tmp_path)
    with pytest.raises(error, match=f"has trace format {version!r}"):
        list(read_appended(tmp_path, {}))

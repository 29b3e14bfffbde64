"""Emitters and readers of trace events agree with the declarations, and each way of disagreeing is noticed."""

from __future__ import annotations

import importlib
import textwrap
from collections.abc import Callable
from functools import cache
from pathlib import Path

import msgspec
import pytest

from agents.sandboxer.trace import Tracer as SandboxerTracer
from chaos.checkers.base import Rule
from chaos.simulation.recording import Recording
from chaos.simulation.world import World
from chaos.trace.declared import UndeclaredRead
from chaos.trace.events import Event, Trace
from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import COMMON_FIELDS, Tracer
from cluster.trace_events import KINDS, mismatch
from scheduler.fsm import FSM
from testbed.traces.validation import file_mismatches
from tests.support import recorded
from tests.support.traces.emits import source_mismatches
from tests.support.traces.reads import read_problems

ROOT = Path(__file__).parents[2]
PACKAGES = ("raft", "cluster", "scheduler", "agents", "chaos", "skerry")
ROLE = {"role": "leader", "term": 2, "leader": None, "why": "elected"}


@cache
def product_sources() -> dict[str, str]:
    """Return the source of each module of the product, by the module's name."""
    files = [file for package in PACKAGES for file in sorted((ROOT / package).rglob("*.py"))]
    return {".".join(file.relative_to(ROOT).with_suffix("").parts): file.read_text(encoding="utf-8") for file in files}


def event(kind: str, **fields: object) -> Event:
    return Event(1, "n1", "a", 1, 0.0, kind, fields)


# --- The product ---


def test_every_read_in_the_product_is_declared() -> None:
    readers = [name for name, source in product_sources().items() if "from chaos.trace" in source]
    assert read_problems(importlib.import_module(name.removesuffix(".__init__")) for name in readers) == []


def test_no_reader_takes_a_field_from_the_raw_fields() -> None:
    # Hiding namespaces rewrites events of every kind, and must not skip a field that is not declared.
    exempt = "chaos.trace.events", "chaos.trace.excerpt.namespaces"
    for name, source in product_sources().items():
        if "from chaos.trace" in source and name not in exempt:
            assert ".raw[" not in source, name
            assert ".raw.get(" not in source, name


def test_every_emitter_in_the_product_is_declared() -> None:
    emitters = {name: source for name, source in product_sources().items() if "emit(" in source or '"index":' in source}
    assert [f"{name}, {text}" for name, source in emitters.items() for text in source_mismatches(source)] == []


def test_recorded_commands_cause_only_declared_events() -> None:
    for history in recorded.read().histories:
        state = FSM()
        for index, data in enumerate(history.log, start=1):
            result = state.apply(index, 1, data)
            for kind, fields in (*result.changes, *result.traced):
                assert mismatch(kind, fields) == ""


def test_no_declared_field_collides_with_a_common_field() -> None:
    for kind, declaration in KINDS.items():
        assert COMMON_FIELDS.isdisjoint(declaration.__struct_fields__), kind


# --- Reads ---


@pytest.mark.parametrize(
    "read",
    [
        lambda: event("role", trem=1).number("trem"),
        lambda: event("role").number("index"),
        lambda: event("role", **ROLE).number("why"),
        lambda: event("role", **ROLE).text("term"),
        lambda: event("role").text("wyh"),
        lambda: event("place").mapping("ports"),
        lambda: event("place").sequence("requests"),
        lambda: event("status").rows("report", str, int, int, str),
        lambda: event("status").rows("reports", str, int, str),
        lambda: event("role").get("do"),
        lambda: event("role").has("do"),
        lambda: event("role").declares("wyh"),
        lambda: event("role").marks,
        lambda: event("from-another-version").text("wyh"),
        lambda: Trace([]).kind("role", "comit"),
        lambda: type("Misspelt", (Rule,), {"on_comit": lambda self, event: None}),
    ],
)
def test_undeclared_read_raises(read: Callable[[], object]) -> None:
    with pytest.raises(UndeclaredRead):
        read()


@pytest.mark.parametrize("kind", ["place", "from-another-version"])
def test_bad_data_is_not_an_error(kind: str) -> None:
    malformed = event(kind, index="7", node=7, requests=[], ports={}, surplus=1)
    assert (malformed.number("index"), malformed.text("node"), malformed.get("why")) == (-1, "", None)
    assert (malformed.mapping("requests"), malformed.sequence("ports")) == ({}, ())


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("def f(event): return event.number('trem')", "number('trem') is not declared for any"),
        ("def f(trace): return trace.kind('comit')", "the kind 'comit' is not declared"),
        ("def f(event): return event.k == 'comit'", "the kind 'comit' is not declared"),
        ("def f(trace): return [e.text('term') for e in trace.kind('role')]", "text('term') is not declared for role"),
        (
            """
            def describe(event):
                return event.get("do")
            def f(trace):
                for event in trace.kind("role", "vote", "job"):
                    if event.k == "role":
                        continue
                    describe(event)
            """,
            "get('do') is not declared for vote",
        ),
        (
            """
            class Checker:
                def finish(self):
                    return self._votes["n1"].number("index")
                def on_vote(self, event):
                    self._votes[event.n] = event
            """,
            "number('index') is not declared for vote",
        ),
    ],
)
def test_undeclared_read_is_found_without_running_it(
    source: str, problem: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / f"{tmp_path.name}.py").write_text(textwrap.dedent(source))
    monkeypatch.syspath_prepend(tmp_path)
    (reported,) = read_problems([importlib.import_module(tmp_path.name)])
    assert reported.endswith(problem)


# --- Emitters ---


@pytest.mark.parametrize(
    ("kind", "fields", "problem"),
    [
        ("rôle", ROLE, "is not declared"),
        ("role", ROLE | {"trem": 2}, "unknown field `trem`"),
        ("role", ROLE | {"term": "2"}, "Expected `int`"),
        ("role", {"role": "leader"}, "missing required field"),
    ],
)
def test_undeclared_event_is_noticed(
    kind: str, fields: dict[str, object], problem: str, tmp_path: Path, trace_mismatches: list[str]
) -> None:
    Tracer("n1", None, SystemClock(), incarnation="a").emit(kind, **fields)
    SandboxerTracer("a1", "a", None).emit(kind, **fields)
    (tmp_path / "n1-a.jsonl").write_bytes(msgspec.json.encode({"k": kind, "i": 1, **fields}) + b'\n{"k": "ro')
    noticed = [*trace_mismatches, *file_mismatches(tmp_path)]
    trace_mismatches.clear()
    assert [problem in text for text in noticed] == [True] * 3


def test_simulation_fails_after_an_undeclared_event() -> None:
    recording = Recording()
    with pytest.raises(AssertionError, match="unknown field `trem`"), World(1, recording=recording):
        recording.sink("n1", "a", 0, {}).put((1, 0, 1, 1, "role", ROLE | {"trem": 2}))


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("tracer.emit('nte', text='')", "the kind 'nte' is not declared"),
        ("tracer.emit('note', txet='', **more)", "'note' has no field 'txet'"),
        ("tracer.emit('digest', index=1)", "'digest' requires 'digest'"),
        ("change = 'token', {'index': 1, 'revoked': [], 'by': ''}", "'token' has no field 'by'"),
    ],
)
def test_undeclared_event_is_found_without_emitting_it(source: str, problem: str) -> None:
    assert source_mismatches(source) == [f"line 1: {problem}"]

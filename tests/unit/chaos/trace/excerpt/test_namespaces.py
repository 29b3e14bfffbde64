"""What a run's trace keeps of other namespaces."""

from __future__ import annotations

import contextlib
from functools import partial

import pytest

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.runner import check_trace, without_other_namespaces
from chaos.redaction import hiding
from chaos.trace.events import Event, Trace
from chaos.trace.excerpt.checkpoint import Checkpoint, RunTrace
from chaos.trace.excerpt.namespaces import hide_in_message, remove_other_namespaces
from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import file_tracer


def hidden(kind, fields):
    job = Event(1, "n1", "a", 1, 0.0, "job", {"job": "private/private-db"})
    events = remove_other_namespaces([job, Event(2, "n1", "a", 2, 0.0, kind, fields)], "c1", ["c1"])
    return next((event.raw for event in events if event.i), None)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("secret", {"allocation": "private/a.0", "name": "private-tls", "keys": [["private-tls", "private.key"]]}),
        ("run", {"allocation": "private/a.0", "cgroup": "/x/private_a", "exit": {"detail": "no /bin/private"}}),
        ("place", {"job": "private/a", "volumes": {"private/private-data": True}, "why": "needs private=1"}),
        ("status", {"reports": [["c1/db.0", 1, 1, "running"], ["private2/private.0", 1, 1, "running"]]}),
        ("namespace", {"namespace": "private3"}),
        ("note", {"text": "container private-sidecar of private/a.0: start"}),
        ("place", {"job": "c1/db", "why": "preempted by private/private-db."}),
        ("fault", {"id": "i1-f1", "target": "a1,private/a.0", "label": "private --flush"}),
        ("lock", {"lock": "private-leader"}),
        ("session", {"client": "private-host"}),
        ("meta", {"scenario": "private"}),
        ("proposal", {"do": "append", "id": "private-request"}),
        ("blocked", {"job": "c1/db", "allocations": ["c1/db.0"], "why": "a1 is held for private/private-db.0"}),
        ("job", {"job": "private/a", "a_future_field": "private"}),
    ],
)
def test_names_are_hidden(kind, fields):
    assert "private" not in str(hidden(kind, fields))


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("operation", {"run": "c1", "key": "private/k"}),
        ("place", {"job": "c1/private", "why": "80/UDP is free on 1/3 nodes"}),
        ("note", {"text": "", "fault": "i1-f1", "namespace": "*"}),
        ("lock", {"lock": "c1-0"}),
        ("catalog", {"endpoints": [["c1/db.0", 1, "a1", "10.0.0.1", "53/UDP", "ready"]]}),
    ],
)
def test_events_of_the_run_and_the_cluster_are_unchanged(kind, fields):
    assert hidden(kind, fields) == fields


def test_preemption_still_names_the_victims_of_the_run():
    fields = hidden("preempt", {"job": "private/private-db", "victims": ["c1/db.0", "private/web.12"]})
    assert fields == {"job": "(hidden)", "victims": ["c1/db.0"]}


def test_times_resources_and_addresses_are_removed():
    own, other = ["c1/db", "10.0.0.1"], ["private/db", "10.0.0.2"]
    assert hidden("catalog", {"services": [own, other]}) == {"services": [own]}
    assert hidden("catalog", {"services": [other]}) is None
    assert hidden("place", {"job": "private/db", "requests": {"cpu": 123}}) is None
    assert hidden("fault", {"id": "i1-f1", "target": "private/db.0"}) is None


def test_explanation_names_no_other_namespace():
    text = "0/3 nodes fit c1/db; 80/UDP is held for {}."
    assert hide_in_message(text.format("shop/web.0"), "c1") == text.format("(hidden)")


def test_stored_trace_has_no_other_namespace_and_no_secret(tmp_path):
    with contextlib.closing(file_tracer("a1", tmp_path, SystemClock(), incarnation="00000001")) as tracer:
        tracer.emit("note", text="started", namespace="private")
        tracer.emit("note", text="login private-key", namespace="c1")
    select = partial(without_other_namespaces, run="c1", own=["c1"])
    with hiding(["private-key"]):
        RunTrace(tmp_path, Checkpoint(), {}, tmp_path / "out", has_past=False).finish("c1", select)
    (file,) = (tmp_path / "out").iterdir()
    assert "login (hidden)" in file.read_text()
    assert "private" not in file.read_text()


@pytest.mark.parametrize(("whole", "part"), [(True, False), (None, False), (None, True), (False, True), (False, None)])
def test_removal_neither_accuses_nor_acquits(monkeypatch, whole, part):
    monkeypatch.setitem(CHECKERS, "probe", lambda trace: Finding("probe", whole if trace.kind("job") else part, 1))
    events = [Event(1, "n1", "a", 1, 0.0, "job", {"job": "private/db"}), Event(2, "n1", "a", 2, 0.0, "note", {})]
    saved = Trace(without_other_namespaces(events, "c1", ["c1"]))
    assert not saved.kind("job")
    assert [finding.ok for finding in check_trace(saved, ["probe", "trace-complete"]).invariants] == [whole, True]

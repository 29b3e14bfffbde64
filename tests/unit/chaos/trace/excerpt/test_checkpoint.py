"""Consecutive runs each take their own part of a growing trace."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.checkers.runner import check_trace, without_other_namespaces
from chaos.report.pages.page import render
from chaos.report.pages.timeline import timeline_of
from chaos.trace import reader
from chaos.trace.events import Trace
from chaos.trace.excerpt import checkpoint
from chaos.trace.excerpt.checkpoint import RunTrace, load_checkpoint, save_checkpoint
from chaos.trace.reader import damage, read_trace
from skerry.dashboard.record import record


class Cluster:
    """One replica that traces an event every second, and one node with 100 millicores."""

    def __init__(self, home: Path, incarnation: str = "first") -> None:
        self.home = home
        self.incarnation = incarnation
        self.numbers = Counter[str]()
        self.log: list[tuple[str, dict[str, Any]]] = []
        self.trace = Trace([])
        (home / "cluster").mkdir()
        self.apply("node", do="register", node="a1", state="ready", capacity={"cpu": 100})

    def emit(self, kind: str, **fields: Any) -> None:
        self.numbers[self.incarnation] += 1
        time_s = self.numbers.total()
        common = {"i": self.numbers[self.incarnation], "t": time_s, "lc": 0, "hlc": 1000 * time_s << 16}
        with (self.home / "cluster" / f"n1-{self.incarnation}.jsonl").open("a") as file:
            print(json.dumps(common | {"n": "n1", "inc": self.incarnation, "k": kind} | fields), file=file)

    def apply(self, kind: str, **fields: Any) -> None:
        self.log.append((kind, fields))
        self.emit(kind, index=len(self.log), **fields)
        self.emit("apply", first=len(self.log), index=len(self.log))

    def place(self, job: str, do: str = "bind") -> None:
        self.apply("place", do=do, job=job, allocation=f"{job}.0", attempt=1, node="a1", requests={"cpu": 60})

    def restart(self, *, from_snapshot: bool = False) -> None:
        self.incarnation += "x"
        if from_snapshot:
            self.emit("disk", op="snapshot-install", index=len(self.log))
            return
        log, self.log = self.log, []
        for kind, fields in log:
            self.apply(kind, **fields)

    @contextlib.contextmanager
    def run(self, **options: bool) -> Iterator[RunTrace]:
        shutil.rmtree(self.home / "run", ignore_errors=True)
        own = RunTrace(
            self.home / "cluster", load_checkpoint(self.home / "checkpoint"), {}, self.home / "run", **options
        )
        yield own
        save_checkpoint(self.home / "checkpoint", own.finish("own"))
        self.trace = read_trace(self.home / "run")

    @property
    def violated(self) -> list[str]:
        result = check_trace(self.trace, ["capacity", "deterministic-apply", "trace-complete"])
        return [finding.name for finding in result.violated]


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_older_job_counts_against_capacity_and_only_one_run_is_blamed(cluster: Cluster, from_snapshot: bool) -> None:
    cluster.place("old")
    with cluster.run():
        cluster.restart(from_snapshot=from_snapshot)
    with cluster.run():
        cluster.place("new")
    assert cluster.violated == ["capacity"]
    with cluster.run():
        cluster.restart()
    assert cluster.violated == []


def test_log_replay_that_differs_from_the_earlier_trace_is_a_violation(cluster: Cluster) -> None:
    cluster.place("old")
    with cluster.run():
        cluster.log[-1][1]["attempt"] = 2
        cluster.restart()
    assert cluster.violated == ["deterministic-apply"]


def test_run_has_no_jobs_or_logs_of_other_runs(cluster: Cluster) -> None:
    for job in ("one", "two", "three"):
        with cluster.run():
            cluster.restart()
            cluster.place(job)
            cluster.emit("output", run="own", text=job)
            cluster.emit("output", run="concurrent", text="other")
            cluster.place(job, "release")
            cluster.apply("job", do="collect", job=job)
        assert {event.text("job") for event in cluster.trace.kind("place", "job")} == {job}
        assert [event.text("text") for event in cluster.trace.kind("output")] == [job]
        assert cluster.violated == []
        assert timeline_of(cluster.trace).us(cluster.trace.first) == 0


def test_lost_events_fail_only_the_run_that_lost_them(cluster: Cluster) -> None:
    cluster.emit("note", text="omitted")
    with cluster.run():
        cluster.numbers["first"] += 1
        cluster.place("job")
    assert cluster.violated == ["trace-complete"]
    with cluster.run():
        cluster.place("job", "release")
    assert cluster.violated == []
    assert "events of n1 are missing" in check_trace(cluster.trace).weak


@pytest.mark.parametrize("damaged", ["checkpoint", "cluster/n1-first.jsonl"])
def test_either_the_checkpoint_or_the_old_trace_is_enough(cluster: Cluster, damaged: str) -> None:
    with cluster.run():
        cluster.place("old")
    file = cluster.home / damaged
    file.write_bytes(b"?" * file.stat().st_size)
    with cluster.run():
        cluster.place("new")
    assert cluster.violated == ["capacity"]


def test_checkpoint_of_a_recreated_cluster_is_ignored(cluster: Cluster) -> None:
    with cluster.run():
        cluster.place("old")
    shutil.rmtree(cluster.home / "cluster")
    recreated = Cluster(cluster.home, "second")
    with recreated.run():
        recreated.place("new")
    assert list(recreated.trace.incarnations) == [("n1", "second")]


def test_fault_is_carried_only_into_the_run_that_it_reaches(cluster: Cluster) -> None:
    with cluster.run():
        cluster.emit("fault", id="long")
        cluster.emit("fault", id="short")
        cluster.emit("heal", id="short")
        cluster.place("job")
    with cluster.run():
        cluster.emit("heal", id="long")
    assert [event.text("id") for event in cluster.trace.kind("fault")] == ["long"]


def test_earlier_trace_may_have_more_events_than_fit_in_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "EVENTS_MAX", 100)
    monkeypatch.setattr(checkpoint, "EVENTS_MAX", 100, raising=False)
    monkeypatch.setattr(checkpoint, "BATCH_EVENTS", 20, raising=False)
    cluster.place("old")
    for _ in range(1000):
        cluster.emit("note", text="idle")
    with cluster.run():
        cluster.place("new")
    assert cluster.violated == ["capacity"]
    assert damage(cluster.trace) == []


@pytest.mark.parametrize(("kind", "number"), [("meta", 0), ("operation", 1)], ids=["late file", "slow clock"])
def test_event_with_an_old_clock_does_not_undo_the_checkpoint(cluster: Cluster, kind: str, number: int) -> None:
    with cluster.run():
        cluster.emit("note", text="idle")
    with cluster.run():
        event = {"i": number, "t": 0, "lc": 0, "hlc": 1, "n": "client", "inc": "other", "k": kind, "run": "own"}
        (cluster.home / "cluster" / "client-other.jsonl").write_text(json.dumps(event) + "\n")
        cluster.place("job")
    assert cluster.violated == []
    assert len(cluster.trace.kind("operation")) == number


def test_all_files_of_a_run_end_at_the_same_moment(cluster: Cluster) -> None:
    with cluster.run() as own:
        cluster.place("old")
        own.mark_end()
        flushed_late = {"i": 1, "t": 3, "lc": 0, "hlc": 3000 << 16, "n": "a1", "inc": "first", "k": "note"}
        (cluster.home / "cluster" / "a1-first.jsonl").write_text(json.dumps(flushed_late) + "\n")
        cluster.place("later")
    assert cluster.trace.incarnations_of("a1")
    assert [event.text("job") for event in cluster.trace.kind("place")] == ["old"]
    with cluster.run():
        cluster.emit("note", text="idle")
    assert [event.text("job") for event in cluster.trace.kind("place")] == ["old", "later"]


def test_start_of_a_temporary_cluster_belongs_to_its_run(cluster: Cluster) -> None:
    cluster.place("first")
    cluster.place("second")
    with cluster.run(has_past=False):
        cluster.emit("note", text="idle")
    assert cluster.violated == ["capacity"]
    assert not any(event.is_past for event in cluster.trace)


def test_recording_by_hand_ends_when_it_was_requested(cluster: Cluster) -> None:
    cluster.place("first")
    requested_s = cluster.numbers.total()
    cluster.place("later")
    record(cluster.home / "cluster", cluster.home / "run", "", 0, requested_s)
    assert [event.text("job") for event in read_trace(cluster.home / "run").kind("place")] == ["first"]


def test_violation_that_involves_another_namespace_outlasts_its_removal(cluster: Cluster) -> None:
    with cluster.run():
        cluster.place("own/db")
        cluster.place("finance/payroll")
    saved = Trace(without_other_namespaces(cluster.trace.events, "own", ["own"]))
    assert check_trace(saved, ["capacity"]).violated
    assert len(saved.kind("place")) == 1
    assert "payroll" not in str(saved.events)
    assert "a violation was recorded by the run" in render(saved, title="run")

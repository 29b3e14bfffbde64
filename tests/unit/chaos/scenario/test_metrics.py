"""Scenario metrics and coverage are computed from the trace."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.scenario.metrics import double_run_ms, metrics, percentile_ms, sometimes
from chaos.scenario.recovery import Recovery, measure_recovery
from scheduler.model.provisional import PROVISIONAL_BASE
from tests.support.traces.builder import ALL, TraceBuilder, good_run


def run_of(name: str = "c1") -> TraceBuilder:
    """Return `good_run`, with a scenario run's prefix on its request and fault IDs."""
    made = good_run()
    for line in made.lines("op"):
        line["id"] = f"{name}.{line['id']}"
    for line in made.lines("job"):
        line["request_id"] = f"{name}.{line['request_id']}"
    for line in made.lines("fault") + made.lines("heal"):
        if line["n"] == "client":
            line["id"] = f"{name}-{line['id']}"
    return made


def test_the_metrics_of_a_run(tmp_path: Path) -> None:
    made = run_of()
    fault = next(line for line in made.lines("fault") if line["n"] == "client")
    elected = next(line for line in made.lines("role", "n2") if line["role"] == "leader")
    expected = {
        "unavailable_ms": None,
        "elect_ms": (elected["hlc"] >> 16) - (fault["hlc"] >> 16),
        "acked": 4,
        "acked_lost": 0,
        "placed_during_fault": 0,
        "double_run_ms": None,
        "replaced": 0,
        "replaced_ms": None,
        "overlap_ms": None,
        "gap_ms": None,
        "elections": 1,
    }
    assert expected.items() <= metrics(made.trace(tmp_path), "c1").items()


def test_a_lost_write_is_counted(tmp_path: Path) -> None:
    made = run_of()
    for line in made.lines("job"):
        if line["request_id"] == "c1.r3":
            line["request_id"] = "c1.other"
    assert metrics(made.trace(tmp_path), "c1")["acked_lost"] == 1


def test_another_runs_writes_do_not_count(tmp_path: Path) -> None:
    numbers = metrics(run_of().trace(tmp_path), "c2")
    assert (numbers["acked"], numbers["unavailable_ms"], numbers["elect_ms"], numbers["elections"]) == (
        0,
        None,
        None,
        None,
    )


def test_two_attempts_that_run_at_once_are_counted_in_milliseconds(tmp_path: Path) -> None:
    made = TraceBuilder()
    made.start("a1", "00000001")
    made.start("a2", "00000002")
    run = {"allocation": "default/load0-r.0", "pid": 1, "cgroup": "/"}
    start = made.emit("a1", "run", do="start", attempt=1, epoch=1, **run)
    made.ms += 100
    second = made.emit("a2", "run", do="start", attempt=2, epoch=2, **run)
    made.ms += 50
    end = made.emit("a1", "run", do="exit", attempt=1, epoch=1, exit={"reason": "exited"}, **run)
    made.emit("a2", "run", do="exit", attempt=2, epoch=2, exit={"reason": "exited"}, **run)
    assert start["hlc"] < second["hlc"]
    assert double_run_ms(made.trace(tmp_path), "r") == (end["hlc"] - second["hlc"]) >> 16


def test_coverage_points_of_a_run(tmp_path: Path) -> None:
    reached = sometimes(run_of().trace(tmp_path), "c1")
    assert reached == {
        "leader-changed": True,
        "write-during-fault": True,
        "placed-during-fault": False,
        "unknown-outcome": True,
        "link-cut": True,
        "process-restarted": True,
        "replaced": False,
        "shard-moved": False,
        "message-relayed": False,
    }
    quiet = TraceBuilder()
    for number, node in enumerate(ALL):
        quiet.start(node, f"{number:08x}")
    quiet.elect("n1", ALL)
    assert not any(sometimes(quiet.trace(tmp_path / "quiet"), "c1").values())


def test_kill_by_an_earlier_run_does_not_count_as_coverage(tmp_path: Path) -> None:
    made = run_of()
    made.emit("client", "fault", id="c2-p", kind="cut", target="n1")
    trace = made.trace(tmp_path)
    assert sometimes(trace, "c1")["process-restarted"]
    assert not sometimes(trace, "c2")["process-restarted"]


def test_percentiles_are_nearest_rank_and_rounded_up() -> None:
    samples_s = [number / 1000 for number in range(200, 0, -1)]
    assert [percentile_ms(samples_s, percent) for percent in (50, 99)] == [100, 198]
    assert (percentile_ms([0.0002], 99), percentile_ms([], 50)) == (1, None)


def test_recovery_waits_for_every_replica_and_lost_node(tmp_path: Path) -> None:
    made = TraceBuilder()
    for number, node in enumerate(ALL):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    start_ms = made.ms
    made.emit("n1", "commit", first=1, index=9)
    made.emit("n1", "node", do="lost", node="a1", index=9)
    made.ms += 100
    healed_ms = made.ms

    def measure() -> Recovery:
        return measure_recovery(made.trace(tmp_path / str(made.ms)), healed_ms, (start_ms, made.ms), {}, bool)

    for node, index in zip(ALL, (10, 10, 8), strict=True):
        made.emit(node, "apply", first=1, index=index)
    assert measure().missing == ("n3 had not caught up", "node a1 was still lost")
    made.ms += 100
    made.emit("n1", "node", do="register", node="a1", index=11)
    made.ms += 100
    last = made.emit("n3", "apply", first=9, index=11)
    assert measure().elapsed_ms == (last["hlc"] >> 16) - healed_ms


@pytest.mark.parametrize(("fate", "lost"), [("conflict", 0), ("unmerged", 0), ("forgotten", 1)])
def test_provisional_write_is_lost_only_if_its_merge_has_no_decision(tmp_path: Path, fate: str, lost: int) -> None:
    made, fork, job = run_of(), {"origin": "n1/store", "base": 10}, "default/load0-c1"
    made.emit("n1", "provisional", do="fork", **fork)
    made.emit("n1", "provisional", do="edit", job=job, request_id="c1.p", **fork)
    made.emit("client", "op", ph="invoke", op="submit", id="c1.p", key=job)
    made.emit("client", "op", ph="ok", op="submit", id="c1.p", key=job, value={"index": PROVISIONAL_BASE + 1})
    if fate == "conflict":
        for replica in ALL:
            made.emit(replica, "merge", do=fate, index=11, job=job, request_id="c1.p", subject="submit", **fork)
    if fate != "unmerged":
        made.emit("n1", "provisional", do="merged", **fork)
    found = metrics(made.trace(tmp_path), "c1")
    assert (found["acked_provisional"], found["acked_lost"], found["merge_conflicts"]) == (1, lost, fate == "conflict")

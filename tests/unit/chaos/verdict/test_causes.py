"""Every outage and fault is reported, and a cause is named only if the trace supports it."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.faults.descriptions import described_faults
from chaos.faults.registry import FAULTS
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.trace.clients.outages import outages, outages_by_side
from cluster.trace_codes import RoleCause
from testbed.traces.faults import on_links
from tests.support.traces.builder import ALL, TraceBuilder, started_cluster

BOTH_WAYS = "n1=n2 n1=n3"


def story(made: TraceBuilder, directory: Path) -> str:
    return "\n".join(sentence.line for sentence in explain_trace(made.trace(directory)))


def write(made: TraceBuilder, replica: str, phase: str, *, took_ms: int = 2, code: str = "timeout") -> None:
    fields = {"id": f"w{made.ms}", "client": f"client-{replica}", "op": "submit", "key": "default/x", "value": {}}
    made.emit("client", "op", ph="invoke", **fields)
    made.ms += took_ms
    made.emit("client", "op", ph=phase, code="" if phase == "ok" else code, **fields)


@pytest.mark.parametrize(
    ("kind", "args", "cause"),
    [
        ("partition", on_links(BOTH_WAYS), "Cause: the leader n1 lost its majority"),
        ("delay", on_links(BOTH_WAYS, latency_ms=200), "took up to 400 ms, but the election timeout was 300 ms"),
        ("loss", on_links(BOTH_WAYS, loss=0.3), "because its links lost or held back traffic"),
        ("delay", on_links(BOTH_WAYS, latency_ms=20), "does not prove a cause (active: the delay fault on n1)"),
        ("delay", on_links("n1=n3", latency_ms=900), "does not prove a cause"),
        ("loss", on_links("n1=n3", loss=0.3), "does not prove a cause"),
        ("partition", on_links("n1=n3"), "does not prove a cause"),
        ("cut", on_links("n2~n1 n3~n1"), "because it could not hear n2 and n3"),
        ("cut", on_links("n1~n2 n1~n3"), "because it could not reach n2 and n3"),
        ("cut", on_links("n1~n2 n3~n1"), "because it could not reach n2 or hear n3"),
        ("clock-offset", {"node_effect": {"clock_offset_ms": 500}}, "does not prove a cause"),
    ],
)
def test_fault_is_blamed_only_if_it_explains_the_election(tmp_path: Path, kind: str, args: dict, cause: str) -> None:
    made = started_cluster()
    made.fault("f", kind, **args)
    made.ms += 400
    made.emit(
        "n1",
        "role",
        role="follower",
        term=1,
        leader=None,
        why="no majority answered (check-quorum)",
        cause=RoleCause.CHECK_QUORUM,
    )
    made.elect("n2", ALL)
    [election] = [line for line in story(made, tmp_path).splitlines() if "n2 became leader" in line]
    assert cause in election


def test_fault_that_ended_long_before_is_not_blamed(tmp_path: Path) -> None:
    made = started_cluster()
    made.fault("f", "partition", **on_links(BOTH_WAYS))
    made.emit("client", "heal", id="f")
    made.ms += 3000
    made.elect("n2", ALL)
    assert "The trace does not prove a cause (it has no fault at that time)." in story(made, tmp_path)


def test_outage_is_stated_however_long_it_lasts_and_without_a_fault(tmp_path: Path) -> None:
    made = started_cluster()
    write(made, "n1", "ok")
    for _ in range(45):
        write(made, "n1", "info", took_ms=998)
    write(made, "n1", "ok")
    text = story(made, tmp_path)
    assert "Outage: no write was acknowledged for 45.0 s, despite 45 requests (timeout 45)." in text
    assert "Recovery: writes resumed after 45.0 s." in text
    assert "Cause:" not in text


@pytest.mark.parametrize(("code", "is_outage"), [("never-fits", False), ("bad-job", False), ("overloaded", True)])
def test_rejection_of_an_unacceptable_job_is_not_an_outage(tmp_path: Path, code: str, is_outage: bool) -> None:
    made = started_cluster()
    write(made, "n1", "ok")
    write(made, "n1", "fail", code=code)
    made.ms += 600
    write(made, "n1", "fail", code=code)
    write(made, "n1", "ok")
    assert ("Outage:" in story(made, tmp_path)) == is_outage


def test_outage_that_lasts_to_the_end_has_no_recovery(tmp_path: Path) -> None:
    made = started_cluster()
    write(made, "n1", "ok")
    write(made, "n1", "info", took_ms=3000)
    text = story(made, tmp_path)
    assert "no write was acknowledged for at least 3.0 s" in text
    assert "The trace does not show a recovery" in text
    assert headlines(made.trace(tmp_path))[2].text.endswith("when the last one was sent.")
    assert "No writes were sent" in headlines(made.trace(tmp_path), since_s=made.ms / 1000 + 1)[2].text


def test_failures_of_one_replica_are_an_outage_of_its_side_only(tmp_path: Path) -> None:
    made = started_cluster()
    for _ in range(3):
        write(made, "n1", "ok")
        write(made, "n2", "info", took_ms=500)
    trace = made.trace(tmp_path)
    assert outages(trace) == []
    assert {side: len(found) for side, found in outages_by_side(trace).items()} == {"n1": 0, "n2": 1}


def test_every_fault_on_nodes_has_its_own_sentence(tmp_path: Path) -> None:
    made = started_cluster()
    for spec in FAULTS.values():
        if spec.group not in ("network", "leaders"):  # the latter are told by their parts
            made.fault(spec.name, spec.name)
    texts = [fault.text for fault in described_faults(made.trace(tmp_path))]
    assert [text for text in texts if "The fault" in text] == []


@pytest.mark.parametrize(
    ("kind", "fields", "ending"),
    [
        ("clock-drift", {"node_effect": {"clock_drift_ppm": 250_000}}, "began to run 25% fast"),
        ("new", on_links("n1~n2", bytes_per_s=250_000), "to n2 was limited to 250 kB per second"),
        ("new", on_links("n1~n2", latency_ms=5, loss=0.1), "by 5 ms one way and lost 10% of its packets"),
        ("new", on_links("n1~n2", hold=True), "was held back"),
        ("new", on_links("n1~n2", reset=True), "was blocked by resetting every connection"),
        ("new", on_links("n1~n2", reset=True) | {"period_ms": 500}, "had its connections reset repeatedly"),
    ],
)
def test_fault_is_described_by_its_effect(tmp_path: Path, kind: str, fields: dict, ending: str) -> None:
    made = started_cluster()
    made.fault("f", kind, **fields)
    assert described_faults(made.trace(tmp_path))[0].text.endswith(ending)


@pytest.mark.parametrize(("phase", "took_ms", "count"), [("ok", 300, 0), ("ok", 700, 1), ("info", 300, 1)])
def test_briefly_slow_write_is_not_an_outage(tmp_path: Path, phase: str, took_ms: int, count: int) -> None:
    made = started_cluster()
    write(made, "n1", phase, took_ms=took_ms)
    write(made, "n1", "ok")
    assert len(outages(made.trace(tmp_path))) == count


@pytest.mark.parametrize(("replica", "count"), [("n1", 0), ("n2", 0), ("n3", 1)])
def test_cut_elsewhere_does_not_turn_a_slow_write_into_an_outage(tmp_path: Path, replica: str, count: int) -> None:
    made = started_cluster()
    made.fault("f", "partition", **on_links("n1=n3"))
    write(made, replica, "ok", took_ms=300)
    assert len(outages(made.trace(tmp_path))) == count


def test_step_down_during_the_shutdown_of_the_cluster_is_no_leader_change(tmp_path: Path) -> None:
    made = started_cluster()
    made.emit(
        "n1",
        "role",
        role="follower",
        term=1,
        leader=None,
        why="no majority answered (check-quorum)",
        cause=RoleCause.CHECK_QUORUM,
    )
    assert headlines(made.trace(tmp_path))[1].text == "n1 led throughout (term 1)."
    made.emit("n2", "note", text="still running")
    assert headlines(made.trace(tmp_path))[1].text == "n1 (term 1), then no leader. Cause: unknown."


def test_headline_says_how_many_leader_changes_have_a_known_cause(tmp_path: Path) -> None:
    made = started_cluster()
    made.fault("f", "partition", **on_links(BOTH_WAYS))
    made.ms += 400
    made.emit(
        "n1",
        "role",
        role="follower",
        term=1,
        leader=None,
        why="no majority answered (check-quorum)",
        cause=RoleCause.CHECK_QUORUM,
    )
    made.elect("n2", ALL)
    made.emit("client", "heal", id="f")
    made.ms += 3000
    made.elect("n3", ALL)
    text = headlines(made.trace(tmp_path))[1].text
    assert "n3 (term 3). Cause, known for 1 of 2 changes: the leader n1 lost its majority" in text

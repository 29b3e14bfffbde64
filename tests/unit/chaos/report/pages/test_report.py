from __future__ import annotations

import html
import re
from typing import Any

import pytest

from chaos.checkers import Finding
from chaos.checkers.base import Verdict
from chaos.report.pages.moves import moved_allocations
from chaos.report.pages.plot import Axis
from chaos.report.pages.report import Report, violations
from chaos.scenario.results import RunResult
from chaos.trace.clients.outages import outages_by_side
from chaos.verdict.claims import Claim
from cluster.trace_codes import NoteCode
from testbed.traces.faults import KILLED
from testbed.traces.view_runs import START_MS, SyntheticRun, partitioned_run


def _result(verdict: str = "pass", **fields: Any) -> RunResult:
    empty: dict[str, Any] = {"reasons": (), "invariants": (), "sometimes": {}, "metrics": {}, "trace": ""}
    return RunResult(scenario="demo", verdict=verdict, **(empty | fields))


def _text(made: SyntheticRun, result: RunResult | None = None) -> str:
    """Return the visible text."""
    page = Report(made.line(), result, result.invariants if result else ()).html("demo")
    return " ".join(html.unescape(re.sub(r"<title>.*?</title>|<[^>]*>", " ", page)).split())


def test_failed_run_shows_its_reasons_lesson_and_exceeded_budget():
    metrics = {"unavailable_ms": 5476, "acked": 9, "availability_pct": 99}
    budget = {"unavailable_ms": 3000, "acked": 9, "gap_ms": 1, "availability_pct": 90}
    claim = Claim("budget", "liveness", "violated", "too slow")
    result = _result("fail", claims=(claim,), metrics=metrics, budget=budget, lesson="Delay hurts.")
    text = _text(partitioned_run(), result)
    assert text.startswith("FAIL demo")
    for expected in (
        "Violated budget: too slow Summary",
        "Lesson Delay hurts.",
        "5,476 ms 3,000 ms missed",
        "gap_ms not measured",
    ):
        assert expected in text
    assert text.count("missed") == 1


def test_passed_run_shows_its_claims_and_the_side_with_the_longest_outage():
    metrics = {"unavailable_ms": 300, "unavailable_ms.east": 5000, "unavailable_ms.west": 300}
    text = _text(
        partitioned_run(),
        _result(
            metrics=metrics,
            claims=(Claim("no-crash", "safety", "violated", "db.0 exited", ("log: panic",), waived=True),),
        ),
    )
    assert "Longest full outage 300 ms via east: 5,000 ms" in text
    assert "waived (violated) no-crash db.0 exited log: panic" in text


def test_cause_leads_and_the_claims_that_held_are_folded():
    claims = (
        Claim("link-cut", "validity", "held", "the run reached this", warnings=("too short",)),
        Claim("converged", "liveness", "undecided", "no final reads"),
        Claim("no-crash", "safety", "violated", "db.0 exited", ("log: panic",)),
    )
    page = Report(partitioned_run().line(), _result("fail", claims=claims), ()).html("demo")
    unfolded = re.sub(r"(?s)</summary>.*?</details>", "", page)
    order = ("Violated no-crash", "log: panic", "Faults", "too short", "undecided: converged", "1 other claim held")
    positions = [unfolded.index(text) for text in (*order, "Leadership and availability", "Latency</h3>")]
    assert positions == sorted(positions)
    assert "the run reached this" in page
    assert "the run reached this" not in unfolded


def test_run_that_never_started_teaches_no_lesson():
    assert "Delay hurts" not in _text(partitioned_run(), _result("unknown", run="other", lesson="Delay hurts."))


def test_partition_is_reported_per_side():
    text = _text(partitioned_run())
    assert "Leader: n1 at the start, n2 at the end. Cannot reach a majority: n1." in text
    assert "overall 408 ms via n1 1.9 s via n2 408 ms" in text
    assert "1.0 s to 3.0 s partition n1 | n2 n3 15 of 40 · 8 ms 0 of 20 15 of 20 · 8 ms" in text
    assert "outage 408 ms" in text


def test_run_without_faults_shows_no_outage_network_or_timeout():
    made = SyntheticRun().replicas(3)
    made.at(0, "n1", "store", election_ms=150)
    for ms in range(0, 1000, 50):
        made.write(ms, 3, "n1")
    text = _text(made, _result())
    assert "Throughput" in text
    assert not re.search(r"outage \d|Network|Election timeout|violation|Why", text)


def test_throughput_is_plotted_until_the_last_write():
    made = SyntheticRun().replicas(3)
    for ms in range(0, 19_900, 160):
        made.write(ms, 3, "n1")
    report = Report(made.line(), None, ())
    points = report._throughput().series[0].points
    assert points[-1][0] > 19.8
    assert all(5 < rate < 7 for _, rate in points)


def test_election_timeout_is_plotted_when_it_changes():
    made = partitioned_run()
    made.at(0, "n1", "store", election_ms=150)
    made.at(1300, "n1", "note", waits="election", timeout_ms=1200)
    assert "It ranged from 150 ms to 1.2 s." in _text(made)


def test_plots_cover_only_this_run_of_a_long_lived_cluster():
    made = partitioned_run()
    made.at(60_200, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="r")
    made.write(61_000, 3, "n1")
    made.at(65_000, "client", "note", code=NoteCode.LOAD_STOPPED, text="", run="r")
    made.at(90_000, "client", "note", text="later")
    report = Report(made.line(), _result(run="r"), ())
    assert report.until_s == 4.8
    assert "Cannot reach a majority" not in report.html("")


def test_figures_leave_out_earlier_loads_retries_and_idle_time():
    made = (
        SyntheticRun()
        .replicas(3)
        .fault(1000, 2000, "kill", target="n1", **KILLED)
        .fault(62_000, 63_000, "partition", "n2=n3")
    )
    made.at(0, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="old")
    made.write(900, 2, "n1", id="old.1")
    made.write(990, 300, "n1", "info", id="old.2")
    made.at(2500, "n1", "role", role="leader", term=2)
    made.at(60_000, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="r")
    made.write(60_100, 400, "n1", id="r.slow")
    for number in range(9):
        made.write(62_100 + number, 50, "n2", "info", id=f"r.{number}")
        made.write(65_100 + number, 3, "n1", id=f"r.{number}")
        made.write(66_000 + number, 3, "n1", id=f"r-{number}.stop")
    made.at(65_000, "client", "note", code=NoteCode.LOAD_STOPPED, text="", run="r")
    text = _text(made, _result(run="r", started_s=START_MS / 1000 + 60))
    assert "14:14:20 UTC" in text, "the time of the run, not of the cluster"
    assert "took 400 ms (p99 400 ms) without faults and 3.0 s (p99 3.0 s) during faults" in text
    assert "No outage of the whole cluster. Latency" in text
    assert [outage.duration_ms for outage in outages_by_side(made.trace())["n1"]] == [300]


def test_violations_are_ordered_by_the_event_that_completed_the_first_of_each():
    made = SyntheticRun()
    a, b, c, d = (made.at(ms, "n1", "note") for ms in range(4))
    late, early = Verdict("late"), Verdict("early")
    late.violated("x", c, a)
    early.violated("x", b)
    early.violated("x", d)
    findings = [Finding("no evidence", False, 1), late.finding(""), Finding("held", True, 1), early.finding("")]
    found = [(finding.name, event) for finding, event in violations(made.line(), findings)]
    assert found == [("early", b), ("late", c), ("no evidence", None)]


def test_unknown_verdict_and_further_violations_are_explained():
    undecided = Claim("exercised", "validity", "undecided", "kill never began")
    assert "Inconclusive: kill never began" in _text(partitioned_run(), _result("unknown", claims=(undecided,)))
    claims = [Claim(name, "safety", "violated", f"{name} broke") for name in ("first", "second")]
    assert "Also violated: second broke" in _text(partitioned_run(), _result("fail", claims=claims))


def test_lost_node_is_the_picture_if_writes_went_on():
    made = SyntheticRun().replicas(1)
    for ms in range(0, 9000, 100):
        made.write(ms, 3, "n1")
    made.at(100, "a1", "run", do="start", allocation="default/web.0", epoch=1)
    made.at(3000, "n1", "node", do="lost", node="a1", index=5)
    made.at(4000, "a2", "run", do="start", allocation="default/web.0", epoch=2)
    made.at(6000, "a1", "run", do="exit", allocation="default/web.0", epoch=1)
    text = _text(made)
    assert "node a1 declared lost on a1 default/web.0 runs on a2 default/web.0 runs ↳ both ran twice for 2.0 s" in text
    assert text.index("Lost nodes") < text.index("Each dot is one request")
    assert "Lost nodes" not in _text(partitioned_run())


@pytest.mark.parametrize(("policy", "is_red"), [("replace", False), ("stop", True)])
def test_double_run_is_red_only_if_the_job_does_not_allow_it(policy: str, is_red: bool):
    made = SyntheticRun().replicas(1)
    made.at(100, "a1", "run", do="start", allocation="default/web.0", epoch=1, on_disconnect=policy)
    made.at(3000, "n1", "node", do="lost", node="a1", index=5)
    made.at(4000, "a2", "run", do="start", allocation="default/web.0", epoch=6, on_disconnect=policy)
    made.at(6000, "a1", "run", do="exit", allocation="default/web.0", epoch=1)
    made.at(7000, "a2", "run", do="exit", allocation="default/web.0", epoch=6)
    figure = moved_allocations(made.line(), Axis("time", high=8), (), lambda us: us / 1e6)
    assert ("bar bad" in figure) == is_red
    assert ("ran twice for 2.0 s (allowed)" in figure) != is_red


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([], "3 replicas · 3 agents ·"),
        ([(100, "lost")], "3 replicas · 3 agents ·"),
        ([(100, "removed")], "2 replicas · 2 agents ·"),
        ([(100, "removed"), (200, "register")], "3 replicas · 3 agents ·"),
        ([(2000, "removed")], "2 replicas (and 1 removed) · 2 agents (and 1 removed) ·"),
    ],
)
def test_report_does_not_count_removed_agents_and_replicas_as_part_of_the_cluster(changes, expected):
    made = SyntheticRun().replicas(3)
    for node in ("a1", "a2", "a3"):
        made.at(0, node, "meta", process="agent")
        made.at(0, "n1", "node", do="register", node=node, index=1)
    made.at(0, "n1", "note", voters=dict.fromkeys(("n1", "n2", "n3"), "s"), index=1)
    for index, (ms, change) in enumerate(changes, start=2):
        made.at(ms, "n1", "node", do=change, node="a3", index=index)
        voters = ("n1", "n2") if change == "removed" else ("n1", "n2", "n3")
        made.at(ms, "n1", "note", voters=dict.fromkeys(voters, "s"), index=index)
    made.at(1000, "client", "note", code=NoteCode.LOAD_STARTED, run="r")
    made.at(3000, "n2", "node", inc="9", do="register", node="a3", index=1)  # a restarted replica applies it again
    assert expected in _text(made, _result(run="r"))

"""The story comes from the same facts as the metrics and the verdict."""

from __future__ import annotations

import pytest

from chaos.checkers.agent_processes import at_most_one_process
from chaos.report.story.headlines import headlines
from chaos.report.story.provisional import provisional_summary
from chaos.report.story.summary import explain_trace
from chaos.report.story.workloads import workload_summary
from chaos.scenario.metrics import metrics
from chaos.verdict.stalls import PERIODS_MAX, StallMeter, describe_stall
from cluster.trace_codes import NoteCode
from scheduler.model.provisional import PROVISIONAL_BASE
from testbed.traces.view_runs import SyntheticRun


def loaded() -> SyntheticRun:
    made = SyntheticRun().replicas(3)
    made.at(0, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="r")
    made.write(100, 5, "n1", id="r.n1.0")
    return made


def story(made: SyntheticRun) -> str:
    return "\n".join(sentence.text for sentence in explain_trace(made.trace(), "r"))


def test_response_that_never_reached_its_client_is_no_acknowledgement() -> None:
    made = loaded()
    made.write(200, 50, "n1", "info", id="r.n1.1")
    made.at(300, "client", "op", ph="invoke", id="r.n1.2", op="submit", client="client-n1")
    for phase in ("invoke", "ok"):
        made.at(400, "n1", "op", ph=phase, id="r.n1.1", op="submit", client="api-n1")
    assert metrics(made.trace(), "r")["acked"] == 1
    assert "3 writes were sent: 1 acknowledged, 0 rejected, 2 with an unknown outcome." in story(made)


def test_provisional_edit_whose_response_was_lost_is_not_counted_as_acknowledged() -> None:
    made = loaded()
    made.write(200, 50, "n1", "info", id="r.n1.1")
    for request in ("r.n1.1", "untraced"):
        made.at(210, "n1", "provisional", do="edit", request_id=request)
    assert provisional_summary(made.trace(), since_s=0) == "1 write was acknowledged only provisionally."


def test_recovery_that_no_write_observed_is_told_as_a_range() -> None:
    made = loaded()
    made.write(1000, 3000, "n1", "info", id="r.n1.1")
    made.write(21_000, 5, "n1", id="r.n1.2")
    assert "Recovery: writes resumed after 3.0 s to 20.0 s." in story(made)


def test_neither_an_evicted_second_copy_nor_a_later_restart_is_a_replacement() -> None:
    made = loaded()
    for node, epoch, since_ms, until_ms in (("a1", 5, 200, 4000), ("a2", 6, 1000, 2000), ("a1", 7, 5000, 6000)):
        made.at(since_ms, node, "run", do="start", allocation="default/load0-r.0", epoch=epoch)
        made.at(until_ms, node, "run", do="exit", allocation="default/load0-r.0", epoch=epoch)
    assert "kept running on a1, but got a second copy on a2" in story(made)
    assert " moved " not in story(made)
    measured = metrics(made.trace(), "r")
    assert (measured["replaced"], measured["double_run_ms"]) == (0, 1000)


@pytest.mark.parametrize("stalled_from_s", [1, 7])
def test_outage_is_told_with_the_stall_that_the_verdict_measured(stalled_from_s: int) -> None:
    meter = StallMeter()
    for at_s, stall_s in ((0, 0), (stalled_from_s, 0), (stalled_from_s + 2, 1.5), (10, 0)):
        meter.record(500 + at_s, stall_s)
    period_ms, stalled_ms = meter.series(500, 510)
    made = loaded()
    made.write(1000, 2000, "n1", id="r.n1.1")
    made.at(
        10_000, "client", "note", code=NoteCode.STALLS_MEASURED, run="r", period_ms=period_ms, stalled_ms=stalled_ms
    )
    availability = {line.label: line.text for line in headlines(made.trace(), run="r")}["Availability"]
    is_during_outage = stalled_from_s == 1
    assert ("cause is unknown" in availability) != is_during_outage
    for text in (availability, story(made)):
        assert (describe_stall(1.5, 2) in text) == is_during_outage


def test_record_of_stalls_is_bounded() -> None:
    assert len(StallMeter().series(0, 86_400)[1]) <= PERIODS_MAX


def double_runs(*, is_provisional: bool) -> SyntheticRun:
    """r-0.0 runs twice for 1 s because a1 is lost. r-0.1 runs twice for 4 s, although its node a3 is never lost."""
    made = loaded()
    made.at(900, "n1", "node", do="lost", node="a1", index=6)
    for ordinal, node, epoch, since_ms, until_ms in (
        (0, "a1", 5, 200, 2000),
        (0, "a2", 7, 1000, 9000),
        (1, "a3", 5, 200, 9000),
        (1, "a2", PROVISIONAL_BASE + 1 if is_provisional else 7, 1000, 5000),
    ):
        attempt = {"allocation": f"default/load0-r.{ordinal}", "epoch": epoch}
        made.at(since_ms, node, "run", do="start", on_disconnect="replace", **attempt)
        made.at(until_ms, node, "run", do="exit", **attempt)
    return made


@pytest.mark.parametrize(("is_provisional", "policy"), [(True, ", which consistency: available allows"), (False, "")])
def test_headline_tells_the_double_runs_that_the_metric_and_the_checker_see(is_provisional: bool, policy: str) -> None:
    trace = double_runs(is_provisional=is_provisional).trace()
    assert metrics(trace, "r")["double_run_ms"] == 5000
    assert at_most_one_process(trace).ok == is_provisional
    assert workload_summary(trace, since_s=0).endswith(
        "1 allocation moved, and ran twice for up to 1.0 s, which on_disconnect: replace allows. "
        f"Apart from that, 1 allocation ran twice for up to 4.0 s{policy}."
    )
    assert "twice" not in workload_summary(trace, since_s=trace.events[-1].t), "they belong to an earlier run"


def test_headline_tells_a_double_run_if_no_node_was_lost() -> None:
    made = double_runs(is_provisional=True)
    made.events = [event for event in made.events if event.k != "node"]
    summary = workload_summary(made.trace(), since_s=0)
    assert summary.endswith("No node was declared lost. 2 allocations ran twice for up to 4.0 s.")

"""The story comes from the same facts as the metrics and the verdict."""

from __future__ import annotations

import pytest

from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.scenario.metrics import metrics
from chaos.verdict.stalls import PERIODS_MAX, StallMeter, describe_stall
from cluster.trace_codes import NoteCode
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

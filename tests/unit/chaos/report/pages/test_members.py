"""The data of the timeline of a system under test."""

from __future__ import annotations

from collections import Counter
from itertools import accumulate

import pytest

from chaos.history.client_operations import client_operations
from chaos.history.jepsen import Op, Verdict
from chaos.report.pages.members import MemberTimeline, cited_operations
from chaos.report.pages.page import render, write_report
from chaos.report.pages.page_data import PageData, system_data
from chaos.report.pages.timeline import timeline_of
from chaos.report.story.summary import explain_trace
from chaos.trace.packets.reader import traffic_of
from testbed.traces.system_runs import LOST_MS, busy_traffic, lossy_run, packet, unix_us
from testbed.traces.view_runs import SyntheticRun


def data_of(packets=(), events_max: int = 10_000) -> PageData:
    trace, result = lossy_run(packets)
    timeline = MemberTimeline(timeline_of(trace), "r", result.history, (), events_max)
    return system_data(timeline, trace.derive(traffic_of), explain_trace(trace, "r"), result.claims, "r")


@pytest.mark.parametrize("events_max", [5, 10_000])
def test_every_affected_operation_is_marked_whatever_the_limit(events_max):
    data = data_of(events_max=events_max)
    bars = data.operations
    marked = [
        bars.words[label] for what, label in zip(bars.what, bars.label, strict=True) if bars.words[what] == "affected"
    ]
    assert marked == [f"add {ms}" for ms in LOST_MS]
    assert bool(data.system.caveats) == (events_max == 5)


def test_cited_operation_is_found_in_the_warm_up_too():
    made = SyntheticRun()
    for ms, time_ns in ((100, None), (400, None), (700, None), (1500, 500_000_000)):
        for phase in ("invoke", "ok"):
            made.at(ms, "client", "operation", run="r", process=0, type=phase, f="read", time=time_ns)
    operations = client_operations(made.trace())["r"]
    verdict = Verdict(False, "set", "", (Op(0, "invoke", "read", time=-600_000_000),))
    assert cited_operations(operations, verdict) == [operations[1]]


@pytest.mark.parametrize("value", [None, "faults", 1e308, 10**400, [[]]], ids=lambda value: type(value).__name__)
def test_malformed_fields_of_a_system_still_give_a_page(value):
    trace, result = lossy_run([packet(1)])
    for number, event in enumerate(trace.kind("member", "operation", "output")):
        event.raw[list(event.raw)[number % len(event.raw)]] = value
    assert render(trace, result, title="")


@pytest.mark.parametrize(("attempt", "states"), [(2, ["running", "exited", "running"]), (1, ["running"])])
def test_exit_between_two_polls_ends_the_state_of_its_own_attempt(attempt, states):
    made = SyntheticRun()
    made.at(0, "client", "member", run="r", allocation="r/db.0", attempt=2, state="running")
    for ms, do in ((100, "exit"), (200, "start")):
        made.at(ms, "a1", "run", do=do, allocation="r/db.0", attempt=attempt)
    assert [bar.what for bar in MemberTimeline(made.line(), "r", None, (), 10).states()] == states


def test_faults_are_drawn_on_the_lanes_of_their_members():
    data = data_of()
    assert [name for name, _ in data.lanes] == ["faults", "db.0", "db.1", "db.2"]
    assert [band.sides for band in data.bands] == [((1,), (2, 3)), ()]
    assert (data.absences.lane, data.absences.length) == ([3], [1_000_000])


@pytest.mark.parametrize(("limit", "value"), [("PACKETS_MAX", 1000), ("TEXT_CHARACTERS_MAX", 10_000)])
def test_all_packets_are_counted_and_those_near_faults_roles_and_violations_are_kept(monkeypatch, limit, value):
    monkeypatch.setattr(f"chaos.report.pages.packets.{limit}", value)
    packets = busy_traffic(10_000, 10)
    data = data_of(packets)
    table = data.system.traffic
    counts = {
        (data.lanes[link.source][0], data.lanes[link.target][0], link.outcome): sum(link.counts) for link in table.links
    }
    assert counts == Counter((sent.source, sent.target, sent.fate) for sent in packets)
    kept = set(accumulate(table.sent))
    assert 900 < len(kept) <= 1000
    for sent in packets:
        run_us = sent.sent_us - unix_us(0)
        is_kept = data.zero + run_us in kept
        assert is_kept != any(start <= data.zero + run_us <= end for start, end in table.counted)
        assert is_kept or all(abs(run_us - 1000 * ms) > 10_000 for ms in (2000, 2100, 3000, 5000, 6000))


def test_link_with_only_refusals_does_not_look_healthy():
    assert [link.outcome for link in data_of([packet(1, kind="refuse")]).system.traffic.links] == ["reset"]


def test_time_before_the_capture_is_a_gap_too():
    assert [gap[1:] for gap in data_of().system.traffic.gaps if gap[0] == 2] == [
        (9_000_000, 9_500_000, "the buffer was full"),
        (0, 1_000_000, "the capture had not started"),
    ]


def test_only_its_owner_can_read_a_report_with_payloads(tmp_path):
    report = tmp_path / "report.html"
    report.touch(0o644)
    write_report(*lossy_run([packet(1, text="AUTH secret")]), report)
    assert report.stat().st_mode & 0o077 == 0

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.report.pages.columns import column
from chaos.report.pages.page_data import page_data
from chaos.report.pages.report import Report
from chaos.report.pages.timeline import (
    DELIVERED,
    DROPPED,
    UNSEEN,
    Bar,
    absences,
    lanes_of,
    message_class,
    messages_of,
    operations,
    roles,
    time_axis,
    timeline_of,
    workloads,
)
from chaos.report.story.summary import explain_trace
from chaos.trace.events import Event, Trace
from scheduler.model.provisional import PROVISIONAL_BASE
from testbed.traces.faults import KILLED, PAUSED, on_links
from testbed.traces.view_runs import SyntheticRun
from tests.support.budget import examples
from tests.support.traces.builder import good_run


@pytest.fixture
def run(tmp_path: Path) -> Trace:
    return good_run().trace(tmp_path / "trace")


def _decoded(raw: dict[str, Any]) -> list[Any]:
    """Decode a column as the page's script does."""
    if "d" in raw:
        found, total = [], 0
        for value in raw["d"]:
            total += value
            found.append(total)
        return found
    return [raw["v"][choice] for choice in raw["c"]] if "v" in raw else raw["r"]


def _words(bars: list[Bar]) -> list[tuple[str, str]]:
    return [(bar.what, bar.label) for bar in bars]


def test_lanes_are_replicas_then_agents_then_callers_then_proxies_in_natural_order():
    made = SyntheticRun()
    for node in ("n10", "n2"):
        made.at(1, node, "role", role="follower", term=1)
    made.at(1, "a1", "run", do="start", allocation="default/x.0", epoch=1)
    made.at(1, "client", "op", ph="invoke", id="r")
    made.at(1, "proxy", "fault", id="f", kind="timeout", target="n2~n10", stream="upstream")
    made.at(1, "zz", "note", text="hello")
    assert [lane.name for lane in lanes_of(made.trace())] == ["n2", "n10", "a1", "client", "proxy", "zz"]


def test_client_that_also_injects_faults_keeps_a_client_lane():
    """In a simulated scenario, one process both sends requests and injects faults."""
    made = SyntheticRun()
    made.at(1, "client", "op", ph="invoke", id="r", op="submit", key="default/x")
    made.at(2, "client", "fault", id="f", kind="cut", target="n1", **on_links("n1~n2"))
    made.at(3, "client", "op", ph="ok", id="r", op="submit", key="default/x")
    line = made.line()
    assert [lane.kind for lane in line.lanes] == ["client"]
    assert _words(operations(line)) == [("acked", "submit default/x")]


def test_replica_that_serves_writes_is_not_a_client():
    made = SyntheticRun()
    made.at(1, "n1", "role", role="leader", term=1)
    made.at(2, "n1", "op", ph="ok", id="r")
    assert [lane.kind for lane in lanes_of(made.trace())] == ["replica"]


def test_the_axis_never_shows_a_receipt_before_its_sending_though_the_clocks_differ():
    send = Event(5000 << 16, "n1", "1", 1, 5.0, "send", {"m": "1"})
    receipt = Event((5000 << 16) + 1, "n2", "1", 1, 3.2, "recv", {"m": "1"})  # its wall clock is slow
    assert time_axis(Trace([send, receipt])) == [0, 0]


def test_the_axis_takes_microseconds_from_the_wall_clock_where_it_agrees():
    first = Event(5000 << 16, "n1", "1", 1, 5.0001, "note", {})
    second = Event(5001 << 16, "n1", "1", 2, 5.001250, "note", {})
    assert time_axis(Trace([first, second])) == [100, 1250]


def test_axis_is_monotonic_within_an_incarnation():
    events = [Event((5000 << 16) + i, "n1", "1", i, 5.0 + us / 1e6, "note", {}) for i, us in enumerate((700, 200, 800))]
    assert time_axis(Trace(events)) == [700, 700, 800]


def test_sends_are_paired_with_receives_or_marked_lost():
    made = SyntheticRun()
    made.at(1, "n1", "send", m="1", to="n2", type="append")
    made.at(2, "n2", "recv", m="1", fr="n1", type="append")
    made.at(3, "n1", "send", m="2", to="n2", type="vote-request")
    made.at(4, "n1", "drop", to="n2", type="append", why="down")
    trace = made.trace()
    found = messages_of(trace, lanes_of(trace))
    assert [(m.type, m.state) for m in found] == [("append", DELIVERED), ("vote-request", UNSEEN), ("append", DROPPED)]
    assert trace.events[found[0].received].k == "recv"
    assert all(message.to == 1 for message in found)


def test_a_message_received_twice_is_two_arrows():
    made = SyntheticRun()
    made.at(1, "n1", "send", m="1", to="n2", type="append")
    made.at(2, "n2", "recv", m="1", fr="n1", type="append")
    made.at(3, "n2", "recv", m="1", fr="n1", type="append")
    trace = made.trace()
    assert [message.received for message in messages_of(trace, lanes_of(trace))] == [1, 2]


def test_address_is_resolved_to_the_node_that_received_the_message():
    made = SyntheticRun()
    made.at(1, "a1", "send", m="1", to="127.0.0.1:9", type="AgentHello")
    made.at(2, "n1", "recv", m="1", fr="a1", type="AgentHello")
    made.at(3, "a1", "send", m="2", to="127.0.0.1:9", type="Heartbeat")
    made.at(4, "a1", "send", m="3", to="127.0.0.1:8", type="Heartbeat")
    trace = made.trace()
    lanes = lanes_of(trace)
    known = [lane.name for lane in lanes].index("n1")
    assert [message.to for message in messages_of(trace, lanes)] == [known, known, -1]


@pytest.mark.parametrize(
    ("type_", "expected"),
    [("pre-vote-request", "election"), ("append-reply", "replication"), ("Heartbeat", "session"), ("answer", "call"),
     ("snapshot-chunk", "snapshot"), ("JoinRequest", "membership"), ("bootstrap", "membership"),
     ("brand-new", "other")],
)  # fmt: skip
def test_message_types_fall_into_classes(type_, expected):
    assert message_class(type_) == expected


def test_roles_follow_each_other_and_a_term_seen_in_a_vote_does_not_end_a_role():
    made = SyntheticRun()
    made.at(0, "n1", "meta")
    made.at(10, "n1", "role", role="follower", term=1)
    made.at(20, "n1", "vote", term=2, candidate="n2")
    made.at(30, "n1", "append", term=2, first=1, index=1)
    made.at(40, "n1", "role", role="leader", term=3)
    made.at(90, "n1", "note", text="end")
    found = roles(made.line())
    assert [(bar.what, bar.number, bar.start // 1000, bar.end // 1000) for bar in found] == [
        ("starting", 0, 0, 10), ("follower", 1, 10, 30), ("follower", 2, 30, 40), ("leader", 3, 40, 90)
    ]  # fmt: skip


def test_killed_replica_leads_until_the_kill_and_is_down_until_it_restarts():
    made = SyntheticRun()
    made.at(0, "n1", "role", role="leader", term=1)
    made.at(50, "client", "fault", id="k", kind="kill", target="n1", **KILLED)
    made.at(60, "client", "heal", id="k", kind="kill", target="n1")
    made.at(70, "n1", "meta", inc="2")
    made.at(90, "n1", "role", inc="2", role="follower", term=1)
    line = made.line()
    assert [(bar.what, bar.end // 1000) for bar in roles(line)][:1] == [("leader", 50)]
    away = {bar.what: (bar.start // 1000, bar.end // 1000) for bar in absences(line)}
    assert away == {"kill": (50, 70), "away": (0, 70)}


def test_a_pause_of_an_agents_process_greys_its_node():
    made = SyntheticRun()
    made.at(0, "a1", "run", do="start", allocation="default/x.0", epoch=1)
    made.at(5, "client", "fault", id="p", kind="pause", target="a1.sandboxer", **PAUSED)
    made.at(9, "client", "note", text="end")
    line = made.line()
    assert [(bar.what, line.lanes[bar.lane].name, bar.end // 1000) for bar in absences(line)] == [("pause", "a1", 9)]


def test_workload_bars_show_the_exit_and_overlaps_use_separate_rows():
    made = SyntheticRun()
    code = {"code": 0, "signal": None, "reason": "exited", "status_known": True}
    for number, exit_ in enumerate([code, code | {"code": 1}, code | {"status_known": False}, None]):
        made.at(number, "a1", "run", do="start", allocation=f"default/x.{number}", epoch=number, attempt=1)
        if exit_ is not None:
            made.at(50 + number, "a1", "run", do="exit", allocation=f"default/x.{number}", epoch=number, exit=exit_)
    made.at(60, "a1", "run", do="start", allocation="default/y.0", epoch=9, attempt=1)
    made.at(61, "a1", "run", do="oom", allocation="default/y.0", epoch=9)
    made.at(62, "a1", "run", do="exit", allocation="default/y.0", epoch=9, exit=code | {"reason": "oom"})
    found = workloads(made.line())
    assert [(bar.what, bar.row) for bar in found] == [("ok", 0), ("failed", 1), ("lost", 2), ("running", 3), ("oom", 0)]
    assert found[3].end == 62_000


def test_only_client_operations_get_bars_with_their_outcome():
    made = SyntheticRun()
    made.at(0, "n1", "role", role="leader", term=1)
    for id_, phase in (("a", "ok"), ("b", "fail"), ("c", "info"), ("d", "")):
        made.at(1, "client", "op", ph="invoke", id=id_, op="submit", key="default/x")
        made.at(1, "n1", "op", ph="invoke", id=id_, op="submit", key="default/x")
        if phase:
            made.at(2, "client", "op", ph=phase, id=id_, op="submit", key="default/x")
    found = operations(made.line())
    assert sorted(bar.what for bar in found) == ["acked", "refused", "unknown", "unknown"]


def test_unanswered_operation_frees_its_row_when_its_client_exits():
    made = SyntheticRun()
    for inc, start in (("1", 0), ("2", 100)):
        made.at(start, "client", "op", inc, ph="invoke", id=inc, op="submit", key="default/x")
        made.at(start + 20, "client", "note", inc, text="interrupted")
    assert [(bar.start, bar.end, bar.row) for bar in operations(made.line())] == [(0, 20_000, 0), (100_000, 120_000, 0)]


def test_bar_of_a_workload_that_died_with_its_node_ends_when_the_node_was_last_seen():
    made = SyntheticRun()
    for node, alive_s in (("a1", 2), ("a2", 3), ("a3", 9)):
        made.at(0, node, "run", do="start", allocation=f"default/on-{node}.0", epoch=1)
        made.at(1000 * alive_s, node, "process", do="alive", name="sandboxer")
    made.at(8000, "a2", "run", inc="2", do="exit", allocation="default/on-a2.0", epoch=1, exit={}, found_dead=True)
    ends = sorted((bar.end // 1000, bar.what) for bar in workloads(made.line()))
    assert ends == [(2000, "lost"), (3000, "lost"), (9000, "running")]


def test_provisional_attempts_are_labelled_with_the_decision_of_their_merge():
    made = SyntheticRun()
    for number, decision in enumerate(("adopted", "evicted", "")):
        attempt = {"allocation": f"web.{number}", "epoch": PROVISIONAL_BASE + 1}
        made.at(number, "a1", "run", do="start", **attempt)
        if decision:
            made.at(100, "n1", "merge", do=decision, index=9, subject=attempt["allocation"], **attempt)
    assert [bar.label for bar in workloads(made.line())] == [
        "web.0 (provisional, then adopted)",
        "web.1 (provisional, then evicted)",
        "web.2 (provisional)",
    ]


@pytest.mark.parametrize(("whole_ms", "is_slow"), [(1300, True), (1990, False)])
def test_fault_is_drawn_and_told_with_the_time_that_it_took_to_apply(whole_ms, is_slow):
    made = SyntheticRun().replicas(3)
    for target in ("n2", "n3"):
        fault = {"id": f"f1:{target}", "kind": "pause", "target": target}
        made.at(1000, "client", "fault", **fault, **PAUSED)
        made.at(3001, "client", "heal", **fault, whole_ms=whole_ms, healing_ms=1)
    drawn = [(round(band.start, -3), round(band.end, -3), band.label) for band in page_data(made.trace()).bands]
    assert drawn == [(1_000_000, 1_700_000, "pause took 700 ms to apply")] * is_slow
    assert any("It took 700 ms to apply." in sentence.text for sentence in explain_trace(made.trace())) == is_slow


def test_clients_that_share_a_process_get_a_lane_each():
    made = SyntheticRun()
    for ms, client in enumerate(("west", "east")):
        made.at(ms, "client", "op", ph="invoke", id="r", client=client)
    made.at(5, "client", "op", ph="ok", id="r", client="west")
    line = made.line()
    assert [(line.lanes[bar.lane].name, bar.what) for bar in operations(line)] == [
        ("west", "acked"),
        ("east", "unknown"),
    ]


_json = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 62), 1 << 62) | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)


def _as_page_reads(value: Any) -> Any:
    """Integers that are too large for a double become strings on the page."""
    if isinstance(value, dict):
        return {key: _as_page_reads(element) for key, element in value.items()}
    if isinstance(value, list):
        return [_as_page_reads(element) for element in value]
    exact = isinstance(value, bool) or not isinstance(value, int) or abs(value) < 1 << 53
    return value if exact else str(value)


@given(st.lists(_json, max_size=12))
@settings(max_examples=examples(150), deadline=None)
def test_column_encoding_round_trips(values):
    back = _decoded(msgspec.json.decode(msgspec.json.encode(column(values))))
    assert msgspec.json.encode(back) == msgspec.json.encode([_as_page_reads(value) for value in values])


def test_event_table_round_trips(run):
    table = msgspec.to_builtins(page_data(run).events)
    rows = [0] * len(table["shapes"])
    columns = [[_decoded(column) for column in shape] for shape in table["columns"]]
    numbers: dict[int, tuple[int, int]] = {}
    for at, event in enumerate(run.events):
        shape = table["shape"][at]
        fields = {name: columns[shape][c][rows[shape]] for c, name in enumerate(table["shapes"][shape])}
        rows[shape] += 1
        assert fields == event.raw
        i, lc = numbers.get(table["life"][at], (-1, 0))
        numbers[table["life"][at]] = i, lc = i + 1 + table["i"][at], lc + table["lc"][at]
        assert (i, lc, table["kinds"][table["kind"][at]]) == (event.i, event.lc, event.k)
        assert table["start"] * 1000 + sum(table["ms"][: at + 1]) * 1000 + table["t"][at] == round(event.t * 1e6)


def test_summary_sentences_link_to_their_events(run):
    data = page_data(run, explain_trace(run))
    assert data.story[0].x == 0
    timed = [sentence for sentence in data.story if sentence.timed]
    assert [sentence.x for sentence in timed] == sorted(sentence.x for sentence in timed)
    leader = next(sentence for sentence in timed if "became leader of term 2" in sentence.text)
    assert any(run.events[at].k == "role" for at in leader.refs)


def test_an_empty_trace_is_a_page_too():
    data = page_data(Trace([]))
    assert (data.lanes, data.end, data.summary.events) == ([], 0, 0)


_kinds = st.sampled_from(
    ["send", "recv", "drop", "role", "vote", "commit", "op", "place", "run", "fault", "heal", "meta"]
)
_names = st.sampled_from(
    ["m", "to", "fr", "type", "role", "term", "ph", "id", "do", "allocation", "epoch", "exit", "target", "args", "by"]
)
_values = _json | st.sampled_from(["n1", "n1~n2", "kill", "ok", "start", "exit"]) | st.just({"proxy": "n1~n2"})


@given(
    st.lists(
        st.tuples(
            st.integers(0, (1 << 63) - 1),
            st.sampled_from(["n1", "n2", "a1"]),
            st.integers(0, (1 << 63) - 1),
            st.floats(allow_nan=False, allow_infinity=False),
            _kinds,
            st.dictionaries(_names, _values, max_size=6),
        ),
        max_size=14,
    )
)
@settings(max_examples=examples(200), deadline=None)
def test_no_trace_that_can_be_read_breaks_the_page(events):
    trace = Trace([Event(hlc, n, "1", i, t, k, f, i) for hlc, n, i, t, k, f in events])
    assert msgspec.json.encode(page_data(trace))
    assert Report(timeline_of(trace), None, ()).html("")


def test_lost_node_is_shown_until_it_registers_again():
    made = SyntheticRun()
    made.at(0, "a1", "run", do="start", allocation="default/x.0", epoch=1)
    for replica in ("n1", "n2"):
        made.at(10, replica, "node", do="lost", index=5, node="a1", state="lost")
    made.at(20, "n1", "node", do="removed", index=8, node="a1", state="lost")
    made.at(30, "n1", "node", do="register", index=9, node="a1", state="ready")
    made.at(35, "n3", "node", do="lost", index=5, node="a1", state="lost")  # n3 catches up after a partition
    made.at(40, "n1", "note", text="end")
    assert [(bar.what, bar.start // 1000, bar.end // 1000) for bar in absences(made.line())] == [("lost", 10, 30)]


def test_fenced_and_stopped_workloads_are_distinguished():
    made = SyntheticRun()
    for name, do in (("x", "fenced"), ("y", "stop")):
        made.at(1, "a1", "run", do="start", allocation=f"default/{name}.0", epoch=1)
        made.at(2, "a1", "run", do=do, allocation=f"default/{name}.0", epoch=1)
        made.at(3, "a1", "run", do="exit", allocation=f"default/{name}.0", epoch=1, exit={"status_known": True})
    assert _words(workloads(made.line())) == [("fenced", "default/x.0"), ("stopped", "default/y.0")]

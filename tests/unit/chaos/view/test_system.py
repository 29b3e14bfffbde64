"""The report and the story of a run that tests other software."""

from __future__ import annotations

import pytest

from chaos.checkers import Finding
from chaos.explain.headlines import headlines
from chaos.explain.summary import explain_trace
from chaos.history.jepsen import Op, Verdict
from chaos.scenario.metrics import metrics
from chaos.scenario.results import RunResult
from chaos.trace.events import Event, Trace
from chaos.trace.operations import client_operations, client_outages
from chaos.trace.writes import LOAD_STOPPED
from chaos.view.network import matrix
from chaos.view.report import Report
from chaos.view.timeline import timeline_of
from tests.support.traces.view_runs import START_MS, Made

EVIL = "<img src=x>"


def system() -> Made:
    made = Made().replicas(1)
    for index in range(3):
        made.at(0, "n1", "node", do="register", node=f"a{index}")
        member(made, 10, index, roles=["leader"] if index == 0 else [])
    return made


def member(made: Made, ms: int, index: int, **fields) -> None:
    defaults = {"node": f"a{index}", "attempt": 1, "state": "running", "roles": []}
    made.at(ms, "client", "member", run="r", allocation=f"r/db.{index}", **(defaults | fields))


def fault(made: Made, kind: str, target: str, args: dict, healed: dict) -> None:
    made.at(1000, "client", "fault", id="r-f", kind=kind, target=target, args=args)
    made.at(3000, "client", "heal", id="r-f", kind=kind, target=target, args=healed)


def write(made: Made, ms: int, took_ms: int, index: int, outcome: str = "ok", f: str = "write") -> None:
    fields = {"run": "r", "process": ms, "f": f, "value": EVIL, "node": f"r/db.{index}", "time": ms}
    made.at(ms, "client", "operation", type="invoke", **fields)
    made.at(ms + took_ms, "client", "operation", type=outcome, error=EVIL, **fields)


def story(made: Made) -> str:
    return "\n".join(sentence.text for sentence in explain_trace(made.trace()))


def report(trace: Trace, **fields) -> str:
    return Report(timeline_of(trace), RunResult("demo", "fail", (), (), {}, {}, "", run="r", **fields), ()).html("demo")


def test_report_leads_with_the_history_and_escapes_everything():
    made = system()
    fault(made, "isolate", "r/db.0", {"links": ["r/db.0~a1", "r/db.0~a2"], "traffic": "workloads"}, {"touched": 7})
    member(made, 2000, 1, roles=[EVIL], attempt=2)
    write(made, 1500, 2000, 0, "info")
    made.at(4000, "client", "output", run="r", allocation="r/db.1", text=EVIL, at=START_MS / 1000 + 1.25)
    cited = (Op(1500, "invoke", "write", EVIL, time=1500, node="r/db.0"),)
    page = report(made.trace(), history=Verdict(False, "register", f"Stale {EVIL}", cited), notes=(f"Note {EVIL}",))
    assert EVIL not in page
    assert page.index("Stale") < page.index("Note ") < page.index("Summary") < page.index("Allocations and clients")
    for expected in ("bar bad cited", "restarted on a1", "1.250 s  &lt;img", "one-way cut db.0→db.1 db.0→db.2"):
        assert expected in page
    for absent in ("What clients saw", "No writes were sent", "acknowledged write"):
        assert absent not in page
    assert matrix(made.line())["members"] == [[f"db.{index}", "workload"] for index in range(3)]


def test_report_size_does_not_grow_with_the_operations():
    events = system().events
    for number in range(40_000):
        fields = {"run": "r", "type": ("invoke", "ok")[number % 2], "f": "add", "process": 1, "node": "r/db.0"}
        ms = START_MS + 100 + number
        events.append(Event(ms << 16, "client", "2", number + 1, ms / 1000, "operation", fields))
    assert len(report(Trace(events))) < 100_000


def test_story_tells_what_a_fault_on_a_node_did_to_its_workloads():
    made = system()
    args = {"links": ["a0~n1", "n1~a0"], "workload_links": ["a0~a1", "a1~a0", "a0~a2", "a2~a0"]}
    fault(made, "isolate", "a0", args, {"touched": 12, "lapsed": ["a2"]})
    member(made, 2000, 1, roles=["leader"])
    text = story(made)
    assert "db.0 (leader) was cut off from db.1 and db.2." in text
    assert "It touched 12 packets of workloads, but lapsed on a2." in text
    assert "2.000 s  db.1 was seen as leader." in text
    assert headlines(made.trace())[1].text == "Seen as leader, in order: db.0, db.1."


def test_story_says_when_a_cut_spared_the_workloads():
    made = system()
    fault(made, "isolate", "a0", {"links": ["a0~n1", "n1~a0"]}, {})
    assert "Traffic between workloads was left alone." in story(made)


@pytest.mark.parametrize(("second", "expected_ms"), [("ok", []), ("fail", [1005])])
def test_outage_of_all_clients_needs_more_than_one_troubled_client_and_excludes_idle_time(second, expected_ms):
    made = system()
    write(made, 100, 5, 1)
    write(made, 1000, 900, 0, "info")
    write(made, 2000, 5, 1, second)
    write(made, 9000, 5, 1)
    operations = client_operations(made.trace())["r"]
    assert [outage.duration_ms for outage in client_outages(operations)] == expected_ms
    assert ("no write of any client" in story(made)) == bool(expected_ms)


def test_result_story_and_page_all_leave_out_the_final_reads():
    made = system()
    write(made, 100, 5, 1)
    write(made, 1000, 900, 0, "info")
    made.at(2000, "client", "note", text=LOAD_STOPPED, run="r")
    write(made, 3000, 5, 1, "fail", f="read")
    measured = metrics(made.trace(), "r")
    assert (measured["client_unavailable_ms"], measured["client_availability_pct"]) == (0, 50)
    assert "no write of any client" not in story(made)
    assert "all clients" not in report(made.trace())


def test_summary_says_when_no_invariant_could_be_checked():
    made = system()
    unchecked = [Finding("election-safety", None, 0)]
    assert headlines(made.trace(), unchecked)[-1].text == "No invariant could be checked."


def test_lesson_shows_code_without_backticks():
    assert "Set <code>a&lt;b</code> or `c" in report(system().trace(), lesson="Set `a<b` or `c")

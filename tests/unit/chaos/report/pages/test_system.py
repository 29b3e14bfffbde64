"""The report and the story of a run that tests other software."""

from __future__ import annotations

import re

import pytest
from msgspec import convert
from msgspec.structs import replace

from chaos.checkers import Finding
from chaos.history.client_operations import client_operations, client_outages
from chaos.history.jepsen import Dependency, Op, Verdict
from chaos.report.pages.members import MemberTimeline
from chaos.report.pages.network import matrix
from chaos.report.pages.page_data import page_data
from chaos.report.pages.plot import Axis, Span, strips
from chaos.report.pages.report import Report
from chaos.report.pages.timeline import timeline_of
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.report.story.system import describe_clients, describe_roles
from chaos.report.story.violation import describe_violation
from chaos.scenario.metrics import metrics
from chaos.scenario.results import RunResult
from chaos.trace.events import Event, Trace
from chaos.trace.packets.model import CaptureInfo, Gap, Packet, Traffic
from chaos.verdict.claims import Claim
from cluster.trace_codes import NoteCode
from scheduler.jobspec.resolve import resolve
from scheduler.jobspec.schema import JobSpec
from scheduler.model.commands import RestartJob
from testbed.traces.faults import KILLED, PAUSED, POWERED_OFF, on_links
from testbed.traces.view_runs import START_MS, SyntheticRun
from tests.support.scheduler.scheduler_world import LOST, STOPPED, SchedulerWorld
from tests.support.traces.builder import good_run

EVIL = "<img src=x>"


def system() -> SyntheticRun:
    made = SyntheticRun().replicas(1)
    made.at(0, "client", "meta", scenario="demo")
    for index in range(3):
        made.at(0, "n1", "node", do="register", node=f"a{index}")
        member(made, 10, index, roles=["leader"] if index == 0 else [])
    return made


def member(made: SyntheticRun, ms: int, index: int, **fields) -> None:
    defaults = {"node": f"a{index}", "attempt": 1, "state": "running", "roles": []}
    made.at(ms, "client", "member", run="r", allocation=f"r/db.{index}", **(defaults | fields))


def fault(made: SyntheticRun, kind: str, target: str, args: dict, healed: dict) -> None:
    made.at(1000, "client", "fault", id="r-f", kind=kind, target=target, **args)
    made.at(3000, "client", "heal", id="r-f", kind=kind, target=target, **healed)


def write(made: SyntheticRun, ms: int, took_ms: int, index: int, outcome: str = "ok", f: str = "write") -> None:
    fields = {"run": "r", "process": ms, "f": f, "value": EVIL, "node": f"r/db.{index}", "time": ms}
    made.at(ms, "client", "operation", type="invoke", **fields)
    made.at(ms + took_ms, "client", "operation", type=outcome, error=EVIL, **fields)


def story(made: SyntheticRun) -> str:
    return "\n".join(sentence.line for sentence in explain_trace(made.trace()))


def report(trace: Trace, reasons: tuple[str, ...] = (), **fields) -> str:
    result = RunResult("demo", "fail", reasons, (), {}, {}, "", run="r", **fields)
    return Report(timeline_of(trace), result, ()).html("demo")


def test_report_shows_the_members_and_the_history_and_escapes_everything():
    made = system()
    fault(
        made, "isolate", "r/db.0", on_links("r/db.0~a1 r/db.0~a2", "workload_links"), {"touched": {"r/db.0 -> a1": 7}}
    )
    member(made, 2000, 1, roles=[EVIL], attempt=2)
    write(made, 1500, 2000, 0, "info")
    made.at(4000, "client", "output", run="r", allocation="r/db.1", text=EVIL, at=START_MS / 1000 + 1.25)
    cited = (Op(1500, "invoke", "write", EVIL, time=1500, node="r/db.0"),)
    page = report(made.trace(), history=Verdict(False, "register", f"Stale {EVIL}", cited), notes=(f"Note {EVIL}",))
    assert EVIL not in page
    assert page.index("Summary") < page.index("Allocations and clients") < page.index("Stale") < page.index("Note ")
    for expected in ("bar bad cited", "restarted on a1", "one-way cut db.0→db.1 db.0→db.2"):
        assert expected in page
    for absent in ("What clients saw", "No writes were sent", "acknowledged write"):
        assert absent not in page
    assert matrix(made.line()).members == [(f"db.{index}", "workload") for index in range(3)]


def test_members_that_a_violation_involves_come_first():
    made = system()
    claims = (
        Claim("recovered", "liveness", "violated", "too slow", waived=True, member="db.1"),
        Claim("no-crash", "safety", "violated", "it exited", member="db.2"),
    )
    lanes = MemberTimeline(made.line(), "r", None, (), 100, claims).lanes
    assert [lane.name for lane in lanes] == ["faults", "db.2", "db.0", "db.1"]
    picture = report(made.trace(), claims=claims).partition("Allocations and clients")[2]
    assert picture.index("db.2") < picture.index("db.0") < picture.index("db.1")


def test_report_lists_the_differences_from_docker():
    page = report(system().trace(), differences=(f"own copy of {EVIL}",))
    assert EVIL not in page
    assert page.index("Differences from Docker") < page.index("own copy of")


@pytest.mark.slow
def test_report_size_does_not_grow_with_the_operations():
    events = system().events
    for number in range(40_000):
        fields = {"run": "r", "type": ("invoke", "ok")[number % 2], "f": "add", "process": 1, "node": "r/db.0"}
        ms = START_MS + 100 + number
        events.append(Event(ms << 16, "client", "2", number + 1, ms / 1000, "operation", fields))
    assert len(report(Trace(events))) < 100_000


def test_story_tells_what_a_fault_on_a_node_did_to_its_workloads():
    made = system()
    args = on_links("a0=n1") | on_links("a0=a1 a0=a2", "workload_links")
    fault(made, "isolate", "a0", args, {"touched": {"a0 -> a1": 5, "a0 -> a2": 7}, "lapsed": ["a2"]})
    member(made, 2000, 1, roles=["leader"])
    text = story(made)
    assert "db.0 (leader) was cut off from db.1 and db.2." in text
    assert "It touched 12 packets of workloads, but lapsed on a2." in text
    assert "2.000 s  db.1 was seen as leader." in text
    assert headlines(made.trace())[1].text == "Seen as leader, in order: db.0, db.1."


@pytest.mark.parametrize(
    ("demoted_ms", "ending"), [(2500, "db.1."), (7000, "5.0 s, several were seen as leader at once.")]
)
def test_summary_distinguishes_a_split_brain_from_a_failover(demoted_ms, ending):
    made = system()
    member(made, 2000, 1, roles=["leader"])
    member(made, demoted_ms, 0)
    write(made, 9000, 5, 1)
    assert headlines(made.trace())[1].text.endswith(ending)


@pytest.mark.parametrize("counter", [{"attempt": 2}, {"restarts": 1}])
def test_member_has_restarted_only_when_its_process_runs(counter):
    made = system()
    member(made, 1000, 1, state="starting", **counter)
    assert "restarted" not in (story(made) + report(made.trace())).lower()
    member(made, 9000, 1, **counter)
    assert "9.000 s  db.1 restarted on a1" in story(made)
    assert "running, restarted on a1" in report(made.trace())


@pytest.mark.parametrize(
    ("strategy", "change", "end", "verb"),
    [
        ("RollingUpdate", {"command": ["/bin/new"]}, STOPPED, "updated"),
        ("Recreate", {"command": ["/bin/new"]}, STOPPED, "updated"),
        ("RollingUpdate", {"priority": 1}, STOPPED, "restarted"),
        ("RollingUpdate", {"command": ["/bin/new"]}, LOST, "restarted"),
        ("RollingUpdate", None, STOPPED, "restarted"),
    ],
)
def test_member_that_was_stopped_for_a_new_revision_is_updated_not_restarted(strategy, change, end, verb):
    world = SchedulerWorld("a1")
    document = {"name": "db", "namespace": "r", "command": ["/bin/old"], "strategy": {"type": strategy}}
    results = [world.submit(resolve(convert(document, JobSpec))), world.schedule(), world.runs("r/db.0")]
    if change is None:
        results.append(world.apply(RestartJob("r", "db", "restart", world.now_ms)))
    else:
        results.append(world.submit(resolve(convert(document | change, JobSpec))))
    results.append(world.ends("r/db.0", end))
    made = system()
    for kind, fields in (change for result in results for change in result.changes):
        made.at(500, "n1", kind, **fields)
    member(made, 2000, 0, attempt=2)
    assert f"2.000 s  db.0 {'was updated' if verb == 'updated' else verb} on a0 (attempt 2)." in story(made)
    assert describe_roles(made.trace(), "r").endswith(f"db.0. {verb.capitalize()}: db.0.")
    assert f"running, {verb} on a0" in report(made.trace())

    member(made, 3000, 0, attempt=2, restarts=1)
    assert "3.000 s  db.0 restarted on a0." in story(made)
    assert describe_roles(made.trace(), "r").endswith("Restarted: db.0.")


def test_story_tells_each_restart_once_and_at_the_time_that_the_node_recorded():
    made = system()
    run = {"allocation": "r/db.1", "attempt": 1, "epoch": 7}
    for restarts, status in enumerate([{"signal": 9}, {"signal": 15}, {"code": 0}]):
        ms = 10_000 * restarts
        made.fault(ms + 990, ms + 1990, "kill", target="r/db.1")
        made.at(ms + 1000, "a1", "run", do="exit", exit={"reason": "killed"} | status, restarts=restarts, **run)
        made.at(ms + 2000, "a1", "run", do="start", restarts=restarts + 1, **run)
        member(made, ms + 3000, 1, restarts=restarts + 1)
    assert re.findall(r"[\d.]+ s  db\S+ (?:was seen|exited|restarted).*", story(made)) == [
        "0.010 s  db.0 was seen as leader.",
        "1.000 s  db.1 exited on SIGKILL.",
        "2.000 s  db.1 restarted on a1.",
        "11.000 s  db.1 exited on SIGTERM.",
        "12.000 s  db.1 restarted on a1.",
        "21.000 s  db.1 exited with code 0.",
        "22.000 s  db.1 restarted on a1.",
    ]


def test_story_says_when_a_cut_spared_the_workloads():
    made = system()
    fault(made, "isolate", "a0", on_links("a0=n1"), {"whole_ms": 2000})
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


def test_no_client_is_said_to_have_had_a_shorter_outage_than_all_clients():
    made = system()
    for index, first_failure_ms, recovery_ms in ((0, 1000, 5000), (1, 2000, 5100), (2, 1500, 8000)):
        write(made, 100 + index, 5, index)
        for ms in range(first_failure_ms, recovery_ms - 100, 500):
            write(made, ms + index, 400, index, "fail")
        write(made, recovery_ms, 5, index)
    assert describe_clients(made.trace(), "r", None).endswith("under load: 3.9 s for all clients, 6.4 s in db.2.")


def test_result_story_and_page_all_leave_out_the_final_reads():
    made = system()
    write(made, 100, 5, 1)
    write(made, 1000, 900, 0, "info")
    made.at(2000, "client", "note", code=NoteCode.LOAD_STOPPED, text="", run="r")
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
    made = system()
    made.at(100, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="r")
    assert "Set <code>a&lt;b</code> or `c" in report(made.trace(), lesson="Set `a<b` or `c")


def old_cluster() -> SyntheticRun:
    """A cluster that saw another run a minute before the harness of this one started."""
    made = SyntheticRun().replicas(3).fault(1000, 2000, "kill", target="n2", **KILLED)
    made.at(500, "client", "meta", inc="old", scenario="earlier")
    made.write(600, 3, "n1")
    made.at(60_000, "client", "meta", scenario="demo")
    return made


@pytest.mark.parametrize("has_output", [True, False])
def test_run_that_never_became_ready_shows_nothing_of_earlier_runs(has_output):
    made = old_cluster()
    if has_output:
        made.at(70_000, "client", "output", run="r", allocation="r/db.0", text="no", at=START_MS / 1000 + 62)
    page = report(made.trace())
    assert "No fault was injected." in page
    assert "14:14:20 UTC" in page
    assert "kill" not in page
    assert ("↳ log" in page) == has_output
    assert not any(re.search("kill|sent", sentence.text) for sentence in explain_trace(made.trace(), "r"))


def test_run_that_never_started_claims_nothing(tmp_path):
    trace = good_run().trace(tmp_path)
    assert "No acknowledged write was lost." in headlines(trace)[-1].text
    assert [line.label for line in headlines(trace, run="r")] == ["Run", "Faults"]
    sentences = explain_trace(trace, "r")
    assert sentences[-1].text == "The scenario never started, so it tested nothing."
    assert not any(sentence.tone == "good" or "were sent" in sentence.text for sentence in sentences)


def test_story_report_and_timeline_count_from_the_start_of_the_scenario():
    made = old_cluster()
    member(made, 64_000, 0, roles=["primary"])
    member(made, 64_000, 1)
    made.at(65_000, "client", "note", code=NoteCode.LOAD_STARTED, text="", run="r")
    args = on_links("r/db.0~r/db.1", "workload_links")
    made.at(67_000, "client", "fault", id="r-f", kind="isolate", target="r/db.0", **args)
    made.at(69_000, "client", "heal", id="r-f", kind="isolate", target="r/db.0")
    trace = made.trace()
    sentences = explain_trace(trace, "r")
    assert [sentence.line.split()[0] for sentence in sentences[:3]] == ["-5.000", "-1.000", "2.000"]
    assert "2.0 s to 4.0 s" in report(trace)
    data = page_data(trace, sentences, run="r")
    assert (data.zero, [line.x for line in data.story[:3]]) == (65e6, [60e6, 64e6, 67e6])
    assert matrix(timeline_of(trace), 70_000_000).members == [(f"n{number}", "replica") for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("outcomes", "told", "summed_up"),
    [
        (("fail", "fail", "fail"), "No write in db.1 ever succeeded.", "No write ever succeeded in db.1."),
        (("fail", "fail", "ok"), "No write in db.1 succeeded in the first", "From the start, no write succeeded"),
        (("ok", "fail", "fail"), "In effect: the pause", "Longest write outage under load: at least"),
    ],
)
def test_fault_is_not_blamed_for_writes_that_failed_from_the_start(outcomes, told, summed_up):
    made = system()
    fault(made, "pause", "r/db.2", PAUSED, {})
    for ms, outcome in zip((100, 2000, 4000), outcomes, strict=True):
        write(made, ms, 5, 1, outcome)
        write(made, ms + 50, 5, 0)
    assert told in story(made)
    assert ("In effect" in story(made)) == (outcomes[0] == "ok")
    assert summed_up in report(made.trace())


@pytest.mark.parametrize(("took_ms", "expected_ms"), [(900, 0), (3000, 3000)])
def test_slow_client_has_an_outage_only_if_it_waits_much_longer_than_usual(took_ms, expected_ms):
    made = system()
    fault(made, "pause", "r/db.2", PAUSED, {})
    write(made, 100, 670, 0)
    write(made, 1100, took_ms, 0)
    assert metrics(made.trace(), "r")["client_unavailable_ms"] == expected_ms


def test_network_drawing_says_which_role_is_filled_and_when():
    made = system()
    fault(made, "isolate", "r/db.0", on_links("r/db.0~a1", "workload_links"), {})
    member(made, 20, 0, roles=["standby"])
    page = report(made.trace())
    assert "Seen as standby at 3.0 s: db.0. Filled: standby." in page
    assert "final leader" not in page


def test_reason_for_a_failure_precedes_a_history_that_passed():
    claims = (Claim("budget", "liveness", "violated", "over its budget"),)
    page = report(system().trace(), claims=claims, history=Verdict(True, "register", "Linearizable."))
    assert page.index("over its budget") < page.index("Linearizable.")


def test_failure_is_told_once_and_its_cycle_is_the_first_picture():
    cycle = (Dependency("T1", "r x", "rw", "T1 missed y"), Dependency("T2", "r y", "rw", "T2 missed x"))
    history = Verdict(False, "list-append", "Write skew.", cycles=(cycle,))
    claims = (Claim("isolation", "safety", "violated", history.summary),)
    page = report(system().trace(), claims=claims, history=history)
    assert page.count("Write skew.") == 1
    assert page.index("T1 missed y") < page.index("Allocations and clients")


def test_summary_below_a_verdict_does_not_repeat_or_contradict_it():
    def summary(finding: Finding) -> str:
        return " ".join(line.text for line in headlines(system().trace(), [finding], follows_verdict=True))

    assert "none was violated" not in summary(Finding("election-safety", True, 1))
    assert summary(Finding("election-safety", False, 1, detail="two leaders")).endswith("Violated election-safety.")


def test_bold_label_ends_before_the_next_outage():
    spans = [Span(0, 70, "outage 612 ms", "bad"), Span(96, 170, "outage 675 ms", "bad")]
    drawn = strips("", Axis(low=0, high=1076), [("all clients", spans)], [])
    assert re.findall(r">(outage[^<]*)</text>", drawn) == ["outage 612…", "outage 675 ms"]


def unix_us(ms: int) -> int:
    return 1000 * (START_MS + ms)


def packet(sent_ms: int, received_ms: int | None, kind: str = "data", **fields) -> Packet:
    fate = "dropped" if received_ms is None else "delivered"
    received_us = received_ms and unix_us(received_ms)
    return Packet("db.1", "db.0", unix_us(sent_ms), received_us, kind, fate, "tcp", 80, sent_ms, 1, **fields)


def isolated_leader(monkeypatch, packets: list[Packet], gap_ms: tuple[int, ...] = (), **healed) -> SyntheticRun:
    gaps = (Gap("db.0", *map(unix_us, gap_ms), "overflow"),) if gap_ms else ()
    traffic = Traffic(
        CaptureInfo(unix_us(0), unix_us(9000), gaps=gaps, has_payloads=True), [packet(500, 501), *packets]
    )
    monkeypatch.setattr("chaos.trace.packets.links.traffic_of", lambda trace: traffic)
    made = system()
    fault(made, "isolate", "r/db.0", on_links("r/db.0=r/db.1 r/db.0~r/db.2", "workload_links"), healed)
    write(made, 8000, 5, 1)
    return made


DROPPED = [packet(1100, None), packet(2100, None)]


@pytest.mark.parametrize(
    ("packets", "gap_ms", "told", "untold"),
    [
        ([*DROPPED, packet(4000, 4100)], (), "1.100 s  db.0 stopped hearing from db.1, for 3.0 s", "vice versa"),
        ([packet(4000, 4100)], (), "flowed again from db.1 to db.0, 1.1 s after", "hearing"),
        (DROPPED[:1], (), "nothing new was sent", "hearing"),
        ([*DROPPED, packet(4000, None)], (), "despite new attempts", "flowed"),
        ([replace(packet(4000, None, "open"), target="")], (), "sent to a service", "nothing new"),
        (DROPPED, (1500, 5000), "the capture is incomplete", "hearing"),
        ([*DROPPED, packet(6000, 6100)], (3500, 5000), "at most 3.1 s after", "for 5.0 s"),
        ([packet(ms, ms, "refuse") for ms in (4000, 4500)], (), "db.1 refused 2 connections from db.0", "flowed"),
        ([packet(4000, 4000, "reset", is_forged=True)], (), "The network reset 1 connection", "db.1 reset"),
        ([packet(4000, 4000, "refuse", is_forged=True)], (), "from db.0 to port 80 of db.1", "db.1 refused"),
    ],
)
def test_story_tells_only_what_the_capture_shows(monkeypatch, packets, gap_ms, told, untold):
    text = story(isolated_leader(monkeypatch, packets, gap_ms))
    assert told in text
    assert untold not in text


@pytest.mark.parametrize(
    ("packets", "gap_ms", "is_alone"), [([], (), True), ([packet(1501, 1502)], (), False), ([], (1400, 1600), False)]
)
def test_story_and_plots_show_every_affected_operation(monkeypatch, packets, gap_ms, is_alone):
    made = isolated_leader(monkeypatch, packets, gap_ms)
    for ms in (500, 1500, 2000, 2500):
        write(made, ms, 5, 0)
    history = Verdict(False, "set", "Lost.", affected=(1, 2, 3))
    (text,) = (told.line for told in explain_trace(made.trace(), "r", history) if "Affected" in told.text)
    assert "1.505 s  Affected: 3 writes" in text
    assert "db.0 was seen as leader, and was cut off from db.1, and could not send to db.2." in text
    assert ("it answered on its own" in text) == is_alone
    page = report(made.trace(), history=history)
    assert (page.count("mark bad"), page.count("mark good")) == (3, 2)
    for expected in ("The first came during the isolate fault", "<h3>Latency", "<h3>Throughput"):
        assert expected in page


@pytest.mark.parametrize("affected", [(0,), (0, 1)])
def test_data_that_crossed_a_cut_while_it_was_being_applied_is_not_told_as_the_cause(monkeypatch, affected):
    made = isolated_leader(monkeypatch, [packet(1501, 1502)], whole_ms=1200, healing_ms=0)
    for ms in (1500, 2500):
        write(made, ms, 5, 0)
    text = describe_violation(made.trace(), "r", Verdict(False, "set", "Lost.", affected=affected))
    assert "was cut off from db.1" in text
    assert "received data" not in text
    assert ("a later affected operation" in text) == ("it answered on its own" in text) == (len(affected) == 2)


@pytest.mark.parametrize(("target", "has_background"), [("r/db.0", True), ("n1", False)])
def test_skerrys_story_is_background_unless_a_fault_hits_skerry(target, has_background):
    made = system()
    fault(made, "pause", target, PAUSED, {})
    assert any(sentence.is_background for sentence in explain_trace(made.trace(), "r")) == has_background


def test_one_kill_is_one_bar():
    made = system()
    fault(made, "kill", "r/db.1", KILLED, {})
    made.at(1100, "a1", "run", do="exit", exit={"reason": "killed", "signal": 9}, allocation="r/db.1", attempt=1)
    member(made, 1500, 1, state="starting")
    assert report(made.trace()).count("<title>killed</title>") == 1


@pytest.mark.parametrize(
    ("kind", "effect", "state", "absence"),
    [("kill", KILLED, "killed", "kill"), ("power", POWERED_OFF, "no power", "power cut")],
)
def test_member_that_a_fault_holds_down_is_shown_with_that_fault(kind, effect, state, absence):
    made = system()
    fault(made, kind, "r/db.1", effect, {})
    member(made, 1500, 1, state="starting")
    assert f"<title>{state}</title>" in report(made.trace())
    assert [bar.what for bar in MemberTimeline(made.line(), "r", None, (), 100).absences()] == [absence]


def test_link_that_stays_silent_is_told_after_those_that_resumed(monkeypatch):
    reverse = replace(packet(600, 601), source="db.0", target="db.1")
    text = story(isolated_leader(monkeypatch, [reverse, packet(4000, 4100)]))
    assert re.search(r"flowed again from db.1 to db.0.*\n.* On another link, no data was seen from db.0 to db.1", text)


@pytest.mark.parametrize(("reason", "state"), [("killed", "killed"), ("stopped", "stopped"), ("signaled", "exited")])
def test_plot_shows_an_exit_between_two_polls(reason, state):
    made = system()
    made.at(1000, "a1", "run", do="exit", exit={"reason": reason, "signal": 9}, allocation="r/db.1", attempt=1)
    made.at(2000, "a1", "run", do="start", allocation="r/db.1", attempt=1, restarts=1)
    member(made, 2500, 1, restarts=1)
    write(made, 4000, 5, 1)
    page = report(made.trace())
    assert f"<title>{state}</title>" in page
    assert page.count("<title>running, restarted on a1</title>") == 1


@pytest.mark.parametrize(("exit_ms", "is_told"), [(900, True), (5000, False)])
def test_silence_says_that_its_target_had_exited(monkeypatch, exit_ms, is_told):
    made = isolated_leader(monkeypatch, DROPPED)
    made.at(exit_ms, "a0", "run", do="exit", exit={"reason": "exited", "code": 1}, allocation="r/db.0", attempt=1)
    assert ("held up. db.0 had exited." in story(made)) == is_told


def test_story_tells_each_violated_claim_once():
    claims = [
        Claim("no-lost-elements", "safety", "violated", "Lost."),
        Claim("converged", "liveness", "violated", "db.0 lacks 7"),
        Claim("no-crash", "safety", "violated", "db.0 exited", waived=True),
        Claim("recovered", "liveness", "undecided", "the machine stalled"),
    ]
    sentences = explain_trace(system().trace(), "r", Verdict(False, "set", "Lost."), claims)
    violations = [sentence.text for sentence in sentences if sentence.tone == "bad"]
    assert violations == ["VIOLATED: Lost.", "VIOLATED converged: db.0 lacks 7."]


def test_crash_loop_is_reported_once():
    made = system()
    for restarts in range(5):
        run = {"allocation": "r/db.1", "epoch": 7, "restarts": restarts}
        made.at(1000 * restarts + 500, "a1", "run", do="exit", exit={"reason": "exited", "code": 3}, **run)
        member(made, 1000 * restarts + 600, 1, state="exited", restarts=restarts)
    assert re.findall("db.1.*", story(made)) == [
        "db.1 exited with code 3 by itself. It restarted and exited 4 more times within 4.0 s."
    ]


def test_summary_names_the_last_of_many_faults():
    made = system()
    for ms in (1000, 2000, 3000):
        made.fault(ms, ms + 500, "pause", target="r/db.1", **PAUSED)
    made.fault(5000, 6000, "kill", target="r/db.0", **KILLED)
    assert headlines(made.trace())[0].text == "4 faults: the pause fault on db.1 (3 times); the kill fault on db.0."


def test_summary_tells_the_faults_of_two_steps_in_full():
    made = system()
    for ms in (1000, 5000):
        for number in (0, 1):
            made.fault(ms + number, ms + 1000 + number, "kill", target=f"r/db.{number}", **KILLED)
    assert headlines(made.trace())[0].text.count("(1.0 s)") == 4


def test_followers_are_neither_a_split_brain_nor_filled():
    made = system()
    for index in (1, 2):
        member(made, 20, index, roles=["follower"])
    fault(made, "isolate", "r/db.0", on_links("r/db.0~a1", "workload_links"), {})
    member(made, 2500, 1, roles=["leader"])
    member(made, 3500, 0, roles=["follower"])
    page = report(made.trace())
    assert "at once" not in page
    assert "Filled: leader." in page


def test_long_row_name_and_label_at_the_edge_are_not_clipped():
    drawn = strips("", Axis(low=0, high=10), [("a-rather-long-name.0", [])], [], shades=[Span(9.9, 10, "kill db.0")])
    assert ">a-rather-long-name.0</text>" in drawn
    assert ">kill db.0</text>" in drawn


def test_story_quotes_the_packet_that_brought_an_affected_value(monkeypatch):
    packets = [packet(ms, ms, text=text) for ms, text in ((3500, "OLD 74"), (4001, "MSG 174"), (4002, "MSG 74"))]
    made = isolated_leader(monkeypatch, packets)
    for ms, phase in ((4000, "invoke"), (4005, "ok")):
        made.at(ms, "client", "operation", run="r", process=1, type=phase, f="read", value=74, node="r/db.0")
    sentences = explain_trace(made.trace(), "r", Verdict(False, "register", "Stale.", affected=(0,)))
    assert any('from db.1 with the text 74 had arrived 3 ms earlier: "MSG 74"' in line.text for line in sentences)


def test_killed_member_is_not_reported_as_losing_contact(monkeypatch):
    made = isolated_leader(monkeypatch, DROPPED).fault(900, 3000, "kill", target="r/db.0", **KILLED)
    assert "hearing" not in story(made)


def test_fault_of_a_concurrent_run_is_not_reported_as_hitting_a_member(monkeypatch):
    made = isolated_leader(monkeypatch, DROPPED).fault(900, 5000, "kill", target="other/db.0", **KILLED)
    assert "kill fault on other/db.0 ended" in story(made)
    assert "db.0 stopped hearing" in story(made)
    assert "kill db.0" not in report(made.trace())


@pytest.mark.parametrize(("client", "last", "is_lasting"), [(0, "fail", True), (0, "ok", False), (1, "fail", False)])
def test_reads_that_never_recover_are_reported_after_the_load_ends(client, last, is_lasting):
    made = system()
    write(made, 100, 5, 0, f="read")
    write(made, 1000, 5, client, "fail", f="read")
    made.at(2000, "client", "note", code=NoteCode.LOAD_STOPPED, text="", run="r")
    write(made, 31_000, 5, client, last, f="read")
    assert ("1.000 s  From here on, no read of any client succeeded" in story(made)) == is_lasting
    assert "Under load, 1 of 2 succeeded." in story(made)
    result = replace(RunResult("demo", "fail", (), (), {}, {}, "", run="r"), metrics={"client_unavailable_ms": 0})
    page = Report(made.line(), result, ()).html("demo")
    assert ("<small>Never worked again: read (at least 30.0 s)" in page) == is_lasting


def test_late_refusal_is_reported_at_the_time_of_the_connection_attempt(monkeypatch):
    attempt = replace(packet(1100, None, "open"), source="db.0", target="db.1", source_port=4100, target_port=80)
    made = isolated_leader(monkeypatch, [attempt, packet(4100, 4100, "refuse", is_forged=True)])
    assert re.search(r"1\.100 s  The network refused .* up to 3\.0 s later", story(made))


def test_probing_is_mentioned_only_with_roles():
    made = SyntheticRun().replicas(1)
    member(made, 10, 0)
    assert "Roles are probed" not in report(made.trace())
    assert "Roles are probed" in report(system().trace())

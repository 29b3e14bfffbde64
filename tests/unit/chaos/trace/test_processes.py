"""Observed faults, and the bounds that they put on what a trace proves."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.checkers.agent_processes import at_most_one_process, capacity_on_nodes, no_orphan
from chaos.checkers.client_requests import linearizable
from chaos.checkers.timestamps import external_consistency
from chaos.faults.descriptions import leader_at
from chaos.report.pages.timeline import absences
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.report.story.workloads import workload_summary
from chaos.trace.clients.outages import outages
from chaos.trace.events import Trace
from chaos.trace.excerpt.compaction import compact
from chaos.trace.faults import fault_intervals
from chaos.trace.observed import observed_faults
from chaos.trace.reachability import phase_at
from chaos.verdict.causes import leader_losses
from chaos.verdict.foreign_faults import observed_fault
from cluster.trace_codes import NoteCode
from testbed.traces.faults import KILLED, PAUSED
from testbed.traces.view_runs import START_MS, SyntheticRun

WEB = {"allocation": "default/web.0", "attempt": 1}


def live(made: SyntheticRun, node: str, since_s: int, until_s: int, name: str = "replica", **fields: Any) -> None:
    """Let a process run from one time to another, with an ID of its own."""
    inc = f"{name}{since_s}"
    made.at(1000 * since_s, node, "process", inc, do="start", name=name)
    for at_s in range(since_s + 1, until_s + 1):
        made.at(1000 * at_s, node, "process", inc, do="alive", name=name, **fields)


def cluster() -> SyntheticRun:
    made = SyntheticRun()
    live(made, "n1", 0, 60)
    return made


def texts(trace: Trace) -> list[str]:
    return [fault.text for fault in observed_faults(trace)]


def test_restart_is_told_with_both_bounds_of_its_downtime() -> None:
    made = cluster()
    live(made, "n2", 0, 10)
    live(made, "n2", 20, 60)
    assert texts(made.trace()) == ["n2 stopped running without a shutdown, and started again 8.7 s to 10.0 s later"]
    assert [(bar.what, bar.label) for bar in absences(made.line())] == [("stop", "observed: stop of n2")]


def test_process_that_fell_silent_is_not_said_to_be_dead() -> None:
    made = cluster()
    live(made, "n2", 0, 10)
    assert texts(made.trace()) == ["n2 gave no sign of life for the next 48.6 s, so it was killed, stopped or frozen"]
    assert [fault.name for fault in observed_faults(made.trace())] == ["the silence of n2"]
    assert phase_at(made.trace(), START_MS + 30_000).condition("n2") == "silent"


def test_process_whose_messages_still_arrive_has_only_lost_its_trace() -> None:
    made = cluster()
    live(made, "n2", 0, 10)
    made.at(59_000, "n1", "recv", "replica0", m="n2/replica0/7", fr="n2", type="append", bytes=1)
    assert texts(made.trace()) == []


def test_neither_a_stopped_cluster_nor_a_removed_node_is_a_fault() -> None:
    made = cluster()
    live(made, "a1", 0, 10, "agent")
    made.at(9000, "n1", "node", "replica0", do="removed", node="a1", index=5)
    assert texts(made.trace()) == []
    live(made, "a2", 0, 40, "agent")
    made.at(60_001, "n1", "process", "replica0", do="stop", name="replica")
    assert texts(made.trace()) == []


@pytest.mark.parametrize(("effect", "count"), [(KILLED, 0), (PAUSED, 1)])
@pytest.mark.parametrize("prefix", ["", "applied-"])
def test_only_an_injected_fault_with_the_same_effect_explains_a_stop(effect, count: int, prefix: str) -> None:
    made = cluster()
    live(made, "n2", 0, 10)
    live(made, "n2", 20, 60)
    made.at(10_500, "client", f"{prefix}fault", id="f", kind="kill", target="n2", **effect)
    made.at(19_000, "client", f"{prefix}heal", id="f", kind="kill", target="n2")
    assert len(texts(made.trace())) == count
    assert headlines(made.trace())[0].text == "n2 was killed (8.5 s)."


def test_run_sees_a_restart_that_spans_its_start_but_no_earlier_one() -> None:
    made = cluster()
    for since_s, until_s in ((0, 5), (10, 25), (35, 60)):
        live(made, "n2", since_s, until_s)
    run = Trace(compact(made.trace(), START_MS + 30_000 << 16))
    assert texts(run) == ["n2 stopped running without a shutdown, and started again 8.7 s to 10.0 s later"]


@pytest.mark.parametrize(("thaw_s", "frozen_ms", "is_excuse"), [(25, 4000, True), (25, 500, False), (15, 4000, False)])
def test_only_a_long_fault_during_a_run_excuses_its_misses(thaw_s: int, frozen_ms: int, is_excuse: bool) -> None:
    made = cluster()
    made.at(1000 * thaw_s, "n1", "process", "replica0", do="thaw", name="replica", frozen_ms=frozen_ms)
    made.at(20_000, "client", "note", text="", run="r", code=NoteCode.WATCH_BEGAN)
    made.at(40_000, "client", "note", text="", run="r", code=NoteCode.WATCH_ENDED)
    assert bool(observed_fault(made.trace(), "r")) == is_excuse


def replaced_at_20_s(alive_until_s: int) -> SyntheticRun:
    made = cluster()
    live(made, "a1", 0, alive_until_s, "sandboxer")
    live(made, "a2", 0, 60, "sandboxer")
    made.at(500, "a1", "run", "sandboxer0", do="start", epoch=1, **WEB)
    made.at(20_000, "a2", "run", "sandboxer0", do="start", epoch=2, **WEB)
    return made


@pytest.mark.parametrize("afterwards", ["nothing", "restart", "found dead"])
@pytest.mark.parametrize(("alive_until_s", "is_ok"), [(10, None), (25, False)])
def test_copy_is_known_to_run_for_as_long_as_its_sandboxer(afterwards: str, alive_until_s: int, is_ok) -> None:
    made = replaced_at_20_s(alive_until_s)
    if afterwards != "nothing":
        live(made, "a1", 40, 60, "sandboxer")
    if afterwards == "found dead":
        made.at(40_001, "a1", "run", "sandboxer40", do="exit", epoch=1, exit={}, found_dead=True, **WEB)
    found = at_most_one_process(made.trace())
    assert found.ok is is_ok
    assert is_ok is None or "for at least 5000 ms" in found.detail


def test_copy_whose_exit_status_came_late_ended_when_it_exited() -> None:
    made = replaced_at_20_s(60)
    made.at(25_000, "a1", "run", "sandboxer0", do="exit", epoch=1, exit={}, late_ms=10_000, **WEB)
    assert at_most_one_process(made.trace()).ok is True


@pytest.mark.parametrize(("exiting_s", "unwatched_s", "is_ok"), [(15, 0, None), (23, 8, None), (23, 0, False)])
def test_copy_whose_exit_status_never_came_ran_only_until_it_exited(exiting_s: int, unwatched_s: int, is_ok) -> None:
    made = replaced_at_20_s(25)
    made.at(1000 * exiting_s, "a1", "run", "sandboxer0", do="exiting", epoch=1, unwatched_ms=1000 * unwatched_s, **WEB)
    live(made, "a1", 40, 60, "sandboxer")
    made.at(40_001, "a1", "run", "sandboxer40", do="exit", epoch=1, exit={}, found_dead=True, **WEB)
    assert at_most_one_process(made.trace()).ok is is_ok


def test_copy_that_ended_while_its_sandboxer_was_frozen_is_not_said_to_overlap() -> None:
    made = replaced_at_20_s(60)
    made.at(30_000, "a1", "process", "sandboxer0", do="thaw", name="sandboxer", frozen_ms=24_900)
    made.at(30_000, "a1", "run", "sandboxer0", do="exit", epoch=1, exit={}, found_dead=True, unwatched_ms=25_000, **WEB)
    story = " ".join(sentence.text for sentence in explain_trace(made.trace()))
    assert "the trace does not show whether the old process had ended by then" in story
    assert "had ended while its sandboxer was frozen, at an unknown time in the last 25.0 s" in story


@pytest.mark.parametrize(("seen", "is_proven"), [("", False), ("start", True), ("adopt exiting", False)])
def test_only_a_process_that_was_last_seen_running_ended_while_its_sandboxer_was_down(seen: str, is_proven) -> None:
    made = cluster()
    live(made, "a1", 0, 10, "sandboxer")
    for ms, do in enumerate(seen.split(), 500):
        made.at(ms, "a1", "run", "sandboxer0", do=do, epoch=1, **WEB)
    made.at(40_000, "a1", "run", "sandboxer40", do="exit", epoch=1, exit={}, found_dead=True, **WEB)
    (told,) = [sentence.text for sentence in explain_trace(made.trace()) if "a1 found" in sentence.text]
    assert ("had ended while its sandboxer was down" if is_proven else "found no process for 1 attempt") in told


@pytest.mark.parametrize(
    ("ending", "is_fenced"), [({}, True), ({"found_dead": True}, False), ({"late_ms": 900}, False)]
)
def test_workload_that_was_already_dead_does_not_count_as_fenced(ending: dict[str, Any], is_fenced: bool) -> None:
    made = replaced_at_20_s(60)
    made.at(15_000, "a1", "lease", "sandboxer0", do="expire", node="a1", deadline_ns=1, fenced=1)
    made.at(15_000, "a1", "run", "sandboxer0", do="fenced", epoch=1, **WEB)
    made.at(15_010, "a1", "run", "sandboxer0", do="exit", epoch=1, exit={}, **ending, **WEB)
    assert any("it fenced 1 workload" in sentence.text for sentence in explain_trace(made.trace())) == is_fenced
    assert ("1 workload was fenced" in workload_summary(made.trace(), 0)) == is_fenced


def test_attempt_that_an_agent_adopts_from_two_sandboxers_counts_once() -> None:
    made = replaced_at_20_s(60)
    for ms in (5000, 9000):
        made.at(ms, "a1", "run", "agent0", do="adopt", by_agent=True, epoch=1, pid=40, **WEB)
    (told,) = [sentence.text for sentence in explain_trace(made.trace()) if "adopted" in sentence.text]
    assert "adopted default/web.0 (pid 40)" in told


def test_adoption_by_a_sandboxer_is_told_once_and_not_as_its_agents() -> None:
    made = replaced_at_20_s(4)
    made.at(5000, "a1", "run", "sandboxer5", do="adopt", epoch=1, pid=40, **WEB)
    for ms, inc in ((5001, "agent0"), (9000, "agent9")):
        made.at(ms, "a1", "run", inc, do="adopt", by_agent=True, epoch=1, pid=40, **WEB)
    told = [sentence.text for sentence in explain_trace(made.trace()) if "adopted" in sentence.text]
    assert [text.partition(" adopted")[0] for text in told] == ["The sandboxer of a1", "The agent of a1"]


@pytest.mark.parametrize(("migration", "is_ok"), [("paused", True), ("resuming", False)])
def test_adoption_does_not_resume_a_copy_that_a_migration_paused(migration: str, is_ok: bool) -> None:
    made = replaced_at_20_s(10)
    for ms, state in ((5000, "paused"), (6000, migration)):
        made.at(ms, "a1", "run", "sandboxer0", do="health", epoch=1, migration=state, **WEB)
    made.at(14_999, "a1", "run", "sandboxer15", do="adopt", epoch=1, **WEB)
    live(made, "a1", 15, 60, "sandboxer")
    assert at_most_one_process(made.trace()).ok is is_ok


def test_adoption_proves_that_a_copy_outlived_its_sandboxer() -> None:
    made = replaced_at_20_s(10)
    made.at(39_999, "a1", "run", "sandboxer40", do="adopt", epoch=1, **WEB)
    live(made, "a1", 40, 60, "sandboxer")
    assert at_most_one_process(made.trace()).ok is False


@pytest.mark.parametrize(
    ("node", "name", "thaw_s", "frozen_s", "is_ok"),
    [
        ("a1", "sandboxer", 30, 25, None),
        ("a1", "sandboxer", 30, 3, False),
        ("a1", "sandboxer", 15, 12, False),
        ("a1", "sandboxer", 27, 25, False),
        ("a1", "agent", 30, 25, False),
        ("n1", "replica", 30, 25, False),
    ],
)
def test_freeze_excuses_only_the_double_run_that_it_caused(node, name, thaw_s, frozen_s, is_ok) -> None:
    made = replaced_at_20_s(60)
    made.at(1000 * thaw_s, node, "process", f"{name}0", do="thaw", name=name, frozen_ms=1000 * frozen_s)
    made.at(30_050, "a1", "run", "sandboxer0", do="exit", epoch=1, exit={}, **WEB)
    assert at_most_one_process(made.trace()).ok is is_ok


@pytest.mark.parametrize(("alive_until_s", "is_ok"), [(10, True), (60, False)])
def test_copy_on_a_dead_node_is_no_orphan(alive_until_s: int, is_ok: bool) -> None:
    made = replaced_at_20_s(alive_until_s)
    made.at(19_000, "n1", "place", "replica0", do="release", index=2, epoch=1, **WEB)
    made.at(60_000, "n1", "apply", "replica0", first=3, index=3)
    assert no_orphan(made.trace()).ok is is_ok


@pytest.mark.parametrize("is_adopted", [False, True])
def test_copy_that_died_with_its_sandboxer_uses_no_capacity(is_adopted: bool) -> None:
    made = SyntheticRun()
    made.at(0, "n1", "node", do="register", node="a1", index=1, capacity={"cpu_millicores": 1000})
    for epoch in (2, 3):
        made.at(epoch, "n1", "place", do="bind", index=epoch, epoch=epoch, requests={"cpu_millicores": 600}, **WEB)
    made.at(10, "a1", "run", "old", do="start", epoch=2, **WEB)
    if is_adopted:
        made.at(20, "a1", "run", "new", do="adopt", epoch=2, **WEB)
    made.at(30, "a1", "run", "new", do="start", epoch=3, **WEB)
    assert capacity_on_nodes(made.trace()).ok is not is_adopted


@pytest.mark.parametrize(
    ("cpu_wait_ms", "cause"),
    [(700, "Cause: a replica was starved of CPU (12 of 12)."), (50, "The trace does not prove a cause")],
)
def test_repeated_outages_fold_into_one_line_with_their_cause(cpu_wait_ms: int, cause: str) -> None:
    made = SyntheticRun().replicas(1)
    live(made, "n1", 0, 60, cpu_wait_ms=cpu_wait_ms)
    for ms in range(1000, 49_000, 4000):
        made.write(ms, 900, "n1")
        made.write(ms + 2000, 4, "n1")
    (line,) = [sentence.line for sentence in explain_trace(made.trace()) if "outage" in sentence.text.lower()]
    assert "From 1.000 s to 45.900 s: 12 outages: no write was acknowledged for 10.8 s in total" in line
    assert cause in line


@pytest.mark.parametrize(("write_s", "is_measured"), [(5, False), (15, True)])
def test_absence_of_an_outage_is_claimed_only_if_writes_were_sent(write_s: int, is_measured: bool) -> None:
    made = SyntheticRun().replicas(1)
    live(made, "n1", 0, 60)
    made.at(20_000, "n1", "process", "replica0", do="thaw", name="replica", frozen_ms=9000)
    made.write(1000 * write_s, 4, "n1")
    (availability,) = [line.text for line in headlines(made.trace()) if line.label == "Availability"]
    assert availability.startswith("No outage") == is_measured


@pytest.mark.parametrize(("silent_until_s", "count"), [(14, 0), (30, 1)])
def test_wait_for_the_first_leader_is_no_disconnection(silent_until_s: int, count: int) -> None:
    made = cluster()
    made.at(12_000, "n1", "role", "replica0", role="leader", term=1, leader="n1")
    for at_s in range(9, 61):
        silent_ms = 1000 * (at_s - 9) if at_s <= silent_until_s else 0
        made.at(1000 * at_s, "a1", "process", do="alive", name="agent", silent_ms=silent_ms)
    assert len(texts(made.trace())) == count


@pytest.mark.parametrize(("targets", "ended"), [([], "cut"), (["n2"], "pause"), (["n3"], "")])
def test_fault_ends_when_the_proxy_or_supervisor_that_keeps_it_restarts(targets: list[str], ended: str) -> None:
    made = SyntheticRun().replicas(3)
    made.fault(1000, 9000, "cut", "n1>n2", cut=True).fault(1000, 9000, "pause", target="n2", **PAUSED)
    for ms in (500, 4000, 9500):
        made.at(ms, "client", "faults-reset", targets=targets)
    lasted_s = {fault.kind: round(fault.until_s - fault.since_s) for fault in fault_intervals(made.trace())}
    assert lasted_s == {kind: 3 if kind == ended else 8 for kind in ("cut", "pause")}


def test_replicas_cannot_communicate_while_the_proxy_is_down() -> None:
    made = SyntheticRun().replicas(3)
    for since_s, until_s in ((0, 10), (20, 60)):
        live(made, "proxy", since_s, until_s, "proxy")
    has_majority = [phase_at(made.trace(), START_MS + ms).reaches_majority("n1") for ms in (5000, 15_000, 25_000)]
    assert has_majority == [True, False, True]


@pytest.mark.parametrize("cpu_wait_ms", [800, 50])
def test_starved_replica_is_told_as_such_and_not_as_frozen_or_disconnected(cpu_wait_ms: int) -> None:
    made = SyntheticRun().replicas(1)
    for at_s in range(40):
        late = {"cpu_wait_ms": cpu_wait_ms, "silent_ms": 1000 * (at_s - 10)} if 10 < at_s <= 30 else {}
        made.at(1000 * at_s, "n1", "process", do="alive", name="replica", **late)
    made.at(20_500, "n1", "process", do="thaw", name="replica", frozen_ms=400)
    observed = [sentence.text for sentence in explain_trace(made.trace()) if "Observed" in sentence.text]
    starved = "From 10.000 s to 30.000 s: Observed: n1 was starved of CPU, and waited for one 80% of the time."
    assert (observed == [starved]) if cpu_wait_ms == 800 else (observed and "starved" not in str(observed))


def test_step_down_right_after_the_last_sign_of_the_proxy_has_a_cause() -> None:
    made = SyntheticRun().replicas(3)
    for since_s, until_s in ((0, 10), (20, 60)):
        live(made, "proxy", since_s, until_s, "proxy")
    made.at(10_600, "n1", "role", role="follower", term=1)
    made.at(20_500, "n2", "role", role="leader", term=2)
    (loss,) = leader_losses(made.trace())
    assert loss.cause is not None
    assert loss.cause.text == "the leader n1 lost its majority, because it could not reach n2 and n3"


def test_placement_during_an_observed_fault_counts_as_during_a_fault() -> None:
    made = replaced_at_20_s(10)
    made.fault(1000, 2000, "cut", "n1>n2", cut=True)
    made.at(19_990, "n1", "place", "replica0", do="bind", index=2, epoch=2, node="a2", **WEB)
    made.at(5000, "n2", "process", do="start", name="replica")
    assert workload_summary(made.trace(), 0).startswith("1 placement, 1 of them during faults")


def submit(made: SyntheticRun, ms: int, request: str, version: int, index: int) -> None:
    call = {"id": request, "op": "submit", "key": "default/web", "client": "api-n2"}
    made.at(ms, "n2", "op", "replica0", ph="invoke", value={}, **call)
    value = {"version": version, "index": index, "timestamp_us": 1000 * (START_MS + (9990 if index == 7 else ms))}
    made.at(ms + 5, "n2", "op", "replica0", ph="ok", value=value, **call)


@pytest.mark.parametrize("is_retried", [True, False])
@pytest.mark.parametrize("is_killed", [True, False])
def test_write_whose_request_was_lost_with_a_killed_replica_is_not_out_of_order(is_killed, is_retried) -> None:
    made = SyntheticRun()
    live(made, "n1", 0, 9 if is_killed else 60)
    live(made, "n2", 0, 60)
    for node in ("n1", "n2"):
        made.at(1, node, "role", "replica0", role="follower", term=1)
    made.at(2, "n2", "clock", "replica0", error_ms=5)
    applied = {"do": "submit", "job": "default/web", "version": 1, "index": 7, "request_id": "first"}
    made.at(10_500, "n2", "job", "replica0", timestamp_us=1000 * (START_MS + 9990), **applied)
    submit(made, 11_000, "second", version=2, index=8)
    if is_retried:
        submit(made, 12_000, "first", version=1, index=7)
    assert linearizable(made.trace()).ok is is_killed
    assert external_consistency(made.trace()).ok is (is_killed or not is_retried)


def test_write_to_a_killed_replica_waits_no_longer_than_until_its_restart() -> None:
    made = SyntheticRun().replicas(3)
    for since_s, until_s in ((0, 10), (15, 60)):
        live(made, "n1", since_s, until_s)
    call = {"op": "submit", "key": "default/web", "client": "api-n1", "value": {}}
    made.at(10_100, "n1", "op", "replica0", ph="invoke", id="unanswered", **call)
    for ms, phase in ((40_000, "invoke"), (40_005, "ok")):
        made.at(ms, "n1", "op", "replica15", ph=phase, id="later", **call)
    assert [outage.duration_ms for outage in outages(made.trace())] == [4900]


def test_fault_that_only_the_proxy_traced_says_nothing_about_workloads() -> None:
    made = SyntheticRun().replicas(1)
    fault = {"id": "f", "kind": "isolate", "target": "a1"}
    made.at(0, "n1", "node", do="register", node="a1", index=1, capacity={})
    made.at(1000, "proxy", "applied-fault", links=[["a1", "n1"], ["n1", "a1"]], link_effect={"cut": True}, **fault)
    made.at(9000, "proxy", "applied-heal", **fault)
    assert "The isolate fault on a1 ended after 8.0 s." in [sentence.text for sentence in explain_trace(made.trace())]


@pytest.mark.parametrize(("at_ms", "effect", "leader"), [(9500, {}, "n2"), (10_500, {}, ""), (10_500, KILLED, "n2")])
def test_replica_is_called_the_leader_only_while_it_is_known_to_run(at_ms: int, effect, leader: str) -> None:
    made = cluster()
    live(made, "n2", 0, 10)
    made.at(100, "n2", "role", "replica0", role="leader", term=1)
    made.at(at_ms, "client", "fault", id="f", kind="any", target="n2", **effect)
    trace = made.trace()
    assert leader_at(trace, trace.kind("fault")[0]) == leader


@pytest.mark.parametrize("is_down", [False, True])
def test_replica_that_exited_on_a_disk_fault_is_not_said_to_reach_a_majority(is_down: bool) -> None:
    made = SyntheticRun().replicas(3)
    live(made, "n1", 0, 10)
    made.at(10_001, "n1", "process", "replica0", do="fail", name="replica")
    live(made, "n1", 20 if is_down else 11, 60)
    made.fault(9000, 30_000, "failing-disk", target="n1", action={"fail_write": True})
    made.fault(12_000, 15_000, "cut", "n1=n2 n2=n3", cut=True)
    (told,) = [sentence.text for sentence in explain_trace(made.trace()) if sentence.text.startswith("Now ")]
    assert ("Only n1 and n3 can reach a majority" in told) != is_down

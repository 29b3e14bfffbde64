from __future__ import annotations

from typing import Any

import pytest

from chaos.checkers.agent_processes import (
    at_most_one_process,
    freed_by_exit,
    no_orphan,
    no_unrequested_stop,
    surplus_copy_stops,
)
from chaos.checkers.base import RuleChecker
from chaos.checkers.node_leases import Fencing
from chaos.checkers.raft.elections import TermMonotonic
from chaos.checkers.scheduler.placement import capacity, one_bind_per_attempt
from chaos.report.story import nodes, workloads
from chaos.scenario.metrics import metrics, sometimes
from chaos.trace.attempts import attempts, gap_ms, overlap_ms, relocations
from chaos.trace.events import Event, Trace
from cluster.trace_codes import NoteCode
from scheduler.model.provisional import PROVISIONAL_BASE
from testbed.traces.faults import KILLED

START_MS = 1_790_000_000_000
EXIT = {"code": None, "signal": 15, "reason": "lease", "status_known": True}


class Run:
    """A builder for a trace with events at given milliseconds."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def at(self, ms: int, node: str, kind: str, /, **fields: Any) -> Run:
        number = 1 + sum(1 for event in self.events if event.n == node)
        self.events.append(Event(START_MS + ms << 16, node, "1", number, (START_MS + ms) / 1000, kind, fields))
        return self

    def start(self, ms: int, node: str, epoch: int, **more: Any) -> Run:
        return self.at(ms, node, "run", do="start", allocation="default/load0-r.0", epoch=epoch, attempt=1, **more)

    def end(self, ms: int, node: str, epoch: int) -> Run:
        return self.at(ms, node, "run", do="exit", allocation="default/load0-r.0", epoch=epoch, exit=EXIT)

    def stop(self, ms: int, node: str, epoch: int, do: str = "stop") -> Run:
        return self.at(ms, node, "run", do=do, allocation="default/load0-r.0", epoch=epoch)

    @property
    def trace(self) -> Trace:
        return Trace(self.events)


fencing = RuleChecker(Fencing)


def test_consecutive_attempts_have_a_gap_and_no_violation():
    trace = Run().start(10, "a1", 5).end(100, "a1", 5).start(250, "a2", 9).trace
    ((older, newer),) = relocations(trace)
    assert (overlap_ms(older, newer), gap_ms(older, newer)) == (0, 150)
    found = at_most_one_process(trace)
    assert (found.ok, found.checked) == (True, 1)


def test_restart_on_a_lost_node_is_no_move_unless_it_runs_beside_the_replacement():
    crash_loop = Run().start(10, "a1", 5).end(20, "a1", 5).start(100, "a2", 9).end(110, "a2", 9)
    assert [newer.start_ms - START_MS for _, newer in relocations(crash_loop.start(200, "a1", 5).trace)] == [100]
    beside = Run().start(10, "a1", 5).end(20, "a1", 5).start(100, "a2", 9).start(200, "a1", 5).end(300, "a1", 5)
    assert [overlap_ms(*pair) for pair in relocations(beside.trace)] == [0, 100]


def test_next_attempt_replaces_the_copy_that_ran_last_even_if_their_job_was_stopped():
    made = (
        Run()
        .start(10, "a1", 5)
        .start(20, "a2", 9)
        .at(30, "n1", "job", outcome="stopped", job="default/load0-r", index=12)
    )
    made.end(40, "a2", 9).end(900, "a1", 5).start(1000, "a3", 15)
    assert [(older.node, newer.node) for older, newer in relocations(made.trace)] == [("a1", "a2"), ("a1", "a3")]


def test_double_run_is_reported_with_both_nodes_and_its_duration():
    trace = Run().start(10, "a1", 5).start(60, "a2", 9).end(100, "a1", 5).trace
    found = at_most_one_process(trace)
    assert found.ok is False
    assert "for 40 ms" in found.detail
    assert {ref.split("/")[0] for ref in found.refs} == {"a1", "a2"}


def test_a_workload_that_never_ends_overlaps_its_successor():
    trace = Run().start(10, "a1", 5).start(60, "a2", 9).at(90, "a1", "note", text="still here").trace
    assert at_most_one_process(trace).ok is False


def test_two_attempts_on_one_node_must_not_overlap_either():
    assert at_most_one_process(Run().start(10, "a1", 5).start(60, "a1", 9).end(100, "a1", 5).trace).ok is False


@pytest.mark.parametrize("told", [{"do": "marks", "taints": ["skerry/out-of-service:NoExecute"]}, {"do": "removed"}])
def test_keep_allocation_may_be_replaced_only_after_its_node_is_declared_off(told):
    run = Run().start(10, "a1", 5, on_disconnect="keep")
    assert at_most_one_process(run.start(60, "a2", 9).end(100, "a1", 5).trace).ok is False
    run = Run().start(10, "a1", 5, on_disconnect="keep")
    run.at(50, "n1", "node", node="a1", **told)
    assert at_most_one_process(run.start(60, "a2", 9).end(100, "a1", 5).trace).ok is None


@pytest.mark.parametrize(
    ("policy", "lost_index", "ok"),
    [("replace", 7, True), ("replace", 4, False), ("replace", 10, False), ("keep", 7, False), ("stop", 7, False)],
)
def test_copies_may_overlap_only_with_replace_and_after_a_loss(policy, lost_index, ok):
    run = Run().start(10, "a1", 5, on_disconnect=policy).at(50, "n1", "node", do="lost", node="a1", index=lost_index)
    assert at_most_one_process(run.start(60, "a2", 9).end(100, "a1", 5).trace).ok is ok


@pytest.mark.parametrize(
    ("end_ms", "isolated", "ok"),
    [(2_000, "", True), (30_000, "", False), (30_000, "a1", True), (30_000, "a2", False), (40_000, "a1", False)],
)
def test_surplus_copy_must_stop_soon_after_reconnect_unless_a_fault_delays_it(end_ms, isolated, ok):
    run = Run().start(10, "a1", 5, on_disconnect="replace")
    run.at(50, "n1", "place", do="bind", allocation="default/load0-r.0", epoch=9, index=9)
    run.at(1_000, "n1", "node", do="register", node="a1", index=12)
    if isolated:
        run.at(1_001, "chaos", "fault", id="f", kind="isolate", target=isolated).at(20_000, "chaos", "heal", id="f")
    assert surplus_copy_stops(run.end(end_ms, "a1", 5).trace).ok is ok


@pytest.mark.parametrize(
    ("ready", "end_ms", "ok"),
    [([5], 100_000, True), ([5], 155_000, False), ([5], 200_000, False), ([5, 9], 100_000, False)],
)
def test_ready_surplus_copy_may_wait_a_bounded_time_for_its_replacement(ready, end_ms, ok):
    run = Run().start(10, "a1", 5, on_disconnect="replace")
    run.at(50, "n1", "place", do="bind", allocation="default/load0-r.0", epoch=9, index=9)
    run.at(60, "n1", "status", index=10, reports=[["default/load0-r.0", epoch, 1, "running"] for epoch in ready])
    run.at(1_000, "n1", "node", do="register", node="a1", index=12)
    run.at(end_ms, "n1", "apply", first=1, index=13)
    assert no_orphan(run.trace).ok is ok
    assert surplus_copy_stops(run.end(end_ms, "a1", 5).trace).ok is ok


def test_capacity_freed_by_removing_a_node_is_no_violation():
    def freed(do: str) -> bool | None:
        run = Run().start(10, "a1", 5).at(50, "n1", "node", do=do, node="a1", index=7)
        run.at(50, "n1", "place", do="release", allocation="default/load0-r.0", epoch=5, index=7)
        return freed_by_exit(run.end(90, "a1", 5).trace).ok

    assert [freed(do) for do in ("register", "removed")] == [False, None]


def test_exit_lost_in_a_kill_is_unknown():
    run = Run().start(10, "a1", 5).at(20, "client", "fault", id="k", kind="kill", target="a1", **KILLED)
    found = at_most_one_process(run.start(4000, "a2", 9).trace)
    assert found.ok is None
    assert "not in the trace" in found.detail


def test_adoption_continues_the_same_attempt():
    trace = Run().start(10, "a1", 5).at(50, "a1", "run", do="adopt", allocation="default/load0-r.0", epoch=5).trace
    assert [len(found) for found in attempts(trace).values()] == [1]


def _stopped(run: Run) -> bool | None:
    return no_unrequested_stop(run.stop(100, "a1", 5).end(110, "a1", 5).trace).ok


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("job", {"do": "stop", "index": 9, "job": "default/load0-r", "outcome": "stopped"}),
        ("job", {"do": "submit", "index": 9, "job": "default/load0-r", "outcome": "replaced"}),
        ("roll", {"index": 9, "job": "default/load0-r", "version": 1, "phase": "run", "due_ms": 40}),
        ("roll", {"index": 9, "job": "default/load0-r", "version": 1, "phase": "rolling", "replaced": [0, 2]}),
        ("node", {"do": "lost", "index": 9, "node": "a1", "state": "lost"}),
        ("node", {"do": "marks", "index": 9, "node": "a1", "evicted": ["default/load0-r.0"]}),
        ("place", {"do": "bind", "index": 9, "allocation": "default/load0-r.0", "epoch": 9, "node": "a2"}),
    ],
)
def test_committed_change_explains_a_stop(kind, fields):
    assert _stopped(Run().start(10, "a1", 5).at(50, "n1", kind, **fields)) is True


@pytest.mark.parametrize("is_system", [True, False])
@pytest.mark.parametrize("is_old", [True, False])
def test_return_of_another_node_explains_only_the_stop_of_a_system_jobs_old_copy(is_system, is_old):
    job, revision = "default/load0-r", {"earlier_version": 1} if is_old else {}
    run = Run().at(1, "n1", "job", do="submit", index=2, job=job, outcome="replaced", system=is_system)
    run.at(5, "n1", "place", do="bind", index=5, job=job, allocation=f"{job}.0", epoch=5, node="a1", **revision)
    run.start(10, "a1", 5).at(50, "n1", "node", do="register", index=9, node="a2", state="ready")
    assert _stopped(run) is (is_system and is_old)


@pytest.mark.parametrize(
    ("ms", "kind", "fields"),
    [
        (50, "job", {"do": "stop", "index": 4, "job": "default/load0-r", "outcome": "stopped"}),
        (50, "job", {"do": "stop", "index": 9, "job": "default/y", "outcome": "stopped"}),
        (50, "job", {"do": "submit", "index": 9, "job": "default/load0-r", "outcome": "unchanged"}),
        (50, "roll", {"index": 9, "job": "default/load0-r", "version": 1, "phase": "run-left-out", "due_ms": 40}),
        (50, "roll", {"index": 9, "job": "default/load0-r", "version": 1, "phase": "rolling", "replaced": [1]}),
        (50, "node", {"do": "lost", "index": 9, "node": "a2", "state": "lost"}),
        (50, "node", {"do": "marks", "index": 9, "node": "a1", "taints": ["keep=1:NoExecute"]}),
        (50, "node", {"do": "marks", "index": 9, "node": "a1", "evicted": ["default/y.0"]}),
        (150, "job", {"do": "stop", "index": 9, "job": "default/load0-r", "outcome": "stopped"}),
    ],
    ids=[
        "older",
        "another-job",
        "nothing-changed",
        "run-left-out",
        "another-is-replaced",
        "another-node",
        "stops-nothing",
        "another-is-evicted",
        "too-late",
    ],
)
def test_unrelated_change_does_not_explain_a_stop(ms, kind, fields):
    assert _stopped(Run().start(10, "a1", 5).at(ms, "n1", kind, **fields)) is False


def test_sandboxer_may_stop_workloads_on_shutdown():
    assert _stopped(Run().start(10, "a1", 5).at(50, "a1", "note", code=NoteCode.SANDBOXER_SHUTDOWN, text="")) is True
    assert _stopped(Run().start(10, "a1", 5).at(50, "a2", "note", code=NoteCode.SANDBOXER_SHUTDOWN, text="")) is False


def test_a_timeout_accounts_for_the_stop_of_its_own_attempt():
    assert _stopped(Run().start(10, "a1", 5).stop(99, "a1", 5, "timeout")) is True
    assert _stopped(Run().start(10, "a1", 5).stop(99, "a1", 4, "timeout")) is False
    assert _stopped(Run().start(10, "a1", 5).stop(99, "a2", 5, "timeout")) is False


def test_fencing_requires_an_expired_and_unrenewed_lease():
    def fenced(*leases: tuple[int, str]) -> bool | None:
        run = Run().start(10, "a1", 5)
        for ms, do in leases:
            run.at(ms, "a1", "lease", do=do, node="a1")
        return no_unrequested_stop(run.stop(100, "a1", 5, "fenced").trace).ok

    assert fenced((50, "expire")) is True
    assert fenced() is False
    assert fenced((50, "expire"), (80, "grant")) is False


def test_allocation_tokens_only_increase_on_a_node():
    assert fencing(Run().start(10, "a1", 5).end(20, "a1", 5).start(30, "a1", 9).trace).ok is True
    assert fencing(Run().start(10, "a1", 9).end(20, "a1", 9).start(30, "a1", 5).trace).ok is False
    assert fencing(Run().start(10, "a1", 9).end(20, "a1", 9).start(30, "a2", 5).trace).ok is True


def test_start_may_be_traced_after_its_stop_but_not_after_its_exit():
    assert fencing(Run().stop(10, "a1", 5).start(11, "a1", 5).trace).ok is True
    assert fencing(Run().stop(10, "a1", 5, "fenced").start(11, "a1", 5).trace).ok is True
    assert fencing(Run().stop(10, "a1", 6).start(11, "a1", 5).trace).ok is False
    assert fencing(Run().start(9, "a1", 5).start(11, "a1", 5).trace).ok is False
    assert fencing(Run().start(9, "a1", 5).stop(10, "a1", 5).end(11, "a1", 5).start(12, "a1", 5).trace).ok is False


def test_attempt_that_needs_a_lease_does_not_start_without_one():
    expired = Run().at(10, "a1", "lease", do="expire", node="a1")
    assert fencing(expired.start(20, "a1", 5, on_disconnect="stop").trace).ok is False
    kept = Run().at(10, "a1", "lease", do="expire", node="a1")
    assert fencing(kept.start(20, "a1", 5, on_disconnect="keep").trace).ok is True


def test_metrics_report_replacement_time_and_gap():
    run = Run().start(0, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="kill", target="a1", **KILLED)
    run.end(1100, "a1", 5).start(1600, "a2", 9)
    found = metrics(run.trace, "r")
    assert (found["replaced"], found["replaced_ms"], found["overlap_ms"], found["gap_ms"]) == (1, 1500, 0, 500)
    assert sometimes(run.trace, "r")["replaced"]


def test_evicted_second_copy_is_an_overlap_but_no_replacement():
    run = Run().start(0, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="isolate", target="a1")
    run.start(1000, "a2", 9).end(1400, "a2", 9).end(3000, "a1", 5)
    found = metrics(run.trace, "r")
    assert (found["replaced"], found["replaced_ms"], found["overlap_ms"]) == (0, None, 400)
    assert not sometimes(run.trace, "r")["replaced"]


@pytest.mark.parametrize("old_end_ms", [2050, 2900])
def test_replacement_counts_whichever_copy_the_jobs_stop_ends_first(old_end_ms):
    run = Run().start(0, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="isolate", target="a1")
    run.start(1000, "a2", 9).at(2000, "n1", "job", do="stop", job="default/load0-r", index=12, outcome="stopped")
    for end_ms, node, epoch in sorted([(old_end_ms, "a1", 5), (2100, "a2", 9)]):
        run.end(end_ms, node, epoch)
    assert metrics(run.trace, "r")["replaced"] == 1
    assert sometimes(run.trace, "r")["replaced"]


@pytest.mark.parametrize("old_end_ms", [2050, 2900])
@pytest.mark.parametrize("is_adopted", [False, True])
def test_provisional_copy_that_the_jobs_stop_ends_is_a_replacement_only_if_adopted(is_adopted, old_end_ms):
    run = Run().start(0, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="isolate", target="a1")
    run.start(1000, "a2", PROVISIONAL_BASE)
    if is_adopted:
        run.at(1900, "n1", "merge", do="adopted", allocation="default/load0-r.0", epoch=PROVISIONAL_BASE, index=11)
    run.at(2000, "n1", "job", do="stop", job="default/load0-r", index=12, outcome="stopped")
    for end_ms, node, epoch in sorted([(old_end_ms, "a1", 5), (2100, "a2", PROVISIONAL_BASE)]):
        run.end(end_ms, node, epoch)
    assert sometimes(run.trace, "r")["replaced"] == is_adopted


def test_replayed_stop_of_an_earlier_job_does_not_make_a_second_copy_a_replacement():
    stop = {"do": "stop", "job": "default/load0-r", "index": 2, "outcome": "stopped"}
    run = Run().at(0, "n1", "job", **stop).start(50, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="isolate", target="a1")
    run.start(1000, "a2", 9).at(1200, "n2", "job", **stop).end(1400, "a2", 9).end(3000, "a1", 5)
    assert metrics(run.trace, "r")["replaced"] == 0


def test_a_restart_on_the_same_node_is_no_replacement():
    run = Run().start(0, "a1", 5)
    run.at(100, "client", "fault", id="r-i:a1", kind="isolate", target="a1")
    run.end(200, "a1", 5).start(300, "a1", 9)
    assert not sometimes(run.trace, "r")["replaced"]
    assert metrics(run.trace, "r")["gap_ms"] is None


def test_summary_reports_fencing_node_loss_and_replacement():
    run = Run().start(0, "a1", 5).at(1000, "a1", "lease", do="expire", node="a1", fenced=1)
    run.stop(1001, "a1", 5, "fenced").end(1010, "a1", 5)
    run.at(1500, "n1", "lease", do="lost", node="a1", silent_ms=1500)
    run.at(1510, "n1", "node", do="lost", index=8, node="a1", state="lost").start(1600, "a2", 9)
    run.at(1700, "n1", "node", do="removed", index=9, node="a1", state="lost")
    trace = run.trace
    texts = [
        sentence.sentence.text
        for tell in (workloads.lease_expiries, nodes.node_losses, workloads.replacements)
        for sentence in tell(trace)
    ]
    assert texts == [
        "The lease of a1 expired: it fenced 1 workload to prevent a double run.",
        "Node a1 was declared lost at index 8 by n1, which had not heard from it for 1500 ms.",
        "Node a1 was permanently removed at index 9.",
        "1 allocation of default/load0-r moved from a1 to a2, at least 590 ms after the old process exited.",
    ]


@pytest.mark.parametrize(("lost", "fine"), [("a1", True), ("a2", False), ("", False)])
def test_allocation_is_rebound_only_if_its_live_attempt_is_on_a_lost_node(lost, fine):
    run = Run()
    place = {"allocation": "default/load0-r.0", "job": "default/load0-r", "requests": {}, "ports": [], "by": "n1"}
    run.at(1, "n1", "place", do="bind", index=5, attempt=1, epoch=5, node="a1", **place)
    if lost:
        run.at(2, "n1", "node", do="lost", index=6, node=lost, state="lost")
    run.at(3, "n1", "place", do="bind", index=7, attempt=2, epoch=7, node="a2", **place)
    run.at(4, "n1", "place", do="release", index=8, attempt=1, epoch=5, node="a1", **place)
    assert one_bind_per_attempt(run.trace).ok is fine


def test_the_release_of_an_attempt_on_a_lost_node_does_not_free_its_successor():
    run = Run()
    place = {"allocation": "default/load0-r.0", "job": "default/load0-r", "requests": {}, "ports": [], "by": "n1"}
    run.at(1, "n1", "place", do="bind", index=5, attempt=1, epoch=5, node="a1", **place)
    run.at(2, "n1", "node", do="lost", index=6, node="a1", state="lost")
    run.at(3, "n1", "place", do="bind", index=7, attempt=2, epoch=7, node="a2", **place)
    run.at(4, "n1", "place", do="release", index=8, attempt=1, epoch=5, node="a1", **place)
    run.at(5, "n1", "place", do="bind", index=9, attempt=3, epoch=9, node="a3", **place)
    assert one_bind_per_attempt(run.trace).ok is False


def lease(n: int, at_ms: int, do: str, left_ms: int | None = None, inc: str = "agent") -> Event:
    fields = {"do": do, "node": "a1"} | ({} if left_ms is None else {"left_ms": left_ms})
    return Event((at_ms << 16) + n, "a1", inc, n, at_ms / 1000, "lease", fields)


def stops(n: int, at_ms: int) -> Event:
    fields = {"do": "stop", "allocation": "default/j.0", "epoch": 4, "on_disconnect": "stop"}
    return Event((at_ms << 16) + n, "a1", "box", n, at_ms / 1000, "run", fields)


def test_agent_and_sandboxer_events_within_a_millisecond_are_unordered() -> None:
    ended = Trace([lease(1, 50, "expire", inc="box"), lease(2, 50, "grant", 900), stops(3, 50)])
    assert no_unrequested_stop(ended).ok is True
    later = Trace([lease(1, 50, "expire", inc="box"), lease(1, 51, "grant", 900), stops(2, 52)])
    assert no_unrequested_stop(later).ok is False


def test_a_confirmation_that_came_too_late_gives_no_lease() -> None:
    late = Trace([lease(1, 50, "expire", inc="box"), lease(1, 51, "grant", -20), stops(2, 52)])
    assert no_unrequested_stop(late).ok is True


def told(at_ms: int, node: str, inc: str, kind: str, /, **fields: object) -> Event:
    return Event(at_ms << 16, node, inc, at_ms, at_ms / 1000, kind, fields)


def ran(at_ms: int, do: str, node: str = "a1", epoch: int = 4) -> Event:
    return told(at_ms, node, "box", "run", do=do, allocation="default/j.0", epoch=epoch, on_disconnect="stop")


@pytest.mark.parametrize("first", ["role", "vote"])
@pytest.mark.parametrize("second", ["role", "vote"])
def test_only_a_vote_may_be_traced_after_a_role_in_a_newer_term(first: str, second: str) -> None:
    events = [
        told(at, "n1", "r", kind, term=term) for at, kind, term in ((1, "vote", 3), (2, first, 5), (3, second, 4))
    ]
    assert RuleChecker(TermMonotonic)(Trace(events)).ok is ((first, second) == ("role", "vote"))


def registered(at_ms: int, replica: str, index: int, installation: str) -> Event:
    return told(at_ms, replica, "r", "node", do="register", node="a1", index=index, installation=installation)


def test_tokens_reset_only_on_a_node_with_a_new_data_directory() -> None:
    run = [registered(1, "n1", 3, "one"), ran(10, "start"), ran(20, "exit")]
    again = [*run, ran(40, "start")]
    assert fencing(Trace(again)).ok is False
    assert fencing(Trace([*again, registered(30, "n1", 9, "two")])).ok is True
    replayed = [registered(32, "n1", 9, "one"), registered(30, "n2", 9, "one"), registered(33, "n2", 3, "two")]
    assert fencing(Trace([*again, *replayed])).ok is False, "a replica that applies its log again changes nothing"


def test_an_attempt_that_ran_twice_has_two_spans() -> None:
    run = [ran(10, "start"), ran(20, "exit"), ran(40, "start"), ran(60, "exit")]
    spans = attempts(Trace(run))["default/j.0"]
    assert [(span.start_ms, span.end_ms) for span in spans] == [(10, 20), (40, 60)]
    other = [ran(45, "start", "a2", 7), ran(50, "exit", "a2", 7)]
    assert at_most_one_process(Trace(run)).ok is True
    assert at_most_one_process(Trace([*run, *other])).ok is False


def test_attempt_without_an_exit_overlaps_all_later_attempts() -> None:
    long = [ran(10, "start", "a1", 4), ran(90, "exit", "a1", 4)]
    short = [ran(20, "start", "a2", 5), ran(30, "exit", "a2", 5), ran(50, "start", "a3", 6), ran(60, "exit", "a3", 6)]
    found = at_most_one_process(Trace([*long, *short]))
    assert (found.ok, "(and 1 more)" in found.detail) == (False, True)


def test_late_expiry_of_an_older_lease_does_not_affect_the_newer_one() -> None:
    def lease_at(at_ms: int, inc: str, do: str, deadline_ns: int) -> Event:
        return told(at_ms, "a1", inc, "lease", do=do, deadline_ns=deadline_ns, left_ms=900)

    late = [lease_at(10, "agent", "grant", 500), lease_at(12, "box", "expire", 300), ran(14, "start")]
    assert fencing(Trace(late)).ok is True
    over = [lease_at(10, "agent", "grant", 500), lease_at(12, "box", "expire", 500), ran(14, "start")]
    assert fencing(Trace(over)).ok is False


@pytest.mark.parametrize(("second", "disjoint"), [([3], True), ([2, 3], False)])
def test_overlapping_exclusive_cpus_are_found(second: list[int], disjoint: bool) -> None:
    run = Run().at(0, "n1", "node", do="register", index=1, node="a1", capacity={"cpu_millicores": 4000})
    for index, cpus in ((2, [1, 2]), (3, second)):
        run.at(index, "n1", "place", do="bind", index=index, allocation=f"d/r.{index}", attempt=1, node="a1", cpus=cpus)
    assert capacity(run.trace).ok is disjoint


@pytest.mark.parametrize(
    ("mems", "size_bytes", "fits"), [([0], 40, True), ([0], 41, False), ([1], 100, True), ([0, 1], 1, False)]
)
def test_over_allocated_or_overlapping_numa_memory_is_found(mems: list[int], size_bytes: int, fits: bool) -> None:
    run = Run().at(0, "n1", "node", do="register", index=1, node="a1", capacity={"pids": 9}, numa_memory=[100, 100])
    run.at(1, "n1", "node", do="label", index=1, node="a1")
    for index, bound, memory in ((2, [0], 60), (3, mems, size_bytes)):
        placed = {"allocation": f"d/r.{index}", "attempt": 1, "node": "a1", "requests": {"memory_bytes": memory}}
        run.at(index, "n1", "place", do="bind", index=index, mems=bound, **placed)
    assert capacity(run.trace).ok is fits


@pytest.mark.parametrize(("second", "fits"), [(500, True), (600, False)])
def test_over_allocated_gpu_is_found(second: int, fits: bool) -> None:
    run = Run().at(0, "n1", "node", do="register", index=1, node="a1", capacity={"cpu_millicores": 4000})
    for index, share in ((2, 500), (3, second)):
        run.at(
            index, "n1", "place", do="bind", index=index, allocation=f"default/load0-r.{index}", attempt=1, node="a1",
            gpus={"devices": [0], "thousandths": share},
        )  # fmt: skip
    assert capacity(run.trace).ok is fits

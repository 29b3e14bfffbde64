"""Reports are numbered, ordered and repeated until committed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agents.connection.reporter import DEFERRED_REPORTS_MAX, DEFERRED_RESEND_S, REPORTS_MAX, RESEND_S, Reporter
from scheduler.model.commands import AllocationStatus


def status(sequence: int, allocation: str = "default/a.0") -> AllocationStatus:
    return AllocationStatus(allocation, 1, sequence, "running", 1, "/a", None)


def exited(sequence: int) -> AllocationStatus:
    """Return a report whose acknowledgement is never deferred."""
    return replace(status(sequence), state="exited")


def ask(reporter: Reporter, now_s: float = 0.0, known_index: int = 9, unknown=()):
    return reporter.next(now_s, known_index=known_index, unknown=unknown)


def test_empty_queue_yields_no_status():
    assert ask(Reporter()) is None


def test_a_status_keeps_number_and_contents_until_it_is_committed():
    reporter = Reporter()
    reporter.add(exited(1))
    first = ask(reporter)
    reporter.add(exited(2))
    assert ask(reporter, 1.0) is None, "one in flight"
    assert ask(reporter, RESEND_S + 0.1) == first, "repeated, not renumbered"
    assert reporter.committed(first.number + 1) == ()
    assert reporter.committed(first.number) == (exited(1),)
    second = ask(reporter, RESEND_S)
    assert second.number > first.number
    assert second.reports == (exited(2),)


def test_report_that_is_already_queued_is_not_queued_again():
    reporter = Reporter()
    for sequence in (1, 2, 1):
        reporter.add(exited(sequence))
    assert ask(reporter).reports == (exited(1), exited(2))


def test_a_new_session_gets_the_status_in_flight_at_once():
    reporter = Reporter()
    reporter.add(exited(1))
    first = ask(reporter)
    reporter.session_started()
    assert ask(reporter, 0.1) == first


def test_sandboxer_change_clears_the_queue_and_uses_a_new_number():
    reporter = Reporter()
    reporter.add(exited(8))
    old = ask(reporter)
    reporter.add(exited(9))
    reporter.sandboxer_changed()
    assert reporter.outstanding == 0
    reporter.add(exited(1))
    new = ask(reporter)
    assert (new.reports, new.number > old.number) == ((exited(1),), True)
    assert reporter.committed(old.number) == ()
    assert reporter.committed(new.number) == (exited(1),)


def test_burst_is_split_into_ordered_batches():
    reporter = Reporter()
    everything = [exited(n) for n in range(REPORTS_MAX * 2 + 1)]
    for report in everything:
        reporter.add(report)
    got = []
    while (one := ask(reporter)) is not None:
        got.extend(reporter.committed(one.number))
    assert got == everything
    assert reporter.outstanding == 0


def test_unknown_workloads_are_reported_once_per_known_index():
    reporter = Reporter()
    ghost = (("default/ghost.0", 3),)
    first = ask(reporter, unknown=ghost)
    assert (first.unknown, first.known_index) == (ghost, 9)
    reporter.committed(first.number)
    assert ask(reporter, unknown=ghost) is None
    later = ask(reporter, known_index=12, unknown=ghost)
    assert (later.unknown, later.known_index) == (ghost, 12)
    reporter.committed(later.number)
    reporter.session_started()
    assert ask(reporter, known_index=12, unknown=ghost).unknown == ghost, "the next replica may not have heard of it"


def test_due_in_returns_the_time_until_resend():
    reporter = Reporter()
    assert reporter.due_in(0.0) is None
    reporter.add(exited(1))
    ask(reporter, 10.0)
    assert reporter.due_in(11.0) == RESEND_S - 1.0
    reporter.session_started()
    assert reporter.due_in(11.0) == 0.0


def deferring(*reports: AllocationStatus) -> Reporter:
    reporter = Reporter()
    for report in reports:
        reporter.add(report)
    return reporter


def test_deferred_status_is_not_resent_between_heartbeats():
    reporter = deferring(status(1))
    first = ask(reporter)
    assert first.may_defer
    assert (reporter.deferred, reporter.due_in(0.0)) == (1, DEFERRED_RESEND_S)
    assert ask(reporter, 3 * RESEND_S) is None
    assert reporter.committed(first.number) == (status(1),)


def test_awaited_or_large_status_is_not_deferred():
    assert not ask(deferring(status(1), replace(status(2), state="exited"))).may_defer
    assert not ask(deferring(status(1)), unknown=(("default/ghost.0", 3),)).may_defer
    assert not ask(deferring(*map(status, range(DEFERRED_REPORTS_MAX + 1)))).may_defer


@pytest.mark.parametrize("state", ["running", "exited"])
def test_later_report_replaces_a_deferred_status_at_once(state):
    reporter, later = deferring(status(1), status(2)), replace(status(3), state=state)
    first = ask(reporter)
    reporter.add(later)
    second = ask(reporter)
    assert (second.reports, second.may_defer) == ((status(1), status(2), later), False)
    assert reporter.committed(first.number) == ()
    assert reporter.committed(second.number) == second.reports


def test_status_is_not_deferred_again_in_a_new_session():
    reporter = deferring(status(1))
    first = ask(reporter)
    reporter.session_started()
    assert ask(reporter) == replace(first, may_defer=False)
    assert reporter.due_in(0.0) == RESEND_S


@given(st.lists(st.sampled_from(["add", "send", "session", "commit", "late", "wait"]), max_size=60))
def test_no_report_is_lost_or_reordered_across_sessions(script):
    reporter = Reporter()
    now, added, committed, last = 0.0, [], [], None
    numbers = []
    for step in script:
        if step == "add":
            added.append(status(len(added)))
            reporter.add(added[-1])
        elif step == "session":
            reporter.session_started()
        elif step == "wait":
            now += RESEND_S
        elif step == "commit" and last is not None:
            committed.extend(reporter.committed(last.number))
        elif step == "late" and numbers:
            committed.extend(reporter.committed(numbers[0]))
        sent = ask(reporter, now)
        if sent is not None:
            last = sent
            numbers.append(sent.number)
    assert numbers == sorted(numbers)
    while (sent := ask(reporter, now := now + DEFERRED_RESEND_S)) is not None:
        committed.extend(reporter.committed(sent.number))
    assert committed == added


def test_status_is_resent_after_waiting_exactly_due_in(monkeypatch):
    monkeypatch.setattr("agents.connection.reporter.RESEND_S", 0.2)
    for tenth in range(200):
        reporter, now_s = Reporter(), tenth / 10
        reporter.add(AllocationStatus("default/web.0", 1, 1, "running", 1, "", None))
        assert reporter.next(now_s, known_index=0, unknown=()) is not None
        while due_s := reporter.due_in(now_s):
            assert reporter.next(now_s, known_index=0, unknown=()) is None
            now_s += due_s
        assert reporter.next(now_s, known_index=0, unknown=()) is not None, now_s

"""The rules of agents.supervision.reconcile, each with a test that tries to break it."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agents.supervision.reconcile import (
    EXITED,
    EXITED_RETAINED_MAX,
    RUNNING,
    STARTING,
    Action,
    ForgetWorkload,
    Reconciler,
    Report,
    StartWorkload,
    StopWorkload,
)
from scheduler.model.agent_protocol import Assignment, Desired, StopOrder
from scheduler.model.commands import AllocationStatus
from scheduler.model.provisional import is_provisional
from scheduler.model.types import Exit, ExitReason
from tests.support.agents.assignments import assignment, desired, exited, running
from tests.support.budget import examples


def stop(allocation: str = "default/web.0", epoch: int = 10, index: int = 20) -> StopOrder:
    return StopOrder(allocation, epoch, index)


def started(actions: tuple[Action, ...]) -> list[tuple[str, int]]:
    return [(a.assignment.allocation, a.assignment.epoch) for a in actions if isinstance(a, StartWorkload)]


def stopped(actions: tuple[Action, ...]) -> list[tuple[str, int]]:
    return [(a.allocation, a.epoch) for a in actions if isinstance(a, StopWorkload)]


def reports(actions: tuple[Action, ...]) -> list[AllocationStatus]:
    return [a.status for a in actions if isinstance(a, Report)]


def test_an_assignment_is_started_once_however_often_it_is_repeated():
    core = Reconciler()
    assert started(core.apply_desired(desired(11, assignment()))) == [("default/web.0", 10)]
    assert core.apply_desired(desired(11, assignment())) == ()
    assert started(core.observe(running())) == []
    assert core.apply_desired(desired(12, assignment())) == ()
    assert started(core.observe(exited())) == []
    assert core.apply_desired(desired(13, assignment())) == ()


def test_absence_from_a_newer_set_stops_nothing():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running())
    assert core.apply_desired(desired(12)) == ()
    assert core.live() == (("default/web.0", 10),)


def test_a_lower_index_or_generation_is_ignored():
    core = Reconciler()
    core.apply_desired(desired(30, generation=2))
    assert core.apply_desired(desired(29, assignment(), stops=(stop(),), generation=2)) == ()
    assert core.apply_desired(desired(99, assignment(), stops=(stop(),), generation=1)) == ()
    assert core.known_index == 30
    assert started(core.apply_desired(desired(5, assignment(), generation=3))) == [("default/web.0", 10)]


def test_stop_order_applies_only_to_its_exact_epoch():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running())
    core.apply_desired(desired(12, assignment(), stops=(stop(epoch=9), stop(allocation="default/web.1"))))
    assert ("default/web.0", 10) not in stopped(core.apply_desired(desired(13, assignment(), stops=(stop(epoch=9),))))
    assert stopped(core.apply_desired(desired(14, assignment(), stops=(stop(),)))) == [("default/web.0", 10)]
    assert stopped(core.apply_desired(desired(15, assignment(), stops=(stop(),)))) == [], "the order is given once"


def test_a_stop_order_in_the_same_set_prevents_the_start():
    core = Reconciler()
    actions = core.apply_desired(desired(21, assignment(), stops=(stop(),)))
    assert started(actions) == []
    assert stopped(actions) == [("default/web.0", 10)], "the sandboxer must fence it"
    [report] = reports(core.never_started("default/web.0", 10))
    assert report.state == EXITED
    assert report.exit == Exit(None, None, "stopped", False, "never started")
    assert core.apply_desired(desired(22, assignment(), stops=(stop(),))) == ()


def test_agent_generated_report_has_the_highest_sequence():
    core = Reconciler()
    core.adopt([running("default/old.0", 3, sequence=70)], sequence=99)
    core.apply_desired(desired(21, stops=(stop(),)))
    [report] = reports(core.never_started("default/web.0", 10))
    assert report.sequence == 100


def test_a_newer_epoch_waits_until_the_older_attempt_has_ended():
    core = Reconciler()
    core.apply_desired(desired(11, assignment(epoch=10)))
    core.observe(running(epoch=10))
    assert started(core.apply_desired(desired(21, assignment(epoch=20)))) == []
    assert core.unknown() == (("default/web.0", 10),)
    assert started(core.observe(exited(epoch=10))) == [("default/web.0", 20)]


def test_an_older_epoch_never_starts_beside_or_after_a_newer_one():
    core = Reconciler()
    core.adopt([running(epoch=20, sequence=5)], sequence=5)
    assert started(core.apply_desired(desired(30, assignment(epoch=10)))) == []
    core.observe(exited(epoch=20, sequence=6))
    assert started(core.apply_desired(desired(31, assignment(epoch=10)))) == []


def test_stale_set_does_not_restart_an_attempt_whose_exit_is_committed():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running())
    core.observe(exited())
    core.committed([running(), exited()], index=15)
    assert core.apply_desired(desired(14, assignment())) == (), "read before the exit was committed"
    assert core.apply_desired(desired(15, assignment())) == ()
    assert core.apply_desired(desired(16)) == ()


def test_an_attempt_whose_exit_is_committed_is_neither_stopped_nor_reported_again():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running())
    core.observe(exited())
    core.committed([running(), exited()], index=15)
    assert core.apply_desired(desired(14, stops=(stop(),))) == (), "read before the exit was committed"
    assert core.observe(exited()) == (), "an event that was on its way"


def test_committed_running_report_does_not_end_the_attempt():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running())
    assert core.committed([running()], index=12) == ()
    assert core.live() == (("default/web.0", 10),)
    assert reports(core.observe(exited())) == [exited()]


def part(index: int, *assignments: Assignment, more: bool) -> Desired:
    return Desired(0, index, assignments, (), more=more)


def test_paged_set_is_treated_as_one_set():
    core = Reconciler()
    one, two = assignment("default/a.0", 3), assignment("default/b.0", 4)
    assert started(core.apply_desired(part(30, one, more=True))) == [("default/a.0", 3)]
    assert started(core.apply_desired(part(30, two, more=False))) == [("default/b.0", 4)]
    core.observe(running("default/a.0", 3, 1))
    core.observe(running("default/b.0", 4, 2))
    core.observe(running("default/ghost.0", 2, 3))
    assert core.apply_desired(part(31, one, more=True)) == ()
    assert core.unknown() == (), "the rest may be in the next part"
    assert core.apply_desired(part(31, two, more=False)) == ()
    assert core.unknown() == (("default/ghost.0", 2),)


def test_exited_attempt_is_not_restarted_by_the_last_page():
    core = Reconciler()
    both = assignment("default/a.0", 3), assignment("default/b.0", 4)
    core.apply_desired(desired(30, *both))
    core.observe(running("default/b.0", 4, 1))
    core.observe(exited("default/b.0", 4, 2))
    core.committed([exited("default/b.0", 4, 2)], index=31)
    core.apply_desired(part(32, both[0], more=True))
    assert started(core.apply_desired(part(32, both[1], more=False))) == []


def test_a_set_that_follows_an_unfinished_one_replaces_it():
    core = Reconciler()
    one, two = assignment("default/a.0", 3), assignment("default/b.0", 4)
    core.apply_desired(part(30, one, more=True))
    core.observe(running("default/a.0", 3, 1))
    core.apply_desired(part(31, two, more=False))
    assert core.unknown() == (("default/a.0", 3),)


def test_unlisted_workload_is_reported_but_not_stopped():
    core = Reconciler()
    adoption = core.adopt([running("default/ghost.0", 4), running("default/future.0", 40, 2)], sequence=2)
    assert stopped(adoption) == []
    assert core.unknown() == (), "before the first set nothing is known to be unknown"
    assert core.apply_desired(desired(30)) == ()
    assert core.unknown() == (("default/ghost.0", 4),), "a token above the set's index is not judged by it"
    assert stopped(core.apply_desired(desired(31, stops=(stop("default/ghost.0", 4),)))) == [("default/ghost.0", 4)]
    assert core.unknown() == ()


def test_a_restarted_agent_reports_what_it_adopts_with_the_sandboxers_sequences_in_order():
    core = Reconciler()
    actions = core.adopt([exited("default/b.0", 7, sequence=9), running("default/a.0", 5, sequence=3)], sequence=9)
    assert [(r.allocation, r.sequence) for r in reports(actions)] == [("default/a.0", 3), ("default/b.0", 9)]
    assert started(core.apply_desired(desired(20, assignment("default/a.0", 5), assignment("default/b.0", 7)))) == []


def test_a_record_that_is_starting_is_not_reported_and_not_started_again():
    core = Reconciler()
    actions = core.adopt([AllocationStatus("default/web.0", 10, 1, STARTING, 0, "", None)], sequence=1)
    assert actions == ()
    assert core.apply_desired(desired(11, assignment())) == ()
    assert reports(core.observe(running(sequence=2))) == [running(sequence=2)]


def test_a_workload_that_a_new_sandboxer_cannot_find_is_lost_and_never_started_again_under_its_epoch():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    core.observe(running(sequence=5))
    actions = core.adopt([], sequence=5)
    [report] = reports(actions)
    assert (report.state, report.sequence) == (EXITED, 6)
    assert report.exit is not None
    assert (report.exit.reason, report.exit.status_known, report.exit.code) == ("lost", False, None)
    assert started(actions) == []


def test_in_flight_requests_are_reissued_after_reconnecting():
    core = Reconciler()
    core.apply_desired(desired(11, assignment("default/new.0", 11), assignment()))
    core.observe(running())
    assert stopped(core.apply_desired(desired(21, assignment("default/new.0", 11), stops=(stop(),)))) == [
        ("default/web.0", 10)
    ]
    actions = core.adopt([running()], sequence=1)
    assert started(actions) == [("default/new.0", 11)]
    assert stopped(actions) == [("default/web.0", 10)]


def test_a_refused_start_is_tried_again_or_reported_as_failed():
    core = Reconciler()
    core.apply_desired(desired(11, assignment()))
    assert core.start_rejected("default/web.0", 10, "busy", retry=True) == ()
    assert started(core.plan()) == [("default/web.0", 10)]
    [report] = reports(core.start_rejected("default/web.0", 10, "no such thing", retry=False))
    assert report.exit == Exit(None, None, "start-failed", False, "no such thing")
    assert core.plan() == ()


def test_records_of_ended_attempts_are_kept_for_their_logs_and_then_forgotten_oldest_first():
    core = Reconciler()
    forgotten: list[Action] = []
    for number in range(EXITED_RETAINED_MAX + 2):
        status = exited(f"default/job.{number}", number + 1, sequence=number + 1)
        core.observe(status)
        forgotten.extend(core.committed([status], index=number + 1))
    assert forgotten == [ForgetWorkload("default/job.0", 1), ForgetWorkload("default/job.1", 2)]


# --- arbitrary event orders ------------------------------------------------------------------------

ALLOCATIONS = ("default/a.0", "default/b.0")
keys = st.tuples(st.sampled_from(ALLOCATIONS), st.integers(1, 4))
key_sets = st.lists(keys, max_size=4, unique=True)
sets = st.tuples(st.just("desired"), st.integers(0, 2), st.integers(0, 12), key_sets, key_sets)
events = st.tuples(st.sampled_from(["started", "exited", "commit", "refused"]), keys)
steps = st.lists(st.one_of(sets, events, st.just(("reconnect",))), max_size=40)


class Sandboxer:
    """A model of the sandboxer: an attempt runs once, sequence numbers increase, and an exit is final."""

    def __init__(self) -> None:
        self.records: dict[tuple[str, int], AllocationStatus] = {}
        self.sequence = 0

    def change(self, key: tuple[str, int], state: str) -> AllocationStatus:
        self.sequence += 1
        how = Exit(0, None, "exited", True) if state == EXITED else None
        self.records[key] = AllocationStatus(key[0], key[1], self.sequence, state, 1, "/a", how)
        return self.records[key]


@settings(max_examples=examples(400), deadline=None)
@given(steps)
def test_no_order_of_sets_events_and_reconnects_breaks_the_rules(script):
    core, sandboxer = Reconciler(), Sandboxer()
    ordered_stops: set[tuple[str, int]] = set()
    assigned: set[tuple[str, int]] = set()
    seen = (-1, -1)
    ordered_starts: list[tuple[str, int]] = []
    index = 100

    for step in script:
        actions: tuple[Action, ...] = ()
        if step[0] == "desired":
            _, generation, at, wanted, unwanted = step
            before = core.live()
            actions = core.apply_desired(
                desired(
                    at,
                    *(assignment(*key) for key in wanted),
                    stops=tuple(stop(*key) for key in unwanted),
                    generation=generation,
                )
            )
            if (generation, at) < seen:
                assert actions == ()
                assert core.live() == before
                continue
            seen = (generation, at)
            ordered_stops |= set(unwanted)
            assigned |= set(wanted)
        elif step[0] == "reconnect":
            ordered_starts = [key for key in ordered_starts if key in sandboxer.records]
            actions = core.adopt(list(sandboxer.records.values()), sandboxer.sequence)
        elif step[0] == "started" and step[1] in ordered_starts and step[1] not in sandboxer.records:
            actions = core.observe(sandboxer.change(step[1], RUNNING))
        elif step[0] == "exited" and step[1] in sandboxer.records:
            if sandboxer.records[step[1]].state == RUNNING:
                actions = core.observe(sandboxer.change(step[1], EXITED))
                assert reports(actions) == [sandboxer.records[step[1]]], (
                    "every exit is told: nothing else frees capacity"
                )
        elif step[0] == "refused" and step[1] in ordered_starts and step[1] not in sandboxer.records:
            actions = core.start_rejected(*step[1], "why", retry=True)
            ordered_starts.remove(step[1])
        elif step[0] == "commit" and step[1] in sandboxer.records:
            index += 1
            actions = core.committed([sandboxer.records[step[1]]], index)

        for key in stopped(actions):
            assert key in ordered_stops, "only a stop order of the very epoch stops"
        for key in started(actions):
            assert key in assigned
            assert key not in ordered_stops, "a stopped epoch never starts"
            assert key not in sandboxer.records, "an epoch runs once"
            assert key not in ordered_starts, "an order is given once a connection"
            ordered_starts.append(key)
        live = [allocation for allocation, _ in core.live()]
        assert len(live) == len(set(live)), "one attempt of an allocation at a time"


def test_starts_carry_the_registration_of_the_newest_set():
    reconciler = Reconciler()
    (start,) = reconciler.apply_desired(Desired(3, 10, (assignment(),), (), 7))
    assert isinstance(start, StartWorkload)
    assert (start.generation, start.registration) == (3, 7)
    reconciler.start_rejected("default/web.0", 10, "no-lease", retry=True)
    reconciler.apply_desired(Desired(3, 11, (), (), 9))
    assert reconciler.plan() == (), "a set that no longer names it does not start it"


def test_only_known_unsure_attempts_are_reported():
    reconciler = Reconciler()
    reconciler.apply_desired(desired(10, assignment()))
    unsure = (("default/web.0", 10), ("default/web.1", 11))
    assert reports(reconciler.apply_desired(Desired(0, 11, (assignment(),), (), 0, unsure))) == [], (
        "it is only starting"
    )
    reconciler.observe(running())
    assert reports(reconciler.apply_desired(Desired(0, 12, (assignment(),), (), 0, unsure))) == [running()]


def test_newer_generation_gets_committed_reports_again():
    core = Reconciler()
    lives, ended = assignment("default/web.1", 11), assignment()
    core.apply_desired(desired(12, lives, ended, generation=1))
    core.observe(running())
    core.observe(running("default/web.1", 11, 2))
    core.observe(exited(sequence=3))
    core.committed((running(), running("default/web.1", 11, 2), exited(sequence=3)), 13)
    actions = core.apply_desired(desired(5000, lives, ended, generation=2))
    assert reports(actions) == [running("default/web.1", 11, 2), exited(sequence=3)]
    assert started(actions) == [], "it is told how it ended, and may place another attempt"
    core.committed(reports(actions), 5001)
    assert core.apply_desired(desired(5002, lives, ended, generation=2)) == (), "once"


def test_exit_status_is_kept_if_the_sandboxer_died_before_journaling_it():
    core = Reconciler()
    ended = AllocationStatus("default/a.0", 4, 7, "exited", 9, "/a", Exit(3, None, ExitReason.EXITED, True))
    lost = AllocationStatus("default/a.0", 4, 1, "exited", 9, "/a", Exit(None, None, ExitReason.LOST, False))
    core.adopt([], sequence=0)
    core.observe(ended)
    [report] = [action.status for action in core.adopt([lost], sequence=1) if isinstance(action, Report)]
    assert (report.sequence, report.exit.code, report.exit.status_known) == (1, 3, True)
    other = Reconciler()
    [report] = [action.status for action in other.adopt([lost], sequence=1) if isinstance(action, Report)]
    assert not report.exit.status_known, "nobody saw it"


def test_adopted_init_containers_are_resumed_reported_or_forgotten() -> None:
    resumed, orphan, ended = ("default/web.0", 10), ("default/web.1", 10), ("default/web.2", 10)
    reconciler = Reconciler()
    assert reconciler.adopt([], 5, {resumed: True, orphan: True, ended: False}) == ()
    assert reconciler.live() == (resumed, orphan, ended), "their volumes and images are kept"
    actions = reconciler.apply_desired(desired(20, assignment(), assignment(orphan[0], 15)))
    assert actions == (ForgetWorkload(*ended), StartWorkload(assignment()))
    assert reconciler.unknown() == (orphan,)
    assert StartWorkload(assignment(orphan[0], 15)) in reconciler.never_started(*orphan)


@pytest.mark.parametrize("is_assigned", [True, False])
@pytest.mark.parametrize("was_stopped_as_unknown", [True, False])
@pytest.mark.parametrize("report_is", ["unacknowledged", "retained", "forgotten"])
def test_provisional_exit_that_was_committed_before_the_merge_is_reported_again(
    report_is: str, was_stopped_as_unknown: bool, is_assigned: bool
) -> None:
    epoch = 1 << 52
    assert is_provisional(epoch)
    reconciler = Reconciler(retained_max=0 if report_is == "forgotten" else 1)
    report, stops = exited(epoch=epoch), (stop(epoch=epoch),)
    reconciler.adopt([running(epoch=epoch)], 1)
    if was_stopped_as_unknown:
        reconciler.apply_desired(desired(20, stops=stops))
    reconciler.observe(report)
    if report_is != "unacknowledged":
        reconciler.committed([report], 25)

    merged = desired(30, assignment(epoch=epoch)) if is_assigned else desired(30, stops=stops)
    actions = reconciler.apply_desired(merged)

    [repeated] = reports(actions)
    assert (repeated.epoch, repeated.state, started(actions)) == (epoch, EXITED, [])
    assert repeated == report or report_is == "forgotten"
    reconciler.committed([repeated], 35)
    assert reconciler.apply_desired(desired(35)) == ()


def test_exits_in_one_namespace_do_not_delete_the_logs_of_another() -> None:
    reconciler = Reconciler(retained_max=3)
    allocations = ["quiet/web.0", *(f"busy/web.{number}" for number in range(4))]
    forgotten = reconciler.committed([exited(allocation, epoch=1) for allocation in allocations], 25)
    assert forgotten == (ForgetWorkload("busy/web.0", 1), ForgetWorkload("busy/web.1", 1))


@pytest.mark.parametrize("generation", [0, 1])
def test_exit_that_is_committed_again_counts_once_for_its_namespace(generation: int) -> None:
    reconciler = Reconciler(retained_max=2)
    reconciler.apply_desired(desired(20))
    reconciler.committed([exited("quiet/web.0", epoch=1)], 25)
    reconciler.apply_desired(desired(30, generation=generation))
    allocations = ["quiet/web.0", "busy/web.0", "busy/web.1"]
    forgotten = reconciler.committed([exited(allocation, epoch=1) for allocation in allocations], 35)
    assert forgotten == (ForgetWorkload("busy/web.0", 1),)

"""Status reports: ordering, duplicates, unknown workloads and freeing capacity."""

from __future__ import annotations

import pytest

from scheduler.model import commands
from scheduler.model.types import Exit
from scheduler.state.tables.allocations import HISTORY_KEPT
from tests.support.scheduler.scheduler_world import BAD, LOST, OK, OOM, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, next_due_ms, node_detail, pending


def placed(**changes: object) -> SchedulerWorld:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(**changes))
    world.schedule()
    return world


def node_of(world: SchedulerWorld) -> str:
    return str(world.formatted("default/web.0").node)


def due(world: SchedulerWorld) -> list[str]:
    return [item.allocation for item in pending(world.state, world.now_ms)]


def test_a_running_report_shows_pid_and_cgroup() -> None:
    world = placed()
    done = world.runs("default/web.0")
    assert (done.applied, done.stale, done.unknown, done.changes) == (1, 0, (), ())
    shown = world.formatted("default/web.0")
    assert (shown.state, shown.pid, shown.cgroup) == ("running", 4242, "/skerry/default/web.0")
    assert job_detail(world.state, "default/web").state == "running"


def test_applied_reports_are_traced_but_not_returned_to_remote_callers() -> None:
    world = placed()
    done = world.runs("default/web.0")
    epoch = world.formatted("default/web.0").epoch
    ((kind, fields),) = done.traced
    assert (kind, fields["index"], fields["node"]) == ("status", done.index, node_of(world))
    ((allocation, of_epoch, sequence, state),) = fields["reports"]
    assert (allocation, of_epoch, state) == ("default/web.0", epoch, "running")
    assert sequence >= 0
    assert (done.for_caller().taken, done.for_caller().applied) == ((), 1)


def test_only_the_exit_report_frees_capacity() -> None:
    world = placed(ports=(80,))
    node = node_of(world)
    world.runs("default/web.0")
    world.stop()
    world.cordon(node)
    assert world.free(node)[0] == 3900
    done = world.ends("default/web.0", STOPPED)
    assert world.free(node) == (4000, 4 << 30, 1000)
    assert [(kind, fields["do"]) for kind, fields in done.changes] == [("place", "release")]
    assert node_detail(world.state, node).ports == []


def test_a_repeated_or_older_report_is_stale() -> None:
    world = placed()
    world.report("default/web.0", "running", sequence=5)
    assert world.report("default/web.0", "running", sequence=5).stale == 1
    assert world.report("default/web.0", "exited", OK, sequence=4).stale == 1
    assert world.state_of("default/web.0") == "running"
    assert world.report("default/web.0", "exited", OK, sequence=6).applied == 1
    assert world.report("default/web.0", "exited", BAD, sequence=7).stale == 1
    assert world.formatted("default/web.0").exit.code == 0


def test_running_report_after_the_exit_is_stale() -> None:
    world = placed(kind="batch")
    epoch, node = world.formatted("default/web.0").epoch, node_of(world)
    world.report("default/web.0", "exited", OK, sequence=9)
    done = world.report("default/web.0", "running", epoch=epoch, node=node, sequence=8)
    assert (done.stale, done.unknown) == (1, ())
    assert world.state_of("default/web.0") == "complete"


def test_ended_attempt_reported_as_running_is_unknown() -> None:
    world = placed(kind="batch")
    epoch, node = world.formatted("default/web.0").epoch, node_of(world)
    world.report("default/web.0", "exited", LOST, sequence=9)
    done = world.report("default/web.0", "running", epoch=epoch, node=node, sequence=10)
    assert done.unknown == (("default/web.0", epoch),)


def test_reports_of_an_unregistered_incarnation_or_node_are_refused_whole() -> None:
    world = placed()
    assert world.report("default/web.0", "exited", OK, incarnation="i0").code == "stale-incarnation"
    assert world.report("default/web.0", "exited", OK, node="a9").code == "no-such-node"
    assert world.state_of("default/web.0") == "placed"


def test_attempt_reported_by_the_wrong_node_is_unknown_on_that_node() -> None:
    world = placed()
    epoch, other = world.formatted("default/web.0").epoch, "a2" if node_of(world) == "a1" else "a1"
    done = world.report("default/web.0", "running", node=other)
    assert done.unknown == (("default/web.0", epoch),)
    assert world.report("default/web.0", "exited", OK, node=other).unknown == ()
    assert world.state_of("default/web.0") == "placed"


def test_unknown_work_gets_a_stop_record_until_its_exit_is_reported() -> None:
    world = placed()
    node = node_of(world)
    assert world.report("default/gone.0", "running", node=node, epoch=3).unknown == (("default/gone.0", 3),)
    done = world.apply(commands.StopUnknown(node, (("default/gone.0", 3),), world.now_ms))
    assert done.stops == (("default/gone.0", 3),)
    assert world.state.changed_nodes(done.index - 1) == [node], "it is told at once"
    _, stops = world.state.desired_for(node)
    assert [(stop.allocation, stop.epoch, stop.index) for stop in stops] == [("default/gone.0", 3, done.index)]
    assert world.report("default/gone.0", "running", node=node, epoch=3).unknown == ()
    again = world.apply(commands.StopUnknown(node, (("default/gone.0", 3),), world.now_ms))
    assert world.state.desired_for(node)[1][0].index == done.index != again.index
    world.report("default/gone.0", "exited", STOPPED, node=node, epoch=3)
    assert world.state.desired_for(node)[1] == ()


def test_wanted_attempt_named_in_stop_unknown_is_not_stopped() -> None:
    world = placed()
    node, epoch = node_of(world), world.formatted("default/web.0").epoch
    assert world.apply(commands.StopUnknown(node, (("default/web.0", epoch),), world.now_ms)).stops == ()
    assert len(world.state.desired_for(node)[0]) == 1
    other = "a2" if node == "a1" else "a1"
    assert world.apply(commands.StopUnknown(other, (("default/web.0", epoch),), world.now_ms)).stops != ()
    assert world.apply(commands.StopUnknown("a9", (), world.now_ms)).code == "no-such-node"


@pytest.mark.parametrize(
    ("end", "state"), [(OK, "complete"), (BAD, "failed"), (OOM, "failed"), (LOST, "lost"), (STOPPED, "stopped")]
)
def test_the_exit_decides_the_state_and_is_shown_as_reported(end: Exit, state: str) -> None:
    world = placed()
    world.ends("default/web.0", end)
    shown = world.formatted("default/web.0")
    assert shown.state == state
    assert shown.exit.reason == end.reason
    assert (shown.exit.code, shown.exit.signal) == (end.code, end.signal)


def test_an_exit_without_evidence_is_lost_never_success() -> None:
    world = placed(kind="batch")
    world.report("default/web.0", "exited", None)
    shown = world.formatted("default/web.0")
    assert (shown.state, shown.exit.code, shown.exit.status_known) == ("lost", None, False)


def test_a_crashing_service_restarts_with_growing_back_off_from_the_committed_exit_time() -> None:
    world = placed()
    waits = []
    for _ in range(7):
        world.now_ms += 10
        world.ends("default/web.0", BAD)
        due_at = next_due_ms(world.state)
        assert due_at is not None
        waits.append(due_at - world.now_ms)
        assert due(world) == []
        world.now_ms = due_at
        assert due(world) == ["default/web.0"]
        world.schedule()
    assert waits == [1000, 2000, 4000, 8000, 16_000, 30_000, 30_000]
    assert world.formatted("default/web.0").attempt == 8


def test_running_for_a_minute_resets_the_back_off() -> None:
    world = placed()
    for wait_ms in (1000, 2000):
        world.ends("default/web.0", BAD)
        assert next_due_ms(world.state) == world.now_ms + wait_ms
        world.now_ms += 30_000
        world.schedule()
    world.runs("default/web.0")
    world.now_ms += 60_000
    world.ends("default/web.0", BAD)
    assert next_due_ms(world.state) == world.now_ms + 1000


def test_a_batch_allocation_stays_failed_after_its_limit_of_failures() -> None:
    world = placed(kind="batch", backoff_limit=2)
    for _ in range(3):
        assert job_detail(world.state, "default/web").state != "failed"
        world.ends("default/web.0", BAD)
        world.now_ms += 60_000
        world.schedule()
    assert world.formatted("default/web.0").attempt == 3
    assert job_detail(world.state, "default/web").state == "failed"
    assert due(world) == []


def test_lost_attempts_do_not_count_as_failures() -> None:
    world = placed(kind="batch", backoff_limit=1)
    for end in (LOST, LOST, BAD, LOST):
        world.ends("default/web.0", end)
        world.now_ms += 60_000
        assert len(world.schedule().placed) == 1
    world.ends("default/web.0", BAD)
    assert job_detail(world.state, "default/web").state == "failed"


def test_the_last_attempts_are_kept_newest_first() -> None:
    world = placed()
    for _ in range(HISTORY_KEPT + 3):
        world.ends("default/web.0", OOM)
        world.now_ms += 60_000
        world.schedule()
    shown = world.formatted("default/web.0")
    assert [old.attempt for old in shown.previous] == [7, 6, 5, 4]
    assert {old.exit.reason for old in shown.previous} == {"oom"}
    table = world.state.store.attempts.table
    assert table.rows_used() == HISTORY_KEPT + 1


def test_only_changed_nodes_are_listed_for_sync() -> None:
    world = SchedulerWorld(*(f"a{n}" for n in range(20)))
    world.submit(job())
    before = world.state.index
    world.schedule()
    assert world.state.changed_nodes(before) == [node_of(world)]
    before = world.state.index
    world.runs("default/web.0")
    assert world.state.changed_nodes(before) == []
    world.stop()
    assert world.state.changed_nodes(before) == [node_of(world)]
    assert world.state.changed_nodes(world.state.index) == []
    assert len(world.state.changed_nodes(0)) == 20


@pytest.mark.parametrize("reporter", ["a1", "a2"])
def test_image_report_does_not_hide_an_earlier_placement(reporter: str) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    before = world.state.index
    world.plan(world.at("default/web.0", "a1"))
    world.apply(commands.SetNodeImages(reporter, ("docker.io/library/redis:7",)))
    assert world.state.changed_nodes(before) == ["a1"]


def test_free_text_in_reports_is_truncated() -> None:
    world = placed()
    world.ends("default/web.0", Exit(None, None, "start-failed", False, "x" * 10**5))
    assert len(world.formatted("default/web.0").exit.detail) == 1024

"""An entry that crashes apply names its job, and no longer fails once that job is set aside."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from raft.messages import COMMAND, Entry
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import Taint, TaintEffect
from scheduler.replication.failed_entries import FailedEntry, describe_failure
from scheduler.state.apply.jobs.job_lifecycle import set_aside
from scheduler.state.blame import WorkingOn
from scheduler.state.store import StateStore
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job

NODES = {"first": "a1", "bad": "a2", "last": "a3"}
EVICTING = Taint(key="broken", value="", effect=TaintEffect.NO_EXECUTE)


@pytest.fixture
def world() -> SchedulerWorld:
    made = SchedulerWorld(*NODES.values())
    for name in NODES:
        made.submit(job(name, kind="batch"))
    return made


def plant(monkeypatch: pytest.MonkeyPatch, method: str, triggers: Any) -> None:
    original = getattr(StateStore, method)

    def planted(*args: Any, **options: Any) -> Any:
        assert not triggers(*args), "planted"
        return original(*args, **options)

    monkeypatch.setattr(StateStore, method, planted)


def plan_all(world: SchedulerWorld) -> commands.Plan:
    return commands.Plan(tuple(world.at(f"default/{name}.0", node) for name, node in NODES.items()), "n1", "", 1)


def crash_and_recover(world: SchedulerWorld, command: commands.Command) -> FailedEntry:
    before = world.state.freeze()
    with pytest.raises(AssertionError, match="planted") as raised:
        world.apply(command)
    state = FSM()
    state.thaw(before)
    set_aside(state.store, state.store.jobs.by_id["default/bad"], state.index, world.now_ms)
    world.state.restore(state.index, state.term, state.freeze().chunks())
    return describe_failure(Entry(1, state.index + 1, COMMAND, world.log[-1]), raised.value)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_crashing_report_in_a_batch_succeeds_after_quarantine(
    world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch, is_stopping: bool
) -> None:
    world.apply(plan_all(world))
    parts = []
    for name, node in NODES.items():
        end = BAD if name == "bad" else OK
        status = commands.AllocationStatus(f"default/{name}.0", world.state.index, 1, "exited", 1, "", end)
        parts.append(commands.ReportStatus(node, "i1", (status,), 1))
    reports = commands.ReportStatuses(tuple(parts), 1)
    if is_stopping:
        world.stop("bad")
    plant(monkeypatch, "end", lambda store, row, end: end == BAD)

    failure = crash_and_recover(world, reports)
    assert "(ReportStatuses, job default/bad, node a2)" in failure.message
    assert f"--until-index {world.state.index} --quarantine default/bad " in failure.hint
    assert [order.allocation for order in world.state.desired_for("a2")[1]] == ["default/bad.0"]
    world.apply(reports)
    assert [world.state.job_state(f"default/{name}") for name in NODES] == ["complete", "quarantined", "complete"]
    world.stop("bad")
    world.apply(reports)
    assert (world.state.job_state("default/bad"), world.state.desired_for("a2")) == ("stopped", ((), ()))


def test_crashing_placement_in_a_plan_succeeds_after_quarantine(
    world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch, "place_many", lambda store, record, *_: record.name == "bad")
    plan = plan_all(world)
    assert "(Plan, job default/bad, node a2)" in crash_and_recover(world, plan).message
    assert len(world.apply(plan).placed) == 2
    assert not world.schedule().placed
    monkeypatch.undo()
    world.submit(job("bad", kind="batch"))
    assert len(world.schedule().placed) == 1


def test_command_that_names_no_job(world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    world.apply(plan_all(world))
    for name in NODES:
        world.ends(f"default/{name}.0")

    def forget(self: object, record: Any) -> None:
        assert record.name != "bad", "planted"

    monkeypatch.setattr(type(world.state.store.failures), "forget", forget)
    collect = commands.Collect(world.now_ms + 1, 0, 100, world.now_ms)
    assert "(Collect, job default/bad)" in crash_and_recover(world, collect).message
    assert world.apply(collect).jobs == ("default/first", "default/last")


def test_request_of_a_client_needs_no_quarantine(world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch, "note_finished", lambda store, record, _: record.replicas == 7)
    failure = crash_and_recover(world, commands.ScaleJob("default", "bad", 7, "scale", 1))
    assert "(ScaleJob, job default/bad)" in failure.message
    assert "--quarantine" not in failure.hint


def crash(world: SchedulerWorld, action: Any) -> FailedEntry:
    with pytest.raises(Exception, match="planted") as raised:
        action()
    entry = Entry(1, world.state.index + 1, COMMAND, world.log[-1])
    return describe_failure(entry, raised.value.with_traceback(None))


@pytest.mark.parametrize(
    "action",
    [
        lambda world: world.lose(*NODES.values()),
        lambda world: world.register("a2", incarnation="i2", boot="b2"),
        lambda world: world.apply(commands.SetNodeTaints(node="a2", put=(EVICTING,), remove=(), time_ms=1)),
    ],
    ids=["loss", "reboot", "taint"],
)
def test_change_of_a_node_names_the_job_without_a_traceback(
    world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch, action: Any
) -> None:
    world.apply(plan_all(world))
    plant(monkeypatch, "update_pending", lambda store, record, _: record.name == "bad")
    assert ", job default/bad, node a2)" in crash(world, lambda: action(world)).message


def test_crash_in_a_dependent_job_is_not_blamed_on_the_reported_one(
    world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.apply(plan_all(world))
    world.submit(job("dependent", depends_on=("default/first",)))
    plant(monkeypatch, "note_finished", lambda store, record, _: record.name == "dependent")
    assert "--quarantine default/dependent " in crash(world, lambda: world.ends("default/first.0")).hint


def test_crash_after_the_work_on_a_job_is_not_blamed_on_it(
    world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.apply(plan_all(world))
    world.ends("default/first.0")
    monkeypatch.setattr(type(world.state.store.merges), "prune", Mock(side_effect=AssertionError("planted")))
    collect = commands.Collect(world.now_ms + 1, 0, 100, world.now_ms)
    assert "(Collect)" in crash(world, lambda: world.apply(collect)).message


def test_guard_inside_the_work_on_another_job_names_its_own(world: SchedulerWorld) -> None:
    jobs = world.state.store.jobs

    def fail() -> None:
        with WorkingOn("default/first"), jobs.guard(jobs.by_id["default/bad"], "checking"):
            raise AssertionError("planted")

    assert ", job default/bad)" in crash(world, fail).message

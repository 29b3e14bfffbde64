"""An entry that crashes apply names its job, and no longer fails once that job is set aside."""

from __future__ import annotations

from typing import Any

import pytest

from raft.messages import COMMAND, Entry
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.replication.failed_entries import FailedEntry, describe_failure
from scheduler.state.apply.jobs.job_lifecycle import set_aside
from scheduler.state.store import StateStore
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job

NODES = {"first": "a1", "bad": "a2", "last": "a3"}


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

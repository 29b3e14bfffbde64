"""The state machine's part in a migration: reserving, choosing a method, committing and aborting."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.containers.task import NamedContainer
from scheduler.model.migration import Migration, MigrationReport, Phase, Step
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job

WEB = "default/web.0"


def running(**changes: Any) -> SchedulerWorld:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(**changes))
    world.plan(world.at(WEB, "a1"))
    world.runs(WEB)
    return world


def migrate(world: SchedulerWorld, node: str = "a2", **more: Any) -> Any:
    return world.apply(commands.Migrate(WEB, world.formatted(WEB).epoch, node, "test", world.now_ms, **more))


def record(world: SchedulerWorld) -> Migration:
    return world.state.store.migrations.all()[-1]


def tell(world: SchedulerWorld, node: str, step: Step, method: str = "") -> Phase:
    world.apply(commands.ReportMigration(node, (MigrationReport(record(world).id, step, method),), world.now_ms))
    copy = FSM()
    copy.restore(world.state.index, 1, world.state.freeze().chunks())
    assert copy.allocation(WEB) == world.state.allocation(WEB)
    return record(world).phase


def transferring() -> SchedulerWorld:
    world = running()
    migrate(world)
    tell(world, "a1", Step.OFFERED, "checkpoint")
    assert tell(world, "a2", Step.PREPARED) is Phase.TRANSFERRING
    return world


def test_destination_holds_its_capacity_but_owns_the_allocation_only_after_the_commit() -> None:
    world = transferring()
    assert (world.free("a1"), world.formatted(WEB).node) == (world.free("a2"), "a1")
    assert tell(world, "a1", Step.RECEIVED) is Phase.TRANSFERRING, "only the destination can report that"
    assert tell(world, "a2", Step.RECEIVED) is Phase.COMMITTED
    assert (world.formatted(WEB).node, len(world.state.desired_for("a1")[1])) == ("a2", 1)
    world.apply(commands.AbortMigration(record(world).id, "late", world.now_ms))
    assert tell(world, "a1", Step.FAILED) is Phase.COMMITTED
    assert tell(world, "a2", Step.RESUMED) is Phase.SUCCEEDED


def test_aborted_migration_cannot_be_committed_and_its_attempt_number_is_not_reused() -> None:
    world = transferring()
    assert tell(world, "a1", Step.FAILED) is Phase.ABORTING
    assert tell(world, "a2", Step.RECEIVED) is Phase.ABORTING
    assert tell(world, "a1", Step.RESUMED) is Phase.FAILED
    assert (world.formatted(WEB).node, len(world.state.desired_for("a2")[1])) == ("a1", 1)
    world.register("a3")
    migrate(world, "a3")
    assert [attempt.attempt for attempt in world.formatted(WEB).previous] == [3, 2]


def test_checkpoint_that_cannot_be_restored_is_reported_and_the_workload_is_replaced() -> None:
    world = transferring()
    tell(world, "a2", Step.RECEIVED)
    assert tell(world, "a2", Step.NOT_RESUMED) is Phase.FAILED
    assert "lost its memory state" in record(world).error
    assert world.state_of(WEB) == "stopping"


@pytest.mark.parametrize(
    ("change", "phase", "why"),
    [
        (lambda world: world.stop(), Phase.FAILED, "stopped"),
        (lambda world: world.submit(job(priority=7)), Phase.ABORTING, "changed"),
        (lambda world: world.lose("a1"), Phase.ABORTING, "a1 was lost"),
        (lambda world: world.lose("a2"), Phase.ABORTING, "a2 was lost"),
        (lambda world: world.ends(WEB), Phase.FAILED, "the old attempt ended"),
    ],
)
def test_change_of_the_job_or_a_node_aborts_it(change: Any, phase: Phase, why: str) -> None:
    world = transferring()
    change(world)
    assert (record(world).phase, len(world.state.desired_for("a2")[1])) == (phase, 1)
    assert why in record(world).error


def test_stop_start_waits_for_the_exit_and_respects_the_budget() -> None:
    world = running(on_disconnect="stop")
    migrate(world)
    tell(world, "a1", Step.OFFERED)
    assert tell(world, "a2", Step.PREPARED) is Phase.STOPPING
    world.ends(WEB, STOPPED)
    assert (record(world).phase, world.formatted(WEB).waiting) == (Phase.COMMITTED, False)
    world.runs(WEB)
    assert record(world).phase is Phase.SUCCEEDED
    world = running(on_disconnect="stop", available_min=1)
    migrate(world)
    tell(world, "a1", Step.OFFERED)
    assert (tell(world, "a2", Step.PREPARED), world.state_of(WEB)) == (Phase.FAILED, "running")


@pytest.mark.parametrize(("changes", "more"), [({"kind": "batch"}, {}), ({}, {"live_only": True})])
def test_workload_that_must_not_restart_stays(changes: dict[str, Any], more: dict[str, Any]) -> None:
    world = running(**changes)
    migrate(world, **more)
    assert (tell(world, "a1", Step.OFFERED), world.state_of(WEB)) == (Phase.FAILED, "running")


@pytest.mark.parametrize("offered", ["", "checkpoint"])
def test_live_migration_of_several_containers_is_refused_by_name(offered: str) -> None:
    world = running(containers=(NamedContainer(name="helper", command=("x",)),))
    migrate(world, live_only=True)
    assert tell(world, "a1", Step.OFFERED, offered) is Phase.FAILED
    assert "not possible: a job with several containers" in record(world).error


@pytest.mark.parametrize(("label", "live"), [("true", True), ("unavailable", False), ("", False)])
def test_criu_is_used_only_if_it_works_on_the_destination(label: str, live: bool) -> None:
    world = running()
    world.register("a3", labels={"skerry/driver.criu": label} if label else {})
    migrate(world, "a3")
    assert tell(world, "a1", Step.OFFERED, "criu") is Phase.PREPARING
    assert (record(world).method == "criu") is live


def test_refused_migration_changes_nothing() -> None:
    world = running()
    world.cordon("a2")
    assert [migrate(world, node).code for node in ("a1", "a2", "a9")] == ["destination-refused"] * 3
    assert not world.state.store.migrations.all()
    assert migrate(running(gang=True, replicas=1)).code == "cannot-migrate"


def test_one_namespace_cannot_take_all_migrations_of_a_node() -> None:
    world, codes = SchedulerWorld("a1", "a2"), []
    for number, namespace in enumerate(["greedy"] * 5 + ["other"]):
        allocation = f"{namespace}/web{number}.0"
        world.submit(job(f"web{number}", namespace=namespace, cpu_millicores=1))
        world.plan(world.at(allocation, "a1"))
        world.runs(allocation)
        command = commands.Migrate(allocation, world.formatted(allocation).epoch, "a2", "test", world.now_ms)
        codes.append(world.apply(command).code)
    assert codes == [""] * 4 + ["migration-busy", ""]

"""A live drain in the state machine, with the commands that the leader's controller would propose."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from chaos.checkers.migrations import live_drain_keeps_memory
from chaos.trace.migrations import stopped_epochs
from scheduler.controllers.migration import advance_due
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.containers.drivers import AVAILABLE, CRIU, OCI, driver_label
from scheduler.model.migration import LIVE_DRAIN, BatchState, MigrationReport, Step
from scheduler.state.apply.nodes import live_drain
from scheduler.state.apply.placement.moves import STALLED_MS
from scheduler.state.moves import Batch
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.traces.reworded import reworded_trace


class Drained(SchedulerWorld):
    """Two allocations of one job run on a1, whose live drain has begun."""

    def __init__(self, driver: Any = None) -> None:
        super().__init__()
        spec = job(replicas=2)
        if driver:
            task = replace(spec.workload.task, image="counter", runtime_class_name=driver)
            spec = replace(spec, workload=replace(spec.workload, task=task))
        for node in ("a1", "a2"):
            self.register(node, labels={driver_label(driver): AVAILABLE} if driver else None)
        self.submit(spec)
        self.plan(self.at("default/web.0", "a1"), self.at("default/web.1", "a1"))
        self.runs("default/web.0")
        self.runs("default/web.1")
        self.drain()

    def drain(self, node: str = "a1") -> Any:
        return self.apply(commands.SetNodeState(node, "draining", self.now_ms, live=True))

    def advance(self, *absent: str) -> None:
        """Act as a new leader that has only a snapshot."""
        restored = FSM()
        restored.restore(self.state.index, 1, self.state.freeze().chunks())
        assert advance_due(restored, self.now_ms, absent) == advance_due(self.state, self.now_ms, absent)
        while (command := advance_due(self.state, self.now_ms, absent)) is not None:
            self.apply(command)

    def tell(self, node: str, step: Step, method: str = "") -> None:
        [migration] = self.state.store.migrations.active
        self.apply(commands.ReportMigration(node, (MigrationReport(migration.id, step, method),), self.now_ms))

    def finish_migration(self) -> None:
        self.tell("a1", Step.OFFERED, "checkpoint")
        for step in (Step.PREPARED, Step.RECEIVED, Step.RESUMED):
            self.advance()
            assert self.node_state != "draining"
            self.tell("a2", step)

    @property
    def batch(self) -> Batch:
        batch = self.state.store.moves.get(LIVE_DRAIN, "a1")
        assert batch is not None
        return batch

    @property
    def node_state(self) -> str:
        entry = self.state.registration("a1")
        assert entry is not None
        return entry.state.value


def test_node_is_drained_only_after_its_allocations_have_moved_one_at_a_time() -> None:
    world = Drained()
    for _ in range(2):
        world.advance()
        assert world.drain().outcome == "unchanged", "a second request joins the first"
        world.finish_migration()
    world.advance()
    assert (world.node_state, world.batch.state) == ("draining", BatchState.DONE)
    assert [world.formatted(f"default/web.{ordinal}").node for ordinal in range(2)] == ["a2", "a2"]


def test_allocations_that_cannot_keep_their_memory_are_left_to_the_drain() -> None:
    world = Drained()
    world.ends("default/web.1")
    world.advance()
    world.tell("a1", Step.OFFERED)
    world.advance()
    assert (world.node_state, world.formatted("default/web.0").node) == ("draining", "a1")
    assert world.batch.outcomes[-1].why == "default/web.1 no longer runs on a1"


@pytest.mark.parametrize("succeeding", [0, 1])
def test_failed_migration_leaves_the_node_cordoned(succeeding: int) -> None:
    world = Drained()
    world.advance()
    for _ in range(succeeding):
        world.finish_migration()
        world.advance()
    world.tell("a1", Step.FAILED)
    world.advance()
    assert (world.node_state, world.batch.code) == ("cordoned", "migration-failed")
    assert not world.state.store.migrations.active


@pytest.mark.parametrize(("driver", "state"), [("gvisor", "cordoned"), ("oci", "draining"), (None, "draining")])
@pytest.mark.parametrize("is_lost", [False, True])
def test_unready_allocation_is_left_to_the_drain_only_if_it_could_not_keep_its_memory(
    driver: str | None, state: str, is_lost: bool
) -> None:
    world = Drained(driver)
    if is_lost:
        world.lose("a1")
    else:
        for ordinal in range(2):
            world.report(f"default/web.{ordinal}", "running", ready=False)
    world.advance()
    assert (world.node_state, world.state.store.migrations.all()) == (state, ())


def test_allocation_in_its_backoff_has_no_memory_to_keep() -> None:
    world = Drained("gvisor")
    for ordinal in range(2):
        world.crashes(f"default/web.{ordinal}")
    world.advance()
    assert world.node_state == "draining"


def with_criu(*nodes: str) -> Drained:
    """Return a drain of `oci` allocations in a cluster of a1, a2 and a3, in which `nodes` have CRIU."""
    world = Drained(OCI)
    for node in ("a1", "a2", "a3"):
        drivers = (OCI, CRIU) if node in nodes else (OCI,)
        world.register(node, labels={driver_label(driver): AVAILABLE for driver in drivers})
    return world


@pytest.mark.parametrize("destination", ["a2", "a3"])
def test_oci_allocation_goes_to_the_node_with_criu(destination: str) -> None:
    world = with_criu("a1", destination)
    world.advance()
    world.tell("a1", Step.OFFERED, CRIU)
    assert [(migration.destination, migration.method) for migration in world.state.store.migrations.active] == [
        (destination, CRIU)
    ]


def test_drain_waits_for_a_node_with_criu_that_has_no_session() -> None:
    world = with_criu("a1", "a3")
    world.advance("a3")
    assert (world.batch.state, world.state.store.migrations.active) == (BatchState.RUNNING, ())


def test_oci_allocations_are_left_to_the_drain_if_they_fit_on_no_node_with_criu() -> None:
    world = with_criu("a1", "a3")
    world.cordon("a3")
    for _ in range(2):
        world.advance()
        world.tell("a1", Step.OFFERED, CRIU)
    world.advance()
    assert (world.node_state, world.batch.state) == ("draining", BatchState.DONE)


def test_drain_fails_without_a_destination_and_can_be_retried() -> None:
    world = Drained()
    world.cordon("a2")
    world.advance()
    assert (world.node_state, world.batch.error) == ("cordoned", "default/web.0 fits on no other node")
    world.cordon("a2", "ready")
    world.drain()
    world.advance()
    assert world.state.store.migrations.active


def test_drain_waits_for_a_destination_without_a_session_but_not_for_ever() -> None:
    world = Drained()
    world.advance("a2")
    assert (world.batch.state, world.state.store.migrations.active) == (BatchState.RUNNING, ())
    world.now_ms += STALLED_MS
    world.advance("a2")
    assert (world.node_state, "stalled" in world.batch.error) == ("cordoned", True)


@pytest.mark.parametrize("state", ["ready", "cordoned", "draining"])
def test_another_node_state_cancels_the_waiting_moves(state: str) -> None:
    world = Drained()
    late = advance_due(world.state, world.now_ms)
    assert late is not None
    world.cordon("a1", state)
    world.apply(late)
    world.advance()
    assert (world.node_state, world.state.store.migrations.all()) == (state, ())


def test_repeated_command_starts_no_other_move() -> None:
    world = Drained()
    command = advance_due(world.state, world.now_ms)
    assert command is not None
    world.apply(command)
    world.finish_migration()
    assert not world.apply(command).changes


def test_number_of_live_drains_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_drain, "DRAINS_MAX", 1)
    world = Drained()
    assert world.drain("a2").code == "migration-busy"
    world.now_ms += STALLED_MS
    world.advance()
    assert (world.drain("a2").ok, len(world.state.store.moves.named)) == (True, 1)


class Traced(Drained):
    def __init__(self) -> None:
        self.events: list[Any] = []
        super().__init__()

    def apply(self, command: Any) -> Any:
        result = super().apply(command)
        self.events += result.changes
        return result


def test_checker_finds_the_migrations_of_a_drain_whatever_their_reason() -> None:
    world = Traced()
    world.advance()
    too_early = ("live-drain", {"do": "done", "index": world.state.index + 1, "node": "a1", "why": ""})
    applied = ("apply", {"first": 1, "index": world.state.index + 1, "ph": ""})
    assert live_drain_keeps_memory(reworded_trace([*world.events, too_early, applied])).ok is False


@pytest.mark.parametrize("step", [Step.RESUMED, Step.NOT_RESUMED])
def test_trace_shows_whether_an_aborted_migration_stopped_its_source(step: Step) -> None:
    world = Traced()
    world.advance()
    world.tell("a1", Step.OFFERED, "checkpoint")
    world.tell("a2", Step.PREPARED)
    world.tell("a1", Step.FAILED)
    world.tell("a1", step)
    failed = reworded_trace(world.events).kind("migrate")[-1]
    assert (failed.number("source_epoch") in stopped_epochs(failed)) == (step is Step.NOT_RESUMED)


def test_drain_waits_for_the_first_report_of_a_returned_node() -> None:
    world = Drained("gvisor")
    world.lose("a1")
    world.register("a1", labels={driver_label("gvisor"): AVAILABLE})
    world.advance()
    world.runs("default/web.0")
    world.advance()
    assert world.state.store.migrations.active

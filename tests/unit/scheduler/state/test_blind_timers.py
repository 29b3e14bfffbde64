"""Every timer that stops or takes away something stands still during blind time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.progress import check_progress
from scheduler.controllers.migration import MigrationController
from scheduler.model import commands
from scheduler.model.batch import BatchRules
from scheduler.model.lifecycle import Phase
from scheduler.model.types import UpdatePolicy
from scheduler.state.apply.jobs.deployment import rollout_due, step_of
from scheduler.state.apply.jobs.gang_lifecycle import next_gang_action
from scheduler.state.apply.placement import moves, surplus
from scheduler.state.apply.placement.reservation import reservation_due
from tests.support.scheduler.forks import WEB, WEB_0, ForkedWorld, available
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, job

HOUR_MS = 3_600_000
UPDATE = UpdatePolicy(unavailable_max=1, deadline_ms=60_000)
HasExpired = Callable[[], bool]


def start(world: SchedulerWorld, node: str = "a1") -> None:
    assert world.plan(world.at(WEB_0, node)).placed
    world.runs(WEB_0)


def migration(world: SchedulerWorld) -> HasExpired:
    world.submit(job())
    start(world)
    world.apply(commands.Migrate(WEB_0, world.formatted(WEB_0).epoch, "a2", "test", world.now_ms))
    consensus = AsyncMock()
    controller = MigrationController(
        absent=tuple,
        is_outage=lambda: False,
        consensus=consensus,
        state=world.state,
        wall_ms=lambda: world.now_ms,
        log=Mock(),
    )

    def is_aborted() -> bool:
        asyncio.run(controller._abort_overdue())
        return consensus.propose.called

    return is_aborted


def live_drain(world: SchedulerWorld) -> HasExpired:
    migration(world)  # the drain waits for it
    world.apply(commands.SetNodeState("a1", "draining", world.now_ms, live=True))
    (batch,) = world.state.store.moves.running()
    return lambda: moves.next_step(world.state.store, batch, world.now_ms) is not None


def gang(world: SchedulerWorld) -> HasExpired:
    world.submit(job(gang=True, replicas=2, cpu_millicores=4000))
    world.schedule()
    world.cordon(world.formatted(WEB_0).node)
    world.ends(WEB_0, BAD)
    world.now_ms += 5_000
    store = world.state.store
    world.apply(reservation_due(store, world.now_ms))
    return lambda: next_gang_action(store, store.jobs.by_id[WEB], world.now_ms, lambda _: False) == "requeue"


def restart_hold(world: SchedulerWorld) -> HasExpired:
    world.submit(job(kind="batch"))
    start(world)
    world.submit(job("neighbour"))
    world.plan(world.at("default/neighbour.0", "a1"))
    world.submit(job(kind="batch", cpu_millicores=4000))
    world.ends(WEB_0, STOPPED)
    store = world.state.store

    def is_released() -> bool:
        if (command := reservation_due(store, world.now_ms)) is not None:
            world.apply(command)
        return not store.placeholders.by_job

    return is_released


def surplus_copy(world: SchedulerWorld) -> HasExpired:
    spec = job(on_disconnect="replace")
    world.submit(replace(spec, workload=replace(spec.workload, network="host")))
    start(world)
    world.lose("a1")
    world.schedule()
    world.report(WEB_0, "running", ready=False)
    world.register("a1")
    ((row, _),) = world.state.store.attempts.deferred_ms.items()
    return lambda: surplus.is_stop_due(world.state.store, row, world.now_ms)


def rollout(world: SchedulerWorld) -> HasExpired:
    world.submit(available(update=UPDATE))
    start(world)
    world.submit(available(update=UPDATE, command=("new",)))
    store = world.state.store
    while (command := rollout_due(store, world.now_ms, list(store.jobs.rolling))[0]) is not None:
        world.apply(command)
    return lambda: is_stalled(world)


def is_stalled(world: SchedulerWorld) -> bool:
    store = world.state.store
    return step_of(store, store.jobs.by_id[WEB], world.now_ms).phase is Phase.STALLED


@pytest.mark.parametrize("timer", [migration, live_drain, gang, restart_hold, surplus_copy, rollout])
def test_timer_stands_still(timer: Callable[[SchedulerWorld], HasExpired]) -> None:
    world = SchedulerWorld("a1", "a2")
    has_expired = timer(world)
    world.state.store.blind_time.add(world.now_ms, world.now_ms + HOUR_MS)
    world.now_ms += HOUR_MS
    assert not has_expired()
    world.now_ms += HOUR_MS
    assert has_expired()


def rolling_with_stamps() -> SchedulerWorld:
    world = SchedulerWorld("a1", "a2")
    world.now_ms = 1_800_000_000_000
    rollout(world)
    world.state.store.jobs.history.advance(1000 * world.now_ms)
    return world


def test_time_before_a_fork_does_not_count() -> None:
    world = rolling_with_stamps()
    world.now_ms += HOUR_MS
    side = ForkedWorld(world, 1, "a1")
    for has_stalled in (False, True):
        side.register("a1")
        assert is_stalled(side) == has_stalled
        side.now_ms += HOUR_MS


def test_rollout_does_not_stall_between_entries_while_all_nodes_are_lost() -> None:
    world = rolling_with_stamps()
    world.lose("a1", "a2")
    world.now_ms += HOUR_MS
    assert not is_stalled(world)


def test_oracle_accepts_no_blind_time_after_the_recovery() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch", batch=BatchRules(job_timeout_seconds=5)))
    start(world)
    later_ms = world.now_ms + HOUR_MS
    world.state.store.blind_time.add(world.now_ms, later_ms)
    assert not check_progress(world.state, later_ms, recovered_ms=later_ms)
    assert "beyond its timeout" in check_progress(world.state, later_ms, recovered_ms=world.now_ms)

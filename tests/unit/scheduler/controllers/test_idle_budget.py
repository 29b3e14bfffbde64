"""Reservations for batch jobs pause once they have kept too much of their pool idle."""

from __future__ import annotations

import pytest

from scheduler.state.apply.placement.reservation import reservation_due
from scheduler.state.tables.idle_budgets import PAUSE_DELAYS_MAX, SAMPLE_MS
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.snapshots import restored

DELAY_MS = 4 * SAMPLE_MS
PAUSE_MS = PAUSE_DELAYS_MAX * DELAY_MS


def submit(world: SchedulerWorld, name: str, cpu_millicores: int, kind: str = "batch", **changes: object) -> None:
    world.submit(job(name, kind=kind, cpu_millicores=cpu_millicores, preemption="Never", **changes))
    world.schedule()


def holders_after(world: SchedulerWorld, wait_ms: int, delay_ms: int = DELAY_MS) -> list[str]:
    for _ in range(wait_ms // SAMPLE_MS):
        world.now_ms += SAMPLE_MS
        if command := reservation_due(world.state.store, world.now_ms, delay_ms):
            world.apply(command)
    return [reservation.job.name for reservation in world.state.store.holds.reservations()]


def after_a_long_reservation(running: tuple[int, ...] = (400, 200), kind: str = "batch") -> SchedulerWorld:
    world = SchedulerWorld("a1", cpu=1000)
    for number, cpu_millicores in enumerate(running):
        submit(world, f"running{number}", cpu_millicores)
    submit(world, "first", 1000, kind)
    assert holders_after(world, 5 * DELAY_MS) == ["first"], "a spent budget ends no reservation"
    world.stop("first")
    world.state = restored(world.state)
    return world


@pytest.mark.parametrize("cpu_millicores", [500, 1000])
def test_pause_follows_a_costly_reservation_and_is_bounded(cpu_millicores: int) -> None:
    world = after_a_long_reservation()
    submit(world, "next", cpu_millicores)
    assert holders_after(world, PAUSE_MS - SAMPLE_MS) == []
    assert holders_after(world, SAMPLE_MS) == ["next"]


@pytest.mark.parametrize(("running", "kind"), [((500, 500), "batch"), ((400, 200), "service")])
def test_busy_nodes_and_reservations_for_services_cost_nothing(running: tuple[int, ...], kind: str) -> None:
    world = after_a_long_reservation(running, kind)
    submit(world, "next", 1000)
    assert holders_after(world, SAMPLE_MS) == ["next"]


@pytest.mark.parametrize("changes", [{"kind": "service"}, {"priority": 1}, {"pool": "other"}])
def test_pause_spares_services_higher_priorities_and_other_pools(changes) -> None:
    world = after_a_long_reservation()
    world.register("b1", cpu=1000, pool="other")
    submit(world, "elsewhere", 100, pool="other")
    submit(world, "paused", 1000)
    submit(world, "next", 1000, **changes)
    assert holders_after(world, SAMPLE_MS) == ["next"]


def test_delay_of_zero_ends_a_pause() -> None:
    world = after_a_long_reservation()
    submit(world, "next", 1000)
    assert holders_after(world, SAMPLE_MS, delay_ms=0) == ["next"]


def test_majority_job_follows_another_without_prolonging_the_pause() -> None:
    world = after_a_long_reservation(running=(600,))
    submit(world, "half", 500)
    submit(world, "whole", 1000)
    assert holders_after(world, PAUSE_MS - SAMPLE_MS) == ["whole"]
    assert holders_after(world, SAMPLE_MS) == ["half"]


def test_each_pool_is_charged_once_per_sample() -> None:
    world = SchedulerWorld()
    for pool in ("east", "west"):
        world.register(pool, cpu=1000, pool=pool)
        submit(world, f"running-{pool}", 1000, pool=pool)
        submit(world, pool, 1000, pool=pool)
    assert holders_after(world, DELAY_MS) == ["east", "west"]
    assert reservation_due(world.state.store, world.now_ms, DELAY_MS) is None

"""An old backlog does not turn the queue into first come, first served."""

from __future__ import annotations

import pytest

from scheduler.explain.placement import explain
from scheduler.state.apply import clock_steps
from scheduler.state.apply.placement.reservation import COOLDOWN_DELAYS, WAITED_MS, reservation_due
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.snapshots import restored

DELAY_MS = 600_000
COOLDOWN_MS = COOLDOWN_DELAYS * DELAY_MS


def submit(world: SchedulerWorld, name: str, cpu_millicores: int = 1000, **changes: object) -> None:
    world.submit(job(name, **{"kind": "batch", "cpu_millicores": cpu_millicores, "preemption": "Never", **changes}))
    world.schedule()


def holders_after(world: SchedulerWorld, wait_ms: int, delay_ms: int = DELAY_MS) -> list[str]:
    world.now_ms += wait_ms
    if command := reservation_due(world.state.store, world.now_ms, delay_ms):
        world.apply(command)
    return [reservation.job.name for reservation in world.state.store.holds.reservations()]


def after_a_reservation(cpu_millicores: int = 500, waited_ms: int = DELAY_MS, kind: str = "batch") -> SchedulerWorld:
    """Return a node on which a job has just used a reservation, and "second" still waits."""
    world = SchedulerWorld("a1", cpu=1000)
    submit(world, "small", 100)
    submit(world, "running", 900)
    submit(world, "first", cpu_millicores, kind=kind)
    submit(world, "second", 1000 if kind == "batch" else 1000 - cpu_millicores)
    assert holders_after(world, waited_ms) == ["first"]
    world.ends(world.state.store.jobs.by_id["default/running"].allocation(0))
    world.schedule()
    assert world.state.store.jobs.by_id["default/first"].live
    world.state = restored(world.state)
    return world


def test_later_jobs_start_as_they_fit_and_then_the_oldest_is_next() -> None:
    world = after_a_reservation()
    submit(world, "third")
    assert holders_after(world, COOLDOWN_MS - 1) == []
    assert "pauses batch reservations" in str(explain(world.state, "default/second", world.now_ms))
    submit(world, "late", 400)
    assert world.state.store.jobs.by_id["default/late"].live
    assert holders_after(world, 1) == ["second"]
    assert "pauses batch reservations" not in str(explain(world.state, "default/third", world.now_ms))


@pytest.mark.parametrize(
    "first", [{"cpu_millicores": 499}, {"cpu_millicores": 900, "waited_ms": DELAY_MS - 1}, {"kind": "service"}]
)
def test_no_cooldown_follows_a_smaller_job_a_short_wait_or_a_service(first) -> None:
    assert holders_after(after_a_reservation(**first), 0) == ["second"]


@pytest.mark.parametrize("changes", [{"kind": "service"}, {"priority": 1}, {"pool": "other"}])
def test_cooldown_spares_services_higher_priorities_and_other_pools(changes) -> None:
    world = after_a_reservation()
    world.register("b1", cpu=1000, pool="other")
    submit(world, "elsewhere", 100, pool="other")
    submit(world, "spared", **changes)
    assert holders_after(world, DELAY_MS) == ["spared"]


def test_shorter_delay_shortens_the_cooldown() -> None:
    assert holders_after(after_a_reservation(), WAITED_MS, delay_ms=1000) == ["second"]


def test_setting_the_clock_back_ends_the_cooldown() -> None:
    world = after_a_reservation()
    world.state.store.jobs.history.restart(1000 * (world.now_ms + COOLDOWN_MS))
    assert clock_steps.follow(world.state.store, 1000 * world.now_ms) < 0
    assert holders_after(world, 0) == ["second"]

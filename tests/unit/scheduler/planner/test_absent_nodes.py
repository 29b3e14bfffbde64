"""A node without a lease gets no work, and a briefly disconnected node causes no preemption elsewhere."""

from __future__ import annotations

import pytest

from scheduler.planner.planner import Planner
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, job

WEB, LOW = "default/web.0", "default/low.0"


def beside_a_victim(*nodes: str, gang: bool) -> SchedulerWorld:
    world = SchedulerWorld(*nodes, cpu=100)
    world.submit(job("low"))
    world.plan(world.at(LOW, "a1"))
    world.runs(LOW)
    world.submit(job(priority=10, gang=gang))
    return world


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize("is_holder", [False, True])
@pytest.mark.parametrize("then", ["returns", "is lost", "stays absent"])
def test_job_that_fits_on_an_awaited_node_does_not_preempt(then: str, is_holder: bool, gang: bool) -> None:
    world = beside_a_victim("a1", "a2", gang=gang)
    if is_holder:
        world.plan(world.at(WEB, "a2"))
        world.ends(WEB, BAD)
        world.now_ms += 5_000
    planner = Planner(world.state)
    assert not planner.plan(world.now_ms, absent=["a2"], awaited=["a2"]).placements
    if then == "is lost":
        world.lose("a2")
    absent, awaited = [] if then == "returns" else ["a2"], ["a2"] if then == "is lost" else []
    (placement,) = planner.plan(world.now_ms, absent=absent, awaited=awaited).placements
    assert placement.node == ("a2" if then == "returns" else "a1")


def test_awaited_node_without_room_delays_no_preemption() -> None:
    world = beside_a_victim("a1", gang=False)
    world.register("a2", cpu=50)
    assert Planner(world.state).plan(world.now_ms, absent=["a2"], awaited=["a2"]).placements


@pytest.mark.parametrize("gang", [False, True])
def test_nominee_is_not_placed_on_an_absent_node(gang: bool) -> None:
    world = beside_a_victim("a1", gang=gang)
    world.schedule()
    world.ends(LOW, STOPPED)
    assert not world.schedule(absent=["a1"]).placed
    assert [allocation for allocation, _, _ in world.schedule().placed] == [WEB]

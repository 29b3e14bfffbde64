"""A large job is updated without reading all placeholders in each cycle, and keeps its places."""

from __future__ import annotations

import sys
from collections import Counter
from typing import Any

import pytest

from scheduler.model import commands
from scheduler.planner.planner import Planner
from scheduler.state.capacity import placeholders, retention
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job

PER_NODE = 4
UPDATE = {"A": "b"}


@pytest.fixture(autouse=True)
def low_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placeholders, "LENT_MAX", 8)


def updated(replicas: dict[str, int], spare_millicores: int = 0, **fields: Any) -> SchedulerWorld:
    """Return a cluster whose jobs have been updated, and whose old attempts have all exited."""
    nodes = [f"a{number}" for number in range(sum(replicas.values()) // PER_NODE)]
    world = SchedulerWorld(*nodes, cpu=100 * PER_NODE + spare_millicores)
    for name, count in replicas.items():
        world.submit(job(name, replicas=count, **fields))
        place_all(world)
    for name, count in replicas.items():
        world.submit(job(name, replicas=count, env=UPDATE, **fields))
        for ordinal in range(count):
            world.ends(f"default/{name}.{ordinal}", STOPPED)
    return world


def place_all(world: SchedulerWorld, limit: int = 12, **options: Any) -> list[str]:
    """Plan with the previous plan still in flight. Return the job of each placement, in order."""
    planner, placed = Planner(world.state), list[str]()
    proposed: tuple[commands.Placement, ...] = ()
    while True:
        in_flight = {(placement.allocation, placement.attempt): placement for placement in proposed}
        plan = planner.plan(world.now_ms, limit=limit, in_flight=in_flight, **options)
        if not (proposed or plan.placements or plan.more):
            return placed
        assert not world.plan(*proposed).refused
        placed += [placement.allocation.removeprefix("default/").rpartition(".")[0] for placement in proposed]
        proposed = plan.placements


def lines_per_replacement(replicas: int, spare_millicores: int) -> float:
    world, lines = updated({"web": replicas}, spare_millicores), 0

    def count(frame: object, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return count

    tracer = sys.gettrace()
    sys.settrace(count)
    try:
        assert len(place_all(world, limit=48)) == replicas
    finally:
        sys.settrace(tracer)
    return lines / replicas


@pytest.mark.parametrize("spare_millicores", [0, 4000], ids=["full", "roomy"])
@pytest.mark.slow_except("full")
def test_work_per_replacement_does_not_grow_with_the_holds(spare_millicores: int) -> None:
    assert lines_per_replacement(400, spare_millicores) < 1.3 * lines_per_replacement(80, spare_millicores)


@pytest.mark.parametrize("holds_max", [10, 1024], ids=["shared", "own"])
def test_updated_jobs_keep_their_places_on_a_full_cluster(holds_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", holds_max)
    replicas = {"web": 40, "api": 20, "db": 4}
    world = updated(replicas)
    world.submit(job("waiting"))
    assert Counter(place_all(world)) == replicas


def test_growing_job_leaves_the_places_of_another_replicas_job() -> None:
    world = updated({"web": 30, "db": 10})
    world.submit(job(replicas=30, cpu_millicores=200))
    assert place_all(world, is_local=lambda name: name == "default/web")
    assert place_all(world).count("db") == 10


@pytest.mark.parametrize(("priority", "overtaken_max"), [(0, 60), (1, 0)])
def test_other_jobs_get_their_turn(priority: int, overtaken_max: int) -> None:
    world = updated({"web": 120}, spare_millicores=1000)
    world.submit(job("other", priority=priority))
    assert place_all(world).index("other") <= overtaken_max


def test_unreserved_growth_does_not_overtake_a_namespace_with_a_lower_share() -> None:
    world = updated({"web": 40}, spare_millicores=400, kind="batch")
    world.submit(job("other", namespace="team", replicas=6))
    world.submit(job(replicas=40, cpu_millicores=200, kind="batch"))
    assert place_all(world).count("team/other") == 6

"""Of two updated jobs that each need the other's held place, one starts."""

from __future__ import annotations

from itertools import product

import pytest

from chaos.simulation.fuzz.oracles.placement import check_placement
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import RECREATE, finish, live, set_quota, spec, stop_all, stopping

# The number of allocations before and after the update.
SHAPES = {
    "plain": (1, 1),
    "system": (1, 1),
    "merged": (3, 1),
    "gang": (2, 2),
    "gang-merged": (3, 2),
    "gang-split": (1, 2),
}


def shaped(name: str, shape: str, total_cpu: int, *, is_updated: bool) -> ResolvedJob:
    if shape == "system":
        return spec(name, total_cpu, kind="system")
    count = SHAPES[shape][is_updated]
    return spec(name, total_cpu // count, replicas=count, gang=shape.startswith("gang"), **RECREATE)


def assert_only_one_starts(world: Cluster) -> None:
    stop_all(world)
    assert world.plan(world.at("default/queued.0", "a1")).refused
    world.settle()
    assert world.finding("quota").ok is not False
    assert bool(live(world, "one")) != bool(live(world, "two"))
    assert not live(world, "queued")
    assert world.finding("place-kept").ok is not False
    assert not check_placement(world.state, ["a1"], world.now_ms)


@pytest.mark.parametrize("scarce", ["capacity", "quota", "both"])
@pytest.mark.parametrize(("one", "two"), list(product(SHAPES, SHAPES)))
@pytest.mark.usefixtures("stops_without_a_place")
def test_one_of_two_growing_jobs_starts(one: str, two: str, scarce: str) -> None:
    before = shaped("one", one, 450, is_updated=False), shaped("two", two, 450, is_updated=False)
    world = Cluster(*before, cpu=8000 if scarce == "quota" else 1000)
    if scarce != "capacity":
        set_quota(world, 1000)
    updates = shaped("one", one, 900, is_updated=True), shaped("two", two, 800, is_updated=True)
    for submitted in (spec("queued", 400), *updates):
        assert not world.submit(submitted).code
    assert_only_one_starts(world)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.usefixtures("stops_without_a_place")
def test_job_with_only_a_shared_hold_takes_part(shape: str) -> None:
    world = Cluster(shaped("two", shape, 600, is_updated=False))
    world.register("a2", cpu=300)
    world.submit(spec("one", 300, replicas=2, **RECREATE))
    world.plan(world.at("default/one.0", "a2"), world.at("default/one.1", "a1"))
    world.lose("a2")
    world.apply(commands.RemoveNode("a2", world.now_ms))
    for submitted in (spec("queued", 600), spec("one", 450, **RECREATE), shaped("two", shape, 900, is_updated=True)):
        assert not world.submit(submitted).code
    assert_only_one_starts(world)


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize("is_nominated", [False, True])
def test_job_whose_quota_is_held_neither_preempts_nor_keeps_a_nominated_node(is_nominated: bool, gang: bool) -> None:
    world = Cluster(spec(kind="batch", preemptionPolicy="Never"))
    world.register("a2", cpu=1000)
    world.apply(commands.SetNamespace("other", {}, (), 1, world.now_ms))
    world.submit(spec("victim", 900, priority=-1, namespace="other"))
    world.settle()
    set_quota(world, 1200 if is_nominated else 1000)
    world.submit(spec("queued", 300, replicas=2, gang=True) if gang else spec("queued"))
    world.settle()
    set_quota(world, 1000)
    world.lose("a1")
    world.apply(commands.RemoveNode("a1", world.now_ms))
    world.settle()
    assert bool(stopping(world)) == is_nominated
    assert finish(world) == (["web.0"] if is_nominated else [])


@pytest.mark.usefixtures("stops_without_a_place")
def test_one_starts_if_one_needs_the_others_quota_and_the_other_its_capacity() -> None:
    world = Cluster()
    world.register("a2", cpu=500)
    set_quota(world, 1000)
    for name, shape in (("one", "gang"), ("two", "merged")):
        world.submit(shaped(name, shape, 450, is_updated=False))
        world.settle()
    world.submit(spec("queued"))
    world.submit(shaped("one", "gang", 900, is_updated=True))
    world.submit(shaped("two", "merged", 780, is_updated=True))
    assert_only_one_starts(world)


@pytest.mark.parametrize(("other_counts", "has_quota"), list(product([(2, 2), (2, 4), (4, 2)], [False, True])))
@pytest.mark.usefixtures("stops_without_a_place")
def test_gang_that_adds_members_on_two_nodes_is_not_deadlocked(other_counts: tuple[int, int], has_quota: bool) -> None:
    world = Cluster(cpu=1000)
    world.register("a2", cpu=1000)
    counts = {"one": (2, 4), "two": other_counts}
    for name, (count, _) in counts.items():
        world.submit(spec(name, 900 // count, replicas=count, gang=True, **RECREATE))
        world.settle()
    if has_quota:
        set_quota(world, 1900)
    world.submit(spec("queued", 400))
    for name, (_, count) in counts.items():
        world.submit(spec(name, 1400 // count, replicas=count, gang=True, **RECREATE))
    assert_only_one_starts(world)

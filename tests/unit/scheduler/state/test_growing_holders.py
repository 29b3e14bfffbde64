"""Two updated jobs that each need the other's place."""

from __future__ import annotations

from itertools import product

import pytest

from chaos.simulation.fuzz.oracles.placement import check_placement
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import (
    HOUR_MS,
    RECREATE,
    finish,
    live,
    set_quota,
    spec,
    stop_all,
    stopping,
)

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


@pytest.mark.parametrize("scarce", ["capacity", "quota", "both"])
@pytest.mark.parametrize(("one", "two"), list(product(SHAPES, SHAPES)))
@pytest.mark.slow_combinations
def test_neither_of_two_growing_jobs_goes_down(one: str, two: str, scarce: str) -> None:
    before = shaped("one", one, 450, is_updated=False), shaped("two", two, 450, is_updated=False)
    world = Cluster(*before, cpu=8000 if scarce == "quota" else 1000)
    if scarce != "capacity":
        set_quota(world, 1000)
    updates = shaped("one", one, 920, is_updated=True), shaped("two", two, 800, is_updated=True)
    for submitted in (spec("queued", 400), *updates):
        assert not world.submit(submitted).code
    finish(world)
    assert live(world, "one")
    assert live(world, "two")
    assert world.finding("quota").ok is not False
    assert world.finding("place-kept").ok is not False
    assert not check_placement(world.state, ["a1"], world.now_ms)


def test_two_batch_jobs_that_have_outgrown_their_places_give_them_up_in_the_end() -> None:
    world = Cluster(spec("one", 400, kind="batch"), spec("two", 400, kind="batch"))
    world.submit(spec("one", 700, kind="batch"))
    world.submit(spec("two", 800, kind="batch"))
    stop_all(world)
    assert len(world.settle() + world.settle(HOUR_MS)) == 1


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

"""Fair sharing between namespaces, compared with a reference progressive-filling algorithm."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from scheduler.model import commands
from scheduler.planner.planner import Planner
from tests.support.budget import examples
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


def weigh(world: SchedulerWorld, namespace: str, weight: int) -> None:
    world.apply(commands.SetNamespace(namespace, {}, (), weight, world.now_ms))


def live(world: SchedulerWorld, namespace: str) -> int:
    return sum(record.live for record in world.state.store.jobs if record.namespace == namespace)


def fill(world: SchedulerWorld, limit: int) -> None:
    """Plan and apply, at most `limit` placements at a time, until nothing more is placed."""
    planner = Planner(world.state)
    while placements := planner.plan(world.now_ms, limit=limit).placements:
        assert world.plan(*placements).refused == ()


def test_ten_thousand_copies_do_not_keep_another_namespaces_job_waiting():
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("swarm", namespace="big", replicas=10_000, kind="batch"))
    fill(world, 256)
    assert live(world, "big") == 20
    world.submit(job("one", namespace="small"))
    world.ends("big/swarm.0")
    fill(world, 256)
    assert live(world, "small") == 1


def test_idle_capacity_goes_to_any_namespace():
    world = SchedulerWorld("a1", cpu=1000)
    weigh(world, "rich", 1000)
    world.submit(job("all", namespace="poor", replicas=10))
    fill(world, 3)
    assert live(world, "poor") == 10


def test_contended_capacity_is_divided_by_weight():
    world = SchedulerWorld("a1", "a2", cpu=4000)
    weigh(world, "three", 3)
    for namespace in ("one", "three"):
        world.submit(job("all", namespace=namespace, replicas=100, kind="batch"))
    fill(world, 256)
    assert (live(world, "one"), live(world, "three")) == (20, 60)


@settings(max_examples=examples(60), deadline=None)
@given(
    weights=st.lists(st.integers(1, 9), min_size=2, max_size=4),
    shapes=st.lists(st.tuples(st.integers(1, 4), st.integers(1, 4)), min_size=4, max_size=4),
    limit=st.integers(1, 20),
)
def test_namespace_with_the_lowest_weighted_share_is_served_first(weights, shapes, limit):
    """A share is that of the dominant resource.

    While all requests fit, each placement goes to the namespace with the lowest share.
    """
    world, whole = SchedulerWorld("a1", "a2", cpu=1200, memory=1200), 2400
    per_namespace = {}
    for number, weight in enumerate(weights):
        namespace, (cpu, memory) = f"n{number}", shapes[number]
        weigh(world, namespace, weight)
        amounts = {"cpu_millicores": cpu * 20, "memory_bytes": memory * 20}
        world.submit(job("all", namespace=namespace, replicas=200, kind="batch", **amounts))
        per_namespace[namespace] = max(cpu, memory) * 20 / whole / weight
    planner = Planner(world.state)
    while not (drafted := planner.plan(world.now_ms, limit=limit)).blocked:
        assert drafted.placements
        assert world.plan(*drafted.placements).refused == ()
        lowest = min(live(world, namespace) * by_weight for namespace, by_weight in per_namespace.items())
        for namespace, by_weight in per_namespace.items():
            assert (live(world, namespace) - 1) * by_weight <= lowest + 1 / 1000

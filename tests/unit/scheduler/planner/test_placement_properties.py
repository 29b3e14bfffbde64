"""Properties of spread constraints and drains, for any sizes and any order."""

from __future__ import annotations

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from scheduler.model.commands import SetNodeLabels
from scheduler.model.types import LabelSelector, PlacementRules, SpreadConstraint, UpdatePolicy
from scheduler.state.apply.jobs.deployment import rollout_due
from tests.support.budget import examples
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job


@settings(max_examples=examples(60), deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 6)), min_size=2, max_size=6),
    st.integers(1, 8),
    st.integers(1, 2),
    st.integers(1, 16),
)
def test_concurrent_planners_respect_max_skew_and_place_all_that_it_allows(
    nodes: list[tuple[str, int]], replicas: int, skew: int, limit: int
) -> None:
    world, room = SchedulerWorld(), Counter[str]()
    for number, (zone, size) in enumerate(nodes):
        world.register(f"{zone}{number}", cpu=100 * size)
        world.apply(SetNodeLabels(f"{zone}{number}", {"zone": zone}, (), world.now_ms))
        room[zone] += size
    rules = PlacementRules(spread=(SpreadConstraint("zone", skew, label_selector=LabelSelector()),))
    names = [world.submit(job(name, replicas=replicas, rules=rules)).job for name in ("one", "two")]
    counts = dict.fromkeys(room, 0)
    for _ in range(2 * replicas):
        for plan in [make_plan(world.state, world.now_ms, limit=limit, is_local=name.__eq__) for name in names]:
            for allocation, _, _ in world.plan(*plan.placements).placed:
                counts[world.formatted(allocation).node[0]] += 1
                assert max(counts.values()) - min(counts.values()) <= skew
    most = sum(min(size, min(room.values()) + skew) for size in room.values())
    assert sum(counts.values()) == min(2 * replicas, most)


@settings(max_examples=examples(60), deadline=None)
@given(st.integers(2, 8), st.integers(1, 3), st.sampled_from([["a1"], ["a1", "a2"]]), st.data())
def test_drain_empties_only_its_nodes_and_keeps_enough_available(
    replicas: int, away: int, drained: list[str], data: st.DataObject
) -> None:
    world, needed = SchedulerWorld("a1", "a2", "a3"), data.draw(st.integers(0, replicas - 1))
    world.submit(job(replicas=replicas, update=UpdatePolicy(unavailable_max=away), available_min=needed))
    homes = {name: world.formatted(name).node for name, _, _ in world.schedule().placed}
    for name in homes:
        world.runs(name)
    for node in drained:
        world.cordon(node, "draining")
    for _ in range(2 * replicas):
        if step := rollout_due(world.state.store, world.now_ms)[0]:
            world.apply(step)
        world.schedule()
        moving = [name for name in homes if world.state_of(name) != "running"]
        assert len(moving) <= min(away, replicas - needed)
        if not moving:
            break
        if world.state_of(name := data.draw(st.sampled_from(moving))) == "stopping":
            world.ends(name, STOPPED)
        else:
            world.runs(name)
    for name, home in homes.items():
        shown = world.formatted(name)
        assert shown.node not in drained
        assert (shown.state, shown.attempt) == ("running", 2 if home in drained else 1)

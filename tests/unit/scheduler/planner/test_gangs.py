"""Gang scheduling is all-or-nothing in the planner and at apply, and gangs do not deadlock each other."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.jobspec.resolve import load_job, resolve_object
from scheduler.model.commands import SetNodeLabels
from scheduler.model.types import Gpus, LabelSelector, PlacementRules, PodAffinityRules, PodAffinityTerm, ResolvedJob
from scheduler.planner.planner import Planner
from tests.support.budget import examples
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, OK, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail


def placed(world: SchedulerWorld, name: str) -> int:
    return world.state.store.jobs.by_id[f"default/{name}"].live


def test_gang_waits_until_all_members_fit() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("other", cpu_millicores=600))
    world.schedule()
    world.submit(job("gang", replicas=4, cpu_millicores=500, gang=True))
    assert make_plan(world.state, world.now_ms).placements == ()
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("all or none; 1 of 2 nodes have room for one, and together for 2")
    world.stop("other")
    world.ends("default/other.0")
    world.schedule()
    assert placed(world, "gang") == 4


def test_gang_too_large_for_the_cluster_is_explained_even_when_nodes_are_full() -> None:
    world = SchedulerWorld("a1", "a2", "a3", cpu=1000)
    world.submit(job("other", replicas=3, cpu_millicores=500))
    world.schedule()
    world.submit(job("gang", replicas=4, cpu_millicores=700, gang=True))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("even if nothing else ran, the nodes would have room for 3 at once")


def test_gang_that_fits_is_not_reported_as_too_large() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("gang", replicas=3, cpu_millicores=300, gang=True))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("nodes have room for one, and together for all, so the next plan places them")


@pytest.mark.parametrize(
    ("asks", "rooms"), [({"ports": (80,)}, 2), ({"gpu_thousandths": 2000}, 2), ({"gpu_thousandths": 700}, 4)]
)
def test_gang_explanation_counts_ports_and_gpus(asks: dict[str, Any], rooms: int) -> None:
    world = in_racks(2)
    world.submit(job("gang", replicas=5, gang=True, **asks))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith(f"even if nothing else ran, the nodes would have room for {rooms} at once")


def test_gang_explanation_mentions_members_in_backoff() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("gang", kind="batch", gang=True))
    world.schedule()
    world.ends("default/gang.0", BAD)
    world.submit(job("gang", kind="batch", gang=True, replicas=2))
    assert make_plan(world.state, world.now_ms).placements == ()
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("once no member is in backoff")


def test_anti_affinity_to_others_does_not_make_a_gang_infeasible() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("low"))
    world.schedule()
    apart = PodAffinityRules(required_anti=(PodAffinityTerm("skerry/node", LabelSelector({"skerry/job": "low"})),))
    world.submit(job("gang", replicas=2, cpu_millicores=600, gang=True, rules=PlacementRules(pod_affinity=apart)))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("1 of 2 nodes have room for one, and together for 1")


@pytest.mark.parametrize(("needed", "is_told"), [(7, True), (3, False)])
def test_gang_explanation_names_the_blocking_budget(needed: int, is_told: bool) -> None:
    world = SchedulerWorld("a1", "a2", "a3", cpu=1000)
    world.submit(job("low", kind="batch", replicas=9, cpu_millicores=300, available_min=needed))
    world.schedule()
    for ordinal in range(9):
        world.runs(f"default/low.{ordinal}")
    world.submit(job("gang", replicas=3, cpu_millicores=600, gang=True, priority=9))
    assert (make_plan(world.state, world.now_ms).placements == ()) == is_told
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert ("budgets prevent preemption: default/low" in found.reason) == is_told


def test_gang_requesting_an_unknown_resource_is_explained() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("gang", replicas=2, extended={"example.com/fpga": 1}, gang=True))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert "1 fail example.com/fpga" in found.reason


def test_apply_rejects_a_partial_gang_without_side_effects() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("gang", replicas=3, cpu_millicores=500, gang=True))
    before = world.state.freeze().digest().split(":")[0]
    two = [world.at(f"default/gang.{number}", "a1") for number in range(2)]
    assert {refusal.code for refusal in world.plan(*two).refused} == {"gang-incomplete"}
    crowded = world.plan(*two, world.at("default/gang.2", "a1"))
    assert len(crowded.refused) == 3
    assert placed(world, "gang") == 0
    assert not world.state.store.holds.on
    assert world.state.freeze().digest().split(":")[0] == before
    assert world.plan(*two, world.at("default/gang.2", "a2")).refused == ()


def test_gang_is_applied_atomically_in_a_mixed_plan() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for name, gang in (("gang", True), ("other", False)):
        world.submit(job(name, replicas=2, cpu_millicores=600, gang=gang))
    one, two, other = (
        world.at("default/gang.0", "a1"),
        world.at("default/gang.1", "a2"),
        world.at("default/other.0", "a2"),
    )
    assert {refusal.code for refusal in world.plan(other, one, two).refused} == {"gang-incomplete"}
    spare = ("a1", world.state.registration("a1").generation)  # type: ignore[union-attr]
    assert len(world.plan(one, replace(two, spares=(spare,))).refused) == 2
    assert placed(world, "gang") == 0


def crowded(*nodes: str) -> SchedulerWorld:
    """Nodes of 1000m, all but the last one filled by four allocations of priority 0."""
    world = SchedulerWorld(*nodes, cpu=1000)
    selected = [(("skerry/node", node),) for node in nodes[:-1]]
    for number, selector in enumerate(selected):
        world.submit(job(f"low{number}", replicas=4, cpu_millicores=250, node_selector=selector))
    assert len(world.schedule().placed) == 4 * len(selected)
    return world


def leaving(world: SchedulerWorld) -> list[str]:
    shown = [job_detail(world.state, name) for name in world.state.store.jobs.by_id]
    return [item.id for shown_job in shown for item in shown_job.allocations if item.state == "stopping"]


def test_preemption_holds_capacity_for_the_whole_gang_until_all_victims_exit() -> None:
    world = crowded("a1", "a2", "a3")
    world.submit(job("gang", replicas=3, cpu_millicores=700, gang=True, priority=9))
    assert world.schedule().refused == ()
    gone = leaving(world)
    assert len(gone) == 6, "three have to leave each of two nodes"
    world.submit(job("thief", cpu_millicores=500))
    for name in gone:
        assert world.schedule().placed == (), "neither half a gang, nor anybody else in its room"
        world.ends(name, STOPPED)
    assert {name for name, _, _ in world.schedule().placed} == {f"default/gang.{number}" for number in range(3)}


def test_nothing_is_preempted_for_a_gang_that_still_would_not_fit() -> None:
    world = crowded("a1", "a2", "a3")
    world.submit(job("fixed", cpu_millicores=900, priority=9, node_selector=(("skerry/node", "a3"),)))
    world.schedule()
    world.submit(job("gang", replicas=3, cpu_millicores=700, gang=True, priority=5))
    planner = Planner(world.state)
    assert planner.plan(world.now_ms).placements == ()
    world.submit(job("single", cpu_millicores=700, priority=5))
    (made,) = planner.plan(world.now_ms).placements
    assert len(made.victims or ()) == 3, "what the gang would have stopped is not believed to leave"


def test_gang_starts_over_after_losing_nominated_capacity_to_a_higher_priority() -> None:
    world = crowded("a1", "a2", "a3")
    world.submit(job("gang", replicas=3, cpu_millicores=700, gang=True, priority=5))
    world.schedule()
    for name in leaving(world):
        world.ends(name, STOPPED)
    world.submit(job("top", cpu_millicores=700, priority=9))
    world.plan(world.at("default/top.0", "a1"))
    for _ in range(3):
        world.schedule()
    assert placed(world, "gang") == 0
    assert not world.state.store.holds.on, "others find the room again"
    world.submit(job("small", cpu_millicores=700))
    assert [name for name, _, _ in world.schedule().placed] == ["default/small.0"]


def test_gang_victims_together_respect_the_disruption_budget() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("low", replicas=2, cpu_millicores=600, available_min=1))
    world.schedule()
    for number in range(2):
        world.report(f"default/low.{number}", "running")
    world.submit(job("gang", replicas=2, cpu_millicores=600, gang=True, priority=9))
    assert make_plan(world.state, world.now_ms).placements == ()
    victims = [(name, world.formatted(name).epoch) for name in ("default/low.0", "default/low.1")]
    nodes = [world.formatted(name).node for name, _ in victims]
    forced = [world.at(f"default/gang.{number}", nodes[number], victims=(victims[number],)) for number in range(2)]
    assert {refusal.code for refusal in world.plan(*forced).refused} == {"budget-used-up"}
    assert leaving(world) == []


def test_exited_gang_member_is_replaced_alone() -> None:
    world = SchedulerWorld("a1", cpu=2000)
    world.submit(job("gang", replicas=3, cpu_millicores=500, gang=True))
    world.schedule()
    world.ends("default/gang.1", OK)
    world.now_ms += 60_000
    world.schedule()
    assert placed(world, "gang") == 3


@settings(max_examples=examples(80), deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 5), st.sampled_from([200, 400, 700])), min_size=2, max_size=5),
    st.integers(1, 3),
    st.integers(1, 6),
)
def test_no_gang_is_ever_half_placed(gangs: list[tuple[int, int]], nodes: int, limit: int) -> None:
    world = SchedulerWorld(*(f"n{number}" for number in range(nodes)), cpu=1000)
    for number, (replicas, cpu) in enumerate(gangs):
        world.submit(job(f"g{number}", replicas=replicas, cpu_millicores=cpu, gang=True))
    for _ in range(3 * len(gangs)):
        assert world.schedule(limit=limit).refused == ()
        for number, (replicas, _) in enumerate(gangs):
            assert placed(world, f"g{number}") in (0, replicas)
        done = [number for number, (replicas, _) in enumerate(gangs) if placed(world, f"g{number}") == replicas]
        if done:
            world.stop(f"g{done[0]}")
            for ordinal in range(gangs[done[0]][0]):
                world.ends(f"default/g{done[0]}.{ordinal}", OK)


def test_gang_larger_than_a_plan_is_rejected() -> None:
    with pytest.raises(JobFileError, match="at most 256"):
        load_job('{"name": "g", "command": ["/bin/true"], "replicas": 257, "gang": true}', format="json")


def in_racks(*sizes: int, cpu: int = 1000) -> SchedulerWorld:
    """Return a world with the given number of nodes in each rack. Each node has two GPUs."""
    world = SchedulerWorld()
    for node in [f"r{rack}n{number}" for rack, size in enumerate(sizes) for number in range(size)]:
        world.register(node, cpu=cpu, gpus=Gpus(2, "A100"))
        world.apply(SetNodeLabels(node, {"rack": node[:2]}, (), world.now_ms))
    return world


def near_each_other(name: str, replicas: int, *, apart: str = "", **changes: Any) -> ResolvedJob:
    """Return a gang that must share one rack, with at most one member in each domain of `apart`."""
    own = LabelSelector({"skerry/job": name})
    rules = PodAffinityRules((PodAffinityTerm("rack", own),), (PodAffinityTerm(apart, own),) if apart else ())
    return job(name, replicas=replicas, gang=True, rules=PlacementRules(pod_affinity=rules), **changes)


@pytest.mark.parametrize(
    ("replicas", "changes"),
    [
        (6, {"cpu_millicores": 400}),
        (6, {"gpu_thousandths": 1000}),
        (3, {"ports": (80,)}),
        (3, {"apart": "skerry/node"}),
    ],
)
def test_single_rack_gang_goes_to_a_rack_that_fits_all_members(replicas: int, changes: dict[str, Any]) -> None:
    for name in "abcdefgh":  # each begins its search at another node
        world = in_racks(1, 2, 3, 2, 1)
        world.submit(near_each_other(name, replicas, **changes))
        world.schedule()
        assert placed(world, name), name


@pytest.mark.parametrize("replicas", [6, 8])
def test_single_rack_gang_preempts_in_a_rack_that_then_fits_it(replicas: int) -> None:
    for name in "abcdefgh":
        world = in_racks(1, 2, 1)
        world.submit(job("low", replicas=replicas, cpu_millicores=500))
        world.schedule()
        world.submit(near_each_other(name, 4, cpu_millicores=400, priority=5))
        world.schedule()
        for node in world.state.store.nodes.names:
            for stop in world.state.desired_for(node)[1]:
                world.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
        world.schedule()
        assert placed(world, name), name


def test_anti_affine_gang_explanation_says_how_many_fit() -> None:
    world = in_racks(2, 2)
    apart = PodAffinityRules(required_anti=(PodAffinityTerm("rack", LabelSelector({"skerry/job": "gang"})),))
    world.submit(job("gang", replicas=3, gang=True, rules=PlacementRules(pod_affinity=apart)))
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("even if nothing else ran, the nodes would have room for 2 at once")


def test_single_rack_gang_waits_for_the_first_node() -> None:
    world = SchedulerWorld()
    world.submit(near_each_other("gang", 2))
    assert make_plan(world.state, world.now_ms).placements == ()
    assert explain(world.state, "default/gang", world.now_ms) is not None


def test_single_rack_gang_explanation_says_how_many_fit() -> None:
    world = in_racks(2, 2)
    world.submit(near_each_other("gang", 4, cpu_millicores=600))
    assert make_plan(world.state, world.now_ms).placements == ()
    found = explain(world.state, "default/gang", world.now_ms)
    assert found is not None
    assert found.reason.endswith("even if nothing else ran, the nodes would have room for 2 at once")


def in_zones() -> SchedulerWorld:
    """Racks of 1 and 3 nodes in one zone, of 2, 2 and 1 in another."""
    world = in_racks(1, 3, 2, 2, 1)
    for node in world.state.store.nodes.names:
        world.apply(SetNodeLabels(node, {"zone": "a" if node < "r2" else "b"}, (), world.now_ms))
    return world


def racks_taken(world: SchedulerWorld, name: str, replicas: int, **fields: Any) -> set[str]:
    """Return the placement of a gang that needs a whole node per member, and prefers one zone and one rack."""
    own = {"labelSelector": {"matchLabels": {"skerry/job": name}}}
    terms = [{"weight": 1, "podAffinityTerm": {"topologyKey": key, **own}} for key in ("zone", "rack")]
    fields |= {"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}}
    fields |= {"command": ["/bin/true"], "resources": {"requests": {"cpu": "600m"}}}
    world.submit(resolve_object({"name": name, "gang": True, "replicas": replicas, **fields}))
    assert world.schedule().refused == ()
    assert placed(world, name) == replicas
    return {world.formatted(f"default/{name}.{number}").node[:2] for number in range(replicas)}


@pytest.mark.parametrize(("replicas", "racks"), [(3, "r1"), (5, "r2 r3 r4"), (9, "r0 r1 r2 r3 r4")])
def test_a_gang_goes_to_the_smallest_preferred_domain_that_holds_it(replicas: int, racks: str) -> None:
    for name in "abcdefgh":
        assert racks_taken(in_zones(), name, replicas) == set(racks.split()), name


def test_preferred_domain_yields_to_hard_rules_and_causes_no_preemption() -> None:
    spread = [{"topologyKey": "rack", "labelSelector": {"matchLabels": {"skerry/job": "gang"}}}]
    assert len(racks_taken(in_zones(), "gang", 3, topologySpreadConstraints=spread)) == 3
    world = in_zones()
    racks_taken(world, "low", 3)
    assert "r1" not in racks_taken(world, "gang", 3, priority=9)


def test_more_members_join_a_gang_in_its_preferred_domain() -> None:
    for name in "abcdefgh":
        world = in_racks(2, 2, 2)
        (first,) = racks_taken(world, name, 1)
        racks_taken(world, name, 3)
        assert world.formatted(f"default/{name}.1").node.startswith(first), "though another rack holds both new ones"


def test_gangs_do_not_leak_per_node_indexes() -> None:
    world = in_racks(*[1] * 9, 2)
    planner = Planner(world.state)
    for number in range(8):
        world.submit(near_each_other(f"g{number}", 2, apart="skerry/node"))
        assert world.plan(*planner.plan(world.now_ms).placements).placed
    assert 0 < len(world.state.cluster_view().topology._members) <= 2

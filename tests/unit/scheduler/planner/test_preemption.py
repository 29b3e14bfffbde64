"""Preemption from plan to exit: victim selection, nominations and termination."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model.commands import Placement, Plan, SetNodeLabels, encode
from scheduler.model.types import (
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    SpreadConstraint,
    UpdatePolicy,
)
from scheduler.planner.planner import Planner
from scheduler.planner.preemption import JOB_LABEL
from tests.support.budget import examples
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, fits_on, job
from tests.support.scheduler.state_queries import job_detail


def full(*nodes: str, **changes: Any) -> SchedulerWorld:
    """Nodes of 1000m, each filled by four allocations of priority 0."""
    world = SchedulerWorld(*nodes, cpu=1000)
    world.submit(job("low", replicas=4 * len(nodes), cpu_millicores=250, **changes))
    world.schedule()
    return world


def stopping(world: SchedulerWorld) -> list[str]:
    return [name for name, state in states(world, "low").items() if state == "stopping"]


def states(world: SchedulerWorld, name: str) -> dict[str, str]:
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return {item.id: item.state for item in shown.allocations}


def test_victims_are_minimal_and_capacity_is_freed_only_after_exit() -> None:
    world = full("a1", "a2")
    world.submit(job("high", cpu_millicores=500, priority=9))
    made = make_plan(world.state, world.now_ms).placements
    assert len(made) == 1
    assert len(made[0].victims or ()) == 2
    assert world.plan(*made).refused == ()
    victims = stopping(world)
    assert len(victims) == 2
    assert make_plan(world.state, world.now_ms).placements == ()
    world.ends(victims[0], STOPPED)
    assert make_plan(world.state, world.now_ms).placements == ()
    world.ends(victims[1], STOPPED)
    world.schedule()
    assert world.state_of("default/high.0") == "placed"
    assert world.formatted("default/high.0").node == made[0].node
    assert len(stopping(world)) == 0


def test_priority_change_applies_to_running_attempts() -> None:
    world = full("a1")
    world.submit(job("low", replicas=5, cpu_millicores=250, priority=9))
    assert make_plan(world.state, world.now_ms).placements == (), "a job displaces nothing of its own"
    world.submit(job("middle", cpu_millicores=250, priority=5))
    planner = Planner(world.state)
    assert planner.plan(world.now_ms).placements == ()
    world.submit(job("low", replicas=4, cpu_millicores=250, priority=1))
    (made,) = planner.plan(world.now_ms).placements
    assert len(made.victims or ()) == 1


def test_nominated_capacity_is_not_given_to_others() -> None:
    world = full("a1")
    world.submit(job("high", cpu_millicores=500, priority=9))
    world.schedule()
    victims = stopping(world)
    for name in victims:
        world.ends(name, STOPPED)
    thief = world.plan(world.at(victims[0], "a1"))
    assert [refusal.code for refusal in thief.refused] == ["no-cpu"]
    world.schedule()
    assert world.state_of("default/high.0") == "placed"


def test_rejected_placement_loses_its_nomination() -> None:
    world = full("a1")
    world.submit(job("high", cpu_millicores=500, priority=9))
    world.schedule()
    victims = stopping(world)
    for name in victims:
        world.ends(name, STOPPED)
    (refused,) = world.plan(world.at("default/high.0", "a1", node_generation=99)).refused
    assert refused.code == "node-changed"
    assert world.plan(world.at(victims[0], "a1")).refused == (), "nothing is kept any more"


def test_nomination_validity_survives_a_snapshot() -> None:
    world, copy = SchedulerWorld("a1", cpu=1000), FSM()
    for name, cpu, priority in (("first", 500, 0), ("second", 400, 0), ("high", 200, 9), ("next", 400, 0)):
        world.submit(job(name, cpu_millicores=cpu, priority=priority))
    for name in ("second", "first"):
        assert world.plan(world.at(f"default/{name}.0", "a1", victims=())).refused == ()
    assert world.plan(world.at("default/high.0", "a1")).placed
    frozen = world.state.freeze()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    plan = encode(Plan((world.at("default/next.0", "a1"),), "n1", "test", world.now_ms))
    assert world.state.apply(frozen.index + 1, 1, plan) == copy.apply(frozen.index + 1, 1, plan)


def test_nomination_ends_with_its_node() -> None:
    world = full("a1", "a2")
    world.submit(job("high", cpu_millicores=500, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    world.plan(made)
    world.cordon(made.node)
    world.schedule()
    others = {world.formatted(name).node for name in stopping(world)}
    assert others == {"a1", "a2"}
    for name in stopping(world):
        world.ends(name, STOPPED)
    world.schedule()
    assert world.formatted("default/high.0").node != made.node


def test_a_job_that_may_not_preempt_waits() -> None:
    world = full("a1")
    world.submit(job("high", cpu_millicores=500, priority=9, preemption="Never"))
    assert make_plan(world.state, world.now_ms).placements == ()
    forced = world.at("default/high.0", "a1", victims=(("default/low.0", world.formatted("default/low.0").epoch),))
    assert [refusal.code for refusal in world.plan(forced).refused] == ["may-not-preempt"]


@pytest.mark.parametrize(("cpu", "leave"), [(750, 3), (1000, None)])
def test_job_does_not_preempt_workloads_it_has_affinity_to(cpu: int, leave: int | None) -> None:
    """The job cannot be placed there without its victims, so it would preempt them repeatedly."""
    world = full("a1", "a2")
    term = PodAffinityTerm("skerry/node", LabelSelector({"skerry/job": "low"}))
    world.submit(
        job(
            "high",
            cpu_millicores=cpu,
            priority=9,
            rules=PlacementRules(pod_affinity=PodAffinityRules(required=(term,))),
        )
    )
    made = make_plan(world.state, world.now_ms).placements
    assert [len(placement.victims or ()) for placement in made] == ([] if leave is None else [leave])


def test_two_jobs_do_not_preempt_each_others_affinity_targets() -> None:
    """Each placement's affinity would depend on the victim of the other."""
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for node in ("a1", "a2"):
        world.apply(SetNodeLabels(node, {"zone": "x"}, (), world.now_ms))
    world.submit(job("low", replicas=2, cpu_millicores=900))
    world.schedule()
    rules = PlacementRules(
        pod_affinity=PodAffinityRules(required=(PodAffinityTerm("zone", LabelSelector({"skerry/job": "low"})),))
    )
    world.submit(job("high", replicas=2, cpu_millicores=900, priority=9, rules=rules))
    (made,) = make_plan(world.state, world.now_ms).placements
    world.plan(made)
    assert make_plan(world.state, world.now_ms).placements == ()
    world.ends(*stopping(world), STOPPED)
    world.schedule()
    assert world.state_of(made.allocation) == "placed"


@pytest.mark.parametrize("is_gang", [False, True])
@pytest.mark.parametrize("has_neighbour", [False, True])
def test_victims_of_a_spread_constraint_return_only_after_the_preemptor(is_gang: bool, has_neighbour: bool) -> None:
    """Victims that returned earlier would fill the domain again, and be preempted in a loop."""
    world, labels = SchedulerWorld("a1"), (("tier", "web"),)
    planner = Planner(world.state)

    def schedule() -> None:
        while placements := planner.plan(world.now_ms).placements:
            assert world.plan(*placements).refused == ()

    world.apply(SetNodeLabels("a1", {"zone": "x"}, (), world.now_ms))
    for name in ("low", "other"):
        world.submit(job(name, gang=is_gang, rules=PlacementRules(labels=labels)))
    schedule()
    if has_neighbour:
        world.register("a2")
        world.apply(SetNodeLabels("a2", {"zone": "x"}, (), world.now_ms))
    spread = SpreadConstraint("zone", label_selector=LabelSelector(dict(labels)), min_domains=2)
    world.submit(job("high", priority=9, rules=PlacementRules(labels=labels, spread=(spread,))))
    schedule()
    world.ends("default/low.0", STOPPED)
    world.submit(job("unrelated"))
    schedule()
    assert world.state_of("default/unrelated.0") == "placed"
    world.ends("default/other.0", STOPPED)
    schedule()
    assert [world.state_of(f"default/{name}.0") for name in ("high", "low", "other")] == ["placed"] * 3


def test_equal_priority_cannot_be_preempted() -> None:
    world = full("a1")
    world.submit(job("same", cpu_millicores=250))
    victim = ("default/low.0", world.formatted("default/low.0").epoch)
    forced = world.at("default/same.0", "a1", victims=(victim,))
    assert [refusal.code for refusal in world.plan(forced).refused] == ["victim-too-important"]


def test_victim_that_exited_or_is_on_another_node_is_rejected() -> None:
    world = full("a1", "a2")
    world.submit(job("high", cpu_millicores=500, priority=9))
    on = {node: [name for name in states(world, "low") if world.formatted(name).node == node] for node in ("a1", "a2")}
    world.ends(on["a1"][0], STOPPED)
    for victim in (on["a1"][0], on["a2"][0]):
        forced = world.at("default/high.0", "a1", victims=((victim, world.formatted(victim).epoch),))
        assert [refusal.code for refusal in world.plan(forced).refused] == ["no-such-victim"]


def test_job_without_spare_replicas_is_avoided_if_another_node_works() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for name, node in (("kept", "a1"), ("spare", "a2")):
        update = UpdatePolicy(unavailable_max=1) if name == "kept" else UpdatePolicy()
        world.submit(job(name, replicas=2, cpu_millicores=500, update=update, node_selector=(("skerry/node", node),)))
    world.schedule()
    world.submit(job("high", cpu_millicores=1000, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert made.node == "a2"


def test_node_with_lower_priority_victims_wins_despite_a_larger_shortfall() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for name, node, cpu in (("older", "a1", 250), ("newer", "a2", 1000)):
        count = 3 if name == "older" else 1
        world.submit(job(name, replicas=count, cpu_millicores=cpu, node_selector=(("skerry/node", node),)))
        world.schedule()
        world.now_ms += 1000
    world.submit(job("high", cpu_millicores=500, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert made.node == "a2"
    assert [name for name, _ in made.victims or ()] == ["default/newer.0"]


WANTED = pytest.mark.parametrize("wanted", [{"ports": (80,)}, {"gpu_thousandths": 1000}], ids=["port", "gpu"])


def with_a_gpu_each(*nodes: str) -> SchedulerWorld:
    world = SchedulerWorld()
    for node in nodes:
        world.register(node, gpus=Gpus(1, "A100"))
    return world


@WANTED
def test_exclusive_resource_is_freed_and_kept_for_the_preemptor(wanted: Any) -> None:
    world = with_a_gpu_each("a1")
    for name, more in (("first", {}), ("holder", wanted), ("last", {})):
        world.submit(job(name, **more))
    world.schedule()
    world.submit(job("high", priority=9, **wanted))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert [name for name, _ in made.victims or ()] == ["default/holder.0"]
    assert world.plan(made).refused == ()
    assert make_plan(world.state, world.now_ms).placements == (), "its holder still runs"
    world.ends("default/holder.0", STOPPED)
    (thief,) = world.plan(world.at("default/holder.0", "a1")).refused
    assert thief.code in ("port-taken", "no-gpu")
    world.schedule()
    assert world.state_of("default/high.0") == "placed"


@pytest.mark.parametrize(
    "wanted", [{"cpu_millicores": 4000}, {"ports": (80,)}, {"gpu_thousandths": 1000}], ids=["cpu", "port", "gpu"]
)
def test_freed_resource_is_withheld_from_equal_priorities(wanted: Any) -> None:
    world = with_a_gpu_each("a1")
    world.submit(job("low", **wanted))
    world.schedule()
    world.submit(job("high", priority=5, **wanted))
    world.schedule()
    world.ends("default/low.0", STOPPED)
    world.submit(job("equal", priority=5, **wanted))
    (refused,) = world.plan(world.at("default/equal.0", "a1")).refused
    assert refused.code in ("no-cpu", "port-taken", "no-gpu")
    world.schedule()
    assert world.state_of("default/high.0") == "placed"


@WANTED
def test_preemptible_holder_is_found_among_many_higher_priority_holders(wanted: Any) -> None:
    world = with_a_gpu_each(*(f"a{number:02}" for number in range(12)))
    world.submit(job("top", replicas=11, priority=9, **wanted))
    world.submit(job("low", **wanted))
    world.schedule()
    world.submit(job("high", priority=5, **wanted))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert [name for name, _ in made.victims or ()] == ["default/low.0"]


@WANTED
def test_job_that_loses_its_nominated_resource_goes_elsewhere(wanted: Any) -> None:
    world = with_a_gpu_each("a1")
    world.submit(job("low", **wanted))
    world.schedule()
    world.submit(job("high", priority=5, **wanted))
    world.schedule()
    world.ends("default/low.0", STOPPED)
    world.submit(job("top", priority=9, **wanted))
    assert world.plan(world.at("default/top.0", "a1")).refused == ()
    world.register("a2", gpus=Gpus(1, "A100"))
    world.schedule()
    assert world.formatted("default/high.0").node == "a2"


def test_whole_gpu_is_freed_by_preempting_all_its_shares() -> None:
    world = SchedulerWorld()
    world.register("a1", gpus=Gpus(2, "A100"))
    for name, gpu in (("first", 700), ("second", 600), ("third", 300)):
        world.submit(job(name, gpu_thousandths=gpu))
        world.schedule()
    world.submit(job("high", gpu_thousandths=1000, priority=9))
    (made,) = make_plan(world.state, world.now_ms).placements
    left = {name for name, _ in made.victims or ()}
    assert left in ({"default/first.0", "default/third.0"}, {"default/second.0"})
    assert world.plan(made).refused == ()
    world.submit(job("next", gpu_thousandths=300, priority=8))
    for name in left:
        world.ends(name, STOPPED)
    world.schedule()
    assert world.state_of("default/high.0") == "placed"


def lower_could_go(world: SchedulerWorld, name: str) -> bool:
    """Return whether another allocation of the job would fit on some node without its lower-priority workloads."""
    store = world.state.store
    priority = store.jobs.by_id[name].spec.priority
    lower = [[row for row in rows if store.attempts.priority[row] < priority] for rows in store.nodes.rows]
    return any(fits_on(world.state, name, slot, rows) for slot, rows in enumerate(lower))


def is_needed(world: SchedulerWorld, made: Placement, plan: Sequence[Placement]) -> bool:
    """Return whether every victim is necessary. For a gang, all its members on the node must fit."""
    store, slot, name = (
        world.state.store,
        world.state.store.nodes.slot_of[made.node],
        made.allocation.rpartition(".")[0],
    )
    gang = store.jobs.by_id[name].spec.gang
    together = [
        placement
        for placement in plan
        if gang and placement.allocation.startswith(f"{name}.") and placement.node == made.node
    ]
    rows = sorted({store.find(*victim) for placement in together or [made] for victim in placement.victims or ()})

    def fits(without: list[int]) -> bool:
        return fits_on(world.state, name, slot, without, max(1, len(together)))

    return fits(rows) and not any(fits([other for other in rows if other != row]) for row in rows)


jobs = st.lists(
    st.tuples(
        st.integers(1, 4),
        st.sampled_from([200, 300, 500, 900]),
        st.integers(0, 3),
        st.sampled_from([(), (), (80,), (80, 81)]),
        st.sampled_from([None, None, 100, 150, 200]),
        st.sampled_from([0, 0, 400, 600, 1000, 2000]),
        st.booleans(),
    ),
    min_size=1,
    max_size=7,
)
"""Copies, millicores, priority, ports, how far nodes are overcommitted from then on, GPUs, and whether it is a gang."""


@example(1, [*[(1, 200, 0, (), None, 0, False)] * 5, (2, 200, 1, (), None, 0, True)])
@example(2, [*[(1, 200, 0, (), None, 0, False)] * 4, (2, 200, 1, (), None, 0, False), (3, 500, 2, (), None, 0, True)])
@settings(max_examples=examples(80), deadline=None)
@given(st.integers(1, 3), jobs)
def test_preemption_ends_without_needless_victims_or_inversion(
    nodes: int, wanted: list[tuple[int, int, int, tuple[int, ...], int | None, int, bool]]
) -> None:
    world = SchedulerWorld()
    for number in range(nodes):
        world.register(f"n{number}", cpu=1000, gpus=Gpus(number + 1, "A100"))
    for number, (replicas, cpu, priority, ports, percent, gpu, gang) in enumerate(wanted):
        world.overcommit(cpu=percent)
        size = {"replicas": replicas, "cpu_millicores": cpu, "gpu_thousandths": gpu}
        world.submit(job(f"j{number}", priority=priority, ports=ports, gang=gang, **size))
        for _ in range(60):
            made = make_plan(world.state, world.now_ms).placements
            for placement in made[:1]:
                assert is_needed(world, placement, made)
            assert {refusal.code for refusal in world.plan(*made).refused} <= {"gang-incomplete"}
            shown = {name: now for other in range(number + 1) for name, now in states(world, f"j{other}").items()}
            leaving = [name for name, now in shown.items() if now == "stopping"]
            for name in leaving:
                world.ends(name, STOPPED)
            if not made and not leaving:
                break
        else:
            raise AssertionError("preemption goes on for ever")
    for number in range(len(wanted)):
        waits = len(world.state.store.jobs.by_id[f"default/j{number}"].pending)
        if waits == 1 or (waits and not wanted[number][-1]):
            assert not lower_could_go(world, f"default/j{number}")


def keeping(name: str, other: str, key: str = "skerry/node", **changes: Any) -> Any:
    """Return a job with anti-affinity to another job."""
    term = PodAffinityTerm(key, LabelSelector({JOB_LABEL: other}))
    return job(name, rules=PlacementRules(pod_affinity=PodAffinityRules(required_anti=(term,))), **changes)


@pytest.mark.parametrize("who_minds", ["high", "low"])
def test_lower_priority_is_preempted_for_an_affinity_conflict_alone(who_minds: str) -> None:
    world = SchedulerWorld("a1", "a2")
    low = keeping("low", "high", replicas=4) if who_minds == "low" else job("low", replicas=4)
    high = keeping("high", "low", priority=9) if who_minds == "high" else job("high", priority=9)
    for spec in (low, job("other", replicas=4, priority=5)):
        world.submit(spec)
        world.schedule()
    world.submit(high)
    world.schedule()
    leaving = stopping(world)
    assert len(leaving) == 2, "all of it on one node, and nobody who is in nobody's way"
    for name in leaving:
        assert world.schedule().refused == (), "it waits until they have left"
        assert world.formatted("default/high.0").node is None
        world.ends(name, STOPPED)
    world.schedule()
    there = world.formatted("default/high.0").node
    assert [world.formatted(name).node for name in leaving].count(there) == 0, "they go elsewhere"
    assert stopping(world) == []


def test_affinity_conflict_with_equal_priority_preempts_nothing() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job("low", replicas=2, priority=9))
    world.submit(job("other", replicas=2))
    world.schedule()
    world.submit(keeping("high", "low", priority=9))
    assert make_plan(world.state, world.now_ms).placements == ()


@pytest.mark.parametrize(
    ("key", "others", "staying"),
    [("skerry/node", 20, {"priority": 9}), ("skerry/node", 20, {"available_min": 20}), ("zone", 0, {})],
    ids=["more important", "held by its budget", "on another node of the zone"],
)
def test_preemptible_conflict_is_found_among_many_unpreemptible_ones(key: str, others: int, staying: Any) -> None:
    nodes = [f"a{number:02}" for number in range(21)]
    world = SchedulerWorld(*nodes)
    for number, node in enumerate(nodes):
        world.apply(SetNodeLabels(node, {"zone": f"z{number // 2}"}, (), world.now_ms))
    for name, count, changes in (("low", 21, {}), ("other", others, staying)):
        world.submit(keeping(name, "high", key, replicas=count, **changes))
        for number in range(count):
            world.plan(world.at(f"default/{name}.{number}", nodes[number]))
            world.runs(f"default/{name}.{number}")
    world.submit(job("high", priority=5))
    (made,) = make_plan(world.state, world.now_ms).placements
    assert (made.node, [name for name, _ in made.victims or ()]) == ("a20", ["default/low.20"])


def test_whole_gang_is_placed_where_its_victims_had_anti_affinity_to_it() -> None:
    world = SchedulerWorld("a1")
    world.submit(keeping("low", "high", replicas=3))
    world.schedule()
    world.submit(job("high", replicas=3, gang=True, priority=9))
    assert world.schedule().refused == ()
    for name in stopping(world):
        world.ends(name, STOPPED)
    world.schedule()
    assert set(states(world, "high").values()) == {"placed"}


@pytest.mark.parametrize(("top", "cpu", "is_told"), [(0, 100, True), (0, 600, True), (2, 100, False), (2, 600, False)])
def test_budget_is_blamed_only_if_it_protects_the_conflicting_workload(top: int, cpu: int, is_told: bool) -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for name, count, changes in (
        ("low", 2, {"available_min": 2, "cpu_millicores": 500}),
        ("top", top, {"priority": 9}),
    ):
        world.submit(keeping(name, "high", replicas=count, **changes))
        for number in range(count):
            world.plan(world.at(f"default/{name}.{number}", f"a{number + 1}"))
            world.runs(f"default/{name}.{number}")
    world.submit(job("high", cpu_millicores=cpu, priority=5))
    assert make_plan(world.state, world.now_ms).placements == ()
    found = explain(world.state, "default/high", world.now_ms)
    assert found is not None
    assert ("disruption budgets prevent preemption: default/low" in found.reason) == is_told


def test_budget_is_not_blamed_if_it_allows_the_victims_of_one_gang_member() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("low", replicas=3, cpu_millicores=500, available_min=1))
    for number, node in enumerate(("a1", "a2", "a2")):
        world.plan(world.at(f"default/low.{number}", node))
        world.runs(f"default/low.{number}")
    world.submit(job("top", cpu_millicores=500, priority=9))
    world.schedule()
    world.submit(job("high", cpu_millicores=1000, priority=5, gang=True))
    found = explain(world.state, "default/high", world.now_ms)
    assert found is not None
    assert "disruption budgets" not in found.reason
    assert make_plan(world.state, world.now_ms).placements


def test_nomination_from_before_a_lost_node_returned_does_not_skip_the_backoff() -> None:
    world = full("a1")
    world.register("a2")
    world.submit(job("high", cpu_millicores=500, priority=9, on_disconnect="replace"))
    world.schedule()
    world.runs("default/high.0")
    world.lose("a2")
    world.schedule()
    assert list(world.state.nominations()) == [("default/high.0", 2)]
    world.register("a2")
    for victim in stopping(world):
        world.ends(victim, STOPPED)
    world.ends("default/high.0", BAD)
    for later_ms, is_placed in ((0, False), (60_000, True)):
        planned = make_plan(world.state, world.now_ms + later_ms).placements
        assert ("default/high.0" in [placement.allocation for placement in planned]) == is_placed

"""Node pools: job placement, overcommit, and lowering the overcommit factors."""

from __future__ import annotations

from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.config.quantities import UnitError
from scheduler.explain.placement import check_feasible, explain
from scheduler.model import commands
from scheduler.model.limits import POOLS_MAX
from scheduler.model.resources import RESOURCES, Overcommit, format_factor, parse_factor, vector
from scheduler.model.types import Capacity, LabelSelector, PlacementRules, SpreadConstraint
from tests.support.api_calls import as_json
from tests.support.budget import examples
from tests.support.scheduler.scheduler_world import MIB, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, node_detail

POOLS = ("default", "batch", "gpu")
Size = tuple[int, int, int]
"""CPU in millicores, memory in MiB, pids."""


def pooled(**nodes: str) -> SchedulerWorld:
    """Nodes of 1 CPU and 4 GiB in these pools."""
    world = SchedulerWorld()
    for node, pool in nodes.items():
        world.register(node, cpu=1000, pool=pool)
    return world


def on(world: SchedulerWorld, name: str = "web") -> list[str]:
    """Return the nodes of a job's allocations."""
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return [allocation.node for allocation in shown.allocations]


# -- properties for any pools, factors and jobs -------------------------------------------------------


factors = st.tuples(st.sampled_from([100, 133, 150, 200, 1000]), st.sampled_from([100, 120, 150, 200]))
nodes = st.tuples(st.sampled_from(POOLS), st.integers(300, 2000), st.integers(100, 2000), st.integers(20, 90))
asks = st.tuples(
    st.sampled_from([*POOLS, "all"]), st.integers(1, 900), st.integers(1, 900), st.integers(1, 20), st.integers(1, 6)
)


class Model:
    """An independent model of each node's capacity and allocations."""

    def __init__(self, sizes: list[tuple[str, int, int, int]]) -> None:
        self.world = SchedulerWorld()
        self.size: dict[str, Size] = {}
        self.pool: dict[str, str] = {}
        self.factor = dict.fromkeys(POOLS, (100, 100))
        for number, (pool, *size) in enumerate(sizes):
            node = f"a{number}"
            self.size[node], self.pool[node] = (size[0], size[1], size[2]), pool
            self.world.register(node, cpu=size[0], memory=size[1] * MIB, pids=size[2], pool=pool)
        self.asked: dict[str, tuple[str, Size]] = {}
        self.on: dict[str, list[str]] = {node: [] for node in self.size}

    def overcommit(self, pool: str, factor: tuple[int, int]) -> None:
        assert self.world.overcommit(pool, *factor).ok
        self.factor[pool] = factor

    def fits(self, node: str, job: str) -> bool:
        """Return whether one more allocation of the job fits."""
        pool, ask = self.asked[job]
        if pool not in (self.pool[node], "all"):
            return False
        for dimension, (need, has) in enumerate(zip(ask, self.size[node], strict=True)):
            times = Fraction((*self.factor[self.pool[node]], 100)[dimension], 100)
            taken = sum(self.asked[other][1][dimension] for other in self.on[node])
            if need > has or taken + need > has * times:
                return False
        return True

    def place(self) -> None:
        """Plan and apply. Check against the model that each placement fits, and that no other would."""
        made = self.world.schedule()
        assert made.refused == (), "apply knows what the draft knew"
        for name, _, _ in made.placed:
            job, node = name.partition("/")[2].rpartition(".")[0], self.world.formatted(name).node
            assert self.fits(node, job), f"{job} was placed on {node}"
            self.on[node].append(job)
        for name in self.asked:
            found = job_detail(self.world.state, f"default/{name}")
            assert found is not None
            if found.counts.waiting:
                assert not [node for node in self.size if self.fits(node, name)], f"{name} would have fitted"
                assert explain(self.world.state, f"default/{name}", 0).counts["fit"] == 0


@settings(max_examples=examples(150), deadline=None)
@given(
    st.lists(nodes, min_size=1, max_size=5),
    st.lists(st.tuples(st.lists(asks, max_size=3), st.sampled_from(POOLS), factors), min_size=1, max_size=5),
)
def test_nodes_fill_exactly_to_their_overcommitted_capacity(
    sizes: list[tuple[str, int, int, int]],
    turns: list[tuple[list[tuple[str, int, int, int, int]], str, tuple[int, int]]],
) -> None:
    model = Model(sizes)
    for turn, (wanted, pool, factor) in enumerate(turns):
        for number, (where, cpu, memory, pids, replicas) in enumerate(wanted):
            name = f"j{turn}-{number}"
            model.asked[name] = (where, (cpu, memory, pids))
            model.world.submit(
                job(name, pool=where, cpu_millicores=cpu, memory_bytes=memory * MIB, pids=pids, replicas=replicas)
            )
        model.place()
        before = {node: list(jobs) for node, jobs in model.on.items()}
        model.overcommit(pool, factor)
        model.place()
        for node, jobs in before.items():
            assert model.on[node][: len(jobs)] == jobs, "a factor stops nothing"


@given(
    st.integers(0, 1 << 60), st.integers(0, 1 << 60), st.integers(100, 1000), st.integers(100, 200), st.integers(0, 99)
)
def test_overcommit_is_exact_and_applies_only_to_cpu_and_memory(
    cpu: int, memory: int, cpu_percent: int, memory_percent: int, rest: int
) -> None:
    capacity = Capacity(cpu, memory, rest, rest, {"x.io/a": rest})
    offered = Overcommit(cpu_percent, memory_percent).offered(capacity)
    assert vector(offered)[2:] == vector(capacity)[2:]
    assert offered.extended == capacity.extended
    for name, has, percent, offers in zip(
        RESOURCES, (cpu, memory), (cpu_percent, memory_percent), vector(offered), strict=False
    ):
        assert has <= offers <= 1 << 60, name
        assert offers == min(int(Fraction(has * percent, 100)), 1 << 60), name


@given(st.integers(100, 1000))
def test_factors_round_trip(percent: int) -> None:
    assert parse_factor("cpu", format_factor(percent)) == percent


@pytest.mark.parametrize("text", ["", "0.9", "10.01", "1.555", "1,5", "-1", "150%", "1e1", "٢", "1.", "9" * 99])
def test_invalid_factor_is_rejected_with_its_bounds(text: str) -> None:
    with pytest.raises(UnitError) as refused:
        parse_factor("cpu", text)
    assert "from 1 (no overcommit) to 10" in refused.value.hint


# -- jobs and their pools -----------------------------------------------------------------------------


def test_a_job_goes_to_the_pool_it_names_and_to_the_default_one_otherwise() -> None:
    world = pooled(a1="default", b1="batch", b2="batch")
    world.submit(job(replicas=2))
    world.submit(job("etl", replicas=2, pool="batch"))
    world.submit(job("anywhere", replicas=3, pool="all"))
    world.schedule()
    assert on(world) == ["a1", "a1"]
    assert sorted(on(world, "etl")) == ["b1", "b2"]
    assert sorted(on(world, "anywhere")) == ["a1", "b1", "b2"]


def test_job_may_wait_for_an_empty_pool_but_not_an_unknown_one() -> None:
    world = pooled(a1="default")
    misfit = check_feasible(world.state, job(pool="bacth"))
    assert misfit is not None
    assert "move the job to pool default" in misfit.details["nearest"]["change"]
    world.overcommit("batch")
    assert check_feasible(world.state, job(pool="batch")) is None
    world.apply(commands.RemovePool("batch", 0))
    assert check_feasible(world.state, job(pool="batch")) is not None


def test_spreading_looks_at_the_nodes_of_the_jobs_own_pool() -> None:
    """Otherwise an empty node in another pool would count towards the skew, and block the job in its own pool."""
    world = pooled(a1="default", b1="batch")
    evenly = SpreadConstraint("skerry/node", label_selector=LabelSelector({"skerry/job": "web"}))
    world.submit(job(replicas=3, rules=PlacementRules(spread=(evenly,))))
    world.schedule()
    assert on(world) == ["a1"] * 3


def test_node_that_changes_pool_keeps_its_allocations_but_gets_no_more() -> None:
    world = pooled(a1="default")
    world.submit(job(replicas=1))
    world.schedule()
    assert world.register("a1", cpu=1000, pool="batch").outcome == "updated"
    assert on(world) == ["a1"]
    world.submit(job(replicas=2))
    assert world.schedule().placed == ()
    plan = world.plan(world.at("default/web.1", "a1"))
    assert [refusal.code for refusal in plan.refused] == ["other-pool"]


# -- overcommit ---------------------------------------------------------------------------------------


def test_single_request_cannot_exceed_physical_capacity() -> None:
    """Overcommit lets two allocations share a CPU, but cannot give one allocation more CPUs than the node has."""
    world = pooled(a1="default")
    world.overcommit(cpu=300)
    world.submit(job(cpu_millicores=1500))
    assert world.schedule().placed == ()
    assert [refusal.code for refusal in world.plan(world.at("default/web.0", "a1")).refused] == ["no-cpu"]
    found = explain(world.state, "default/web", 0)
    assert found is not None
    assert as_json(found.nodes) == [{"node": "a1", "filter": "cpu", "need": 1500, "have": 1000}]
    assert "request at most 1 cpu" in found.nearest.change


def test_preemption_uses_the_overcommitted_capacity() -> None:
    world = pooled(a1="default")
    world.overcommit(cpu=150)
    world.submit(job("low", replicas=3, cpu_millicores=500))
    assert len(world.schedule().placed) == 3
    world.submit(job("high", cpu_millicores=600, priority=9))
    world.schedule()
    assert [world.state_of(f"default/low.{number}") for number in range(3)].count("stopping") == 2


def test_overallocated_node_is_reported() -> None:
    world = pooled(a1="default")
    world.overcommit(cpu=200)
    world.submit(job(replicas=2, cpu_millicores=900))
    world.schedule()
    node = node_detail(world.state, "a1")
    assert node is not None
    assert (node.pool, node.overallocated) == ("default", [])
    assert (node.capacity["cpu_millicores"], node.offered["cpu_millicores"]) == (1000, 2000)
    world.apply(commands.RemovePool("default", 0))
    node = node_detail(world.state, "a1")
    assert node is not None
    assert (node.overallocated, node.offered) == (["cpu"], node.capacity)
    world.submit(job("late"))
    assert world.schedule().placed == ()
    found = explain(world.state, "default/late", 0)
    assert found is not None
    assert "free 900m more cpu on a1" in found.nearest.change


def test_pools_are_bounded_in_number() -> None:
    world = SchedulerWorld()
    for number in range(POOLS_MAX):
        assert world.overcommit(f"p{number}", memory=150).outcome == "set"
    assert world.overcommit("one-more").code == "too-many-pools"
    assert world.overcommit("p0", memory=150).outcome == "unchanged"
    assert world.overcommit("p0", cpu=150).outcome == "set"
    assert world.state.store.pools.overcommit("p0") == Overcommit(150, 150)

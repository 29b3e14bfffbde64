"""The planner and apply never put more allocations on a node than its subnet has addresses."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from scheduler.explain.placement import why_not_placed
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import ResolvedJob
from scheduler.planner.blocked import LONG_QUEUE_JOBS
from scheduler.planner.planner import Planner
from tests.support.scheduler.scheduler_world import SchedulerWorld

NETWORK = ClusterNetwork("10.9.0.0/24", 29)
PER_NODE = 5


def job(name: str = "web", **fields: Any) -> ResolvedJob:
    requests = {"cpu": "10m", "memory": "8Mi", "pids": 8}
    return resolve_object({"name": name, "command": ["/bin/true"], "resources": {"requests": requests}} | fields)


def cycle(world: SchedulerWorld, planner: Planner) -> Counter[str]:
    """Plan and apply once, and return the number of new attempts by node."""
    placements = planner.plan(world.now_ms).placements
    assert world.plan(*placements).refused == ()
    return Counter(placement.node for placement in placements)


def fill(world: SchedulerWorld, node: str, count: int = PER_NODE) -> None:
    world.submit(job(f"on-{node}", replicas=count))
    assert not world.plan(*(world.at(f"default/on-{node}.{n}", node) for n in range(count))).refused


@pytest.mark.parametrize(("jobs", "replicas"), [(1, 40), (40, 1)])
def test_one_cycle_fills_every_subnet_without_a_rejection(jobs: int, replicas: int) -> None:
    world = SchedulerWorld("a1", "a2", network=NETWORK)
    world.register("large", cpu=400_000, memory=1 << 40, pids=100_000)
    planner = Planner(world.state)
    for number in range(jobs):
        world.submit(job(f"web{number}", replicas=replicas))
    assert cycle(world, planner) == dict.fromkeys(("a1", "a2", "large"), PER_NODE)
    after = planner.plan(world.now_ms)
    assert (after.placements, after.more) == ((), False)


def test_placements_in_flight_count() -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    world.submit(job(replicas=8))
    first = Planner(world.state).plan(world.now_ms, limit=3).placements
    in_flight = {(placement.allocation, placement.attempt): placement for placement in first}
    assert len(first) + len(Planner(world.state).plan(world.now_ms, in_flight=in_flight).placements) == PER_NODE


def test_stale_plan_is_cut_at_the_last_address_and_the_next_cycle_places_the_rest() -> None:
    world = SchedulerWorld("a1", "a2", network=NETWORK)
    world.submit(job(replicas=8))
    result = world.plan(*(world.at(f"default/web.{n}", "a1") for n in range(8)))
    assert [refusal.code for refusal in result.refused] == 3 * ["no-free-address"]
    assert cycle(world, Planner(world.state)) == {"a2": 3}


@pytest.mark.parametrize("more", [{}, {"gang": True}, {"kind": "system"}], ids=str)
def test_job_waits_with_an_explanation_until_an_address_is_freed(more: dict[str, Any]) -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    planner = Planner(world.state)
    fill(world, "a1")
    world.submit(job(**more))
    assert not cycle(world, planner)
    assert "too few free addresses on a1" in why_not_placed(world.state, "default/web", world.now_ms)
    world.submit(job("on-a1", replicas=PER_NODE - 1))
    assert not cycle(world, planner), "a stopping attempt keeps its address"
    world.ends(f"default/on-a1.{PER_NODE - 1}")
    assert "addresses" not in why_not_placed(world.state, "default/web", world.now_ms)
    assert cycle(world, planner) == {"a1": 1}


@pytest.mark.parametrize("waiting", [1, LONG_QUEUE_JOBS + 1])
def test_job_on_the_host_network_needs_no_address(waiting: int) -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    planner = Planner(world.state)
    fill(world, "a1")
    for number in range(waiting):
        world.submit(job(f"bridged{number}"))
    world.submit(job(network="host"))
    while (planned := planner.plan(world.now_ms)).more and not planned.placements:
        pass
    assert [placement.allocation for placement in planned.placements] == ["default/web.0"]
    assert not world.plan(*planned.placements).refused


def test_gang_larger_than_a_subnet_is_spread_or_waits_as_a_whole() -> None:
    world = SchedulerWorld("a1", "a2", network=NETWORK)
    planner = Planner(world.state)
    world.submit(job(gang=True, replicas=12))
    assert not cycle(world, planner)
    assert "too few free addresses on a1, a2" in why_not_placed(world.state, "default/web", world.now_ms)
    world.register("a3")
    stale = world.plan(*(world.at(f"default/web.{n}", ("a1", "a2")[n % 2]) for n in range(12)))
    assert not stale.placed
    assert "no-free-address" in stale.refused[0].reason
    assert cycle(world, planner).total() == 12


def test_gang_with_affinity_goes_to_a_domain_with_enough_addresses() -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    world.register("large", cpu=400_000, memory=1 << 40, pids=100_000)
    term = {"labelSelector": {"matchLabels": {"skerry/job": "web"}}, "topologyKey": "skerry/node"}
    affinity = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    fill(world, "large", 2)
    world.submit(job(gang=True, replicas=4, affinity=affinity))
    assert cycle(world, Planner(world.state)) == {"a1": 4}


def test_gang_member_returns_to_the_address_that_is_held_for_it() -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    planner = Planner(world.state)
    world.submit(job(gang=True, replicas=PER_NODE))
    cycle(world, planner)
    for ordinal in range(PER_NODE):
        world.runs(f"default/web.{ordinal}")
    world.ends("default/web.0")
    world.submit(job("other"))
    assert not cycle(world, planner)
    world.now_ms += 2_000
    assert [placement.allocation for placement in planner.plan(world.now_ms).placements] == ["default/web.0"]


def test_migration_needs_an_address_at_its_destination() -> None:
    world = SchedulerWorld("a1", "a2", "a3", network=NETWORK)
    fill(world, "a1", 1)
    fill(world, "a2")
    world.runs("default/on-a1.0")
    epoch = world.formatted("default/on-a1.0").epoch
    rejected = world.apply(commands.Migrate("default/on-a1.0", epoch, "a2", "", world.now_ms))
    assert "has 0 free addresses" in rejected.message
    assert world.apply(commands.Migrate("default/on-a1.0", epoch, "a3", "", world.now_ms)).ok

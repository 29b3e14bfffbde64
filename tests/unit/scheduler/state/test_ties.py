"""Drains of nodes with allocations that can run nowhere else."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.model.responses.nodes import DisplacedJob, NodeResponse, TiedAllocation
from tests.support.scheduler.settling import running, settle, spec
from tests.support.scheduler.state_queries import node_detail
from tests.support.scheduler.traced_world import TracedWorld

VOLUME = {"volumes": [{"name": "v", "local": {"name": "data", "per_allocation": True}}]}
BY_NAME = {"nodeSelector": {"skerry/node": "a1"}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def affinity(field: str, key: str, *nodes: str) -> dict[str, Any]:
    term = {field: [{"key": key, "operator": "In", "values": list(nodes)}]}
    return {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}


def drained(**jobs: dict[str, Any]) -> tuple[TracedWorld, NodeResponse]:
    """Run the jobs on a1, add a2, drain a1 and describe it."""
    world = TracedWorld()
    world.register("a1", labels={"disk": "ssd"})
    for name, fields in jobs.items():
        world.submit(spec(name, **fields))
        settle(world)
    world.register("a2")
    world.cordon("a1", "draining")
    settle(world)
    return world, node_detail(world.state, "a1", world.now_ms)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        (VOLUME, "its local volume"),
        (BY_NAME, "its nodeSelector"),
        (BY_NAME | {"gang": True}, "its nodeSelector"),
        (BY_NAME | {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}, "its nodeSelector"),
        (affinity("matchExpressions", "skerry/node", "a1"), "its node affinity"),
        (affinity("matchFields", "metadata.name", "a1"), "its node affinity"),
    ],
)
def test_drain_stops_and_names_all_tied_allocations(fields: dict[str, Any], why: str) -> None:
    world, node = drained(db={"replicas": 3, **fields})
    assert (node.allocations, node.displaced) == ([], [])
    assert node.tied == [TiedAllocation(allocation=f"default/db.{ordinal}", why=why) for ordinal in range(3)]
    assert world.finding("surge-limits").ok is not False
    world.cordon("a1", "ready")
    settle(world)
    assert world.state.job_state("default/db") == "running"


@pytest.mark.parametrize("forgery", [{"tied": False}, {"moved": [0]}])
def test_rollout_limits_exempt_only_the_tied_allocations_that_a_drain_stops(forgery: dict[str, Any]) -> None:
    world = TracedWorld("a1")
    world.submit(spec("db", replicas=3, **BY_NAME))
    settle(world)
    world.submit(spec("db", replicas=3, env={"VERSION": "2"}, **BY_NAME))
    world.ends("default/db.0")
    world.schedule()
    world.runs("default/db.0")
    world.cordon("a1", "draining")
    settle(world)
    step = next(event for event in world.events if event.k == "roll" and event.has("tied"))
    assert (step.get("replaced"), step.get("moved")) == ([0, 1, 2], [0, 1, 2])
    assert world.finding("rollout-limits").ok is True
    step.raw.update(forgery)
    assert world.finding("rollout-limits").ok is False


def test_allocation_that_must_run_beside_a_tied_one_is_tied() -> None:
    term = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"app": "db"}}}
    _, node = drained(db=VOLUME | {"labels": {"app": "db"}}, proxy={"affinity": {"podAffinity": {REQUIRED: [term]}}})
    assert node.tied[1] == TiedAllocation(allocation="default/proxy.0", why="its pod affinity to default/db")


@pytest.mark.parametrize(
    "fields", [{"nodeSelector": {"disk": "ssd"}}, affinity("matchExpressions", "skerry/node", "a1", "a3")]
)
def test_allocation_that_lacks_another_node_is_not_tied(fields: dict[str, Any]) -> None:
    _, node = drained(web=fields)
    assert (node.displaced, node.tied) == ([DisplacedJob(job="default/web", allocations=1)], [])


def test_disruption_budget_still_blocks_the_drain_of_tied_allocations() -> None:
    _, node = drained(db=VOLUME | {"replicas": 2, "disruptionBudget": {"maxUnavailable": 1}})
    assert (len(node.allocations), len(node.tied)) == (1, 1)
    assert "disruption budget" in node.waits_for[0].why


def test_two_drains_do_not_take_down_two_members_with_volumes() -> None:
    world = TracedWorld("a1", "a2", "a3")
    world.submit(spec("db", replicas=3, **VOLUME))
    settle(world)
    world.cordon("a1", "draining")
    world.cordon("a2", "draining")
    settle(world)
    assert len(running(world, "db")) == 2

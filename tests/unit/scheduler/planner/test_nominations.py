"""A higher priority goes before a nomination, even if it never preempts."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.explain.placement import explain
from scheduler.model.types import ResolvedJob
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import live, set_quota, spec, stop_all, stopping

PORT = {"ports": [{"name": "http", "containerPort": 8080, "hostPort": 8080}]}


def polite(cpu: int, priority: int = 20, **fields: Any) -> ResolvedJob:
    return spec("top", cpu, priority=priority, preemptionPolicy="Never", **fields)


def preempting(cpu: int = 900, **fields: Any) -> Cluster:
    """Return a node of 1000m, on which `middle` waits for a victim of 500m to exit."""
    world = Cluster(spec("low", 500, priority=0), spec("middle", cpu, priority=5, **fields))
    assert stopping(world) == ["default/low.0"]
    return world


@pytest.mark.parametrize("nominee", [{}, PORT, {"kind": "system"}, {"cpu": 450, "replicas": 2, "gang": True}])
def test_higher_priority_takes_free_capacity_from_a_nomination(nominee: dict[str, Any]) -> None:
    world = preempting(**nominee)
    world.submit(polite(300, **PORT))
    assert "the next plan places" in explain(world.state, "default/top", world.now_ms).reason
    assert world.settle() == ["top.0"]


def test_higher_priority_takes_the_capacity_that_the_victim_frees() -> None:
    world = preempting()
    world.submit(polite(800))
    assert world.settle() == []
    stop_all(world)
    assert world.settle() == ["top.0"]


def test_higher_priority_takes_the_quota_of_a_nomination() -> None:
    world = preempting()
    world.register("a2", cpu=400)
    set_quota(world, 1500)
    world.submit(polite(300))
    assert explain(world.state, "default/top", world.now_ms).quota is None
    assert world.settle() == ["top.0"]


def test_higher_priority_goes_before_a_preemption_that_is_in_flight() -> None:
    world = Cluster(spec("low", 500, priority=0))
    world.submit(spec("middle", 900, priority=5))
    (preemption,) = world.planner.plan(world.now_ms).placements
    world.submit(polite(300))
    plan = world.planner.plan(world.now_ms, in_flight={(preemption.allocation, preemption.attempt): preemption})
    assert [placement.allocation for placement in plan.placements] == ["default/top.0"]


def test_higher_priority_prefers_a_node_without_a_nomination() -> None:
    world = preempting()
    world.register("a2", cpu=310)
    world.submit(polite(300))
    assert world.settle() == ["top.0"]
    stop_all(world)
    assert world.settle() == ["middle.0"]


def test_nomination_that_still_fits_is_placed_beside_the_higher_priority() -> None:
    world = preempting()
    stop_all(world)
    world.submit(polite(100))
    assert world.settle() == ["top.0", "middle.0"]


def test_higher_priority_that_fits_nowhere_does_not_hold_up_a_nomination() -> None:
    world = preempting()
    world.submit(polite(300, nodeSelector={"disk": "ssd"}))
    stop_all(world)
    assert world.settle() == ["middle.0"]


@pytest.mark.parametrize("priority", [1, 5])
def test_equal_or_lower_priority_leaves_a_nomination_alone(priority: int) -> None:
    world = preempting()
    world.submit(polite(300, priority))
    assert world.settle() == []
    stop_all(world)
    assert world.settle() == ["middle.0"]
    assert not live(world, "top")

"""Namespace quotas: commands, enforcement and explanations."""

from __future__ import annotations

from typing import Any
from unittest.mock import ANY

import pytest

from cluster.config.quantities import UnitError
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.responses.namespaces import NamespaceSummary
from scheduler.state.tables.namespaces import format_amount, parse_amount
from scheduler.state.views import cluster_capacity, namespace, namespace_names
from tests.support.scheduler.scheduler_world import GIB, MIB, SchedulerWorld, job


def limited(world: SchedulerWorld, namespace: str = "team", *, weight: int = 0, **quota: int) -> Any:
    return world.apply(commands.SetNamespace(namespace, quota, (), weight, world.now_ms))


def team(name: str = "web", **changes: Any) -> Any:
    return job(name, namespace="team", **changes)


def test_placement_stops_at_the_quota_without_blocking_other_namespaces():
    world = SchedulerWorld("a1", "a2")
    limited(world, cpu=450)
    world.submit(team("many", replicas=10, kind="batch"))
    world.submit(job("free", replicas=10))
    placed = [allocation for allocation, _, _ in world.schedule().placed]
    assert len([name for name in placed if name.startswith("team/")]) == 4
    assert len([name for name in placed if name.startswith("default/")]) == 10
    assert world.schedule().placed == ()
    world.ends("team/many.0")
    assert len(world.schedule().placed) == 1


def test_a_plan_made_before_the_quota_was_lowered_is_refused_with_numbers():
    world = SchedulerWorld("a1")
    world.submit(team(replicas=2))
    limited(world, cpu=100)
    result = world.plan(world.at("team/web.0", "a1"), world.at("team/web.1", "a1"))
    assert [allocation for allocation, _, _ in result.placed] == ["team/web.0"]
    assert result.refused[0].code == "over-quota"
    assert result.refused[0].reason == "the quota of namespace team: cpu 100m of 100m taken, 100m more needed"


def test_a_lower_quota_stops_nothing_and_keeps_new_work_waiting():
    world = SchedulerWorld("a1")
    world.submit(team(replicas=3))
    assert len(world.schedule().placed) == 3
    limited(world, allocations=1)
    assert [world.state_of(f"team/web.{n}") for n in range(3)] == ["placed"] * 3
    world.ends("team/web.0")
    assert world.schedule().placed == ()


def test_a_refusal_names_the_same_quota_after_a_snapshot():
    """Sessions store responses in the replicated state, so all replicas must give the same response."""
    world, copy = SchedulerWorld("a1"), FSM()
    limited(world, cpu=100, allocations=1)
    frozen = world.state.freeze()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    data = commands.encode(commands.SubmitJob(team(replicas=2), "once", -1, 0))
    index = frozen.index + 1
    assert copy.apply(index, 1, data) == world.state.apply(index, 1, data)


@pytest.mark.parametrize("gang", [False, True])
def test_explanation_suggests_the_smallest_sufficient_change(gang):
    world = SchedulerWorld("a1")
    world.submit(team("first"))
    world.submit(team("next", replicas=3, kind="batch", gang=gang))
    limited(world, cpu=399 if gang else 199, memory=GIB, pids=10)
    assert len(world.schedule(is_local=lambda name: name == "team/first").placed) == 1
    assert world.schedule().placed == ()
    found = explain(world.state, "team/next", world.now_ms)
    assert found is not None
    needed = "cpu=400m pids=40" if gang else "cpu=200m pids=20"
    otherwise = "" if gang else ", or stop something in it"  # a gang of 30 pids has no place in a quota of 10
    assert found.quota.change == f"skerry namespace set team {needed}{otherwise}"
    assert found.quota.change in found.reason
    raised = {name: parse_amount(name, text) for name, text in (word.split("=") for word in needed.split())}
    for name, most in raised.items():
        limited(world, **{**raised, name: most - 1})
        assert world.schedule().placed == ()
    limited(world, **raised)
    assert len(world.schedule().placed) == (3 if gang else 1)


def test_job_exceeding_the_whole_quota_is_rejected_at_submission():
    world = SchedulerWorld("a1")
    limited(world, cpu=250, gpu=500)
    refused = world.submit(team(replicas=3))
    assert refused.code == "over-quota"
    assert refused.message == "team/web needs 300m cpu at once, the quota of namespace team is 250m"
    assert refused.hint == "ask for less, or raise it: skerry namespace set team cpu=300m"
    assert world.submit(team("late", replicas=3, kind="batch")).ok, "a batch may run one after the other"
    assert world.submit(team("late-gang", replicas=3, kind="batch", gang=True)).code == "over-quota"
    assert world.submit(team("gpu", gpu_thousandths=1000)).code == "over-quota"
    assert world.submit(job("web", replicas=3)).ok, "other namespaces are not concerned"


def test_a_job_above_a_lowered_quota_may_shrink_but_not_grow():
    world = SchedulerWorld("a1")
    world.submit(team(replicas=5))
    limited(world, cpu=200)
    assert world.submit(team(replicas=6)).code == "over-quota"
    assert world.submit(team(replicas=4)).outcome == "replaced"


def test_a_gang_is_checked_as_a_whole():
    world = SchedulerWorld("a1")
    world.submit(team(replicas=3, gang=True))
    limited(world, allocations=2)
    assert world.schedule().placed == ()
    result = world.plan(*(world.at(f"team/web.{n}", "a1") for n in range(3)))
    assert {refusal.code for refusal in result.refused} == {"gang-incomplete"}
    assert "over-quota" in result.refused[0].reason
    assert world.state.store.namespaces.usage.names() == []


def test_job_over_quota_does_not_preempt():
    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("low", replicas=2))
    world.schedule()
    world.submit(team("high", priority=9))
    limited(world, cpu=99)
    assert world.schedule().changes == ()
    limited(world, cpu=100)
    assert [kind for kind, _ in world.schedule().changes] == ["preempt"]
    limited(world, cpu=99)
    stopped = next(name for name in ("default/low.0", "default/low.1") if world.state_of(name) == "stopping")
    world.ends(stopped)
    world.schedule()
    assert world.state.store.jobs.by_id["team/high"].live == 0, "the quota was lowered while room was made"
    assert world.state_of(stopped) == "placed", "nobody is kept out for it"


def test_default_settings_are_not_stored_and_invalid_ones_are_rejected():
    world = SchedulerWorld("a1")
    assert limited(world, cpu=100, weight=3).outcome == "set"
    assert limited(world, cpu=100).outcome == "unchanged"
    assert [row.weight for row in world.state.store.namespaces.named] == [3]
    assert limited(world, wine=3).code == "bad-quota"
    assert world.apply(commands.SetNamespace("team", {}, (), 1, 0, reset=True)).outcome == "set"
    assert len(world.state.store.namespaces.named) == 0


def test_namespaces_are_listed_with_quota_use_and_share():
    world = SchedulerWorld("a1", cpu=1000, memory=GIB)
    world.submit(team(replicas=2, memory_bytes=256 * MIB))
    limited(world, memory=GIB, weight=2)
    world.schedule()
    store = world.state.store
    assert [namespace(store, name, cluster_capacity(store)) for name in sorted(namespace_names(store))] == [
        NamespaceSummary(
            namespace="team",
            weight=2,
            quota={"memory": "1Gi"},
            share_percent=50.0,
            minimum_isolation="container",
            limits=ANY,
            used={"cpu": "200m", "memory": "512Mi", "pids": "20", "allocations": "2"},
        )
    ]


@pytest.mark.parametrize(
    ("name", "text", "amount"),
    [("cpu", "1500m", 1500), ("memory", "1Ki", 1024), ("gpu", "2.5", 2500), ("pids", "0", 0)],
)
def test_amounts_round_trip(name, text, amount):
    assert parse_amount(name, text) == amount
    assert format_amount(name, amount) == text


@pytest.mark.parametrize(("name", "text"), [("cpus", "1"), ("cpu", "-1"), ("pids", "1.5"), ("allocations", "9" * 40)])
def test_invalid_quota_is_rejected_with_a_hint(name, text):
    with pytest.raises(UnitError) as refused:
        parse_amount(name, text)
    assert refused.value.hint

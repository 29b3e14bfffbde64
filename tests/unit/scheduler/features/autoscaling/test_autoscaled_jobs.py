"""The ``autoscaling`` section of job files and manifests, and how the state machine treats autoscaled jobs."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.errors import JobFileError
from scheduler.features.autoscaling.table import ScalingTable
from scheduler.fsm import FSM
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.features.autoscaling import DECISIONS_KEPT
from scheduler.model.types import ResolvedJob
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.tables.jobs import REQUESTS_KEPT, JobRecord
from tests.support.scheduler.scheduler_world import SchedulerWorld


def spec(policy: dict[str, Any] | None = None, **more: Any) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["x"], "autoscaling": {"maxReplicas": 9} | (policy or {}), **more})


def web(world: SchedulerWorld) -> JobRecord:
    return world.state.store.jobs.by_id["default/web"]


def decide(world: SchedulerWorld, replicas: int) -> commands.AutoscaleJob:
    return commands.AutoscaleJob("default/web", web(world).version, web(world).submitted_index, replicas, "load", 1)


def test_metric_in_the_form_of_kubernetes_gets_an_example() -> None:
    with pytest.raises(JobFileError) as caught:
        spec({"metrics": [{"type": "Resource", "resource": {"name": "cpu"}}]})
    assert "{name: cpu, averageUtilization: 70}" in (caught.value.hint or "")


@pytest.mark.parametrize(
    ("policy", "more", "field"),
    [
        ({"minReplicas": 10}, {}, "autoscaling.minReplicas"),
        ({"minReplicas": 0}, {}, "autoscaling.minReplicas"),
        ({}, {"replicas": 10}, "replicas"),
        ({}, {"kind": "batch"}, "autoscaling"),
        ({}, {"gang": True}, "autoscaling"),
        ({"metrics": [{"name": "requests", "averageValue": 5}]}, {}, "autoscaling.metrics"),
        ({"metrics": [{"name": "cpu"}]}, {}, "autoscaling.metrics[0]"),
        ({"metrics": [{"name": "disk"}]}, {}, "autoscaling.metrics[0].name"),
        ({"metrics": [{"name": "cpu", "averageValue": "0"}]}, {}, "autoscaling.metrics[0].averageValue"),
        ({"predictive": {"stepSeconds": 11}}, {}, "autoscaling.predictive.seasonSeconds"),
        ({"metrics": [{"name": "cpu", "averageValue": float("nan")}]}, {}, "autoscaling.metrics[0].averageValue"),
        ({"maxReplicas": 5000}, {"consistency": "available"}, "autoscaling.maxReplicas"),
        ({"minReplicas": 0, "metrics": [{"name": "requests", "averageValue": 5}]},
         {"ports": [{"containerPort": 53, "protocol": "UDP"}]}, "autoscaling.metrics"),
        ({"maxReplica": 3}, {}, "autoscaling.maxReplica"),
    ],
)  # fmt: skip
def test_invalid_section_names_its_field(policy: dict[str, Any], more: dict[str, Any], field: str) -> None:
    with pytest.raises(JobFileError) as caught:
        spec(policy, **more)
    assert caught.value.details["field"] == field
    assert "my-job" not in caught.value.hint


def test_horizontal_pod_autoscaler_becomes_the_section() -> None:
    pod = {"spec": {"containers": [{"image": "nginx"}]}}
    head = {"apiVersion": "apps/v1", "metadata": {"name": "web"}}
    deployment = head | {"kind": "Deployment", "spec": {"replicas": 1, "template": pod}}
    memory = {
        "type": "Resource",
        "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Mi"}},
    }
    rules = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "minReplicas": 2, "maxReplicas": 9, "metrics": [memory], "behavior": {"scaleUp": {"tolerance": "50m"}},
    }  # fmt: skip
    scaler = head | {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": rules}
    job = resolve_object(convert([scaler, deployment]).jobs[0])
    policy = {"minReplicas": 2, "metrics": [{"name": "memory", "averageValue": 1 << 20}]}
    assert job.autoscaling == spec(policy | {"behavior": {"scaleUp": {"tolerance": 0.05}}}).autoscaling
    assert job.replicas == 2
    with pytest.raises(JobFileError, match="scaleTargetRef"):
        convert([scaler])
    with pytest.raises(JobFileError, match="External is not supported"):
        convert([deployment, scaler | {"spec": rules | {"metrics": [{"type": "External", "external": {"a": 1}}]}}])


def test_resubmission_and_rollback_keep_the_count_within_the_new_bounds() -> None:
    world = SchedulerWorld("a1")
    world.submit(spec())
    world.apply(decide(world, 6))
    assert (world.submit(spec()).outcome, web(world).replicas) == ("unchanged", 6)
    world.submit(spec({"maxReplicas": 4}))
    assert (web(world).replicas, web(world).revision_start) == (4, 1)
    world.submit(spec({"maxReplicas": 7}, command=["y"]))
    earlier = world.state.revision("default/web", None)
    assert earlier is not None
    assert (earlier.replicas, earlier.autoscaling) == (4, web(world).spec.autoscaling)
    world.submit(spec(autoscaling=None, replicas=2))
    assert (web(world).desired, world.state.store.feature(ScalingTable).autoscaled) == (2, {})


def test_manual_scale_must_stay_within_the_bounds() -> None:
    world = SchedulerWorld("a1")
    world.submit(spec())
    assert world.apply(commands.ScaleJob("default", "web", 10, "a", 1)).code == "bad-job-change"
    assert world.apply(commands.ScaleJob("default", "web", 9, "b", 1)).outcome == "scaled"


@pytest.mark.parametrize("newer", ["decision", "scale", "edit", "stop", "new job"])
def test_delayed_decision_undoes_nothing(newer: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(spec())
    late = decide(world, 5)
    if newer == "decision":
        world.apply(late)
        world.apply(decide(world, 1))
    elif newer == "scale":
        world.apply(commands.ScaleJob("default", "web", 2, "s", 1))
    elif newer == "edit":
        world.submit(spec(priority=1))
    else:
        world.stop()
    if newer == "new job":
        world.apply(commands.Collect(1 << 40, 0, 100, 1))
        assert world.submit(spec()).version == late.version
    before = web(world).replicas
    assert (world.apply(late).outcome, web(world).replicas) == ("unchanged", before)


def test_decisions_are_bounded_survive_a_snapshot_and_displace_no_request_id() -> None:
    world = SchedulerWorld("a1")
    world.submit(spec(), request="first")
    world.apply(commands.AddGateway("edge"))
    for number in range(REQUESTS_KEPT + 1):
        world.apply(decide(world, 2 + number % 2))
    assert world.submit(spec(), request="first").repeated
    frozen, copy = world.state.freeze(), FSM()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    assert len(copy.store.feature(ScalingTable).decisions[web(world).number]) == DECISIONS_KEPT
    assert copy.store.feature(ScalingTable).autoscaled
    assert "edge" in copy.store.feature(ScalingTable).gateways


def test_delayed_removal_keeps_a_gateway_that_has_returned() -> None:
    world = SchedulerWorld()
    removal = commands.RemoveGateway("edge", world.apply(commands.AddGateway("edge")).index)
    for command in (removal, commands.AddGateway("edge"), removal):
        world.apply(command)
    assert "edge" in world.state.store.feature(ScalingTable).gateways


def test_catalog_follows_the_addresses_of_gateways() -> None:
    world = SchedulerWorld()
    feed = CatalogFeed(world.state)

    def listed_after(command: commands.Command) -> list[str]:
        world.apply(command)
        feed.refresh()
        return sorted(feed.catalog.gateways)

    assert listed_after(commands.AddGateway("edge")) == []
    assert listed_after(commands.AddGateway("edge", "192.0.2.1")) == ["192.0.2.1"]
    assert listed_after(commands.AddGateway("edge", "192.0.2.2")) == ["192.0.2.2"]
    assert listed_after(commands.AddGateway("twin", "192.0.2.2")) == ["192.0.2.2"]
    first, second = world.state.store.feature(ScalingTable).gateways
    assert listed_after(commands.RemoveGateway(first.name, first.index)) == ["192.0.2.2"]
    assert listed_after(commands.RemoveGateway(second.name, second.index)) == []


def test_only_active_jobs_are_autoscaled_and_a_removed_job_leaves_no_decisions() -> None:
    world = SchedulerWorld("a1")
    table = world.state.store.feature(ScalingTable)
    world.submit(spec())
    world.apply(decide(world, 3))
    job = web(world)
    world.apply(commands.QuarantineJob(job.id, job.version, "a bug", world.now_ms))
    assert not table.autoscaled
    world.submit(spec())
    assert list(table.autoscaled) == [job.number]
    world.apply(commands.StopJob("default", "web", "stop", world.now_ms))
    assert (table.autoscaled, len(table.decisions[job.number])) == ({}, 1)
    world.state.store.remove_jobs([job])
    assert table.decisions.get(job.number) is None

"""Runtime classes: refused features, the automatic choice, and the minimum isolation of namespaces."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from agents.node.fingerprint import driver_labels
from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.drivers import Isolation
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.types import ResolvedJob
from scheduler.state import views
from scheduler.state.apply.jobs.rollback import rollback_target
from tests.support.scheduler.forks import ForkedWorld, decisions
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld

COSTS = {"oci": (50, 100), "gvisor": (200, 34 << 10), "microvm": (200, 60 << 10)}
WEB = "default/web.0"
DROP: dict[str, Any] = {"capabilities": {"drop": ["ALL"]}}


def spec(runtime: str | None = "auto", **fields: Any) -> ResolvedJob:
    return resolve_object({"name": "web", "image": "nginx", "runtimeClassName": runtime, **fields})


def world_with(*drivers: str, **costs: tuple[int, int]) -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("a1", labels=driver_labels(dict.fromkeys(drivers, ""), COSTS | costs, [], {}))
    return world


def require(world: SchedulerWorld, minimum: Isolation) -> Any:
    return world.apply(commands.SetNamespace("default", {}, (), 0, world.now_ms, minimum_isolation=minimum))


def assigned_driver(state: FSM) -> str | None:
    job, ordinal = state.store.locate(WEB)
    assert job is not None
    assignment = views.instruction_for(state.store, job.newest_row(ordinal))
    assert isinstance(assignment, Assignment)
    return assignment.workload.task.runtime_class_name


@pytest.mark.parametrize(
    ("runtime", "fields", "message"),
    [
        ("gvisor", {"network": "host"}, "gvisor does not support network: host"),
        ("gvisor", {"initContainers": [{"name": "a", "command": ["x"]}]}, "does not support a program of the node"),
        ("auto", {"initContainers": [{"name": "a", "command": ["x"]}]}, "no driver supports all of"),
        ("microvm", {"securityContext": DROP}, "microvm does not support capabilities.drop"),
        ("microvm", {"securityContext": DROP | {"runAsUser": 0}}, "microvm does not support capabilities.drop"),
        ("process", {}, "process does not support image"),
        ("oci", {"security_weight": 0.5}, "only to the automatic choice"),
    ],
)
def test_unsupported_feature_is_refused_by_name(runtime: str, fields: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        spec(runtime, **fields)


@pytest.mark.parametrize(
    ("fields", "costs", "expected"),
    [
        ({"security_weight": 0.2}, {}, "oci"),
        ({}, {}, "microvm"),
        ({}, {"microvm": (3000, 120 << 10)}, "gvisor"),
        ({"securityContext": DROP}, {}, "gvisor"),
        ({"securityContext": DROP | {"runAsNonRoot": True}}, {}, "microvm"),
        ({"security_weight": 1, "network": "host"}, {}, "oci"),
    ],
)
def test_auto_weighs_security_against_the_measurements_of_the_node(
    fields: dict[str, Any], costs: dict[str, tuple[int, int]], expected: str
) -> None:
    world = world_with(*COSTS, **costs)
    world.submit(spec(**fields))
    world.schedule()
    assert assigned_driver(world.state) == world.formatted(WEB).driver == expected
    choice = explain(world.state, "default/web", world.now_ms).drivers
    assert choice.chosen == max(choice.table, key=lambda row: row.score or 0).driver == expected


@pytest.mark.parametrize(
    ("runtime", "minimum", "mib"),
    [("microvm", "container", 128 + 228), ("auto", "vm", 128 + 228), ("gvisor", "container", 128)],
)
def test_microvm_reserves_its_overhead(runtime: str, minimum: Isolation, mib: int) -> None:
    world = world_with(*COSTS)
    require(world, minimum)
    world.submit(spec(runtime, resources={"limits": {"memory": "128Mi"}}))
    world.schedule()
    job, ordinal = world.state.store.locate(WEB)
    assert job is not None
    assignment = views.instruction_for(world.state.store, job.newest_row(ordinal))
    assert isinstance(assignment, Assignment)
    assert (assignment.requests.memory_bytes, assignment.workload.limits.memory_bytes) == (mib << 20, 128 << 20)


def test_choice_survives_new_measurements_and_a_snapshot() -> None:
    world = world_with("oci")
    world.submit(spec(security_weight=1))
    world.schedule()
    world.register("a1", labels=driver_labels(dict.fromkeys(COSTS, ""), COSTS, [], {}))
    restored = SchedulerWorld().state
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert assigned_driver(world.state) == assigned_driver(restored) == "oci"


def test_auto_waits_for_a_node_instead_of_falling_back() -> None:
    world = world_with("oci")
    require(world, "sandbox")
    world.submit(spec(security_weight=0))
    assert world.submit(spec(security_weight=0)).outcome == "unchanged"
    assert world.schedule().placed == ()
    assert "add gvisor to agent.drivers" in explain(world.state, "default/web", 0).nearest.change
    world.register("a2", labels=driver_labels({"oci": "", "gvisor": ""}, COSTS, [], {}))
    world.schedule()
    assert assigned_driver(world.state) == "gvisor"


@pytest.mark.parametrize("job", [spec(None), spec("oci"), spec(network="host"), spec(image=None, command=["x"])])
def test_weak_job_is_rejected_alone_and_in_a_transaction(job: ResolvedJob) -> None:
    world = world_with(*COSTS)
    require(world, "sandbox")
    assert world.submit(job).code == "isolation-too-weak"
    assert world.apply(commands.SubmitJobs(((job, -1),), "t1", world.now_ms)).code == "isolation-too-weak"
    assert not world.submit(spec("gvisor")).code
    assert world.submit(job).code == "isolation-too-weak"


def test_minimum_is_raised_only_after_weaker_attempts_have_exited_and_rollbacks_respect_it() -> None:
    world = world_with(*COSTS)
    world.submit(spec("oci"))
    world.schedule()
    world.runs(WEB)
    world.now_ms += 60_000
    assert "default/web may run with less" in require(world, "sandbox").message
    world.submit(spec("gvisor", strategy={"type": "Recreate"}))
    assert require(world, "sandbox").code == "isolation-too-weak"
    world.ends(WEB, STOPPED)
    record = world.state.store.jobs.by_id["default/web"]
    assert rollback_target(world.state.store, record) is not None
    assert require(world, "sandbox").outcome == "set"
    assert rollback_target(world.state.store, record) is None


def test_merge_rejects_a_job_that_is_too_weak_for_a_minimum_raised_meanwhile() -> None:
    world = world_with("oci")
    side = ForkedWorld(world, 1, "a1")
    side.submit(spec("oci", consistency="available"))
    side.start(WEB)
    require(world, "sandbox")
    side.merge()
    assert decisions(world)[0] == "rejected"
    assert "adopted" not in decisions(world)


def test_route_filter_counts_as_a_sandbox() -> None:
    world, fields = SchedulerWorld(), {"name": "web", "backends": [{"service": "web"}]}

    def put(**more: Any) -> Any:
        return world.apply(commands.PutRoute(msgspec.convert(fields | more, RouteSpec)))

    assert not require(world, "sandbox").code
    assert not put(filter={"module": "(module)"}).code
    assert "the filter of route default/web" in require(world, "vm").message
    assert not put().code
    assert not require(world, "vm").code
    assert put(filter={"module": "(module)"}).code == "isolation-too-weak"

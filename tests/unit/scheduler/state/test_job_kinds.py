"""System jobs, dependencies, scaling and restarts."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from chaos.simulation.mutations.state import no_live_copy
from scheduler.errors import JobFileError
from scheduler.explain.placement import explain, why_not_placed
from scheduler.jobspec.kubernetes.convert import KINDS, convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.types import Exit, ResolvedJob
from scheduler.state.apply.jobs import system_jobs
from scheduler.state.apply.jobs.dependencies import failed_dependency
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.pinning import without_pins
from scheduler.state.apply.jobs.rollback import rollback_target
from scheduler.state.views import ready_for_ms
from tests.support.api_calls import as_json
from tests.support.jobspec.manifests import manifest
from tests.support.scheduler import scheduler_world
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld
from tests.support.scheduler.settling import allocations, running, settle, spec
from tests.support.scheduler.traced_world import TracedWorld


def reason(world: TracedWorld, name: str) -> str:
    return why_not_placed(world.state, f"default/{name}", world.now_ms)


def with_daemon(**more: Any) -> TracedWorld:
    world = TracedWorld("a1", "a2", "a3")
    world.submit(spec("daemon", kind="system", **more))
    settle(world)
    return world


def test_system_job_follows_nodes_without_disturbing_other_copies() -> None:
    world = with_daemon()
    before = running(world, "daemon")
    world.cordon("a1", "draining")
    world.cordon("a2")
    settle(world)
    assert running(world, "daemon") == {"a2": before["a2"], "a3": before["a3"]}
    assert (world.state.job_state("default/daemon"), len(allocations(world, "daemon"))) == ("running", 2)
    world.register("a4")
    world.lose("a3")
    settle(world)
    assert [(allocation.node, allocation.state) for allocation in allocations(world, "daemon")] == [
        ("a4", "running"), ("a2", "running"), ("a3", "unknown"),
    ]  # fmt: skip
    assert allocations(world, "daemon")[0].attempt == 2
    world.apply(commands.RemoveNode("a3", world.now_ms))
    assert world.state.job_state("default/daemon") == "running"


def test_drain_stops_system_job_last() -> None:
    world = with_daemon()
    world.submit(spec("work", kind="batch", nodeSelector={"skerry/node": "a1"}))
    world.schedule()
    world.cordon("a1", "draining")
    assert "a1" in running(world, "daemon")
    world.ends("default/work.0")
    assert "a1" not in running(world, "daemon")


def test_system_rollout_replaces_one_at_a_time_and_passes_a_lost_node() -> None:
    world = with_daemon()
    world.register("a4")
    world.cordon("a1", "draining")
    settle(world)
    before = running(world, "daemon")
    world.lose("a3")
    world.submit(spec("daemon", kind="system", env={"V": "2"}))
    world.apply(rollout_due(world.state.store, world.now_ms)[0] or pytest.fail("no step"))
    assert list(running(world, "daemon")) == ["a4"]
    settle(world)
    assert {node: epoch > before[node] for node, epoch in running(world, "daemon").items()} == {"a2": True, "a4": True}
    assert world.state.rollout("default/daemon", world.now_ms).phase == "done"


def test_system_job_explains_a_full_or_missing_node() -> None:
    world = with_daemon(nodeSelector={"disk": "ssd"})
    assert reason(world, "daemon") == "no node is eligible: 3 fail node-selector"
    world.register("tiny", cpu=50, labels={"disk": "ssd"})
    world.register("big", labels={"disk": "ssd"})
    settle(world)
    assert list(running(world, "daemon")) == ["big"]
    assert "1 of 2 allocations wait; the first needs tiny: request at most 50m cpu" in reason(world, "daemon")
    assert world.plan(world.at("default/daemon.0", "big")).refused[0].code == "other-node"
    assert world.submit(spec("daemon")).code == "bad-job-change"


@pytest.mark.parametrize("mutated", [False, True])
def test_node_gets_no_second_copy_while_the_first_is_stopping(monkeypatch: pytest.MonkeyPatch, mutated: bool) -> None:
    if mutated:
        monkeypatch.setattr(system_jobs, "_ordinal_of_live_copy", no_live_copy)
    world = with_daemon()
    world.cordon("a1", "draining")
    world.cordon("a1", "ready")
    world.schedule()
    settle(world)
    assert sorted(running(world, "daemon")) == ["a1", "a2", "a3"]
    assert world.finding("one-copy-per-node").ok is not mutated


@pytest.mark.parametrize("field", [{"replicas": 1}, {"gang": True}, {"restartPolicy": "Never"}])
def test_system_job_refuses_fields_without_meaning(field: dict[str, Any]) -> None:
    with pytest.raises(JobFileError, match=f"{next(iter(field))} cannot be used with kind system"):
        spec("daemon", kind="system", **field)


def test_job_waits_for_dependencies_only_until_it_has_started() -> None:
    world = TracedWorld("a1")
    world.submit(spec("web", depends_on=["db", "default/migrate"]))
    assert "default/db does not exist" in reason(world, "web")
    world.submit(spec("migrate", kind="batch"))
    settle(world)
    assert "default/migrate is running, 0 of 1 complete" in reason(world, "web")
    world.ends("default/migrate.0")
    assert world.apply(commands.Collect(world.now_ms + 1, 0, 100, world.now_ms)).jobs == ("default/migrate",)
    world.submit(spec("db"))
    world.stop("db")
    assert reason(world, "web") == "waiting for dependencies: default/db was stopped (submit it again)"
    assert world.state.job_state("default/web") == "pending"
    world.submit(spec("db"))
    settle(world)
    first = running(world, "web")["a1"]
    world.stop("db")
    world.submit(spec("web", depends_on=["db", "migrate"], env={"V": "2"}))
    settle(world)
    assert running(world, "web")["a1"] > first


def test_job_that_waits_for_a_start_needs_no_readiness() -> None:
    world = TracedWorld("a1")
    world.submit(spec("web", depends_on_start=["db"]))
    world.submit(spec("strict", depends_on=["db"], depends_on_start=["db"]))
    world.submit(spec("db", readinessProbe={"tcpSocket": {"port": 1}}))
    world.schedule()
    assert "waiting for dependencies: default/db" in reason(world, "web")
    world.report("default/db.0", "running", ready=False)
    world.schedule()
    assert [allocation.state for allocation in allocations(world, "web")] == ["placed"]
    assert "waiting for dependencies: default/db" in reason(world, "strict")


@pytest.mark.parametrize(
    ("fields", "end", "failed"),
    [
        ({"kind": "batch", "restartPolicy": "Never"}, BAD, "default/db"),
        ({"kind": "batch"}, BAD, None),
        ({"kind": "batch"}, OK, None),
        ({"restartPolicy": "Never", "readinessProbe": {"tcpSocket": {"port": 1}}}, OK, "default/db"),
    ],
)
def test_failed_dependency_is_found_within_the_namespace(fields: dict[str, Any], end: Exit, failed: str | None) -> None:
    world = TracedWorld("a1")
    world.submit(spec("web", depends_on=["api"]))
    world.submit(spec("web", namespace="other", depends_on=["default/api"]))
    world.submit(spec("api", depends_on=["db"]))
    world.submit(spec("db", **fields))
    world.schedule()
    world.ends("default/db.0", end)
    store = world.state.store
    found = [failed_dependency(store, store.jobs.by_id[name]) for name in ("default/api", "default/web", "other/web")]
    assert found == [failed, failed, None]


def test_time_of_readiness_is_that_of_the_newest_allocation() -> None:
    world = TracedWorld("a1")
    world.submit(spec("web", replicas=2))
    store, job = world.state.store, world.state.store.jobs.by_id["default/web"]
    assert ready_for_ms(store, job, world.now_ms) is None
    world.schedule()
    world.runs("default/web.0")
    world.now_ms += 60_000
    world.runs("default/web.1")
    assert ready_for_ms(store, job, world.now_ms + 700) == 700


def test_removing_a_dependency_starts_the_job() -> None:
    world = TracedWorld("a1")
    world.submit(spec("web", depends_on=["db"]))
    world.submit(spec("web"))
    assert world.schedule().placed


def test_cycle_is_refused_by_name() -> None:
    world = TracedWorld("a1")
    world.submit(spec("a", depends_on=["b"]))
    world.submit(spec("b", depends_on=["c"]))
    refused = world.submit(spec("c", depends_on=["a"]))
    assert refused.message == "dependency cycle: default/c -> default/a -> default/b -> default/c"
    assert world.submit(spec("d", depends_on=["d"])).message == "dependency cycle: default/d -> default/d"


def test_scaling_keeps_allocations_and_recomputes_percentages() -> None:
    world, limits = TracedWorld("a1"), {"disruptionBudget": {"minAvailable": "50%"}}
    world.submit(spec("web", **limits))
    settle(world)
    first, command = allocations(world, "web")[0], commands.ScaleJob("default", "web", 8, "r", world.now_ms)
    assert (world.apply(command).outcome, world.apply(command).repeated) == ("scaled", True)
    settle(world)
    assert (allocations(world, "web")[0], len(allocations(world, "web"))) == (first, 8)
    scaled = world.state.store.jobs.by_id["default/web"].spec
    assert (scaled.update.unavailable_max, scaled.available_min, scaled) == (2, 4, spec("web", replicas=8, **limits))


def test_restart_rolls_once_and_is_skipped_by_a_rollback() -> None:
    world = with_daemon()
    world.submit(spec("daemon", kind="system", env={"V": "2"}))
    settle(world)
    before, command = running(world, "daemon"), commands.RestartJob("default", "daemon", "r", world.now_ms)
    assert (world.apply(command).outcome, world.apply(command).repeated) == ("restarted", True)
    assert len(running(world, "daemon")) == 2
    settle(world)
    assert all(running(world, "daemon")[node] > epoch for node, epoch in before.items())
    assert [revision.restarted for revision in world.state.history("default/daemon") or ()] == [True, False, False]
    assert world.state.revision("default/daemon", None) == spec("daemon", kind="system")
    assert world.apply(commands.ScaleJob("default", "daemon", 2, "s", world.now_ms)).code == "bad-job-change"


def test_full_nodes_do_not_slow_down_a_system_job() -> None:
    world = TracedWorld()
    for number in range(40):
        world.register(f"n{number}", cpu=50 if number < 36 else 4000)
    world.submit(spec("daemon", kind="system"))
    assert len(world.schedule(limit=16).placed) == 4


def test_system_job_preempts_the_holder_of_its_port() -> None:
    world, ports = TracedWorld("a1"), [{"hostPort": 80}]
    world.submit(spec("low", ports=ports))
    settle(world)
    world.submit(spec("daemon", kind="system", priority=5, ports=ports))
    settle(world)
    settle(world)
    assert list(running(world, "daemon")) == ["a1"]


@pytest.mark.parametrize("surge", [0, 1])
def test_canary_can_be_promoted_after_the_progress_deadline(surge: int) -> None:
    world = TracedWorld("a1")
    strategy = {"canary": 1, "auto_rollback": True, "rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1 - surge}}
    for version in "12":
        world.submit(spec("web", replicas=3, strategy=strategy, env={"V": version}))
        settle(world)
    world.now_ms += 3_600_000
    assert "skerry job promote default/web" in explain(world.state, "default/web", world.now_ms).reason
    world.apply(commands.PromoteJob("default", "web", 2, world.now_ms))
    settle(world)
    assert as_json(world.state.rollout("default/web", world.now_ms)) == {
        "phase": "done",
        "revision": 2,
        "updated": 3,
        "ready": 3,
    }


def test_stalled_rollout_continues_once_the_node_that_held_it_up_is_cordoned() -> None:
    world = TracedWorld("a1", "a2")
    world.register("full", cpu=50)
    for version in "12":
        world.submit(spec("daemon", kind="system", env={"V": version}))
        settle(world)
    world.now_ms += 3_600_000
    assert "its rollout has stalled" in reason(world, "daemon")
    world.cordon("full")
    settle(world)
    assert world.state.rollout("default/daemon", world.now_ms).phase == "done"


def from_manifest(kind: str) -> ResolvedJob:
    body: dict[str, Any] = {"containers": [{"name": "main", "image": "app:1"}]}
    body = body if kind == "Pod" else {"template": {"spec": body}}
    body = {"schedule": "0 3 * * *", "jobTemplate": {"spec": body}} if kind == "CronJob" else body
    [job] = convert([{"apiVersion": KINDS[kind][0], "kind": kind, "metadata": {"name": "shop"}, "spec": body}]).jobs
    return resolve_object(job)


def test_another_kind_of_job_is_refused_until_the_job_is_stopped() -> None:
    kinds = map(from_manifest, ("Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob", "Pod"))
    for first, second in permutations(kinds, 2):
        world = TracedWorld("a1")
        world.submit(first)
        assert world.submit(second).code == "bad-job-change"
        together = commands.SubmitJobs(((spec("other"), -1), (second, -1)), "both", world.now_ms)
        assert world.apply(together).code == "bad-job-change"
        assert [without_pins(job.spec) for job in world.state.store.jobs] == [first]
        world.stop("shop")
        assert world.submit(second).outcome == "replaced"


def test_manifest_without_replicas_keeps_the_count_unless_it_had_them_before() -> None:
    def count_after(**fields: object) -> int:
        world.submit(resolve_object(convert([manifest("Deployment", fields)]).jobs[0]))
        return world.state.store.jobs.by_id["default/web"].replicas

    world = SchedulerWorld("a1")
    assert count_after() == 1
    world.apply(commands.ScaleJob("default", "web", 3, "scale", 0))
    assert [count_after(), count_after(minReadySeconds=1), count_after(replicas=2), count_after()] == [3, 3, 2, 1]


def test_finished_job_gives_up_its_name_and_is_no_target_for_an_automatic_rollback() -> None:
    world = TracedWorld("a1")
    world.submit(spec("shop", kind="batch"))
    settle(world)
    world.ends("default/shop.0")
    assert world.submit(spec("shop")).outcome == "replaced"
    settle(world)
    world.stop("shop")
    world.submit(spec("shop", kubernetes_kind="Pod", env={"V": "2"}))
    assert rollback_target(world.state.store, world.state.store.jobs.by_id["default/shop"]) is None


def test_kill_by_a_fault_has_no_backoff_unlike_a_crash() -> None:
    def attempt_after(reason: str) -> int:
        world = SchedulerWorld("a1")
        world.submit(scheduler_world.job("web"))
        world.schedule()
        world.runs("default/web.0")
        world.ends("default/web.0", Exit(None, 9, reason, True))
        world.schedule()
        return int(world.formatted("default/web.0").attempt)

    assert attempt_after("signaled") == 1
    assert attempt_after("killed") == 2

"""Which jobs the status names as failing."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cluster.telemetry.metrics import render_families
from scheduler.api.endpoints import failing_jobs
from scheduler.api.endpoints.failing_jobs import failing_job_metrics, survey_jobs
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.lifecycle import JobState
from scheduler.model.types import ContainerStatus, RestartPolicy
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job

WEB = "default/web.0"
HOUR_MS = 3_600_000


async def unready_after(world: SchedulerWorld, wait_ms: int) -> list[str]:
    world.now_ms += wait_ms
    return [entry.job for entry in (await survey_jobs(world.state, world.now_ms)).unready]


def running() -> SchedulerWorld:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.runs(WEB)
    return world


def restart(world: SchedulerWorld, restarts: int) -> None:
    container = ContainerStatus("main", "running", True, 7, restarts, restarts, 0, BAD)
    world.report(WEB, "running", containers=(container,))


@pytest.mark.parametrize("kind", ["service", "system"])
async def test_job_that_does_not_start_is_named_after_ten_seconds(kind: str) -> None:
    world = SchedulerWorld("a1")
    submitted_ms = world.now_ms
    world.submit(job(kind=kind))
    assert await unready_after(world, 9_000) == []
    world.submit(job(kind=kind, env={"TRY": "again"}))
    [entry] = (await survey_jobs(world.state, world.now_ms + 1_000)).unready
    assert (entry.job, entry.state, entry.replicas, entry.since_ms) == (
        "default/web",
        JobState.PENDING,
        1,
        submitted_ms,
    )


@pytest.mark.parametrize(
    "fail",
    [
        pytest.param(lambda world: world.report(WEB, "running", ready=False), id="probe"),
        pytest.param(lambda world: world.crashes(WEB), id="crash"),
        pytest.param(lambda world: world.ends(WEB, BAD), id="exit"),
        pytest.param(lambda world: world.lose("a1"), id="lost-node"),
        pytest.param(lambda world: world.submit(job(env={"NEW": "1"})), id="stop-order"),
    ],
)
async def test_time_counts_from_the_loss_of_the_last_ready_allocation(fail: Callable[[SchedulerWorld], object]) -> None:
    world = running()
    assert await unready_after(world, HOUR_MS) == []
    fail(world)
    assert await unready_after(world, 9_000) == []
    assert await unready_after(world, 1_000) == ["default/web"]


async def test_one_ready_allocation_is_enough() -> None:
    world = running()
    world.submit(job(replicas=3))
    assert await unready_after(world, HOUR_MS) == []


async def test_crash_loop_is_named_while_it_is_briefly_ready_and_until_it_stays_ready() -> None:
    world = running()
    world.now_ms += 100
    for failures in range(1, 4):
        world.crashes(WEB, failures)
        assert await unready_after(world, 10_000) == ["default/web"]
        restart(world, failures)
        assert await unready_after(world, 100) == ["default/web"]
    assert await unready_after(world, 5_000) == []


async def test_restart_whose_exit_was_not_reported_is_no_outage() -> None:
    world = running()
    world.now_ms += HOUR_MS
    restart(world, 1)
    assert await unready_after(world, 100) == []


async def test_job_that_became_ready_just_in_time_is_not_named() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.now_ms += 9_000
    world.runs(WEB)
    assert await unready_after(world, 2_000) == []


async def test_only_jobs_that_want_to_keep_running_are_named() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("batch", kind="batch"))
    for name in ("stopped", "zero"):
        world.submit(job(name))
    world.stop("stopped")
    world.submit(job("zero", replicas=0))
    assert await unready_after(world, HOUR_MS) == []
    for name in ("stopped", "zero"):
        world.submit(job(name))
    assert await unready_after(world, 9_000) == []
    assert await unready_after(world, 1_000) == ["default/stopped", "default/zero"]


async def test_system_job_is_named_only_while_it_has_nodes() -> None:
    world = SchedulerWorld()
    world.submit(job(kind="system"))
    assert await unready_after(world, HOUR_MS) == []
    world.register("a1")
    assert await unready_after(world, 9_000) == []
    assert await unready_after(world, 1_000) == ["default/web"]


async def test_removed_job_is_not_counted() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(restart_policy=RestartPolicy.NEVER))
    world.schedule()
    world.ends(WEB, BAD)
    assert await unready_after(world, HOUR_MS) == ["default/web"]
    world.state.store.remove_jobs(list(world.state.store.jobs))
    assert (await survey_jobs(world.state, world.now_ms)).unready_total == 0


async def test_replica_that_loads_a_snapshot_still_names_the_job() -> None:
    world = running()
    world.crashes(WEB)
    world.state.thaw(world.state.freeze())
    assert await unready_after(world, 10_000) == ["default/web"]


def roll_out_broken_revision(world: SchedulerWorld, name: str, namespace: str = "default") -> None:
    spec = {"name": name, "namespace": namespace, "replicas": 2, "progressDeadlineSeconds": 20}
    world.submit(resolve_object(spec | {"command": ["/bin/good"]}))
    world.schedule()
    for ordinal in range(2):
        world.runs(f"{namespace}/{name}.{ordinal}")
    world.now_ms += 6_000
    world.submit(resolve_object(spec | {"command": ["/bin/broken"]}))


async def test_rollout_is_named_once_it_has_stalled() -> None:
    world = SchedulerWorld("a1")
    roll_out_broken_revision(world, "web")
    assert (await survey_jobs(world.state, world.now_ms + 19_000)).stalled == ()
    jobs = await survey_jobs(world.state, world.now_ms + 21_000)
    assert ([entry.job for entry in jobs.stalled], jobs.unready) == (["default/web"], ())
    assert b'stalled{namespace="default",workload="web"} 1.0' in render_families(failing_job_metrics(jobs))


async def test_output_is_bounded_and_other_namespaces_neither_show_nor_crowd_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(failing_jobs, "LISTED_MAX", 1)
    monkeypatch.setattr(failing_jobs, "ROLLOUTS_CHECKED_MAX", 2)
    world = SchedulerWorld("a1")
    for namespace in "abc":
        roll_out_broken_revision(world, "web", namespace)
        world.submit(job("huge", namespace=namespace, cpu_millicores=10**6))
    world.now_ms += HOUR_MS

    own = await survey_jobs(world.state, world.now_ms, ("c",))
    assert [entry.job for entry in (*own.unready, *own.stalled)] == ["c/huge", "c/web"]
    assert (own.unready_total, own.stalled_total, own.rollouts_unchecked) == (1, 1, 0)

    text = render_families(failing_job_metrics(await survey_jobs(world.state, world.now_ms))).decode()
    assert [line for line in text.splitlines() if not line.startswith("#")] == [
        'skerry_job_unready{namespace="a",workload="huge"} 1.0',
        'skerry_job_rollout_stalled{namespace="a",workload="web"} 1.0',
        'skerry_failing_jobs_truncated{kind="unready"} 2.0',
        'skerry_failing_jobs_truncated{kind="stalled"} 1.0',
        'skerry_failing_jobs_truncated{kind="unchecked"} 1.0',
    ]


async def test_waiting_allocations_are_listed_only_for_the_callers_namespaces() -> None:
    world = SchedulerWorld()
    world.submit(job())
    assert (await survey_jobs(world.state, world.now_ms)).waiting == (WEB,)
    assert (await survey_jobs(world.state, world.now_ms, ["other"])).waiting == ()

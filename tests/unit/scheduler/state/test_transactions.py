"""Atomic submissions change all jobs or none, and the history returns what a job was at any recent timestamp."""

from __future__ import annotations

from random import Random

import pytest

from scheduler.fsm import FSM
from scheduler.model import commands
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


def submit_all(world: SchedulerWorld, *specs, request: str = "all", **expected: int):
    jobs = tuple((spec, expected.get(spec.workload.job, -1)) for spec in specs)
    return world.apply(commands.SubmitJobs(jobs, request, world.now_ms))


def pages(world: SchedulerWorld) -> dict[str, list[bytes]]:
    sections = world.state.store.sections()
    return {
        name: [page.digest() for page in section.freeze()]
        for name, section in sections.items()
        if name != "history/counters"
    }


def collect(world: SchedulerWorld) -> None:
    world.apply(commands.Collect(world.now_ms + 1, 0, 100, world.now_ms))


def test_jobs_share_one_index_and_timestamp_and_a_retry_gets_the_first_result() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("api"))
    specs = job("api", replicas=2), job("web")
    first = submit_all(world, *specs, api=1, web=0)
    assert [(job.version, job.outcome) for job in first.jobs] == [(2, "replaced"), (1, "created")]
    assert {(job.index, job.timestamp_us) for job in first.jobs} == {(first.index, first.timestamp_us)}
    world.submit(job("api", replicas=3))
    again = submit_all(world, *specs, api=1, web=0)
    assert (again.index, again.timestamp_us, again.jobs[0].version) == (first.index, first.timestamp_us, 2)
    assert submit_all(world, specs[0], job("new"), api=1).code == "request-id-reused"
    assert world.state.job_version("default/new") == 0


def test_retry_does_not_recreate_a_job_that_was_collected() -> None:
    world, specs = SchedulerWorld("a1"), (job("once", kind="batch", replicas=0), job("web"))
    submit_all(world, *specs)
    collect(world)
    assert [job.outcome for job in submit_all(world, *specs).jobs] == ["forgotten", "created"]
    assert world.state.job_version("default/once") == 0


@pytest.mark.parametrize(
    ("code", "first", "last", "expected"),
    [
        ("version-conflict", job("a"), job("b"), {"b": 1}),
        ("over-quota", job("a"), job("b", cpu_millicores=1100), {}),
        ("over-quota", job("a", cpu_millicores=600), job("b", cpu_millicores=600), {}),
        ("dependency-cycle", job("a", depends_on=("default/b",)), job("b", depends_on=("default/a",)), {}),
        ("over-limit", job("a", replicas=5), job("b", replicas=4), {}),
        ("bad-job", job("a"), job("a"), {}),
    ],
)
def test_rejection_changes_nothing(code, first, last, expected, monkeypatch) -> None:
    shrink(monkeypatch, "replicas", cluster=8)
    world = SchedulerWorld("a1")
    world.apply(commands.SetNamespace("default", {"cpu": 1000}, (), 0, 1))
    before = pages(world)
    result = submit_all(world, first, last, **expected)
    assert (result.code, result.changes) == (code, ())
    assert pages(world) == before
    assert submit_all(world, first).ok


def test_one_submission_can_reverse_a_dependency() -> None:
    world = SchedulerWorld("a1")
    submit_all(world, job("a"), job("b", depends_on=("default/a",)), request="first")
    assert submit_all(world, job("a", depends_on=("default/b",)), job("b")).ok


def test_dependency_that_is_complete_at_once_releases_its_dependent() -> None:
    world = SchedulerWorld("a1")
    submit_all(world, job("web", depends_on=("default/init",)), job("init", kind="batch", replicas=0))
    assert len(world.schedule().placed) == 1


@pytest.mark.parametrize("kept", [5, 1000])
def test_history_agrees_with_every_earlier_state_back_to_its_horizon(kept: int, monkeypatch) -> None:
    shrink(monkeypatch, "history-bytes", cluster=kept * 500)
    world, rng, seen = SchedulerWorld("a1"), Random(kept), {}
    for _ in range(150):
        name = rng.choice("ab")
        match rng.randrange(5):
            case 0:
                world.stop(name)
            case 1:
                collect(world)
            case _:
                world.submit(job(name, replicas=rng.randint(1, 2), env={"A": rng.choice("xy")}))
        jobs = world.state.store.jobs
        for key in ("default/a", "default/b"):
            record = jobs.get(key)
            seen[key, jobs.history.now_us] = record and (record.version, record.stopped, record.spec)
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    jobs = restored.store.jobs
    assert bool(jobs.history.horizon_us("default")) == (kept == 5)
    for (key, at_us), expected in seen.items():
        found = jobs.version_at(key, at_us)
        if found or at_us >= jobs.history.horizon_us("default"):
            assert (found and (found.version, found.stopped, found.spec)) == expected


def test_namespace_drops_only_its_own_history_until_the_cluster_is_full(monkeypatch) -> None:
    shrink(monkeypatch, "history-bytes", cluster=25_000, share=10_000)
    world, restored = SchedulerWorld(), SchedulerWorld()
    at_us = world.submit(job()).timestamp_us
    world.stop()

    def churn(one: SchedulerWorld, namespace: str) -> None:
        for number in range(20):
            one.submit(job(namespace=namespace, env={"A": f"{number:02000}"}), request=f"r{number}")

    churn(world, "noisy")
    kept = world.state.store.jobs.history
    assert world.state.store.usage.total["history-bytes"] < 11_000
    assert (kept.horizon_us("default"), kept.horizon_us("new")) == (0, 0)
    assert kept.horizon_us("noisy") > at_us
    assert kept.find("default/web", at_us) is not None
    restored.state.restore(world.state.index, 1, world.state.freeze().chunks())
    for one in (world, restored):
        churn(one, "second")
        churn(one, "third")
    assert world.state.store.usage.total["history-bytes"] <= 25_000
    assert kept.find("default/web", at_us) is None
    assert kept.horizon_us("default") > at_us
    assert restored.state.digest() == world.state.digest()

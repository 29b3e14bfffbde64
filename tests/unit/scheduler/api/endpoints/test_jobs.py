"""The job endpoints on a replica that lags behind the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cluster.constant_functions import always_zero
from cluster.errors import NoQuorum, OutcomeUnknown
from scheduler.api.endpoints.jobs import JobHandlers, JobQuery, JobWriteResponse, RollbackRequest, SubmitRequest
from scheduler.api.heavy_reads import dry_run_turns
from scheduler.errors import JobFileError, NeverFits
from scheduler.fsm import FSM
from scheduler.model.commands import Command, PromoteJob, Run, StartRuns
from scheduler.model.types import CronSchedule, UpdatePolicy
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.proposals import Applied
from scheduler.state.results import JobResult
from tests.support.api_calls import api_call
from tests.support.scheduler.scheduler_world import OK, STOPPED, SchedulerWorld, job


def jobs(world: SchedulerWorld, barrier: Callable[[], object] = lambda: None, outcome: str = "replaced") -> JobHandlers:
    """Return job handlers for this state, whose proposals all succeed. `barrier` runs before a read is confirmed."""
    index = world.state.index + 1

    async def propose(command: Command, *, timeout_s: float) -> Applied:
        return Applied(index, 1, JobResult(index=index, job="default/web", version=2, outcome=outcome))

    async def confirm(*, timeout_s: float) -> None:
        barrier()

    async def fresh(query: object) -> None:
        barrier()

    services: Any = SimpleNamespace(
        node="n2", state=world.state, wall_ms=lambda: 0, proposer=SimpleNamespace(propose=propose, barrier=confirm),
        trace=SimpleNamespace(emit=lambda *_, **__: None, incarnation=1), read_barrier=fresh,
        submissions=SubmissionLimiter(always_zero), submit=lambda command: propose(command, timeout_s=1),
    )  # fmt: skip
    return JobHandlers(services)


def submit(to: JobHandlers, **changes: Any) -> JobWriteResponse:
    body = SubmitRequest({"name": "web", "kind": "batch", "command": ["/bin/true"], **changes}, "again")
    return asyncio.run(to.submit(api_call(body=body)))


@pytest.mark.parametrize(("schedule", "word"), [({}, "pending"), ({"schedule": "@daily"}, "scheduled")])
def test_submit_does_not_report_the_previous_job_state(schedule: dict[str, str], word: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.stop()
    assert submit(jobs(world), **schedule).state == word


def test_resubmitting_a_finished_batch_unchanged_does_not_report_pending() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch"))
    world.schedule()
    world.ends("default/web.0", OK)
    assert submit(jobs(world, outcome="unchanged")).state == "complete"


@pytest.mark.parametrize("pool", ["default", "batch"])
def test_infeasible_job_is_rejected_by_a_replica_that_knows_no_nodes_yet(pool: str) -> None:
    world = SchedulerWorld() if pool == "default" else SchedulerWorld("a1")
    world.overcommit(pool, cpu=100)
    large = {"pool": pool, "resources": {"requests": {"cpu": 1000}}}
    assert submit(jobs(world), **large).state == "pending", "there is no node yet, and one may come"
    with pytest.raises(NeverFits):
        submit(jobs(world, lambda: world.register("late", pool=pool)), **large)


def test_rollback_stops_the_canaries_of_the_abandoned_revision() -> None:
    world, canary = SchedulerWorld("a1"), "default/web.0"
    for version in ("1", "2"):
        world.submit(job(replicas=2, env={"V": version}, update=UpdatePolicy(unavailable_max=1, canary=1)))
        if version == "2":
            world.ends(canary, STOPPED)
        for placed in world.schedule().placed:
            world.runs(placed[0])

    async def propose(command: Command, *, timeout_s: float) -> Applied:
        result = world.apply(command)
        return Applied(result.index, 1, result)

    async def confirm(*, timeout_s: float) -> None:
        pass

    services: Any = SimpleNamespace(
        node="n1", state=world.state, wall_ms=lambda: world.now_ms, commit_wait=lambda _: asyncio.sleep(0),
        proposer=SimpleNamespace(propose=propose, barrier=confirm), trace=SimpleNamespace(emit=lambda *_, **__: None),
    )  # fmt: skip
    call: Any = api_call(path={"namespace": "default", "name": "web"}, body=RollbackRequest("back"))
    told = asyncio.run(JobHandlers(services).rollback(call))
    assert (told.version, told.outcome) == (3, "replaced")
    assert [stop.allocation for stop in world.state.desired_for("a1")[1]] == [canary]
    assert asyncio.run(JobHandlers(services).rollback(call)).version == 3, "asked again it is the same rollback"


def test_committed_rollback_is_not_reported_as_not_done_if_its_promotion_fails() -> None:
    world = SchedulerWorld("a1")
    for version in ("1", "2"):
        world.submit(job(replicas=2, env={"V": version}, update=UpdatePolicy(unavailable_max=1, canary=1)))

    async def propose(command: Command, *, timeout_s: float) -> Applied:
        if isinstance(command, PromoteJob):
            raise NoQuorum("the leader is gone")
        result = world.apply(command)
        return Applied(result.index, 1, result)

    services: Any = SimpleNamespace(
        node="n1",
        state=world.state,
        wall_ms=lambda: world.now_ms,
        proposer=SimpleNamespace(propose=propose, barrier=AsyncMock()),
        trace=SimpleNamespace(emit=lambda *_, **__: None),
    )
    call: Any = api_call(path={"namespace": "default", "name": "web"}, body=RollbackRequest("back"))
    with pytest.raises(OutcomeUnknown, match="rolled back as version 3"):
        asyncio.run(JobHandlers(services).rollback(call))


def test_a_job_that_is_being_stopped_has_no_next_run() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch", cron=CronSchedule("* * * * *", "UTC")))
    world.apply(StartRuns((Run("default/web", 1, world.now_ms + 60_000),), 60_000))
    world.schedule()
    world.runs("default/web.0")
    call: Any = api_call(path={"namespace": "default", "name": "web"}, query=JobQuery())
    assert asyncio.run(jobs(world).show(call)).next_run_ms == 60_000
    world.stop()
    shown = asyncio.run(jobs(world).show(call))
    assert (shown.state, shown.next_run_ms) == ("stopping", None)


@pytest.mark.parametrize("endpoint", ["submit", "plan"])
def test_schedule_that_fired_only_under_past_zone_rules_is_rejected(endpoint: str) -> None:
    spec = {"name": "a", "kind": "batch", "command": ["x"], "schedule": "* 2 * 3 0#2", "timeZone": "America/New_York"}
    services: Any = AsyncMock(
        state=FSM(),
        wall_ms=lambda: 1_800_000_000_000,
        submissions=SubmissionLimiter(always_zero),
        dry_runs=dry_run_turns(),
    )
    with pytest.raises(JobFileError, match="never fires"):
        asyncio.run(getattr(JobHandlers(services), endpoint)(api_call(body=SubmitRequest(spec, "r"))))

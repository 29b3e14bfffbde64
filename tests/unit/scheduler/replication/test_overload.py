"""Job submissions are paced and shed under overload."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from cluster.constant_functions import always_empty, always_zero
from raft.errors import Overloaded
from scheduler.controllers.worker import StateEngine
from scheduler.replication.overload import (
    BACKLOG_MAX,
    BURST_S,
    IN_PROGRESS_MAX,
    PER_ITERATION,
    TENANT_ALLOWANCE,
    SubmissionLimiter,
)
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.virtual_loop import run_virtually


async def test_burst_is_spread_over_loop_iterations_and_its_excess_is_rejected() -> None:
    limiter, started, iteration = SubmissionLimiter(backlog=always_zero), Counter[int](), 0
    committed = asyncio.Event()

    async def submit() -> None:
        async with limiter.admit():
            started[iteration] += 1
            await committed.wait()

    burst = asyncio.gather(*(submit() for _ in range(IN_PROGRESS_MAX + 5)), return_exceptions=True)
    while started.total() < IN_PROGRESS_MAX:
        iteration += 1
        await asyncio.sleep(0)
    committed.set()
    assert [type(result) for result in await burst if result] == [Overloaded] * 5
    assert (max(started.values()), limiter.rejected) == (PER_ITERATION, 5)
    await submit()


def test_submissions_are_rejected_while_the_scheduler_stays_behind() -> None:
    backlog = BACKLOG_MAX + 1
    limiter = SubmissionLimiter(lambda: backlog)

    async def submit(after_s: float) -> None:
        await asyncio.sleep(after_s)
        async with limiter.admit():
            pass

    async def main() -> None:
        nonlocal backlog
        await submit(0)
        await submit(BURST_S - 0.1)
        with pytest.raises(Overloaded, match="jobs behind") as caught:
            await submit(0.2)
        assert (caught.value.retryable, caught.value.outcome) == (True, "not-done")
        backlog = BACKLOG_MAX
        await submit(0)

    run_virtually(main())


def test_jobs_that_wait_for_capacity_are_not_a_backlog() -> None:
    world = SchedulerWorld()
    engine = StateEngine(
        "n1",
        world.state,
        absent=always_empty,
        is_responsible=lambda _: True,
        ownership=always_zero,
        fresh=lambda: True,
        wall_ms=always_zero,
    )
    for number in range(5):
        world.submit(job(f"job-{number}"))
    assert engine.backlog() == 5
    while engine.plan(limit=16, in_flight={}, skip=frozenset()).more:
        pass
    assert (engine.backlog(), len(world.state.store.jobs.pending)) == (0, 5)


def test_tenant_that_submits_little_is_admitted_while_another_keeps_the_scheduler_behind() -> None:
    limiter = SubmissionLimiter(lambda: BACKLOG_MAX + 1)

    async def submit(namespace: str) -> None:
        async with limiter.admit((namespace,)):
            pass

    async def main() -> None:
        await submit("noisy")
        await asyncio.sleep(BURST_S + 0.1)
        for _ in range(TENANT_ALLOWANCE):
            await submit("noisy")
        with pytest.raises(Overloaded, match="jobs behind"):
            await submit("noisy")
        await submit("shop")

    run_virtually(main())

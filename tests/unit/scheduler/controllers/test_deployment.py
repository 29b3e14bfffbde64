"""The deployment controller processes rollouts in batches."""

from __future__ import annotations

import asyncio
from itertools import chain
from types import SimpleNamespace
from typing import Any

from structlog import get_logger

from scheduler.controllers.deployment import JOBS_PER_BATCH, DeploymentController, batches
from scheduler.model.commands import RollOut, decode
from scheduler.model.types import UpdatePolicy
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job
from tests.support.virtual_loop import run_virtually


def test_many_rollouts_advance_in_batches_and_none_is_skipped() -> None:
    names = [f"j{number:03}" for number in range(2 * JOBS_PER_BATCH + 1)]
    world = SchedulerWorld("a1", cpu=1000 * len(names), memory=1 << 40, pids=100 * len(names))

    def submit(version: str) -> None:
        for name in names:
            world.submit(job(name, replicas=2, env={"V": version}, update=UpdatePolicy(unavailable_max=1)))

    def run() -> None:
        while placed := world.schedule().placed:
            for allocation, _, _ in placed:
                world.runs(allocation)

    submit("old")
    run()
    submit("new")  # this replaces each job's first allocation at once
    for name in names:
        world.ends(f"default/{name}.0", STOPPED)
    run()
    stepped: list[list[str]] = []

    async def propose(data: bytes, *, timeout_s: float) -> None:
        command = decode(data)
        assert isinstance(command, RollOut)
        stepped.append([step.job for step in command.jobs])
        world.apply(command)

    async def main() -> None:
        consensus: Any = SimpleNamespace(propose=propose)
        roller = DeploymentController(
            consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms + 1, log=get_logger()
        )
        task = asyncio.create_task(roller.run())
        await asyncio.sleep(1.0)
        task.cancel()

    run_virtually(main())
    assert [len(jobs) for jobs in stepped] == [JOBS_PER_BATCH, JOBS_PER_BATCH, 1]
    assert sorted(chain.from_iterable(stepped)) == [f"default/{name}" for name in names]


def test_batches_are_smaller_while_rollouts_find_no_places() -> None:
    world, names = SchedulerWorld("a1", cpu=100_000, pids=100_000, memory=1 << 40), [f"j{at}" for at in range(64)]
    for name in names:
        world.submit(job(name, update=UpdatePolicy(unavailable_max=1)))
    world.schedule()
    world.cordon("a1")
    for name in names:
        world.submit(job(name, env={"V": "new"}, update=UpdatePolicy(unavailable_max=1)))
    store = world.state.store
    assert len(list(batches(store, store.jobs.rolling))) > 1

"""The leader proposes garbage collection only while there is garbage."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raft.errors import Overloaded
from raft.node.pending import Outcome
from scheduler.controllers.gc import GcController
from scheduler.model import commands
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


class Log:
    def __init__(self) -> None:
        self.said: list[str] = []

    def info(self, event: str, **fields: Any) -> None:
        self.said.append(event)

    def warning(self, event: str, **fields: Any) -> None:
        self.said.append(event)

    error = warning


class Direct:
    """A fake single-replica log that rejects the first `refusals` proposals."""

    def __init__(self, world: SchedulerWorld, refusals: int = 0) -> None:
        self.world = world
        self.rejections = refusals
        self.proposed = 0
        self.cgroup_to_empty = asyncio.Event()

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Outcome:
        self.proposed += 1
        if self.rejections:
            self.rejections -= 1
            raise Overloaded("busy")
        done = Outcome(self.world.state.index + 1, 1, self.world.apply(commands.decode(data)))
        if not self.world.state.store.jobs:
            self.cgroup_to_empty.set()
        return done


async def run_until_empty(collector: GcController, direct: Direct) -> None:
    task = asyncio.ensure_future(collector.run())
    async with asyncio.timeout(5):
        await direct.cgroup_to_empty.wait()
    task.cancel()


def finished(count: int) -> SchedulerWorld:
    world = SchedulerWorld("a1")
    for number in range(count):
        world.submit(job(f"j{number}", kind="batch", replicas=2))
        world.schedule()
        for ordinal in range(2):
            world.ends(f"default/j{number}.{ordinal}")
    return world


async def test_collects_until_nothing_is_due() -> None:
    world, log = finished(5), Log()
    world.now_ms += 4_000_000
    direct = Direct(world)
    collector = GcController(consensus=direct, state=world.state, wall_ms=lambda: world.now_ms, log=log, poll_s=3600)  # type: ignore[arg-type]
    await run_until_empty(collector, direct)
    for _ in range(10):
        await asyncio.sleep(0)
    assert (direct.proposed, len(log.said)) == (1, 1)


async def test_backlog_is_collected_at_a_limited_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.state.apply.jobs.gc.COLLECTED_AT_ONCE", 3)
    monkeypatch.setattr("scheduler.controllers.gc.COLLECTED_PER_S", 100)
    world, clock = finished(5), asyncio.get_running_loop().time
    world.now_ms += 4_000_000
    direct, began_s = Direct(world), clock()
    collector = GcController(consensus=direct, state=world.state, wall_ms=lambda: world.now_ms, log=Log(), poll_s=3600)  # type: ignore[arg-type]
    await run_until_empty(collector, direct)
    assert direct.proposed == 5
    assert clock() - began_s > 0.1


async def test_steady_trickle_of_garbage_waits_for_the_next_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.controllers.gc.COLLECTED_PER_S", 10**12)
    world = finished(1)
    world.now_ms += 4_000_000
    direct = Direct(world)
    collector = GcController(consensus=direct, state=world.state, wall_ms=lambda: world.now_ms, log=Log(), poll_s=3600)  # type: ignore[arg-type]
    task = asyncio.ensure_future(collector.run())
    for number in range(20):
        await asyncio.sleep(0)
        world.submit(job(f"late{number}"))
        world.stop(f"late{number}")
        world.now_ms += 4_000_000
    task.cancel()
    assert direct.proposed == 1


async def test_recent_records_are_kept() -> None:
    world = finished(2)
    direct = Direct(world)
    collector = GcController(consensus=direct, state=world.state, wall_ms=lambda: world.now_ms, log=Log(), poll_s=0.001)  # type: ignore[arg-type]
    task = asyncio.ensure_future(collector.run())
    for _ in range(20):
        await asyncio.sleep(0.001)
    task.cancel()
    assert (direct.proposed, len(world.state.store.jobs)) == (0, 2)


async def test_rejected_proposal_is_retried_in_the_next_pass() -> None:
    world, log = finished(1), Log()
    world.now_ms += 4_000_000
    direct = Direct(world, refusals=2)
    collector = GcController(consensus=direct, state=world.state, wall_ms=lambda: world.now_ms, log=log, poll_s=0.001)  # type: ignore[arg-type]
    await run_until_empty(collector, direct)
    assert (direct.proposed, log.said[:2]) == (3, ["finished jobs were not collected"] * 2)

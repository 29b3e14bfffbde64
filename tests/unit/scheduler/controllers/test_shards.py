"""The shard controller: replica liveness, the first assignment and orphaned shards."""

from __future__ import annotations

import asyncio
from typing import Any

import structlog

from raft.errors import NotLeader
from scheduler.controllers.shards import DEAD_S, FIRST_ASSIGNMENT_S, STABLE_LEADER_S, Liveness, ShardController
from scheduler.controllers.worker import SchedulingService
from scheduler.model import commands
from scheduler.replication.proposals import Applied
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.virtual_loop import run_virtually

ALL = ("n1", "n2", "n3")


class Bench:
    """A shard controller on one state. The test sets which followers are live."""

    def __init__(self) -> None:
        self.world = SchedulerWorld("a1")
        self.following: list[str] = []
        self.live: list[tuple[str, ...] | None] = []
        self.refuse = False
        self.leader: str | None = "n1"
        self.keeper = ShardController(
            node="n1", consensus=self, state=self.world.state, members=lambda: ALL,  # type: ignore[arg-type]
            following=lambda: self.following, on_live=self.live.append, now_s=self.now_s,
            wall_ms=lambda: int(self.now_s() * 1000), log=structlog.get_logger(),
        )  # fmt: skip

    def now_s(self) -> float:
        return asyncio.get_running_loop().time()

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Applied:
        if self.refuse:
            raise NotLeader("not any more")
        command = commands.decode(data)
        return Applied(self.world.state.index + 1, 1, self.world.apply(command))

    @property
    def owners(self) -> tuple[str, ...]:
        return self.world.state.store.shards.owners


def test_owner_is_dead_after_exactly_one_second_unseen() -> None:
    liveness = Liveness("n1", ["n1", "n2"], 10.0)
    assert liveness.live(["n3"], 10.1) == ("n1", "n2", "n3")
    assert liveness.live([], 10.0 + DEAD_S) == ("n1", "n3")
    assert liveness.live(["n2"], 11.5) == ("n1", "n2")


def test_leader_without_progress_is_live_only_if_no_follower_is() -> None:
    liveness = Liveness("n1", ["n1", "n2"], 10.0)
    assert liveness.live(["n2"], 12.0, makes_progress=False) == ("n2",)
    assert liveness.live([], 14.0, makes_progress=False) == ("n1",)


def test_first_assignment_waits_for_starting_replicas() -> None:
    async def main() -> None:
        bench = Bench()
        task = asyncio.create_task(bench.keeper.run())
        await asyncio.sleep(FIRST_ASSIGNMENT_S / 2)
        assert bench.owners == ()
        bench.following = ["n2", "n3"]
        await asyncio.sleep(0.2)
        assert bench.owners == ALL
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert bench.live[-1] is None, "whoever leads no more counts nobody"

    run_virtually(main())


def test_first_assignment_omits_replicas_that_never_start() -> None:
    async def main() -> None:
        bench = Bench()
        bench.following = ["n3"]
        task = asyncio.create_task(bench.keeper.run())
        await asyncio.sleep(FIRST_ASSIGNMENT_S + 0.2)
        assert bench.owners == ("n1", "n3")
        bench.following = ["n2", "n3"]
        await asyncio.sleep(0.2)
        assert bench.owners == ALL, "what nobody owned before may move at once"
        task.cancel()

    run_virtually(main())


def test_failed_assignment_is_retried() -> None:
    async def main() -> None:
        bench = Bench()
        bench.following = ["n2", "n3"]
        bench.refuse = True
        task = asyncio.create_task(bench.keeper.run())
        await asyncio.sleep(1.0)
        assert bench.owners == ()
        bench.refuse = False
        await asyncio.sleep(0.2)
        assert bench.owners == ALL
        task.cancel()

    run_virtually(main())


def test_leader_schedules_a_dead_owners_jobs_until_its_shards_move() -> None:
    async def main() -> None:
        bench = Bench()
        stub: Any = bench
        placing = SchedulingService(
            node="n1", consensus=stub, proposer=stub, state=bench.world.state, presence=stub, now_s=bench.now_s,
            wall_ms=lambda: 0, log=structlog.get_logger(),
        )  # fmt: skip
        jobs = [f"default/j{number}" for number in range(60)]
        for name in jobs:
            bench.world.submit(job(name.partition("/")[2]))
        placing.set_live_replicas(("n1",))
        assert all(placing.is_responsible(name) for name in jobs), "nobody owns them yet"
        bench.world.apply(commands.SetOwners(1, ALL, "n1", "", 0))
        shards = bench.world.state.store.shards
        by_owner = {owner: {name for name in jobs if shards.owner(name) == owner} for owner in ALL}
        assert all(by_owner.values())
        for live, wanted in (
            (None, by_owner["n1"]),
            (ALL, by_owner["n1"]),
            (("n1", "n3"), by_owner["n1"] | by_owner["n2"]),
        ):
            placing.set_live_replicas(live)
            assert {name for name in jobs if placing.is_responsible(name)} == wanted

    run_virtually(main())


def test_leader_gives_up_its_shard_once_it_is_stable_and_has_enough_others() -> None:
    async def main() -> None:
        bench = Bench()
        bench.following = ["n2", "n3", "n4", "n5"]
        for _ in range(3):  # short terms move nothing
            task = asyncio.create_task(bench.keeper.run())
            await asyncio.sleep(STABLE_LEADER_S - 1)
            task.cancel()
        assert bench.world.state.store.shards.epoch == 1
        task = asyncio.create_task(bench.keeper.run())
        for others, leader_owns in ((4, False), (3, False), (2, True), (3, True), (4, False)):
            bench.following = ["n2", "n3", "n4", "n5"][:others]
            await asyncio.sleep(STABLE_LEADER_S + 1)
            assert list(bench.owners) == ["n1"] * leader_owns + bench.following
        task.cancel()

    run_virtually(main())

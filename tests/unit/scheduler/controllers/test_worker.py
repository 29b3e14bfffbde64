"""The scheduling worker: plans in flight, rejections and backoff."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
import structlog

from cluster.constant_functions import always_zero
from cluster.errors import OutcomeUnknown
from raft.errors import NotLeader
from scheduler.controllers.worker import (
    BURST_WAIT_S,
    DECISIONS,
    PLACEMENTS_MAX,
    PLANNED_SINGLES_MAX,
    PLANNED_SUBMISSIONS_MAX,
    PLANNING_S,
    Backoffs,
    SchedulingService,
    Worker,
)
from scheduler.model.commands import Placement, Plan, SubmitJob
from scheduler.planner.inflight import AttemptKey
from scheduler.replication.proposals import Applied
from scheduler.state.results import PlanResult, RejectedPlacement
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.virtual_loop import run_virtually


class Draft:
    ring_epoch = 7

    def __init__(self, placements: Sequence[Placement], *, more: bool) -> None:
        self.placements = tuple(placements)
        self.more = more


class Engine:
    """Places all pending allocations on node a1."""

    def __init__(self, *waiting: str) -> None:
        self.waiting = {(name, 1) for name in waiting}
        self.placed: set[AttemptKey] = set()
        self.limit_max = 256

    def plan(self, *, limit: int, in_flight: Mapping[AttemptKey, Placement], skip: frozenset[AttemptKey]) -> Draft:
        keys = sorted(self.waiting - set(in_flight) - skip)[: min(limit, self.limit_max)]
        return Draft([Placement(name, attempt, 1, "a1", 1) for name, attempt in keys], more=len(keys) == limit)

    def next_due_s(self) -> float | None:
        return None

    def is_placed(self, key: AttemptKey) -> bool:
        return key in self.placed


class Log:
    """Records the worker's proposals, to which the test responds."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.plans: asyncio.Queue[tuple[Plan, asyncio.Future[Applied]]] = asyncio.Queue()
        self.index = 0

    async def propose(self, plan: Plan, timeout_s: float) -> Applied:
        future: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        self.plans.put_nowait((plan, future))
        return await future

    async def next(self) -> tuple[Plan, asyncio.Future[Applied]]:
        async with asyncio.timeout(5):
            return await self.plans.get()

    def commit(self, plan: Plan, future: asyncio.Future[Applied], refuse: Sequence[str] = ()) -> None:
        self.index += 1
        refused = []
        for p in plan.placements:
            if p.allocation in refuse:
                refused.append(RejectedPlacement(p.allocation, p.attempt, p.node, "cpu", "taken"))
            else:
                self.engine.waiting.discard((p.allocation, p.attempt))
                self.engine.placed.add((p.allocation, p.attempt))
        future.set_result(Applied(self.index, 1, PlanResult(index=self.index, refused=tuple(refused))))


class Clock:
    def __init__(self) -> None:
        self.s = 0.0


@pytest.fixture
def clock() -> Clock:
    return Clock()


def placer_for(engine: Engine, log: Log, clock: Clock) -> Worker:
    return Worker(
        node="n1",
        engine=engine,
        propose=log.propose,
        now_s=lambda: clock.s,
        wall_ms=lambda: 1,
        log=structlog.get_logger(),
    )


class Running:
    def __init__(self, placer: Worker) -> None:
        self.placer = placer
        self.task = asyncio.create_task(placer.run())


@pytest.fixture
async def start() -> AsyncIterator[Any]:
    started: list[Running] = []

    def begin(placer: Worker) -> Running:
        started.append(Running(placer))
        return started[-1]

    yield begin
    for running in started:
        running.task.cancel()
    await asyncio.gather(*(running.task for running in started), return_exceptions=True)


def names(plan: Plan) -> list[str]:
    return [placement.allocation for placement in plan.placements]


async def test_pending_allocations_are_proposed_once_in_one_plan(start: Any, clock: Clock) -> None:
    engine = Engine("d/a.0", "d/a.1")
    log = Log(engine)
    placer = start(placer_for(engine, log, clock)).placer
    plan, future = await log.next()
    assert names(plan) == ["d/a.0", "d/a.1"]
    assert (plan.decided_by, plan.ring_epoch) == ("n1", 7)
    placer.wake()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert log.plans.empty(), "nothing in flight is proposed again"
    log.commit(plan, future)


async def test_several_plans_are_in_flight_and_no_attempt_is_in_two(start: Any, clock: Clock) -> None:
    engine = Engine(*(f"d/a.{i}" for i in range(10)))
    engine.limit_max = 2
    log = Log(engine)
    start(placer_for(engine, log, clock))
    plans = [await log.next() for _ in range(4)]
    proposed = [name for plan, _ in plans for name in names(plan)]
    assert len(proposed) == len(set(proposed)) == 8
    await asyncio.sleep(0)
    assert log.plans.empty(), "four plans at most"
    log.commit(*plans[0])
    plan, _ = await log.next()
    assert names(plan) == ["d/a.8", "d/a.9"]


async def test_rejected_placement_is_replanned_and_backs_off_after_three(start: Any, clock: Clock) -> None:
    engine = Engine("d/a.0")
    log = Log(engine)
    placer = start(placer_for(engine, log, clock)).placer
    for _ in range(3):
        plan, future = await log.next()
        log.commit(plan, future, refuse=["d/a.0"])
    for _ in range(10):
        await asyncio.sleep(0)
    assert log.plans.empty(), "left alone during its back-off"
    clock.s += 1.1
    placer.wake()
    plan, future = await log.next()
    assert names(plan) == ["d/a.0"]
    log.commit(plan, future)


async def test_plan_that_was_not_committed_is_replanned(start: Any, clock: Clock) -> None:
    engine = Engine("d/a.0")
    log = Log(engine)
    start(placer_for(engine, log, clock))
    plan, future = await log.next()
    future.set_exception(NotLeader("not any more"))
    again, future = await log.next()
    assert names(again) == names(plan)
    log.commit(again, future)


async def test_plan_with_unknown_outcome_is_not_repeated_while_it_may_be_applied(start: Any, clock: Clock) -> None:
    engine = Engine("d/a.0")
    log = Log(engine)
    placer = start(placer_for(engine, log, clock)).placer
    _, future = await log.next()
    future.set_exception(OutcomeUnknown("no answer"))
    placer.wake()
    for _ in range(10):
        await asyncio.sleep(0)
    assert log.plans.empty()
    assert placer.in_flight == 1


async def test_plan_is_built_in_short_steps_and_is_bounded(start: Any, clock: Clock) -> None:
    engine = Engine(*(f"d/a.{i:04}" for i in range(1000)))
    log, looks = Log(engine), []
    drafted = engine.plan

    def counted(**options: Any) -> Draft:
        looks.append(options["limit"])
        return drafted(**options)

    engine.plan = counted  # type: ignore[method-assign]
    start(placer_for(engine, log, clock))
    plan, future = await log.next()
    assert PLACEMENTS_MAX <= len(plan.placements) < PLACEMENTS_MAX + DECISIONS
    assert len(set(names(plan))) == len(plan.placements)
    assert set(looks) == {DECISIONS}
    log.commit(plan, future)


def test_backoffs_double_up_to_thirty_seconds() -> None:
    backoffs = Backoffs()
    key = ("d/a.0", 1)
    pauses = [backoffs.rejected(key, 0.0) for _ in range(10)]
    assert pauses == [0, 0, 1, 2, 4, 8, 16, 30, 30, 30]
    assert backoffs.waiting(29.0) == {key}
    assert backoffs.waiting(31.0) == frozenset()
    backoffs.placed(key)
    assert backoffs.next_s(0.0) is None


async def test_found_placements_are_not_delayed_by_a_long_unschedulable_queue(start: Any, clock: Clock) -> None:
    engine = Engine("d/a.0")
    log, drafted = Log(engine), engine.plan

    def draft(**options: Any) -> Draft:
        return Draft(drafted(**options).placements, more=log.plans.empty())  # the queue never empties

    engine.plan = draft  # type: ignore[method-assign]
    start(placer_for(engine, log, clock))
    plan, future = await log.next()
    assert names(plan) == ["d/a.0"]
    log.commit(plan, future)


@pytest.mark.parametrize("places", [True, False])
def test_slow_planning_ends_a_plan_early_or_pauses_the_worker(places: bool) -> None:
    calls_s: list[float] = []
    plans: list[Plan] = []

    class SlowEngine(Engine):
        def plan(self, **_: Any) -> Draft:
            calls_s.append(asyncio.get_running_loop().time())
            found = [Placement(f"default/web.{len(calls_s)}", 1, 1, "a1", 1)] if places else []
            return Draft(found, more=len(calls_s) < 100)

    async def propose(plan: Plan, timeout_s: float) -> Applied:
        plans.append(plan)
        return await asyncio.Future[Applied]()

    async def main() -> None:
        worker = Worker(
            node="n1",
            engine=SlowEngine(),
            propose=propose,
            now_s=lambda: len(calls_s) * PLANNING_S * 0.6,
            wall_ms=always_zero,
            log=structlog.get_logger(),
        )
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(worker.run(), 1)

    run_virtually(main())
    assert {len(plan.placements) for plan in plans} == ({2} if places else set())
    assert (calls_s[2] - calls_s[1] >= 2 * PLANNING_S) != places


@pytest.mark.parametrize(
    ("is_burst", "first_size", "commit_s", "sizes"),
    [
        pytest.param(False, 1, BURST_WAIT_S / 2, [1, 1, 1, 1], id="no-burst"),
        pytest.param(True, 1, BURST_WAIT_S / 2, [1, 3], id="burst"),
        pytest.param(True, 1, 10 * BURST_WAIT_S, [1, 3], id="commit-hangs"),
        pytest.param(True, PLACEMENTS_MAX + 1, BURST_WAIT_S / 2, [PLACEMENTS_MAX, 1, 3], id="backlog-does-not-wait"),
    ],
)
def test_jobs_of_a_burst_share_the_next_plan(
    is_burst: bool, first_size: int, commit_s: float, sizes: list[int]
) -> None:
    engine, plans = Engine(*(f"d/first.{ordinal}" for ordinal in range(first_size))), list[Plan]()

    async def propose(plan: Plan, timeout_s: float) -> Applied:
        plans.append(plan)
        await asyncio.sleep(commit_s)
        engine.waiting -= {(name, 1) for name in names(plan)}
        return Applied(1, 1, PlanResult(index=1))

    async def main() -> None:
        worker = Worker(
            node="n1",
            engine=engine,
            propose=propose,
            now_s=always_zero,
            wall_ms=always_zero,
            log=structlog.get_logger(),
            is_burst=lambda: is_burst,
        )
        async with asyncio.TaskGroup() as group:
            running = group.create_task(worker.run())
            for number in range(3):
                await asyncio.sleep(BURST_WAIT_S / 10)
                engine.waiting.add((f"d/later-{number}.0", 1))
                worker.wake()
            await asyncio.sleep(min(commit_s, BURST_WAIT_S))
            running.cancel()

    run_virtually(main())
    assert [len(plan.placements) for plan in plans] == sizes


async def test_no_job_is_planned_at_submission_until_a_burst_is_over() -> None:
    world, commands = SchedulerWorld("a1"), list[SubmitJob]()

    async def propose(command: SubmitJob, timeout_s: float) -> None:
        commands.append(command)
        await asyncio.sleep(0)
        raise OutcomeUnknown("no response")

    service = SchedulingService(
        node="n1",
        consensus=Mock(),
        proposer=Mock(propose=propose),
        state=world.state,
        presence=Mock(absent=(), awaited=()),
        now_s=lambda: 0.0,
        wall_ms=lambda: world.now_ms,
        log=Mock(),
    )
    service._fresh = True
    unplanned = [job(f"gang{number}", gang=True) for number in range(PLANNED_SUBMISSIONS_MAX)]
    short_burst = [*unplanned[:PLANNED_SINGLES_MAX], job("single"), job("pair", replicas=2)]
    for specs in ([*unplanned, job("during", replicas=2)], short_burst, [job("after")]):
        submissions = [service.submit(SubmitJob(spec, "id", -1, world.now_ms), timeout_s=1) for spec in specs]
        await asyncio.gather(*submissions, return_exceptions=True)
    assert [command.job.workload.job for command in commands if command.plan] == ["pair", "after"]

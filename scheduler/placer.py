"""The scheduling worker, which runs on every replica and places the pending allocations of the jobs in its shards.

The loop is level-triggered: each pass plans from the whole committed state, so lost or duplicate wake-ups are harmless.
Up to `PLANS_MAX` plans are in flight, and their placements count as allocated while the next plan is made. Safety rests
on apply, which checks every placement again. A rejected placement is planned again, with exponential backoff from the
third rejection on.

A job belongs to the owner of its ID on the hash ring. The leader also takes the jobs whose owner is missing or dead. If
two replicas place the same attempt, apply rejects the second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Protocol

from cluster.bell import Wakeup
from cluster.log import Logger
from raft.errors import SkerryError
from scheduler.commands import Placement, Plan
from scheduler.errors import JobError
from scheduler.proposals import Applied
from scheduler.state.results import PlanResult, RejectedPlacement

DECISIONS = 16
"""Decisions per planner call, which blocks the event loop for about half a millisecond. The planner counts an expensive
decision as several.
"""
PLACEMENTS_MAX = 48
"""Placements per plan. Applying a plan blocks every replica's event loop for 1 to 2 ms."""
PLANS_MAX = 4
"""Maximum number of plans in flight."""
PROPOSE_S = 10.0
UNKNOWN_OUTCOME_S = 30.0
"""How long the placements of a plan with an unknown outcome stay in flight."""
IDLE_S = 5.0
"""Maximum sleep without a wake-up."""
BACKOFF_AFTER_REJECTIONS = 3
BACKOFF_FIRST_S = 1.0
BACKOFF_MAX_S = 30.0
BACKOFFS_MAX = 65_536

Key = tuple[str, int]
"""(allocation, attempt)."""


class PlannerResult(Protocol):
    """The result of one planner call."""

    @property
    def placements(self) -> tuple[Placement, ...]:
        """Placements to propose, in order."""
        ...

    @property
    def more(self) -> bool:
        """Whether the limit was reached before all pending allocations were examined."""
        ...

    @property
    def ring_epoch(self) -> int:
        """The shard ownership epoch that the placements were planned under."""
        ...


class Engine(Protocol):
    """What the worker needs from the planner and the state."""

    def plan(self, *, limit: int, in_flight: Mapping[Key, Placement], skip: frozenset[Key]) -> PlannerResult:
        """Place due allocations other than `in_flight` and `skip`, counting `in_flight` as allocated."""
        ...

    def next_due_s(self) -> float | None:
        """Return the seconds until the earliest restart backoff ends, or None."""
        ...

    def is_placed(self, key: Key) -> bool:
        """Return whether this attempt is already committed."""
        ...


class Backoffs:
    """Per-attempt rejection counts and backoff deadlines."""

    def __init__(self) -> None:
        self._rejections: dict[Key, tuple[int, float]] = {}

    def rejected(self, key: Key, now_s: float) -> float:
        """Count a rejection and return the backoff in seconds, which is 0 for the first two."""
        count = self._rejections.pop(key, (0, 0.0))[0] + 1
        pause_s = 0.0
        if count >= BACKOFF_AFTER_REJECTIONS:
            pause_s = min(BACKOFF_FIRST_S * 2.0 ** min(count - BACKOFF_AFTER_REJECTIONS, 16), BACKOFF_MAX_S)
        self._rejections[key] = (count, now_s + pause_s)
        if len(self._rejections) > BACKOFFS_MAX:
            del self._rejections[next(iter(self._rejections))]
        return pause_s

    def placed(self, key: Key) -> None:
        """Forget an attempt."""
        self._rejections.pop(key, None)

    def waiting(self, now_s: float) -> frozenset[Key]:
        """Return the attempts that are backing off."""
        return frozenset(key for key, (_, until_s) in self._rejections.items() if until_s > now_s)

    def next_s(self, now_s: float) -> float | None:
        """Return the seconds until the next backoff ends, or None."""
        return min((until_s - now_s for _, until_s in self._rejections.values() if until_s > now_s), default=None)


class Worker:
    """The loop that makes plans and proposes them.

    Args:
        node: This replica's ID, recorded in every plan.
        engine: Plans placements against the committed state.
        propose: Commits a plan and waits until it is applied locally. Raises SkerryError.
        now_s: Monotonic seconds.
        wall_ms: Unix milliseconds, for display only.
        quarantine: Takes a job out of the queue when planning fails on it. Without it the error ends `run`.
    """

    def __init__(
        self,
        *,
        node: str,
        engine: Engine,
        propose: Callable[[Plan, float], Awaitable[Applied]],
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Logger,
        quarantine: Callable[[JobError], Awaitable[None]] | None = None,
    ) -> None:
        self._node = node
        self._engine = engine
        self._propose = propose
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log
        self._quarantine = quarantine
        self._woken = Wakeup()
        self._backoffs = Backoffs()
        self._in_flight: dict[Key, Placement] = {}
        self._plans = 0

    @property
    def in_flight(self) -> int:
        """The number of proposed placements whose outcome is not known yet."""
        return len(self._in_flight)

    def wake(self) -> None:
        """Trigger a scheduling pass."""
        self._woken.set()

    async def run(self) -> None:
        """Place until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                if self._plans < PLANS_MAX and (plan := await self._build_plan()) is not None:
                    self._plans += 1
                    group.create_task(self._submit(plan), name="plan")
                    await asyncio.sleep(0)  # send this plan before making the next
                else:
                    await self._idle()

    async def _build_plan(self) -> Plan | None:
        """Build one plan, or return None if nothing can be placed. Yields to the event loop between planner calls.

        Stops early once a call finds nothing more, so that a long queue does not delay the placements already found.
        """
        placements: list[Placement] = []
        ring_epoch = 0
        while True:
            skip = self._backoffs.waiting(self._now_s())
            try:
                result = self._engine.plan(limit=DECISIONS, in_flight=self._in_flight, skip=skip)
            except JobError as error:
                if self._quarantine is None:
                    raise
                await self._quarantine(error)
                if placements:
                    break
                continue
            for placement in result.placements:
                key = (placement.allocation, placement.attempt)
                assert key not in self._in_flight, f"{key} is in flight already"
                self._in_flight[key] = placement
            ring_epoch = ring_epoch if placements else result.ring_epoch  # keep the oldest epoch
            placements += result.placements
            if not result.more or len(placements) >= PLACEMENTS_MAX or (placements and not result.placements):
                break
            await asyncio.sleep(0)
        if not placements:
            return None
        return Plan(tuple(placements), self._node, "filter-score", self._wall_ms(), ring_epoch)

    async def _idle(self) -> None:
        now_s = self._now_s()
        due = [wait_s for wait_s in (self._engine.next_due_s(), self._backoffs.next_s(now_s)) if wait_s is not None]
        timeout_s = min([IDLE_S, *(max(wait_s, 0.005) for wait_s in due)])
        await self._woken.wait(timeout_s)

    async def _submit(self, plan: Plan) -> None:
        """Propose `plan` and record its outcome."""
        try:
            applied = await self._propose(plan, PROPOSE_S)
        except SkerryError as error:
            self._log.warning("a plan was not committed", code=error.code, why=error.message, outcome=error.outcome)
            if error.outcome == "unknown":  # it may still be applied, so keep it in flight for a while
                await self._until_placed(plan)
            self._record_outcome(plan, ())
            await asyncio.sleep(BACKOFF_FIRST_S / 10)  # avoid a tight loop while overloaded or without a quorum
        else:
            result = applied.result
            self._record_outcome(plan, result.refused if isinstance(result, PlanResult) else ())
        finally:
            self._plans -= 1
            self.wake()

    async def _until_placed(self, plan: Plan) -> None:
        """Wait up to `UNKNOWN_OUTCOME_S` for all placements of `plan` to be committed.

        Proposing the same attempts again afterwards is safe, because apply rejects duplicates.
        """
        ends_s = self._now_s() + UNKNOWN_OUTCOME_S
        while self._now_s() < ends_s:
            if all(self._engine.is_placed((p.allocation, p.attempt)) for p in plan.placements):
                return
            await asyncio.sleep(BACKOFF_FIRST_S)

    def _record_outcome(self, plan: Plan, rejected: Sequence[RejectedPlacement]) -> None:
        rejections = {(rejection.allocation, rejection.attempt): rejection for rejection in rejected}
        now_s = self._now_s()
        for placement in plan.placements:
            key = (placement.allocation, placement.attempt)
            self._in_flight.pop(key, None)
            rejection = rejections.get(key)
            if rejection is None:
                self._backoffs.placed(key)
                continue
            pause_s = self._backoffs.rejected(key, now_s)
            if pause_s:
                self._log.warning(
                    "a placement was rejected again", allocation=key[0], node=rejection.node, code=rejection.code,
                    why=rejection.reason, pause_s=pause_s,
                )  # fmt: skip

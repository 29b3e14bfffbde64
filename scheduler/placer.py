"""Placing what waits: the loop that every replica runs for the work that is its own.

Owns: when to draft placements, what is in flight, and when to try a refused one again.
Must not know: how a node is chosen (`scheduler.engine`), consensus, or time but the clock given.

Level-triggered: each turn drafts from the whole committed state, so a wake-up that is lost or
doubled costs nothing.  Up to `PLANS_MAX` plans are in flight; what they place is booked on top
of the state while the next is drafted and never proposed twice at once.  Safety rests on apply,
which re-checks every placement; a refused one is drafted anew, and from the third refusal on it
backs off 1 s · 2ⁿ, at most 30 s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from cluster.bell import Bell
from raft.errors import SkerryError
from scheduler.commands import Placement, Plan
from scheduler.errors import JobError
from scheduler.proposals import Applied
from scheduler.state.results import PlanResult, Refusal

DECISIONS = 16
"""In one look at what waits.  It holds the event loop for about half a millisecond, whatever the clock says:
the engine counts what takes longer as several (`engine.turn`, `drafting`, `drafts`)."""
PLACEMENTS_MAX = 48
"""In one plan, made in several looks; applying it holds the event loop of every replica for 1 to 2 ms."""
PLANS_MAX = 4
"""Plans in flight."""
PROPOSE_S = 10.0
DOUBT_S = 30.0
"""How long a plan of unknown fate stays booked."""
IDLE_S = 5.0
"""Look again after this long even when nothing woke us."""
REFUSALS_FREE = 3
BACKOFF_FIRST_S = 1.0
BACKOFF_MAX_S = 30.0
BACKOFFS_MAX = 65_536

Key = tuple[str, int]
"""(allocation, attempt)."""


class Drafted(Protocol):
    """What the engine hands back."""

    @property
    def placements(self) -> tuple[Placement, ...]:
        """Placements to propose, in order."""
        ...

    @property
    def more(self) -> bool:
        """Whether the limit was reached before everything that waits was looked at."""
        ...

    @property
    def ring_epoch(self) -> int:
        """Epoch of the owners they were drafted under."""
        ...


class Engine(Protocol):
    """What the placer asks of state and engine."""

    def draft(self, *, limit: int, in_flight: Mapping[Key, Placement], skip: frozenset[Key]) -> Drafted:
        """Place what is due, with `in_flight` booked on top, leaving out `in_flight` and `skip`."""
        ...

    def next_due_s(self) -> float | None:
        """Seconds until the earliest restart back-off ends; None without one."""
        ...

    def is_placed(self, key: Key) -> bool:
        """Whether the committed state has this attempt already."""
        ...


class Log(Protocol):
    """The part of a logger that is used."""

    def warning(self, event: str, **fields: Any) -> Any:
        """Say that something is odd."""
        ...


class Backoffs:
    """Refusals by attempt, and until when an attempt that was refused often is left alone."""

    def __init__(self) -> None:
        self._refused: dict[Key, tuple[int, float]] = {}

    def refused(self, key: Key, now_s: float) -> float:
        """Count one more refusal; returns the pause in seconds (0 for the first two)."""
        count = self._refused.pop(key, (0, 0.0))[0] + 1
        pause_s = 0.0
        if count >= REFUSALS_FREE:
            pause_s = min(BACKOFF_FIRST_S * 2.0 ** min(count - REFUSALS_FREE, 16), BACKOFF_MAX_S)
        self._refused[key] = (count, now_s + pause_s)
        if len(self._refused) > BACKOFFS_MAX:
            del self._refused[next(iter(self._refused))]
        return pause_s

    def placed(self, key: Key) -> None:
        """Forget an attempt."""
        self._refused.pop(key, None)

    def waiting(self, now_s: float) -> frozenset[Key]:
        """Attempts to leave alone now."""
        return frozenset(key for key, (_, until_s) in self._refused.items() if until_s > now_s)

    def next_s(self, now_s: float) -> float | None:
        """Seconds until the next back-off ends."""
        return min((until_s - now_s for _, until_s in self._refused.values() if until_s > now_s), default=None)


class Placer:
    """A replica's placement loop.

    Args:
        node: this replica's id, named in every plan as who decided it.
        engine: drafts placements from the committed state.
        propose: commits a plan and returns once it is applied here; raises SkerryError.
        now_s: monotonic seconds.
        wall_ms: Unix milliseconds, for people.
        quarantine: takes a job out of the queue when planning fails on it. Without it the error ends `run`.
    """

    def __init__(
        self,
        *,
        node: str,
        engine: Engine,
        propose: Callable[[Plan, float], Awaitable[Applied]],
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Log,
        quarantine: Callable[[JobError], Awaitable[None]] | None = None,
    ) -> None:
        self._node = node
        self._engine = engine
        self._propose = propose
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log
        self._quarantine = quarantine
        self._woken = Bell()
        self._backoffs = Backoffs()
        self._in_flight: dict[Key, Placement] = {}
        self._plans = 0

    @property
    def in_flight(self) -> int:
        """Placements proposed and not yet decided."""
        return len(self._in_flight)

    def wake(self) -> None:
        """Something changed: look again."""
        self._woken.ring()

    async def run(self) -> None:
        """Place until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                if self._plans < PLANS_MAX and (plan := await self._draft()) is not None:
                    self._plans += 1
                    group.create_task(self._carry(plan), name="plan")
                    await asyncio.sleep(0)  # the plan is on its way before the next is drafted
                else:
                    await self._idle()

    async def _draft(self) -> Plan | None:
        """What can be placed now and fits into one plan, if anything; other work gets through between looks.

        What was found does not wait for a long queue in which a look finds nothing more.
        """
        placements: list[Placement] = []
        ring_epoch = 0
        while True:
            skip = self._backoffs.waiting(self._now_s())
            try:
                draft = self._engine.draft(limit=DECISIONS, in_flight=self._in_flight, skip=skip)
            except JobError as error:
                if self._quarantine is None:
                    raise
                await self._quarantine(error)
                if placements:
                    break
                continue
            for placement in draft.placements:
                key = (placement.allocation, placement.attempt)
                assert key not in self._in_flight, f"{key} is in flight already"
                self._in_flight[key] = placement
            ring_epoch = ring_epoch if placements else draft.ring_epoch  # of the first look, which knew least
            placements += draft.placements
            if not draft.more or len(placements) >= PLACEMENTS_MAX or (placements and not draft.placements):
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

    async def _carry(self, plan: Plan) -> None:
        """Propose `plan` and take note of what became of it."""
        try:
            applied = await self._propose(plan, PROPOSE_S)
        except SkerryError as error:
            self._log.warning("a plan was not committed", code=error.code, why=error.message, outcome=error.outcome)
            if error.outcome == "unknown":  # it may still be applied: keep it booked for a while
                await self._until_placed(plan)
            self._settle(plan, ())
            await asyncio.sleep(BACKOFF_FIRST_S / 10)  # not a tight loop while overloaded or without a quorum
        else:
            result = applied.result
            self._settle(plan, result.refused if isinstance(result, PlanResult) else ())
        finally:
            self._plans -= 1
            self.wake()

    async def _until_placed(self, plan: Plan) -> None:
        """Wait until the state has all of `plan`; after `DOUBT_S` its entry is as good as lost.

        Proposing the same attempt again is safe even then: apply refuses the later one.
        """
        ends_s = self._now_s() + DOUBT_S
        while self._now_s() < ends_s:
            if all(self._engine.is_placed((p.allocation, p.attempt)) for p in plan.placements):
                return
            await asyncio.sleep(BACKOFF_FIRST_S)

    def _settle(self, plan: Plan, refused: Sequence[Refusal]) -> None:
        refusals = {(refusal.allocation, refusal.attempt): refusal for refusal in refused}
        now_s = self._now_s()
        for placement in plan.placements:
            key = (placement.allocation, placement.attempt)
            self._in_flight.pop(key, None)
            refusal = refusals.get(key)
            if refusal is None:
                self._backoffs.placed(key)
                continue
            pause_s = self._backoffs.refused(key, now_s)
            if pause_s:
                self._log.warning(
                    "a placement was refused again", allocation=key[0], node=refusal.node, code=refusal.code,
                    why=refusal.reason, pause_s=pause_s,
                )  # fmt: skip

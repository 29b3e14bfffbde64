from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping, Sequence

from cluster.log import Logger
from raft.errors import OutcomeUnknown, SkerryError
from scheduler import evaluations
from scheduler.commands import Placement, Plan, QuarantineJob
from scheduler.engine.aside import LONG_QUEUE_JOBS
from scheduler.engine.drafts import Draft, Drafter
from scheduler.errors import JobError
from scheduler.placer import Key, Placer
from scheduler.presence import Presence
from scheduler.proposals import Applied, Consensus, Door
from scheduler.roster import Roster
from scheduler.state import State
from scheduler.state.results import PlanResult
from scheduler.tally import Tally

READY_S = 5.0
RETRY_S = 0.1
APPLIED_S = 10.0
"""How long a committed plan may take to be applied locally."""


class StateEngine:
    """Run the planner on the jobs that `is_responsible` selects. Plans nothing unless `fresh` returns true."""

    def __init__(
        self,
        node: str,
        state: State,
        *,
        absent: Callable[[], Sequence[str]],
        takes: Callable[[str], bool],
        regime: Callable[[], Hashable],
        fresh: Callable[[], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        self._node = node
        self._state = state
        self._drafter = Drafter(state)
        self._absent = absent
        self._takes = takes
        self._regime = regime
        self._fresh = fresh
        self._wall_ms = wall_ms

    def draft(self, *, limit: int, in_flight: Mapping[Key, Placement], skip: frozenset[Key]) -> Draft:
        """Run the planner once. See `Engine.plan`."""
        if not self._fresh():
            return Draft((), (), more=False)
        try:
            return self._drafter.draft(
                self._wall_ms(), limit=limit, absent=self._absent(), in_flight=in_flight, skip=skip,
                owner=self._node, takes=self._takes, regime=self._regime(),
            )  # fmt: skip
        except JobError:
            self._drafter = Drafter(self._state)  # the old one still holds the allocations of the abandoned plan
            raise

    def next_due_s(self) -> float | None:
        """Return the seconds until the earliest restart backoff ends, or None."""
        due_ms = evaluations.next_due_ms(self._state)
        return None if due_ms is None else (due_ms - self._wall_ms()) / 1000

    def is_placed(self, key: Key) -> bool:
        """Return whether attempt `key` is committed."""
        allocation = self._state.allocation(key[0])
        return allocation is None or int(allocation["attempt"]) >= key[1]


class Placing:
    """Connect a replica's worker to Raft, shard ownership and node presence.

    Args:
        node: This replica's ID.
        consensus: The local Raft driver.
        proposer: Commits plans through the leader.
        now_s: Monotonic seconds.
        wall_ms: Unix milliseconds.
    """

    def __init__(
        self,
        *,
        node: str,
        consensus: Consensus,
        door: Door,
        state: State,
        roster: Roster,
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Logger,
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._door = door
        self._state = state
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log
        self.tally = Tally()
        self._live: tuple[str, ...] | None = None
        self._fresh = False
        self._turned = asyncio.Event()
        self._presence = Presence(
            roster=roster,
            registered=lambda: sorted(state.books.nodes.slot_of),
            now_s=now_s,
            on_change=self.wake,
        )
        engine = StateEngine(
            node, state, absent=self.absent, takes=self.takes,
            regime=lambda: self._live, fresh=lambda: self._fresh, wall_ms=wall_ms,
        )  # fmt: skip
        self._placer = Placer(
            node=node,
            engine=engine,
            propose=self._propose,
            now_s=now_s,
            wall_ms=wall_ms,
            log=log,
            quarantine=self.quarantine,
        )

    @property
    def in_flight(self) -> int:
        """The number of proposed placements whose outcome is not known yet."""
        return self._placer.in_flight

    def absent(self) -> Sequence[str]:
        """Return the nodes without a session, which get no new allocations."""
        return self._presence.absent

    def takes(self, job: str) -> bool:
        """Return whether this replica schedules the job (``namespace/name``)."""
        owner = self._state.books.shards.owner(job)
        return owner == self._node or (self._live is not None and owner not in self._live)

    def count_live(self, live: tuple[str, ...] | None) -> None:
        """Set the replicas that the leader considers live. None means that this replica is not the leader."""
        if live != self._live:
            self._live = live
            self.wake()

    def sessions_told(self, replica: str, nodes: Sequence[str]) -> None:
        """Record the nodes that are connected to another replica."""
        self._presence.told(replica, nodes)

    def wake(self) -> None:
        """Trigger a scheduling pass."""
        self._placer.wake()

    def applied(self, index: int) -> None:
        """Wake the worker if one of this replica's jobs is pending. With a long queue, wake it without checking."""
        waiting = self._state.books.jobs.waiting
        if waiting and (len(waiting) > LONG_QUEUE_JOBS or any(map(self.takes, waiting))):
            self.wake()

    def leader_changed(self) -> None:
        """Handle a change of role, term or leader: pause planning until a read barrier succeeds."""
        self._fresh = False
        self._turned.set()

    async def run(self) -> None:
        """Place until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._presence.run(), name="presence")
            group.create_task(self._freshen(), name="catch-up")
            group.create_task(self._placer.run(), name="worker")

    async def quarantine(self, error: JobError) -> None:
        """Quarantine a job and wait until that is applied here. A failed commit is retried when the error recurs."""
        self._log.warning("quarantining a job", job=error.job, why=error.reason, exc_info=error)
        try:
            await self._commit(QuarantineJob(error.job, error.version, error.reason, self._wall_ms()), READY_S)
        except SkerryError as failure:
            self._log.warning("the job was not quarantined", code=failure.code, why=failure.message)
            await asyncio.sleep(RETRY_S)

    async def _freshen(self) -> None:
        """After each leader change, apply everything committed so far before planning again."""
        while True:
            self._turned.clear()
            if self._consensus.leader is not None:
                try:
                    await self._door.barrier(timeout_s=READY_S)
                except SkerryError:
                    await asyncio.sleep(RETRY_S)
                    continue
                if self._turned.is_set():
                    continue
                self._fresh = True
                self.wake()
            await self._turned.wait()

    async def _propose(self, plan: Plan, timeout_s: float) -> Applied:
        """Commit a plan and update the statistics."""
        began_s = self._now_s()
        try:
            applied = await self._commit(plan, timeout_s)
        except SkerryError:
            self.tally.failed(plan)
            raise
        now_ms = self._wall_ms()
        self.tally.plans.observe(self._now_s() - began_s, now_ms / 1000)
        if isinstance(applied.result, PlanResult):
            self.tally.applied(self._state.books, plan, applied.result, now_ms)
        return applied

    async def _commit(self, command: Plan | QuarantineJob, timeout_s: float) -> Applied:
        """Commit a command and wait until it is applied locally. Until then its allocations still look pending."""
        applied = await self._door.propose(command, timeout_s=timeout_s)
        try:
            await self._consensus.wait_applied(applied.index, timeout_s=APPLIED_S)
        except SkerryError as error:
            raise OutcomeUnknown(f"committed at {applied.index}, but not applied here: {error.message}") from error
        return applied

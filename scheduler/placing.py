from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping, Sequence

from cluster.log import Logger
from raft.errors import OutcomeUnknown, SkerryError
from scheduler import evaluations
from scheduler.commands import Placement, Plan, QuarantineJob
from scheduler.engine.aside import LONG_QUEUE_JOBS
from scheduler.engine.drafts import ProposedPlan, Planner
from scheduler.errors import JobError
from scheduler.placer import Key, Worker
from scheduler.presence import NodePresence
from scheduler.proposals import Applied, Consensus, Proposer
from scheduler.roster import ClusterHealth
from scheduler.state import FSM
from scheduler.state.results import PlanResult
from scheduler.tally import PlanStats

READY_S = 5.0
RETRY_S = 0.1
APPLIED_S = 10.0
"""How long a committed plan may take to be applied locally."""


class StateEngine:
    """Run the planner on the jobs that `is_responsible` selects. Plans nothing unless `fresh` returns true."""

    def __init__(
        self,
        node: str,
        state: FSM,
        *,
        absent: Callable[[], Sequence[str]],
        is_responsible: Callable[[str], bool],
        ownership: Callable[[], Hashable],
        fresh: Callable[[], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        self._node = node
        self._state = state
        self._planner = Planner(state)
        self._absent = absent
        self._is_responsible = is_responsible
        self._ownership = ownership
        self._fresh = fresh
        self._wall_ms = wall_ms

    def plan(self, *, limit: int, in_flight: Mapping[Key, Placement], skip: frozenset[Key]) -> ProposedPlan:
        """Run the planner once. See `Engine.plan`."""
        if not self._fresh():
            return ProposedPlan((), (), more=False)
        try:
            return self._planner.plan(
                self._wall_ms(), limit=limit, absent=self._absent(), in_flight=in_flight, skip=skip,
                owner=self._node, is_local=self._is_responsible, ownership=self._ownership(),
            )  # fmt: skip
        except JobError:
            self._planner = Planner(self._state)  # the old one still holds the allocations of the abandoned plan
            raise

    def next_due_s(self) -> float | None:
        """Return the seconds until the earliest restart backoff ends, or None."""
        due_ms = evaluations.next_due_ms(self._state)
        return None if due_ms is None else (due_ms - self._wall_ms()) / 1000

    def is_placed(self, key: Key) -> bool:
        """Return whether attempt `key` is committed."""
        allocation = self._state.allocation(key[0])
        return allocation is None or int(allocation["attempt"]) >= key[1]


class SchedulingService:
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
        proposer: Proposer,
        state: FSM,
        health: ClusterHealth,
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Logger,
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._proposer = proposer
        self._state = state
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log
        self.stats = PlanStats()
        self._live: tuple[str, ...] | None = None
        self._fresh = False
        self._leader_changed = asyncio.Event()
        self._presence = NodePresence(
            health=health,
            registered=lambda: sorted(state.store.nodes.slot_of),
            now_s=now_s,
            on_change=self.wake,
        )
        engine = StateEngine(
            node, state, absent=self.absent, is_responsible=self.is_responsible,
            ownership=lambda: self._live, fresh=lambda: self._fresh, wall_ms=wall_ms,
        )  # fmt: skip
        self._worker = Worker(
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
        return self._worker.in_flight

    def absent(self) -> Sequence[str]:
        """Return the nodes without a session, which get no new allocations."""
        return self._presence.absent

    def is_responsible(self, job: str) -> bool:
        """Return whether this replica schedules the job (``namespace/name``)."""
        owner = self._state.store.shards.owner(job)
        return owner == self._node or (self._live is not None and owner not in self._live)

    def set_live_replicas(self, live: tuple[str, ...] | None) -> None:
        """Set the replicas that the leader considers live. None means that this replica is not the leader."""
        if live != self._live:
            self._live = live
            self.wake()

    def record_sessions(self, replica: str, nodes: Sequence[str]) -> None:
        """Record the nodes that are connected to another replica."""
        self._presence.record(replica, nodes)

    def wake(self) -> None:
        """Trigger a scheduling pass."""
        self._worker.wake()

    def applied(self, index: int) -> None:
        """Wake the worker if one of this replica's jobs is pending. With a long queue, wake it without checking."""
        waiting = self._state.store.jobs.pending
        if waiting and (len(waiting) > LONG_QUEUE_JOBS or any(map(self.is_responsible, waiting))):
            self.wake()

    def leader_changed(self) -> None:
        """Handle a change of role, term or leader: pause planning until a read barrier succeeds."""
        self._fresh = False
        self._leader_changed.set()

    async def run(self) -> None:
        """Place until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._presence.run(), name="presence")
            group.create_task(self._catch_up(), name="catch-up")
            group.create_task(self._worker.run(), name="worker")

    async def quarantine(self, error: JobError) -> None:
        """Quarantine a job and wait until that is applied here. A failed commit is retried when the error recurs."""
        self._log.warning("quarantining a job", job=error.job, why=error.reason, exc_info=error)
        try:
            await self._commit(QuarantineJob(error.job, error.version, error.reason, self._wall_ms()), READY_S)
        except SkerryError as failure:
            self._log.warning("the job was not quarantined", code=failure.code, why=failure.message)
            await asyncio.sleep(RETRY_S)

    async def _catch_up(self) -> None:
        """After each leader change, apply everything committed so far before planning again."""
        while True:
            self._leader_changed.clear()
            if self._consensus.leader is not None:
                try:
                    await self._proposer.barrier(timeout_s=READY_S)
                except SkerryError:
                    await asyncio.sleep(RETRY_S)
                    continue
                if self._leader_changed.is_set():
                    continue
                self._fresh = True
                self.wake()
            await self._leader_changed.wait()

    async def _propose(self, plan: Plan, timeout_s: float) -> Applied:
        """Commit a plan and update the statistics."""
        started_s = self._now_s()
        try:
            applied = await self._commit(plan, timeout_s)
        except SkerryError:
            self.stats.failed(plan)
            raise
        now_ms = self._wall_ms()
        self.stats.plans.observe(self._now_s() - started_s, now_ms / 1000)
        if isinstance(applied.result, PlanResult):
            self.stats.applied(self._state.store, plan, applied.result, now_ms)
        return applied

    async def _commit(self, command: Plan | QuarantineJob, timeout_s: float) -> Applied:
        """Commit a command and wait until it is applied locally. Until then its allocations still look pending."""
        applied = await self._proposer.propose(command, timeout_s=timeout_s)
        try:
            await self._consensus.wait_applied(applied.index, timeout_s=APPLIED_S)
        except SkerryError as error:
            raise OutcomeUnknown(f"committed at {applied.index}, but not applied here: {error.message}") from error
        return applied

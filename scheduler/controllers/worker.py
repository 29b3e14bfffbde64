"""The scheduling worker, which runs on every replica and places the pending allocations of the jobs in its shards.

The loop is level-triggered: each pass plans from the whole committed state, so lost or duplicate wake-ups are harmless.
Up to `PLANS_MAX` plans are in flight, and their placements count as allocated while the next plan is made. Safety rests
on apply, which checks every placement again. A rejected placement is planned again, with exponential backoff from the
third rejection on.

A job belongs to the owner of its ID on the hash ring. The leader also takes the jobs whose owner is missing or dead. If
two replicas place the same attempt, apply rejects the second.

A small new job usually skips the loop: the replica that receives it plans it at once, and the submission carries the
plan (`SchedulingService.submit`). The job's owner places whatever that leaves pending.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import OutcomeUnknown, SkerryError
from cluster.runtime.clock import Wakeup
from cluster.telemetry import spans
from cluster.telemetry.log import Logger
from cluster.telemetry.metrics import LATENCY_BUCKETS_S, Durations
from scheduler.controllers.leader import PROPOSE_S, READY_S, RETRY_S
from scheduler.controllers.waits import WaitTracer
from scheduler.errors import JobError
from scheduler.model.commands import Placement, Plan, QuarantineJob, SubmitJob
from scheduler.model.types import ResolvedJob, job_id
from scheduler.planner.blocked import LONG_QUEUE_JOBS
from scheduler.planner.inflight import AttemptKey
from scheduler.planner.planner import Planner, ProposedPlan
from scheduler.replication.presence import NodePresence
from scheduler.replication.proposals import Applied, Consensus, Proposer
from scheduler.state import ClusterState
from scheduler.state.apply.placement.preemption import victims_of
from scheduler.state.results import PlannedJobResult, PlanResult, RejectedPlacement
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import traceparent_of

DECISIONS = 48
"""Decisions per planner call, which takes a few milliseconds. An expensive decision counts as several.

There is one call per event loop iteration. With much fewer decisions, a busy replica plans slower than jobs arrive.
"""
PLACEMENTS_MAX = 48
"""Placements per plan. Applying a plan blocks every replica's event loop for 1 to 2 ms."""
PLANNING_S = 0.02
"""A plan ends after this much planning, because apply repeats its checks in one step on every replica.

If that time has yielded no placement, the worker pauses for twice as long, so that unschedulable jobs cannot keep the
replica's CPU busy.
"""
PLANS_MAX = 4
"""Maximum number of plans in flight."""
BURST_WAIT_S = 0.5
"""During a burst of submissions, a worker that has emptied its queue waits up to this long for its plan to be applied.

The jobs that arrive meanwhile then share one planning cycle and one log entry.
"""
PLANNED_SUBMISSIONS_MAX = 32
"""A submission is planned only while fewer than this are in flight, with or without a plan.

A burst goes through the queue, where jobs share cycles and plans. That costs larger jobs more than it saves, so slow
commits at an ordinary rate must not reach this limit: the extra work would slow the commits further.
"""
PLANNED_SINGLES_MAX = 8
"""A job with one allocation is planned at submission only while fewer submissions than this are in flight.

The limit is low because such a job gains most from sharing a cycle.
"""
UNKNOWN_OUTCOME_S = 30.0
"""How long the placements of a plan with an unknown outcome stay in flight."""
IDLE_S = 5.0
"""Maximum sleep without a wake-up."""
BACKOFF_AFTER_REJECTIONS = 3
BACKOFF_FIRST_S = 1.0
BACKOFF_MAX_S = 30.0
BACKOFFS_MAX = 65_536

OUTCOMES: Final = ("placed", "spare", "nominated", "refused", "error")
"""Placed on the chosen node, placed on a fallback node, waiting for preemption, rejected at apply, or not committed."""
PHASES: Final = ("queue", "plan", "commit")
_WAIT_BUCKETS_S: Final = (*LATENCY_BUCKETS_S, 30.0, 60.0, 300.0, 1800.0)

APPLIED_S = 10.0
"""How long a committed plan may take to be applied locally."""


class Engine(Protocol):
    """What the worker needs from the planner and the state."""

    def plan(
        self, *, limit: int, in_flight: Mapping[AttemptKey, Placement], skip: frozenset[AttemptKey]
    ) -> ProposedPlan:
        """Place due allocations other than `in_flight` and `skip`, counting `in_flight` as allocated."""
        ...

    def next_due_s(self) -> float | None:
        """Return the seconds until the earliest restart backoff ends, or None."""
        ...

    def is_placed(self, key: AttemptKey) -> bool:
        """Return whether this attempt is already committed."""
        ...


class Backoffs:
    """Per-attempt rejection counts and backoff deadlines."""

    def __init__(self) -> None:
        self._rejections: dict[AttemptKey, tuple[int, float]] = {}

    def rejected(self, key: AttemptKey, now_s: float) -> float:
        """Count a rejection and return the backoff in seconds, which is 0 for the first two."""
        count = self._rejections.pop(key, (0, 0.0))[0] + 1
        pause_s = 0.0
        if count >= BACKOFF_AFTER_REJECTIONS:
            pause_s = min(BACKOFF_FIRST_S * 2.0 ** min(count - BACKOFF_AFTER_REJECTIONS, 16), BACKOFF_MAX_S)
        self._rejections[key] = (count, now_s + pause_s)
        if len(self._rejections) > BACKOFFS_MAX:
            del self._rejections[next(iter(self._rejections))]
        return pause_s

    def placed(self, key: AttemptKey) -> None:
        """Forget an attempt."""
        self._rejections.pop(key, None)

    def waiting(self, now_s: float) -> frozenset[AttemptKey]:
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
        is_burst: Returns whether many submissions are in flight. See `BURST_WAIT_S`.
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
        is_burst: Callable[[], bool] = lambda: False,
    ) -> None:
        self._node = node
        self._engine = engine
        self._propose = propose
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log
        self._quarantine = quarantine
        self._is_burst = is_burst
        self._has_more = False
        """Whether the last planner call left allocations untried."""
        self._woken = Wakeup()
        self._backoffs = Backoffs()
        self._in_flight: dict[AttemptKey, Placement] = {}
        self._plans = 0
        self.planning_s = 0.0
        """How long it took to make the plan that is being handed to `propose`."""

    @property
    def in_flight(self) -> int:
        """The number of proposed placements whose outcome is not known yet."""
        return len(self._in_flight)

    def wake(self) -> None:
        """Trigger a scheduling pass."""
        self._woken.set()

    def plan_with(self, make: Callable[[Mapping[AttemptKey, Placement]], ProposedPlan]) -> Plan | None:
        """Make a plan outside the loop, given the placements in flight. It is in flight too until `release`."""
        proposed = make(self._in_flight)
        if not proposed.placements:
            return None
        self._add_in_flight(proposed.placements)
        return self._as_plan(proposed.placements, proposed.ring_epoch)

    def release(self, plan: Plan) -> None:
        """Stop counting a plan from `plan_with` as in flight."""
        self._record_outcome(plan, ())

    async def run(self) -> None:
        """Place until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                began_s = self._now_s()
                if self._plans < PLANS_MAX and (plan := await self._build_plan()) is not None:
                    self._plans += 1
                    commit = group.create_task(self._submit(plan, self._now_s() - began_s), name="plan")
                    if self._is_burst() and not self._has_more:
                        await asyncio.wait([commit], timeout=BURST_WAIT_S)
                    else:
                        await asyncio.sleep(0)  # send this plan before making the next
                else:
                    await self._idle()

    async def _build_plan(self) -> Plan | None:
        """Build one plan, or return None if nothing can be placed. Yields to the event loop between planner calls.

        Stops early once a call finds nothing more, so that a long queue does not delay the placements already found.
        """
        placements: list[Placement] = []
        ring_epoch, spent_s = 0, 0.0
        while True:
            began_s = self._now_s()
            skip = self._backoffs.waiting(began_s)
            try:
                result = self._engine.plan(limit=DECISIONS, in_flight=self._in_flight, skip=skip)
            except JobError as error:
                if self._quarantine is None:
                    raise
                await self._quarantine(error)
                if placements:
                    break
                continue
            self._has_more = result.more
            self._add_in_flight(result.placements)
            ring_epoch = ring_epoch if placements else result.ring_epoch  # keep the oldest epoch
            placements += result.placements
            has_stopped_finding = placements and not result.placements
            if not result.more or len(placements) >= PLACEMENTS_MAX or has_stopped_finding:
                break
            spent_s += self._now_s() - began_s
            if spent_s < PLANNING_S:
                await asyncio.sleep(0)
            elif placements:
                break
            else:
                # Nothing has fitted so far. Pause, so that unschedulable jobs cannot keep the CPU busy.
                await asyncio.sleep(2 * min(spent_s, IDLE_S / 10))
                spent_s = 0.0
        return self._as_plan(placements, ring_epoch) if placements else None

    def _add_in_flight(self, placements: Sequence[Placement]) -> None:
        for placement in placements:
            key = (placement.allocation, placement.attempt)
            assert key not in self._in_flight, f"{key} is in flight already"
            self._in_flight[key] = placement

    def _as_plan(self, placements: Sequence[Placement], ring_epoch: int) -> Plan:
        return Plan(tuple(placements), self._node, "filter-score", self._wall_ms(), ring_epoch)

    async def _idle(self) -> None:
        now_s = self._now_s()
        due = [wait_s for wait_s in (self._engine.next_due_s(), self._backoffs.next_s(now_s)) if wait_s is not None]
        timeout_s = min([IDLE_S, *(max(wait_s, 0.005) for wait_s in due)])
        await self._woken.wait(timeout_s)

    async def _submit(self, plan: Plan, planning_s: float = 0.0) -> None:
        self.planning_s = planning_s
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
                    "a placement was rejected again",
                    allocation=key[0],
                    node=rejection.node,
                    code=rejection.code,
                    why=rejection.reason,
                    pause_s=pause_s,
                )


class PlanTimes(Struct, frozen=True):
    """When a plan was begun, proposed and applied locally, in Unix nanoseconds."""

    began_ns: int
    proposed_ns: int
    applied_ns: int

    def bounds_ns(self, job: JobRecord) -> tuple[int, int, int, int]:
        """Return when each of `PHASES` began for a job, and when the last ended.

        The first time is by another replica's clock. A job may also have arrived while the plan was being made.
        """
        due_ns = min(max(job.submitted_ms, job.runs.due_ms) * 1_000_000, self.proposed_ns)
        return due_ns, max(due_ns, self.began_ns), self.proposed_ns, self.applied_ns


class PlanStats:
    """Statistics of this replica's plans since it started, exported as metrics.

    The proposer counts a plan, not apply. So the replicas' counts add up, and replaying the log counts nothing.

    Attributes:
        outcomes: Proposed placements, by `OUTCOMES`.
        submissions: Submissions that were proposed with a plan ("planned") or without one ("queued").
        rejections: Rejected placements, by code.
        victims: Attempts stopped by preemption.
        latency: From a job's submission or scheduled time to the first placement of each allocation.
        phases: The parts of `latency`: until planning began, planning, and until the plan was applied locally.
    """

    def __init__(self) -> None:
        self.outcomes = dict.fromkeys(OUTCOMES, 0)
        self.submissions = {"planned": 0, "queued": 0}
        self.rejections = Counter[str]()
        self.victims = 0
        self.latency = Durations(_WAIT_BUCKETS_S)
        self.phases = {phase: Durations(_WAIT_BUCKETS_S) for phase in PHASES}

    def failed(self, plan: Plan) -> None:
        """Count a plan that was not committed, or whose outcome is unknown."""
        self.outcomes["error"] += len(plan.placements)

    def applied(self, store: StateStore, plan: Plan, result: PlanResult, times: PlanTimes) -> None:
        """Count an applied plan. The store may have advanced since."""
        spare = sum(_is_on_spare(store, placement, result.index) for placement in plan.placements if placement.spares)
        # A placement that was neither committed nor rejected waits for its preemption victims to stop.
        nominated = len(plan.placements) - len(result.placed) - len(result.refused)
        self.outcomes["placed"] += len(result.placed) - spare
        self.outcomes["spare"] += spare
        self.outcomes["nominated"] += nominated
        self.outcomes["refused"] += len(result.refused)
        for rejection in result.refused:
            self.rejections[rejection.code] += 1
        if nominated:
            rows = {row for placement in plan.placements for row in victims_of(store, placement) if row != NONE}
            self.victims += sum(store.attempts.stop_index[row] == result.index for row in rows)
        self._observe_latencies(store, result, times)

    def _observe_latencies(self, store: StateStore, result: PlanResult, times: PlanTimes) -> None:
        """Record how long first attempts waited. A later attempt did not begin to wait at its job's submission."""
        ordinals_by_job: dict[str, list[int]] = {}
        for allocation, attempt, _ in result.placed:
            if attempt == 1:
                name, _, ordinal = allocation.rpartition(".")
                ordinals_by_job.setdefault(name, []).append(int(ordinal))
        for name, ordinals in ordinals_by_job.items():
            job = store.jobs.get(name)
            # Surge allocations, system jobs and jobs with dependencies are not due when they are submitted.
            if job is None or not job.submitted_ms or job.spec.depends_on or job.spec.workload.kind == "system":
                continue
            if count := sum(ordinal < job.replicas for ordinal in ordinals):
                bounds_ns, now_s = times.bounds_ns(job), times.applied_ns / 1e9
                self.latency.observe((bounds_ns[-1] - bounds_ns[0]) / 1e9, now_s, count)
                for phase, (began_ns, ended_ns) in zip(PHASES, pairwise(bounds_ns), strict=True):
                    self.phases[phase].observe((ended_ns - began_ns) / 1e9, now_s, count)


def record_spans(store: StateStore, result: PlanResult, times: PlanTimes) -> None:
    """Add a ``place`` span, with one child per phase, to the trace of each traced job in an applied plan."""
    placed: dict[tuple[str, str], list[str]] = {}
    for allocation, _, epoch in result.placed:
        row = store.find(allocation, epoch)
        if row != NONE and (parent := traceparent_of(store, row)):
            node = store.nodes.names[store.attempts.node[row]]
            placed.setdefault((store.job_of(row).id, parent), []).append(f"{allocation} on {node}")
    for (job, parent), placements in placed.items():
        bounds_ns = times.bounds_ns(store.jobs.by_id[job])
        attributes: spans.Attributes = {"job": job, "placements": ", ".join(placements), "index": result.index}
        span = spans.start("place", parent, attributes, start_ns=bounds_ns[0])
        for phase, (began_ns, ended_ns) in zip(PHASES, pairwise(bounds_ns), strict=True):
            span.child(phase, start_ns=began_ns).end(ended_ns)
        span.end(bounds_ns[-1])


def _is_on_spare(store: StateStore, placement: Placement, index: int) -> bool:
    row = store.find(placement.allocation, index)
    return row != NONE and store.nodes.names[store.attempts.node[row]] != placement.node


class StateEngine:
    """Run the planner on the jobs that `is_responsible` selects. Plans nothing unless `fresh` returns true."""

    def __init__(
        self,
        node: str,
        state: ClusterState,
        *,
        absent: Callable[[], Sequence[str]],
        is_responsible: Callable[[str], bool],
        ownership: Callable[[], Hashable],
        fresh: Callable[[], bool],
        wall_ms: Callable[[], int],
        awaited: Callable[[], Sequence[str]] = tuple,
        waits: WaitTracer | None = None,
    ) -> None:
        self._waits = waits
        self._node = node
        self._state = state
        self._planner = Planner(state)
        self._absent = absent
        self._awaited = awaited
        self._is_responsible = is_responsible
        self._ownership = ownership
        self._fresh = fresh
        self._wall_ms = wall_ms
        self._caught_up_jobs = 0
        """The fewest pending jobs since the planner last had nothing left to try."""

    def backlog(self) -> int:
        """Return by how many jobs the queue has grown since the planner last had nothing left to try."""
        return max(0, len(self._state.store.jobs.pending) - self._caught_up_jobs)

    def plan(
        self, *, limit: int, in_flight: Mapping[AttemptKey, Placement], skip: frozenset[AttemptKey]
    ) -> ProposedPlan:
        """Run the planner once. See `Engine.plan`."""
        pending = len(self._state.store.jobs.pending)
        if not self._fresh():
            self._caught_up_jobs = pending
            return ProposedPlan((), (), more=False)
        try:
            plan = self._planner.plan(
                self._wall_ms(),
                limit=limit,
                absent=self._absent(),
                awaited=self._awaited(),
                in_flight=in_flight,
                skip=skip,
                owner=self._node,
                is_local=self._is_responsible,
                ownership=self._ownership(),
            )
            if plan.blocked and self._waits is not None:
                self._waits.note(plan.blocked, self._absent)
        except JobError:
            self._planner = Planner(self._state)  # the old one still holds the allocations of the abandoned plan
            raise
        self._caught_up_jobs = min(self._caught_up_jobs, pending) if plan.more else pending
        return plan

    def plan_new_job(self, spec: ResolvedJob, in_flight: Mapping[AttemptKey, Placement]) -> ProposedPlan:
        """Plan a job that is about to be submitted. See `Planner.plan_new_job`."""
        if self._fresh():
            try:
                return self._planner.plan_new_job(
                    spec,
                    self._wall_ms(),
                    absent=self._absent(),
                    in_flight=in_flight,
                    owner=self._node,
                    is_local=self._is_responsible,
                )
            except JobError:  # the owner's worker will meet the same error, and quarantine the job
                self._planner = Planner(self._state)
        return ProposedPlan((), (), more=False)

    def next_due_s(self) -> float | None:
        """Return the seconds until the earliest restart backoff ends, or None."""
        due_ms = self._state.store.jobs.queue.next_due_ms()
        return None if due_ms is None else (due_ms - self._wall_ms()) / 1000

    def is_placed(self, key: AttemptKey) -> bool:
        """Return whether attempt `key` is committed."""
        allocation = self._state.allocation(key[0])
        return allocation is None or allocation.attempt >= key[1]


class _PlannedSubmission(Struct, eq=False):
    """A submission whose plan is in flight. Times are as in `PlanTimes`.

    The leader's response and the local apply come in either order: a follower may lag, and commit wait delays the
    response.
    """

    job: str
    plan: Plan
    began_ns: int
    proposed_ns: int
    applied_ns: int = 0
    response: Applied | None = None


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
        state: ClusterState,
        presence: NodePresence,
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Logger,
        waits: WaitTracer | None = None,
    ) -> None:
        self._node = node
        self._submissions: list[_PlannedSubmission] = []
        self._unplanned_in_flight = 0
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
        self._presence = presence
        self._engine = StateEngine(
            node,
            state,
            absent=self.absent,
            awaited=lambda: presence.awaited,
            is_responsible=self.is_responsible,
            ownership=lambda: self._live,
            fresh=lambda: self._fresh,
            wall_ms=wall_ms,
            waits=waits,
        )
        self.backlog = self._engine.backlog
        self._worker = Worker(
            node=node,
            engine=self._engine,
            propose=self._propose,
            now_s=now_s,
            wall_ms=wall_ms,
            log=log,
            quarantine=self.quarantine,
            is_burst=lambda: self._submissions_in_flight() >= PLANNED_SINGLES_MAX,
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
        # Only the leader knows who is live. It covers for a dead owner until the shard is reassigned.
        return owner == self._node or (self._live is not None and owner not in self._live)

    def set_live_replicas(self, live: tuple[str, ...] | None) -> None:
        """Set the replicas that the leader considers live. None means that this replica is not the leader."""
        if live != self._live:
            self._live = live
            self.wake()

    def wake(self) -> None:
        """Trigger a scheduling pass."""
        self._worker.wake()

    def applied(self, index: int) -> None:
        """Finish the submissions that have been applied, and wake the worker if it has work."""
        for submission in tuple(self._submissions):
            self._finish_if_applied(submission)
        self._wake_if_pending()

    def _wake_if_pending(self) -> None:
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

    async def submit(self, command: SubmitJob, *, timeout_s: float) -> Applied:
        """Commit a submission, with the job's placements if it can be planned now. Raises like `Proposer.propose`."""
        may_create = command.expected_version <= 0  # otherwise a plan would only withhold capacity from other jobs
        submission = self._plan_submission(command.job) if may_create else None
        self.stats.submissions["queued" if submission is None else "planned"] += 1
        if submission is None:
            self._unplanned_in_flight += 1
            try:
                return await self._proposer.propose(command, timeout_s=timeout_s)
            finally:
                self._unplanned_in_flight -= 1
        self._submissions.append(submission)
        try:
            submission.response = await self._proposer.propose(
                replace(command, plan=submission.plan), timeout_s=timeout_s
            )
        except SkerryError:
            self.stats.failed(submission.plan)
            raise
        else:
            self._finish_if_applied(submission)
            return submission.response
        finally:
            # Also if the outcome is unknown: the client's retry may create the job, which must then not wait for this
            # plan. Should the plan be applied after all, apply rejects whatever conflicts with it.
            if submission.response is None:
                self._release(submission)

    def _submissions_in_flight(self) -> int:
        return len(self._submissions) + self._unplanned_in_flight

    def _plan_submission(self, spec: ResolvedJob) -> _PlannedSubmission | None:
        in_flight_max = PLANNED_SINGLES_MAX if spec.replicas == 1 else PLANNED_SUBMISSIONS_MAX
        if self._submissions_in_flight() >= in_flight_max:
            return None
        owners = self._state.store.shards.owners
        if owners and self._node not in owners and self._consensus.leader == self._node:
            return None  # it gave up its shard to have time for the log
        began_ns, began_s = self._wall_ms() * 1_000_000, self._now_s()
        plan = self._worker.plan_with(partial(self._engine.plan_new_job, spec))
        if plan is None:
            return None
        proposed_ns = began_ns + round((self._now_s() - began_s) * 1e9)
        return _PlannedSubmission(job_id(spec.workload.namespace, spec.workload.job), plan, began_ns, proposed_ns)

    def _finish_if_applied(self, submission: _PlannedSubmission) -> None:
        """Count and release a submission's plan once the leader has responded and the entry is applied locally."""
        if not submission.applied_ns and submission.job in self._state.store.jobs.by_id:
            submission.applied_ns = max(submission.proposed_ns, self._wall_ms() * 1_000_000)
        response = submission.response
        if response is None or response.index > self._state.index:
            return
        if isinstance(response.result, PlannedJobResult):
            times = PlanTimes(submission.began_ns, submission.proposed_ns, submission.applied_ns)
            self._count(submission.plan, response.result.plan, times)
        else:
            self.stats.failed(submission.plan)
        self._release(submission)

    def _release(self, submission: _PlannedSubmission) -> None:
        self._submissions.remove(submission)
        self._worker.release(submission.plan)
        self._wake_if_pending()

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
        started_s, planning_ns = self._now_s(), round(self._worker.planning_s * 1e9)
        try:
            applied = await self._commit(plan, timeout_s)
        except SkerryError:
            self.stats.failed(plan)
            raise
        applied_ns = self._wall_ms() * 1_000_000
        proposed_ns = applied_ns - round((self._now_s() - started_s) * 1e9)
        times = PlanTimes(proposed_ns - planning_ns, proposed_ns, applied_ns)
        if isinstance(applied.result, PlanResult):
            self._count(plan, applied.result, times)
        return applied

    def _count(self, plan: Plan, result: PlanResult, times: PlanTimes) -> None:
        self.stats.applied(self._state.store, plan, result, times)
        if spans.is_enabled():
            record_spans(self._state.store, result, times)

    async def _commit(self, command: Plan | QuarantineJob, timeout_s: float) -> Applied:
        """Commit a command and wait until it is applied locally. Until then its allocations still look pending."""
        applied = await self._proposer.propose(command, timeout_s=timeout_s)
        try:
            await self._consensus.wait_applied(applied.index, timeout_s=APPLIED_S)
        except SkerryError as error:
            raise OutcomeUnknown(f"committed at {applied.index}, but not applied here: {error.message}") from error
        return applied

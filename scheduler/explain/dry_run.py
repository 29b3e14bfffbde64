"""Dry-run a job submission (``skerry job plan``) on a copy-on-write copy of the state.

The dry run uses the real state machine and planner, because a separate estimate would drift from them. Simulated nodes
obey at once, started workloads keep running, and nothing else happens in the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from scheduler.errors import NeverFits
from scheduler.explain.placement import check_feasible, why_not_placed
from scheduler.jobspec.cron import next_ms
from scheduler.jobspec.diff import diff_jobs
from scheduler.model import commands
from scheduler.model.commands import AllocationStatus, Command, Plan, ReportStatus, Run, StartRuns, SubmitJob
from scheduler.model.redaction import redacted
from scheduler.model.responses.plan import AllocationOnNode, JobPlan
from scheduler.model.types import NO_CRON, AllocationState, Exit, ExitReason, job_id
from scheduler.planner.planner import Planner
from scheduler.state import ClusterState
from scheduler.state.apply.jobs.deployment import candidates, rollout_due
from scheduler.state.apply.jobs.job_lifecycle import submitted_spec
from scheduler.state.results import JobResult, Result, StatusResult
from scheduler.state.snapshot import FrozenState
from scheduler.state.views import feature_fields

ROUNDS_MAX: Final = 1_000
"""Enough to replace this many allocations one at a time."""
REPORTS_MAX: Final = 10_000
"""No further round begins once this many starts and exits have been simulated."""
_NOT_COMPARED: Final = "hidden values count as changed; a token with scope submit gets an exact plan"
_STOPPED: Final = Exit(code=None, signal=15, reason=ExitReason.STOPPED, status_known=True)


def dry_run(
    source: ClusterState,
    frozen: FrozenState,
    command: SubmitJob,
    absent: Sequence[str] = (),
    *,
    reveal: bool = False,
    checkpoint: Callable[[], None] = lambda: None,
    is_late: Callable[[], bool] = lambda: False,
) -> JobPlan:
    """Return what would happen if `command` were committed next.

    Args:
        frozen: A snapshot of the state. It may be read from any thread.
        command: The submission. Its time is the start of the dry run.
        absent: The nodes without a session, which get no allocations.
        reveal: The caller may see sensitive values. Otherwise all of them count as changed, so that no part of the plan
            confirms a guess.
        checkpoint: Called between steps. It may raise an exception to abandon the dry run.
        is_late: Called between rounds. If it returns True, the dry run is reported as far as it got.

    Raises:
        JobError: An internal error occurred.
    """
    state = source.empty()
    state.thaw(frozen, checkpoint)
    job, workload = command.job, command.job.workload
    if not reveal and job_id(workload.namespace, workload.job) in state.store.jobs.by_id:
        job = redacted(job)
    plan = _DryRun(state, absent, checkpoint, is_late).run(replace(command, job=job), reveal=reveal)
    return plan if job == command.job else replace(plan, warnings=(_NOT_COMPARED,))


class _DryRun:
    """A private copy of the state, with simulated nodes."""

    def __init__(
        self, state: ClusterState, absent: Sequence[str], checkpoint: Callable[[], None], is_late: Callable[[], bool]
    ) -> None:
        self.state = state
        self._checkpoint = checkpoint
        self._is_late = is_late
        self._reports = 0
        self._planner = Planner(self.state)
        self._absent = absent
        self._preempted: dict[str, str] = {}
        """Preempted allocations of other jobs, mapped to their nodes."""

    def run(self, command: SubmitJob, *, reveal: bool) -> JobPlan:
        job, now_ms = job_id(command.job.workload.namespace, command.job.workload.job), command.time_ms
        record = self.state.store.jobs.get(job)
        before, spec = self._placed(job), None if record is None else record.spec
        submitted = submitted_spec(self.state.store, record, command.job)
        index, infeasible = self.state.index, check_feasible(self.state, command.job)
        result = self._apply(command) if infeasible is None else _rejected(job, infeasible)
        assert isinstance(result, JobResult), "a submission returns a JobResult"
        plan = JobPlan(
            index=index,
            job=job,
            outcome=result.outcome,
            version=result.version,
            code=result.code,
            changes=[] if spec is None else diff_jobs(spec, submitted, reveal=reveal),
        )
        if result.code:
            return replace(plan, reason=result.message, hint=result.hint)
        if command.job.cron != NO_CRON:  # simulate one run
            plan = replace(plan, next_run_ms=None if command.job.cron.suspend else next_ms(command.job.cron, now_ms))
            # Only a time after the schedule's cursor is due, and a new schedule has its cursor at `now_ms`.
            due_ms = max(now_ms, self.state.store.jobs.by_id[job].runs.cursor_ms + 1)
            self._apply(StartRuns((Run(job, result.version, due_ms),), now_ms))
        steps, truncated = self._simulate(job, now_ms, max(1, command.job.update.ready_ms))
        after, store = self._placed(job), self.state.store
        record = store.jobs.by_id[job]
        stops = [(name, node) for name, (node, epoch) in before.items() if after.get(name) != (node, epoch)]
        stops += self._preempted.items()
        places = [(name, node) for name, (node, epoch) in after.items() if before.get(name) != (node, epoch)]
        return replace(
            plan,
            steps=steps,
            truncated=truncated or len(stops) > REPORTS_MAX,
            stops=[AllocationOnNode(name, node) for name, node in stops[:REPORTS_MAX]],
            places=[AllocationOnNode(name, node) for name, node in places],
            waiting=len(record.pending),
            reason=why_not_placed(self.state, job, now_ms, self._absent),
            **feature_fields(store, record),
        )

    def _simulate(self, job: str, now_ms: int, ready_ms: int) -> tuple[int, bool]:
        """Simulate nodes and rollouts until nothing changes.

        Returns:
            The number of rounds that stopped allocations, and whether a limit was reached first.
        """
        steps = 0
        for _ in range(ROUNDS_MAX):
            self._checkpoint()
            ended = self._finish_stops(job, now_ms)
            placed = self._place(job, now_ms)
            steps += ended > 0
            now_ms += ready_ms
            rolled = self._advance_rollout(job, now_ms)
            if not (ended or placed or rolled):
                return steps, False
            if self._reports >= REPORTS_MAX or self._is_late():
                break
        return steps, True

    def _finish_stops(self, job: str, now_ms: int) -> int:
        """Report the job's stopping attempts as exited."""
        store, record = self.state.store, self.state.store.jobs.by_id[job]
        attempts, reports = store.attempts, dict[str, list[AllocationStatus]]()
        stopping = (
            row
            for slot in sorted(record.per_node)
            if not store.nodes.entries[slot].lost_index
            for row in sorted(store.nodes.rows[slot])
            if attempts.job[row] == record.number and attempts.effective_state(row) is AllocationState.STOPPING
        )
        for row in islice(stopping, REPORTS_MAX):
            report = self._report(store.allocation_of(row), attempts.epoch[row], "exited", _STOPPED)
            reports.setdefault(store.nodes.names[attempts.node[row]], []).append(report)
        return self._apply_reports(reports, now_ms)

    def _place(self, job: str, now_ms: int) -> int:
        """Place the pending allocations, report them as running and report their victims as exited."""
        planned = self._planner.plan(now_ms, absent=self._absent, is_local=lambda name: name == job)
        if not planned.placements:
            return 0
        self._apply(Plan(planned.placements, "dry-run", "", now_ms, planned.ring_epoch))
        reports: dict[str, list[AllocationStatus]] = {}
        victims = dict[tuple[str, int], str]()
        for placement in planned.placements:
            if placement.victims is not None:
                victims.update(dict.fromkeys(placement.victims, placement.node))
                continue
            row = self.state.store.jobs.by_id[job].newest_row(int(placement.allocation.rpartition(".")[2]))
            epoch = self.state.store.attempts.epoch[row]
            reports.setdefault(placement.node, []).append(self._report(placement.allocation, epoch, "running", None))
        for (allocation, epoch), node in victims.items():
            if self.state.store.attempts.stop_index[self.state.store.find(allocation, epoch)] == self.state.index:
                self._preempted[allocation] = node
            reports.setdefault(node, []).append(self._report(allocation, epoch, "exited", _STOPPED))
        return self._apply_reports(reports, now_ms)

    def _advance_rollout(self, job: str, now_ms: int) -> bool:
        store, number = self.state.store, self.state.store.jobs.by_id[job].number
        command, _ = rollout_due(store, now_ms, [number] if number in candidates(store) else [])
        if command is None:
            return False
        self._apply(command)
        return True

    def _report(self, allocation: str, epoch: int, state: str, end: Exit | None) -> AllocationStatus:
        sequence = self.state.store.attempts.sequence[self.state.store.find(allocation, epoch)] + 1
        return AllocationStatus(allocation, epoch, sequence, state, 0, "", end)

    def _apply_reports(self, reports: dict[str, list[AllocationStatus]], now_ms: int) -> int:
        """Apply status reports and return how many took effect. Those of a lost node do not."""
        counted = 0
        for node, statuses in reports.items():
            self._checkpoint()
            self._reports += len(statuses)
            entry = self.state.registration(node)
            assert entry is not None, "a placed attempt has a registered node"
            result = self._apply(ReportStatus(node, entry.incarnation, tuple(statuses), now_ms))
            counted += result.applied if isinstance(result, StatusResult) else 0
        return counted

    def _apply(self, command: Command) -> Result:
        return self.state.apply(self.state.index + 1, self.state.term, commands.encode(command))

    def _placed(self, job: str) -> dict[str, tuple[str, int]]:
        """Return allocation → (node, epoch) for the live attempts that are not stopping."""
        store, record = self.state.store, self.state.store.jobs.get(job)
        if record is None:
            return {}
        found = {}
        for ordinal, row in enumerate(record.newest.tolist()):
            if store.is_live(row) and not store.attempts.stop_index[row]:
                found[record.allocation(ordinal)] = (
                    store.nodes.names[store.attempts.node[row]],
                    store.attempts.epoch[row],
                )
        return found


def _rejected(job: str, error: NeverFits) -> JobResult:
    """Build the result of a submission that no node could ever run."""
    return JobResult(index=0, job=job, code=error.code, message=error.message, hint=error.hint)

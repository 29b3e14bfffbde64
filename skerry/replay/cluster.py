"""One replica's state machine and planner with ideal agents, without Raft, a network or a clock."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec import Struct

from scheduler.engine.inputs import Profile
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.limits import largest_shares
from scheduler.model.migration import MigrationReport, Phase, Step
from scheduler.model.types import AllocationState, Capacity, Exit, ExitReason, Gpus
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs.gc import gc_due
from scheduler.state.results import PlanResult, Result
from skerry.errors import UsageError

_PIDS: Final = 1 << 40
"""Per node. Traces have no process counts, so they must not limit placement."""
_INCARNATION: Final = "replay"
_COMPLETED: Final = Exit(0, None, ExitReason.EXITED, status_known=True)
_STOPPED: Final = Exit(None, 15, ExitReason.STOPPED, status_known=True)


class Attempt(Struct, frozen=True, gc=False):
    """A running attempt of an allocation. `job` is the job's ID and `slot` its node."""

    allocation: str
    epoch: int
    job: str
    slot: int
    cpu_millicores: int
    gpu_thousandths: int


class VirtualCluster:
    """Applies commands directly. Its agents start and stop workloads at once, and never fail.

    Args:
        now_ms: The virtual Unix time, which the owner advances.
        profiles: The available scoring profiles.
        on_change: Called with each attempt that starts (True) or ends (False).

    Attributes:
        changed_ms: The Unix time of the last command.
        running: The running attempts by allocation ID.
    """

    def __init__(
        self, now_ms: int, profiles: Mapping[str, Profile], on_change: Callable[[Attempt, bool], None]
    ) -> None:
        self.now_ms = self.changed_ms = now_ms
        self.state = FSM(profiles)
        self.planner = Planner(self.state)
        self.running: dict[str, Attempt] = {}
        self._on_change = on_change
        self._reported_index = 0
        self.apply(commands.SetNamespace("default", largest_shares(), (), 0, now_ms))  # a replay has one tenant

    def apply(self, command: commands.Command) -> Result:
        """Commit a command. Its consequences follow in `settle`."""
        self.changed_ms = self.now_ms
        return self.state.apply(self.state.index + 1, 1, commands.encode(command))

    def add_node(self, cpu_millicores: int, memory_bytes: int, gpus: Gpus) -> None:
        """Register a node, named after its slot. Raises UsageError if the state machine refuses it."""
        name, capacity = f"node-{len(self.state.store.nodes)}", Capacity(cpu_millicores, memory_bytes, _PIDS)
        result = self.apply(
            commands.RegisterNode(name, _INCARNATION, "boot", capacity, "full", "", "", self.now_ms, gpus=gpus)
        )
        if not result.ok:
            raise UsageError(f"{name} cannot be registered: {result.message}", hint=result.hint)

    def set_profile(self, name: str) -> None:
        """Select the cluster's scoring profile for later placements. Raises UsageError if it is unknown."""
        if name not in self.state.profiles:
            raise UsageError(f"there is no profile {name}", hint=f"use one of {', '.join(self.state.profiles)}")
        if self.state.store.profiles.selected.get("") != name:
            self.apply(commands.SetProfile("", name, self.now_ms))

    def complete(self, attempts: Iterable[Attempt]) -> None:
        """Let running attempts exit successfully."""
        by_slot: dict[int, list[commands.AllocationStatus]] = {}
        for attempt in attempts:
            by_slot.setdefault(attempt.slot, []).append(self._end(attempt, _COMPLETED))
        for slot, reports in by_slot.items():
            self._report(slot, reports)

    def settle(self) -> None:
        """Run the agents and the planner until neither has anything left to do at this time."""
        self._run_agents()
        while self.state.store.jobs.pending:
            plan = self.planner.plan(self.now_ms)
            if plan.placements:
                result = self.apply(commands.Plan(plan.placements, "replay", "filter-score", self.now_ms))
                self._run_agents()
                if isinstance(result, PlanResult) and len(result.refused) == len(plan.placements):
                    return  # the same plan would be refused again; the next event retries it
            elif not plan.more:
                return

    def collect_garbage(self) -> None:
        """Remove the jobs that finished long ago, as the leader does."""
        while command := gc_due(self.state.store, self.now_ms):
            self.apply(command)

    def _run_agents(self) -> None:
        """Start the placed attempts and stop the stopping ones, on the nodes that changed."""
        store, attempts = self.state.store, self.state.store.attempts
        while self._reported_index < self.state.index:
            slots, self._reported_index = store.nodes.slots_changed_since(self._reported_index), self.state.index
            waiting = self._advance_migrations()
            for slot in slots:
                reports = []
                for row, epoch in store.nodes.rows[slot].items():
                    if (state := attempts.state(row)) is AllocationState.RUNNING or (slot, epoch) in waiting:
                        continue
                    job = store.job_of(row)
                    allocation, spec = job.allocation(attempts.ordinal[row]), job.spec
                    attempt = Attempt(allocation, epoch, job.id, slot, spec.cpu_millicores, spec.gpu_thousandths)
                    reports.append(self._start(attempt) if state is AllocationState.PLACED else self._end(attempt))
                if reports:
                    self._report(slot, reports)

    def _advance_migrations(self) -> list[tuple[int, int]]:
        """Prepare new migrations, as restarts. Return (slot, epoch) of the attempts that wait for their source."""
        store = self.state.store
        for migration in store.migrations.active:
            if migration.phase is Phase.RESERVED:
                for node, step in ((migration.source, Step.OFFERED), (migration.destination, Step.PREPARED)):
                    self.apply(commands.ReportMigration(node, (MigrationReport(migration.id, step),), self.now_ms))
        stopping = (migration for migration in store.migrations.active if migration.phase is Phase.STOPPING)
        return [(store.nodes.slot_of[migration.destination], migration.id) for migration in stopping]

    def _start(self, attempt: Attempt) -> commands.AllocationStatus:
        if (replaced := self.running.get(attempt.allocation)) is not None:  # it is migrating, and stops at this instant
            self._on_change(replaced, False)
        self.running[attempt.allocation] = attempt
        self._on_change(attempt, True)
        return commands.AllocationStatus(attempt.allocation, attempt.epoch, 1, "running", 0, "", None)

    def _end(self, attempt: Attempt, how: Exit = _STOPPED) -> commands.AllocationStatus:
        if self.running.get(attempt.allocation) == attempt:
            del self.running[attempt.allocation]
            self._on_change(attempt, False)
        return commands.AllocationStatus(attempt.allocation, attempt.epoch, 2, "exited", 0, "", how)

    def _report(self, slot: int, reports: list[commands.AllocationStatus]) -> None:
        node = self.state.store.nodes.names[slot]
        result = self.apply(commands.ReportStatus(node, _INCARNATION, tuple(reports), self.now_ms))
        assert result.ok, result.message

"""The replicated state at one log index: the steps around every applied command, snapshots and queries.

`apply` is deterministic: the same commands at the same indexes give the same results and digest on every replica.
`scheduler.fsm.FSM` completes this class with the dispatch of commands. That part must import the features, and the core
must not, so everything that only reads or copies a state depends on `ClusterState` alone.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Self

from msgspec.structs import replace

from cluster import compatibility
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.engine.inputs import NO_LOAD_SCORES, ClusterView, Profile, Scorer
from scheduler.engine.profiles import BUILT_IN
from scheduler.errors import BadCommand, LogReverted
from scheduler.model import commands
from scheduler.model.agent_protocol import Assignment, StopOrder
from scheduler.model.choices import Choice
from scheduler.model.commands import Command
from scheduler.model.lifecycle import JobState
from scheduler.model.responses.allocations import Allocation
from scheduler.model.responses.jobs import JobDetail, RevisionSummary, RolloutStatus
from scheduler.model.types import ResolvedJob
from scheduler.state import views
from scheduler.state.apply import applications, clock_steps
from scheduler.state.apply.jobs import dependencies, deployment, history, progress, rollback, system_jobs
from scheduler.state.apply.nodes import node_lifecycle
from scheduler.state.apply.placement import migrations, reservation
from scheduler.state.blame import WorkingOn
from scheduler.state.evaluations import next_attempt
from scheduler.state.results import AtomicResult, JobResult, Result, StatusesResult, StatusResult
from scheduler.state.snapshot import FrozenState, restore_store
from scheduler.state.store import StateStore
from scheduler.state.tables import secrets
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration

_ATTEMPTS_ONLY: Final = (
    commands.Plan,
    commands.ReportStatus,
    commands.ReportStatuses,
    commands.SubmitJob,
    commands.SubmitJobs,
    commands.StopJob,
    commands.ScaleJob,
    commands.AutoscaleJob,
    commands.RestartJob,
    commands.RollOut,
    commands.PromoteJob,
    commands.StartRuns,
    commands.PinRevision,
)
"""The commands that can change attempts on many nodes, but never change a node itself."""


class ClusterState(ABC):
    """The replicated state. `index` and `term` identify the last applied entry.

    Args:
        profiles: The scoring profiles available on this replica. They do not affect `apply`.
    """

    def __init__(self, profiles: Mapping[str, Profile] = BUILT_IN) -> None:
        self.profiles = profiles
        self.load_scores = NO_LOAD_SCORES
        """This replica's copy of `ClusterView.load_scores`. It is not replicated, and does not affect `apply`."""
        self.index = 0
        self.term = 0
        self.store = self.empty_store()
        self.command_time_ms = 0
        """The Unix time of the last applied command, or 0 if it has none. Only the event stream uses it."""
        self.command_namespace = ""
        """The namespace that the last applied command was sent for, or "". Its tenant is charged for the time."""
        self.step_ms = 0
        """How far the time in the log stepped with the last applied command, or 0. It is only reported."""
        self._digest: tuple[int, str] | None = None

    def apply(self, index: int, term: int, data: bytes) -> Result:
        """Apply one COMMAND entry.

        Args:
            index: The log index, which must be higher than any applied before.
            term: The entry's term.
            data: An encoded command envelope.

        Raises:
            BadCommand: The data is not a command. Nothing has changed.
            CommandTooNew: A newer version wrote the command. Nothing has changed.
        """
        self._check_order(index, term)
        try:
            envelope = commands.decode_envelope(data)
        except DECODE_ERRORS as error:
            raise BadCommand.because(error) from None
        if self.store.revert_witness and not commands.is_allowed_after_revert(envelope.command):
            self.advance(index, term)
            return Result(index=index, code=LogReverted.code)
        self.store.rules = compatibility.RULES
        self.step_ms = clock_steps.follow(self.store, envelope.stamp_us)
        if envelope.blind is not None:
            clock_steps.note_blind_time(self.store, envelope.blind)
        self.store.jobs.history.advance(envelope.stamp_us)
        if (command := clock_steps.with_leader_time(envelope.command, envelope.stamp_us)) is not envelope.command:
            envelope = replace(envelope, command=command)
        self.command_time_ms = self.store.command_time_ms = getattr(envelope.command, "time_ms", 0)
        self.command_namespace = commands.namespace_of(envelope.command)
        for feature in self.store.features:
            feature.before_command()
        result = self._apply(index, envelope.command)
        if self.store.applications.named:
            applications.follow_removal(self.store, envelope.command)
        if self.store.migrations.active:
            timed = getattr(envelope.command, "command", envelope.command)
            changes = migrations.follow(
                self.store, index, getattr(timed, "time_ms", 0), is_blind=envelope.blind is not None
            )
            result = replace(result, changes=(*result.changes, *changes))
        result = self._follow_progress(index, envelope.command, result)
        self._propagate(index, envelope.command, result)
        result = self._follow_progress(index, envelope.command, result)  # of jobs whose dependencies were just met
        if released := self.store.retention.settle(index):
            result = replace(result, changes=(*result.changes, *released))
        if self.store.jobs.released:
            secrets.drop_released(self.store.objects, self.store.jobs)
        self.advance(index, term)
        return result

    def _follow_progress(self, index: int, command: Command, result: Result) -> Result:
        """Apply the rules for whole jobs to those that a command touched, and add the trace events to its result."""
        if not self.store.jobs.touched:
            return result
        timed = command.command if isinstance(command, commands.Once) else command
        now_ms = getattr(timed, "time_ms", 0) or self.store.jobs.history.now_us // 1000
        changes = progress.follow(self.store, index, now_ms)
        return replace(result, changes=(*result.changes, *changes)) if changes else result

    def _propagate(self, index: int, command: Command, result: Result) -> None:
        """Let system jobs follow the nodes that a command changed, and start jobs whose dependencies it satisfied."""
        jobs = self.store.jobs
        changed: list[str] = []
        if jobs.system:
            inner = command.command if isinstance(command, commands.Once | commands.ChangeMember) else command
            attempts_only = isinstance(inner, _ATTEMPTS_ONLY)
            slots = system_jobs.changed_nodes(self.store, index, attempts_only=attempts_only)
            for number in sorted(jobs.system if slots else jobs.system.keys() & jobs.rolling.keys()):
                job = jobs.by_number[number]
                with WorkingOn(job.id):
                    deployment.follow_system_job(self.store, job, slots, index, jobs.history.now_us // 1000)
            # Examining a system job for its dependents counts its allocations on all nodes.
            if slots or not attempts_only:
                changed += [jobs.by_number[number].id for number in jobs.system]
        if jobs.awaited_by:
            if isinstance(result, JobResult):
                changed.append(result.job)
            elif isinstance(command, commands.MergeProvisional):
                changed += [part.job for part in command.jobs]
            elif isinstance(result, AtomicResult):
                changed += [submitted.job for submitted in result.jobs]
            elif isinstance(result, StatusResult | StatusesResult):
                parts = result.parts if isinstance(result, StatusesResult) else (result,)
                changed += [report[0].rpartition(".")[0] for part in parts for report in part.taken]
            changed += [fields["job"] for kind, fields in result.changes if kind == "roll"]
            timed = command.command if isinstance(command, commands.Once) else command
            dependencies.release_dependents(self.store, changed, getattr(timed, "time_ms", 0))

    def advance(self, index: int, term: int) -> None:
        """Move past an entry without a command, such as a leader's no-op or a configuration change."""
        self._check_order(index, term)
        self.index, self.term = index, term

    def _check_order(self, index: int, term: int) -> None:
        assert index > self.index, f"entry {index} comes after {self.index}"
        assert term >= self.term, f"term {term} is older than {self.term}"

    @abstractmethod
    def _apply(self, index: int, command: Command) -> Result:
        """Pass a command to its rule."""

    @abstractmethod
    def empty_store(self) -> StateStore:
        """Return a new store with the tables of the core and of every feature."""

    def empty(self) -> Self:
        """Return a new state with the same profiles, for example to `thaw` a private copy into."""
        return type(self)(self.profiles)

    def freeze(self, appendix: Iterable[bytes] = ()) -> FrozenState:
        """Return an immutable snapshot in O(pages). The `appendix` is stored with it, but is no part of the state."""
        return FrozenState(self.index, self.term, self.store, appendix)

    def restore(self, index: int, term: int, chunks: Iterable[bytes]) -> list[bytes]:
        """Replace the state with the snapshot taken at `index`, and return its appendix. On an error, nothing changes.

        Raises:
            ValueError: `chunks` is not a complete snapshot with that index and term.
            SnapshotTooNew, SnapshotTooOld: This version does not read the snapshot's format.
        """
        store = self.empty_store()
        appendix = restore_store(store, index, term, chunks)
        self.store, self.index, self.term = store, index, term
        self._digest = None
        return appendix

    def replace_with(self, other: ClusterState) -> None:
        """Take over the content of `other`, which must not be used any more."""
        self.store, self.index, self.term = other.store, other.index, other.term
        self._digest = None

    def thaw(self, frozen: FrozenState, checkpoint: Callable[[], None] = lambda: None) -> None:
        """Replace the state with a copy-on-write copy of `frozen`. See `FrozenState.thaw`."""
        self.store = frozen.thaw(self.empty_store(), checkpoint)
        self.index, self.term = frozen.index, frozen.term
        self._digest = None

    def digest(self) -> str:
        """Return the digest of all replicated data. Only pages that changed since the last call are hashed."""
        if self._digest is None or self._digest[0] != self.index:
            self._digest = (self.index, self.freeze().digest())
        return self._digest[1]

    def cluster_view(self, absent: Sequence[str] = (), owner: str = "", now_ms: int = 0) -> ClusterView:
        """Return the nodes as placement sees them. `absent` nodes have no session, and `owner`'s are preferred.

        The features' scores need the Unix time `now_ms`. Without it, they have no data.
        """
        return replace(
            views.cluster_view(self.store, absent, owner),
            profiles=self.profiles,
            load_scores=self.load_scores,
            scorers=self.scorers(now_ms),
        )

    def scorers(self, now_ms: int) -> tuple[Scorer, ...]:
        """Return the features' scores at a Unix time. The result stays equal for as long as their data does."""
        return tuple(filter(None, [feature.scorer(now_ms) for feature in self.store.features]))

    def nominations(self) -> dict[tuple[str, int], commands.Placement]:
        """Return the valid nominations as placements, by (allocation, attempt)."""
        placements = {}
        for job, hold in self.store.precedence.nominations():
            key = job.allocation(hold.ordinal), next_attempt(job, self.store.attempts, hold.ordinal)
            placements[key] = commands.Placement(
                *key, job.version, self.store.nodes.names[hold.slot], hold.generation, choice=Choice("nominated")
            )
        return placements

    def excluded_nodes(self, job: JobRecord) -> list[int]:
        """Return the slots of the nodes that the job must not use now because it keeps failing there."""
        return reservation.excluded_nodes(self.store, job)

    def suspect_nodes(self) -> list[str]:
        """Return the nodes on which jobs fail that work elsewhere."""
        nodes = self.store.nodes
        slots = [slot for slot, _ in self.store.failures.suspects.items()]
        return sorted(nodes.names[slot] for slot in slots if nodes.slot_of.get(nodes.names[slot]) == slot)

    def job_version(self, job: str) -> int:
        """Return the job's version, or 0 if it does not exist."""
        record = self.store.jobs.get(job)
        return 0 if record is None else record.version

    def job_state(self, job: str) -> JobState | None:
        """Return the job's state, or None if it does not exist."""
        record = self.store.jobs.get(job)
        return None if record is None else views.state_of(self.store, record, views.counts(self.store, record))

    def registration(self, node: str) -> Registration | None:
        """Return the node's registration, if any."""
        return self.store.nodes.entry(node)

    def job_head(self, job: str, *, reveal: bool = False) -> JobDetail | None:
        """Describe a job without its allocations, or return None. `reveal` shows sensitive values."""
        record = self.store.jobs.get(job)
        return None if record is None else views.job_head(self.store, record, reveal=reveal)

    def rollout(self, job: str, now_ms: int) -> RolloutStatus:
        """Describe the rollout of an existing job at `now_ms` (Unix milliseconds)."""
        return deployment.rollout_status(self.store, self.store.jobs.by_id[job], now_ms)

    def history(self, job: str, *, reveal: bool = False) -> list[RevisionSummary] | None:
        """Describe a job's revisions, newest first, or return None. `reveal` shows sensitive values."""
        record = self.store.jobs.get(job)
        return None if record is None else history.describe(self.store, record, reveal=reveal)

    def revision(self, job: str, version: int | None) -> ResolvedJob | None:
        """Return the specification for a rollback to a retained version, by default the previous revision."""
        record = self.store.jobs.get(job)
        return None if record is None else rollback.rollback_spec(self.store, record, version)

    def listing(self, job: str, limit: int | None = None) -> views.AllocationListing:
        """Return the allocations of an existing job, or the first `limit`."""
        return views.AllocationListing(self.store, self.store.jobs.by_id[job], limit=limit)

    def allocation(self, allocation: str) -> Allocation | None:
        """Describe an allocation (``namespace/name.index``) by its newest attempt, or return None."""
        return views.allocation(self.store, allocation)

    def desired_for(self, node: str) -> tuple[tuple[Assignment, ...], tuple[StopOrder, ...]]:
        """Return the node's assignments and stop orders. Both are empty for an unknown node."""
        slot = self.store.nodes.slot_of.get(node)
        return ((), ()) if slot is None else views.desired(self.store, slot)

    def stop_grace_s(self, node: str) -> int | None:
        """Return the longest stop grace period of the node's fenced workloads, or None if it has none."""
        slot = self.store.nodes.slot_of.get(node)
        return None if slot is None else node_lifecycle.stop_grace_s(self.store, slot)

    def changed_nodes(self, since_index: int) -> list[str]:
        """Return the nodes whose assignments or registration changed after `since_index`, in O(result)."""
        return self.store.nodes.changed_since(since_index)

"""The job table: specifications, revisions, request ids and the newest attempt of each allocation."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

import numpy as np
from msgspec import Struct, field
from msgspec.structs import replace

from scheduler.engine.constraints import depends_on_workloads
from scheduler.engine.rules.domain_counts import EARLIER, NodeCounts, WorkloadGroup, WorkloadIndex
from scheduler.engine.rules.numa import Need
from scheduler.engine.rules.pod_affinity import IncomingWorkload
from scheduler.engine.rules.resources import Amounts, format_port, port_key
from scheduler.engine.usage import allocation_usage
from scheduler.errors import JobError
from scheduler.model.batch import Outcome
from scheduler.model.containers.drivers import AUTO
from scheduler.model.containers.task import has_local_volumes
from scheduler.model.pins import Pins
from scheduler.model.resources import capacity_fields, requests_of
from scheduler.model.types import (
    JOB_LABEL,
    NO_CRON,
    Capacity,
    ResolvedJob,
    RestartPolicy,
    allocation_id,
    job_id,
    run_names,
)
from scheduler.state.pages import Int64s, Objects, Section, Value
from scheduler.state.tables.history import JobHistory, JobVersion
from scheduler.state.tables.pin_counts import PinCounts
from scheduler.state.tables.queue import JobQueue, PendingAllocations
from scheduler.state.tables.selections import Selections
from scheduler.state.tables.usage import NO_CHARGE, LimitUsage, encoded_bytes

REQUEST_SIZES_MAX: Final = 64
"""Only the most frequent request sizes are used."""

RequestSize = tuple[int, int]
"""Millicores, thousandths of a GPU."""

REQUESTS_KEPT: Final = 64
REQUESTS_KEPT_MIN: Final = 4
"""What a job keeps while its namespace is above its share of request IDs."""
_NONE: Final = -1
_UNTRIMMED: Final = 64


class GpuDemand:
    """The typical GPU demand, against which fragmentation is measured: allocation counts by request size.

    Finished jobs count until they are garbage collected, so this covers about the last hour. Counts are rounded down to
    powers of two, so that cached scores survive most submissions.
    """

    def __init__(self) -> None:
        self._jobs: dict[int, tuple[RequestSize, int]] = {}
        self._counts: dict[RequestSize, int] = {}
        self._cached: tuple[tuple[int, int, int], ...] = ()
        self._is_stale = False

    def put(self, number: int, spec: ResolvedJob) -> None:
        """Add or update a job."""
        size = spec.cpu_millicores, spec.gpu_thousandths
        if self._jobs.get(number) != (size, spec.replicas):
            self.drop(number)
            if spec.gpu_thousandths and spec.replicas:
                self._jobs[number] = size, spec.replicas
                self._count(size, spec.replicas)

    def drop(self, number: int) -> None:
        """Remove a job."""
        if number in self._jobs:
            size, count = self._jobs.pop(number)
            self._count(size, -count)

    def _count(self, size: RequestSize, more: int) -> None:
        before = self._counts.pop(size, 0)
        if before + more:
            self._counts[size] = before + more
        if before.bit_length() != (before + more).bit_length():
            self._is_stale = True

    def sizes(self) -> tuple[tuple[int, int, int], ...]:
        """Return (millicores, thousandths, count), most frequent first. The object changes only if its value does."""
        if self._is_stale:
            self._is_stale = False
            rounded = [(*size, 1 << count.bit_length() - 1) for size, count in self._counts.items()]
            now = tuple(sorted(rounded, key=lambda size: (-size[2], size))[:REQUEST_SIZES_MAX])
            self._cached = self._cached if now == self._cached else now
        return self._cached


class AcceptedRequest(Struct, frozen=True, gc=False, array_like=True):
    """An accepted request, kept for idempotent retries: the digest of its body and its result."""

    digest: bytes
    index: int
    version: int
    outcome: str
    timestamp_us: int = 0


class Revision(Struct, frozen=True, gc=False, array_like=True):
    """An earlier revision of a job. It covers the versions from `version` to `last_version`."""

    version: int
    last_version: int
    spec: ResolvedJob
    time_ms: int
    rolled_back_from: int
    stable: bool = False
    restarted: bool = False
    size_bytes: int = 0
    """The encoded size of `spec`."""


class JobStatus(Struct, frozen=True, gc=False, array_like=True):
    """The status of a job's current revision. All times here and in the next three structs are Unix milliseconds."""

    time_ms: int = 0
    """When the revision was submitted."""
    created_ms: int = 0
    """When the job was submitted for the first time, or again after it was stopped."""
    rolled_back_from: int = 0
    """The version that an automatic rollback replaced. 0 if a user submitted the revision."""
    restarted: bool = False
    """The revision was created by `RestartJob`. It differs from the previous one at most in its pins."""
    stable: bool = False
    """All allocations of this revision were ready at once, so it is a target for automatic rollbacks."""
    awaited: tuple[str, ...] = ()
    """The dependencies that the job waits for. Nothing is placed until this is empty."""
    kept_from: int = 0
    """With `OnDelete`, the oldest version that an allocation may still have. 0 if that is the revision's own."""


class RolloutProgress(Struct, frozen=True, gc=False, array_like=True):
    """How far the replacement of a job's allocations has come."""

    is_active: bool = False
    """Whether a rollout is in progress."""
    promoted: bool = False
    """Whether the rollout may continue past its canaries."""
    resumed_ms: int = 0
    """When the rollout was last promoted, or went on with nothing to wait for. Its timeout counts from then."""
    surge: int = 0
    """How many allocations the job has in addition to its replicas, for a rollout or drain."""
    revisions: tuple[tuple[int, int], ...] = ()
    """`JobRecord.revisions` in run-length encoding, as (revision, count)."""
    failing_ms: int = 0
    """Since when the new revision's allocations fail to run or to fit because of that revision, or 0."""
    on_trial: bool = False
    """A scale-down has removed new allocations that were unproven. See `scheduler.model.rollout.on_trial`."""
    queued: tuple[int, ...] = ()
    """The running allocations that are next to be replaced, but whose replacements fit nowhere yet.

    Planners treat these replacements like pending allocations.
    """


class PeriodicRuns(Struct, frozen=True, gc=False, array_like=True):
    """How far the schedule of a periodic job has come."""

    start_index: int = 0
    """The log index at which the last run began, or 0."""
    due_ms: int = 0
    """When the last run was due, even if it was skipped."""
    cursor_ms: int = 0
    """The schedule has been handled up to this time."""
    recent_ms: tuple[int, ...] = ()
    """The last few values of `due_ms`. These times do not run again if the clock is set back."""
    skipped_ms: int = 0
    """When the last run that was skipped because of active runs was due, or 0."""
    skipped_reason: str = ""


class GangStatus(Struct, frozen=True, gc=False, array_like=True):
    """Whether a gang lacks members."""

    incomplete_ms: int = 0
    """When the gang was first seen holding capacity with members that could not be placed, or 0."""
    failed_index: int = 0
    """The log index at which the gang was stopped because a member failed permanently, or 0."""


class Progress(Struct, frozen=True, gc=False, array_like=True):
    """How far the current run of a batch job, or the start of a service, has come. See `apply.progress`."""

    admitted: int = 0
    """With `parallelism` or in an ordered service, only the ordinals below this get attempts. See also `started`."""
    failures: int = 0
    """The failed attempts that count towards a batch job's `backoffLimit`."""
    fatal: bool = False
    """A failure has matched a `FailJob` rule."""
    since_ms: int = 0
    """Since when a run with a timeout is active, or the allocation that an ordered service waits for is ready, or 0."""
    closed: bool = False
    """An allocation of a work queue has succeeded."""
    outcome: Outcome | None = None
    """The rule that ended the run. It stays None if every allocation just finishes."""
    started: int = 0
    """In an ordered service, the ordinals below this have been admitted before. They restart without waiting."""
    recreating: bool = False
    """A `Recreate` update waits for the attempts of earlier revisions to end."""


def initial_progress(spec: ResolvedJob) -> Progress:
    """Return the progress with which a run or a service begins."""
    admitted = 1 if spec.ordered else spec.batch.parallelism
    return Progress(admitted) if admitted else NO_PROGRESS


NO_PROGRESS: Final = Progress()
NO_ROLLOUT: Final = RolloutProgress()
NO_RUNS: Final = PeriodicRuns()
NO_GANG_STATUS: Final = GangStatus()


class Delay(Struct, frozen=True, gc=False, array_like=True):
    """The Unix time before which none of a job's allocations is placed, and the reason to show to the user."""

    until_ms: int = 0
    reason: str = ""


NO_DELAY: Final = Delay()


class JobRow(Struct, frozen=True, gc=False, array_like=True):
    """A job's replicated record, without its attempts."""

    spec: ResolvedJob
    version: int
    revision_start: int
    submitted_index: int
    stopped: bool
    requests: tuple[tuple[str, AcceptedRequest], ...]
    """By request id, oldest first."""
    status: JobStatus = JobStatus()
    timestamp_us: int = 0
    """The commit timestamp of the last change of `version` or `stopped`."""
    rollout: RolloutProgress = NO_ROLLOUT
    runs: PeriodicRuns = NO_RUNS
    gang_status: GangStatus = NO_GANG_STATUS
    system_slots: tuple[int, ...] = ()
    progress: Progress = NO_PROGRESS
    gaps: tuple[int, ...] = ()

    def as_version(self, job: str) -> JobVersion:
        """Return the part of the row that reads at a timestamp see."""
        return JobVersion(job, self.version, self.stopped, self.spec, self.timestamp_us)


def _share_values(row: JobRow) -> JobRow:
    """Let loaded jobs share default structs, and the IDs and outcomes of requests, as they did before the snapshot."""
    requests = ((sys.intern(name), replace(first, outcome=sys.intern(first.outcome))) for name, first in row.requests)
    return replace(
        row,
        requests=tuple(requests),
        rollout=NO_ROLLOUT if row.rollout == NO_ROLLOUT else row.rollout,
        runs=NO_RUNS if row.runs == NO_RUNS else row.runs,
        gang_status=NO_GANG_STATUS if row.gang_status == NO_GANG_STATUS else row.gang_status,
        progress=NO_PROGRESS if row.progress == NO_PROGRESS else row.progress,
    )


_NOTHING: Final = Capacity(0, 0, 0)
NO_REVISIONS: Final = np.empty(0, dtype=np.int64)
_NO_VACANCIES: Final[Mapping[int, None]] = MappingProxyType({})


class JobRecord(Struct, eq=False, gc=False):
    """A job in memory: its `JobRow`, plus data derived from that row and from its attempts.

    There may be 100,000 records, so Python's garbage collector does not track them.
    """

    number: int
    spec: ResolvedJob
    version: int = 0
    revision_start: int = 0
    """The first version whose attempts match the current specification (see `ResolvedJob.runtime_spec`)."""
    submitted_index: int = 0
    submitted_ms: int = 0
    """The submission time in Unix milliseconds, for metrics only. It is 0 after loading a snapshot."""
    traceparent: str = ""
    """The trace context of that submission. It too is in neither snapshots nor the digest."""
    status: JobStatus = JobStatus()
    rollout: RolloutProgress = NO_ROLLOUT
    runs: PeriodicRuns = NO_RUNS
    gang_status: GangStatus = NO_GANG_STATUS
    progress: Progress = NO_PROGRESS
    system_slots: tuple[int, ...] = ()
    """For a system job, the node slot of each ordinal, or -1 if the ordinal is vacant."""
    gaps: tuple[int, ...] = ()
    """For a service, the ordinals that a scale-down left vacant below its last replica, ascending. See `shrinking`."""
    stopped: bool = False
    quarantine: str = ""
    """Why scheduling of the job is suspended; empty if it is not."""
    requests: dict[str, AcceptedRequest] = {}
    newest: Int64s = field(default_factory=lambda: np.empty(0, dtype=np.int64))
    """The row of the newest attempt by ordinal, or -1. May be longer than `replicas`."""
    live: int = 0
    per_node: NodeCounts = field(default_factory=NodeCounts)
    """Live attempts by node slot."""
    pending: PendingAllocations = field(default_factory=PendingAllocations)
    revisions: Int64s = field(default_factory=lambda: NO_REVISIONS)
    """During a rollout, the first version of each allocation's revision by ordinal, or 0 if it is not wanted."""
    source: JobRecord | None = None
    """For a revision record, the job's stored record. See `scheduler.state.revisions`."""
    replaces: bool = False
    """Whether this revision record plans replacements whose old copies still run. Those are its `pending` ones."""

    id: str = ""
    namespace: str = ""
    name: str = ""
    replicas: int = 0
    """The number of ordinals before the surge allocations, including the `vacant` ones. See `desired` for a count."""
    vacant: Mapping[int, None] = _NO_VACANCIES
    """The ordinals below `replicas` that have no allocation: the `gaps`, or those of a system job without a node."""
    occupied: Int64s | None = None
    """The other ordinals below `replicas`, ascending. None if none is vacant."""
    is_system: bool = False
    ordinal_on: dict[int, int] = {}
    """For a system job, the ordinal by node slot."""
    need: Capacity = _NOTHING
    usage: Amounts = {}
    """What one allocation is charged to the namespace."""
    spec_bytes: int = 0
    charge: Amounts = {}
    """What the job counts against the limits; see `JobTable.recharge`."""
    feature_charge: Amounts = field(default_factory=lambda: NO_CHARGE)
    """The part of `charge` that features add; see `StateStore.recharge`."""
    delay: Delay = NO_DELAY
    """The feature that sets a delay also replicates it, and sets it again after loading."""
    exclusive_cpus: int = 0
    bound_bytes: int = 0
    ports: tuple[int, ...] = ()
    """Static host ports, encoded by `port_key`."""
    dynamic_ports: int = 0
    """How many dynamic host ports each allocation needs."""
    fence: int = 0
    """The value of `AttemptTable.fence` for new attempts."""
    resource_fields: dict[str, Any] = {}
    policy: RestartPolicy = RestartPolicy.ALWAYS
    """`ResolvedJob.attempt_policy`, which is not always the job's `restartPolicy`."""
    incoming: IncomingWorkload = IncomingWorkload("", {})
    group: WorkloadGroup = WorkloadGroup("", {}, {})
    """The live attempts as affinity and spread rules see them. Its counts are `per_node` itself."""
    groups: Int64s = field(default_factory=lambda: NO_REVISIONS)
    """By ordinal, the earlier revision whose group it is in, or 0. Mostly empty: see `scheduler.state.groups`."""

    def __post_init__(self) -> None:
        workload = self.spec.workload
        self.id = job_id(workload.namespace, workload.job)
        self.namespace, self.name = workload.namespace, workload.job
        self._derive()

    def _derive(self) -> None:
        spec = self.spec
        self.replicas, self.is_system = spec.replicas, spec.workload.kind == "system"
        self.need = requests_of(spec)
        self.spec_bytes = encoded_bytes(spec)
        self.exclusive_cpus = spec.exclusive_cpus
        self.bound_bytes = spec.bound_bytes if self.exclusive_cpus else 0  # most jobs are spared the call
        self.usage = allocation_usage(self.need, spec.gpu_thousandths)
        self.ports = tuple(port_key(*port) for port in spec.workload.host_ports())
        self.dynamic_ports = len(spec.workload.ports) - len(self.ports)
        grace_s = spec.workload.task.termination_grace_period_seconds
        self.fence = 1 + grace_s if spec.workload.on_disconnect == "stop" else 0
        self.resource_fields = resource_fields_of(self.need, self.ports)
        self.policy = spec.attempt_policy
        labels = labels_of(spec)
        self.incoming = IncomingWorkload(self.namespace, labels, spec.rules.pod_affinity, self.id)
        self.group = WorkloadGroup(self.namespace, labels, self.per_node, spec.rules.pod_affinity)

    def put(self, spec: ResolvedJob) -> None:
        """Replace the specification. Also call this after changing `system_slots`, `gaps` or the surge."""
        if spec is not self.spec:  # a new job already has it
            self.spec = spec
            self._derive()
        if self.is_system or self.gaps or self.vacant:
            self._derive_vacancies()
        missing = self.wanted - len(self.newest)
        if missing > 0:
            more = np.full(missing, _NONE, dtype=np.int64)
            self.newest = np.concatenate([self.newest, more]) if len(self.newest) else more

    def _derive_vacancies(self) -> None:
        if not self.spec.is_interchangeable:
            self.gaps = ()
        if self.is_system:
            self.replicas = len(self.system_slots)
            self.ordinal_on = {slot: ordinal for ordinal, slot in enumerate(self.system_slots) if slot != _NONE}
            vacant = tuple(ordinal for ordinal, slot in enumerate(self.system_slots) if slot == _NONE)
        else:
            self.replicas, vacant = self.spec.replicas + len(self.gaps), self.gaps
        self.vacant = dict.fromkeys(vacant) or _NO_VACANCIES
        self.occupied = np.delete(np.arange(self.replicas), vacant) if vacant else None

    def trim(self) -> None:
        """Shorten `newest` after a scale-down. Otherwise every idle job could keep the array of its largest size."""
        if len(self.newest) > 2 * self.wanted + _UNTRIMMED and self.live <= self.wanted:
            (tried,) = (self.newest[self.wanted :] != _NONE).nonzero()
            self.newest = self.newest[: self.wanted + int(tried.max(initial=-1)) + 1].copy()

    def assign(self, revisions: Int64s) -> None:
        """Set the revisions of the allocations. The caller saves the job."""
        if not len(revisions) and not len(self.revisions):
            return  # so that the job goes on sharing `NO_ROLLOUT`
        starts = np.flatnonzero(np.diff(revisions, prepend=_NONE))
        runs = zip(revisions[starts].tolist(), np.diff(starts, append=len(revisions)).tolist(), strict=True)
        self.revisions, self.rollout = revisions, replace(self.rollout, revisions=tuple(runs))

    def assigned(self, ordinals: Int64s) -> Int64s:
        """Return the entries of `revisions`, and 0 for ordinals that have none."""
        revisions, is_known = np.zeros(len(ordinals), dtype=np.int64), ordinals < len(self.revisions)
        revisions[is_known] = self.revisions[ordinals[is_known]]
        return revisions

    def end_rollout(self) -> None:
        """Forget the rollout, apart from its surge allocations. The caller saves the job."""
        self.revisions, self.rollout = NO_REVISIONS, RolloutProgress(surge=self.rollout.surge)

    @property
    def stored(self) -> JobRecord:
        """The job's record in its table, which is the one to change."""
        return self.source or self

    @property
    def has_revisions(self) -> bool:
        """Whether allocations may have an earlier revision than the job."""
        return self.rollout.is_active or self.status.kept_from > 0

    @property
    def attempt_version(self) -> int:
        """The version of the attempts that are placed by this record."""
        return self.version if self.source is None else self.revision_start

    @property
    def wanted(self) -> int:
        """The end of the range of ordinals: the replicas and the vacant ones, followed by the surge allocations."""
        return self.replicas + self.rollout.surge

    @property
    def ordinals(self) -> Int64s:
        """The ordinals that the job `wants`, ascending: first the replicas, and then the surge allocations."""
        if self.occupied is None:
            return np.arange(self.wanted)
        return np.concatenate([self.occupied, np.arange(self.replicas, self.wanted)])

    @property
    def wanted_rows(self) -> Int64s:
        """The row of the newest attempt, or -1, for each of the `ordinals`."""
        return self.newest[: self.wanted] if self.occupied is None else self.newest[self.ordinals]

    @property
    def admitted(self) -> int:
        """How many of the `wanted` allocations, from ordinal 0 on, may get attempts now."""
        if self.progress.closed or self.progress.outcome or self.progress.recreating:
            return 0
        spec = self.stored.spec  # `progress` follows the current revision only
        is_limited = spec.ordered or spec.batch.parallelism
        return min(self.progress.admitted, self.wanted) if is_limited else self.wanted

    @property
    def counts_allocations(self) -> bool:
        """Whether a batch job has a rule that depends on which of its allocations have finished."""
        rules = self.spec.batch
        return bool(
            rules.parallelism or rules.work_queue or rules.success_policy or rules.max_failed_indexes is not None
        )

    @property
    def timer_ms(self) -> int:
        """The Unix time at which the job times out, or at which an ordered service may go on. 0 if there is none."""
        if not self.progress.since_ms or self.stopped or self.quarantine:
            return 0
        if self.spec.ordered:
            return self.progress.since_ms + self.spec.update.ready_ms
        timeout_s = self.spec.batch.job_timeout_seconds
        return self.progress.since_ms + 1000 * timeout_s if timeout_s else 0

    @property
    def desired(self) -> int:
        """The number of replicas, or for a system job the number of its nodes."""
        return self.replicas - len(self.vacant)

    @property
    def replica_rows(self) -> Int64s:
        """The row of the newest attempt, or -1, for each of the `desired` allocations."""
        return self.newest[: self.replicas] if self.occupied is None else self.newest[self.occupied]

    def wants(self, ordinal: int) -> bool:
        """Return whether an allocation is desired, rather than surplus or vacant."""
        return ordinal < self.wanted and ordinal not in self.vacant

    def is_replica(self, ordinal: int) -> bool:
        """Return whether an allocation is desired, and is not a surge allocation."""
        return ordinal < self.replicas and ordinal not in self.vacant

    def is_surplus(self, ordinal: int) -> bool:
        """Return whether an allocation is forgotten once its attempts end. A system job's vacant ones are not."""
        return ordinal >= self.wanted or (ordinal in self.vacant and not self.is_system)

    @property
    def needs_address(self) -> bool:
        """Whether its allocations take an address from their node's subnet."""
        return self.spec.workload.needs_address

    @property
    def is_plain(self) -> bool:
        """Whether a placement only takes amounts of resources and ports: no devices, volumes or choice of a driver."""
        spec, task = self.spec, self.spec.workload.task
        takes_more = spec.gpu_thousandths or self.exclusive_cpus or task.volumes
        return not takes_more and not spec.gang and AUTO not in (task.runtime_class_name, spec.pins.driver)

    @property
    def free_ports_needed(self) -> int:
        """How many dynamic host ports must be free on a node. All nodes of a gang may share one address."""
        return self.dynamic_ports * (self.replicas if self.spec.gang else 1)

    @property
    def is_pinned(self) -> bool:
        """Whether each allocation may be able to run on only one node: in a system job, or with a local volume."""
        return self.is_system or has_local_volumes(self.spec.workload.task)

    @property
    def may_surge(self) -> bool:
        """Whether an update may start an extra allocation beside the replicas, as ``maxSurge`` asks."""
        return not (self.is_pinned or self.spec.gang or self.spec.ordered or self.spec.kubernetes_kind == "StatefulSet")

    @property
    def is_scheduled(self) -> bool:
        """Whether the job has a schedule that starts runs."""
        return self.spec.cron != NO_CRON and not (self.spec.cron.suspend or self.stopped or self.quarantine)

    @property
    def awaits_first_run(self) -> bool:
        """Whether the job is periodic and has not been due since it was submitted."""
        return self.spec.cron != NO_CRON and self.runs.start_index < self.submitted_index

    @property
    def gang_failed(self) -> bool:
        """Whether the current run of a gang was stopped because a member failed permanently."""
        return self.gang_status.failed_index > self.runs.start_index

    @property
    def current_from(self) -> int:
        """The first version whose attempts count as current: that of the revision, or an earlier one with OnDelete."""
        return self.status.kept_from or self.revision_start

    def is_current(self, version: int, epoch: int) -> bool:
        """Return whether an attempt with this version and epoch belongs to a current revision and the current run."""
        return version >= self.current_from and epoch > self.runs.start_index

    @property
    def hardware(self) -> Need:
        """The GPUs, exclusive CPUs and bound memory that one allocation requests."""
        return Need(self.spec.gpu_thousandths, self.exclusive_cpus, self.bound_bytes)

    @property
    def feasibility_key(self) -> Hashable:
        """A key that is equal for jobs that fit on the same nodes, apart from pod affinity and spread."""
        spec = self.spec
        constraints = spec.pool, spec.node_selector, spec.tolerations, spec.rules.node_terms
        return tuple(self.usage.items()), self.ports, self.dynamic_ports, self.exclusive_cpus, constraints

    def allocation(self, ordinal: int) -> str:
        """Return the id of one allocation."""
        return allocation_id(self.namespace, self.name, ordinal)

    def newest_row(self, ordinal: int) -> int:
        """Return the row of the allocation's newest attempt, or -1."""
        return self.newest.item(ordinal) if 0 <= ordinal < len(self.newest) else _NONE

    def group_id(self, revision: int) -> str:
        """Return the name of an earlier revision's group in `JobTable.workloads`."""
        return f"{self.id}{EARLIER}{revision}"

    def group_of(self, ordinal: int) -> str:
        """Return the group in which an allocation's attempts and its placeholder count."""
        groups = self.stored.groups
        revision = groups.item(ordinal) if 0 <= ordinal < len(groups) else 0
        return self.group_id(revision) if revision else self.id

    @property
    def planned_group(self) -> str:
        """The group of the attempts that are placed by this record."""
        return self.incoming.group or self.id

    def count_on(self, slot: int, change: int) -> None:
        """Adjust the number of live attempts on a node."""
        self.live += change
        self.per_node.add(slot, change)


_REVISION_FIELDS: Final = (
    "spec", "revision_start", "source", "replaces", "need", "usage", "exclusive_cpus", "bound_bytes", "ports",
    "dynamic_ports", "fence", "resource_fields", "policy", "incoming",
)  # fmt: skip
_SHARED_FIELDS: Final = tuple(name for name in JobRecord.__struct_fields__ if name not in _REVISION_FIELDS)
"""The fields that a revision record takes from the stored record."""


class _Guard(Struct, gc=False):
    """See `JobTable.guard`. A class is cheaper than `contextmanager`, and the planner enters one for every job."""

    workloads: WorkloadIndex
    job: JobRecord
    activity: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            self.workloads.reset()  # shared with apply, which must give the same result on every replica
            if not isinstance(error, JobError | MemoryError):  # lack of memory is not the job's fault
                raise JobError(self.job.id, self.job.version, self.activity, error) from error


class JobTable:
    """All jobs, in order of creation. `on_saved` is told of each job that was saved, quarantined or loaded."""

    def __init__(self, usage: LimitUsage, on_saved: Callable[[JobRecord], None]) -> None:
        self._usage = usage
        self._on_saved = on_saved
        self.rows: Objects[JobRow] = Objects(JobRow, _share_values)
        """The replicated rows, by job number."""
        self.history = JobHistory(usage)
        self.by_id: dict[str, JobRecord] = {}
        self.by_number: dict[int, JobRecord] = {}
        self.next_number = 1
        self.workloads = WorkloadIndex()
        """All live attempts, as affinity and spread rules see them."""
        self.selections = Selections(self.workloads)
        self.revisions: Objects[tuple[Revision, ...]] = Objects(tuple[Revision, ...])
        """Earlier revisions by job number, oldest first."""
        self._revision_records: dict[int, dict[tuple[int, bool], JobRecord]] = {}
        """By job and revision. Holds and plans compare records by identity, so each is created only once."""
        self.quarantined: Objects[str] = Objects(str)
        """Reasons for quarantine, by job number."""
        self.gangs: dict[int, None] = {}
        """Numbers of the jobs that are gangs."""
        self.available: dict[int, None] = {}
        """Numbers of the jobs with `consistency: available`."""
        self.system: dict[int, None] = {}
        """Numbers of the system jobs that are not stopped."""
        self.updates = 0
        """Changes whenever an existing job may have got another specification. It is not replicated."""
        self.pending_system: dict[int, None] = {}
        """Numbers of the system jobs with pending allocations."""
        self.awaited_by: dict[str, dict[str, None]] = {}
        """The IDs of the jobs that wait for a dependency, by its ID."""
        self.rolling: dict[int, None] = {}
        """Numbers of the jobs with a rollout in progress, surge allocations or revisions that `OnDelete` keeps."""
        self.timers: dict[int, int] = {}
        """`JobRecord.timer_ms` by job number, for the jobs that have one."""
        self.touched: dict[int, None] = {}
        """Numbers of the jobs whose `Progress` the current command may have made outdated."""
        self.periodic: dict[int, int] = {}
        """Periodic jobs, most recently changed last: number -> `periodic_stamp` at that change."""
        self.periodic_stamp = 0
        self.budgeted: dict[int, int] = {}
        """Jobs with a disruption budget: number -> allocations that must stay available."""
        self.with_timed_tolerations: dict[int, None] = {}
        """Numbers of the jobs with `tolerationSeconds` in any retained revision."""
        self.networked: dict[str, None] = {}
        """IDs of the jobs that have had ports, network rules, labels or a subdomain."""
        self.networked_changed: dict[str, None] = {}
        """The IDs in `networked` of the jobs that changed since the last catalog update."""
        self.unblock_events = 0
        """Counts changes that may unblock a job without freeing capacity: budgets, quotas, priorities and stops."""
        self.pending: dict[str, None] = {}
        """Jobs with pending allocations or with replacements that wait for a place, longest waiting first."""
        self.queue = JobQueue()
        """Jobs with allocations that are ready to place."""
        self.gpu_demand = GpuDemand()
        self.pinned = PinCounts()
        """The versions of secrets and config maps that any retained revision pins."""
        self.released: list[int] = []
        """The object versions that left `pinned` in the current command. `ClusterState.apply` deletes their values."""
        self.needed = PinCounts()
        """The versions that `active_specs` pin."""
        self.finished: dict[int, int] = {}
        """Finished jobs: number -> finish time in Unix milliseconds, oldest first."""

    def __len__(self) -> int:
        return len(self.by_id)

    def __iter__(self) -> Iterator[JobRecord]:
        return iter(self.by_id.values())

    def get(self, job: str) -> JobRecord | None:
        """Return the job with this id, if any."""
        return self.by_id.get(job)

    def depends_on_workloads(self, record: JobRecord) -> bool:
        """Return whether pod affinity or spread rules, its own or another job's, may affect where a job goes."""
        return depends_on_workloads(record.spec.rules, record.incoming, self.workloads)

    def overlapping_runs(self, record: JobRecord) -> list[JobRecord]:
        """Return the jobs that execute overlapping runs of a periodic job, and are neither stopped nor finished."""
        found = (self.get(name) for name in run_names(record.id)) if record.spec.cron != NO_CRON else ()
        runs = (run for run in found if run is not None and run.spec.owner == record.name)
        return [run for run in runs if not run.stopped and run.number not in self.finished]

    def version_at(self, job: str, at_us: int) -> JobVersion | None:
        """Return what a job was at a commit timestamp. None if it did not exist, or the version is no longer kept."""
        record = self.by_id.get(job)
        if record is not None and (row := self.rows[record.number]).timestamp_us <= at_us:
            return row.as_version(job)
        return self.history.find(job, at_us)

    def create(self, spec: ResolvedJob) -> JobRecord:
        """Add a record with version 0. The caller sets the version and saves it."""
        record = JobRecord(self.next_number, spec)
        self.next_number += 1
        self.by_id[record.id] = self.by_number[record.number] = record
        return record

    def guard(self, record: JobRecord, activity: str) -> _Guard:
        """Return a context manager that turns an exception into a `JobError` for this job.

        The guarded code must not change replicated state. If guards are nested, the innermost names the job.
        """
        return _Guard(self.workloads, record, activity)

    def set_quarantine(self, record: JobRecord, reason: str) -> None:
        """Quarantine a job, or release it if `reason` is empty."""
        record.quarantine = reason
        if reason:
            self.quarantined[record.number] = reason
        else:
            self.quarantined.discard(record.number)
        self._update_indexes(record)

    def save(self, record: JobRecord) -> None:
        """Write a record to its replicated row. Call this after changing any field of `JobRow`."""
        assert record.source is None, "a revision record is read-only"
        before = self.rows.get(record.number)
        if before is not None and (before.version != record.version or not record.has_revisions):
            self._revision_records.pop(record.number, None)
        for name in () if before is None else before.status.awaited:
            del self.awaited_by[name][record.id]
            if not self.awaited_by[name]:
                del self.awaited_by[name]
        timestamp_us = self.history.now_us
        if before is not None and (before.version, before.stopped) == (record.version, record.stopped):
            timestamp_us = before.timestamp_us
        elif before is not None:
            self.history.add(before.as_version(record.id))
        self.rows[record.number] = JobRow(
            record.spec,
            record.version,
            record.revision_start,
            record.submitted_index,
            record.stopped,
            tuple(record.requests.items()),
            record.status,
            timestamp_us,
            record.rollout,
            record.runs,
            record.gang_status,
            record.system_slots,
            record.progress,
            record.gaps,
        )
        self._update_indexes(record)
        if record.spec.workload.kind == "batch" or (record.spec.recreates and record.live):
            self.touched[record.number] = None
        else:
            self.touch(record)

    def touch(self, record: JobRecord) -> None:
        """Note that an attempt or a timer of the job has changed, in case its `Progress` depends on that."""
        if record.spec.ordered or record.progress.since_ms or record.progress.recreating or record.counts_allocations:
            self.touched[record.number] = None

    def remember(self, record: JobRecord, request_id: str, request: AcceptedRequest) -> None:
        """Record an accepted request, and forget the oldest. The caller saves the job."""
        # Refusing the request instead would block stops.
        kept = REQUESTS_KEPT_MIN if self._usage.is_above(record.namespace, "request-ids") else REQUESTS_KEPT
        record.requests[request_id] = request
        while len(record.requests) > kept:
            del record.requests[next(iter(record.requests))]

    def recharge(self, record: JobRecord) -> None:
        """Bring the job's part of its namespace's usage up to date."""
        is_active = not record.stopped and not record.quarantine
        revisions = self.revisions.get(record.number) or ()
        charge = job_charge(record.spec, record.spec_bytes, revisions, is_active=is_active)
        charge.update(record.feature_charge)
        charge["request-ids"] = len(record.requests)
        charge["replicas"] += len(record.gaps)  # a gap takes as much memory as a pending allocation
        self._set_charge(record, charge)

    def _set_charge(self, record: JobRecord, charge: Amounts) -> None:
        if charge != record.charge:
            self._usage.add(record.namespace, charge)
            self._usage.add(record.namespace, record.charge, -1)
            record.charge = charge

    def _update_indexes(self, record: JobRecord) -> None:
        self.updates += record.version > 1
        self._on_saved(record)
        self.recharge(record)
        outgoing = self.outgoing_specs(record)
        earlier_labels = tuple(labels_of(spec) for spec in outgoing if spec.rules.labels != record.spec.rules.labels)
        if self.workloads.put(record.id, record.group) or earlier_labels != self.selections.earlier_labels(record.id):
            self.selections.put_job(record.id, record.namespace, record.group.labels, earlier_labels)
        is_networked = record.id in self.networked or _shapes_catalog(record.spec) or record.spec.is_available
        if is_networked or any(map(_shapes_catalog, outgoing)):
            self.networked[record.id] = self.networked_changed[record.id] = None
        self.gpu_demand.put(record.number, record.spec)
        set_member(self.gangs, record.number, record.spec.gang)
        set_member(self.available, record.number, record.spec.is_available)
        set_member(self.system, record.number, record.is_system and not record.stopped)
        for name in record.status.awaited:
            self.awaited_by.setdefault(name, {})[record.id] = None
        is_rolling = (record.has_revisions or record.rollout.surge > 0) and not record.stopped
        set_member(self.rolling, record.number, is_rolling)
        if record.timer_ms:
            self.timers[record.number] = record.timer_ms
        else:
            self.timers.pop(record.number, None)
        self.periodic.pop(record.number, None)
        if record.is_scheduled:
            self.periodic_stamp += 1
            self.periodic[record.number] = self.periodic_stamp
        if record.number in self.budgeted or record.spec.available_min:
            self.unblock_events += 1
            self.budgeted.pop(record.number, None)
            if record.spec.available_min:
                self.budgeted[record.number] = record.spec.available_min
        specs = (record.spec, *(revision.spec for revision in self.revisions.get(record.number) or ()))
        set_member(self.with_timed_tolerations, record.number, any(spec.shortest_toleration_s for spec in specs))
        self.released += self.pinned.put(record.number, specs)
        self.needed.put(record.number, self.active_specs(record))

    def outgoing_revisions(self, record: JobRecord) -> list[int]:
        """Return the earlier revisions that allocations have, oldest first. `OnDelete` only records the oldest."""
        if record.status.kept_from and not record.stopped:
            history = self.revisions.get(record.number) or ()
            return [revision.version for revision in history if revision.last_version >= record.status.kept_from]
        if not record.rollout.revisions:
            return []
        revisions = sorted(dict.fromkeys(revision for revision, _ in record.rollout.revisions))
        return [revision for revision in revisions if 0 < revision < record.revision_start]

    def outgoing_specs(self, record: JobRecord) -> list[ResolvedJob]:
        """Return the specifications of the `outgoing_revisions`."""
        return [self.spec_of(record, revision) for revision in self.outgoing_revisions(record)]

    def active_specs(self, record: JobRecord) -> list[ResolvedJob]:
        """Return the specifications that the job may still start attempts with, without being changed by a user.

        During a rollout, these are the revisions back to the last stable one: they may still run, and an automatic
        rollback may return to them. With `OnDelete`, they are the `outgoing_specs`.
        """
        specs = [] if record.stopped else [record.spec]
        if record.status.kept_from:
            specs += reversed(self.outgoing_specs(record))
        for revision in reversed(self.revisions.get(record.number) or ()) if record.rollout.is_active else ():
            specs.append(revision.spec)
            if revision.stable:
                break
        return specs

    def set_pins(self, record: JobRecord, version: int, pins: Pins) -> None:
        """Replace the pins of the revision that a version belongs to. This creates no version."""
        # A change of schedule archives a revision whose attempts stay current.
        first, last = (record.revision_start, record.version) if version >= record.revision_start else (version,) * 2
        if revisions := self.revisions.get(record.number):
            self.revisions[record.number] = tuple(
                _with_pins(revision, pins) if revision.version <= last and first <= revision.last_version else revision
                for revision in revisions
            )
        if version >= record.revision_start:
            record.spec = replace(record.spec, pins=pins)
            record.spec_bytes = encoded_bytes(record.spec)  # nothing else in the record is derived from the pins
        self.save(record)

    def update_queue(self, record: JobRecord) -> None:
        """Update `pending` and `queue` after the record's pending allocations changed."""
        replaces = bool(record.rollout.queued) and not record.quarantine
        if replaces or len(record.pending):
            self.pending.setdefault(record.id)
        else:
            self.pending.pop(record.id, None)
        if record.is_system or self.pending_system:
            set_member(self.pending_system, record.number, record.is_system and len(record.pending) > 0)
        self.queue.update(record.id, record.spec.priority, record.pending, replaces=replaces)

    def requeue(self, jobs: Iterable[str]) -> None:
        """Put blocked jobs back in the queue, if they still have pending allocations."""
        for job in jobs:
            if (record := self.by_id.get(job)) is not None:
                self.update_queue(record)

    def promote(self, now_ms: int) -> None:
        """Make the allocations whose backoff has ended ready."""

        def make_ready(job: str) -> None:
            record = self.by_id[job]
            record.pending.promote(now_ms)
            self.update_queue(record)

        self.queue.promote(now_ms, make_ready)

    def remove(self, record: JobRecord) -> None:
        """Remove a job that has no live attempts."""
        assert record.live == 0, "a job with live attempts is never forgotten"
        del self.by_id[record.id]
        del self.by_number[record.number]
        self.history.add(self.rows[record.number].as_version(record.id))
        self.rows.discard(record.number)
        self._set_charge(record, NO_CHARGE)
        self.finished.pop(record.number, None)
        record.pending.clear()
        record.end_rollout()  # a replacement may be queued
        self.update_queue(record)
        self.workloads.split(record.id, {})
        self.workloads.drop(record.id)
        self.selections.remove_job(record.id)
        if record.id in self.networked:
            del self.networked[record.id]
            self.networked_changed[record.id] = None
        self.gangs.pop(record.number, None)
        self.available.pop(record.number, None)
        self.gpu_demand.drop(record.number)
        self.released += self.pinned.put(record.number, ())
        self.needed.put(record.number, ())
        self.rolling.pop(record.number, None)
        self.timers.pop(record.number, None)
        self.periodic.pop(record.number, None)
        self.budgeted.pop(record.number, None)
        self.with_timed_tolerations.pop(record.number, None)
        self.revisions.discard(record.number)
        self._revision_records.pop(record.number, None)

    def revision_start_of(self, record: JobRecord, version: int) -> int:
        """Return the first version of the revision that `spec_of` takes for a version."""
        if version >= record.revision_start:
            return record.revision_start
        revisions = self.revisions.get(record.number) or ()
        retained = (revision.version for revision in revisions if version <= revision.last_version)
        return next(retained, record.revision_start)

    def revision_record(self, record: JobRecord, revision: int, *, replaces: bool = False) -> JobRecord:
        """Return an up-to-date, read-only copy of a stored record, with the specification of one of its revisions."""
        copies, spec = self._revision_records.setdefault(record.number, {}), self.spec_of(record, revision)
        spec = spec.with_settings_of(record.spec)
        key = revision, replaces
        if key not in copies:
            copy = JobRecord(record.number, spec, revision_start=revision, source=record, replaces=replaces)
            copies[key] = copy
            if not spec.is_grouped_with(record.spec):
                copy.incoming = replace(copy.incoming, group=record.group_id(revision))
        copy = copies[key]
        copy.spec = spec  # its pins and settings may have changed, but none of the fields depends on those
        for name in _SHARED_FIELDS:
            setattr(copy, name, getattr(record, name))
        return copy

    def spec_of(self, record: JobRecord, version: int) -> ResolvedJob:
        """Return the job's specification at a version, or at the next one that is retained.

        A stopping attempt can outlive its revision: that may have dropped out of the history, or was never archived
        because the job was stopped and resubmitted unchanged.
        """
        record = record.stored
        if version >= record.revision_start:
            return record.spec
        revisions = self.revisions.get(record.number) or ()
        return next((revision.spec for revision in revisions if version <= revision.last_version), record.spec)

    def load_record(self, number: int, row: JobRow) -> JobRecord:
        """Rebuild a record from a loaded row. Its attempts are counted later."""
        record = JobRecord(number, row.spec)
        record.version, record.revision_start = row.version, row.revision_start
        record.submitted_index, record.stopped = row.submitted_index, row.stopped
        record.quarantine = self.quarantined.get(number, "")
        record.requests, record.status = dict(row.requests), row.status
        record.rollout, record.runs, record.progress = row.rollout, row.runs, row.progress
        record.gang_status, record.system_slots = row.gang_status, row.system_slots
        if row.rollout.revisions:
            revisions, counts = zip(*row.rollout.revisions, strict=True)
            record.revisions = np.repeat(np.array(revisions, dtype=np.int64), counts)
        record.gaps = row.gaps
        if record.is_system or record.gaps:
            record.put(row.spec)
        self.by_id[record.id] = self.by_number[number] = record
        self._update_indexes(record)
        return record

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        counters: Value[tuple[int, tuple[tuple[int, int], ...]]] = Value(
            tuple[int, tuple[tuple[int, int], ...]],
            lambda: (self.next_number, tuple(self.finished.items())),
            self._put_counters,
        )
        return {
            "jobs/rows": self.rows,
            "jobs/revisions": self.revisions,
            "jobs/counters": counters,
            "jobs/quarantined": self.quarantined,
            **self.history.sections(),
        }

    def _put_counters(self, value: tuple[int, tuple[tuple[int, int], ...]]) -> None:
        self.next_number, finished = value
        self.finished = dict(finished)


def labels_of(spec: ResolvedJob) -> dict[str, str]:
    """Return the labels of a revision's allocations."""
    return {**dict(spec.rules.labels), JOB_LABEL: spec.owner}


def _with_pins(revision: Revision, pins: Pins) -> Revision:
    spec = replace(revision.spec, pins=pins)
    return replace(revision, spec=spec, size_bytes=encoded_bytes(spec))


def job_charge(spec: ResolvedJob, spec_bytes: int, revisions: Iterable[Revision], *, is_active: bool) -> dict[str, int]:
    """Return what a job with these earlier revisions counts against the limits, without request IDs and features."""
    size_bytes = spec_bytes + sum(revision.size_bytes for revision in revisions)
    charge = {"jobs": 1, "job-bytes": size_bytes, "replicas": spec.replicas}
    if ports := len(spec.workload.ports):
        charge |= {"service-ports": ports, "replica-ports": ports * spec.replicas}
    if spec.workload.kind == "system":
        charge["system-jobs"] = 1
    if terms := len(spec.rules.pod_terms()) + len(spec.rules.spread):
        charge["affinity-terms"] = terms
    if spec.depends_on:
        charge["dependencies"] = len(spec.depends_on)
    if is_active and spec.autoscaling is not None:
        charge["autoscaled-jobs"] = 1
    return charge


def resource_fields_of(need: Capacity, ports: tuple[int, ...]) -> dict[str, Any]:
    """Return the trace fields for an allocation's resources, without GPUs."""
    return {"requests": capacity_fields(need), "ports": [format_port(port) for port in ports]}


def set_member(index: dict[int, None], key: int, is_member: bool) -> None:
    """Add `key` to an ordered set, or remove it."""
    if is_member:
        index[key] = None
    else:
        index.pop(key, None)


def is_ordinal(text: str) -> bool:
    """Return whether `text` is a canonical ordinal, as at the end of an allocation id."""
    return text.isdigit() and text.isascii() and len(text) <= 9 and (text[0] != "0" or text == "0")


def _shapes_catalog(spec: ResolvedJob) -> bool:
    """Return whether the catalog has more to say about a job than its endpoints."""
    has_rules = spec.ingress is not None or spec.egress is not None
    return has_rules or bool(spec.workload.ports or spec.workload.has_own_names or spec.rules.labels)

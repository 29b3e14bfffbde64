"""The jobs: what was asked for, by which request, and the newest attempt of each allocation.

Owns: job records, their remembered requests, and which jobs are finished.
Must not know: nodes, or how commands are decided.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from typing import Any, Final

import numpy as np
from msgspec import Struct, field

from scheduler.dimensions import need_of, shown
from scheduler.engine.between import crosses
from scheduler.engine.groups import Counts, Crowd, Group
from scheduler.engine.neighbours import Newcomer
from scheduler.engine.ports import key
from scheduler.engine.ports import shown as port_shown
from scheduler.engine.resources import Amounts
from scheduler.engine.shares import taken_by
from scheduler.errors import JobError
from scheduler.model import ONCE, Capacity, ResolvedJob, RestartPolicy, allocation_id, job_id
from scheduler.state.columns import Int64s
from scheduler.state.lines import Lines
from scheduler.state.paged import Objects, Section, Value
from scheduler.state.usual import Usual
from scheduler.state.waiting import Waiting

REQUESTS_KEPT: Final = 64
JOBS_MAX: Final = 100_000
ALLOCATIONS_MAX: Final = 1_000_000
JOB_LABEL: Final = "skerry/job"
"""A label that all workloads of a job have: its name."""
_NONE: Final = -1


class Request(Struct, frozen=True, gc=False, array_like=True):
    """A request id that was granted: digest of its body, and what it was answered."""

    digest: bytes
    index: int
    version: int
    outcome: str


class Revision(Struct, frozen=True, gc=False, array_like=True):
    """What a job was before: its versions from `version` to `last_version` differ in replicas and priority alone."""

    version: int
    last_version: int
    spec: ResolvedJob
    time_ms: int
    origin: int
    stable: bool = False


class Standing(Struct, frozen=True, gc=False, array_like=True):
    """The present revision of a job, and its rollout."""

    time_ms: int = 0
    """When it was submitted, Unix milliseconds."""
    origin: int = 0
    """The version that a rollback by the cluster itself took it from; 0 = somebody submitted it."""
    rolls: bool = False
    """Its rollout is under way."""
    promoted: bool = False
    """It may go on past its canaries."""
    run_index: int = 0
    """Log index at which the last run by its timetable began; 0 = none did."""
    run_ms: int = 0
    """When that, or one that was left out since, was due."""
    cursor_ms: int = 0
    """The schedule has been handled up to this time."""
    recent_runs_ms: tuple[int, ...] = ()
    """The last few values of `run_ms`. These times do not run again if the clock is set back."""
    stable: bool = False
    """All allocations of this revision were ready at once, so it is a target for automatic rollbacks."""
    gang_incomplete_ms: int = 0
    """When the gang was first seen holding capacity with members that could not be placed; 0 = it is not."""
    gang_failed_index: int = 0
    """Log index at which the gang was stopped because a member failed permanently; 0 = never."""


class JobRow(Struct, frozen=True, gc=False, array_like=True):
    """What is replicated of a job besides its attempts."""

    spec: ResolvedJob
    version: int
    shape_version: int
    submitted_index: int
    stopped: bool
    requests: tuple[tuple[str, Request], ...]
    """By request id, oldest first."""
    standing: Standing = Standing()


_NOTHING: Final = Capacity(0, 0, 0)


class JobRecord(Struct, eq=False, gc=False):
    """One job: what its `JobRow` says, and what is derived from it and from its attempts.

    There may be a hundred thousand: the garbage collector passes them by.
    """

    number: int
    spec: ResolvedJob
    version: int = 0
    shape_version: int = 0
    """Version since which attempts are of the present shape (anything but the number of replicas)."""
    submitted_index: int = 0
    submitted_ms: int = 0
    """When that was, Unix milliseconds.  For metrics alone: no snapshot has it, so it is 0 after one was read."""
    standing: Standing = Standing()
    stopped: bool = False
    quarantine: str = ""
    """Why scheduling of the job is suspended; empty if it is not."""
    requests: dict[str, Request] = {}
    newest: Int64s = field(default_factory=lambda: np.zeros(0, dtype=np.int64))
    """Row of the newest attempt by ordinal, -1 = none; may be longer than `replicas`."""
    live: int = 0
    per_node: Counts = field(default_factory=Counts)
    """Live attempts by node slot."""
    waiting: Waiting = field(default_factory=Waiting)

    id: str = ""
    namespace: str = ""
    name: str = ""
    replicas: int = 0
    need: Capacity = _NOTHING
    takes: Amounts = {}
    """What one allocation counts for in the namespace."""
    ports: tuple[int, ...] = ()
    """`engine.ports.key` of each."""
    fence: int = 0
    """What `AttemptTable.fence` says of an attempt of it."""
    takes_shown: dict[str, Any] = {}
    policy: RestartPolicy = RestartPolicy.ALWAYS
    newcomer: Newcomer = Newcomer("", {})
    group: Group = Group("", {}, {})
    """Its live attempts, as rules between workloads see them; the counts are `per_node` itself."""

    def __post_init__(self) -> None:
        workload = self.spec.workload
        self.id = job_id(workload.namespace, workload.job)
        self.namespace, self.name = workload.namespace, workload.job
        self._derive()

    def _derive(self) -> None:
        spec = self.spec
        self.replicas = spec.replicas
        self.need = need_of(spec)
        self.takes = taken_by(self.need, spec.gpu_thousandths)
        self.ports = tuple(key(*port) for port in spec.workload.host_ports())
        self.fence = 1 + spec.workload.grace_s if spec.workload.on_disconnect == "stop" else 0
        self.takes_shown = taken_shown(self.need, self.ports)
        self.policy = spec.restart_policy
        labels = {**dict(spec.rules.labels), JOB_LABEL: self.name}
        self.newcomer = Newcomer(self.namespace, labels, spec.rules.neighbours)
        self.group = Group(self.namespace, labels, self.per_node, spec.rules.neighbours)

    def put(self, spec: ResolvedJob) -> None:
        """Take a new specification."""
        if spec is not self.spec:  # as it is for a new job
            self.spec = spec
            self._derive()
        missing = spec.replicas - len(self.newest)
        if missing > 0:
            more = np.full(missing, _NONE, dtype=np.int64)
            self.newest = np.concatenate([self.newest, more]) if len(self.newest) else more

    @property
    def awaits_its_time(self) -> bool:
        """Whether it runs by the clock and has not been due since it was submitted."""
        return self.spec.timetable != ONCE and self.standing.run_index < self.submitted_index

    @property
    def gang_failed(self) -> bool:
        """Whether the current run of a gang was stopped because a member failed permanently."""
        return self.standing.gang_failed_index > self.standing.run_index

    def is_present(self, version: int, epoch: int) -> bool:
        """Whether an attempt of that version and epoch is of the present revision and run."""
        return version >= self.shape_version and epoch > self.standing.run_index

    @property
    def wants(self) -> Hashable:
        """What it asks of a node by itself: jobs that want the same fit on the same ones."""
        spec = self.spec
        marks = spec.pool, spec.node_selector, spec.tolerations, spec.rules.node_terms
        return tuple(self.takes.items()), self.ports, marks

    def allocation(self, ordinal: int) -> str:
        """The id of one allocation."""
        return allocation_id(self.namespace, self.name, ordinal)

    def newest_row(self, ordinal: int) -> int:
        """Row of the newest attempt, or -1."""
        return self.newest.item(ordinal) if 0 <= ordinal < len(self.newest) else _NONE

    def remember(self, request_id: str, request: Request) -> None:
        """Keep a granted request id; the oldest beyond `REQUESTS_KEPT` are forgotten."""
        self.requests[request_id] = request
        while len(self.requests) > REQUESTS_KEPT:
            del self.requests[next(iter(self.requests))]

    def count_on(self, slot: int, change: int) -> None:
        """One live attempt more or less on a node."""
        self.live += change
        self.per_node.add(slot, change)


class _Guard(Struct, gc=False):
    """See `JobTable.guard`. A class is cheaper than `contextmanager`, and the planner enters one for every job."""

    crowd: Crowd
    job: JobRecord
    activity: str

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            self.crowd.reset()  # shared with apply, which must give the same result on every replica
            if not isinstance(error, JobError | MemoryError):  # lack of memory is not the job's fault
                raise JobError(self.job.id, self.job.version, self.activity, error) from error


class JobTable:
    """All jobs by id, in order of their creation."""

    def __init__(self) -> None:
        self.rows: Objects[JobRow] = Objects(JobRow)
        """By job number; what the records were saved as."""
        self.by_id: dict[str, JobRecord] = {}
        self.by_number: dict[int, JobRecord] = {}
        self.next_number = 1
        self.replicas_total = 0
        self.crowd = Crowd()
        """All live attempts, as rules between workloads see them."""
        self.ruled: dict[int, None] = {}
        """Numbers of jobs with rules about other workloads."""
        self.revisions: Objects[tuple[Revision, ...]] = Objects(tuple[Revision, ...])
        """By job number: what jobs were before, oldest first."""
        self.quarantined: Objects[str] = Objects(str)
        """Reasons for quarantine, by job number."""
        self.gangs: dict[int, None] = {}
        """Numbers of the jobs that are gangs."""
        self.rolling: dict[int, None] = {}
        """Numbers of jobs whose rollout is under way."""
        self.timed: dict[int, int] = {}
        """Jobs that run by the clock, the last changed last: number → `timed_stamp` then."""
        self.timed_stamp = 0
        self.guarded: dict[int, int] = {}
        """Jobs with a disruption budget: number → how many have to stay available."""
        self.lingering: dict[int, None] = {}
        """Numbers of jobs that tolerate a taint for a time, or did in a revision that is kept: it may still run."""
        self.eased = 0
        """How often such a budget, or a quota, may have come to allow more, or what runs to matter less or to end."""
        self.waiting: dict[str, None] = {}
        """Jobs of which something waits, longest first."""
        self.lines = Lines()
        """Those that can be served, by priority."""
        self.usual = Usual()
        self.finished: dict[int, int] = {}
        """Jobs of which nothing lives or waits: number → since when (Unix milliseconds), longest finished first."""

    def __len__(self) -> int:
        return len(self.by_id)

    def __iter__(self) -> Iterator[JobRecord]:
        return iter(self.by_id.values())

    def get(self, job: str) -> JobRecord | None:
        """The job with this id."""
        return self.by_id.get(job)

    def create(self, spec: ResolvedJob) -> JobRecord:
        """A new record, version 0 until the specification is put."""
        record = JobRecord(self.next_number, spec)
        self.next_number += 1
        self.by_id[record.id] = self.by_number[record.number] = record
        return record

    def guard(self, record: JobRecord, activity: str) -> _Guard:
        """Return a context manager that turns an exception into a `JobError` for this job.

        The guarded code must not change replicated state. If guards are nested, the innermost names the job.
        """
        return _Guard(self.crowd, record, activity)

    def set_quarantine(self, record: JobRecord, reason: str) -> None:
        """Quarantine a job, or release it if `reason` is empty."""
        record.quarantine = reason
        if reason:
            self.quarantined[record.number] = reason
        else:
            self.quarantined.discard(record.number)
        self._note(record)

    def save(self, record: JobRecord) -> None:
        """Write down what was changed of a record; to be called whenever one of `JobRow`'s fields was."""
        self.rows[record.number] = JobRow(
            record.spec,
            record.version,
            record.shape_version,
            record.submitted_index,
            record.stopped,
            tuple(record.requests.items()),
            record.standing,
        )
        self._note(record)

    def _note(self, record: JobRecord) -> None:
        """Keep the sets of jobs that need another look true."""
        self.crowd.put(record.id, record.group)
        self.usual.put(record.number, record.spec)
        if record.spec.gang:
            self.gangs[record.number] = None
        else:
            self.gangs.pop(record.number, None)
        if record.standing.rolls:
            self.rolling[record.number] = None
        else:
            self.rolling.pop(record.number, None)
        self.timed.pop(record.number, None)
        if record.spec.timetable != ONCE and not record.stopped and not record.quarantine:
            self.timed_stamp += 1
            self.timed[record.number] = self.timed_stamp
        if record.number in self.guarded or record.spec.available_min:
            self.eased += 1
            self.guarded.pop(record.number, None)
            if record.spec.available_min:
                self.guarded[record.number] = record.spec.available_min
        specs = (record.spec, *(revision.spec for revision in self.revisions.get(record.number) or ()))
        if any(spec.stays_s for spec in specs):
            self.lingering[record.number] = None
        else:
            self.lingering.pop(record.number, None)
        if crosses(record.spec.rules):
            self.ruled[record.number] = None
        else:
            self.ruled.pop(record.number, None)

    def note_waiting(self, record: JobRecord) -> None:
        """Keep `waiting` true after a change of the record's queues."""
        if len(record.waiting):
            self.waiting.setdefault(record.id)
        else:
            self.waiting.pop(record.id, None)
        self.lines.note(record.id, record.spec.priority, record.waiting)

    def line_up(self, jobs: Iterable[str]) -> None:
        """Let jobs that left their line stand in it again, if something of them still waits."""
        for job in jobs:
            if (record := self.by_id.get(job)) is not None:
                self.note_waiting(record)

    def promote(self, now_ms: int) -> None:
        """Make ready whatever has backed off long enough."""

        def again(job: str) -> None:
            record = self.by_id[job]
            record.waiting.promote(now_ms)
            self.note_waiting(record)

        self.lines.promote(now_ms, again)

    def remove(self, record: JobRecord) -> None:
        """Forget a job of which nothing lives."""
        assert record.live == 0, "a job with live attempts is never forgotten"
        del self.by_id[record.id]
        del self.by_number[record.number]
        self.rows.discard(record.number)
        self.replicas_total -= record.replicas
        self.finished.pop(record.number, None)
        record.waiting.clear()
        self.note_waiting(record)
        self.ruled.pop(record.number, None)
        self.crowd.drop(record.id)
        self.gangs.pop(record.number, None)
        self.usual.drop(record.number)
        self.rolling.pop(record.number, None)
        self.timed.pop(record.number, None)
        self.guarded.pop(record.number, None)
        self.lingering.pop(record.number, None)
        self.revisions.discard(record.number)

    def spec_of(self, record: JobRecord, version: int) -> ResolvedJob:
        """What the job was at a version that is kept; an attempt of it is live, or it is among the newest."""
        if version >= record.shape_version:
            return record.spec
        return next(r.spec for r in self.revisions[record.number] if r.version <= version <= r.last_version)

    def read_back(self, number: int, row: JobRow) -> JobRecord:
        """The record of a row that was loaded; its attempts are still to be counted."""
        record = JobRecord(number, row.spec)
        record.version, record.shape_version = row.version, row.shape_version
        record.submitted_index, record.stopped = row.submitted_index, row.stopped
        record.quarantine = self.quarantined.get(number, "")
        record.requests, record.standing = dict(row.requests), row.standing
        self.by_id[record.id] = self.by_number[number] = record
        self.replicas_total += record.replicas
        self._note(record)
        return record

    def sections(self) -> dict[str, Section]:
        """What of this is replicated."""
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
        }

    def _put_counters(self, value: tuple[int, tuple[tuple[int, int], ...]]) -> None:
        self.next_number, finished = value
        self.finished = dict(finished)


def taken_shown(need: Capacity, ports: tuple[int, ...]) -> dict[str, Any]:
    """What one allocation has of its node but for GPUs, as the trace tells it."""
    return {"requests": shown(need), "ports": [port_shown(port) for port in ports]}


def is_index(text: str) -> bool:
    """Whether this is how an allocation id ends: a number as it is written."""
    return text.isdigit() and text.isascii() and len(text) <= 9 and (text[0] != "0" or text == "0")

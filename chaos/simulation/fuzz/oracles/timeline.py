"""The events of a run in true time, and a model of the jobs and attempts that follows them.

A trace has each machine's own clock, and every replica repeats each committed change. To tell whether a replacement
was running when its predecessor was stopped, an oracle needs the one true order, which only the simulator knows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

from chaos.simulation.fuzz.workloads.generator import Call
from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.capacity import Allocatable
from chaos.trace.events import Event
from chaos.trace.migrations import stopped_epochs

CPU: Final = "cpu_millicores"
_COMMITTED: Final = frozenset(
    {"job", "roll", "place", "status", "preempt", "reserve", "migrate", "node", "pool", "namespace", "keep"}
)
_LOCAL: Final = frozenset({"run", "role", "fault", "heal"})
_CHANGED_IN_PLACE: Final = frozenset({"replicas", "priority"})

File = Mapping[str, Any]


class Timeline:
    """Collect events as they are emitted. A committed change is kept only from the first replica that applies it."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.events: list[Event] = []
        self._now_ns = now_ns
        self._newest = 0, "", 0
        """The highest applied index, with the replica that applied it first and the time."""

    @property
    def now_s(self) -> float:
        """The true time."""
        return self._now_ns() / 1e9

    def observe(self, node: str, kind: str, fields: dict[str, Any]) -> None:
        """Take one event from a `Recording`."""
        if kind in _COMMITTED:
            applied = fields["index"], node, self._now_ns()
            if applied[0] <= self._newest[0] and applied != self._newest:
                return
            self._newest = applied
        elif kind not in _LOCAL:
            return
        self.events.append(Event(0, node, "", len(self.events), self.now_s, kind, fields))


class Cause(Enum):
    """A committed reason to stop an attempt."""

    UNWANTED = auto()
    """The job was stopped or scaled down, or its run is over. A surge allocation is always temporary."""
    UPDATED = auto()
    MOVED = auto()
    """A drain, a taint or a migration takes it off its node."""
    PREEMPTED = auto()
    GANG_INCOMPLETE = auto()


@dataclass(eq=False)
class Job:
    """A job. `submission` is its newest `job` event, and `file` is empty if the plan does not tell."""

    submission: Event
    file: File = field(default_factory=dict)
    is_stopped: bool = False
    was_available: bool = False
    revised_s: float = 0.0
    attempts: list[Attempt] = field(default_factory=list)
    files: dict[int, File] = field(default_factory=dict)
    """By version."""

    @property
    def priority(self) -> int:
        """The current priority, which also applies to running attempts."""
        return self.submission.number("priority") if self.submission.has("priority") else 0

    @property
    def namespace(self) -> str:
        """The job's namespace."""
        return self.submission.text("job").partition("/")[0]

    @property
    def is_system(self) -> bool:
        """Whether the job runs once on each node."""
        return self.submission.has("system")

    @property
    def is_gang(self) -> bool:
        """Whether its allocations are placed together."""
        return self.submission.has("together")

    @property
    def live(self) -> list[Attempt]:
        """The attempts that hold capacity."""
        return [attempt for attempt in self.attempts if attempt.release is None]

    def wants(self, allocation: str) -> bool:
        """Return whether an allocation is one of the job's replicas."""
        ordinal = int(allocation.rpartition(".")[2])
        return not self.is_stopped and (self.is_system or ReplicaOrdinals.of(self.submission).includes(ordinal))


@dataclass(eq=False)
class Attempt:
    """One placement. `file` is that of its revision. `has_begun` and `is_running` come from the kernel."""

    job: Job
    file: File
    allocation: str
    epoch: int
    node: str
    millicores: int
    bind: Event
    causes: set[Cause] = field(default_factory=set)
    release: Event | None = None
    was_lost: bool = False
    is_charged: bool = True
    """False once its quota has passed to a replacement."""
    is_fenced: bool = False
    """Whether the workload needs its node's lease."""
    has_begun: bool = False
    is_running: bool = False

    def __str__(self) -> str:
        return f"{self.allocation} (epoch {self.epoch}) on {self.node}"


def changed_fields(before: File, after: File) -> set[str]:
    """Return the top-level fields in which two job files differ."""
    return {name for name in (*before, *after) if before.get(name) != after.get(name)}


class ClusterModel:
    """Follow a timeline, and work out which attempts there is a cause to stop.

    The scheduler's decisions are no causes by themselves. That a rollout replaces an attempt, or that an allocation is
    placed again, explains nothing.
    """

    def __init__(self, load: Iterable[Call]) -> None:
        self._calls = {call.request: call for call in load}
        self.jobs: dict[str, Job] = {}
        self.attempts: dict[tuple[str, int], Attempt] = {}
        self.live: list[Attempt] = []
        self.allocatable = Allocatable()
        self.quotas: dict[str, int | None] = {}
        """The limit on each namespace's allocations."""

    def attempt_of(self, event: Event) -> Attempt | None:
        """Return the attempt of a `place` or `run` event, or None if it was never committed."""
        return self.attempts.get((event.text("allocation"), event.number("epoch")))

    def apply(self, event: Event) -> None:
        """Follow one event."""
        match event.k:
            case "job":
                self._job_changed(event)
            case "roll" if event.text("job") in self.jobs:
                self._rolled(self.jobs[event.text("job")], event)
            case "place" if event.text("job") in self.jobs:
                self._placed(self.jobs[event.text("job")], event)
            case "preempt" if event.text("job") in self.jobs:
                self._preempted(self.jobs[event.text("job")], event)
            case "migrate":
                keys = [(event.text("allocation"), epoch) for epoch in stopped_epochs(event)]
                _mark([self.attempts[key] for key in keys if key in self.attempts], Cause.MOVED)
            case "node":
                self._node_changed(event)
            case "pool":
                self.allocatable.update(event)
            case "namespace":
                self.quotas[event.text("namespace")] = event.mapping("quota").get("allocations")
            case "run":
                self._ran(event)

    def _job_changed(self, event: Event) -> None:
        if event.text("do") == "collect":
            self.jobs.pop(event.text("job"), None)
            return
        job = self.jobs.setdefault(event.text("job"), Job(event))
        job.submission, job.is_stopped = event, event.text("do") == "stop"
        job.was_available |= event.has("available")
        _mark([attempt for attempt in job.attempts if not job.wants(attempt.allocation)], Cause.UNWANTED)
        if event.text("outcome") in ("created", "replaced"):
            call = self._calls.get(event.text("request_id"))
            before, job.file = job.file, call.job if call else {}
            if not _is_same_revision(before, job.file):
                _revise(job, event)
        elif event.text("outcome") == "restarted":
            _revise(job, event)
        job.files[event.number("version")] = job.file

    def _rolled(self, job: Job, event: Event) -> None:
        if event.has("back_to"):
            job.file = {}
            _revise(job, event)
        elif event.text("phase") in ("run", "run-failed", "run-complete"):
            _mark(job.attempts, Cause.UNWANTED)

    def _placed(self, job: Job, event: Event) -> None:
        if event.text("do") == "bind":
            allocation, epoch = event.text("allocation"), event.number("epoch")
            millicores = event.mapping("requests").get(CPU, 0)
            attempt = Attempt(job, job.file, allocation, epoch, event.text("node"), millicores, event)
            if not job.wants(allocation):
                attempt.causes.add(Cause.UNWANTED)
            if event.has("earlier_version"):  # the rollout has yet to replace it
                attempt.file = job.files.get(event.number("earlier_version"), {})
                attempt.causes.add(Cause.UPDATED)
            source = self.attempts.get((allocation, event.number("migrates")))
            if source is not None:  # a destination runs the revision of its source
                attempt.file = source.file
                attempt.causes |= source.causes & {Cause.UPDATED}
            self.attempts[allocation, epoch] = attempt
            job.attempts.append(attempt)
            self.live.append(attempt)
        elif event.text("do") == "release":
            released = self.attempt_of(event)
            if released is not None and released.release is None:
                released.release = event
                self.live.remove(released)

    def _preempted(self, job: Job, event: Event) -> None:
        if event.has("gang"):
            intact = [attempt for attempt in job.live if not attempt.causes and not attempt.was_lost]
            if len(intact) < job.submission.number("together"):
                _mark(job.attempts, Cause.GANG_INCOMPLETE)
        else:
            victims = [attempt for attempt in self.live if attempt.allocation in event.sequence("victims")]
            _mark([victim for victim in victims if victim.job.priority < job.priority], Cause.PREEMPTED)

    def _node_changed(self, event: Event) -> None:
        self.allocatable.update(event)
        evicts = any(taint.endswith(":NoExecute") for taint in event.sequence("taints"))
        for attempt in self.live:
            if attempt.node == event.text("node"):
                attempt.was_lost |= event.text("do") == "lost"
                # The state of a lost node is traced as lost, so a change of it may be a drain.
                may_drain = (event.text("do"), event.text("state")) == ("state", "lost")
                if evicts or may_drain or event.text("state") == "draining":
                    attempt.causes.add(Cause.MOVED)

    def _ran(self, event: Event) -> None:
        attempt = self.attempt_of(event)
        if attempt is None:
            return
        attempt.is_fenced |= event.text("on_disconnect") == "stop"
        if event.text("do") == "began":
            later = (other for other in attempt.job.attempts if other.allocation == attempt.allocation)
            if not attempt.has_begun and any(other.epoch > attempt.epoch for other in later):
                attempt.causes.add(Cause.MOVED)  # it had been replaced before it ever ran
            attempt.has_begun = attempt.is_running = True
        elif event.text("do") == "emptied":
            attempt.is_running = False


def _is_same_revision(before: File, after: File) -> bool:
    """Return whether a submission certainly leaves running attempts alone. It may pin a newer secret or image."""
    has_references = any(not isinstance(value, str) for value in after.get("env", {}).values())
    return (
        bool(after) and changed_fields(before, after) <= _CHANGED_IN_PLACE and not (has_references or "image" in after)
    )


def _revise(job: Job, event: Event) -> None:
    job.revised_s = event.t
    _mark(job.attempts, Cause.UPDATED)


def _mark(attempts: Iterable[Attempt], cause: Cause) -> None:
    for attempt in attempts:
        attempt.causes.add(cause)

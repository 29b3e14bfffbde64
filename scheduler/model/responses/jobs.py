"""The responses of `/v1/jobs`."""

from __future__ import annotations

from typing import Any, Literal

from msgspec import UNSET, Struct, UnsetType, field

from scheduler.model.batch import BatchRules, Outcome
from scheduler.model.containers.task import Task
from scheduler.model.features.autoscaling import Autoscaling
from scheduler.model.features.autoscaling import Decision as ScalingDecision
from scheduler.model.features.sites import SitePreferences
from scheduler.model.lifecycle import JobState, Phase
from scheduler.model.provisional import Decision
from scheduler.model.responses.allocations import Allocation, AllocationCounts
from scheduler.model.responses.base import Response
from scheduler.model.responses.provisional import ProvisionalRead
from scheduler.model.types import (
    NetworkRule,
    NodeTerm,
    PodAffinityTerm,
    RestartPolicy,
    SpreadConstraint,
    Toleration,
    WeightedNodeTerm,
    WeightedPodAffinityTerm,
)


class JobWriteResponse(Response, frozen=True, omit_defaults=True):
    """Response to a job write that was committed and applied."""

    job: str
    version: int
    index: int
    state: str
    outcome: str
    warnings: tuple[str, ...] = ()
    """What keeps a submitted job from starting, such as a missing secret."""
    trace_id: str = ""
    """The OpenTelemetry trace of a submission, if it is recorded."""
    provisional: bool = False
    """One replica has accepted the change without a quorum. The merge may still reject it, or change its version."""
    timestamp_us: int = 0
    """The commit timestamp in Unix microseconds. Promotions and provisional writes have none."""


class JobPurgeResponse(Response, frozen=True):
    """Response to a purge. `outcome` is `removed`, or `unchanged` if there was no such job."""

    job: str
    index: int
    outcome: str


class AtomicResponse(Response, frozen=True):
    """Response to an atomic submission. The jobs are in the order of the request, and share its index and timestamp."""

    index: int
    timestamp_us: int
    jobs: tuple[JobWriteResponse, ...]


class DeadlineForecast(Struct, frozen=True):
    """Whether a job will meet its deadline. Times are Unix milliseconds."""

    state: str
    """Such as `on-track`, `at-risk` or `missed`."""
    deadline_ms: int
    finish_ms: int | None
    """The expected or actual end, if it is known."""
    start_ms: int | None
    """The start of the job's booking, if it has one."""
    summary: str


class JobSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job in a list."""

    job: str
    """The job's ID, `namespace/name`."""
    version: int
    kind: str
    state: JobState
    replicas: int
    """The desired number of allocations."""
    priority: int
    pool: str
    counts: AllocationCounts
    failures: int
    restarts: int
    """How many attempts exited or were lost and were replaced since the job last changed."""
    created_ms: int
    index: int
    """The log index of the latest submission."""
    consistency: Literal["available"] | None = None
    """None for strong consistency."""
    quarantine: str = ""
    """The internal error for which the job is no longer scheduled."""
    deadline: DeadlineForecast | None = None
    provisional: bool = False
    """The job has changes that are not merged yet."""
    application: str = ""
    """The ID of the application that the job belongs to, unless its namespace is beyond the token."""


class JobList(ProvisionalRead, frozen=True, kw_only=True):
    """A page of jobs, sorted by ID."""

    index: int
    jobs: list[JobSummary]
    next_token: str = ""
    """Selects the next page. The last page has none."""


class FieldChange(Struct, frozen=True):
    """A change to one field of a job. The name and the values are as in a job file, so their types vary."""

    field: str
    before: Any
    after: Any


class MergeRecord(Struct, frozen=True, omit_defaults=True):
    """What a merge decided about a provisional edit or attempt."""

    index: int
    """The log index of the merge."""
    time_ms: int
    replica: str
    """The replica that accepted the edit or placed the attempt."""
    subject: str
    """Such as `submit (request 1f3a)` or `default/web.0 on a1`."""
    decision: Decision
    reason: str
    edit: str = ""
    """The ID by which an edit that lost can be recovered."""
    changes: list[FieldChange] | None = None
    """What recovering the edit would change."""
    request_id: str = ""
    """The request that made the edit."""


class RolloutStatus(Struct, frozen=True, omit_defaults=True):
    """The progress of a job's rollout. A drain does not count as a rollout."""

    phase: Phase
    revision: int
    """The version with which the current revision began."""
    updated: int
    """How many allocations have the current revision."""
    ready: int
    reason: str = ""
    """What the rollout waits for. Only the description of a single job has it."""


class JobLimits(Struct, frozen=True):
    """The limits of each allocation. 0 means no limit."""

    cpu_millicores: int
    memory_bytes: int
    pids: int


class JobPort(Struct, frozen=True, rename="camel"):
    """A port that a job declares."""

    name: str
    protocol: str
    container_port: int
    host_port: int | None
    """None if each attempt gets a dynamic port."""


class JobRules(Struct, frozen=True, rename="camel"):
    """A job's affinity and topology spread constraints."""

    node_terms: tuple[NodeTerm, ...] | None
    """Required node affinity: one term must match. None means no requirement."""
    node_preferences: tuple[WeightedNodeTerm, ...]
    near: tuple[PodAffinityTerm, ...]
    """Required pod affinity."""
    apart: tuple[PodAffinityTerm, ...]
    """Required pod anti-affinity."""
    rather_near: tuple[WeightedPodAffinityTerm, ...]
    rather_apart: tuple[WeightedPodAffinityTerm, ...]
    topology_spread_constraints: tuple[SpreadConstraint, ...]


class DisruptionStatus(Struct, frozen=True):
    """How many allocations are available, how many a disruption budget needs, and how many may therefore be stopped."""

    available: int
    needed: int
    allowed: int


class JobDetail(Task, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A job with the first page of its allocations.

    It has the fields of `JobSummary` and of the job's task except `env`. A read-only token gets sensitive values
    as `(hidden)`.
    """

    # A struct can inherit fields from only one class, so the fields of `JobSummary` and `ProvisionalRead` are repeated.
    # Extending `Task` means that a new task field appears here without another declaration.
    job: str
    version: int
    kind: str
    state: JobState
    replicas: int
    priority: int
    pool: str
    counts: AllocationCounts
    failures: int
    restarts: int
    created_ms: int
    index: int
    consistency: Literal["available"] | None = None
    quarantine: str = ""
    deadline: DeadlineForecast | None = None
    provisional: bool = False
    application: str = ""
    provisional_epoch: int | None = None

    requests: dict[str, int]
    """By resource: `cpu_millicores`, `memory_bytes`, `pids`, `storage_bytes`, `gpu_thousandths` and extended ones."""
    limits: JobLimits
    container_limits: dict[str, JobLimits] | None = None
    """By container, if the containers have limits of their own. `limits` is then the total."""
    node_selector: dict[str, str] = field(name="nodeSelector")
    tolerations: tuple[Toleration, ...]
    labels: dict[str, str] | None = None
    rules: JobRules | None = None
    placement: SitePreferences | None = None
    ports: list[JobPort]
    ingress: tuple[NetworkRule, ...] | None = None
    """The allowed sources of connections. None allows all."""
    egress: tuple[NetworkRule, ...] | None = None
    """What the job may connect to. None means everything."""
    subdomain: str | None = None
    address: str = ""
    """The virtual IP of the job's own service."""
    depends_on: tuple[str, ...] = ()
    autoscaling: Autoscaling | None = None
    estimate_ms: int = 0
    """How long one attempt is expected to take, if that is known."""
    rolling: bool
    """Whether an update replaces allocations a few at a time."""
    ready_ms: int
    """How long a new allocation must pass its probes before a rollout counts on it."""
    auto_rollback: bool
    restart_policy: RestartPolicy = field(name="restartPolicy")
    backoff_limit: int = field(name="backoffLimit")
    """The limit on retries, or -1 for no limit."""
    batch: BatchRules | None = None
    """The rules of a batch job that has any, such as `parallelism`."""
    outcome: Outcome | None = None
    """The rule that ended a batch job's latest run, if one did."""
    scheduler_name: str = field(default="", name="schedulerName")
    schedule: str = ""
    """Only a periodic job has this and the fields up to `skipped_reason`."""
    time_zone: str = field(default="", name="timeZone")
    concurrency_policy: str = field(default="", name="concurrencyPolicy")
    last_run_ms: int | None = None
    """The last due time, even if the run was skipped, or 0."""
    next_run_ms: int | UnsetType | None = UNSET
    """The next due time, or None if there will be no further run."""
    suspend: bool = False
    overlapping_runs: tuple[str, ...] = ()
    """The jobs that execute its other active runs."""
    skipped_run_ms: int | None = None
    """The due time of the last run that was skipped because of active runs."""
    skipped_reason: str = ""
    disruption_budget: DisruptionStatus | None = field(default=None, name="disruptionBudget")
    gaps: tuple[int, ...] = ()
    """The indexes that a scale-down left unused, because it kept better copies with higher ones."""

    rollout: RolloutStatus | None
    """The progress of the job's latest rollout. It is None after an internal error, which `reason` describes."""
    reason: str
    """Why allocations wait or remain on a draining node, if any do, or which rule ended a batch job."""
    ready_for_ms: int | None = None
    """How long ago the last of its ready allocations became ready, if any is ready."""
    failed_dependency: str | None = None
    """A job that it waits for, directly or not, and that has failed, is crash-looping, or is a service that exited."""
    lost_edit: MergeRecord | None = None
    """The newest provisional edit that a merge did not apply, unless the job has been edited since."""
    progress: dict[str, str] | None = None
    """What the placed allocations are waiting for, such as an image pull, by allocation."""
    allocations: list[Allocation]
    """The allocations in the order of their indexes, including surplus ones that still have an attempt."""
    next_token: str = ""
    """Selects the next `AllocationPage`. The last page has none."""


class AllocationPage(ProvisionalRead, frozen=True, kw_only=True):
    """A page of a job's allocations after the first."""

    index: int
    job: str
    allocations: list[Allocation]
    next_token: str = ""
    """Selects the next page. The last page has none."""


class JobAtTime(Task, frozen=True, kw_only=True, tag_field="v", tag=1):
    """The version that a job had at the timestamp `at_us`. The task's fields are as in `JobDetail`."""

    job: str
    at_us: int
    version: int
    timestamp_us: int
    """When this version was committed, in Unix microseconds."""
    stopped: bool
    kind: str
    replicas: int
    priority: int
    pool: str
    requests: dict[str, int]


class JobSpecification(ProvisionalRead, frozen=True, kw_only=True):
    """The current version of a job, as a job file."""

    index: int
    job: str
    version: int
    specification: dict[str, Any]
    """The content of a job file. A read-only token gets sensitive values as `(hidden)`."""


class RevisionSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A retained revision of a job."""

    version: int
    """The version with which the revision began."""
    time_ms: int
    stable: bool
    """Whether all allocations have been ready with this revision."""
    rolled_back_from: int | None
    """The stalled version from which an automatic rollback returned to this revision."""
    restarted: bool
    """Whether a restart created the revision."""
    images: dict[str, str] = {}
    """The pinned digest of each image."""
    changes: list[FieldChange]
    """Compared with the previous retained revision."""


class JobHistory(ProvisionalRead, frozen=True, kw_only=True):
    """A job's revisions, merge decisions and scaling decisions, each newest first."""

    index: int
    job: str
    revisions: list[RevisionSummary]
    """Empty for a job that only a rejected provisional edit would have created."""
    merges: list[MergeRecord]
    scaling: tuple[ScalingDecision, ...] = ()

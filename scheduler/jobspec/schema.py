"""The job file schema: fields, limits and defaults as users write them.

Fields that mean the same as in Kubernetes have Kubernetes' names. Fields specific to Skerry use snake case.
To change a default, see `scheduler.jobspec.defaults`.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from cluster.config.quantities import QUANTITY_PATTERN
from scheduler.model.batch import Count, FailurePolicy, PositiveCount, SuccessPolicy, TimeoutSeconds
from scheduler.model.containers.task import InitContainer, NamedContainer, Quantity, ResourceSet, SharedAmounts, Task
from scheduler.model.features.autoscaling import Autoscaling
from scheduler.model.features.sites import SitePreferences
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.types import (
    DEFAULT_POOL,
    DEPENDENCIES_MAX,
    EXTENDED_MAX,
    LABELS_MAX,
    MIN_READY_S_MAX,
    PORTS_MAX,
    PRIORITY_MAX,
    PROGRESS_DEADLINE_S_MAX,
    REPLICAS_MAX,
    RESOURCE_PATTERN,
    TERMS_MAX,
    TOLERATIONS_MAX,
    Extended,
    LabelKey,
    LabelValue,
    Name,
    NetworkRules,
    NodeTerm,
    Percentage,
    PodAffinityTerm,
    PortNumber,
    ResolvedJob,
    RestartPolicy,
    SpreadConstraint,
    Toleration,
    WeightedNodeTerm,
    WeightedPodAffinityTerm,
)
from scheduler.model.units import CPU_MILLICORES_MAX, GPUS_MAX, MEMORY_BYTES_MAX

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
ENV_NAME_PATTERN: Final = r"^[A-Za-z_][-.A-Za-z0-9_]*$(?!\n)"
ENV_NAME_MAX: Final = 256
DEFAULT_MIN_READY_S: Final = 5
"""``minReadySeconds`` of a job without rolling updates or a readiness probe. Jobs do not store it, so it is a rule."""
QUANTITY_RANGES: Final = {
    "cpu": (0.001, CPU_MILLICORES_MAX // 1000),
    "memory": (1, MEMORY_BYTES_MAX),
    "gpu": (0.001, GPUS_MAX),
    "ephemeral-storage": (1, MEMORY_BYTES_MAX),
}
"""Minimum and maximum of each quantity when it is written as a plain number."""


class NodeTerms(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Node selector terms, of which at least one must match."""

    node_selector_terms: Annotated[tuple[NodeTerm, ...], Meta(min_length=1, max_length=TERMS_MAX)]
    """Terms with `matchExpressions` or `matchFields`. A node must match at least one term."""


class NodeAffinity(Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes that a job requires or prefers."""

    required: NodeTerms | None = field(default=None, name=REQUIRED)
    """Nodes that the job may run on."""
    preferred: Annotated[tuple[WeightedNodeTerm, ...], Meta(max_length=TERMS_MAX)] = field(default=(), name=PREFERRED)
    """Nodes that the job prefers, as terms with a `weight` and a `preference`."""


class WorkloadAffinity(Struct, frozen=True, forbid_unknown_fields=True):
    """Required and preferred terms of pod affinity or anti-affinity."""

    required: Annotated[tuple[PodAffinityTerm, ...], Meta(max_length=TERMS_MAX)] = field(default=(), name=REQUIRED)
    """Terms that must all hold, each with a `topologyKey` and a `labelSelector`."""
    preferred: Annotated[tuple[WeightedPodAffinityTerm, ...], Meta(max_length=TERMS_MAX)] = field(
        default=(), name=PREFERRED
    )
    """Terms that should hold, each with a `weight` and a `podAffinityTerm`."""


class Affinity(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Node affinity, pod affinity and pod anti-affinity, as in Kubernetes."""

    node_affinity: NodeAffinity | None = None
    """Select nodes by their labels."""
    pod_affinity: WorkloadAffinity | None = None
    """Run in the same topology domain as matching allocations."""
    pod_anti_affinity: WorkloadAffinity | None = None
    """Avoid topology domains that have matching allocations."""


class Port(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A port that the workload listens on. Set `containerPort`, `hostPort` or both."""

    name: Name | None = None
    """The port's name, such as `http`."""
    host_port: Annotated[int, Meta(ge=1, le=DYNAMIC_PORTS.start - 1)] | None = None
    """The port on the node, below 61000. One allocation per node can hold it. Default: a dynamic, internal port."""
    container_port: PortNumber | None = None
    """The port that the program listens on. Default: the host port."""
    protocol: Literal["TCP", "UDP"] = "TCP"
    """The transport protocol."""


class Requests(ResourceSet, frozen=True, forbid_unknown_fields=True):
    """The resources to allocate. `gpu` is a whole number of GPUs or a fraction of one."""

    gpu: Quantity | None = None
    """A whole number of GPUs, or a fraction of one. Fractions are not enforced."""
    extended: Extended = field(default_factory=dict, name="/")
    """Extended resources, such as `"example.com/fpga" = 2`. A job file lists them next to cpu and memory."""


Bps = Annotated[int, Meta(ge=1, le=MEMORY_BYTES_MAX)]
Iops = Annotated[int, Meta(ge=2, le=1_000_000_000)]


class IoSpec(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Limits on block I/O. Each applies to every disk of the node separately."""

    read_bps: Quantity | Bps | None = None
    """Bytes read per second, such as `50Mi`."""
    write_bps: Quantity | Bps | None = None
    """Bytes written per second. On cgroup v1, this covers only direct and synchronous writes."""
    read_iops: Iops | None = None
    """Read operations per second."""
    write_iops: Iops | None = None
    """Write operations per second."""


class LimitSet(ResourceSet, frozen=True, forbid_unknown_fields=True):
    """The resources to limit."""

    io: IoSpec | None = None
    """Limits on disk reads and writes."""


class Resources(Struct, frozen=True, forbid_unknown_fields=True):
    """The resources that the scheduler allocates (`requests`) and that the cgroup enforces (`limits`)."""

    requests: Requests = field(default_factory=Requests)
    """What the scheduler allocates on the node."""
    limits: LimitSet = field(default_factory=LimitSet)
    """What the kernel enforces through the workload's cgroup."""


_LABEL: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
JobReference = Annotated[
    str, Meta(pattern=rf"^({_LABEL}/)?{_LABEL}$(?!\n)", max_length=127, description="job name, or namespace/name")
]


class RollingUpdate(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """How many allocations may be unavailable or additional during an update or a drain."""

    max_unavailable: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | UnsetType = UNSET
    """A number, or a percentage of the replicas. It is rounded down, but to at least 1 without `maxSurge`.

    For a system job, it is rounded up. Default: 25%.
    """
    max_surge: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | UnsetType = UNSET
    """How many additional allocations may start before old ones stop: a number, or a percentage (rounded up).

    Default: 0.
    """


class Strategy(Struct, frozen=True, forbid_unknown_fields=True):
    """How a changed service replaces its allocations."""

    type: Literal["RollingUpdate", "Recreate", "OnDelete"] = "RollingUpdate"
    """`RollingUpdate` replaces a few allocations at a time. `Recreate` stops all before it starts any.

    `OnDelete` leaves them running, and uses the change for new attempts only.
    """
    rolling_update: RollingUpdate = field(default_factory=RollingUpdate, name="rollingUpdate")
    """The pace of a rolling update. With `OnDelete`, that of restarts and drains."""
    canary: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """Replace this many allocations first, then wait until the revision is promoted."""
    auto_rollback: bool | UnsetType = UNSET
    """Roll back if no allocation becomes ready within the progress deadline. Default: false."""


class DisruptionBudget(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """How many allocations must stay available during preemption and drains. Set exactly one field."""

    min_available: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | None = None
    """The number or percentage of allocations that must stay ready."""
    max_unavailable: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | None = None
    """The number or percentage of allocations that may be unavailable."""


class JobSpec(Task, frozen=True, forbid_unknown_fields=True, kw_only=True, omit_defaults=False):
    """A job file (TOML, YAML or JSON), as written: the task, and how to schedule it."""

    name: Name
    """The job's name, a DNS label that is unique within its namespace."""
    namespace: Name = "default"
    """The namespace whose quota and fair share the job uses."""
    pool: Name = DEFAULT_POOL
    """The node pool to run in, or `all` for every pool."""
    kind: Literal["service", "batch", "system"] = "service"
    """A `service` runs until it is stopped, a `batch` job to completion, and a `system` job on every eligible node."""
    kubernetes_kind: Literal["Pod", "StatefulSet", "ReplicaSet", "ReplicationController"] | None = None
    """The kind of the job's manifest. It affects the downward API, and no other kind can replace the running job."""
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | UnsetType = UNSET
    """The number of allocations. Default: 1. A system job cannot set it. With `autoscaling`, only the first count."""
    keep_replicas: bool = False
    """If a running service and its new job file both set this, the service keeps its current count."""
    autoscaling: Autoscaling | None = None
    """Adjust the replicas of a service to its load."""
    depends_on: Annotated[tuple[JobReference, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    """Jobs that must be ready (service, system) or complete (batch) before this one starts."""
    depends_on_start: Annotated[tuple[JobReference, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    """Jobs whose allocations must have started before this one starts. They need not be ready, and may have exited."""
    resources: Resources = field(default_factory=Resources)
    """Resource requests and limits."""
    ports: Annotated[tuple[Port, ...], Meta(max_length=PORTS_MAX)] = ()
    """The ports that the workload listens on. A job with ports is a service under its own name."""
    ingress: NetworkRules | None = None
    """The peers that may connect to this job. Default: all. An empty list allows none."""
    egress: NetworkRules | None = None
    """The peers that this job may connect to, besides the cluster's DNS. Default: all. An empty list allows none."""
    subdomain: Name | None = None
    """The service in the allocations' full host names, as in `NAME-0.SUBDOMAIN`. Default: the job's name."""
    network: Literal["host", "none", "bridge"] | None = None
    """The workload's network. Default: `bridge` on nodes that support it, otherwise `host`."""
    restart_policy: RestartPolicy | None = field(default=None, name="restartPolicy")
    """When to restart a workload that exited. Default: `Always` for a service, `OnFailure` for a batch job."""
    backoff_limit: Count | None = field(default=None, name="backoffLimit")
    """The retries of a whole batch job (default: 6), or of each allocation of a service (default: no limit)."""
    parallelism: PositiveCount | None = None
    """How many allocations of a batch job are active at a time. Default: all `replicas`."""
    completion_mode: Literal["NonIndexed", "Indexed"] = field(default="NonIndexed", name="completionMode")
    """With `Indexed`, each allocation of a batch job finds its index, from 0, in `JOB_COMPLETION_INDEX`."""
    work_queue: bool = False
    """After one allocation has succeeded, start no more. The batch job is complete when the others have ended."""
    job_timeout_seconds: TimeoutSeconds | None = None
    """How long a whole batch job may take, including waits and retries, before it fails. Default: no limit."""
    backoff_limit_per_index: Count | None = field(default=None, name="backoffLimitPerIndex")
    """The retries of each index. The other indexes go on after one has failed. `backoffLimit` then has no default."""
    max_failed_indexes: Count | None = field(default=None, name="maxFailedIndexes")
    """The job fails at once if more indexes than this have used up `backoffLimitPerIndex`. Default: no limit."""
    pod_failure_policy: FailurePolicy | None = field(default=None, name="podFailurePolicy")
    """Exit codes that fail a batch job or an index at once, or that do not count as failures."""
    success_policy: SuccessPolicy | None = field(default=None, name="successPolicy")
    """The indexes whose success completes an indexed job. Default: all."""
    pod_management_policy: Literal["Parallel", "OrderedReady"] = field(default="Parallel", name="podManagementPolicy")
    """With `OrderedReady`, a service starts its allocations in order, each once the earlier ones are ready."""
    on_disconnect: Literal["replace", "keep", "stop"] = "replace"
    """When the node is lost: `replace` the allocation at once, `keep` waiting, or `stop` it before replacing it."""
    consistency: Literal["strong", "available"] = "strong"
    """With `available`, a replica without a quorum accepts changes and places allocations provisionally."""
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    """Jobs with a higher priority are placed first and may preempt jobs with a lower one."""
    preemption_policy: Literal["PreemptLowerPriority", "Never"] | None = field(default=None, name="preemptionPolicy")
    """With `Never`, the job waits instead of preempting. Default: `PreemptLowerPriority`, or `Never` if available."""
    gang: bool = False
    """Place all pending allocations at once, or none."""
    node_selector: Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)] = field(
        default_factory=dict, name="nodeSelector"
    )
    """Labels that a node must have."""
    tolerations: Annotated[tuple[Toleration, ...], Meta(max_length=TOLERATIONS_MAX)] = ()
    """The node taints that the job tolerates."""
    labels: Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)] = field(default_factory=dict)
    """Labels of the job's allocations, matched by pod affinity and topology spread constraints."""
    affinity: Affinity | None = None
    """Rules that attract allocations to nodes or to other allocations, or keep them apart."""
    spread: Annotated[tuple[SpreadConstraint, ...], Meta(max_length=TERMS_MAX)] = field(
        default=(), name="topologySpreadConstraints"
    )
    """Rules that spread allocations evenly over zones, racks or other topology domains."""
    strategy: Strategy | None = None
    """How a service replaces its allocations when the job changes. Default: a rolling update."""
    min_ready_seconds: Annotated[int, Meta(ge=0, le=MIN_READY_S_MAX)] | None = field(
        default=None, name="minReadySeconds"
    )
    """How long an allocation must be ready before a rollout continues. Default: 5, or 0 with a readiness probe."""
    progress_deadline_seconds: Annotated[int, Meta(ge=1, le=PROGRESS_DEADLINE_S_MAX)] | None = field(
        default=None, name="progressDeadlineSeconds"
    )
    """A rollout is stalled if no further allocation becomes ready within this time. Default: 600."""
    disruption_budget: DisruptionBudget | None = field(default=None, name="disruptionBudget")
    """Limits how many allocations preemption and node drains may stop at a time."""
    schedule: Annotated[str, Meta(max_length=128)] | None = None
    """The cron schedule of a batch job, such as ``*/5 * * * *``."""
    time_zone: Annotated[str, Meta(max_length=64)] | None = field(default=None, name="timeZone")
    """The time zone of `schedule`, such as `Europe/Zurich`. Default: UTC."""
    concurrency_policy: Literal["Allow", "Forbid", "Replace"] | None = field(default=None, name="concurrencyPolicy")
    """If a run is still active: `Forbid` (default) skips the new one, `Replace` stops the old, `Allow` runs both."""
    suspend: bool | None = None
    """Start no new runs of `schedule`. Active runs continue."""
    deadline: Annotated[str, Meta(max_length=64)] | None = None
    """When a batch job must have finished: a time with a zone, or a duration after submission, such as `2h`."""
    estimated_run_time: Annotated[str, Meta(max_length=64)] | None = None
    """How long one allocation of a batch job takes, such as `20m`. It allows backfill, and a deadline needs it."""
    placement: SitePreferences | None = None
    """Prefer nearer, cheaper or cleaner nodes, or wait for a cleaner hour."""
    scheduler_name: Name | None = field(default=None, name="schedulerName")
    """The scheduling profile, such as `binpack`. Default: the namespace's profile, or else the cluster's, or else
    `fragmentation` for a batch job that competes for GPUs and `spread` for any other."""

    @property
    def count(self) -> int:
        """The number of replicas with its default. It is 0 for a system job, which follows the nodes instead."""
        if self.replicas is not UNSET:
            return self.replicas
        return self.autoscaling.bounded(1) if self.autoscaling else int(self.kind != "system")


def default_min_ready_s(task: Task) -> int:
    """Return the default of ``minReadySeconds``. Without a readiness probe, only time shows that a workload works."""
    return 0 if task.readiness_probe else DEFAULT_MIN_READY_S


def min_ready_ms(job: ResolvedJob) -> int:
    """Return a job's ``minReadySeconds`` in milliseconds. A job without rolling updates has the default."""
    return job.update.ready_ms if job.update.is_rolling else default_min_ready_s(job.workload.task) * 1000


def job_schemas(ref_template: str = "#/components/schemas/{name}") -> dict[str, Any]:
    """Return the JSON Schemas of `JobSpec` and its parts, by default as OpenAPI components.

    They include the forms that admission normalises before decoding: numeric quantities and extended resources.
    Rules that span several fields are not expressed.
    """
    _, schemas = msgspec.json.schema_components([JobSpec], ref_template=ref_template)
    requests = schemas[Requests.__name__]
    for fields in (
        schemas[struct.__name__]["properties"] for struct in (Requests, LimitSet, ResourceSet, SharedAmounts)
    ):
        for name, (minimum, maximum) in QUANTITY_RANGES.items():
            if name in fields:
                forms = fields[name]["anyOf"]
                next(form for form in forms if form["type"] == "string")["pattern"] = f"^{QUANTITY_PATTERN}$"
                forms.append({"type": "number", "minimum": minimum, "maximum": maximum})
    extended = requests["properties"]["/"]
    extended["description"] = "Extended resources in normalised form. Job files list them next to cpu and memory."
    digits = {"type": "string", "pattern": "^[0-9]+$", "maxLength": 10}
    requests["patternProperties"] = {RESOURCE_PATTERN: {"anyOf": [extended["additionalProperties"], digits]}}
    requests["maxProperties"] = len(requests["properties"]) + EXTENDED_MAX
    for container in (JobSpec, NamedContainer, InitContainer):
        env = schemas[container.__name__]["properties"]["env"]
        env["propertyNames"] = {"pattern": ENV_NAME_PATTERN, "maxLength": ENV_NAME_MAX}
    return schemas

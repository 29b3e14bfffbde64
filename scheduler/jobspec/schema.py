"""The job file schema: fields, limits and defaults as users write them.

Fields that mean the same as in Kubernetes have Kubernetes' names. Fields specific to Skerry use snake case.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

from cluster.config.quantities import QUANTITY_PATTERN
from scheduler.model.types import (
    ACTIVE_DEADLINE_S_MAX,
    BACKOFF_LIMIT_MAX,
    COMMAND_ARGUMENTS_MAX,
    DEFAULT_POOL,
    ENVIRONMENT_MAX,
    EXTENDED_MAX,
    GRACE_S_MAX,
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
    NodeTerm,
    PodAffinityTerm,
    PortNumber,
    Quantity,
    RestartPolicy,
    SpreadConstraint,
    Toleration,
    WeightedNodeTerm,
    WeightedPodAffinityTerm,
)
from scheduler.model.units import CPU_MILLICORES_MAX, GPUS_MAX, MEMORY_BYTES_MAX

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
ENV_NAME_PATTERN: Final = r"^[A-Za-z_][A-Za-z0-9_]*$(?!\n)"
ENV_NAME_MAX: Final = 256
DEFAULT_MIN_READY_S: Final = 5
"""Default of ``minReadySeconds``."""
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


class NodeAffinity(Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes that a job requires or prefers."""

    required: NodeTerms | None = field(default=None, name=REQUIRED)
    preferred: Annotated[tuple[WeightedNodeTerm, ...], Meta(max_length=TERMS_MAX)] = field(default=(), name=PREFERRED)


class WorkloadAffinity(Struct, frozen=True, forbid_unknown_fields=True):
    """Required and preferred terms of pod affinity or anti-affinity."""

    required: Annotated[tuple[PodAffinityTerm, ...], Meta(max_length=TERMS_MAX)] = field(default=(), name=REQUIRED)
    preferred: Annotated[tuple[WeightedPodAffinityTerm, ...], Meta(max_length=TERMS_MAX)] = field(
        default=(), name=PREFERRED
    )


class Affinity(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Node affinity, pod affinity and pod anti-affinity, as in Kubernetes."""

    node_affinity: NodeAffinity | None = None
    pod_affinity: WorkloadAffinity | None = None
    pod_anti_affinity: WorkloadAffinity | None = None


class Port(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A port that the workload needs on its node's address."""

    name: Name
    host_port: PortNumber
    container_port: PortNumber | None = None
    """The port inside the workload's network namespace. None means the same as the host port."""
    protocol: Literal["TCP", "UDP"] = "TCP"


class ResourceSet(Struct, frozen=True, forbid_unknown_fields=True):
    """Amounts as written by the user."""

    cpu: Quantity | None = None
    memory: Quantity | None = None
    pids: Annotated[int, Meta(ge=1, le=4_194_304)] | None = None


class Requests(ResourceSet, frozen=True, forbid_unknown_fields=True):
    """The resources to allocate. `gpu` is a whole number of GPUs or a fraction of one."""

    gpu: Quantity | None = None
    storage: Quantity | None = field(default=None, name="ephemeral-storage")
    extended: Extended = field(default_factory=dict, name="/")
    """Extended resources. A job file lists them next to cpu and memory."""


class Resources(Struct, frozen=True, forbid_unknown_fields=True):
    """The resources that the scheduler allocates (`requests`) and that the cgroup enforces (`limits`)."""

    requests: Requests = field(default_factory=Requests)
    limits: ResourceSet = field(default_factory=ResourceSet)


Percentage = Annotated[
    str, Meta(pattern=r"^(100|[1-9]?[0-9])%$(?!\n)", max_length=4, description="percentage, such as 25%")
]


class RollingUpdate(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """How many allocations may be unavailable at a time during an update."""

    max_unavailable: Annotated[int, Meta(ge=1, le=REPLICAS_MAX)] | Percentage = "25%"


class Strategy(Struct, frozen=True, forbid_unknown_fields=True):
    """How a changed service replaces its allocations."""

    type: Literal["RollingUpdate", "Recreate"] = "RollingUpdate"
    rolling_update: RollingUpdate = field(default_factory=RollingUpdate, name="rollingUpdate")
    canary: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """Replace this many allocations first, then wait until the revision is promoted."""
    auto_rollback: bool = False
    """Roll back if no allocation becomes ready within the progress deadline."""


class DisruptionBudget(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """How many allocations must stay available during preemption and drains. Set exactly one field."""

    min_available: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | None = None
    max_unavailable: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage | None = None


class JobSpec(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A job file (TOML, YAML or JSON), as written."""

    name: Name
    namespace: Name = "default"
    pool: Name = DEFAULT_POOL
    """The node pool, or `ALL_POOLS`."""
    kind: Literal["service", "batch"] = "service"
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 1
    command: Annotated[
        tuple[Annotated[str, Meta(max_length=32_768)], ...], Meta(min_length=1, max_length=COMMAND_ARGUMENTS_MAX)
    ]
    env: Annotated[dict[str, Annotated[str, Meta(max_length=32_768)]], Meta(max_length=ENVIRONMENT_MAX)] = field(
        default_factory=dict
    )
    resources: Resources = field(default_factory=Resources)
    ports: Annotated[tuple[Port, ...], Meta(max_length=PORTS_MAX)] = ()
    network: Literal["host", "none", "bridge"] | None = None
    restart_policy: RestartPolicy | None = field(default=None, name="restartPolicy")
    backoff_limit: Annotated[int, Meta(ge=0, le=BACKOFF_LIMIT_MAX)] | None = field(default=None, name="backoffLimit")
    termination_grace_period_seconds: Annotated[int, Meta(ge=0, le=GRACE_S_MAX)] = field(
        default=5, name="terminationGracePeriodSeconds"
    )
    active_deadline_seconds: Annotated[int, Meta(ge=1, le=ACTIVE_DEADLINE_S_MAX)] | None = field(
        default=None, name="activeDeadlineSeconds"
    )
    on_disconnect: Literal["replace", "keep", "stop"] = "replace"
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    preemption_policy: Literal["PreemptLowerPriority", "Never"] = field(
        default="PreemptLowerPriority", name="preemptionPolicy"
    )
    gang: bool = False
    """Place all pending allocations at once, or none."""
    node_selector: Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)] = field(
        default_factory=dict, name="nodeSelector"
    )
    tolerations: Annotated[tuple[Toleration, ...], Meta(max_length=TOLERATIONS_MAX)] = ()
    labels: Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)] = field(default_factory=dict)
    affinity: Affinity | None = None
    spread: Annotated[tuple[SpreadConstraint, ...], Meta(max_length=TERMS_MAX)] = field(
        default=(), name="topologySpreadConstraints"
    )
    strategy: Strategy | None = None
    min_ready_seconds: Annotated[int, Meta(ge=0, le=MIN_READY_S_MAX)] | None = field(
        default=None, name="minReadySeconds"
    )
    progress_deadline_seconds: Annotated[int, Meta(ge=1, le=PROGRESS_DEADLINE_S_MAX)] | None = field(
        default=None, name="progressDeadlineSeconds"
    )
    disruption_budget: DisruptionBudget | None = field(default=None, name="disruptionBudget")
    schedule: Annotated[str, Meta(max_length=128)] | None = None
    """The cron schedule of a batch job, such as ``*/5 * * * *``."""
    time_zone: Annotated[str, Meta(max_length=64)] | None = field(default=None, name="timeZone")
    concurrency_policy: Literal["Forbid", "Replace"] | None = field(default=None, name="concurrencyPolicy")
    scheduler_name: Name | None = field(default=None, name="schedulerName")
    """The scheduling profile."""


def job_schemas() -> dict[str, Any]:
    """Return the JSON Schemas of `JobSpec` and its parts, as OpenAPI components.

    They include the forms that admission normalises before decoding: numeric quantities and extended resources.
    Rules that span several fields are not expressed.
    """
    _, schemas = msgspec.json.schema_components([JobSpec], ref_template="#/components/schemas/{name}")
    requests = schemas[Requests.__name__]
    for fields in (requests["properties"], schemas[ResourceSet.__name__]["properties"]):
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
    env = schemas[JobSpec.__name__]["properties"]["env"]
    env["propertyNames"] = {"pattern": ENV_NAME_PATTERN, "maxLength": ENV_NAME_MAX}
    return schemas

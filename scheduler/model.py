"""Jobs, nodes and allocations: the words of the scheduler as checked data.

Owns: what the log carries of them, and the shapes that the API answers.  Field names are Kubernetes'
own where the meaning is the same (``restartPolicy``, ``terminationGracePeriodSeconds``,
``hostPort`` …); what only Skerry has is spelt in snake case.
Must not know: HTTP, files, time, or how placement works.

Units: CPU in millicores, memory in bytes, times in the unit their name ends with.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from scheduler.units import GPUS_MAX

NAME_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$(?!\n)"
"""``$`` alone would let a trailing newline pass."""
Name = Annotated[str, Meta(pattern=NAME_PATTERN, max_length=63, description="DNS label, RFC 1123")]
PoolName = Annotated[str, Meta(pattern=rf"^(?!all$){NAME_PATTERN[1:]}", description="DNS label other than all")]
Quantity = Annotated[str, Meta(max_length=32, description="Kubernetes quantity, such as 250m or 64Mi")]
RequestId = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:-]{1,128}$(?!\n)")]

KEY_MAX = 253 + 1 + 63
"""Characters in a label key or resource name: prefix, slash and name."""
LABEL_KEY_PATTERN = r"^([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$(?!\n)"
LABEL_VALUE_PATTERN = r"^([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?$(?!\n)"
LabelKey = Annotated[
    str, Meta(pattern=LABEL_KEY_PATTERN, max_length=KEY_MAX, description="label key, such as disk or example.org/disk")
]
LabelValue = Annotated[
    str, Meta(pattern=LABEL_VALUE_PATTERN, max_length=63, description="label value, at most 63 characters")
]

RESOURCE_PATTERN = r"^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$(?!\n)"
ResourceName = Annotated[
    str, Meta(pattern=RESOURCE_PATTERN, max_length=KEY_MAX, description="named resource, such as example.com/fpga")
]

EXTENDED_MAX = 16
"""Named resources of one node, or of one job."""
UNITS_MAX = 1_000_000_000
"""Of one named resource."""
REPLICAS_MAX = 100_000
GANG_MAX = 256
LABELS_MAX = 64
TAINTS_MAX = 64
TOLERATIONS_MAX = 64
TOLERATION_S_MAX = 1_000_000_000
TERMS_MAX = 32
REQUIREMENTS_MAX = 32
VALUES_MAX = 256
PRIORITY_MAX = 1_000_000_000
GRACE_S_MAX = 3_600
ACTIVE_DEADLINE_S_MAX = 31_536_000
MIN_READY_S_MAX = 3_600
PROGRESS_DEADLINE_S_MAX = 86_400
BACKOFF_LIMIT_MAX = 1_000
SPREAD_MAX = 1_000_000
"""Limit of maxSkew and minDomains. `TERMS_MAX` such skews in 32-bit fixed point fit in int64."""
COMMAND_ARGUMENTS_MAX = 256
ENVIRONMENT_MAX = 256
PORTS_MAX = 64
JOB_FILE_BYTES_MAX = 256 << 10
DEFAULT_POOL = "default"
"""Of nodes and jobs that name none."""
ALL_POOLS = "all"
"""What a job says that may go to nodes of every pool."""
POOL_LABEL = "skerry/pool"
"""Every node has it; its value is the node's pool."""
NAMESPACE_NAME = "kubernetes.io/metadata.name"
"""The one label of a namespace: its own name."""
OUT_OF_SERVICE = "skerry/out-of-service"
"""A taint that says of a lost node: its machine is off."""
LEAVING = "skerry/leaving"
"""A taint of a node whose agent ends and stops its workloads: nothing new is placed there."""
DISK_PRESSURE = "skerry/disk-pressure"
"""A taint of a node whose disk is full."""


Amount = Annotated[int, Meta(ge=0, le=1 << 60)]
"""Of a resource; sums of two stay within int64."""
PortNumber = Annotated[int, Meta(ge=1, le=65535)]
Extended = Annotated[dict[ResourceName, Annotated[int, Meta(ge=1, le=UNITS_MAX)]], Meta(max_length=EXTENDED_MAX)]
"""Whole numbers of resources that only some nodes have, by name."""


class RestartPolicy(StrEnum):
    """When an exited workload is started again."""

    ALWAYS = "Always"
    ON_FAILURE = "OnFailure"
    NEVER = "Never"


class TaintEffect(StrEnum):
    """What a taint does to work that does not tolerate it."""

    NO_SCHEDULE = "NoSchedule"
    PREFER_NO_SCHEDULE = "PreferNoSchedule"
    NO_EXECUTE = "NoExecute"


class Taint(Struct, frozen=True, gc=False, array_like=True):
    """Keeps work off a node; the same key may stand there once an effect."""

    key: LabelKey
    value: LabelValue
    effect: TaintEffect


class Toleration(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Which taints a job puts up with.  An empty key (with Exists) or effect stands for every one.

    ``Gt`` and ``Lt`` compare whole numbers: the taint's value is to be above, or below, `value`.
    """

    key: Annotated[str, Meta(pattern=rf"(^$(?!\n))|{LABEL_KEY_PATTERN}", max_length=KEY_MAX)] = ""
    operator: Literal["Equal", "Exists", "Gt", "Lt"] = "Equal"
    value: LabelValue = ""
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] = ""
    seconds: Annotated[int, Meta(ge=1, le=TOLERATION_S_MAX)] | UnsetType = field(
        default=UNSET, name="tolerationSeconds"
    )
    """How long what runs there stays once the taint has come; unset = as long as it wants, and not written down."""


class Requirement(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a label is to be, as in Kubernetes' ``matchExpressions``.

    ``NotIn`` and ``DoesNotExist`` hold where the label is missing; ``Gt`` and ``Lt`` compare whole numbers.
    """

    key: LabelKey
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"]
    values: Annotated[tuple[LabelValue, ...], Meta(max_length=VALUES_MAX)] = ()


class NodeTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """A set of nodes: those for which all of this holds; an empty term is no node at all."""

    match_expressions: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()
    match_fields: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()
    """Of the node itself; there is one field, ``metadata.name``."""


class WeightedNodeTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Nodes that are preferred, and how strongly next to other preferences."""

    weight: Annotated[int, Meta(ge=1, le=100)]
    preference: NodeTerm


class LabelSelector(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Which workloads are meant; an empty selector means all of them."""

    match_labels: Annotated[dict[LabelKey, LabelValue], Meta(max_length=REQUIREMENTS_MAX)] = field(default_factory=dict)
    match_expressions: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()

    def requirements(self) -> tuple[Requirement, ...]:
        """All of it as requirements."""
        equal = [Requirement(key, "In", (value,)) for key, value in sorted(self.match_labels.items())]
        return (*equal, *self.match_expressions)


class NeighbourTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Workloads in the same domain of `topology_key`.  No selector (None) means none of them."""

    topology_key: LabelKey
    label_selector: LabelSelector | None = None
    namespaces: Annotated[tuple[Name, ...], Meta(max_length=TERMS_MAX)] = ()
    namespace_selector: LabelSelector | None = None
    """With neither of the two it is about the workload's own namespace."""


class WeightedNeighbourTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Neighbours that are preferred or better avoided, and how strongly."""

    weight: Annotated[int, Meta(ge=1, le=100)]
    pod_affinity_term: NeighbourTerm


class Neighbours(Struct, frozen=True, gc=False, array_like=True):
    """A workload's rules about others: near which it has to be or would rather be, and from which apart."""

    near: tuple[NeighbourTerm, ...] = ()
    apart: tuple[NeighbourTerm, ...] = ()
    rather_near: tuple[WeightedNeighbourTerm, ...] = ()
    rather_apart: tuple[WeightedNeighbourTerm, ...] = ()


class SpreadConstraint(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """How evenly workloads are to be spread over the domains of `topology_key`."""

    topology_key: LabelKey
    max_skew: Annotated[int, Meta(ge=1, le=SPREAD_MAX)] = 1
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"] = "DoNotSchedule"
    label_selector: LabelSelector | None = None
    min_domains: Annotated[int, Meta(ge=1, le=SPREAD_MAX)] | None = None
    node_affinity_policy: Literal["Honor", "Ignore"] = "Honor"
    node_taints_policy: Literal["Honor", "Ignore"] = "Ignore"


class Limits(Struct, frozen=True, gc=False, array_like=True):
    """What the cgroup enforces; 0 = no limit asked for."""

    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount


class Workload(Struct, frozen=True, gc=False, array_like=True):
    """Everything a node needs to start one allocation; immutable bytes by hash in the state."""

    job: str
    namespace: str
    kind: str
    command: tuple[str, ...]
    env: dict[str, str]
    limits: Limits
    ports: tuple[tuple[str, PortNumber], ...]
    grace_s: Annotated[int, Meta(ge=0, le=GRACE_S_MAX)]
    on_disconnect: str
    network: str = ""
    """host | none | bridge; empty: bridge where the node has one, else host."""
    container_ports: tuple[PortNumber, ...] = ()
    """One for each of `ports`; empty: the same numbers."""
    protocols: tuple[str, ...] = ()
    """TCP | UDP, one for each of `ports`; empty: all TCP."""
    run_s_max: Annotated[int, Meta(ge=0, le=ACTIVE_DEADLINE_S_MAX)] = 0
    """How long one attempt may run; 0 = no bound."""

    def __post_init__(self) -> None:
        """Raises ValueError if the fields contradict each other, so that what is read never does."""
        count = len(self.ports)
        if len(self.protocols) not in (0, count) or len(self.container_ports) not in (0, count):
            raise ValueError("protocols and container ports are one for each port, or none")
        if count > 1 and len(dict.fromkeys(self.host_ports())) < count:
            raise ValueError("a workload has each port once")

    def host_ports(self) -> tuple[tuple[int, str], ...]:
        """(number, protocol) of each of `ports`."""
        protocols = self.protocols or ("TCP",) * len(self.ports)
        return tuple((number, protocol) for (_, number), protocol in zip(self.ports, protocols, strict=True))


class Rules(Struct, frozen=True, gc=False, array_like=True):
    """What a job asks of nodes and neighbours beyond `nodeSelector` and tolerations."""

    labels: tuple[tuple[str, str], ...] = ()
    """Of its workloads, by which other jobs' rules may mean them; sorted."""
    node_terms: tuple[NodeTerm, ...] | None = None
    """Of which one has to hold; None asks for nothing."""
    node_preferences: tuple[WeightedNodeTerm, ...] = ()
    neighbours: Neighbours = Neighbours()
    spread: tuple[SpreadConstraint, ...] = ()


NO_RULES = Rules()


class Update(Struct, frozen=True, gc=False, array_like=True):
    """How allocations are replaced by those of a newer revision, or moved off a drained node (`scheduler.rollout`)."""

    unavailable_max: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """Allocations that may be away at a time; 0 = any number: all are replaced at once."""
    ready_ms: Annotated[int, Meta(ge=0, le=1000 * MIN_READY_S_MAX)] = 0
    """How long a new one has to have run before it counts as ready."""
    canary: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    deadline_ms: Annotated[int, Meta(ge=0, le=1000 * PROGRESS_DEADLINE_S_MAX)] = 0
    """How long a rollout may go without anything becoming ready; 0 = for ever."""
    auto_rollback: bool = False


AT_ONCE = Update()


class Timetable(Struct, frozen=True, gc=False, array_like=True):
    """When a batch runs, over and over; without a schedule it runs once, as soon as there is room."""

    schedule: str = ""
    """Minute, hour, day, month and weekday, as crontab(5) has them."""
    zone: str = "UTC"
    """Of the tz database: whose hours are meant."""
    overlap: Literal["Forbid", "Replace"] = "Forbid"
    """When the last run has not ended: leave the new one out, or end the last one first."""


ONCE = Timetable()


class ResolvedJob(Struct, frozen=True, gc=False, array_like=True):
    """A job file after its defaults and units are worked out; what SubmitJob carries."""

    workload: Workload
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)]
    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    restart_policy: RestartPolicy
    backoff_limit: Annotated[int, Meta(ge=-1, le=BACKOFF_LIMIT_MAX)]
    """Failed attempts of one allocation before it stays failed; -1 = no bound."""
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    """Higher is placed first."""
    node_selector: tuple[tuple[str, str], ...] = ()
    """Labels that a node must have, sorted."""
    tolerations: tuple[Toleration, ...] = ()
    rules: Rules = NO_RULES
    update: Update = AT_ONCE
    gpu_thousandths: Annotated[int, Meta(ge=0, le=1000 * GPUS_MAX)] = 0
    """Whole GPUs, or less than one."""
    preemption: Literal["PreemptLowerPriority", "Never"] = "PreemptLowerPriority"
    """Whether work of lower priority has to go where there is no room otherwise."""
    gang: bool = False
    """All allocations that wait are placed by one plan, or none."""
    timetable: Timetable = ONCE
    storage_bytes: Amount = 0
    extended: Extended = {}
    pool: str = DEFAULT_POOL
    """Whose nodes it may go to; `ALL_POOLS` for every one."""
    profile: str = ""
    """By which nodes are chosen; "": that of its namespace or the cluster."""
    available_min: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """Allocations that preemption and drains have to leave available (`scheduler.state.budgets`)."""

    @property
    def stays_s(self) -> int:
        """Of its tolerations that end, how long the shortest lasts (seconds); 0: none ends."""
        return min((each.seconds for each in self.tolerations if each.seconds is not UNSET), default=0)


class Gpus(Struct, frozen=True, gc=False, array_like=True):
    """The GPUs of a node, which are all of one model."""

    count: Annotated[int, Meta(ge=0, le=GPUS_MAX)] = 0
    model: LabelValue = ""


NO_GPUS = Gpus()
GPU_LABEL = "skerry/gpu"
"""Every node with GPUs has it; its value is their model."""


class GpuShare(Struct, frozen=True, gc=False, array_like=True):
    """What an attempt has of its node's GPUs."""

    devices: tuple[int, ...]
    """From 0 on."""
    thousandths: int
    """Of each."""


class Capacity(Struct, frozen=True, gc=False, array_like=True):
    """Amounts: what a node offers, or what is booked of it (`scheduler.dimensions`)."""

    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    storage_bytes: Amount = 0
    """Of its disk, for what workloads write there."""
    extended: Extended = {}


class AllocationState(StrEnum):
    """Life of one attempt, as committed (table in `scheduler.lifecycle`)."""

    PLACED = "placed"
    RUNNING = "running"
    STOPPING = "stopping"
    COMPLETE = "complete"
    FAILED = "failed"
    STOPPED = "stopped"
    LOST = "lost"
    UNKNOWN = "unknown"


class ExitReason(StrEnum):
    """Why a workload ended, by the node's own evidence."""

    EXITED = "exited"
    SIGNALED = "signaled"
    OOM = "oom"
    STOPPED = "stopped"
    START_FAILED = "start-failed"
    LOST = "lost"
    LEASE = "lease"
    """Its node ended it because the node's lease had run out."""
    TIMEOUT = "timeout"
    """Its node ended it because it had run for as long as it may."""


class Exit(Struct, frozen=True, gc=False):
    """How a workload ended.  `code` and `signal` are None unless `status_known`."""

    code: int | None
    signal: int | None
    reason: str
    status_known: bool
    detail: str = ""


class NodeState(StrEnum):
    """Whether a node takes new work."""

    READY = "ready"
    CORDONED = "cordoned"
    DRAINING = "draining"
    """Takes no new work, and what runs there moves away as far as its jobs allow."""


def job_id(namespace: str, name: str) -> str:
    """``namespace/name``, the key of a job."""
    return f"{namespace}/{name}"


def allocation_id(namespace: str, name: str, index: int) -> str:
    """``namespace/name.index``, the key of one slot of a job."""
    return f"{namespace}/{name}.{index}"

"""The core data types: jobs, workloads, placement rules, node capacity and allocation states, with their limits.

Fields that mean the same as in Kubernetes have Kubernetes' names. Fields specific to Skerry use snake case. CPU is in
millicores, memory in bytes, and times in the unit that their name ends with.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from ipaddress import IPv4Network
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import astuple, replace

from cluster.config.quantities import UnitError
from cluster.runtime.exits import Exit as Exit  # defined there because the sandboxer cannot import this package
from scheduler.model.batch import BACKOFF_LIMIT_MAX as BACKOFF_LIMIT_MAX
from scheduler.model.batch import NO_BATCH_RULES, BatchRules
from scheduler.model.containers.task import NAME_PATTERN as NAME_PATTERN
from scheduler.model.containers.task import Name as Name
from scheduler.model.containers.task import PortNumber as PortNumber
from scheduler.model.containers.task import Task, is_pod
from scheduler.model.features.autoscaling import Autoscaling
from scheduler.model.features.sites import SitePreferences
from scheduler.model.pins import NO_PINS, Pins
from scheduler.model.units import CPUS_MAX, GPUS_MAX, NUMA_NODES_MAX, whole_number

PoolName = Annotated[str, Meta(pattern=rf"^(?!all$){NAME_PATTERN[1:]}", description="DNS label other than all")]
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

_OCTET = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = rf"({_OCTET}\.){{3}}{_OCTET}"
Ipv4Address = Annotated[str, Meta(pattern=rf"^({_IPV4})?$(?!\n)")]
"""An IPv4 address, or ""."""
ShortText = Annotated[str, Meta(max_length=262)]
Cidr = Annotated[
    str,
    Meta(pattern=rf"^{_IPV4}/(3[0-2]|[12]?[0-9])$(?!\n)", max_length=18, description="IPv4 range, such as 10.0.0.0/8"),
]
RulePort = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?(/(TCP|UDP))?$(?!\n)",
        max_length=67,
        description="port, such as http, 53/UDP or 8000-8100",
    ),
]

EXTENDED_MAX = 16
"""Maximum number of extended resources per node or job."""
UNITS_MAX = 1_000_000_000
"""Maximum amount of one extended resource."""
REPLICAS_MAX = 100_000
GANG_MAX = 256
DEADLINE_REPLICAS_MAX = 256
DURATION_MS_MAX = 365 * 86_400_000
"""Limit of an estimate, and of a deadline that is given as a duration."""
UNIX_MS_MAX = 1 << 47
LABELS_MAX = 64
TAINTS_MAX = 64
TOLERATIONS_MAX = 64
TOLERATION_S_MAX = 1_000_000_000
TERMS_MAX = 32
REQUIREMENTS_MAX = 32
VALUES_MAX = 256
PRIORITY_MAX = 1_000_000_000
MIN_READY_S_MAX = 3_600
PROGRESS_DEADLINE_S_MAX = 86_400
SPREAD_MAX = 1_000_000
"""Limit of maxSkew and minDomains. `TERMS_MAX` such skews in 32-bit fixed point fit in int64."""
PORTS_MAX = 64
NETWORK_RULES_MAX = 64
DEPENDENCIES_MAX = 32
DEFAULT_POOL = "default"
"""The pool of nodes and jobs that do not name one."""
ALL_POOLS = "all"
"""The pool name that lets a job run in any pool."""
NODE_LABEL = "skerry/node"
"""The label that holds each node's name."""
HOSTNAME_LABEL = "kubernetes.io/hostname"
"""Kubernetes' name for `NODE_LABEL`."""
POOL_LABEL = "skerry/pool"
"""The label that holds each node's pool."""
POD_NAME_LABEL = "statefulset.kubernetes.io/pod-name"
POD_INDEX_LABEL = "apps.kubernetes.io/pod-index"
COMPLETION_INDEX_LABEL = "batch.kubernetes.io/job-completion-index"
JOB_LABEL = "skerry/job"
"""The label that holds the job's name on all its workloads."""
ALL_NAMESPACES = "*"
"""The namespace of a network rule that matches every namespace."""
NAMESPACE_NAME = "kubernetes.io/metadata.name"
"""The only label of a namespace. Its value is the namespace's name."""
OUT_OF_SERVICE = "skerry/out-of-service"
"""The taint by which an operator asserts that a lost node is powered off."""
LEAVING = "skerry/leaving"
"""The taint of a node whose agent is shutting down and stopping its workloads."""
DISK_PRESSURE = "skerry/disk-pressure"
"""A taint of a node whose disk is full."""
UNHEALTHY = "skerry/unhealthy"
"""The taint of a node that cannot start or connect workloads. Its value names the agent's check that fails."""


AMOUNT_MAX = 1 << 60
Amount = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
"""A resource amount. The sum of two fits in int64."""
Extended = Annotated[dict[ResourceName, Annotated[int, Meta(ge=1, le=UNITS_MAX)]], Meta(max_length=EXTENDED_MAX)]
"""Extended resources: whole-number amounts by name."""


Percentage = Annotated[
    str, Meta(pattern=r"^(100|[1-9]?[0-9])%$(?!\n)", max_length=4, description="percentage, such as 25%")
]
Share = Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | Percentage
"""A number of allocations, or a percentage of a job's replicas."""


class RestartPolicy(StrEnum):
    """When an exited workload is started again."""

    ALWAYS = "Always"
    ON_FAILURE = "OnFailure"
    NEVER = "Never"


class TaintEffect(StrEnum):
    """The effect of a taint on workloads that do not tolerate it."""

    NO_SCHEDULE = "NoSchedule"
    PREFER_NO_SCHEDULE = "PreferNoSchedule"
    NO_EXECUTE = "NoExecute"


class Taint(Struct, frozen=True, gc=False, array_like=True):
    """Keeps workloads off a node. A node has at most one taint per key and effect."""

    key: LabelKey
    value: LabelValue
    effect: TaintEffect


class Toleration(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The taints that a job tolerates. An empty key (with Exists) or an empty effect matches all.

    ``Gt`` and ``Lt`` match if the taint's value is an integer greater or less than `value`.
    """

    key: Annotated[str, Meta(pattern=rf"(^$(?!\n))|{LABEL_KEY_PATTERN}", max_length=KEY_MAX)] = ""
    operator: Literal["Equal", "Exists", "Gt", "Lt"] = "Equal"
    value: LabelValue = ""
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] = ""
    seconds: Annotated[int, Meta(ge=1, le=TOLERATION_S_MAX)] | UnsetType = field(
        default=UNSET, name="tolerationSeconds"
    )
    """How long a running workload may stay after the taint is added. Unset means forever, and is not encoded."""


class Requirement(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A condition on one label, as in Kubernetes' ``matchExpressions``.

    ``NotIn`` and ``DoesNotExist`` match if the label is missing. ``Gt`` and ``Lt`` compare integers.
    """

    key: LabelKey
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"]
    values: Annotated[tuple[LabelValue, ...], Meta(max_length=VALUES_MAX)] = ()


def accepts(requirement: Requirement, value: str | None) -> bool:
    """Return whether a label value satisfies the requirement. None stands for a missing label."""
    operator, values = requirement.operator, requirement.values
    if operator == "In":
        return value is not None and value in values
    if operator == "NotIn":
        return value is None or value not in values
    if operator == "Exists":
        return value is not None
    if operator == "DoesNotExist":
        return value is None
    have = None if value is None else whole_number(value)
    bound = whole_number(values[0]) if values else None
    if have is None or bound is None:
        return False
    return have > bound if operator == "Gt" else have < bound


def matches(requirements: Sequence[Requirement] | None, labels: Mapping[str, str]) -> bool:
    """Return whether the labels meet all requirements. `None` matches nothing, an empty selector everything."""
    if requirements is None:
        return False
    return all(accepts(requirement, labels.get(requirement.key)) for requirement in requirements)


class NodeTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Matches the nodes that meet all requirements. An empty term matches no node."""

    match_expressions: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()
    match_fields: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()
    """Requirements on node fields. Only ``metadata.name`` is supported."""


class WeightedNodeTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A preferred node term and its weight."""

    weight: Annotated[int, Meta(ge=1, le=100)]
    preference: NodeTerm


class LabelSelector(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Selects workloads by label. An empty selector matches all."""

    match_labels: Annotated[dict[LabelKey, LabelValue], Meta(max_length=REQUIREMENTS_MAX)] = field(default_factory=dict)
    match_expressions: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = ()

    def requirements(self) -> tuple[Requirement, ...]:
        """Return the whole selector as a tuple of requirements."""
        equal = [Requirement(key, "In", (value,)) for key, value in sorted(self.match_labels.items())]
        return (*equal, *self.match_expressions)


class PodAffinityTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """Selects the workloads in the same `topology_key` domain. Without a label selector it matches none."""

    topology_key: LabelKey
    label_selector: LabelSelector | None = None
    namespaces: Annotated[tuple[Name, ...], Meta(max_length=TERMS_MAX)] = ()
    namespace_selector: LabelSelector | None = None
    """If neither this nor `namespaces` is set, the term applies to the workload's own namespace."""


class WeightedPodAffinityTerm(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """A preferred pod affinity or anti-affinity term and its weight."""

    weight: Annotated[int, Meta(ge=1, le=100)]
    pod_affinity_term: PodAffinityTerm


class PodAffinityRules(Struct, frozen=True, gc=False, array_like=True):
    """A workload's required and preferred pod affinity and anti-affinity terms."""

    required: tuple[PodAffinityTerm, ...] = ()
    required_anti: tuple[PodAffinityTerm, ...] = ()
    preferred: tuple[WeightedPodAffinityTerm, ...] = ()
    preferred_anti: tuple[WeightedPodAffinityTerm, ...] = ()


class SpreadConstraint(Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename="camel"):
    """How evenly workloads are to be spread over the domains of `topology_key`."""

    topology_key: LabelKey
    max_skew: Annotated[int, Meta(ge=1, le=SPREAD_MAX)] = 1
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"] = "DoNotSchedule"
    label_selector: LabelSelector | None = None
    min_domains: Annotated[int, Meta(ge=1, le=SPREAD_MAX)] | None = None
    node_affinity_policy: Literal["Honor", "Ignore"] = "Honor"
    node_taints_policy: Literal["Honor", "Ignore"] = "Ignore"


class IoLimits(Struct, frozen=True, gc=False, array_like=True):
    """Bytes and operations per second on each disk. 0 means no limit."""

    read_bps: Amount = 0
    write_bps: Amount = 0
    read_iops: Amount = 0
    write_iops: Amount = 0


class Limits(Struct, frozen=True, gc=False, array_like=True):
    """The limits that the node enforces. 0 means no limit."""

    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    storage_bytes: Amount = 0
    """Ephemeral storage. 0 means that the request, if any, is the limit."""
    io: IoLimits = IoLimits()


class ContainerAmounts(Struct, frozen=True, gc=False, array_like=True):
    """The limits and requests of one container."""

    name: str
    """Empty for the main container."""
    limits: Limits
    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    storage_bytes: Amount


class PortMapping(Struct, frozen=True, gc=False, rename="camel"):
    """A port of a workload, and where its node publishes it."""

    name: str
    """Empty if the job file gives none."""
    protocol: str
    container_port: int
    host_port: int


class PortMatch(Struct, frozen=True, gc=False):
    """One entry of `NetworkRule.ports`: a port name, or the numbers from `first` to `last`."""

    protocols: tuple[str, ...]
    name: str = ""
    first: int = 0
    last: int = 0

    @classmethod
    def parse(cls, port: int | str) -> PortMatch:
        """Parse ``80``, ``53/UDP``, ``8000-8100`` or ``http``. Raises ValueError for an invalid number or range."""
        text, _, protocol = str(port).partition("/")
        protocols = (protocol,) if protocol else ("TCP", "UDP")
        if not (numbers := re.fullmatch(r"([0-9]+)(?:-([0-9]+))?", text)):
            return cls(protocols, name=text)
        first, last = int(numbers[1]), int(numbers[2] or numbers[1])
        if not 1 <= first <= last <= 65535:
            raise ValueError(f"{text} is not a port or an ascending range of ports from 1 to 65535")
        return cls(protocols, first=first, last=last)


class NetworkRule(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Allows connections from or to some peers: workloads that are selected by namespace and label, or a range."""

    namespace: Annotated[str, Meta(pattern=rf"(^\*$(?!\n))|{NAME_PATTERN}", max_length=63)] | None = None
    """The peers' namespace, or `*` for all. Default: the job's own."""
    labels: Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)] = field(default_factory=dict)
    """Labels that the peers must have. Every job has the label `skerry/job` with its name."""
    expressions: Annotated[tuple[Requirement, ...], Meta(max_length=REQUIREMENTS_MAX)] = field(
        default=(), name="matchExpressions"
    )
    """Further conditions on the peers' labels. The key `kubernetes.io/metadata.name` is their namespace."""
    cidr: Cidr | None = None
    """The peers' address range, instead of a namespace and labels. `0.0.0.0/0` is everyone."""
    excluded: Annotated[tuple[Cidr, ...], Meta(max_length=TERMS_MAX)] = field(default=(), name="except")
    """The parts of `cidr` that the rule does not allow."""
    ports: Annotated[tuple[PortNumber | RulePort, ...], Meta(max_length=PORTS_MAX)] = ()
    """The destination's ports, such as `80`, `53/UDP`, `8000-8100` or a port's name. Default: all traffic."""

    def __post_init__(self) -> None:
        """Raise ValueError if the fields contradict each other. This also runs on decoding."""
        if self.cidr is None and self.excluded:
            raise ValueError("except needs a cidr")
        if self.cidr is not None and (self.namespace or self.labels or self.expressions):
            raise ValueError("a rule has either a cidr, or a namespace and labels; write two rules")
        for part in self.excluded:
            if not IPv4Network(part, strict=False).subnet_of(IPv4Network(self.cidr, strict=False)):
                raise ValueError(f"except: {part} is not within {self.cidr}")
        for port in self.ports:
            PortMatch.parse(port)


NetworkRules = Annotated[tuple[NetworkRule, ...], Meta(max_length=NETWORK_RULES_MAX)]


class Workload(Struct, frozen=True, gc=False, array_like=True):
    """Everything a node needs to start one allocation."""

    job: str
    namespace: str
    kind: str
    task: Task
    limits: Limits
    ports: tuple[tuple[str, Annotated[int, Meta(ge=0, le=65535)]], ...]
    """(name, host port). The name may be empty. Host port 0 is dynamic: `Assignment.ports` has the real one."""
    on_disconnect: str
    network: str = ""
    """host | none | bridge; empty: bridge where the node has one, else host."""
    container_ports: tuple[PortNumber, ...] = ()
    """One for each of `ports`, or empty if they equal the host ports."""
    protocols: tuple[str, ...] = ()
    """TCP | UDP, one for each of `ports`; empty: all TCP."""
    subdomain: Name | None = None
    """The service under which its allocations have their full names. None means the job's own name."""
    amounts: tuple[ContainerAmounts, ...] = ()
    """Each container's own resources, the main one's first. Empty if `limits` and the job's requests apply to all."""
    indexed: bool = False
    """Whether its containers get their allocation's ordinal in ``JOB_COMPLETION_INDEX``."""
    naming: Literal["Pod", "StatefulSet"] | None = None
    """`ResolvedJob.kubernetes_kind`, if the downward API gives that kind another name or further labels."""

    def __post_init__(self) -> None:
        """Raise ValueError if the port fields are inconsistent. This also runs on decoding."""
        count = len(self.ports)
        if len(self.protocols) not in (0, count) or len(self.container_ports) not in (0, count):
            raise ValueError("protocols and container ports must be empty or have one entry per port")
        if count > 1 and len(dict.fromkeys(static := self.host_ports())) < len(static):
            raise ValueError("a workload's ports must be unique")
        if count and not self.container_ports and not all(number for _, number in self.ports):
            raise ValueError("a dynamic host port needs a container port")

    def host_ports(self) -> tuple[tuple[int, str], ...]:
        """Return (number, protocol) for each static host port."""
        return tuple((port.host_port, port.protocol) for port in self.port_mappings() if port.host_port)

    @property
    def has_own_names(self) -> bool:
        """Whether its job chose a hostname, a subdomain or Docker's names."""
        return bool(self.subdomain or self.task.hostname or self.task.docker_names)

    @property
    def needs_address(self) -> bool:
        """Whether it takes an address from its node's subnet, if the node has one."""
        return self.network in ("", "bridge")

    def port_mappings(self, dynamic: Iterable[int] = ()) -> tuple[PortMapping, ...]:
        """Return all ports. The dynamic ones take their host ports from `dynamic` in order, or else have 0."""
        if not self.ports:
            return ()
        protocols, assigned = self.protocols or ("TCP",) * len(self.ports), iter(dynamic)
        inside = self.container_ports or [number for _, number in self.ports]
        return tuple(
            PortMapping(name, protocol, container, host or next(assigned, 0))
            for (name, host), protocol, container in zip(self.ports, protocols, inside, strict=True)
        )


class PlacementRules(Struct, frozen=True, gc=False, array_like=True):
    """A job's labels, affinity and topology spread constraints."""

    labels: tuple[tuple[str, str], ...] = ()
    """The sorted labels of its workloads, which other jobs' rules can select."""
    node_terms: tuple[NodeTerm, ...] | None = None
    """Required node affinity: one term must match. None means no requirement."""
    node_preferences: tuple[WeightedNodeTerm, ...] = ()
    pod_affinity: PodAffinityRules = PodAffinityRules()
    spread: tuple[SpreadConstraint, ...] = ()
    drivers: tuple[tuple[str, str], ...] = ()
    """For ``runtimeClassName: auto``: every driver, with "" or why it is excluded.

    Unless ``process`` is allowed, each of `node_terms` then ends with the requirement for one allowed driver.
    """
    placement: SitePreferences | None = None

    def pod_terms(self) -> tuple[PodAffinityTerm, ...]:
        """Return all terms of pod affinity and anti-affinity, both required and preferred."""
        rules = self.pod_affinity
        weighted = (term.pod_affinity_term for term in (*rules.preferred, *rules.preferred_anti))
        return (*rules.required, *rules.required_anti, *weighted)

    def allowed_drivers(self) -> tuple[str, ...]:
        """Return the drivers that ``auto`` may choose from."""
        return tuple(name for name, excluded in self.drivers if not excluded)


NO_RULES = PlacementRules()


class UpdatePolicy(Struct, frozen=True, gc=False, array_like=True):
    """How allocations are replaced during a rolling update or a drain."""

    unavailable_max: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """How many allocations may be unavailable at a time. If `surge_max` is 0 too, all are replaced at once."""
    ready_ms: Annotated[int, Meta(ge=0, le=1000 * MIN_READY_S_MAX)] = 0
    """How long a new allocation must pass its probes before a rollout or drain counts on it."""
    canary: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    deadline_ms: Annotated[int, Meta(ge=0, le=1000 * PROGRESS_DEADLINE_S_MAX)] = 0
    """How long a rollout may go without an allocation becoming ready, or 0 for no limit."""
    auto_rollback: bool = False
    surge_max: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """How many allocations may run in addition to the replicas."""
    on_delete: bool = False
    """A new revision applies only to new attempts. Restarts and drains still keep to the limits above."""

    @property
    def is_rolling(self) -> bool:
        """Whether allocations are replaced a few at a time."""
        return bool(self.unavailable_max or self.surge_max)


AT_ONCE = UpdatePolicy()


class CronSchedule(Struct, frozen=True, gc=False, array_like=True):
    """The schedule of a periodic batch job. With an empty schedule the job runs once."""

    schedule: Annotated[str, Meta(max_length=128)] = ""
    """Minute, hour, day, month and weekday, as in crontab(5)."""
    zone: Annotated[str, Meta(max_length=64)] = "UTC"
    """The time zone, by its tz database name."""
    overlap: Literal["Allow", "Forbid", "Replace"] = "Forbid"
    """If a run is still active: start another (Allow), skip the new run (Forbid) or stop the active one (Replace)."""
    suspend: bool = False
    """Whether no new runs start."""


NO_CRON = CronSchedule()
CONCURRENT_RUNS_MAX = 10


def run_names(job: str) -> list[str]:
    """Return the names that the overlapping runs of a periodic job can have. The first run is the job itself."""
    return [f"{job}-run-{number}" for number in range(2, CONCURRENT_RUNS_MAX + 1)]


class Proportions(Struct, frozen=True, gc=False, array_like=True):
    """The limits that depend on the number of replicas, as the job file gives them: counts or percentages."""

    unavailable_max: Share | None = None
    """None unless updates are rolling."""
    surge_max: Share = 0
    canary: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    budget_available_min: Share | None = None
    budget_unavailable_max: Share | None = None


FIRST_DEFAULTS_VERSION: Final = 1

_SETTINGS: dict[str, object] = {
    "replicas": 0,
    "priority": 0,
    "update": AT_ONCE,
    "preemption": "PreemptLowerPriority",
    "cron": NO_CRON,
    "profile": "",
    "available_min": 0,
    "ingress": None,
    "egress": None,
    "proportions": Proportions(),
    "depends_on": (),
    "depends_on_start": (),
    "consistency": "strong",
    "autoscaling": None,
    "keep_replicas": False,
    "estimate_ms": 0,
    "deadline_after_ms": 0,
    "deadline_at_ms": 0,
    "defaults_version": FIRST_DEFAULTS_VERSION,
}
"""The fields of a job that can change without restarting attempts, each with a neutral value."""
_DIGEST_FIELDS_MIN: Final = 36
"""The number of fields that a job had in 0.4.0."""


class ResolvedJob(Struct, frozen=True, gc=False, array_like=True):
    """A job with its defaults applied and units converted, as `SubmitJob` carries it.

    The default of a field, here or in a nested struct, is what a stored job means by leaving the field out. It never
    changes. The defaults that users see are in `scheduler.jobspec.defaults`.
    """

    workload: Workload
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)]
    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    restart_policy: RestartPolicy
    backoff_limit: Annotated[int, Meta(ge=-1, le=BACKOFF_LIMIT_MAX)]
    """How many failed attempts are retried, or -1 for no limit: in total for a batch job, else for each allocation."""
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    """Higher is placed first."""
    node_selector: tuple[tuple[str, str], ...] = ()
    """Labels that a node must have, sorted."""
    tolerations: tuple[Toleration, ...] = ()
    rules: PlacementRules = NO_RULES
    update: UpdatePolicy = AT_ONCE
    gpu_thousandths: Annotated[int, Meta(ge=0, le=1000 * GPUS_MAX)] = 0
    """A whole number of GPUs, or a fraction of one."""
    preemption: Literal["PreemptLowerPriority", "Never"] = "PreemptLowerPriority"
    """Whether the job may preempt lower-priority allocations."""
    gang: bool = False
    """Place all pending allocations in one plan, or none."""
    cron: CronSchedule = NO_CRON
    storage_bytes: Amount = 0
    extended: Extended = {}
    pool: str = DEFAULT_POOL
    """The node pool, or `ALL_POOLS`."""
    profile: str = ""
    """The scheduling profile. Empty selects the profile of the namespace or the cluster."""
    available_min: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] = 0
    """The disruption budget: how many allocations preemption and drains must leave available."""
    ingress: NetworkRules | None = None
    """The allowed sources of connections, with every namespace filled in. None allows all."""
    proportions: Proportions = Proportions()
    """What `rollout.scaled` computes `update` and `available_min` from."""
    depends_on: Annotated[tuple[str, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    """The IDs of the jobs that must be ready or complete before this one starts, sorted."""
    consistency: Literal["strong", "available"] = "strong"
    autoscaling: Autoscaling | None = None
    """If set, the autoscaler owns `replicas`. A submission then keeps the current count."""
    estimate_ms: Annotated[int, Meta(ge=0, le=DURATION_MS_MAX)] = 0
    """How long one attempt is expected to take from its placement, or 0 if that is unknown."""
    deadline_after_ms: Annotated[int, Meta(ge=0, le=DURATION_MS_MAX)] = 0
    """The deadline as a duration after the submission or the scheduled time, or 0."""
    deadline_at_ms: Annotated[int, Meta(ge=0, le=UNIX_MS_MAX)] = 0
    """The deadline as a Unix time, or 0."""
    kubernetes_kind: Literal["Pod", "StatefulSet", "ReplicaSet", "ReplicationController"] | None = None
    """The kind of its manifest, where `Workload.kind` and `cron` do not tell it from other kinds."""
    pins: Pins = NO_PINS
    """Apply fills these in. Only a rollback submits a job that has them."""
    egress: NetworkRules | None = None
    """What it may connect to, with every namespace filled in. None means everything."""
    depends_on_start: Annotated[tuple[str, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    """The entries of `depends_on` that only need to have started."""
    batch: BatchRules = NO_BATCH_RULES
    ordered: bool = False
    """Whether each allocation of a service starts only after the earlier ones are ready."""
    keep_replicas: bool = False
    """Whether a submission keeps the count of a service that has this setting too."""
    defaults_version: int = FIRST_DEFAULTS_VERSION
    """The version of the defaults that it was resolved with. Only the API reads it, when a file is submitted again."""

    @property
    def attempt_policy(self) -> RestartPolicy:
        """When an allocation gets a new attempt. As in a Kubernetes Job, Never with retries replaces a failed one."""
        retries = self.backoff_limit > 0 or self.batch.has_failure_rules
        replaces = self.restart_policy is RestartPolicy.NEVER and self.workload.kind == "batch" and retries
        return RestartPolicy.ON_FAILURE if replaces else self.restart_policy

    @property
    def retries_per_allocation(self) -> int:
        """How many failed attempts of one allocation are retried, or -1 if only a limit for the whole job applies."""
        if self.workload.kind != "batch":
            return self.backoff_limit
        return -1 if self.batch.backoff_limit_per_index is None else self.batch.backoff_limit_per_index

    @property
    def owner(self) -> str:
        """The value of its `JOB_LABEL`: its own name, or for an overlapping run the name of the periodic job."""
        return dict(self.rules.labels).get(JOB_LABEL, self.workload.job)

    @property
    def full_kind(self) -> str:
        """The job's kind, such as ``periodic batch job``. A job that is in use cannot change its kind."""
        if self.owner != self.workload.job:
            return f"run of {self.owner}"
        kind = f"{'periodic ' * (self.cron != NO_CRON)}{self.workload.kind} job"
        return f"{self.kubernetes_kind} ({kind})" if self.kubernetes_kind else kind

    @property
    def recreates(self) -> bool:
        """Whether a new revision starts only after the old attempts have ended. That takes a quorum to know."""
        return not (self.update.is_rolling or self.workload.kind == "batch" or self.is_available)

    @property
    def is_interchangeable(self) -> bool:
        """Whether any copy can stand in for any other, so that it does not matter which ordinals the job has."""
        if self.workload.kind != "service" or self.gang or self.ordered or self.kubernetes_kind == "StatefulSet":
            return False
        return not any(volume.local and volume.local.per_allocation for volume in self.workload.task.volumes)

    @property
    def has_deadline(self) -> bool:
        """Whether the job has a deadline, which needs an estimate."""
        return self.estimate_ms > 0 and self.deadline_after_ms + self.deadline_at_ms > 0

    @property
    def is_available(self) -> bool:
        """Whether a replica without a quorum may change and place the job."""
        return self.consistency == "available"

    def runtime_spec(self) -> ResolvedJob:
        """Return the specification without the fields that can change without restarting attempts."""
        batch = replace(self.batch, parallelism=None, job_timeout_seconds=None)
        return replace(self, batch=batch, **_SETTINGS)

    def digest_fields(self) -> tuple[object, ...]:
        """Return the fields to hash. A field that was appended after 0.4.0 is left out while it has its default.

        Digests are stored, such as those of requests, so a new field must not change the digest of an existing job.
        """
        values = astuple(self)
        defaults = self.__struct_defaults__
        count = len(values)
        while count > _DIGEST_FIELDS_MIN and values[count - 1] == defaults[count - 1 - len(values)]:
            count -= 1
        return values[:count]

    def is_grouped_with(self, other: ResolvedJob) -> bool:
        """Return whether the affinity and spread rules of other workloads cannot tell two revisions apart."""
        return (self.rules.labels, self.rules.pod_affinity) == (other.rules.labels, other.rules.pod_affinity)

    def with_settings_of(self, other: ResolvedJob) -> ResolvedJob:
        """Return this revision of a service or system job, with the fields of `other` that change in place."""
        return replace(self, **{name: getattr(other, name) for name in _SETTINGS})

    @property
    def exclusive_cpus(self) -> int:
        """How many CPUs a node with the static CPU policy gives to each allocation alone.

        The job must be Guaranteed (its CPU and memory requests equal its limits) and request whole CPUs. An available
        job gets none, because only a quorum can assign them. Nor does a pod, because a CPU belongs to one cgroup.
        """
        limits = self.workload.limits
        if is_pod(self.workload.task):
            return 0
        if limits.cpu_millicores != self.cpu_millicores or limits.memory_bytes != self.memory_bytes:
            return 0
        return 0 if self.cpu_millicores % 1000 or self.is_available else self.cpu_millicores // 1000

    @property
    def bound_bytes(self) -> int:
        """How much memory a topology policy binds to the NUMA nodes of each allocation's exclusive CPUs."""
        return self.memory_bytes if self.exclusive_cpus else 0

    @property
    def shortest_toleration_s(self) -> int:
        """The shortest ``tolerationSeconds`` of the job, or 0 if it has none."""
        return min(
            (toleration.seconds for toleration in self.tolerations if toleration.seconds is not UNSET), default=0
        )


NumaNode = Annotated[int, Meta(ge=0, lt=NUMA_NODES_MAX)]
GpuIndex = Annotated[int, Meta(ge=0, lt=GPUS_MAX)]
Threads = Annotated[tuple[Annotated[int, Meta(ge=0, lt=CPUS_MAX)], ...], Meta(min_length=1, max_length=16)]


class Cpus(Struct, frozen=True, gc=False, array_like=True):
    """The CPUs that a node can assign exclusively. There are none unless it has the static CPU policy."""

    cores: Annotated[tuple[tuple[NumaNode, Threads], ...], Meta(max_length=CPUS_MAX)] = ()
    """(NUMA node, the IDs of its hardware threads) for each core, without the reserved CPUs."""
    policy: Literal["none", "best-effort", "restricted", "single-numa-node"] = "none"
    """The topology policy. It also applies to GPUs, even without `cores`."""
    memory_bytes: Annotated[tuple[Amount, ...], Meta(max_length=NUMA_NODES_MAX)] = ()
    """By NUMA node, the memory that the policy can bind to allocations with exclusive CPUs. Empty binds none."""

    def __post_init__(self) -> None:
        """Raise ValueError if a CPU is listed twice. This also runs on decoding."""
        listed = [cpu for _, threads in self.cores for cpu in threads]
        if len(dict.fromkeys(listed)) < len(listed):
            raise ValueError("a CPU belongs to one core")


NO_CPUS = Cpus()
CPU_POLICY_LABEL = "skerry/cpu-policy"
"""``static`` on the nodes that assign exclusive CPUs."""
TOPOLOGY_POLICY_LABEL = "skerry/topology-policy"
"""The label that holds a node's topology policy."""


class Gpus(Struct, frozen=True, gc=False, array_like=True):
    """The GPUs of a node, which are all of one model."""

    count: Annotated[int, Meta(ge=0, le=GPUS_MAX)] = 0
    model: LabelValue = ""
    places: Annotated[tuple[tuple[NumaNode, GpuIndex], ...], Meta(max_length=GPUS_MAX)] = ()
    """(NUMA node, PCIe switch) for each GPU. Empty if the topology is unknown."""
    nvlinks: Annotated[tuple[tuple[GpuIndex, GpuIndex], ...], Meta(max_length=GPUS_MAX * GPUS_MAX)] = ()
    """The pairs of GPUs that NVLink joins."""

    def __post_init__(self) -> None:
        """Raise ValueError if the topology does not match `count`. This also runs on decoding."""
        if len(self.places) not in (0, self.count) or any(max(pair) >= len(self.places) for pair in self.nvlinks):
            raise ValueError("the topology must list every GPU, and link no other")


NO_GPUS = Gpus()
GPU_LABEL = "skerry/gpu"
"""The label that holds a node's GPU model."""


class GpuShare(Struct, frozen=True, gc=False, array_like=True):
    """The GPUs assigned to an attempt."""

    devices: tuple[int, ...]
    """Device indexes, starting at 0."""
    thousandths: int
    """The share of each device."""


class BoundMemory(Struct, frozen=True, gc=False, array_like=True):
    """The memory of an attempt that is confined to some NUMA nodes."""

    numa_nodes: tuple[int, ...]
    """In ascending order."""
    size_bytes: int


class Capacity(Struct, frozen=True, gc=False, array_like=True):
    """Resource amounts: a node's capacity, or a request."""

    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    storage_bytes: Amount = 0
    """Ephemeral disk storage."""
    extended: Extended = {}


class AllocationState(StrEnum):
    """The committed state of an attempt. `lifecycle.TRANSITIONS` lists the transitions."""

    PLACED = "placed"
    RUNNING = "running"
    STOPPING = "stopping"
    COMPLETE = "complete"
    FAILED = "failed"
    STOPPED = "stopped"
    LOST = "lost"
    UNKNOWN = "unknown"


class ExitReason(StrEnum):
    """Why a workload exited, as its node observed it."""

    EXITED = "exited"
    SIGNALED = "signaled"
    OOM = "oom"
    STOPPED = "stopped"
    START_FAILED = "start-failed"
    NODE_FAULT = "node-fault"
    """The program never ran, because of a fault of the node such as a full disk. This uses up no retry."""
    LOST = "lost"
    LEASE = "lease"
    """The node stopped it because the node's lease expired."""
    TIMEOUT = "timeout"
    """The node stopped it because it exceeded its active deadline."""
    EVICTED = "evicted"
    """The node stopped it because it exceeded a storage limit, or its PID request while PIDs were short."""
    UNHEALTHY = "unhealthy"
    """The node stopped it because its liveness or startup probe failed."""
    KILLED = "killed"
    """A chaos fault killed it. This uses up no retry, and its restart has no backoff."""


class ContainerStatus(Struct, frozen=True, gc=False):
    """One container of an attempt. An only container is listed from its first restart on."""

    name: Name
    state: Literal["waiting", "running", "exited"]
    """`waiting` is before its first start or a restart."""
    ready: bool
    pid: Annotated[int, Meta(ge=0, le=1 << 31)]
    """0 unless it is running."""
    restarts: Annotated[int, Meta(ge=0, le=1 << 31)]
    """How often the node has restarted it within this attempt."""
    failures: Annotated[int, Meta(ge=0, le=1 << 31)]
    """How many of its exits count against `backoffLimit`."""
    streak: Annotated[int, Meta(ge=0, le=1 << 31)]
    """If it is due for a restart: how many of its runs in a row were short."""
    last_exit: Exit | None

    @property
    def awaits_restart(self) -> bool:
        """Whether it has exited, and its node will start it again."""
        return self.state == "waiting" and self.last_exit is not None

    @property
    def is_handed_back(self) -> bool:
        """Whether its node waited for the backoff and then ended the attempt, so that it can restart elsewhere."""
        return self.state == "exited" and self.streak > 0


def restarts_of(containers: tuple[ContainerStatus, ...]) -> int:
    """Return how often the node has restarted the containers of an attempt."""
    return sum(container.restarts for container in containers)


class NodeState(StrEnum):
    """Whether a node accepts new allocations."""

    READY = "ready"
    CORDONED = "cordoned"
    DRAINING = "draining"
    """Accepts no new allocations, and existing ones move away as their jobs' budgets allow."""


def job_id(namespace: str, name: str) -> str:
    """Return a job's ID, ``namespace/name``."""
    return f"{namespace}/{name}"


def allocation_id(namespace: str, name: str, index: int) -> str:
    """Return an allocation's ID, ``namespace/name.index``."""
    return f"{namespace}/{name}.{index}"


_KEY: Final = re.compile(LABEL_KEY_PATTERN)
_VALUE: Final = re.compile(LABEL_VALUE_PATTERN)


def parse_taint(text: str) -> Taint:
    """Parse ``key=value:Effect`` or ``key:Effect``. Raises UnitError."""
    pair, colon, effect = text.rpartition(":")
    if not colon or effect not in tuple(TaintEffect):
        raise UnitError(
            f"{text[:80]!r} is not a taint", hint=f"write key=value:EFFECT, one of {', '.join(TaintEffect)}"
        )
    key, value = _split_pair(pair)
    return Taint(key, value, TaintEffect(effect))


def parse_label(text: str) -> tuple[str, str]:
    """Parse ``key=value``. Raises UnitError."""
    if "=" not in text:
        raise UnitError(f"{text[:80]!r} is not a label", hint="write key=value, or key- to remove it")
    return _split_pair(text)


def check_labels(labels: Mapping[str, str]) -> None:
    """Raise UnitError if a label key or value is invalid."""
    for key, value in labels.items():
        _split_pair(f"{key}={value}")


def format_taint(taint: Taint) -> str:
    """Format a taint as ``key=value:Effect``, or ``key:Effect`` if it has no value."""
    return f"{taint.key}={taint.value}:{taint.effect}" if taint.value else f"{taint.key}:{taint.effect}"


def _split_pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    if not _KEY.fullmatch(key):
        raise UnitError(
            f"{key[:80]!r} is not a label key",
            hint="use letters, digits, - _ . and optionally a prefix such as example.org/",
        )
    if not _VALUE.fullmatch(value):
        raise UnitError(f"{value[:80]!r} is not a label value", hint="use at most 63 letters, digits, - _ .")
    return key, value

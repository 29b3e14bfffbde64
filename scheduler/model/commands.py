"""The commands in the Raft log, with their encoding. Every change of replicated state is one of them.

A command carries all times, IDs and choices, so that apply is deterministic. `time_ms` is the proposer's Unix time in
milliseconds. It is used for display and timers, never for safety.
Apply replaces one that is far from the leader's time.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster import compatibility
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.errors import REASON_MAX, BadCommand, CommandTooNew
from scheduler.model.applications import ApplicationId
from scheduler.model.choices import Choice
from scheduler.model.containers.drivers import Isolation
from scheduler.model.containers.images import ImageNames
from scheduler.model.containers.task import (
    CONTAINERS_MAX,
    INIT_CONTAINERS_MAX,
    KEYS_MAX,
    DataKey,
    ObjectName,
    VolumeName,
)
from scheduler.model.features.learning import LearnedPolicy, Mode, PolicyDecision
from scheduler.model.features.rebalancing import MOVES_MAX, RebalancePolicy, Strategy
from scheduler.model.features.sites import CarbonSeries, Latencies, NodeFacts
from scheduler.model.migration import REPORTS_MAX, TIMEOUT_MS, TIMEOUT_MS_MAX, MigrationReport, Move, Why
from scheduler.model.networking.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.pins import ImageDigest, ImageName
from scheduler.model.provisional import JobMerge, ProvisionalIndex
from scheduler.model.resources import CpuPercent, MemoryPercent
from scheduler.model.secrets import Kind
from scheduler.model.types import (
    DEFAULT_POOL,
    LABELS_MAX,
    NO_CPUS,
    NO_GPUS,
    REPLICAS_MAX,
    TAINTS_MAX,
    Capacity,
    ContainerStatus,
    Cpus,
    Exit,
    Gpus,
    Ipv4Address,
    LabelKey,
    LabelValue,
    Name,
    PoolName,
    ResolvedJob,
    ShortText,
    Taint,
)
from scheduler.model.volumes import Entries

RULES_OF_0_4_0 = 18
"""The rules of every entry of 0.3.0 and 0.4.0. Those carry a lower number, which had another meaning."""
COMMAND_BYTES_MAX = 1 << 20
ATOMIC_JOBS_MAX = 64
STAMP_US_MAX = 1 << 58

TimeMs = Annotated[int, Meta(ge=0, le=1 << 47)]
"""Up to the year 6429, which `datetime` can represent."""
Text = Annotated[str, Meta(max_length=4096)]
Identity = Annotated[str, Meta(min_length=1, max_length=253)]
Sequence = Annotated[int, Meta(ge=-1, le=1 << 62)]
Epoch = Annotated[int, Meta(ge=0, le=1 << 62)]
Serial = Annotated[int, Meta(ge=0, le=1 << 62)]
LOCK_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"
LockName = Annotated[str, Meta(pattern=LOCK_PATTERN)]
TTL_MS_MIN, TTL_MS_MAX = 1_000, 3_600_000
TtlMs = Annotated[int, Meta(ge=TTL_MS_MIN, le=TTL_MS_MAX)]
Labels = Annotated[dict[LabelKey, LabelValue], Meta(max_length=LABELS_MAX)]
QUOTAS_MAX = 64
QuotaName = Annotated[str, Meta(min_length=1, max_length=253)]
Quota = Annotated[dict[QuotaName, Annotated[int, Meta(ge=0, le=1 << 60)]], Meta(max_length=QUOTAS_MAX)]
"""Quotas by resource name, and shares by the name of the limit."""
WEIGHT_MAX = 1_000_000
Taints = Annotated[tuple[Taint, ...], Meta(max_length=TAINTS_MAX)]


class RegisterNode(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """Register or re-register a node. `incarnation` is a random ID of its sandboxer process."""

    node: Identity
    incarnation: Identity
    boot_id: Identity
    capacity: Capacity
    isolation: ShortText
    isolation_why: Text
    address: ShortText
    time_ms: TimeMs
    labels: Labels = {}
    taints: Taints = ()
    installation: ShortText = ""
    """The random ID of the agent's data directory, or "" if it has none."""
    gpus: Gpus = NO_GPUS
    pool: PoolName = DEFAULT_POOL
    bridge: bool = True
    """Whether the node has a bridge network. Without one, workloads use the host network by default."""
    cpus: Cpus = NO_CPUS
    network: ClusterNetwork | None = None
    """The proposing replica's network settings. With them, a node that has a bridge gets a subnet."""


class SubmitJob(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """Create or update a job. Idempotent by (namespace, job, request ID)."""

    job: ResolvedJob
    request_id: ShortText
    expected_version: int
    """Compare-and-set on the job's version: -1 accepts any, and 0 requires a new job."""
    time_ms: TimeMs
    traceparent: ShortText = ""
    """The W3C trace context of the request, if it is being traced."""
    plan: Plan | None = None
    """The job's first placements. They are ignored unless this entry creates the job."""


class SubmitJobs(Struct, frozen=True, gc=False, array_like=True, tag=130):
    """Create or update all of these jobs, or none. Idempotent like `SubmitJob`."""

    jobs: Annotated[tuple[tuple[ResolvedJob, int], ...], Meta(min_length=1, max_length=ATOMIC_JOBS_MAX)]
    """(job, expected version) pairs, as in `SubmitJob`."""
    request_id: ShortText
    time_ms: TimeMs


class AdvanceTime(Struct, frozen=True, gc=False, array_like=True, tag=131):
    """Change nothing but the log's timestamp, so that all earlier times can be read."""


class RecordRevert(Struct, frozen=True, gc=False, array_like=True, tag=231):
    """Refuse all later commands of this generation, because `witness` has proven that committed entries were lost."""

    witness: Text


class UpgradeState(Struct, frozen=True, gc=False, array_like=True, tag=232):
    """A part of the snapshot with which a cluster begins under new rules. See `scheduler.replication.upgrade`."""

    index: Epoch
    term: Epoch
    """The position of the snapshot in the log."""
    offset: Serial
    data: bytes
    is_last: bool


class StopJob(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """Stop a job and all its live allocations."""

    namespace: str
    name: str
    request_id: ShortText
    time_ms: TimeMs


class PurgeJob(Struct, frozen=True, gc=False, array_like=True, tag=230):
    """Garbage-collect one finished job now."""

    namespace: str
    name: str
    time_ms: TimeMs


class ScaleJob(Struct, frozen=True, gc=False, array_like=True, tag=98):
    """Change a job's number of replicas without restarting any. Idempotent like `SubmitJob`."""

    namespace: str
    name: str
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)]
    request_id: ShortText
    time_ms: TimeMs


class AutoscaleJob(Struct, frozen=True, gc=False, array_like=True, tag=140):
    """Apply a decision of the autoscaler, unless the job has changed since the decision was made."""

    job: ShortText
    version: Epoch
    submitted_index: Epoch
    """The log index of the job's last change. Unlike a version, it does not recur in a later job of the same name."""
    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX)]
    reason: Text
    time_ms: TimeMs


class AddGateway(Struct, frozen=True, gc=False, array_like=True, tag=141):
    """Make the autoscaler wait for a gateway's traffic reports, and the nodes accept its connections."""

    name: Identity
    address: Ipv4Address = ""


class RemoveGateway(Struct, frozen=True, gc=False, array_like=True, tag=142):
    """Stop waiting for a gateway, unless it has been added again since `added_index`."""

    name: Identity
    added_index: Epoch


class RestartJob(Struct, frozen=True, gc=False, array_like=True, tag=99):
    """Replace a job's allocations according to its update strategy. Idempotent like `SubmitJob`."""

    namespace: str
    name: str
    request_id: ShortText
    time_ms: TimeMs


class QuarantineJob(Struct, frozen=True, gc=False, array_like=True, tag=70):
    """Suspend scheduling of a job after an internal error. Ignored unless the job is still at `version`."""

    job: Identity
    version: Serial
    reason: Annotated[str, Meta(min_length=1, max_length=REASON_MAX)]
    time_ms: TimeMs


LEASE_EXPIRED = -1
"""The leader puts this in place of `Placement.node_generation`, so that apply rejects the placement."""


class Placement(Struct, frozen=True, gc=False, array_like=True):
    """The decision to run one attempt of an allocation on `node`."""

    allocation: str
    attempt: int
    job_version: int
    node: str
    node_generation: int
    victims: tuple[tuple[str, Epoch], ...] | None = None
    """The (allocation, epoch) pairs to preempt first, in which case the node is only nominated. None if it fits now."""
    spares: tuple[tuple[str, int], ...] = ()
    """Fallback (node, generation) pairs, best first, in case `node` no longer fits."""
    choice: Choice | None = None
    """Why the planner chose `node`, if that is to be recorded."""


class Plan(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """A batch of placements. Apply checks each one again and rejects them individually."""

    placements: tuple[Placement, ...]
    decided_by: str
    why: str
    time_ms: TimeMs
    ring_epoch: Epoch = 0
    """The shard ownership epoch that the planner saw. See `SetOwners`."""


class AllocationStatus(Struct, frozen=True, gc=False, array_like=True):
    """A node's report on one attempt. Reports with an older epoch, incarnation or sequence number are ignored."""

    allocation: Identity
    epoch: Epoch
    sequence: Sequence
    state: ShortText
    """running | exited, or starting for a report that only gives the address while init containers run."""
    pid: Annotated[int, Meta(ge=0, le=1 << 31)]
    cgroup: str
    exit: Exit | None
    ready: bool = True
    """Whether a running attempt passes its startup and readiness probes. Without them, it is ready at once."""
    probe_failure: str = ""
    """The last failure of one of its probes."""
    address: Ipv4Address = ""
    """The attempt's address in the node's subnet, if it has one."""
    containers: Annotated[tuple[ContainerStatus, ...], Meta(max_length=INIT_CONTAINERS_MAX + 1 + CONTAINERS_MAX)] = ()
    """The attempt's containers, except the init containers that run to completion. See `ContainerStatus`."""


class ReportStatus(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """A node's status reports, in order. `incarnation` identifies its sandboxer."""

    node: str
    incarnation: str
    reports: tuple[AllocationStatus, ...]
    time_ms: TimeMs


class ReportStatuses(Struct, frozen=True, gc=False, array_like=True, tag=210):
    """The status reports of several nodes. Each part is accepted or rejected on its own."""

    parts: tuple[ReportStatus, ...]
    time_ms: TimeMs


class StopUnknown(Struct, frozen=True, gc=False, array_like=True, tag=6):
    """Create stop records for workloads that a node reported but the state does not know."""

    node: str
    allocations: tuple[tuple[Identity, Epoch], ...]
    """(allocation, epoch) pairs."""
    time_ms: TimeMs


class Loss(Struct, frozen=True, gc=False, array_like=True):
    """A node whose lease has expired, according to the proposing leader."""

    node: str
    incarnation: str
    registered_index: int
    """The registration whose lease expired. A node that has registered again since is not lost."""
    silent_ms: int
    """For display only."""


class NodesLost(Struct, frozen=True, gc=False, array_like=True, tag=40):
    """Mark nodes as lost. The state of their attempts becomes unknown."""

    losses: tuple[Loss, ...]
    declared_by: str
    time_ms: TimeMs


class NodeSettled(Struct, frozen=True, gc=False, array_like=True, tag=41):
    """Make a node schedulable now that the lease of its previous incarnation has expired."""

    node: str
    registered_index: int
    time_ms: TimeMs


class SetLeaseBound(Struct, frozen=True, gc=False, array_like=True, tag=211):
    """Record the longest node lease that may be outstanding. 0 means the configured ``lease.duration_ms``."""

    lease_ms: Annotated[int, Meta(ge=0, le=600_000)]


class SetNodeState(Struct, frozen=True, gc=False, array_like=True, tag=7):
    """Cordon, uncordon or drain a node."""

    node: str
    state: str
    time_ms: TimeMs
    live: bool = False
    """Before a drain, migrate the allocations that can keep their memory."""


class SetOwners(Struct, frozen=True, gc=False, array_like=True, tag=20):
    """Assign the shards to these replicas. `epoch` must be the current epoch plus one."""

    epoch: Epoch
    owners: tuple[Identity, ...]
    decided_by: str
    why: str
    time_ms: TimeMs


class Collect(Struct, frozen=True, gc=False, array_like=True, tag=25):
    """Garbage-collect finished jobs, oldest first. The state machine selects them.

    A job is removed if it finished before `finished_before_ms`, or while more than `keep_max` finished allocations
    remain. One command removes about `allocations_max` allocations at most, and frees that many dropped rows.
    """

    finished_before_ms: TimeMs
    keep_max: Annotated[int, Meta(ge=0, le=1 << 40)]
    allocations_max: Annotated[int, Meta(ge=1, le=1 << 20)]
    time_ms: TimeMs


class SetNodeLabels(Struct, frozen=True, gc=False, array_like=True, tag=26):
    """Add or remove operator-set node labels. The labels that the agent declares are not affected."""

    node: str
    put: Labels
    remove: Annotated[tuple[str, ...], Meta(max_length=LABELS_MAX)]
    time_ms: TimeMs


class SetNodeTaints(Struct, frozen=True, gc=False, array_like=True, tag=27):
    """Add or remove operator-set node taints. The taints that the agent declares are not affected.

    Allocations that do not tolerate a NoExecute taint are stopped.
    """

    node: str
    put: Taints
    remove: Annotated[tuple[tuple[str, str], ...], Meta(max_length=TAINTS_MAX)]
    """(key, effect) pairs. An empty effect removes every taint with that key."""
    time_ms: TimeMs


class SetNodeImages(Struct, frozen=True, gc=False, array_like=True, tag=96):
    """Record the images that a node has cached. They affect only scores."""

    node: Identity
    images: ImageNames


class Evict(Struct, frozen=True, gc=False, array_like=True, tag=28):
    """Stop the allocations on these nodes whose ``tolerationSeconds`` has run out, or whose deferred stop is due."""

    nodes: tuple[Identity, ...]
    time_ms: TimeMs


class RemoveNode(Struct, frozen=True, gc=False, array_like=True, tag=29):
    """Remove a lost node for good, at an operator's request, and end its attempts."""

    node: str
    time_ms: TimeMs


class OpenSession(Struct, frozen=True, gc=False, array_like=True, tag=50):
    """Open a client session, which provides exactly-once requests and can hold locks.

    The session lasts until it is closed or is not renewed for `ttl_ms`. The state machine assigns its ID.
    """

    ttl_ms: TtlMs
    client: Annotated[str, Meta(max_length=128)]
    """A description of the client, for display."""
    time_ms: TimeMs


class EndSessions(Struct, frozen=True, gc=False, array_like=True, tag=51):
    """End closed or expired client sessions and release their locks."""

    sessions: tuple[Identity, ...]
    why: str
    """closed | expired"""
    time_ms: TimeMs


class AcquireLock(Struct, frozen=True, gc=False, array_like=True, tag=52):
    """Acquire a lock for the session. If it is held and `waits` is set, join its queue."""

    lock: LockName
    waits: bool
    time_ms: TimeMs


class ReleaseLock(Struct, frozen=True, gc=False, array_like=True, tag=53):
    """Release the session's lock, or leave its queue."""

    lock: LockName
    time_ms: TimeMs


NodeChange = SetNodeState | SetNodeLabels | SetNodeTaints | RemoveNode
"""The operator commands that change a node."""


class Once(Struct, frozen=True, gc=False, array_like=True, tag=54):
    """A command within a client session, applied exactly once. Duplicates get the first result."""

    session: Identity
    serial: Serial
    """The client's request number, which increases within the session."""
    command: SubmitJob | StopJob | NodeChange | AcquireLock | ReleaseLock


class SetNamespace(Struct, frozen=True, gc=False, array_like=True, tag=60):
    """Change a namespace's quota, shares, weight or minimum isolation. One with the defaults is not stored."""

    namespace: Name
    put: Quota
    remove: Annotated[tuple[QuotaName, ...], Meta(max_length=QUOTAS_MAX)]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
    """The fair-share weight, or 0 to keep the current one."""
    time_ms: TimeMs
    reset: bool = False
    """Reset to the defaults first."""
    minimum_isolation: Isolation | None = None
    """None keeps the current one."""


class PutObject(Struct, frozen=True, gc=False, array_like=True, tag=85):
    """Create or replace a secret or config map."""

    kind: Kind
    namespace: Name
    name: ObjectName
    keys: Annotated[tuple[DataKey, ...], Meta(max_length=KEYS_MAX)]
    payload: bytes
    """The values, as `scheduler.encryption` encodes them. A secret's values are already encrypted."""
    previous_index: Serial
    """Compare-and-set on the log index of the object's last change. 0 requires a new object."""
    time_ms: TimeMs
    immutable: bool = False
    """Refuse later puts. The proposer checks that, which `previous_index` makes safe."""


class RemoveObject(Struct, frozen=True, gc=False, array_like=True, tag=86):
    """Remove a secret or config map. Without `force`, it is rejected while a live job refers to the object."""

    kind: Kind
    namespace: Name
    name: ObjectName
    force: bool
    time_ms: TimeMs


class ReencryptSecret(Struct, frozen=True, gc=False, array_like=True, tag=87):
    """Replace the ciphertext of one version of a secret with a ciphertext of the same values under another key."""

    namespace: Name
    name: ObjectName
    index: Serial
    """The log index that wrote the version."""
    payload: bytes


class PinRevision(Struct, frozen=True, gc=False, array_like=True, tag=88):
    """Pin what the revision of a starting attempt has not pinned yet: its objects, and `image` if that is set."""

    allocation: Identity
    epoch: Epoch
    image: ImageName = ""
    digest: ImageDigest = ""


class SetPool(Struct, frozen=True, gc=False, array_like=True, tag=64):
    """Create a node pool, or change its overcommit factors or rebalancing policy."""

    pool: PoolName
    cpu_percent: CpuPercent | None
    """None keeps the current value."""
    memory_percent: MemoryPercent | None
    time_ms: TimeMs
    rebalance: RebalancePolicy | None = None


class RemovePool(Struct, frozen=True, gc=False, array_like=True, tag=65):
    """Remove a pool's settings, so that its nodes are no longer overcommitted or rebalanced."""

    pool: PoolName
    time_ms: TimeMs


class PutService(Struct, frozen=True, array_like=True, tag=80):
    """Create or replace a selector service."""

    spec: ServiceSpec


class RemoveService(Struct, frozen=True, gc=False, array_like=True, tag=81):
    """Remove a selector service."""

    namespace: Name
    name: Name


class PutRoute(Struct, frozen=True, array_like=True, tag=135):
    """Create or replace an HTTP route."""

    spec: RouteSpec
    token_namespaces: tuple[str, ...] = ()
    """The namespaces that the caller's token is limited to, or empty for all. It can share only their hosts."""


class RemoveRoute(Struct, frozen=True, gc=False, array_like=True, tag=136):
    """Remove an HTTP route."""

    namespace: Name
    name: Name


class PutNetworkPolicy(Struct, frozen=True, array_like=True, tag=137):
    """Create or replace a network policy. Each of its rules has a namespace or a range."""

    spec: NetworkPolicySpec


class RemoveNetworkPolicy(Struct, frozen=True, gc=False, array_like=True, tag=138):
    """Remove a network policy."""

    namespace: Name
    name: Name


class RemoveVolume(Struct, frozen=True, gc=False, array_like=True, tag=93):
    """Remove a local volume that is not in use, and have its node delete the files."""

    namespace: Name
    name: VolumeName
    unknown_on: ShortText = ""
    """Remove the unknown volume on this node instead of the one that the cluster knows."""


class KeepObject(Struct, frozen=True, gc=False, array_like=True, tag=221):
    """Stands for a `PutObject` in a `ChangeMember` if the object already has the values. It creates no version."""

    kind: Kind
    namespace: Name
    name: ObjectName
    previous_index: Serial
    """The log index of the version that has these values."""


MemberCommand = (
    SubmitJob
    | StopJob
    | PutService
    | RemoveService
    | PutRoute
    | RemoveRoute
    | PutNetworkPolicy
    | RemoveNetworkPolicy
    | PutObject
    | KeepObject
    | RemoveObject
    | RemoveVolume
)


class ChangeMember(Struct, frozen=True, array_like=True, tag=220):
    """Put or remove an object on behalf of an application. It is rejected if the object is not the application's."""

    application: ApplicationId
    previous_index: Serial
    """Compare-and-set on the log index of the application's last change. 0 requires a new application.

    Two requests therefore cannot both succeed if their commands interleave.
    """
    adopt: bool
    """A put may take over an existing object that belongs to no application."""
    command: MemberCommand

    @property
    def time_ms(self) -> int:
        """The Unix time of the inner command, or 0 if it has none."""
        return getattr(self.command, "time_ms", 0)


class AdoptVolume(Struct, frozen=True, gc=False, array_like=True, tag=94):
    """Make the unknown volume on a node the one that jobs get under its name."""

    namespace: Name
    name: VolumeName
    unknown_on: ShortText
    time_ms: TimeMs


class ReportVolumes(Struct, frozen=True, gc=False, array_like=True, tag=95):
    """Record which of these volumes a node has on its disk. `incarnation` identifies its sandboxer."""

    node: Identity
    incarnation: Identity
    entries: Entries
    time_ms: TimeMs


class Reserve(Struct, frozen=True, gc=False, array_like=True, tag=61):
    """Update reservations, bookings, failure records and incomplete gangs as of this time."""

    time_ms: TimeMs
    delay_ms: TimeMs = 0
    """The longest wait before a batch job may get a reservation, cooldowns aside."""


class DelayJob(Struct, frozen=True, gc=False, array_like=True, tag=185):
    """Put off the pending allocations of a job with a deadline. Ignored unless the job is still at `version`."""

    job: ShortText
    version: Epoch
    not_before_ms: TimeMs
    """0 ends the delay, as does any change to the job."""
    reason: ShortText
    time_ms: TimeMs


class Migrate(Struct, frozen=True, gc=False, array_like=True, tag=168):
    """Reserve `node` for a ready allocation and move it there, with its memory state if its driver can save that."""

    allocation: Identity
    epoch: Epoch
    """The attempt to move. The command is rejected if the allocation has another by now."""
    node: Identity
    reason: Why
    time_ms: TimeMs
    live_only: bool = False
    """Fail rather than restart the workload."""
    timeout_ms: Annotated[int, Meta(ge=1, le=TIMEOUT_MS_MAX)] = TIMEOUT_MS


class ReportMigration(Struct, frozen=True, gc=False, array_like=True, tag=169):
    """A node's reports on the migrations that it takes part in."""

    node: Identity
    reports: Annotated[tuple[MigrationReport, ...], Meta(max_length=REPORTS_MAX)]
    time_ms: TimeMs


class AbortMigration(Struct, frozen=True, gc=False, array_like=True, tag=170):
    """Abort a migration that has taken too long."""

    id: Epoch
    why: Why
    time_ms: TimeMs


class Rebalance(Struct, frozen=True, gc=False, array_like=True, tag=178):
    """Record one round of voluntary moves in a pool. `AdvanceMoves` starts them."""

    pool: PoolName
    strategy: Strategy
    moves: Annotated[tuple[Move, ...], Meta(min_length=1, max_length=MOVES_MAX)]
    beneficiary: Annotated[str, Meta(max_length=253)]
    """With `defragment`, the pending allocation for which the moves' source is kept."""
    time_ms: TimeMs


class AdvanceMoves(Struct, frozen=True, gc=False, array_like=True, tag=179):
    """Take the next step in the batch of moves that was queued at log index `batch`. The state machine selects it."""

    requester: Identity
    scope: Identity
    batch: Epoch
    time_ms: TimeMs
    allocation: Annotated[str, Meta(max_length=253)] = ""
    target: Annotated[str, Meta(max_length=253)] = ""
    """The best node for `allocation`, whose move names no target. Empty if it fits on none."""


class SetSite(Struct, frozen=True, array_like=True, tag=190):
    """Create or update a site. None leaves a part unchanged."""

    name: Name
    latency_ms: Latencies | None
    carbon: CarbonSeries | None
    """Measurements to add. Measurements after `time_ms` are dropped."""
    forecast: CarbonSeries | None
    time_ms: TimeMs


class RemoveSite(Struct, frozen=True, gc=False, array_like=True, tag=191):
    """Remove a site's latencies and carbon data."""

    name: Name
    time_ms: TimeMs


NodeNames = Annotated[tuple[Annotated[str, Meta(max_length=253)], ...], Meta(min_length=1, max_length=1_024)]


class SetNodeFacts(Struct, frozen=True, gc=False, array_like=True, tag=192):
    """Set the site, price or power curve of nodes. Fields that are None are kept, or with `clear` removed."""

    nodes: NodeNames
    facts: NodeFacts
    clear: bool


class SetProfile(Struct, frozen=True, gc=False, array_like=True, tag=62):
    """Select the scheduling profile of the cluster or of a namespace."""

    namespace: Annotated[str, Meta(max_length=63)]
    """Empty for the whole cluster."""
    profile: Annotated[str, Meta(max_length=63)]
    """Empty to remove the setting."""
    time_ms: TimeMs


class SetLearnedPolicy(Struct, frozen=True, gc=False, array_like=True, tag=196):
    """Deploy a learned policy, change its mode, or remove it with the mode `off`."""

    mode: Mode
    policy: LearnedPolicy | None
    """None keeps the deployed one."""


class RecordDecision(Struct, frozen=True, gc=False, array_like=True, tag=197):
    """Record a decision of the learned policy, as it was set at log index `deployment`, and select its profile."""

    deployment: Epoch
    decision: PolicyDecision

    @property
    def time_ms(self) -> int:
        """The Unix time of the decision, which its events show."""
        return self.decision.time_ms


class RolloutTarget(Struct, frozen=True, gc=False, array_like=True):
    """A job whose rollout may advance. Ignored unless the job is still at `version`."""

    job: str
    version: int


class RollOut(Struct, frozen=True, gc=False, array_like=True, tag=44):
    """Advance the rollouts of these jobs. The state machine selects the allocations to replace."""

    jobs: tuple[RolloutTarget, ...]
    time_ms: TimeMs


class PromoteJob(Struct, frozen=True, gc=False, array_like=True, tag=45):
    """Promote the canaries of this job version, so that its rollout continues."""

    namespace: str
    name: str
    version: int
    time_ms: TimeMs


class Run(Struct, frozen=True, gc=False, array_like=True):
    """A run of a periodic job, scheduled for `due_ms`. Ignored unless the job is still at `version`."""

    job: str
    version: int
    due_ms: TimeMs
    rewind: bool = False
    """The clock was set back: start nothing, and continue the schedule from `due_ms`."""


class StartRuns(Struct, frozen=True, gc=False, array_like=True, tag=46):
    """Start the due runs of periodic jobs."""

    runs: tuple[Run, ...]
    time_ms: TimeMs


class JoinToken(Struct, frozen=True, gc=False, array_like=True):
    """A stored join token. `digest` is the SHA-256 of its secret in hex, and an empty `name` or `pools` allows any."""

    digest: str
    role: str
    name: str
    pools: tuple[str, ...]
    uses: int
    """How many more machines may enrol with it."""
    expires_ms: TimeMs
    created_ms: TimeMs = 0
    """When it was stored, which apply sets."""
    set_back_ms: TimeMs = 0
    """How far both times were moved because the clock was set back. See `scheduler.state.apply.clock_steps`."""

    @property
    def id(self) -> str:
        """The name under which it is listed and revoked."""
        return self.digest[:12]


class CreateJoinToken(Struct, frozen=True, gc=False, array_like=True, tag=105):
    """Store a join token."""

    token: JoinToken
    time_ms: TimeMs


class RevokeJoinToken(Struct, frozen=True, gc=False, array_like=True, tag=106):
    """Delete a join token."""

    id: str


class Enrol(Struct, frozen=True, gc=False, array_like=True, tag=107):
    """Use the join token with this `digest` to bind a name to a public key, given as its SHA-256."""

    digest: str
    role: str
    name: str
    pool: str
    key: str
    time_ms: TimeMs


class RevokeIdentity(Struct, frozen=True, gc=False, array_like=True, tag=108):
    """Revoke the certificates of a replica or node."""

    role: str
    name: str
    time_ms: TimeMs


class ApiToken(Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """A stored API token. `digest` is the SHA-256 of its secret in hex, and empty `namespaces` allows all."""

    digest: str
    name: str
    scope: str
    namespaces: tuple[str, ...] = ()
    permissions: tuple[str, ...] = ()
    expires_ms: TimeMs | None = None
    parent: str = ""
    """The ID of the token that created it, or "" for the bootstrap token."""
    index: Serial = 0
    """The log index of its creation, which apply sets."""
    created_ms: TimeMs = 0
    """When it was stored, which apply sets."""
    set_back_ms: TimeMs = 0
    """How far both times were moved because the clock was set back. See `scheduler.state.apply.clock_steps`."""

    @property
    def id(self) -> str:
        """The name under which it is listed and revoked."""
        return self.digest[:12]

    def has_expired(self, time_ms: int) -> bool:
        """Return whether it is no longer valid at this time."""
        return self.expires_ms is not None and self.expires_ms <= time_ms


class CreateApiToken(Struct, frozen=True, gc=False, array_like=True, tag=110):
    """Store an API token, unless its parent was revoked."""

    token: ApiToken
    time_ms: TimeMs


class RevokeApiToken(Struct, frozen=True, gc=False, array_like=True, tag=111):
    """Delete an API token and its descendants."""

    id: str


class MergeProvisional(Struct, frozen=True, gc=False, array_like=True, tag=120):
    """Merge what a replica did without a quorum, up to its provisional index `upto`. Idempotent."""

    origin: Identity
    base: Serial
    """The log index at which the replica forked its state."""
    upto: ProvisionalIndex
    jobs: tuple[JobMerge, ...]
    last: bool
    """Whether this completes the merge. Attempts up to `upto` that were not adopted can then be stopped."""
    time_ms: TimeMs


Command = (
    RegisterNode
    | MergeProvisional
    | CreateApiToken
    | RevokeApiToken
    | CreateJoinToken
    | RevokeJoinToken
    | Enrol
    | RevokeIdentity
    | SubmitJob
    | SubmitJobs
    | AdvanceTime
    | UpgradeState
    | RecordRevert
    | StopJob
    | ScaleJob
    | AutoscaleJob
    | AddGateway
    | RemoveGateway
    | RestartJob
    | QuarantineJob
    | Plan
    | ReportStatus
    | ReportStatuses
    | StopUnknown
    | SetNodeState
    | SetOwners
    | NodesLost
    | NodeSettled
    | SetLeaseBound
    | Collect
    | PurgeJob
    | SetNodeLabels
    | SetNodeTaints
    | SetNodeImages
    | Evict
    | OpenSession
    | EndSessions
    | Once
    | RollOut
    | PromoteJob
    | SetNamespace
    | PutObject
    | RemoveObject
    | ReencryptSecret
    | PinRevision
    | SetPool
    | RemovePool
    | PutService
    | RemoveService
    | PutRoute
    | RemoveRoute
    | PutNetworkPolicy
    | RemoveNetworkPolicy
    | RemoveVolume
    | ChangeMember
    | AdoptVolume
    | ReportVolumes
    | RemoveNode
    | StartRuns
    | Reserve
    | Migrate
    | ReportMigration
    | AbortMigration
    | DelayJob
    | SetSite
    | RemoveSite
    | SetNodeFacts
    | SetProfile
    | SetLearnedPolicy
    | RecordDecision
    | Rebalance
    | AdvanceMoves
)


Period = tuple[int, int]
"""A start and an end, in Unix milliseconds."""


class Envelope(Struct, frozen=True, gc=False, array_like=True):
    """The data of a log entry: a command, and the `compatibility.RULES` that it was written for."""

    rules: int
    command: Command
    stamp_us: Annotated[int, Meta(ge=0, le=STAMP_US_MAX)] = 0
    """The lowest commit timestamp that the entry may get, in Unix microseconds. The leader sets it."""
    blind: Period | None = None
    """A period in which no report could be committed. A start of 0 means the previous entry. The leader sets it."""


class _Header(Struct, array_like=True):
    """The part of an `Envelope` that every version can decode."""

    rules: int
    command: msgspec.Raw


# Maps are sorted as in a snapshot. Otherwise a replica that restored one could iterate them in another order.
_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Envelope)
_header_decoder = msgspec.msgpack.Decoder(_Header)


def encode(command: Command, *, stamp_us: int = 0, blind: Period | None = None) -> bytes:
    """Encode a command for the current rules.

    Raises:
        BadCommand: A number or string cannot be encoded.
    """
    try:
        return _encoder.encode(Envelope(compatibility.RULES, command, stamp_us, blind))
    except (OverflowError, UnicodeEncodeError) as error:
        raise BadCommand.because(error) from None


def decode(data: bytes) -> Command:
    """Inverse of `encode`. Raises like `decode_envelope`."""
    return decode_envelope(data).command


def decode_envelope(data: bytes) -> Envelope:
    """Decode a command together with what the leader added to it.

    Raises:
        CommandTooNew: A newer version wrote it, so decoding could drop fields that matter.
        msgspec.DecodeError, msgspec.ValidationError: The data is not a command.
    """
    try:
        envelope = _decoder.decode(data)
    except DECODE_ERRORS:
        check_rules(rules_in(data))
        raise
    check_rules(envelope.rules)
    return envelope


def rules_in(data: bytes) -> int:
    """Return the rules of an entry without decoding its command, or 0 if the data is not an envelope."""
    try:
        return max(_header_decoder.decode(data).rules, RULES_OF_0_4_0)
    except DECODE_ERRORS:
        return 0


def check_rules(rules: int) -> None:
    """Raise CommandTooNew if these are the rules of a later version."""
    if rules > compatibility.RULES:
        raise CommandTooNew(
            f"a newer version of Skerry wrote the log: it has rules {rules}, this version {compatibility.RULES}",
            hint="start that version; to go back, restore a backup from before the upgrade into a new directory",
        )


def is_allowed_after_revert(command: Command) -> bool:
    """Return whether a log that has gone back takes the command. Any other might issue an epoch or a token again."""
    return isinstance(command, RecordRevert)


def namespace_of(command: Command) -> str:
    """Return the namespace that a command is about, or "" if it has none. For several jobs, the first job's."""
    match command:
        case SubmitJob():
            return command.job.workload.namespace
        case SubmitJobs():
            return command.jobs[0][0].workload.namespace
        case PutService() | PutRoute() | PutNetworkPolicy():
            return command.spec.namespace
        case ChangeMember():
            return command.application.partition("/")[0]
    return getattr(command, "namespace", "")

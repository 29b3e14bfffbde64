"""The commands that the log carries: every change of replicated state.

Owns: their types, version and encoding.  Must not know: how they are applied (`scheduler.state`).
Time, ids and choices come inside the command, so that apply is the same on every replica.
`time_ms` is Unix milliseconds of the proposer, for people and back-off, never for safety.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from raft.messages import UNREADABLE
from scheduler.errors import REASON_MAX, BadCommand, CommandTooNew
from scheduler.model import (
    AT_ONCE,
    DEFAULT_POOL,
    LABELS_MAX,
    NO_GPUS,
    NO_RULES,
    ONCE,
    OUT_OF_SERVICE,
    TAINTS_MAX,
    Capacity,
    Exit,
    Gpus,
    LabelKey,
    LabelValue,
    Name,
    NodeState,
    PoolName,
    ResolvedJob,
    Taint,
)
from scheduler.overcommit import CpuPercent, MemoryPercent

VERSION = 9
"""The newest that this program knows."""
RULES = 7
"""The newest that changed what a command does that older programs know, too.

Every entry gets it once all replicas know it (`scheduler.upgrading`); of those below, apply does it the old way.
"""
COMMAND_BYTES_MAX = 1 << 20

TimeMs = Annotated[int, Meta(ge=0, le=1 << 47)]
"""Up to the year 6429, which `datetime` can represent."""
ShortText = Annotated[str, Meta(max_length=262)]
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
"""Amounts by dimension (`scheduler.engine.shares`)."""
WEIGHT_MAX = 1_000_000
Taints = Annotated[tuple[Taint, ...], Meta(max_length=TAINTS_MAX)]


class RegisterNode(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """A node (re)joined with this incarnation (a random id of its sandboxer) and boot."""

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
    """Random id of the agent's directory; "" from an agent that has none."""
    gpus: Gpus = NO_GPUS
    pool: PoolName = DEFAULT_POOL


class SubmitJob(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """Create or replace a job.  Idempotent by (namespace, job, request id)."""

    job: ResolvedJob
    request_id: ShortText
    expected_version: int
    """Compare-and-set on the job's version; -1 = any, 0 = must be new."""
    time_ms: TimeMs


class StopJob(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """Stop a job: every live allocation gets a stop record."""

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


class Placement(Struct, frozen=True, gc=False, array_like=True):
    """One decision: `allocation` attempt `attempt` of job version `job_version` goes to `node`."""

    allocation: str
    attempt: int
    job_version: int
    node: str
    node_generation: int
    victims: tuple[tuple[str, Epoch], ...] | None = None
    """(allocation, epoch) of less important work that has to go first: it is stopped, and the node nominated.
    None: there is room."""
    spares: tuple[tuple[str, int], ...] = ()
    """(node, generation) of others that would do, best first, where `node` turns out not to."""


class Plan(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """Placements decided together; each is re-checked at apply, refused one by one."""

    placements: tuple[Placement, ...]
    decided_by: str
    why: str
    time_ms: TimeMs
    ring_epoch: Epoch = 0
    """Epoch of the owners that the decider knew (`SetOwners`)."""


class AllocationStatus(Struct, frozen=True, gc=False, array_like=True):
    """What a node saw of one attempt; lower (epoch, incarnation's, sequence) are ignored."""

    allocation: Identity
    epoch: Epoch
    sequence: Sequence
    state: ShortText
    """running | exited"""
    pid: Annotated[int, Meta(ge=0, le=1 << 31)]
    cgroup: str
    exit: Exit | None


class ReportStatus(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """A node's reports, in its order.  `incarnation` is the sandboxer's."""

    node: str
    incarnation: str
    reports: tuple[AllocationStatus, ...]
    time_ms: TimeMs


class StopUnknown(Struct, frozen=True, gc=False, array_like=True, tag=6):
    """A node reported workloads that the state does not know: commit stop records for them."""

    node: str
    allocations: tuple[tuple[Identity, Epoch], ...]
    """(allocation, epoch) pairs."""
    time_ms: TimeMs


class Loss(Struct, frozen=True, gc=False, array_like=True):
    """A node whose leases have run out, by the arithmetic of the leader that proposes this."""

    node: str
    incarnation: str
    registered_index: int
    """Of the registration that this is about: a node that registered anew meanwhile is not lost."""
    silent_ms: int
    """For people."""


class NodesLost(Struct, frozen=True, gc=False, array_like=True, tag=40):
    """Nodes are lost: what is on them is unknown from now on."""

    losses: tuple[Loss, ...]
    declared_by: str
    time_ms: TimeMs


class NodeSettled(Struct, frozen=True, gc=False, array_like=True, tag=41):
    """The lease of a node's former incarnation has run out: it may get work."""

    node: str
    registered_index: int
    time_ms: TimeMs


class SetNodeState(Struct, frozen=True, gc=False, array_like=True, tag=7):
    """Cordon or uncordon a node."""

    node: str
    state: str
    time_ms: TimeMs


class SetOwners(Struct, frozen=True, gc=False, array_like=True, tag=20):
    """From `epoch` (the present one + 1) on, these replicas own the arcs of the ring."""

    epoch: Epoch
    owners: tuple[Identity, ...]
    decided_by: str
    why: str
    time_ms: TimeMs


class Collect(Struct, frozen=True, gc=False, array_like=True, tag=25):
    """Forget jobs that finished long ago, longest finished first: which ones, the state decides.

    A job is forgotten when it finished before `finished_before_ms`, or while more than `keep_max`
    finished allocations would be left; at most about `allocations_max` of them at once.
    """

    finished_before_ms: TimeMs
    keep_max: Annotated[int, Meta(ge=0, le=1 << 40)]
    allocations_max: Annotated[int, Meta(ge=1, le=1 << 20)]
    time_ms: TimeMs


class SetNodeLabels(Struct, frozen=True, gc=False, array_like=True, tag=26):
    """An operator gives a node labels, or takes back such ones; the agent's own are not touched."""

    node: str
    put: Labels
    remove: Annotated[tuple[str, ...], Meta(max_length=LABELS_MAX)]
    time_ms: TimeMs


class SetNodeTaints(Struct, frozen=True, gc=False, array_like=True, tag=27):
    """An operator taints a node, or takes back such taints; the agent's own are not touched.

    What runs there and does not tolerate a NoExecute taint is stopped.
    """

    node: str
    put: Taints
    remove: Annotated[tuple[tuple[str, str], ...], Meta(max_length=TAINTS_MAX)]
    """(key, effect); effect "" takes back every effect of the key."""
    time_ms: TimeMs


class Evict(Struct, frozen=True, gc=False, array_like=True, tag=28):
    """Stop what has tolerated these nodes' taints for as long as it does (`scheduler.state.evicting`)."""

    nodes: tuple[Identity, ...]
    time_ms: TimeMs


class RemoveNode(Struct, frozen=True, gc=False, array_like=True, tag=29):
    """An operator's word that a lost node never comes back: what was there is over, and the node is forgotten."""

    node: str
    time_ms: TimeMs


class OpenSession(Struct, frozen=True, gc=False, array_like=True, tag=50):
    """A client begins a session: within it each request takes effect once, and locks may be held.

    It lasts until it is closed, or until it was not renewed for `ttl_ms`.  The state names it.
    """

    ttl_ms: TtlMs
    client: Annotated[str, Meta(max_length=128)]
    """Who it is, for people."""
    time_ms: TimeMs


class EndSessions(Struct, frozen=True, gc=False, array_like=True, tag=51):
    """These sessions are over, closed by their clients or run out by the leader's arithmetic: their locks are free."""

    sessions: tuple[Identity, ...]
    why: str
    """closed | expired"""
    time_ms: TimeMs


class AcquireLock(Struct, frozen=True, gc=False, array_like=True, tag=52):
    """The session takes the lock if it is free; else it waits in line, if it wants to."""

    lock: LockName
    waits: bool
    time_ms: TimeMs


class ReleaseLock(Struct, frozen=True, gc=False, array_like=True, tag=53):
    """The session gives the lock back, or leaves the line."""

    lock: LockName
    time_ms: TimeMs


NodeChange = SetNodeState | SetNodeLabels | SetNodeTaints | RemoveNode
"""What operators do to a node."""


class Once(Struct, frozen=True, gc=False, array_like=True, tag=54):
    """A request of a session: applied once, however often it is committed; a repeated one gets the first answer."""

    session: Identity
    serial: Serial
    """The client's number of the request, higher than those before."""
    command: SubmitJob | StopJob | NodeChange | AcquireLock | ReleaseLock


class SetNamespace(Struct, frozen=True, gc=False, array_like=True, tag=60):
    """An operator changes what a namespace may have together, or its weight; no quota and weight 1 is no entry."""

    namespace: Name
    put: Quota
    remove: Annotated[tuple[QuotaName, ...], Meta(max_length=QUOTAS_MAX)]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
    """Of its fair share; 0 = as it is."""
    time_ms: TimeMs
    afresh: bool = False
    """Begin from no quota and weight 1, whatever there was."""


class SetPool(Struct, frozen=True, gc=False, array_like=True, tag=64):
    """An operator makes a pool, or changes how far its nodes are overcommitted (`scheduler.overcommit`)."""

    pool: PoolName
    cpu_percent: CpuPercent | None
    """None = as it is."""
    memory_percent: MemoryPercent | None
    time_ms: TimeMs


class RemovePool(Struct, frozen=True, gc=False, array_like=True, tag=65):
    """Forget what was set for a pool: its nodes offer what they have."""

    pool: PoolName
    time_ms: TimeMs


class Reserve(Struct, frozen=True, gc=False, array_like=True, tag=61):
    """Update reservations, failure records and incomplete gangs as of this time (`scheduler.state.reserving`)."""

    time_ms: TimeMs


class Move(Struct, frozen=True, gc=False, array_like=True, tag=66):
    """Stop a running allocation for a GPU request, and keep room for both (`scheduler.state.moving`)."""

    helped: Placement
    """Of what waits; its one victim is what moves."""
    moved: Placement
    """Of the victim's next attempt."""
    time_ms: TimeMs


class SetProfile(Struct, frozen=True, gc=False, array_like=True, tag=62):
    """An operator chooses by which profile nodes are chosen, for the cluster or a namespace."""

    namespace: Annotated[str, Meta(max_length=63)]
    """"": the cluster."""
    profile: Annotated[str, Meta(max_length=63)]
    """"": none of its own."""
    time_ms: TimeMs


class Rollout(Struct, frozen=True, gc=False, array_like=True):
    """A job whose rollout may take a step: at this version, else it is left alone."""

    job: str
    version: int


class RollOut(Struct, frozen=True, gc=False, array_like=True, tag=44):
    """Replace what may be replaced by now; which allocations that are, the state decides (`scheduler.rollout`)."""

    jobs: tuple[Rollout, ...]
    time_ms: TimeMs


class PromoteJob(Struct, frozen=True, gc=False, array_like=True, tag=45):
    """The canaries of this version are good: the rollout goes on."""

    namespace: str
    name: str
    version: int
    time_ms: TimeMs


class Run(Struct, frozen=True, gc=False, array_like=True):
    """A job at this version whose next run is due since `due_ms`."""

    job: str
    version: int
    due_ms: TimeMs
    rewind: bool = False
    """The clock was set back: start nothing, and continue the schedule from `due_ms`."""


class StartRuns(Struct, frozen=True, gc=False, array_like=True, tag=46):
    """The time of these jobs' next runs has come."""

    runs: tuple[Run, ...]
    time_ms: TimeMs


Command = (
    RegisterNode
    | SubmitJob
    | StopJob
    | QuarantineJob
    | Plan
    | ReportStatus
    | StopUnknown
    | SetNodeState
    | SetOwners
    | NodesLost
    | NodeSettled
    | Collect
    | SetNodeLabels
    | SetNodeTaints
    | Evict
    | OpenSession
    | EndSessions
    | Once
    | RollOut
    | PromoteJob
    | SetNamespace
    | SetPool
    | RemovePool
    | RemoveNode
    | StartRuns
    | Reserve
    | SetProfile
    | Move
)


class Envelope(Struct, frozen=True, gc=False, array_like=True):
    """Version and command, as the entry's data."""

    version: int
    command: Command


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Envelope)
_version_decoder = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


def encode(command: Command, rules: int = 1) -> bytes:
    """The data of a COMMAND entry, of the lowest version that can say it, at least `rules`.

    So a program of the version before reads on until a command really means something new to it.  For the log its
    leader raises the rules; who applies a command to a state of its own gives `RULES`.

    Raises:
        BadCommand: a number or string cannot be represented.
    """
    try:
        return _encoder.encode(Envelope(max(version_of(command), rules), command))
    except (OverflowError, UnicodeEncodeError) as error:
        raise BadCommand.because(error) from None


def version_of(command: Command | AcquireLock | ReleaseLock) -> int:
    """The version since which a command is understood.

    2: jobs with rules or comparing tolerations; 3: sessions, rollouts, and nodes that are drained;
    4: GPUs; 5: preemption and gangs; 6: namespaces, reservations, jobs that run by the clock, spares, storage,
    named resources, ports of UDP, time-outs, pools, profiles and disruption
    budgets, and nodes whose machine is off; 7: tolerations that end; 8: nodes that are removed; 9: moves.

    By the rules of 7, victims count no more for rules between workloads, and who leaves for a new taint goes by the
    revision that it is of.
    """
    match command:
        case Once(command=inner):
            return max(3, version_of(inner))
        case Move():
            return 9
        case RemoveNode():
            return 8
        case Evict():
            return 7
        case SubmitJob(job=job) if job.stays_s:
            return 7
        case RegisterNode(capacity=capacity, pool=pool) if (
            capacity.storage_bytes or capacity.extended or pool != DEFAULT_POOL
        ):
            return 6
        case SubmitJob(job=job) if (
            job.storage_bytes
            or job.extended
            or job.workload.protocols
            or job.workload.run_s_max
            or job.pool != DEFAULT_POOL
            or job.profile
            or job.available_min
        ):
            return 6
        case Plan(placements=placements) if any(placement.spares for placement in placements):
            return 6
        case Plan(placements=placements) if any(placement.victims is not None for placement in placements):
            return 5
        case SetNamespace() | StartRuns() | Reserve() | SetPool() | RemovePool() | SetProfile():
            return 6
        case SubmitJob(job=job) if job.timetable != ONCE:
            return 6
        case SubmitJob(job=job) if job.gang or job.preemption == "Never":
            return 5
        case RegisterNode(gpus=gpus) if gpus != NO_GPUS:
            return 4
        case SubmitJob(job=job):
            if job.gpu_thousandths:
                return 4
            if job.update != AT_ONCE:
                return 3
            compares = any(toleration.operator in ("Gt", "Lt") for toleration in job.tolerations)
            return 2 if compares or job.rules != NO_RULES else 1
        case SetNodeTaints(put=put) if any(taint.key == OUT_OF_SERVICE for taint in put):
            return 6
        case SetNodeState(state=NodeState.DRAINING) | RollOut() | PromoteJob() | OpenSession() | EndSessions():
            return 3
    return 1


def decode(data: bytes) -> Command:
    """Inverse of `encode`; raises as `opened` does."""
    return opened(data).command


def opened(data: bytes) -> Envelope:
    """An encoded command, with the version by whose rules it is to be applied.

    Raises:
        CommandTooNew: a newer program wrote it; what can be read of it may leave out what matters.
        msgspec.DecodeError, msgspec.ValidationError: this is no command.
    """
    try:
        envelope = _decoder.decode(data)
    except UNREADABLE:
        _check(_version_in(data))
        raise
    _check(envelope.version)
    return envelope


def _version_in(data: bytes) -> int:
    """The version of a command that cannot be read; 0: this is none."""
    try:
        return _version_decoder.decode(data)[0]
    except UNREADABLE:
        return 0


def _check(version: int) -> None:
    if version > VERSION:
        raise CommandTooNew(
            f"the log holds a command of version {version}, this program knows {VERSION}",
            hint="start the newer program on this data directory",
        )

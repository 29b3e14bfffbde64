"""Responses about the health of the cluster and of one replica, and about its trace files."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from cluster.net.topology import PeerRoute
from scheduler.model.lifecycle import JobState
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.responses.base import Response
from scheduler.model.responses.jobs import RolloutStatus
from scheduler.model.responses.nodes import NodeSummary

Health = Literal["healthy", "degraded", "unavailable"]


class ReplicaSummary(Struct, frozen=True, kw_only=True):
    """A replica's report about itself.

    Attributes:
        role: Its Raft role, or ``unreachable``.
        digest: A hash of its state at `applied_index`, or "" if none was requested.
        state: The result of comparing the replica's state with the other replicas' states. It is ``lagging`` instead
            of ``ok`` while the replica does not store and apply committed entries in time.
        program: The version of Skerry that it runs.
        routes: How it reaches each of the other replicas.
        clock_error_us: The bound on its wall clock's error, or null if that is unknown.
    """

    id: str
    role: str
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    digest: str
    state: str
    election_timeout_ms: int
    program: str
    topology: str
    routes: tuple[PeerRoute, ...]
    clock_error_us: int | None


class NodeCounts(Struct, frozen=True, kw_only=True):
    """The number of nodes. Each node counts in one of the states from `ready` to `lost`.

    Attributes:
        unhealthy: The nodes that would be ready, but cannot start or connect workloads.
        disconnected: The nodes that have no session and are not lost yet.
        allocations: The live attempts on all nodes.
    """

    total: int = 0
    connected: int = 0
    ready: int = 0
    unhealthy: int = 0
    cordoned: int = 0
    draining: int = 0
    provisional: int = 0
    disconnected: int = 0
    lost: int = 0
    allocations: int = 0


class UnreadyJob(Struct, frozen=True, kw_only=True):
    """A service or system job that wants `replicas` allocations, none of which has stayed ready for 10 s or more.

    Attributes:
        since_ms: The Unix time since which none has. A replica that has loaded a snapshot may give a later time.
    """

    job: str
    state: JobState
    replicas: int
    since_ms: int


class StalledRollout(Struct, frozen=True, kw_only=True):
    """A job whose rollout has stalled."""

    job: str
    replicas: int
    rollout: RolloutStatus


class FailingJobs(Struct, frozen=True, kw_only=True):
    """The jobs that need attention. Each list has the oldest 100 at most, and its total counts the rest too.

    Attributes:
        rollouts_unchecked: How many rollouts are in progress beyond the oldest 500, which are checked for a stall.
        waiting: The first 100 allocations that wait for a node.
    """

    unready: tuple[UnreadyJob, ...]
    unready_total: int
    stalled: tuple[StalledRollout, ...]
    stalled_total: int
    rollouts_unchecked: int
    waiting: tuple[str, ...] = ()


class FailingJobsResponse(Response, frozen=True, kw_only=True):
    """The failing jobs in the caller's namespaces, at the Unix time `time_ms`."""

    time_ms: int
    jobs: FailingJobs


class StatusResponse(Response, frozen=True, kw_only=True, omit_defaults=True):
    """The health of the cluster, as one replica sees it.

    Attributes:
        available: Whether writes can be committed now.
        survives: How many more replica failures the cluster tolerates.
        why: Why the cluster is unavailable, or "".
        time_ms: The Unix time on the replica `answered_by`.
        shard_owners: The replicas that place allocations.
        alerts: The problems that make the cluster degraded.
        warnings: Advice that does not make the cluster degraded.
        jobs: The failing jobs. They do not affect `health`. Absent if the replica runs an older version.
        nodes: One page of the nodes. `alerts` and `node_counts` cover all nodes.
    """

    summary: str
    health: Health
    healthy: bool
    available: bool
    survives: int
    why: str
    leader: str | None
    term: int
    time_ms: int
    answered_by: str
    shard_owners: tuple[str, ...]
    network: ClusterNetwork | None
    alerts: list[str]
    warnings: list[str]
    replicas: list[ReplicaSummary]
    node_counts: NodeCounts
    nodes: list[NodeSummary]
    jobs: FailingJobs | None = None
    next_token: str = ""


class LivenessResponse(Response, frozen=True, kw_only=True):
    """The replica's process responds."""

    ok: bool


class ReadinessResponse(Response, frozen=True, kw_only=True):
    """The replica `id` knows a leader and has caught up."""

    ready: bool
    id: str
    leader: str | None
    applied_index: int


class TraceFile(Struct, frozen=True, kw_only=True):
    """A trace file and its current size."""

    name: str
    bytes: int


class TraceFileList(Response, frozen=True, kw_only=True):
    """The trace files on one replica, by name."""

    files: list[TraceFile]

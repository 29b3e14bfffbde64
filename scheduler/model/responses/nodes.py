"""Responses about nodes."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.features.sites import PowerCurve, Price
from scheduler.model.migration import LiveDrain
from scheduler.model.networking.network import PeerPath
from scheduler.model.responses.allocations import Attempt
from scheduler.model.responses.base import PageResponse, Response, WriteResponse


class DrainBlocker(Struct, frozen=True, kw_only=True):
    """A job with allocations on a draining node that have no stop order yet."""

    job: str
    allocations: int
    why: str


class DisplacedJob(Struct, frozen=True, kw_only=True):
    """A service with allocations that left a draining node and have not been ready anywhere since."""

    job: str
    allocations: int


class TiedAllocation(Struct, frozen=True, kw_only=True):
    """An allocation that left a draining node, but can run only there."""

    allocation: str
    why: str


class NodeIsolation(Struct, frozen=True, kw_only=True):
    """How well a node isolates workloads, and why it does not do better."""

    level: str
    why: str


class GpuAvailability(Struct, frozen=True, kw_only=True):
    """A node's GPU model, and the free share of each device."""

    model: str
    free_thousandths: list[int]


class NumaMemory(Struct, frozen=True, kw_only=True):
    """The memory that can still be bound to one NUMA node, or to several that allocations use together."""

    numa_nodes: list[int]
    free_bytes: int


class ExclusiveCpus(Struct, frozen=True, kw_only=True):
    """A node's CPUs for exclusive use, counted by NUMA node."""

    topology_policy: str
    total: list[int]
    free: list[int]
    memory: list[NumaMemory]
    """Empty if the node binds no memory."""


class NodeConsumption(Struct, frozen=True, kw_only=True):
    """The cumulative CPU time and the current memory of a node's workloads."""

    cpu_ns: int
    memory_bytes: int


class PendingStop(Struct, frozen=True, kw_only=True):
    """A stop order, given at the log index `index`, whose exit the node has not reported yet."""

    id: str
    epoch: int
    index: int


class NodeFields(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields that `NodeSummary` and `NodeResponse` share."""

    id: str
    state: str
    waits_for: list[DrainBlocker] | None = None
    failing_check: str | None = None
    settled: bool
    owner: str | None
    labels: dict[str, str]
    taints: list[str]
    isolation: NodeIsolation
    pool: str
    site: str | None = None
    price: Price | None = None
    power: PowerCurve | None = None
    capacity: dict[str, int]
    offered: dict[str, int]
    allocated: dict[str, int]
    held: dict[str, int] | None = None
    overallocated: list[str]
    gpus: GpuAvailability | None = None
    exclusive_cpus: ExclusiveCpus | None = None
    ready: int
    incarnation: str
    boot_id: str
    generation: int
    address: str
    subnet: str | None = None
    free_addresses: int | None = None
    created_ms: int
    session: str | None
    connected: bool
    used: NodeConsumption | None


class NodeSummary(NodeFields, frozen=True, kw_only=True, omit_defaults=True):
    """A node in a list.

    Attributes:
        state: ``ready``, ``cordoned``, ``draining`` or ``lost``.
        waits_for: The reason why a draining node is not empty yet.
        failing_check: Set while the node is unhealthy: ``address``, ``disk``, ``sandboxer`` or ``network``. The details
            are in ``isolation.why``.
        owner: The replica that places allocations on the node.
        capacity: The node's size by resource: ``cpu_millicores``, ``memory_bytes``, ``pids``, ``storage_bytes`` and any
            extended resources.
        offered: The capacity after overcommit.
        held: What is kept, besides `allocated`, for allocations that are about to start. Absent if that is nothing.
        overallocated: The resources of which more is allocated than offered.
        allocations: The number of live attempts, of which `ready` are ready.
        session: The replica to which the node's agent is connected.
        provisional_session: Only in the status: the replica without a quorum to which the agent is connected.
    """

    allocations: int
    provisional_session: str | None = None


class NodeResponse(NodeFields, frozen=True, kw_only=True, omit_defaults=True, tag_field="v", tag=1):
    """A node with one page of its live attempts, read at the log index `index`. See `NodeSummary` for the rest.

    Attributes:
        ports: The host ports in use: a number for TCP, or else such as ``53/UDP``.
        stops: The first 100 stop orders whose exits are not reported yet.
        displaced, tied: Only while the node is draining.
        live_drain: The progress of the latest live drain.
    """

    index: int = 0
    allocations: list[Attempt]
    ports: list[int | str]
    stops: list[PendingStop]
    displaced: list[DisplacedJob] | None = None
    tied: list[TiedAllocation] | None = None
    live_drain: LiveDrain | None = None
    next_token: str = ""


class NodeList(PageResponse, frozen=True, kw_only=True):
    """Nodes by ID."""

    nodes: list[NodeSummary]


class NodeWriteResponse(WriteResponse, frozen=True, kw_only=True, omit_defaults=True):
    """A change to a node. `state` is present if the request set it."""

    node: str
    state: str | None = None


class NodeProbeResponse(Response, frozen=True, kw_only=True):
    """The MTU of the node's workloads and a result for each peer, or else why the node's own network does not work."""

    mtu: int
    paths: tuple[PeerPath, ...]
    failure: str

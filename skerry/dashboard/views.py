"""What the pages draw of the cluster: replicas, nodes, allocations, and the faults on them and on their links."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct, field

from chaos.backends.protocols import AllocationState, MachineFault, ProcessState
from cluster.faults.effects import LinkEffect
from scheduler.model.responses.status import ReplicaSummary, StatusResponse


class ImpairedLink(LinkEffect, frozen=True, kw_only=True, omit_defaults=False):
    """The combined effect on a directed link. Only a link between allocations has the IDs of its `faults`."""

    source: str = field(name="from")
    target: str = field(name="to")
    faults: tuple[str, ...] = ()


class ReplicaView(Struct, frozen=True, kw_only=True):
    """What a replica last said about itself and the cluster, `age_s` ago.

    Attributes:
        process: None if no supervisor controls it.
        role: That of its `report`, ``removed`` if it no longer lists itself, or None if it has never responded.
        lag: How far its commit index is behind the highest one at that time, if it is `responding`.
    """

    id: str
    process: ProcessState | None
    responding: bool = False
    age_s: float | None = None
    role: str | None = None
    report: ReplicaSummary | None = None
    lag: int | None = None
    reaches: list[str] = []
    summary: str = ""


class NodeView(Struct, frozen=True, kw_only=True):
    """The part of a `NodeSummary` that is drawn. The whole is too large to send several times a second.

    Attributes:
        provisional: Whether its `session` is with a replica that has no quorum.
        position: Its place on the hash ring, from 0 to 1.
    """

    id: str
    process: ProcessState | None
    state: str
    connected: bool
    failing_check: str | None
    owner: str | None
    pool: str
    allocations: int
    offered: dict[str, int]
    allocated: dict[str, int]
    session: str | None
    provisional: bool
    position: float


class ObservedView(Struct, frozen=True):
    """A freeze or restart that a process has recorded, and that no injected fault explains. It ended at a Unix time."""

    text: str
    ended_s: float


class ClusterView(Struct, frozen=True, kw_only=True):
    """The cluster as its replicas report it, and the faults in effect, from any injector.

    Attributes:
        status: The best informed replica's status, without its nodes.
        stale_s: If no replica responds, the age of `status` and `nodes`.
        machine_faults: The faults on clocks and disks, by replica or node.
        chaos_error: Why the faults are unknown, or "".
    """

    status: StatusResponse | None
    stale_s: float | None
    replicas: list[ReplicaView]
    nodes: list[NodeView]
    links: list[ImpairedLink]
    machine_faults: dict[str, list[MachineFault]]
    workload_faults: int
    observed: list[ObservedView]
    chaos_error: str


class AllocationView(Struct, frozen=True):
    """An allocation as its agent sees it, with the IDs of the faults on it."""

    id: str
    node: str
    attempt: int
    address: str
    state: AllocationState | Literal["restarting", "killed"]
    faults: list[str]


class NetworkView(Struct, frozen=True, kw_only=True):
    """Some of `total` allocations and the impaired links between them, or why they are `unavailable`."""

    allocations: list[AllocationView] = []
    total: int = 0
    links: list[ImpairedLink] = []
    is_faulty: bool = False
    unavailable: str = ""


class RingOwner(Struct, frozen=True):
    """A replica's share of the hash ring, and its arcs as [start, end] fractions of the circle."""

    id: str
    share: float
    arcs: list[list[float]]


class RingView(Struct, frozen=True):
    """The hash ring."""

    owners: list[RingOwner]

"""What the pages draw of the cluster: replicas, nodes, allocations, and the faults on them and on their links."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from chaos.backends.protocols import AllocationState
from chaos.report.picture.state import ImpairedLink, Member, Node, Picture
from scheduler.model.responses.status import ReplicaSummary, StatusResponse


class ReplicaView(Member, frozen=True, kw_only=True):
    """What a replica last said about itself and the cluster. Its role is ``removed`` if it no longer lists itself."""

    report: ReplicaSummary | None = None
    reaches: Sequence[str] = ()
    summary: str = ""


class NodeView(Node, frozen=True, kw_only=True):
    """The part of a `NodeSummary` that is drawn. The whole is too large to send several times a second.

    Attributes:
        position: Its place on the hash ring, from 0 to 1.
    """

    pool: str
    offered: dict[str, int]
    allocated: dict[str, int]
    position: float


class ObservedView(Struct, frozen=True):
    """A freeze or restart that a process has recorded, and that no injected fault explains. It ended at a Unix time."""

    text: str
    ended_s: float


class ClusterView(Picture, frozen=True, kw_only=True):
    """The cluster as its replicas report it, and the faults in effect, from any injector.

    Attributes:
        status: The best informed replica's status, without its nodes.
        chaos_error: Why the faults are unknown, or "".
    """

    status: StatusResponse | None
    replicas: Sequence[ReplicaView]
    nodes: Sequence[NodeView]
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

"""The measured usage of nodes and allocations."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import Response


class CpuAndMemory(Struct, frozen=True, kw_only=True):
    """An amount of CPU and of memory."""

    cpu_millicores: int
    memory_bytes: int


class MeasuredUsage(CpuAndMemory, frozen=True, kw_only=True):
    """What an allocation uses now."""

    pids: int


class UsageLimits(Struct, frozen=True, kw_only=True):
    """An allocation's limits. A limit that is not set is null."""

    cpu_millicores: int | None
    memory_bytes: int | None


class PressurePercent(Struct, frozen=True, kw_only=True):
    """The share of recent time in which some process waited for each resource."""

    cpu: float
    memory: float
    io: float


class NodeUsageRow(Struct, frozen=True, kw_only=True):
    """A node. `usage` and `pressure_percent` are null without a recent heartbeat."""

    id: str
    state: str
    allocations: int
    usage: CpuAndMemory | None
    requests: CpuAndMemory
    capacity: CpuAndMemory
    pressure_percent: PressurePercent | None


class AllocationUsageRow(Struct, frozen=True, kw_only=True):
    """A running allocation."""

    id: str
    job: str
    node: str
    usage: MeasuredUsage
    requests: CpuAndMemory
    limits: UsageLimits
    pressure_percent: PressurePercent


class UsageResponse(Response, frozen=True, kw_only=True):
    """The busiest nodes and allocations.

    Attributes:
        nodes: The busiest of the `node_count` matching nodes, by ID.
        allocations: The allocations that use most come first.
        truncated: Whether the limit left allocations out.
        unreachable: The replicas whose measurements are missing.
    """

    nodes: list[NodeUsageRow]
    node_count: int
    allocations: list[AllocationUsageRow]
    truncated: bool
    unreachable: list[str]

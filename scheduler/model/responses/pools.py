"""Responses about node pools."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.features.rebalancing import RebalancePolicy, Round, RoundPlan
from scheduler.model.responses.base import PageResponse, WriteResponse


class PoolOvercommit(Struct, frozen=True, kw_only=True):
    """A pool's overcommit factors, such as ``1.5``."""

    cpu: str
    memory: str


class PoolSummary(Struct, frozen=True, kw_only=True):
    """A node pool.

    Attributes:
        nodes: The number of nodes.
        offered, allocated: The sums over the nodes, by resource.
        overallocated: The first nodes on which more is allocated than offered.
    """

    pool: str
    overcommit: PoolOvercommit
    rebalance: RebalancePolicy
    last_round: Round | None
    nodes: int
    offered: dict[str, int]
    allocated: dict[str, int]
    overallocated: list[str]


class PoolResponse(PoolSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A `PoolSummary`, read at the log index `index`."""

    index: int


class PoolList(PageResponse, frozen=True, kw_only=True):
    """Pools by name."""

    pools: list[PoolSummary]


class PoolWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A change to a pool's settings."""

    pool: str


class RoundResponse(RoundPlan, frozen=True, kw_only=True, tag_field="v", tag=1):
    """The moves of a round of rebalancing, with the pool's load before and after them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct

from scheduler.commands import RemovePool, SetPool
from scheduler.model import DEFAULT_POOL
from scheduler.overcommit import NO_OVERCOMMIT, Overcommit
from scheduler.state.named import NamedRows
from scheduler.state.paged import Section
from scheduler.state.results import Change, PoolResult

if TYPE_CHECKING:
    from scheduler.state.nodes import NodeTable

POOLS_MAX: Final = 1_000


class PoolRow(Struct, frozen=True, array_like=True):
    """A pool's replicated record."""

    pool: str
    overcommit: Overcommit = NO_OVERCOMMIT


class PoolTable:
    """The overcommit factors of node pools. A pool without a row is not overcommitted."""

    def __init__(self) -> None:
        self.named: NamedRows[PoolRow] = NamedRows(PoolRow, lambda row: row.pool)

    def overcommit(self, pool: str) -> Overcommit:
        """Return a pool's overcommit factors."""
        row = self.named.get(pool)
        return NO_OVERCOMMIT if row is None else row.overcommit

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"pools/rows": self.named.rows}


def pool_exists(pools: PoolTable, nodes: NodeTable, pool: str) -> bool:
    """Return whether the pool is the default one, was created with SetPool or has nodes."""
    return pool == DEFAULT_POOL or pool in pools.named or bool(nodes.slots_in_pool(pool))


def set_pool(pools: PoolTable, nodes: NodeTable, index: int, command: SetPool) -> PoolResult:
    """Create a pool or change its factors. Running allocations are never stopped."""
    pool, before = command.pool, pools.named.get(command.pool)
    if before is None and len(pools.named) >= POOLS_MAX:
        return PoolResult(
            index=index, pool=pool, code="too-many-pools", message=f"{POOLS_MAX} pools are set",
            hint="remove unused pools; nodes can join a pool that has no settings",
        )  # fmt: skip
    basis = pools.overcommit(pool)
    row = PoolRow(
        pool, Overcommit(command.cpu_percent or basis.cpu_percent, command.memory_percent or basis.memory_percent)
    )
    if row == before:
        return PoolResult(index=index, pool=pool, outcome="unchanged")
    pools.named.put(row)
    nodes.update_overcommit(pool)
    return PoolResult(index=index, pool=pool, outcome="set", changes=(_pool_event(index, row),))


def remove_pool(pools: PoolTable, nodes: NodeTable, index: int, command: RemovePool) -> PoolResult:
    """Remove a pool's settings. Its nodes and jobs stay."""
    pool = command.pool
    if pool not in pools.named:
        return PoolResult(index=index, pool=pool, outcome="unchanged")
    pools.named.remove(pool)
    nodes.update_overcommit(pool)
    return PoolResult(index=index, pool=pool, outcome="removed", changes=(_pool_event(index, PoolRow(pool)),))


def _pool_event(index: int, row: PoolRow) -> Change:
    cpu, memory = row.overcommit.cpu_percent, row.overcommit.memory_percent
    return "pool", {"index": index, "pool": row.pool, "cpu_percent": cpu, "memory_percent": memory}

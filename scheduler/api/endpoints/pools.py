"""Node pool endpoints: list and show pools, and change their settings."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.config.quantities import UnitError
from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import Services, read_page, valid_name
from scheduler.errors import PoolNotFound
from scheduler.model.commands import RemovePool, SetPool
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.resources import parse_factor
from scheduler.model.responses.pools import PoolList, PoolResponse, PoolWriteResponse
from scheduler.model.types import ALL_POOLS
from scheduler.state.store import StateStore
from scheduler.state.views import pool, pool_names

_Factor = Annotated[str, Meta(max_length=16)]


class OvercommitFactors(Struct, frozen=True, forbid_unknown_fields=True):
    """Overcommit factors, such as ``{"cpu": "1.5", "memory": "1.2"}``. None leaves a factor unchanged."""

    cpu: _Factor | None = None
    memory: _Factor | None = None


class SetPoolRequest(Struct, forbid_unknown_fields=True):
    """Request to configure a pool."""

    overcommit: OvercommitFactors = OvercommitFactors()
    rebalance: RebalancePolicy | None = None
    """Replaces the rebalancing policy. None leaves it unchanged."""


class PoolHandlers:
    """Handlers for `/v1/pools`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> PoolList:
        """List the pools that have nodes or settings."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        index, names = state.index, pool_names(state.store)
        page = await read_page(call.query, "pools", names, lambda name: pool(state.store, name))
        return PoolList(index=index, pools=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> PoolResponse:
        """Show one pool."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        summary = pool(state.store, existing_pool(state.store, call))
        return PoolResponse(**asdict(summary), index=state.index)

    async def set(self, call: Call) -> PoolWriteResponse:
        """Create a pool or change its settings. Running allocations are not stopped."""
        factors: OvercommitFactors = call.body.overcommit
        try:
            cpu, memory = (
                None if text is None else parse_factor(resource, text)
                for resource, text in (("cpu", factors.cpu), ("memory", factors.memory))
            )
        except UnitError as error:
            raise BadRequest(str(error), hint=error.hint) from None
        return await self._propose(SetPool(_name(call), cpu, memory, self._services.wall_ms(), call.body.rebalance))

    async def remove(self, call: Call) -> PoolWriteResponse:
        """Remove a pool's settings."""
        return await self._propose(RemovePool(_name(call), self._services.wall_ms()))

    async def _propose(self, command: SetPool | RemovePool) -> PoolWriteResponse:
        return PoolWriteResponse(pool=command.pool, **await self._services.write(command))


def existing_pool(store: StateStore, call: Call) -> str:
    """Return the pool that the request's path names, or raise PoolNotFound."""
    name = _name(call)
    if name not in pool_names(store):
        raise PoolNotFound(f"there is no pool {name}", hint="see `skerry pool ls`", pool=name)
    return name


def _name(call: Call) -> str:
    name = call.path["pool"]
    if name == ALL_POOLS:
        raise BadRequest(f"{name} is reserved for jobs that may run in any pool", hint="name a specific pool")
    return valid_name(name, "pool name")

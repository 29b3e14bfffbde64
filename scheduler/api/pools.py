"""Node pool endpoints: list and show pools, change their settings, and plan or start rebalancing."""

from __future__ import annotations

import re
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from cluster.config.quantities import UnitError
from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.services import WRITE_S, ReadQuery, Services, read_page
from scheduler.errors import CommandRejected, PoolNotFound
from scheduler.features.rebalancing.planner import command_for
from scheduler.features.rebalancing.rules import HINTS, check_pool
from scheduler.model.commands import RemovePool, SetPool
from scheduler.model.features.rebalancing import RebalancePolicy, Strategy
from scheduler.model.resources import parse_factor
from scheduler.model.types import ALL_POOLS, NAME_PATTERN
from scheduler.state.views import pool, pool_names

_NAME = re.compile(NAME_PATTERN)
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


class RebalanceRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the strategy of a round."""

    strategy: Strategy | None = None
    """By default, the pool's strategies are tried in turn."""


class PoolHandlers:
    """Handlers for `/v1/pools`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> dict[str, Any]:
        """List the pools that have nodes or settings."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        index, names = state.index, pool_names(state.store)
        page = await read_page(call.query, "pools", names, lambda name: pool(state.store, name))
        return {"v": 1, "index": index, **page}

    async def show(self, call: Call) -> dict[str, Any]:
        """Show one pool."""
        await self._services.read_barrier(call.query)
        state = self._services.state
        return {"v": 1, "index": state.index, **pool(state.store, self._existing(call))}

    async def plan_round(self, call: Call) -> dict[str, Any]:
        """Return the moves that a round would make now, whether or not the pool has opted in."""
        await self._services.read_barrier(ReadQuery())
        async with self._services.dry_runs.take(call):
            plan = await self._services.rebalancer.plan(self._existing(call), call.query.strategy)
        return {"v": 1, **msgspec.to_builtins(plan)}

    async def start_round(self, call: Call) -> dict[str, Any]:
        """Start one round now, within the pool's policy. Without moves, nothing is committed."""
        services, strategy = self._services, call.body.strategy
        await services.read_barrier(ReadQuery())
        name = self._existing(call)
        if (found := check_pool(services.state.store, name, strategy, services.wall_ms())) is not None:
            raise CommandRejected(*found, HINTS[found[0]])
        plan = await services.rebalancer.plan(name, strategy)
        if (command := command_for(plan, services.wall_ms())) is not None:
            (await services.proposer.propose(command, timeout_s=WRITE_S)).checked_result()
        return {"v": 1, **msgspec.to_builtins(plan)}

    def _existing(self, call: Call) -> str:
        name = _name(call)
        if name not in pool_names(self._services.state.store):
            raise PoolNotFound(f"there is no pool {name}", hint="see `skerry pool ls`", pool=name)
        return name

    async def set(self, call: Call) -> dict[str, Any]:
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

    async def remove(self, call: Call) -> dict[str, Any]:
        """Remove a pool's settings."""
        return await self._propose(RemovePool(_name(call), self._services.wall_ms()))

    async def _propose(self, command: SetPool | RemovePool) -> dict[str, Any]:
        return {"v": 1, "pool": command.pool, **await self._services.write(command)}


def _name(call: Call) -> str:
    name = call.path["pool"]
    if name == ALL_POOLS:
        raise BadRequest(f"{name} is reserved for jobs that may run in any pool", hint="name a specific pool")
    if not _NAME.fullmatch(name):
        raise BadRequest(
            f"{name[:64]!r} is not a valid pool name", hint="use at most 63 lowercase letters, digits and -"
        )
    return name

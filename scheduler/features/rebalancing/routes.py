"""The endpoints that plan or start a round of rebalancing."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import asdict

from cluster.http.server import Call, Route
from scheduler.api.common import WRITE_S, ReadQuery, Services
from scheduler.api.endpoints.pools import existing_pool
from scheduler.api.route_templates import read, write
from scheduler.errors import CommandRejected, PoolNotFound
from scheduler.features.rebalancing.controller import Rebalancer
from scheduler.features.rebalancing.planner import command_for
from scheduler.features.rebalancing.rules import HINTS, check_pool
from scheduler.model.features.rebalancing import Strategy
from scheduler.model.responses.pools import RoundResponse


class RebalanceRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the strategy of a round."""

    strategy: Strategy | None = None
    """By default, the pool's strategies are tried in turn."""


class RebalancingHandlers:
    """Handlers for `/v1/pools/{pool}/rebalance`."""

    def __init__(self, services: Services, rebalancer: Rebalancer) -> None:
        self._services = services
        self._rebalancer = rebalancer

    def routes(self) -> list[Route]:
        """Return the routes."""
        path = "/v1/pools/{pool}/rebalance"
        return [
            read(
                path,
                self.plan_round,
                "Show the moves that a round of rebalancing would make.",
                query=RebalanceRequest,
                errors=(PoolNotFound,),
                returns=RoundResponse,
            ),
            write(
                path,
                self.start_round,
                "Start one round of rebalancing.",
                body=RebalanceRequest,
                errors=(PoolNotFound,),
                codes=tuple(HINTS),
                returns=RoundResponse,
            ),
        ]

    async def plan_round(self, call: Call) -> RoundResponse:
        """Return the moves that a round would make now, whether or not the pool has opted in."""
        services = self._services
        await services.read_barrier(ReadQuery())
        async with services.dry_runs.take(call):
            plan = await self._rebalancer.plan(existing_pool(services.state.store, call), call.query.strategy)
        return RoundResponse(**asdict(plan))

    async def start_round(self, call: Call) -> RoundResponse:
        """Start one round now, within the pool's policy. Without moves, nothing is committed."""
        services, strategy = self._services, call.body.strategy
        await services.read_barrier(ReadQuery())
        pool = existing_pool(services.state.store, call)
        rejection = check_pool(services.state.store, pool, strategy, services.wall_ms())
        if rejection is not None:
            code, message = rejection
            raise CommandRejected(code, message, HINTS[code])
        plan = await self._rebalancer.plan(pool, strategy)
        if (command := command_for(plan, services.wall_ms())) is not None:
            (await services.proposer.propose(command, timeout_s=WRITE_S)).checked_result()
        return RoundResponse(**asdict(plan))

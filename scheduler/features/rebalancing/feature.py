"""Connect rebalancing to a replica."""

from __future__ import annotations

from typing import ClassVar

from cluster.http.server import Route
from cluster.telemetry.metrics import Metrics
from scheduler.api.common import Services
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.features.rebalancing.controller import Rebalancer
from scheduler.features.rebalancing.hooks import RebalancingState
from scheduler.features.rebalancing.routes import RebalancingHandlers
from scheduler.state.store import StateStore


class Rebalancing(Feature):
    """The rebalancer."""

    statuses: ClassVar = {"rebalancing-off": 409, "round-too-soon": 409, "round-outdated": 409}

    def __init__(self, replica: ReplicaParts) -> None:
        self.controller = self.rebalancer = Rebalancer(replica)

    @staticmethod
    def create_state(store: StateStore) -> RebalancingState:
        """Create the hooks."""
        return RebalancingState(store)

    def routes(self, services: Services) -> list[Route]:
        """Return the routes that plan and start a round."""
        return RebalancingHandlers(services, self.rebalancer).routes()

    def add_metrics(self, metrics: Metrics) -> None:
        """Count the moves."""
        description = "Moves that the rebalancer started here"
        metrics.read("rebalancer_moves", description, lambda: [((), self.rebalancer.moves)], counts=True)

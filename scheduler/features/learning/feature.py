"""Connect learned policies to a replica."""

from __future__ import annotations

from typing import ClassVar

from cluster.http.server import Route
from scheduler.api.common import Services
from scheduler.features.feature import Feature, ReplicaParts
from scheduler.features.learning.controller import PolicyController
from scheduler.features.learning.routes import PolicyHandlers
from scheduler.features.learning.table import PolicyTable
from scheduler.state.store import StateStore


class Learning(Feature):
    """The learned policy. It builds on rebalancing, whose rounds are among its actions."""

    statuses: ClassVar = {"no-learned-policy": 404, "shadow-first": 409}

    def __init__(self, replica: ReplicaParts) -> None:
        self.controller = PolicyController(replica)

    @staticmethod
    def create_state(store: StateStore) -> PolicyTable:
        """Create the table of the deployed policy."""
        return PolicyTable()

    def routes(self, services: Services) -> list[Route]:
        """Return the routes that deploy a policy and set its mode."""
        return PolicyHandlers(services).routes()

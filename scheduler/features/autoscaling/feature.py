"""Connect autoscaling to a replica."""

from __future__ import annotations

from scheduler.features.autoscaling.table import GatewayTable
from scheduler.features.feature import Feature
from scheduler.state.store import StateStore


class Autoscaling(Feature):
    """The autoscaler."""

    @staticmethod
    def create_state(store: StateStore) -> GatewayTable:
        """Create the table of gateways."""
        return GatewayTable()

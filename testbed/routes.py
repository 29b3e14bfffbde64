"""The API's whole route table, without a replica."""

from __future__ import annotations

from unittest.mock import MagicMock

from cluster.http.server import Route
from cluster.telemetry.metrics import Metrics
from scheduler.api.common import Services
from scheduler.api.routes import routes
from scheduler.features.registry import FEATURES


def all_routes(services: Services | None = None) -> list[Route]:
    """Return the routes of the core and of every feature. By default, their handlers use stubs."""
    services = services or MagicMock()
    of_features = [route for feature in FEATURES for route in feature(MagicMock()).routes(services)]
    return routes(services, MagicMock(), Metrics(), MagicMock(), of_features)

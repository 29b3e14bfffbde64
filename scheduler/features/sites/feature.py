"""Connect sites to a replica."""

from __future__ import annotations

from cluster.http.server import Route
from scheduler.api.services import Services
from scheduler.features.feature import Feature
from scheduler.features.sites.routes import routes


class Sites(Feature):
    """Sites, and the facts about their nodes."""

    def routes(self, services: Services) -> list[Route]:
        """Return the routes for sites and node facts."""
        return routes(services)

"""Connect sites to a replica."""

from __future__ import annotations

from typing import ClassVar

from cluster.http.server import Route
from scheduler.api.common import Services
from scheduler.features.feature import Feature
from scheduler.features.sites.hooks import SiteHooks
from scheduler.features.sites.routes import routes
from scheduler.state.store import StateStore


class Sites(Feature):
    """Sites, and the facts about their nodes."""

    statuses: ClassVar = {"no-such-site": 404, "too-many-sites": 429}

    @staticmethod
    def create_state(store: StateStore) -> SiteHooks:
        """Create the table of sites and node facts."""
        return SiteHooks(store)

    def routes(self, services: Services) -> list[Route]:
        """Return the routes for sites and node facts."""
        return routes(services)

"""Site endpoints: list sites, update their latencies and carbon data, and set nodes' sites, prices and power curves."""

from __future__ import annotations

from msgspec import Struct

from cluster.errors import BadRequest
from cluster.http.server import Call, Route
from scheduler.api.common import NAMES_LISTED_MAX, ListQuery, Services, read_page, valid_name
from scheduler.api.route_templates import WRITE_ERRORS, read, write
from scheduler.errors import NodeNotFound
from scheduler.features.sites.table import SiteTable
from scheduler.model.commands import NodeNames, RemoveSite, SetNodeFacts, SetSite
from scheduler.model.features import sites as model


class SetSiteRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Request to create or update a site. None leaves a part unchanged."""

    latency_ms: model.Latencies | None = None
    """Replaces the round-trip times."""
    carbon: model.CarbonSeries | None = None
    """Adds measurements. Only the last seven days are kept."""
    forecast: model.CarbonSeries | None = None
    """Replaces the published forecast. An empty series removes it."""


class NodeFactsRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Request to set the site, price or power curve of nodes."""

    nodes: NodeNames
    facts: model.NodeFacts = model.NO_FACTS
    clear: bool = False
    """Whether the facts that are not given are removed."""


class SiteHandlers:
    """Handlers for `/v1/sites` and `/v1/node-facts`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> model.SiteList:
        """List the sites that have data or nodes."""
        await self._services.read_barrier(call.query)
        state, now_ms = self._services.state, self._services.wall_ms()
        known = state.store.feature(SiteTable).scorer(now_ms)
        members: dict[str, list[str]] = {name: [] for name in known.sites}
        site_of = known.node_sites(state.cluster_view())
        for node, slot in sorted(state.store.nodes.slot_of.items()):
            if site_of[slot]:
                members.setdefault(site_of[slot], []).append(node)

        def describe(name: str) -> model.SiteSummary:
            return _describe(known.sites.get(name) or model.Site(name), members[name], now_ms)

        index, page = state.index, await read_page(call.query, "sites", members, describe)
        return model.SiteList(index=index, sites=page.items, next_token=page.next_token)

    async def set(self, call: Call) -> model.SiteWriteResponse:
        """Create or update a site. Values outside the retained periods never reach the log."""
        body: SetSiteRequest = call.body
        name, now_ms = _name(call), await self._services.checked_wall_ms()
        carbon = body.carbon and body.carbon.history(now_ms)
        forecast = body.forecast and body.forecast.outlook(now_ms)
        if body.carbon and body.carbon.times_ms and carbon == model.CarbonSeries():
            hint = "check the times, which are UTC; give future values as a forecast"
            raise BadRequest(f"no measurement for {name} lies in the last seven days", hint=hint)
        if body.forecast and body.forecast.times_ms and forecast == model.CarbonSeries():
            hint = "check the times, which are UTC; give past values as measurements"
            raise BadRequest(f"no value of the forecast for {name} lies in the next seven days", hint=hint)
        kept = sum(len(series.times_ms) for series in (carbon, forecast) if series)
        written = await self._services.write(SetSite(name, body.latency_ms, carbon, forecast, now_ms))
        return model.SiteWriteResponse(site=name, carbon_values=kept, **written)

    async def remove(self, call: Call) -> model.SiteWriteResponse:
        """Remove a site's latencies and carbon data."""
        name = _name(call)
        written = await self._services.write(RemoveSite(name, self._services.wall_ms()))
        return model.SiteWriteResponse(site=name, **written)

    async def set_node_facts(self, call: Call) -> model.NodeFactsResponse:
        """Set the site, price or power curve of nodes. Running allocations are not moved."""
        body: NodeFactsRequest = call.body
        written = await self._services.write(SetNodeFacts(body.nodes, body.facts, body.clear))
        return model.NodeFactsResponse(nodes=list(body.nodes), **written)


def routes(services: Services) -> list[Route]:
    """Return the routes for sites and node facts."""
    sites = SiteHandlers(services)
    return [
        read(
            "/v1/sites",
            sites.ls,
            "List sites with their nodes, latencies and carbon intensity.",
            query=ListQuery,
            returns=model.SiteList,
        ),
        write(
            "/v1/sites/{site}",
            sites.set,
            "Update a site's latencies or carbon data.",
            body=SetSiteRequest,
            returns=model.SiteWriteResponse,
        ),
        write(
            "/v1/sites/{site}/remove",
            sites.remove,
            "Remove a site's latencies and carbon data.",
            returns=model.SiteWriteResponse,
        ),
        write(
            "/v1/node-facts",
            sites.set_node_facts,
            "Set the site, price or power curve of nodes.",
            body=NodeFactsRequest,
            errors=(*WRITE_ERRORS, NodeNotFound),
            returns=model.NodeFactsResponse,
        ),
    ]


def _describe(site: model.Site, nodes: list[str], now_ms: int) -> model.SiteSummary:
    return model.SiteSummary(
        site=site.name,
        nodes=nodes[:NAMES_LISTED_MAX],
        node_count=len(nodes),
        latency_ms=site.latency_ms,
        grams_per_kwh=site.intensity(now_ms),
        measured_ms=max(site.carbon.times_ms, default=None),
        forecast_until_ms=max(site.forecast.times_ms, default=None),
    )


def _name(call: Call) -> str:
    return valid_name(call.path["site"], "site name")

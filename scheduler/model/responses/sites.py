"""Responses about sites and the facts of nodes."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import PageResponse, WriteResponse


class SiteSummary(Struct, frozen=True, kw_only=True):
    """A site.

    Attributes:
        nodes: The first of its `node_count` nodes.
        latency_ms: The round-trip times from the site.
        grams_per_kwh: The current carbon intensity, or null if it is unknown.
        measured_ms, forecast_until_ms: The Unix times of the last measurement and of the last forecast value.
    """

    site: str
    nodes: list[str]
    node_count: int
    latency_ms: dict[str, float]
    grams_per_kwh: float | None
    measured_ms: int | None
    forecast_until_ms: int | None


class SiteList(PageResponse, frozen=True, kw_only=True):
    """Sites by name."""

    sites: list[SiteSummary]


class SiteWriteResponse(WriteResponse, frozen=True, kw_only=True, omit_defaults=True):
    """A change to a site. Unless it is a removal, `carbon_values` counts the values that were kept."""

    site: str
    carbon_values: int | None = None


class NodeFactsResponse(WriteResponse, frozen=True, kw_only=True):
    """The nodes whose facts were set."""

    nodes: list[str]

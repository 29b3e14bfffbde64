"""Read and set the latencies and carbon data of sites."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from scheduler.model.features.sites import SiteList, SiteWriteResponse
from skerry.client.resources.resource import Resource


class Sites(Resource):
    """The methods of ``client.sites``."""

    async def list(self) -> SiteList:
        """List sites."""
        return await self._transport.get_pages("/v1/sites", "sites", returns=SiteList)

    async def set(
        self,
        site: str,
        *,
        latency_ms: Mapping[str, float] | None = None,
        carbon: Mapping[str, Any] | None = None,
        forecast: Mapping[str, Any] | None = None,
    ) -> SiteWriteResponse:
        """Replace a site's round-trip times, add carbon measurements, or replace its carbon forecast.

        A carbon series is ``{"times_ms": [...], "grams_per_kwh": [...]}``, with increasing Unix times.
        """
        given = {"latency_ms": latency_ms, "carbon": carbon, "forecast": forecast}
        body = {name: dict(value) for name, value in given.items() if value is not None}
        return await self._transport.call("POST", f"/v1/sites/{quote(site, safe='')}", body, returns=SiteWriteResponse)

    async def remove(self, site: str) -> SiteWriteResponse:
        """Remove a site's latencies and carbon data."""
        return await self._transport.call("POST", f"/v1/sites/{quote(site, safe='')}/remove", returns=SiteWriteResponse)

"""Manage selector services, and follow the catalog of all endpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.serialization.encoding import unless
from scheduler.model.provisional import is_provisional
from scheduler.model.responses.catalog import CatalogResponse
from scheduler.model.responses.services import ServiceList, ServiceResponse, ServiceWriteResponse
from skerry.client.resources.resource import Resource, object_path


class Services(Resource):
    """The methods of ``client.services``."""

    async def put(self, namespace: str, name: str, spec: Mapping[str, Any]) -> ServiceWriteResponse:
        """Create or replace a selector service. `spec` has the other fields of `ServiceSpec`."""
        body = {**spec, "namespace": namespace, "name": name}
        return await self._transport.call(
            "PUT", object_path("services", namespace, name), body, returns=ServiceWriteResponse
        )

    async def list(self, namespace: str = "") -> ServiceList:
        """List services."""
        return await self._transport.get_pages(
            "/v1/services", "services", {"namespace": namespace}, returns=ServiceList
        )

    async def get(self, namespace: str, name: str) -> ServiceResponse:
        """Get one service, with its ``endpoints`` and ``warnings``."""
        return await self._transport.get_pages(
            object_path("services", namespace, name), "endpoints", returns=ServiceResponse
        )

    async def remove(self, namespace: str, name: str) -> ServiceWriteResponse:
        """Remove a selector service. The outcome is unchanged if there is none."""
        return await self._transport.call(
            "DELETE", object_path("services", namespace, name), returns=ServiceWriteResponse
        )

    async def catalog(
        self, index: int = 0, wait_s: float = 0.0, *, routed: bool = False, stale: bool = False
    ) -> CatalogResponse:
        """Get the whole catalog, after waiting up to `wait_s` (at most 30) for a change after `index`.

        With `routed`, get only the routes, the services that they name and the endpoints of those. With `stale`, a
        replica answers without a quorum check.

        When the index of a provisional catalog is passed back, the client first looks for a replica with a quorum.
        The `committed_index` of a provisional catalog may be older than a catalog that the caller already has.

        A route with an unknown field is an error, because a gateway must not serve a route without one of its rules.
        """
        part = {"routed": "true"} if routed else {}
        if stale:
            part["stale"] = "true"
        if is_provisional(index):
            committed = await self._transport.find_quorum("/v1/catalog", part, returns=CatalogResponse, strict=True)
            if committed is not None:
                return committed
        query = unless("0", index=str(index), wait_ms=str(int(wait_s * 1000))) | part
        return await self._transport.call(
            "GET", "/v1/catalog", query=query, extra_s=wait_s, returns=CatalogResponse, strict=True
        )

"""Manage the HTTP routes that gateways serve."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.serialization.encoding import without_defaults
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.services import RouteList, RouteResponse, RouteWriteResponse
from skerry.client.resources.resource import Resource, object_path


class Routes(Resource):
    """The methods of ``client.routes``."""

    async def put(self, route: RouteSpec | Mapping[str, Any]) -> RouteWriteResponse:
        """Create or replace an HTTP route. A mapping has the fields of `RouteSpec`."""
        body = dict(route) if isinstance(route, Mapping) else without_defaults(route)
        path = object_path("routes", body.get("namespace", "default"), body.get("name", ""))
        return await self._transport.call("PUT", path, body, returns=RouteWriteResponse)

    async def list(self, namespace: str = "") -> RouteList:
        """List HTTP routes."""
        return await self._transport.get_pages("/v1/routes", "routes", {"namespace": namespace}, returns=RouteList)

    async def get(self, namespace: str, name: str) -> RouteResponse:
        """Get one HTTP route, as in `list`."""
        return await self._transport.call("GET", object_path("routes", namespace, name), returns=RouteResponse)

    async def remove(self, namespace: str, name: str) -> RouteWriteResponse:
        """Remove an HTTP route. The outcome is unchanged if there is none."""
        return await self._transport.call("DELETE", object_path("routes", namespace, name), returns=RouteWriteResponse)

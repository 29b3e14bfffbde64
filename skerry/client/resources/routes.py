"""Manage the HTTP routes that gateways serve."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from scheduler.model.routes import RouteSpec
from skerry.client.resources.resource import Resource, object_path


class Routes(Resource):
    """The methods of ``client.routes``."""

    async def put(self, route: RouteSpec | Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace an HTTP route. A mapping has the fields of `RouteSpec`.

        Returns:
            ``{v, route, index, outcome, warnings}``. `outcome` is created, replaced or unchanged.
        """
        body = dict(route) if isinstance(route, Mapping) else msgspec.to_builtins(route)
        path = object_path("routes", body.get("namespace", "default"), body.get("name", ""))
        return await self._transport.call("PUT", path, body)

    async def list(self, namespace: str = "") -> dict[str, Any]:
        """List HTTP routes: ``{routes[route, spec, backends[service, port, revision, percent, ready], warnings]}``."""
        return await self._transport.get_pages("/v1/routes", "routes", {"namespace": namespace})

    async def get(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one HTTP route, as in `list`."""
        return await self._transport.call("GET", object_path("routes", namespace, name))

    async def remove(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove an HTTP route. The outcome is unchanged if there is none."""
        return await self._transport.call("DELETE", object_path("routes", namespace, name))

"""Manage config maps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from skerry.client.resources.resource import Resource, object_path
from skerry.client.transport import JsonObject


class ConfigMaps(Resource):
    """The methods of ``client.config_maps``."""

    async def put(self, namespace: str, name: str, data: Mapping[str, bytes]) -> dict[str, Any]:
        """Create a config map, or replace all its values. See `Secrets.put`."""
        return await self._transport.call("POST", object_path("config-maps", namespace, name), {"data": dict(data)})

    async def list(self, namespace: str = "") -> dict[str, Any]:
        """List config maps without their values. See `Secrets.list`."""
        return await self._transport.get_pages("/v1/config-maps", "items", {"namespace": namespace})

    async def get(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one config map without its values."""
        return await self._transport.call("GET", object_path("config-maps", namespace, name))

    async def values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the values of a config map."""
        response = await self._transport.call(
            "GET", f"{object_path('config-maps', namespace, name)}/values", returns=JsonObject
        )
        return msgspec.convert(response["data"], dict[str, bytes])

    async def remove(self, namespace: str, name: str, *, force: bool = False) -> dict[str, Any]:
        """Remove a config map. See `Secrets.remove`."""
        return await self._transport.call(
            "POST", f"{object_path('config-maps', namespace, name)}/remove", {"force": force}
        )

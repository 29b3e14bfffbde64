"""Manage config maps."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.serialization.encoding import if_set
from scheduler.model.responses.secrets import (
    ObjectList,
    ObjectPutResponse,
    ObjectRemovedResponse,
    ObjectResponse,
    ObjectValuesResponse,
)
from skerry.client.resources.resource import Resource, object_path


class ConfigMaps(Resource):
    """The methods of ``client.config_maps``."""

    async def put(self, namespace: str, name: str, data: Mapping[str, bytes]) -> ObjectPutResponse:
        """Create a config map, or replace all its values. See `Secrets.put`."""
        return await self._transport.call(
            "POST", object_path("config-maps", namespace, name), {"data": dict(data)}, returns=ObjectPutResponse
        )

    async def list(self, namespace: str = "") -> ObjectList:
        """List config maps without their values. See `Secrets.list`."""
        return await self._transport.get_pages("/v1/config-maps", "items", {"namespace": namespace}, returns=ObjectList)

    async def get(self, namespace: str, name: str) -> ObjectResponse:
        """Get one config map without its values."""
        return await self._transport.call("GET", object_path("config-maps", namespace, name), returns=ObjectResponse)

    async def values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the values of a config map."""
        response = await self._transport.call(
            "GET", f"{object_path('config-maps', namespace, name)}/values", returns=ObjectValuesResponse
        )
        return response.data

    async def remove(self, namespace: str, name: str, *, force: bool = False) -> ObjectRemovedResponse:
        """Remove a config map. See `Secrets.remove`."""
        return await self._transport.call(
            "POST",
            f"{object_path('config-maps', namespace, name)}/remove",
            if_set(force=force),
            returns=ObjectRemovedResponse,
        )

"""Manage secrets and config maps."""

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


class _Objects(Resource):
    """The methods that secrets and config maps share."""

    _collection: str
    """The segment of the API path that follows ``/v1/``."""

    async def put(self, namespace: str, name: str, data: Mapping[str, bytes]) -> ObjectPutResponse:
        """Create an object, or replace all its values. Jobs that pin it keep their values until they restart."""
        return await self._transport.call(
            "POST", object_path(self._collection, namespace, name), {"data": dict(data)}, returns=ObjectPutResponse
        )

    async def list(self, namespace: str = "") -> ObjectList:
        """List the objects without their values."""
        return await self._transport.get_pages(
            f"/v1/{self._collection}", "items", {"namespace": namespace}, returns=ObjectList
        )

    async def get(self, namespace: str, name: str) -> ObjectResponse:
        """Get one object without its values."""
        return await self._transport.call("GET", object_path(self._collection, namespace, name), returns=ObjectResponse)

    async def values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the values of an object. A secret's values are returned decrypted."""
        response = await self._transport.call(
            "GET", f"{object_path(self._collection, namespace, name)}/values", returns=ObjectValuesResponse
        )
        return response.data

    async def remove(self, namespace: str, name: str, *, force: bool = False) -> ObjectRemovedResponse:
        """Remove an object. Without `force`, one that a live job uses is refused with the code ``in-use``."""
        return await self._transport.call(
            "POST",
            f"{object_path(self._collection, namespace, name)}/remove",
            if_set(force=force),
            returns=ObjectRemovedResponse,
        )


class Secrets(_Objects):
    """The methods of ``client.secrets``."""

    _collection = "secrets"


class ConfigMaps(_Objects):
    """The methods of ``client.config_maps``."""

    _collection = "config-maps"

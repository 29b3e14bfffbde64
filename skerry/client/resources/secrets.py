"""Manage secrets."""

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


class Secrets(Resource):
    """The methods of ``client.secrets``."""

    async def put(self, namespace: str, name: str, data: Mapping[str, bytes]) -> ObjectPutResponse:
        """Create a secret, or replace all its values. Jobs that pin it keep their values until they restart."""
        return await self._transport.call(
            "POST", object_path("secrets", namespace, name), {"data": dict(data)}, returns=ObjectPutResponse
        )

    async def list(self, namespace: str = "") -> ObjectList:
        """List secrets without their values."""
        return await self._transport.get_pages("/v1/secrets", "items", {"namespace": namespace}, returns=ObjectList)

    async def get(self, namespace: str, name: str) -> ObjectResponse:
        """Get one secret without its values."""
        return await self._transport.call("GET", object_path("secrets", namespace, name), returns=ObjectResponse)

    async def values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the decrypted values of a secret."""
        response = await self._transport.call(
            "GET", f"{object_path('secrets', namespace, name)}/values", returns=ObjectValuesResponse
        )
        return response.data

    async def remove(self, namespace: str, name: str, *, force: bool = False) -> ObjectRemovedResponse:
        """Remove a secret. Without `force`, one that a live job uses is refused with the code ``in-use``."""
        return await self._transport.call(
            "POST",
            f"{object_path('secrets', namespace, name)}/remove",
            if_set(force=force),
            returns=ObjectRemovedResponse,
        )

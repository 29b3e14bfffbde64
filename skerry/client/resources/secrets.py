"""Manage secrets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from skerry.client.resources.resource import Resource, object_path
from skerry.client.transport import JsonObject


class Secrets(Resource):
    """The methods of ``client.secrets``."""

    async def put(self, namespace: str, name: str, data: Mapping[str, bytes]) -> dict[str, Any]:
        """Create a secret, or replace all its values. Running workloads keep their values until they restart.

        Returns:
            ``{v, namespace, name, version, index, outcome, used_by, outdated}``. `outcome` is created, replaced,
            re-encrypted or unchanged. `outdated` lists the jobs in `used_by` that need a restart to get these values.
        """
        return await self._transport.call("POST", object_path("secrets", namespace, name), {"data": dict(data)})

    async def list(self, namespace: str = "") -> dict[str, Any]:
        """List secrets without their values: ``{items[namespace, name, version, keys, updated_ms, used_by]}``."""
        return await self._transport.get_pages("/v1/secrets", "items", {"namespace": namespace})

    async def get(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one secret without its values."""
        return await self._transport.call("GET", object_path("secrets", namespace, name))

    async def values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the decrypted values of a secret."""
        response = await self._transport.call(
            "GET", f"{object_path('secrets', namespace, name)}/values", returns=JsonObject
        )
        return msgspec.convert(response["data"], dict[str, bytes])

    async def remove(self, namespace: str, name: str, *, force: bool = False) -> dict[str, Any]:
        """Remove a secret. Without `force`, one that a live job uses is refused with the code ``in-use``."""
        return await self._transport.call("POST", f"{object_path('secrets', namespace, name)}/remove", {"force": force})

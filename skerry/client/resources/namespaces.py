"""Read and set the quotas and shares of namespaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote

from skerry.client.resources.resource import Resource


class Namespaces(Resource):
    """The methods of ``client.namespaces``."""

    async def list(self) -> dict[str, Any]:
        """List all namespaces with their quotas and usage."""
        return await self._transport.get_pages("/v1/namespaces", "namespaces")

    async def get(self, namespace: str) -> dict[str, Any]:
        """Get one namespace: ``{weight, quota, used, share_percent, limits{NAME: {used, share}}}``."""
        return await self._transport.call("GET", f"/v1/namespaces/{quote(namespace, safe='')}")

    async def set(
        self,
        namespace: str,
        put: Mapping[str, str],
        remove: Sequence[str] = (),
        weight: int | None = None,
        minimum_isolation: str | None = None,
    ) -> dict[str, Any]:
        """Set or remove quotas and shares, such as ``{"cpu": "8", "jobs": "20000"}``, or change other settings."""
        body = {"put": dict(put), "remove": list(remove), "weight": weight, "minimum_isolation": minimum_isolation}
        return await self._transport.call("POST", f"/v1/namespaces/{quote(namespace, safe='')}", body)

    async def remove(self, namespace: str) -> dict[str, Any]:
        """Remove all quotas and the weight of a namespace. Its jobs are kept."""
        return await self._transport.call("POST", f"/v1/namespaces/{quote(namespace, safe='')}/remove")

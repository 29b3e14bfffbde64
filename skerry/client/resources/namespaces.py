"""Read and set the quotas and shares of namespaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from urllib.parse import quote

from cluster.serialization.encoding import if_set, unless
from scheduler.model.responses.namespaces import NamespaceList, NamespaceResponse, NamespaceWriteResponse
from skerry.client.resources.resource import Resource


class Namespaces(Resource):
    """The methods of ``client.namespaces``."""

    async def list(self) -> NamespaceList:
        """List all namespaces with their quotas and usage."""
        return await self._transport.get_pages("/v1/namespaces", "namespaces", returns=NamespaceList)

    async def get(self, namespace: str) -> NamespaceResponse:
        """Get one namespace."""
        return await self._transport.call(
            "GET", f"/v1/namespaces/{quote(namespace, safe='')}", returns=NamespaceResponse
        )

    async def set(
        self,
        namespace: str,
        put: Mapping[str, str],
        remove: Sequence[str] = (),
        weight: int | None = None,
        minimum_isolation: str | None = None,
    ) -> NamespaceWriteResponse:
        """Set or remove quotas and shares, such as ``{"cpu": "8", "jobs": "20000"}``, or change other settings."""
        body = if_set(put=dict(put), remove=list(remove))
        body |= unless(None, weight=weight, minimum_isolation=minimum_isolation)
        return await self._transport.call(
            "POST", f"/v1/namespaces/{quote(namespace, safe='')}", body, returns=NamespaceWriteResponse
        )

    async def remove(self, namespace: str) -> NamespaceWriteResponse:
        """Remove all quotas and the weight of a namespace. Its jobs are kept."""
        return await self._transport.call(
            "POST", f"/v1/namespaces/{quote(namespace, safe='')}/remove", returns=NamespaceWriteResponse
        )

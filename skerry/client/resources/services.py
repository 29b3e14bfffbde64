"""Manage selector services, and follow the catalog of all endpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scheduler.model.provisional import is_provisional
from skerry.client.resources.resource import Resource, object_path
from skerry.client.transport import JsonObject


class Services(Resource):
    """The methods of ``client.services``."""

    async def put(self, namespace: str, name: str, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace a selector service. `spec` has the other fields of `ServiceSpec`.

        Returns:
            ``{v, service, index, outcome}``. `outcome` is created, replaced or unchanged.
        """
        body = {**spec, "namespace": namespace, "name": name}
        return await self._transport.call("PUT", object_path("services", namespace, name), body)

    async def list(self, namespace: str = "") -> dict[str, Any]:
        """List services: ``{services[service, address, ports, selector, jobs, ready, total]}``."""
        return await self._transport.get_pages("/v1/services", "services", {"namespace": namespace})

    async def get(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one service, with its ``endpoints`` and ``warnings``."""
        return await self._transport.get_pages(object_path("services", namespace, name), "endpoints")

    async def remove(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove a selector service. The outcome is unchanged if there is none."""
        return await self._transport.call("DELETE", object_path("services", namespace, name))

    async def catalog(self, index: int = 0, wait_s: float = 0.0, *, routed: bool = False) -> dict[str, Any]:
        """Get the whole catalog, after waiting up to `wait_s` (at most 30) for a change after `index`.

        With `routed`, get only the routes, the services that they name and the endpoints of those.

        Returns:
            ``{generation, index, provisional, service_range, services, endpoints, policies, nodes, routes}``. A
            provisional catalog includes the changes of a replica without a quorum. When its index is passed back,
            the client first looks for a replica that has one. It also has those changes alone as `overlay`, and the
            `committed_index` of the rest, which may be older than a catalog that the caller already has.
        """
        part = {"routed": "true"} if routed else {}
        if is_provisional(index):
            committed = await self._transport.find_quorum("/v1/catalog", part, returns=JsonObject)
            if committed is not None:
                return committed
        query = {"index": str(index), "wait_ms": str(int(wait_s * 1000)), **part}
        return await self._transport.call("GET", "/v1/catalog", query=query, extra_s=wait_s)

"""Manage network policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scheduler.model.responses.services import NetworkPolicyList, NetworkPolicyResponse, NetworkPolicyWriteResponse
from skerry.client.resources.resource import Resource, object_path


class NetworkPolicies(Resource):
    """The methods of ``client.network_policies``."""

    async def put(self, namespace: str, name: str, spec: Mapping[str, Any]) -> NetworkPolicyWriteResponse:
        """Create or replace a network policy. `spec` has the other fields of `NetworkPolicySpec`."""
        body = {**spec, "namespace": namespace, "name": name}
        return await self._transport.call(
            "PUT", object_path("network-policies", namespace, name), body, returns=NetworkPolicyWriteResponse
        )

    async def list(self, namespace: str = "") -> NetworkPolicyList:
        """List network policies."""
        return await self._transport.get_pages(
            "/v1/network-policies", "policies", {"namespace": namespace}, returns=NetworkPolicyList
        )

    async def get(self, namespace: str, name: str) -> NetworkPolicyResponse:
        """Get one network policy, as in `list`."""
        return await self._transport.call(
            "GET", object_path("network-policies", namespace, name), returns=NetworkPolicyResponse
        )

    async def remove(self, namespace: str, name: str) -> NetworkPolicyWriteResponse:
        """Remove a network policy. The outcome is unchanged if there is none."""
        return await self._transport.call(
            "DELETE", object_path("network-policies", namespace, name), returns=NetworkPolicyWriteResponse
        )

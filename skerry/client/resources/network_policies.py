"""Manage network policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skerry.client.resources.resource import Resource, object_path


class NetworkPolicies(Resource):
    """The methods of ``client.network_policies``."""

    async def put(self, namespace: str, name: str, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace a network policy. `spec` has the other fields of `NetworkPolicySpec`.

        Returns:
            ``{v, policy, index, outcome}``. `outcome` is created, replaced or unchanged.
        """
        body = {**spec, "namespace": namespace, "name": name}
        return await self._transport.call("PUT", object_path("network-policies", namespace, name), body)

    async def list(self, namespace: str = "") -> dict[str, Any]:
        """List network policies: ``{policies[policy, spec]}``."""
        return await self._transport.get_pages("/v1/network-policies", "policies", {"namespace": namespace})

    async def get(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one network policy, as in `list`."""
        return await self._transport.call("GET", object_path("network-policies", namespace, name))

    async def remove(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove a network policy. The outcome is unchanged if there is none."""
        return await self._transport.call("DELETE", object_path("network-policies", namespace, name))

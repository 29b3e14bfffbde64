"""Read and set the overcommit factors and rebalancing policies of node pools."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from skerry.client.resources.resource import Resource


class Pools(Resource):
    """The methods of ``client.pools``."""

    async def list(self) -> dict[str, Any]:
        """List node pools with their offered and allocated resources."""
        return await self._transport.get_pages("/v1/pools", "pools")

    async def get(self, pool: str) -> dict[str, Any]:
        """Get one pool: ``{overcommit, nodes, offered, allocated, overallocated}``."""
        return await self._transport.call("GET", f"/v1/pools/{quote(pool, safe='')}")

    async def set(self, pool: str, overcommit: Mapping[str, str] | None = None) -> dict[str, Any]:
        """Create a pool, or set overcommit factors such as ``{"cpu": "1.5"}``. Other factors are unchanged."""
        return await self._transport.call(
            "POST", f"/v1/pools/{quote(pool, safe='')}", {"overcommit": dict(overcommit or {})}
        )

    async def remove(self, pool: str) -> dict[str, Any]:
        """Remove a pool's settings. Its nodes and jobs are kept."""
        return await self._transport.call("POST", f"/v1/pools/{quote(pool, safe='')}/remove")

    async def set_rebalancing(self, pool: str, policy: Mapping[str, Any]) -> dict[str, Any]:
        """Replace a pool's `RebalancePolicy`, such as ``{"strategies": ["balance"]}``. ``{}`` turns it off."""
        return await self._transport.call("POST", f"/v1/pools/{quote(pool, safe='')}", {"rebalance": dict(policy)})

    async def rebalance(self, pool: str, *, strategy: str = "", dry_run: bool = False) -> dict[str, Any]:
        """Start one round of rebalancing, or only plan it.

        Returns:
            A `RoundPlan`: ``{strategy, moves, beneficiary, before, after, idle_nodes, notes}``.
        """
        path, chosen = f"/v1/pools/{quote(pool, safe='')}/rebalance", {"strategy": strategy} if strategy else {}
        return await (
            self._transport.call("GET", path, query=chosen) if dry_run else self._transport.call("POST", path, chosen)
        )

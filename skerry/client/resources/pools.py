"""Read and set the overcommit factors and rebalancing policies of node pools."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from cluster.serialization.encoding import if_set
from scheduler.model.responses.pools import PoolList, PoolResponse, PoolWriteResponse, RoundResponse
from skerry.client.resources.resource import Resource


class Pools(Resource):
    """The methods of ``client.pools``."""

    async def list(self) -> PoolList:
        """List node pools with their offered and allocated resources."""
        return await self._transport.get_pages("/v1/pools", "pools", returns=PoolList)

    async def get(self, pool: str) -> PoolResponse:
        """Get one pool."""
        return await self._transport.call("GET", f"/v1/pools/{quote(pool, safe='')}", returns=PoolResponse)

    async def set(self, pool: str, overcommit: Mapping[str, str] | None = None) -> PoolWriteResponse:
        """Create a pool, or set overcommit factors such as ``{"cpu": "1.5"}``. Other factors are unchanged."""
        return await self._transport.call(
            "POST",
            f"/v1/pools/{quote(pool, safe='')}",
            if_set(overcommit=dict(overcommit or {})),
            returns=PoolWriteResponse,
        )

    async def remove(self, pool: str) -> PoolWriteResponse:
        """Remove a pool's settings. Its nodes and jobs are kept."""
        return await self._transport.call("POST", f"/v1/pools/{quote(pool, safe='')}/remove", returns=PoolWriteResponse)

    async def set_rebalancing(self, pool: str, policy: Mapping[str, Any]) -> PoolWriteResponse:
        """Replace a pool's `RebalancePolicy`, such as ``{"strategies": ["balance"]}``. ``{}`` turns it off."""
        return await self._transport.call(
            "POST", f"/v1/pools/{quote(pool, safe='')}", {"rebalance": dict(policy)}, returns=PoolWriteResponse
        )

    async def rebalance(self, pool: str, *, strategy: str = "", dry_run: bool = False) -> RoundResponse:
        """Start one round of rebalancing, or only plan it."""
        path, chosen = f"/v1/pools/{quote(pool, safe='')}/rebalance", {"strategy": strategy} if strategy else {}
        if dry_run:
            return await self._transport.call("GET", path, query=chosen, returns=RoundResponse)
        return await self._transport.call("POST", path, chosen, returns=RoundResponse)

"""Create, list and revoke the tokens with which machines enrol."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from cluster.serialization.encoding import if_set, unless
from scheduler.model.responses.tokens import JoinTokenCreatedResponse, JoinTokenList, TokenRevokedResponse
from skerry.client.resources.resource import Resource


class JoinTokens(Resource):
    """The methods of ``client.join_tokens``."""

    async def create(
        self, role: str = "node", *, pools: Sequence[str] = (), name: str = "", uses: int = 1, ttl_s: int = 3600
    ) -> JoinTokenCreatedResponse:
        """Create a token with which up to `uses` machines can enrol. The response's ``token`` is not stored."""
        body = if_set(pools=list(pools), name=name)
        body |= unless("node", role=role) | unless(1, uses=uses) | unless(3600, ttl_s=ttl_s)
        return await self._transport.call("POST", "/v1/join-tokens", body, returns=JoinTokenCreatedResponse)

    async def list(self) -> JoinTokenList:
        """List the join tokens."""
        return await self._transport.call("GET", "/v1/join-tokens", returns=JoinTokenList)

    async def revoke(self, id: str) -> TokenRevokedResponse:
        """Revoke a join token."""
        return await self._transport.call(
            "POST", f"/v1/join-tokens/{quote(id, safe='')}/revoke", {}, returns=TokenRevokedResponse
        )

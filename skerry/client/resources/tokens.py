"""Create, list and revoke API tokens."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from cluster.serialization.encoding import if_set, unless
from scheduler.model.responses.tokens import TokenCreatedResponse, TokenList, TokenRevokedResponse, WhoamiResponse
from skerry.client.resources.resource import Resource
from skerry.errors import ApiError


class Tokens(Resource):
    """The methods of ``client.tokens``."""

    async def create(
        self,
        name: str,
        scope: str = "read",
        *,
        namespaces: Sequence[str] = (),
        permissions: Sequence[str] = (),
        ttl_s: int | None = 30 * 86_400,
    ) -> TokenCreatedResponse:
        """Create an API token. No `namespaces` means all. The response's ``token`` is not stored."""
        body = {"name": name, **if_set(namespaces=namespaces, permissions=permissions)}
        body |= unless("read", scope=scope) | unless(30 * 86_400, ttl_s=ttl_s)
        return await self._transport.call("POST", "/v1/tokens", body, returns=TokenCreatedResponse)

    async def list(self) -> TokenList:
        """List the API tokens that allow no more than this client's."""
        return await self._transport.call("GET", "/v1/tokens", returns=TokenList)

    async def revoke(self, id: str) -> TokenRevokedResponse:
        """Revoke an API token, and those that were created with it."""
        try:
            return await self._transport.call(
                "POST", f"/v1/tokens/{quote(id, safe='')}/revoke", {}, returns=TokenRevokedResponse
            )
        except ApiError as error:
            if error.code == "no-such-token" and error.repeated:
                return TokenRevokedResponse(id=id, index=0)  # an earlier attempt succeeded, but its response was lost
            raise

    async def whoami(self) -> WhoamiResponse:
        """Describe this client's token."""
        return await self._transport.call("GET", "/v1/whoami", returns=WhoamiResponse)

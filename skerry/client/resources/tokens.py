"""Create, list and revoke API tokens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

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
    ) -> dict[str, Any]:
        """Create an API token. No `namespaces` means all. The response's ``token`` is not stored."""
        body = {"name": name, "scope": scope, "namespaces": namespaces, "permissions": permissions, "ttl_s": ttl_s}
        return await self._transport.call("POST", "/v1/tokens", body)

    async def list(self) -> dict[str, Any]:
        """List the API tokens that allow no more than this client's."""
        return await self._transport.call("GET", "/v1/tokens")

    async def revoke(self, id: str) -> dict[str, Any]:
        """Revoke an API token, and those that were created with it."""
        try:
            return await self._transport.call("POST", f"/v1/tokens/{quote(id, safe='')}/revoke", {})
        except ApiError as error:
            if error.code == "no-such-token" and error.repeated:
                return {"v": 1, "id": id, "index": 0}  # an earlier attempt succeeded, but its response was lost
            raise

    async def whoami(self) -> dict[str, Any]:
        """Describe this client's token: ``{id, name, scope, namespaces, permissions, expires_ms}``."""
        return await self._transport.call("GET", "/v1/whoami")

"""API tokens: their format, their lookup in the replicated state, and the endpoints that manage them.

A token is ``skerry_INDEX_SECRET``. The state holds the SHA-256 of the secret. INDEX is the log index at which it was
created, so a replica can tell a token that is too new for it from one that is not valid.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.auth import ISSUED_PREFIX, Caller, Permission, Scope, tokens_equal
from cluster.errors import Forbidden, NoQuorum, TooManyRequests, Unauthorized
from cluster.http.server import Call
from scheduler.api.common import READ_S, WRITE_S, Services
from scheduler.errors import TokenNotFound
from scheduler.model.commands import ApiToken, CreateApiToken, RevokeApiToken
from scheduler.model.responses.tokens import (
    TokenCreatedResponse,
    TokenList,
    TokenRevokedResponse,
    TokenSummary,
    WhoamiResponse,
)
from scheduler.model.types import Name

NAMESPACES_MAX = 64
LOOKUPS_MAX = 256
"""How many requests may wait for this replica to learn their token. They need no valid token to do so."""
_TOKEN = re.compile(ISSUED_PREFIX + r"([0-9]{1,19})_([0-9a-f]{48})")


class CreateTokenRequest(Struct, forbid_unknown_fields=True):
    """Request for an API token. Empty `namespaces` means all."""

    name: Name
    """Identifies the holder in the audit log."""
    scope: Literal["read", "submit", "operate"] = "read"
    namespaces: Annotated[tuple[Name, ...], Meta(max_length=NAMESPACES_MAX)] = ()
    permissions: Annotated[tuple[Permission, ...], Meta(max_length=len(Permission))] = ()
    ttl_s: Annotated[int, Meta(ge=1, le=3660 * 86_400)] | None = 30 * 86_400
    """None for no expiry. A token never outlives the one that creates it."""


class StoredTokens:
    """Looks tokens up in this replica's state; implements `IssuedTokens`."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._lookups = 0

    async def find(self, token: str) -> Caller | None:
        """Return the holder of a token. If it is newer than the local state, take a read barrier first."""
        if (parts := _TOKEN.fullmatch(token)) is None:
            return None
        state, index, digest = self._services.state, int(parts[1]), _digest(parts[2])
        if index > state.index and self._stored(digest[:12]) is None:
            if self._lookups >= LOOKUPS_MAX:
                raise TooManyRequests("too many requests have a token that this replica does not know", hint="retry")
            self._lookups += 1
            try:
                await self.catch_up()
            finally:
                self._lookups -= 1
        row = self._stored(digest[:12])
        if row is None or not tokens_equal(digest, row.digest) or row.index != index:
            return None
        if row.has_expired(self._services.wall_ms()) and not self._services.is_clock_checked():
            await self.catch_up()  # the local clock may be wrong, and clients do not retry with an expired token
        return _holder(row)

    def check(self, caller: Caller) -> None:
        """Raise Unauthorized if the token has expired or is no longer stored."""
        hint = "ask for a new one, which `skerry token create` makes"
        if caller.expires_ms is not None and caller.expires_ms <= self._now_ms():
            raise Unauthorized(f"the token {caller.name} has expired", hint=hint)
        if self._stored(caller.id) is None:
            raise Unauthorized(f"the token {caller.name} was revoked", hint=hint)

    def _now_ms(self) -> int:
        """Return the Unix time. A clock that nothing has checked must not revive a token that had expired."""
        services = self._services
        earliest_ms = 0 if services.is_clock_checked() else services.state.store.jobs.history.now_us // 1000
        return max(earliest_ms, services.wall_ms())

    def _stored(self, token_id: str) -> ApiToken | None:
        """Look a token up. After a restart without a quorum, the fork knows newer ones than the applied state does."""
        state, fork = self._services.state, self._services.provisional.fork
        forked = None if fork is None else fork.state.store.identities.api_tokens.get(token_id)
        if forked is not None and forked.index > state.index:
            return forked
        token = state.store.identities.api_tokens.get(token_id)
        return None if token is None or self._services.is_revoked_in_log(token) else token

    async def catch_up(self) -> None:
        """Take a read barrier. It fails at once while the quorum is known to be lost."""
        if self._services.provisional.is_active:
            raise NoQuorum("this replica has no quorum to confirm the token", hint="try another replica")
        await self._services.proposer.barrier(timeout_s=READ_S)


class TokenHandlers:
    """Handlers for `/v1/tokens` and `/v1/whoami`. A caller sees only tokens that allow no more than its own."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def create(self, call: Call) -> TokenCreatedResponse:
        """Create a token. Only this response contains it."""
        body: CreateTokenRequest = call.body
        caller, secret, now_ms = call.caller, secrets.token_hex(24), await self._services.checked_wall_ms()
        token = ApiToken(
            digest=_digest(secret),
            name=body.name,
            scope=body.scope,
            namespaces=tuple(sorted(set(body.namespaces))),
            permissions=tuple(sorted({permission.value for permission in body.permissions})),
            expires_ms=caller.expires_ms if body.ttl_s is None else caller.limit_expiry(now_ms + body.ttl_s * 1000),
            parent=caller.id,
        )
        if excess := caller.excess_of(_holder(token)):
            raise Forbidden(
                f"a token cannot create a more powerful one: this one lacks {excess}",
                hint="`skerry token whoami` shows what this token allows",
            )
        call.admission.target = f"{token.name} ({token.id})"
        applied = await self._services.proposer.propose(CreateApiToken(token, now_ms), timeout_s=WRITE_S)
        issued = f"{ISSUED_PREFIX}{applied.checked_result().index}_{secret}"
        return TokenCreatedResponse(token=issued, **asdict(_describe(token)))

    async def ls(self, call: Call) -> TokenList:
        """List the tokens that have not expired."""
        await self._services.read_barrier(call.query)
        now_ms, tokens = self._services.wall_ms(), self._services.state.store.identities.api_tokens
        shown = [
            token for token in tokens if not token.has_expired(now_ms) and not call.caller.excess_of(_holder(token))
        ]
        return TokenList(tokens=[_describe(token) for token in sorted(shown, key=lambda token: token.name)])

    async def revoke(self, call: Call) -> TokenRevokedResponse:
        """Revoke a token, and the tokens that were created with it."""
        services = self._services
        await services.proposer.barrier(timeout_s=READ_S)
        token = services.state.store.identities.api_tokens.get(call.path["id"])
        if token is None or call.caller.excess_of(_holder(token)):  # the input is not echoed: it may be a token
            raise TokenNotFound("there is no token with this ID", hint="`skerry token ls` shows the IDs")
        call.admission.target = token.name
        applied = await services.proposer.propose(RevokeApiToken(token.id), timeout_s=WRITE_S)
        return TokenRevokedResponse(id=token.id, index=applied.checked_result().index)

    async def whoami(self, call: Call) -> WhoamiResponse:
        """Describe the caller's own token."""
        return WhoamiResponse(**asdict(call.caller))


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _holder(token: ApiToken) -> Caller:
    return Caller(
        id=token.id,
        name=token.name,
        scope=Scope(token.scope),
        namespaces=token.namespaces,
        permissions=tuple(map(Permission, token.permissions)),
        expires_ms=token.expires_ms,
    )


def _describe(token: ApiToken) -> TokenSummary:
    return TokenSummary(**asdict(_holder(token)), parent=token.parent)

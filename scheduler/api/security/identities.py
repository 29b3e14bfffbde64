"""Endpoints for join tokens and for revoking certificates."""

from __future__ import annotations

import hashlib
import secrets
from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.auth import Access, Scope
from cluster.config.settings import Id, Pool
from cluster.errors import BadRequest, NotFound
from cluster.http.server import Call
from cluster.identity.enrolment import join_token
from scheduler.api.common import READ_S, WRITE_S, Services
from scheduler.model.commands import Command, CreateJoinToken, JoinToken, RevokeIdentity, RevokeJoinToken
from scheduler.model.responses.tokens import (
    CertificateRevokedResponse,
    JoinTokenCreatedResponse,
    JoinTokenList,
    JoinTokenSummary,
    TokenRevokedResponse,
)


class CreateJoinTokenRequest(Struct, forbid_unknown_fields=True):
    """Request for a join token. An empty `name` or `pools` allows any."""

    role: Literal["node", "replica"] = "node"
    name: Id = ""
    pools: Annotated[tuple[Pool, ...], Meta(max_length=16)] = ()
    uses: Annotated[int, Meta(ge=1, le=100_000)] = 1
    ttl_s: Annotated[int, Meta(ge=1, le=366 * 86_400)] = 3_600


class RevokeCertificateRequest(Struct, forbid_unknown_fields=True):
    """Request to revoke the certificate of a node, or of a replica that is not a member."""

    role: Literal["node", "replica"]
    name: Id


class IdentityHandlers:
    """Handlers for `/v1/join-tokens` and `/v1/certificates`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def create(self, call: Call) -> JoinTokenCreatedResponse:
        """Create a join token. Only this response contains it."""
        body: CreateJoinTokenRequest = call.body
        if body.role == "replica":  # a replica receives the bootstrap token and the key for secrets
            call.caller.require(Access(Scope.ADMIN))
        self._require_tls()
        if body.pools and body.role != "node":
            raise BadRequest("only nodes belong to pools", hint="leave out the pools")
        secret, now_ms = secrets.token_hex(16), await self._services.checked_wall_ms()
        digest = hashlib.sha256(secret.encode()).hexdigest()
        expires_ms = call.caller.limit_expiry(now_ms + body.ttl_s * 1000)
        token = JoinToken(digest, body.role, body.name, body.pools, body.uses, expires_ms)
        call.admission.target = f"{token.role} ({token.id})"
        await self._commit(CreateJoinToken(token, now_ms))
        return JoinTokenCreatedResponse(token=join_token(self._services.ca_pem, secret), **asdict(_describe(token)))

    async def ls(self, call: Call) -> JoinTokenList:
        """List the join tokens that have not expired."""
        await self._services.read_barrier(call.query)
        now_ms, tokens = self._services.wall_ms(), self._services.state.store.identities.tokens
        return JoinTokenList(tokens=[_describe(token) for token in tokens if token.expires_ms > now_ms])

    async def revoke_token(self, call: Call) -> TokenRevokedResponse:
        """Revoke a join token."""
        return TokenRevokedResponse(id=call.path["id"], index=await self._commit(RevokeJoinToken(call.path["id"][:64])))

    async def revoke_certificate(self, call: Call) -> CertificateRevokedResponse:
        """Revoke a certificate, which disconnects its holder."""
        role, name, services = call.body.role, call.body.name, self._services
        call.admission.target = f"{role} {name}"
        self._require_tls()
        await services.proposer.barrier(timeout_s=READ_S)
        store = services.state.store
        if role == "replica" and name in [member.id for member in (await services.members.show()).members]:
            raise BadRequest(f"{name} is a member", hint=f"`skerry member remove {name}` also revokes its certificate")
        if role == "node" and name not in store.nodes.slot_of and f"node/{name}" not in store.identities.enrolments:
            raise NotFound(f"there is no node {name}", hint="see `skerry node ls`")
        index = await self._commit(RevokeIdentity(role, name, services.wall_ms()))
        return CertificateRevokedResponse(role=role, name=name, index=index)

    async def _commit(self, command: Command) -> int:
        applied = await self._services.proposer.propose(command, timeout_s=WRITE_S)
        applied.checked_result()
        return applied.index

    def _require_tls(self) -> None:
        if not self._services.ca_pem:
            raise BadRequest("this cluster does not use TLS", hint="for an agent, see `skerry tls node-token --help`")


def _describe(token: JoinToken) -> JoinTokenSummary:
    return JoinTokenSummary(
        id=token.id, role=token.role, name=token.name, pools=token.pools, uses=token.uses, expires_ms=token.expires_ms
    )

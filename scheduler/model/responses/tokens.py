"""Responses about API tokens, join tokens, certificates and the audit log."""

from __future__ import annotations

from msgspec import Struct

from cluster.auth import AuditRecord, Caller
from scheduler.model.responses.base import Response


class WhoamiResponse(Caller, frozen=True, kw_only=True, tag_field="v", tag=1):
    """What the caller's token allows. Empty `namespaces` means all, and a null `expires_ms` means never."""


class TokenSummary(Caller, frozen=True, kw_only=True):
    """An API token without its secret. `parent` is the ID of the token that created it, or ""."""

    parent: str


class TokenCreatedResponse(TokenSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A new API token. No other response contains `token`."""

    token: str


class TokenList(Response, frozen=True, kw_only=True):
    """The API tokens that have not expired, by name."""

    tokens: list[TokenSummary]


class TokenRevokedResponse(Response, frozen=True, kw_only=True):
    """An API token or join token that was revoked at the log index `index`."""

    id: str
    index: int


class JoinTokenSummary(Struct, frozen=True, kw_only=True):
    """A join token without its secret. An empty `name` or `pools` allows any, and `uses` counts the uses left."""

    id: str
    role: str
    name: str
    pools: tuple[str, ...]
    uses: int
    expires_ms: int


class JoinTokenCreatedResponse(JoinTokenSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A new join token. No other response contains `token`."""

    token: str


class JoinTokenList(Response, frozen=True, kw_only=True):
    """The join tokens that have not expired."""

    tokens: list[JoinTokenSummary]


class CertificateRevokedResponse(Response, frozen=True, kw_only=True):
    """The node or replica whose certificate was revoked at the log index `index`."""

    role: str
    name: str
    index: int


class AuditResponse(Response, frozen=True, kw_only=True):
    """The newest matching records of all replicas, oldest first.

    Attributes:
        missing: The replicas whose records could not be read, with the reason.
    """

    records: list[AuditRecord]
    missing: dict[str, str]

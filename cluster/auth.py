"""Bearer tokens: parsing, constant-time comparison and scope checks."""

from __future__ import annotations

import hmac
from enum import StrEnum

from cluster.errors import Forbidden, Unauthorized

TOKEN_CHARACTERS_MAX = 512
_SCHEME = "bearer "


class Scope(StrEnum):
    """An access level. Each scope includes those listed before it."""

    PUBLIC = "public"
    READ = "read"
    SUBMIT = "submit"
    OPERATE = "operate"


_RANK = {Scope.PUBLIC: 0, Scope.READ: 1, Scope.SUBMIT: 2, Scope.OPERATE: 3}


def tokens_equal(given: str, expected: str) -> bool:
    """Compare two tokens in constant time. An empty `expected` never matches."""
    same = hmac.compare_digest(given.encode(errors="replace"), expected.encode(errors="replace"))
    return same and bool(expected)


def bearer(authorization: str) -> str | None:
    """Extract the bearer token from an ``Authorization`` header; None if it is missing or too long."""
    scheme, token = authorization[: len(_SCHEME)], authorization[len(_SCHEME) :].strip()
    if scheme.lower() != _SCHEME or not token or len(token) > TOKEN_CHARACTERS_MAX:
        return None
    return token


class Authorizer:
    """Maps API tokens to scopes and authorizes requests.

    A cluster currently has a single token, with scope OPERATE.
    """

    def __init__(self, tokens: dict[str, Scope]) -> None:
        assert all(tokens), "tokens must not be empty"
        self._tokens = [(token.encode(errors="replace"), scope) for token, scope in tokens.items()]

    def check(self, authorization: str, needed: Scope) -> Scope:
        """Return the caller's scope; raises Unauthorized or Forbidden.

        The token is compared with every known token, so that timing reveals nothing.
        """
        if needed is Scope.PUBLIC:
            return Scope.PUBLIC
        given = bearer(authorization)
        found, offered = None, (given or "").encode(errors="replace")
        for token, scope in self._tokens:
            if hmac.compare_digest(offered, token):
                found = scope
        if found is None:
            raise Unauthorized(
                "this request needs a token" if given is None else "the token is not valid",
                hint="send Authorization: Bearer TOKEN (SKERRY_TOKEN or --token on the command line)",
            )
        if _RANK[found] < _RANK[needed]:
            raise Forbidden(f"this request needs scope {needed}, but the token has {found}", hint="use another token")
        return found

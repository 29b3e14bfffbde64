"""API tokens, join tokens, and which enrolment of each replica and node name is the valid one.

Certificates are not stored. Each carries the time of its enrolment, and is valid unless its name has been revoked or
enrolled again since. A replica that lags behind therefore never rejects a newer certificate.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts
from scheduler.model.commands import (
    ApiToken,
    CreateApiToken,
    CreateJoinToken,
    Enrol,
    JoinToken,
    RevokeApiToken,
    RevokeIdentity,
    RevokeJoinToken,
)
from scheduler.model.limits import ENROLMENTS_MAX, JOIN_TOKENS_MAX
from scheduler.state.pages import NamedRows, Section
from scheduler.state.results import EnrolResult, Result
from scheduler.state.tables.usage import ChargedRows, LimitUsage

REVOCATION_MS: Final = 366 * 86_400_000
"""How long a revocation is kept at least: longer than any certificate lasts."""


class Enrolment(Struct, frozen=True, gc=False, array_like=True):
    """The latest enrolment or revocation of a name.

    Attributes:
        subject: ``ROLE/NAME``.
        since_ms: Certificates of earlier enrolments are revoked.
        key: The SHA-256 of the enrolled public key, or "" after a revocation.
        token: The ID of the join token that was used.
        pools: The pools that the token allowed.
    """

    subject: str
    since_ms: int
    key: str = ""
    token: str = ""
    pools: tuple[str, ...] = ()


class IdentityTable:
    """API tokens and join tokens by ID, and enrolments by subject."""

    def __init__(self, usage: LimitUsage) -> None:
        self.api_tokens: ChargedRows[ApiToken] = ChargedRows(ApiToken, lambda row: row.id, usage, _token_charge)
        self.tokens: NamedRows[JoinToken] = NamedRows(JoinToken, lambda row: row.id)
        self.enrolments: NamedRows[Enrolment] = NamedRows(Enrolment, lambda row: row.subject)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {
            "identities/api-tokens": self.api_tokens.rows,
            "identities/tokens": self.tokens.rows,
            "identities/enrolments": self.enrolments.rows,
        }

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self.api_tokens.rebuild()
        self.tokens.rebuild()
        self.enrolments.rebuild()

    def is_revoked(self, role: str, name: str, enrolled_ms: int, latest_ms: Callable[[], float] = lambda: inf) -> bool:
        """Return whether the certificates of this enrolment are revoked. Clear-text credentials (0) never are.

        Args:
            latest_ms: Returns an upper bound on the current Unix time. A certificate that claims a later enrolment was
                issued offline with a fast clock, and is not newer than the revocation that it seems to follow.
        """
        row = self.enrolments.get(f"{role}/{name}")
        if row is None or enrolled_ms == row.since_ms:
            return False
        return 0 < enrolled_ms < row.since_ms or enrolled_ms > max(latest_ms(), row.since_ms)

    def revoke(self, role: str, name: str, time_ms: int) -> None:
        """Revoke all current certificates of a name."""
        self.put(Enrolment(f"{role}/{name}", time_ms))

    def put(self, row: Enrolment) -> int:
        """Store a row and return its time, which increases even if the proposer's clock is behind."""
        old = self.enrolments.get(row.subject)
        row = replace(row, since_ms=max(row.since_ms, old.since_ms + 1 if old else 1))
        self.enrolments.put(row)
        return row.since_ms


def _token_charge(token: ApiToken) -> tuple[str, Amounts]:
    return min(token.namespaces, default=""), {"tokens": 1}


def create_api_token(table: IdentityTable, index: int, command: CreateApiToken) -> Result:
    """Store an API token. The result has the index at which it was first stored.

    Expired tokens are forgotten only to make room, because they may have expired by a wrong clock.
    """
    tokens, token = table.api_tokens, command.token
    if tokens.excess(token):
        for expired in [token for token in tokens if token.has_expired(command.time_ms)]:
            tokens.remove(expired.id)
    if (stored := tokens.get(token.id)) is not None:
        return Result(index=stored.index)
    if token.parent and token.parent not in tokens:
        return Result(index=index, code="unauthorized", message="the token was revoked", hint="use another token")
    if excess := tokens.excess(token):
        return Result(index=index, **excess.error())
    tokens.put(replace(token, index=index, created_ms=command.time_ms))
    return Result(index=index)


def revoke_api_token(table: IdentityTable, index: int, command: RevokeApiToken) -> Result:
    """Delete an API token and its descendants, if they exist."""
    if command.id not in table.api_tokens and all(token.parent != command.id for token in table.api_tokens):
        return Result(index=index)
    revoked = {command.id: None}
    for token in sorted(table.api_tokens, key=lambda token: token.index):  # parents come first
        if token.id in revoked or (token.parent and token.parent in revoked):
            revoked[token.id] = None
            table.api_tokens.remove(token.id)
    return Result(index=index, changes=(("token", {"index": index, "revoked": list(revoked)}),))


def create_token(table: IdentityTable, index: int, command: CreateJoinToken) -> Result:
    """Store a join token, and forget expired tokens and old revocations if room is short. See `create_api_token`."""
    if len(table.tokens) >= JOIN_TOKENS_MAX:
        for token in [token for token in table.tokens if token.expires_ms <= command.time_ms]:
            table.tokens.remove(token.id)
    if len(table.enrolments) >= ENROLMENTS_MAX // 2:
        for row in [row for row in table.enrolments if not row.key and row.since_ms + REVOCATION_MS < command.time_ms]:
            table.enrolments.remove(row.subject)
    if len(table.tokens) >= JOIN_TOKENS_MAX:
        message = f"there are {JOIN_TOKENS_MAX} join tokens"
        return Result(index=index, code="too-many-join-tokens", message=message, hint="revoke some, or share one")
    if command.token.id not in table.tokens:  # a repeated proposal must not restore used-up uses
        table.tokens.put(replace(command.token, created_ms=command.time_ms))
    return Result(index=index)


def revoke_token(table: IdentityTable, index: int, command: RevokeJoinToken) -> Result:
    """Delete a join token. Machines that enrolled with it are not affected."""
    if command.id not in table.tokens:
        message = f"there is no join token {command.id}"
        return Result(index=index, code="no-such-join-token", message=message, hint="see `skerry tls token ls`")
    table.tokens.remove(command.id)
    return Result(index=index)


def revoke_identity(table: IdentityTable, index: int, command: RevokeIdentity) -> Result:
    """Revoke the certificates of a replica or node."""
    table.revoke(command.role, command.name, command.time_ms)
    return Result(index=index)


def check_enrolment(table: IdentityTable, index: int, command: Enrol, *, in_use: bool) -> EnrolResult:
    """Return the result of an enrolment without changing anything. `enrolled_ms` is set only if it is a repetition.

    Args:
        in_use: Whether a registered node or a member has the name. Only the holder of its key may then enrol.
    """

    def rejected(code: str, message: str, hint: str) -> EnrolResult:
        return EnrolResult(index=index, code=code, message=message, hint=hint)

    token, row = table.tokens.get(command.digest[:12]), table.enrolments.get(f"{command.role}/{command.name}")
    create = "create another with `skerry tls token create`"
    if token is None or token.digest != command.digest:
        return rejected("bad-join-token", "the join token is unknown: it was revoked, or has expired", create)
    if token.expires_ms <= command.time_ms:
        return rejected("bad-join-token", "the join token has expired", create)
    if token.role != command.role:
        return rejected("wrong-role", f"the join token is for a {token.role}, not a {command.role}", create)
    if token.name not in ("", command.name):
        return rejected("wrong-identity", f"the join token is only for {token.name}", "use that ID")
    if token.pools and command.pool not in token.pools:
        message = f"the join token does not allow pool {command.pool}"
        return rejected("wrong-identity", message, f"pass --pool with one of: {', '.join(token.pools)}")
    same_key = row is not None and row.key == command.key
    # A retry after a lost response must succeed, even if the first try took the token's last use.
    if row is not None and same_key and row.token == token.id:
        return EnrolResult(index=index, enrolled_ms=row.since_ms, pools=row.pools)
    if not token.uses:
        return rejected("bad-join-token", "the join token is used up", create)
    if not same_key and (in_use or (row is not None and row.key)):
        remove = "member remove" if command.role == "replica" else "node rm"
        hint = f"choose another ID, or free it with `skerry {remove}` (`skerry tls revoke` if it never connected)"
        return rejected("name-taken", f"the name {command.name} belongs to another machine", hint)
    if row is None and len(table.enrolments) >= ENROLMENTS_MAX:
        return rejected("too-many-enrolments", f"{ENROLMENTS_MAX} names are enrolled or revoked", "reuse a name")
    return EnrolResult(index=index, pools=token.pools)


def enrol(table: IdentityTable, index: int, command: Enrol, *, in_use: bool) -> EnrolResult:
    """Use a join token once, and bind the name to the key. See `check_enrolment`."""
    result = check_enrolment(table, index, command, in_use=in_use)
    token = table.tokens.get(command.digest[:12])
    if token is None or result.code or result.enrolled_ms:
        return result
    table.tokens.put(replace(token, uses=token.uses - 1))
    row = Enrolment(f"{command.role}/{command.name}", command.time_ms, command.key, token.id, token.pools)
    return replace(result, enrolled_ms=table.put(row))

"""Authentication and authorisation of API requests: bearer tokens, scopes, permissions and namespace limits.

Every route declares an `Access`. `Authorizer.admit` checks it against the `Caller`, ends the request if the token stops
being valid, and reports the request to the audit log.
"""

from __future__ import annotations

import asyncio
import hmac
import re
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from enum import StrEnum
from typing import Protocol
from urllib.parse import unquote

from msgspec import Struct

from cluster.errors import Forbidden, SkerryError, TokenEnded, Unauthorized

TOKEN_CHARACTERS_MAX = 512
ISSUED_PREFIX = "skerry_"
"""The start of every token that was created through the API."""
RECHECK_S = 1.0
"""How often the token of a request in progress is checked again."""
AUDIT_TEXT_MAX = 300
_SCHEME = "bearer "
_SECRET_LIKE = re.compile(r"[0-9a-fA-F]{32,}")
_WHOAMI_HINT = "`skerry token whoami` shows what this token allows"


class Scope(StrEnum):
    """An access level. Each scope includes the scopes listed before it. Only the bootstrap token has ADMIN."""

    PUBLIC = "public"
    READ = "read"
    SUBMIT = "submit"
    OPERATE = "operate"
    ADMIN = "admin"


_RANK = {scope: rank for rank, scope in enumerate(Scope)}


class Permission(StrEnum):
    """A right that must be granted in addition to a scope."""

    EXEC = "exec"
    HOST_NETWORK = "host-network"
    HOST_PATHS = "host-paths"
    REALTIME = "realtime"
    SECRETS = "secrets"
    TRAFFIC = "traffic"


class Reach(StrEnum):
    """How a route treats a token that is limited to some namespaces."""

    CLUSTER = "cluster"
    """The route refuses the token."""
    PATH = "path"
    """The token must include the ``{namespace}`` of the path."""
    HANDLER = "handler"
    """The handler checks the namespace in the body, or filters its response."""
    ANY = "any"
    """The route reveals and changes nothing in any namespace."""


class Access(Struct, frozen=True):
    """What a route requires of its caller.

    Attributes:
        audited: The route changes something or reveals secrets. The token is then confirmed with a quorum first, and
            the request is recorded in the audit log.
        provisional: An audited request is also admitted without a quorum, as `Admission.unconfirmed`.
    """

    scope: Scope
    reach: Reach = Reach.CLUSTER
    permissions: tuple[Permission, ...] = ()
    audited: bool = False
    provisional: bool = False


class Caller(Struct, frozen=True, kw_only=True):
    """The holder of a token."""

    id: str = ""
    """The token's ID. It is empty for a configured token, which can neither expire nor be revoked."""
    name: str = ""
    scope: Scope = Scope.PUBLIC
    namespaces: tuple[str, ...] = ()
    """Empty for all namespaces."""
    permissions: tuple[Permission, ...] = ()
    expires_ms: int | None = None
    """Unix time in milliseconds, or None for never."""

    def sees(self, namespace: str) -> bool:
        """Return whether the token includes a namespace."""
        return not self.namespaces or namespace in self.namespaces

    def require(self, access: Access, namespace: str = "") -> None:
        """Raise Forbidden unless the token satisfies `access`. `namespace` comes from the request path."""
        if _RANK[self.scope] < _RANK[access.scope]:
            needed = "the bootstrap token" if access.scope is Scope.ADMIN else f"scope {access.scope}"
            raise Forbidden(f"this request needs {needed}, but the token has scope {self.scope}", hint=_WHOAMI_HINT)
        if self.namespaces and access.reach is Reach.CLUSTER:
            raise Forbidden("this request needs a token that is not limited to namespaces", hint=_WHOAMI_HINT)
        if access.reach is Reach.PATH:
            self.require_namespace(namespace)
        for permission in access.permissions:
            self.require_permission(permission, "this request")

    def require_namespace(self, namespace: str) -> None:
        """Raise Forbidden unless the token includes a namespace."""
        if not self.sees(namespace):
            raise Forbidden(
                f"the token does not include namespace {namespace[:64]}",
                hint=f"it is limited to {', '.join(self.namespaces)}",
            )

    def require_permission(self, permission: Permission, what: str) -> None:
        """Raise Forbidden unless the token has a permission. `what` names the thing that needs it."""
        if permission not in self.permissions:
            raise Forbidden(
                f"{what} needs the permission {permission}",
                hint=f"use a token that was created with --allow {permission}",
                permission=permission.value,
            )

    def excess_of(self, other: Caller) -> str:
        """Name something that `other` may do and this token may not, or return "". Expiry is not compared."""
        if _RANK[other.scope] > _RANK[self.scope]:
            return f"scope {other.scope}"
        if self.namespaces and not other.namespaces:
            return "all namespaces"
        excess = [f"namespace {namespace}" for namespace in other.namespaces if not self.sees(namespace)]
        excess += [
            f"the permission {permission}" for permission in other.permissions if permission not in self.permissions
        ]
        return ", ".join(excess)

    def limit_expiry(self, expires_ms: int) -> int:
        """Return `expires_ms`, or this token's expiry if that is earlier."""
        return min(expires_ms, self.expires_ms or expires_ms)


ANONYMOUS = Caller()


class AuditRecord(Struct, kw_only=True, omit_defaults=True):
    """One line of the audit log. It never holds a token, a request body or a query."""

    time_ms: int = 0
    """Unix time in milliseconds, by the replica's clock."""
    replica: str = ""
    caller: str = ""
    """The token's name, or "" if the caller is not known."""
    token: str = ""
    """The token's ID."""
    address: str = ""
    """The caller's IP address."""
    action: str = ""
    """The method and path."""
    target: str = ""
    """What the request was about, if the path does not say."""
    result: str = ""
    """``ok``, ``started`` (a download or session), ``interrupted`` or an error code."""
    refused: bool = False
    count: int = 1
    """How many requests this line stands for."""


class Admission(Struct):
    """An authorised request. The handler may set `target` for the audit log."""

    caller: Caller = ANONYMOUS
    target: str = ""
    unconfirmed: bool = False
    """No quorum has confirmed the token, so the handler must not commit anything."""


class Origin(Protocol):
    """The part of an HTTP or upgrade request that identifies its sender."""

    @property
    def remote(self) -> str | None:
        """The client's IP address."""
        ...

    def header(self, name: str) -> str:
        """Return a header, or "" if it is absent."""
        ...


class IssuedTokens(Protocol):
    """The tokens that were created through the API."""

    async def find(self, token: str) -> Caller | None:
        """Return the holder of a token, even if it has expired. Raises SkerryError if that cannot be decided now."""
        ...

    def check(self, caller: Caller) -> None:
        """Raise Unauthorized if the token has expired or, as far as this replica knows, was revoked."""
        ...

    async def catch_up(self) -> None:
        """Wait until every earlier revocation is known. Raises SkerryError without a quorum."""
        ...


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


def redact(text: str, tokens: Iterable[str] = ()) -> str:
    """Shorten text for the audit log, and remove what looks like a token that was pasted in the wrong place."""
    for token in tokens:
        text = text.replace(token, "[redacted]")
    return _SECRET_LIKE.sub("[redacted]", text)[:AUDIT_TEXT_MAX]


class Authorizer:
    """Admits or refuses API requests.

    Args:
        configured: The scope of each configured token. They have every permission in every namespace.
        issued: The tokens that were created through the API.
        audit: Receives every refusal and every audited request.
    """

    def __init__(
        self,
        configured: dict[str, Scope],
        issued: IssuedTokens | None = None,
        audit: Callable[[AuditRecord], None] | None = None,
    ) -> None:
        assert all(configured), "tokens must not be empty"
        self._configured = {
            token: Caller(name="bootstrap", scope=scope, permissions=tuple(Permission))
            for token, scope in configured.items()
        }
        self._issued = issued
        self._audit = audit

    @asynccontextmanager
    async def admit(
        self, origin: Origin, action: str, access: Access, namespace: str = "", *, lasting: bool = False
    ) -> AsyncIterator[Admission]:
        """Authorise a request, and cancel the block that serves it if its token expires or is revoked.

        Args:
            action: The method and path, for the audit log.
            namespace: The namespace in the path, for `Reach.PATH`.
            lasting: Also record the start of an audited request, because it may take long.

        Raises:
            Unauthorized, Forbidden: The request is refused, possibly after the block has begun.
            SkerryError: The token could not be confirmed.
        """
        admission, result, refused = Admission(), "interrupted", False
        try:
            if access.scope is not Scope.PUBLIC:
                admission.caller = await self._identify(origin.header("Authorization"))
            caller = admission.caller
            issued = self._issued if caller.id else None  # a configured token can neither expire nor be revoked
            if issued is not None:
                issued.check(caller)
            caller.require(access, namespace)
            # This replica may not have applied a revocation yet. So it catches up, and checks the token again.
            if issued is not None and access.audited:
                try:
                    await issued.catch_up()
                except SkerryError:
                    if not access.provisional:
                        raise
                    admission.unconfirmed = True
                issued.check(caller)
            if lasting and access.audited:
                self._record(origin, action, admission, "started", refused=False)
            if issued is None:
                yield admission
            else:
                async with _while_valid(issued, caller, access):
                    yield admission
            result = "ok"
        except SkerryError as error:
            result, refused = error.code, isinstance(error, Unauthorized | Forbidden)
            raise
        finally:
            if refused or (access.audited and admission.caller is not ANONYMOUS):
                self._record(origin, action, admission, result, refused=refused)

    async def _identify(self, authorization: str) -> Caller:
        given, found = bearer(authorization), None
        for token, caller in self._configured.items():
            if tokens_equal(given or "", token):
                found = caller
        if found is None and given is not None and self._issued is not None:
            found = await self._issued.find(given)
        if given is None and found is None:
            raise Unauthorized(
                "this request needs a token",
                hint="send Authorization: Bearer TOKEN (SKERRY_TOKEN or --token on the command line)",
            )
        if found is None:
            raise Unauthorized(
                "the token is unknown, revoked or expired",
                hint="check that SKERRY_TOKEN or --token is for this cluster; `skerry token create` makes a new one",
            )
        return found

    def _record(self, origin: Origin, action: str, admission: Admission, result: str, *, refused: bool) -> None:
        if self._audit is not None:
            caller, action = admission.caller, redact(unquote(action), self._configured)
            record = AuditRecord(
                caller=caller.name,
                token=caller.id,
                address=origin.remote or "",
                action=action,
                target=redact(admission.target, self._configured),
                result=result,
                refused=refused,
            )
            self._audit(record)


@asynccontextmanager
async def _while_valid(issued: IssuedTokens, caller: Caller, access: Access) -> AsyncIterator[None]:
    """Cancel the block and raise Unauthorized when the token stops being valid."""
    loop = asyncio.get_running_loop()
    ended: Unauthorized | None = None
    timer: asyncio.TimerHandle

    def recheck() -> None:
        nonlocal ended, timer
        try:
            issued.check(caller)
        except Unauthorized as error:
            ended = error
            deadline.reschedule(loop.time())
        else:
            timer = loop.call_later(RECHECK_S, recheck)  # noqa: F821  deleted only after the timer is cancelled

    timer = loop.call_later(RECHECK_S, recheck)
    try:
        async with asyncio.timeout(None) as deadline:
            yield
    except TimeoutError:
        if ended is None:
            raise
        raise (TokenEnded(ended.message, hint=ended.hint) if access.audited else ended) from None
    finally:
        timer.cancel()
        del recheck  # it refers to itself; see `cluster.runtime.collector`
    if not access.audited:
        issued.check(caller)  # the handler's read barrier may have brought a revocation

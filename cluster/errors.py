"""`SkerryError`, the base class of all Skerry errors, and the errors of the shared infrastructure."""

from __future__ import annotations

from typing import Any, ClassVar


class SkerryError(Exception):
    """A failure that a user or client can act on.

    Attributes:
        code: Stable kebab-case error code; part of the public API.
        message: What happened, in one sentence.
        hint: What to do about it. Empty only if nothing can be done.
        retryable: Whether the same call may succeed later.
        outcome: ``"not-done"`` if the call certainly had no effect, or ``"unknown"`` if it may still take effect (retry
            with the same request id).
        details: Extra fields, such as ``leader`` (a replica id or None).
    """

    code: ClassVar[str] = "internal"
    retryable: ClassVar[bool] = False
    outcome: ClassVar[str] = "not-done"

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.details: dict[str, Any] = details

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message


class OutcomeUnknown(SkerryError):
    """The deadline passed before the proposal's outcome was known."""

    code = "outcome-unknown"
    retryable = True
    outcome = "unknown"


class ProtocolViolation(SkerryError):
    """A peer sent a message that no correct peer would send."""

    code = "protocol-violation"


class NoQuorum(SkerryError):
    """The leader could not confirm within the deadline that a majority still follows it."""

    code = "no-quorum"
    retryable = True


class StoreError(SkerryError):
    """The data directory cannot be used; the message says why and what to do."""

    code = "store-error"


class StoreLocked(StoreError):
    """Another process holds the data directory."""

    code = "store-locked"


class FormatTooNew(SkerryError):
    """A newer version of Skerry wrote this trace, result, model or log. The file was not changed."""

    code = "format-too-new"


class ConfigError(SkerryError):
    """A setting is unknown, malformed, out of range or missing; ``details["origin"]`` says where it was set."""

    code = "bad-config"


class UnsafePath(SkerryError):
    """An output would be written through a link, or into a special file, that someone else may have planted."""

    code = "unsafe-path"


class PortInUse(SkerryError):
    """Another process already listens on the configured address."""

    code = "port-in-use"


class ListenFailed(SkerryError):
    """The configured address cannot be bound: it is not local, or permission is denied."""

    code = "listen-failed"


class PeerUnreachable(SkerryError):
    """A request was sent but no response arrived in time, so it may have been executed."""

    code = "peer-unreachable"
    retryable = True
    outcome = "unknown"


class PeerNotReached(PeerUnreachable):
    """A request was never sent, so it was definitely not executed."""

    outcome = "not-done"


class PeerError(SkerryError):
    """The peer responded with an error.

    Attributes:
        peer_code: The peer's error code, such as ``not-leader``.
        peer_retryable: Whether the peer marked the error as retryable.
        peer_outcome: ``not-done`` or ``unknown``, as reported by the peer.
    """

    code = "peer-error"

    def __init__(
        self, message: str, *, hint: str = "", code: str, retryable: bool, outcome: str, details: dict[str, Any]
    ) -> None:
        super().__init__(message, hint=hint, **details)
        self.peer_code = code
        self.peer_retryable = retryable
        self.peer_outcome = outcome


class Unauthorized(SkerryError):
    """The token is missing, unknown, revoked or expired."""

    code = "unauthorized"


class TokenEnded(Unauthorized):
    """The token expired or was revoked during a request, which may already have had its effect."""

    outcome = "unknown"


class Forbidden(SkerryError):
    """The token is valid but lacks the required scope, namespace or permission."""

    code = "forbidden"


class BadRequest(SkerryError):
    """The request is malformed: invalid JSON, an unknown field, or a wrong type or unit."""

    code = "bad-request"


class NotFound(SkerryError):
    """The requested resource does not exist."""

    code = "not-found"


class MethodNotAllowed(SkerryError):
    """The path does not support this HTTP method."""

    code = "method-not-allowed"


class BodyTooLarge(SkerryError):
    """The request body exceeds the size limit."""

    code = "body-too-large"


class UnsupportedMediaType(SkerryError):
    """The body is not sent as application/json."""

    code = "unsupported-media-type"


class RequestTimeout(SkerryError):
    """The body did not arrive in time."""

    code = "request-timeout"
    retryable = True


class TooManyRequests(SkerryError):
    """The limit on concurrent requests has been reached."""

    code = "too-many-requests"
    retryable = True


class BadToken(Unauthorized):
    """A clear-text link has no valid link token or node token."""

    code = "bad-token"


class BadCertificate(Unauthorized):
    """A certificate is missing, has expired or belongs to another cluster."""

    code = "bad-certificate"


class BadJoinToken(Unauthorized):
    """The join token is malformed, unknown, revoked, expired or used up."""

    code = "bad-join-token"


class Revoked(Forbidden):
    """The certificate's replica or node was removed, or its certificate was revoked."""

    code = "revoked"


class WrongRole(Forbidden):
    """A node's credentials were used where a replica's are needed, or the reverse."""

    code = "wrong-role"


class WrongIdentity(Forbidden):
    """The credentials do not allow this name or pool."""

    code = "wrong-identity"


class NotAMember(Forbidden):
    """A replica that is not a member of the cluster sent a request. A new member succeeds on a retry."""

    code = "not-a-member"
    retryable = True


class NoAuthority(SkerryError):
    """This replica cannot sign certificates, because it does not have the CA's key."""

    code = "no-ca-key"
    retryable = True


class ClearText(ConfigError):
    """Credentials would cross the network unencrypted, and that was not explicitly allowed."""

    code = "clear-text"

"""`SkerryError`, the base class of all Skerry errors, and the errors that any protocol can have."""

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

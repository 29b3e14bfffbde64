"""The tracer interface that the scheduler's components depend on."""

from __future__ import annotations

from typing import Any, Protocol


class Trace(Protocol):
    """The subset of the tracer that the scheduler uses."""

    incarnation: str
    heartbeat_sample: int

    def emit(self, kind: str, /, **fields: Any) -> str:
        """Record one event."""
        ...

    def stamp_send(self) -> tuple[str, int, int]:
        """Return (message ID, Lamport clock, hybrid logical clock) for an outgoing message."""
        ...

    def observe(self, lc: int, hlc: int) -> None:
        """Merge the clocks of an incoming message."""
        ...


class NoTrace:
    """A `Trace` that records nothing."""

    incarnation = ""
    heartbeat_sample = 0

    def emit(self, kind: str, /, **fields: Any) -> str:
        """Drop the event."""
        return ""

    def stamp_send(self) -> tuple[str, int, int]:
        """Return no message ID and no clocks."""
        return "", 0, 0

    def observe(self, lc: int, hlc: int) -> None:
        """Ignore the clocks."""

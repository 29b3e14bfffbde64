"""The responses of `/v1/logs` and `/v1/exec`."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import Response
from scheduler.model.responses.provisional import ProvisionalRead


class Line(Struct, frozen=True, omit_defaults=True):
    """One log line of an allocation, or a piece of its raw output."""

    t: float
    """When the line was written, in Unix seconds."""
    allocation: str
    stream: str
    text: str
    data: bytes = b""
    """Raw output, instead of `text`."""
    skipped: int = 0
    """How many bytes before `text` or `data` were trimmed."""
    earliest: float | None = None
    """If the time is known only roughly, the line was written between this and `t`."""
    partial: bool = False
    """The line was split, and continues in the next line of its allocation and stream."""


class LogPage(ProvisionalRead, frozen=True, kw_only=True):
    """Log lines in time order."""

    lines: list[Line]
    cursor: str
    """Selects the lines after these."""
    ended: bool
    """No more lines will come."""
    current: bool
    """Everything written so far has been read."""
    errors: dict[str, str]
    """An error code for each allocation whose log could not be read."""


class ExecOutput(Response, frozen=True):
    """The next output of a command that runs in an allocation."""

    written: int
    """How many bytes of input the command has been given so far."""
    stdout: bytes
    stderr: bytes
    status: int | None
    """The exit status, once the command has exited and this is its last output."""

    def __repr__(self) -> str:
        return f"ExecOutput(written={self.written}, status={self.status})"  # the output may hold secrets

"""OpenTelemetry spans, for following one submission across processes.

Like logging, this is configured once per process. Until `span_export` turns it on, `start` returns `NO_SPAN`, which
does nothing, and the OpenTelemetry packages are not imported. Context travels as a W3C ``traceparent`` string.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Self

from cluster.errors import SkerryError

Attributes = Mapping[str, str | int]
Starter = Callable[[str, str, Attributes | None, int | None, bool], "Span"]
"""Takes the name, parent, attributes, start time and whether the span is an API request."""


class Span:
    """A span that is not recorded, and the interface of recorded spans. As a context manager, it ends on exit."""

    traceparent = ""
    """The context to hand to another process, or "" if the span is not recorded."""

    @property
    def trace_id(self) -> str:
        """The trace's ID in hexadecimal, or "" if the span is not recorded."""
        return self.traceparent[3:35]

    def child(self, name: str, attributes: Attributes | None = None, *, start_ns: int | None = None) -> Span:
        """Start a span within this one, now or at `start_ns` (Unix nanoseconds)."""
        return self

    def set(self, attributes: Attributes) -> None:
        """Add attributes. Their names get the prefix ``skerry.``."""

    def fail(self, why: str) -> None:
        """Mark the span as failed. `why` leaves the cluster, so pass an error code, never a workload's output."""

    def end(self, end_ns: int | None = None) -> None:
        """End the span, now or at `end_ns` (Unix nanoseconds)."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            self.fail(error.code if isinstance(error, SkerryError) else type(error).__name__)
        self.end()


NO_SPAN: Final = Span()
_start: Starter | None = None


def start(name: str, parent: str, attributes: Attributes | None = None, *, start_ns: int | None = None) -> Span:
    """Continue the trace of the ``traceparent`` `parent`. If that is "", nothing is recorded."""
    return _start(name, parent, attributes, start_ns, False) if _start is not None and parent else NO_SPAN


def start_request(name: str, parent: str) -> Span:
    """Start the span of an API request. It begins a new trace if `parent` is empty or malformed."""
    return _start(name, parent, None, None, True) if _start is not None else NO_SPAN


def is_enabled() -> bool:
    """Return whether this process exports spans."""
    return _start is not None


def set_starter(starter: Starter | None) -> None:
    """Record spans through `starter` from now on, or stop recording them."""
    global _start
    _start = starter

"""OpenTelemetry spans, for following one submission across processes.

Like logging, this is configured once per process. Until `exporting` turns it on, `start` returns `NO_SPAN`, which does
nothing, and the OpenTelemetry packages are not imported. Context travels as a W3C ``traceparent`` string.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Self

import structlog

from raft.errors import SkerryError

log = structlog.get_logger(__name__)

Attributes = Mapping[str, str | int]
_ENABLING_VARIABLES: Final = (
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_ZIPKIN_ENDPOINT",
)


class Span:
    """A span that is not recorded, and the interface of those that are. As a context manager, it ends on exit."""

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
_start: Callable[[str, str, Attributes | None, int | None, bool], Span] | None = None


def start(name: str, parent: str, attributes: Attributes | None = None, *, start_ns: int | None = None) -> Span:
    """Continue the trace of the ``traceparent`` `parent`. If that is "", nothing is recorded."""
    return _start(name, parent, attributes, start_ns, False) if _start is not None and parent else NO_SPAN


def start_request(name: str, parent: str) -> Span:
    """Start the span of an API request. It begins a new trace if `parent` is empty or malformed."""
    return _start(name, parent, None, None, True) if _start is not None else NO_SPAN


def is_enabled() -> bool:
    """Return whether this process exports spans."""
    return _start is not None


def exporter_names(environment: Mapping[str, str]) -> list[str]:
    """Return the entry points of the exporters that the standard ``OTEL_*`` variables select, if any.

    Unlike in the SDK, there is no default exporter: one of the variables must name an exporter or an endpoint.
    """
    if environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
        return []
    names = environment.get("OTEL_TRACES_EXPORTER") or next(
        (name.split("_")[2] for name in _ENABLING_VARIABLES if environment.get(name)), ""
    )
    protocol = environment.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or environment.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    aliases = {"otlp": "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http", "zipkin": "zipkin_json"}
    return [aliases.get(name, name) for name in map(str.strip, names.lower().split(",")) if name not in ("", "none")]


@contextmanager
def exporting(service: str, instance: str) -> Iterator[None]:
    """Export spans within the block, if the environment asks for it.

    Variables are often set for a whole machine, so a problem with them is logged and does not stop the process.
    """
    global _start
    pipeline = None
    if names := exporter_names(os.environ):
        try:
            from cluster.telemetry.otel import Pipeline

            pipeline = Pipeline(service, instance, names)
        except ImportError as error:
            log.error(
                "OTEL_* variables ask for tracing, but a package is missing; continuing without it", why=str(error),
                hint="install Skerry with the extra `otel` (pip install '.[otel]'), or set OTEL_SDK_DISABLED=true",
            )  # fmt: skip
        except Exception as error:
            log.error("cannot set up tracing; continuing without it", why=str(error), hint="check the OTEL_* variables")
        else:
            log.info("exporting OpenTelemetry spans", exporters=",".join(names))
            _start = pipeline.start
    try:
        yield
    finally:
        _start = None
        if pipeline is not None:
            pipeline.close()

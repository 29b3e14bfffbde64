"""The implementation of `spans` on the OpenTelemetry SDK. It is imported only when tracing is configured.

A background thread exports from a bounded queue and drops spans that do not fit, so a dead collector delays nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from importlib.metadata import entry_points
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from cluster.telemetry.spans import NO_SPAN, Attributes, Span

CLOSE_S: Final = 1.0
"""How long a process that exits waits for its last spans to be exported."""
_PROPAGATOR: Final = TraceContextTextMapPropagator()


class _RecordedSpan(Span):
    def __init__(self, pipeline: Pipeline, span: trace.Span) -> None:
        self._pipeline = pipeline
        self._span = span
        carrier: dict[str, str] = {}
        _PROPAGATOR.inject(carrier, trace.set_span_in_context(span))
        self.traceparent = carrier["traceparent"]

    def child(self, name: str, attributes: Attributes | None = None, *, start_ns: int | None = None) -> Span:
        return self._pipeline.start(name, self.traceparent, attributes, start_ns, False)

    def set(self, attributes: Attributes) -> None:
        self._span.set_attributes({f"skerry.{name}": value for name, value in attributes.items()})

    def fail(self, why: str) -> None:
        self._span.set_status(trace.StatusCode.ERROR, why)

    def end(self, end_ns: int | None = None) -> None:
        self._span.end(end_ns)


class Pipeline:
    """A tracer with its exporters, which are named by entry point. Raises ImportError if one is not installed."""

    def __init__(self, service: str, instance: str, exporters: Sequence[str]) -> None:
        installed = entry_points(group="opentelemetry_traces_exporter")
        if missing := [name for name in exporters if name not in installed.names]:
            raise ImportError(f"there is no exporter {missing[0]}; installed: {', '.join(sorted(installed.names))}")
        own = Resource.create({"service.name": service, "service.instance.id": instance})
        self._provider = TracerProvider(resource=own.merge(OTELResourceDetector().detect()), shutdown_on_exit=False)
        for name in exporters:
            self._provider.add_span_processor(BatchSpanProcessor(installed[name].load()()))
        self._tracer = self._provider.get_tracer("skerry")

    def start(self, name: str, parent: str, attributes: Attributes | None, start_ns: int | None, request: bool) -> Span:
        """Start a span, or return `NO_SPAN` if the sampler drops it."""
        context = _PROPAGATOR.extract({"traceparent": parent}, Context())
        kind = trace.SpanKind.SERVER if request else trace.SpanKind.INTERNAL
        started = self._tracer.start_span(name, context, kind, start_time=start_ns)
        if not started.is_recording():
            return NO_SPAN
        span = _RecordedSpan(self, started)
        span.set(attributes or {})
        return span

    def close(self) -> None:
        """Export the queued spans, for at most `CLOSE_S`."""
        closing = threading.Thread(target=self._provider.shutdown, name="otel-shutdown", daemon=True)
        closing.start()
        closing.join(CLOSE_S)

"""Turn on OpenTelemetry if the standard ``OTEL_*`` variables ask for it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import structlog

from cluster.telemetry import spans

log = structlog.get_logger(__name__)

_ENABLING_VARIABLES: Final = (
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_ZIPKIN_ENDPOINT",
)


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
    pipeline = None
    if names := exporter_names(os.environ):
        try:
            from cluster.telemetry.otel import Pipeline  # noqa: PLC0415  the otel extra is optional

            pipeline = Pipeline(service, instance, names)
        except ImportError as error:
            log.error(
                "OTEL_* variables ask for tracing, but a package is missing; continuing without it",
                why=str(error),
                hint="install Skerry with the extra `otel` (see docs/guides/install.md), or set OTEL_SDK_DISABLED=true",
            )
        except Exception as error:
            log.error("cannot set up tracing; continuing without it", why=str(error), hint="check the OTEL_* variables")
        else:
            log.info("exporting OpenTelemetry spans", exporters=",".join(names))
            spans.set_starter(pipeline.start)
    try:
        yield
    finally:
        spans.set_starter(None)
        if pipeline is not None:
            pipeline.close()

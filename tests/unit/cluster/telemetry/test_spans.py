"""Turning OpenTelemetry on and off."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from cluster.telemetry import span_export, spans

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4700-00f067aa0ba90200-01"


@pytest.mark.parametrize(
    ("environment", "names"),
    [
        ({"OTEL_SERVICE_NAME": "x", "OTEL_EXPORTER_OTLP_ENDPOINT": ""}, []),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "x"}, ["otlp_proto_http"]),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "x", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, ["otlp_proto_grpc"]),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "x", "OTEL_TRACES_EXPORTER": "none"}, []),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "x", "OTEL_SDK_DISABLED": "TRUE"}, []),
        ({"OTEL_EXPORTER_ZIPKIN_ENDPOINT": "x"}, ["zipkin_json"]),
        ({"OTEL_TRACES_EXPORTER": "zipkin, console"}, ["zipkin_json", "console"]),
    ],
)
def test_standard_variables_select_the_exporters(environment: dict[str, str], names: list[str]) -> None:
    assert span_export.exporter_names(environment) == names


def test_missing_extra_is_explained_and_stops_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "otlp")
    monkeypatch.setitem(sys.modules, "cluster.telemetry.otel", None)
    with capture_logs() as logs, span_export.exporting("skerry", "n1"):
        assert spans.start_request("submit", PARENT) is spans.NO_SPAN
    assert "extra `otel`" in logs[0]["hint"]


def test_nothing_is_imported_when_off_and_a_hung_collector_blocks_nothing() -> None:
    program = f"""
import os, sys
from cluster.telemetry import span_export, spans
with span_export.exporting("skerry", "n1"):
    assert not [name for name in sys.modules if name.startswith("opentelemetry")]
os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = sys.argv[1]
with span_export.exporting("skerry", "n1"):
    assert spans.start_request("submit", "{PARENT}").trace_id == "{PARENT[3:35]}"
    assert spans.start_request("submit", "{PARENT[:-1]}0") is spans.start("place", "") is spans.NO_SPAN
    for _ in range(50):
        with spans.start_request("submit", "malformed") as span:
            assert span.trace_id
"""
    limits = {
        "OTEL_BSP_MAX_QUEUE_SIZE": "8",
        "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "2",
        "OTEL_EXPORTER_OTLP_TIMEOUT": "600",
    }
    clean = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    with socket.create_server(("127.0.0.1", 0)) as hung:
        command = [sys.executable, "-c", program, f"http://127.0.0.1:{hung.getsockname()[1]}"]
        subprocess.run(command, env=clean | limits, check=True, timeout=25)

"""Validation and defaults of probes, `preStop` and `maxSurge`."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object

JOB = {"name": "web", "command": ["/bin/true"]}
TCP = {"tcpSocket": {"port": 80}}
SURGE = {"strategy": {"rollingUpdate": {"maxSurge": 1}}}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"readinessProbe": {}}, "no action"),
        ({"livenessProbe": TCP | {"exec": {"command": ["a"]}}}, "exec and tcpSocket"),
        ({"startupProbe": TCP | {"successThreshold": 2}}, "must be 1"),
        ({"readinessProbe": {"httpGet": {"port": "http"}}}, "no TCP port named 'http'"),
        ({"readinessProbe": {"httpGet": {"port": 80, "path": "/a\r\nb"}}}, "printable ASCII"),
        ({"readinessProbe": {"grpc": {"port": 80}}, "network": "none"}, "grpc cannot reach"),
        ({"lifecycle": {"postStart": {}}}, "postStart has no action"),
        ({"readinessProbe": TCP, "network": "none"}, "network none"),
        ({"readinessProbe": {"exec": {"command": ["a" * 9000]}}}, "more than 8192 bytes"),
        ({"lifecycle": {"preStop": {"sleep": {"seconds": 6}}}}, "grace period of 5 s"),
        ({"strategy": {"rollingUpdate": {"maxUnavailable": "0%", "maxSurge": 0}}}, "both 0"),
        (SURGE | {"volumes": [{"name": "data", "local": {"name": "data"}}]}, "local volume"),
    ],
)
def test_job_that_cannot_work_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve_object(JOB | changes)


def test_readiness_probe_replaces_the_default_wait() -> None:
    assert resolve_object(JOB).update.ready_ms == 5_000
    assert resolve_object(JOB | {"readinessProbe": TCP}).update.ready_ms == 0
    assert resolve_object(JOB | {"readinessProbe": TCP, "minReadySeconds": 3}).update.ready_ms == 3_000


@pytest.mark.parametrize(("replicas", "expected"), [(1, (0, 1)), (4, (1, 1)), (9, (2, 3))])
def test_surge_rounds_up_and_lets_unavailable_round_to_zero(replicas: int, expected: tuple[int, int]) -> None:
    update = resolve_object(JOB | {"replicas": replicas, "strategy": {"rollingUpdate": {"maxSurge": "25%"}}}).update
    assert (update.unavailable_max, update.surge_max) == expected

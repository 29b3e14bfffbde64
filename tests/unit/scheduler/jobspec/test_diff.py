from __future__ import annotations

from typing import Any

import msgspec
import pytest

from scheduler.jobspec.diff import diff_jobs
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import JobSpec

PLAIN: dict[str, Any] = {"name": "web", "command": ["serve"], "resources": {"requests": {"cpu": "100m"}}}
PORT: dict[str, Any] = {"name": "http", "hostPort": 8080}
SERVED: dict[str, Any] = {**PLAIN, "network": "bridge", "ports": [PORT]}
BATCH: dict[str, Any] = {**PLAIN, "kind": "batch", "schedule": "@daily"}


@pytest.mark.parametrize(
    ("basis", "change", "told"),
    [
        (PLAIN, {"replicas": 3}, ("replicas", 1, 3)),
        (PLAIN, {"resources": {"requests": {"cpu": "1500m"}}}, ("resources.requests.cpu", "100m", "1500m")),
        (PLAIN, {"terminationGracePeriodSeconds": 9}, ("terminationGracePeriodSeconds", 5, 9)),
        (PLAIN, {"minReadySeconds": 4}, ("minReadySeconds", 5, 4)),
        (PLAIN, {"schedulerName": "binpack"}, ("schedulerName", "", "binpack")),
        (PLAIN, {"preemptionPolicy": "Never"}, ("preemptionPolicy", "PreemptLowerPriority", "Never")),
        (PLAIN, {"env": {"A": "b"}}, ("env.A", None, "b")),
        (PLAIN, {"backoffLimit": 6}, ("backoffLimit", None, 6)),
        (
            SERVED,
            {"ports": [{"containerPort": 80}]},
            ("ports", [PORT | {"containerPort": 8080}], [{"containerPort": 80}]),
        ),
        (BATCH, {"schedule": "@hourly"}, ("schedule", "0 0 * * *", "0 * * * *")),
        (BATCH, {"timeZone": "Europe/Zurich"}, ("timeZone", "UTC", "Europe/Zurich")),
        (BATCH, {"activeDeadlineSeconds": 60}, ("activeDeadlineSeconds", None, 60)),
        (PLAIN, {"workingDir": "/srv"}, ("workingDir", None, "/srv")),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_diff_uses_job_file_names_and_units(
    basis: dict[str, Any], change: dict[str, Any], told: tuple[str, Any, Any]
) -> None:
    found = diff_jobs(resolve_object(basis), resolve_object({**basis, **change}), reveal=True)
    assert (found[0].field, found[0].before, found[0].after) == told


def test_every_field_has_a_job_file_name() -> None:
    whole = {field.encode_name for field in msgspec.structs.fields(JobSpec)}
    rules = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone", "labelSelector": {}}]}
    node = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [
        {"key": "zone", "operator": "Exists"}]}]}}  # fmt: skip
    other = {
        **PLAIN, "pool": "all", "priority": 3, "restartPolicy": "Never", "nodeSelector": {"a": "b"},
        "labels": {"a": "b"}, "on_disconnect": "stop", "network": "none",
        "affinity": {"podAffinity": rules, "nodeAffinity": node},
    }  # fmt: skip
    found = diff_jobs(resolve_object(PLAIN), resolve_object(other), reveal=True)
    assert len(found) >= 9
    assert {change.field.partition(".")[0] for change in found} <= whole

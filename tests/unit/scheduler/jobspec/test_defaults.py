"""Valid job files in every format, and their defaults."""

from __future__ import annotations

import pytest

from scheduler.jobspec.resolve import load_job, parse_job, resolve_object
from scheduler.model.resources import amounts_by_name, requests_of
from scheduler.model.types import Limits, ResolvedJob, Toleration

MIB = 1 << 20

TOML = """
name = "web"
namespace = "shop"
replicas = 3
command = ["/bin/sh", "-c", "exec sleep 60"]
restartPolicy = "OnFailure"
backoffLimit = 2
terminationGracePeriodSeconds = 9
activeDeadlineSeconds = 60
on_disconnect = "stop"
env = { LEVEL = "3" }
[resources.requests]
cpu = "250m"
memory = "64Mi"
[resources.limits]
cpu = "0.5"
memory = "128Mi"
pids = 100
[[ports]]
name = "http"
hostPort = 8080
"""
YAML = """
name: web
namespace: shop
replicas: 3
command: [/bin/sh, -c, exec sleep 60]
restartPolicy: OnFailure
backoffLimit: 2
terminationGracePeriodSeconds: 9
activeDeadlineSeconds: 60
on_disconnect: stop
env: {LEVEL: "3"}
resources:
  requests: {cpu: 250m, memory: 64Mi}
  limits: {cpu: 0.5, memory: 128Mi, pids: 100}
ports:
- {name: http, hostPort: 8080}
"""
JSON = """
{"name": "web", "namespace": "shop", "replicas": 3, "command": ["/bin/sh", "-c", "exec sleep 60"],
 "restartPolicy": "OnFailure", "backoffLimit": 2, "terminationGracePeriodSeconds": 9, "on_disconnect": "stop",
 "activeDeadlineSeconds": 60,
 "env": {"LEVEL": "3"}, "ports": [{"name": "http", "hostPort": 8080}],
 "resources": {"requests": {"cpu": "250m", "memory": "64Mi"},
  "limits": {"cpu": "500m", "memory": "128Mi", "pids": 100}}}
"""


def resolved(**fields: object) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["/bin/true"], **fields})


@pytest.mark.parametrize(("name", "text"), [("a.toml", TOML), ("b.yaml", YAML), ("c.YML", YAML), ("d.json", JSON)])
def test_all_three_formats_give_the_same_job(name: str, text: str) -> None:
    job = load_job(text, name=name)
    assert (job.workload.namespace, job.workload.job, job.replicas) == ("shop", "web", 3)
    assert (job.cpu_millicores, job.memory_bytes, job.pids) == (250, 64 * MIB, 64)
    assert job.workload.limits == Limits(500, 128 * MIB, 100)
    assert job.workload.ports == (("http", 8080),)
    assert (job.restart_policy, job.backoff_limit) == ("OnFailure", 2)
    assert (job.workload.task.termination_grace_period_seconds, job.workload.on_disconnect, job.workload.task.env) == (
        9,
        "stop",
        {"LEVEL": "3"},
    )
    assert job.workload.task.active_deadline_seconds == 60


def test_explicit_format_overrides_the_extension() -> None:
    assert parse_job(JSON, name="job.toml", format="JSON").name == "web"


@pytest.mark.parametrize("text", [TOML, YAML, JSON, "# a=b\n\n" + YAML, "# a: b\n" + TOML])
def test_format_is_detected_without_a_file_name(text: str) -> None:
    assert parse_job(text).name == "web"


def test_byte_order_mark_is_ignored() -> None:
    assert parse_job(b"\xef\xbb\xbf" + JSON.encode(), name="a.json").name == "web"


def test_job_without_resources_requests_the_documented_defaults() -> None:
    job = resolved()
    assert (job.cpu_millicores, job.memory_bytes, job.pids) == (100, 64 * MIB, 64)
    assert job.workload.limits == Limits(0, 0, 512)
    assert (job.replicas, job.workload.kind, job.workload.namespace) == (1, "service", "default")
    assert (
        job.workload.task.termination_grace_period_seconds,
        job.workload.on_disconnect,
        job.workload.task.active_deadline_seconds,
    ) == (5, "replace", None)


def test_requests_default_to_the_limits() -> None:
    job = resolved(resources={"limits": {"cpu": "50m", "memory": "32Mi", "pids": 16}})
    assert (job.cpu_millicores, job.memory_bytes, job.pids) == (50, 32 * MIB, 16)


def test_a_request_above_the_default_pids_limit_raises_that_limit() -> None:
    assert resolved(resources={"requests": {"pids": 2000}}).workload.limits.pids == 2000


def test_amounts_may_be_plain_numbers() -> None:
    job = resolved(resources={"requests": {"cpu": 2, "memory": 1048576}, "limits": {"cpu": 2.5}})
    assert (job.cpu_millicores, job.memory_bytes, job.workload.limits.cpu_millicores) == (2000, MIB, 2500)


@pytest.mark.parametrize(
    ("fields", "policy", "limit"),
    [
        ({}, "Always", -1),
        ({"kind": "service"}, "Always", -1),
        ({"kind": "batch"}, "OnFailure", 6),
        ({"kind": "batch", "restartPolicy": "Never"}, "Never", -1),
        ({"kind": "batch", "backoffLimit": 0}, "OnFailure", 0),
        ({"restartPolicy": "Never", "backoffLimit": 0}, "Never", 0),
        ({"backoffLimit": 3}, "Always", 3),
    ],
)
def test_restarts_default_by_kind(fields: dict[str, object], policy: str, limit: int) -> None:
    job = resolved(**fields)
    assert (job.restart_policy, job.backoff_limit) == (policy, limit)


def test_environment_is_sorted_so_that_equal_jobs_encode_identically() -> None:
    assert list(resolved(env={"B": "1", "A": "2"}).workload.task.env) == ["A", "B"]


def test_a_yaml_date_stays_text() -> None:
    job = load_job("name: web\ncommand: [echo, 2026-01-02]", format="yaml")
    assert job.workload.task.command == ("echo", "2026-01-02")


def test_selector_tolerations_and_priority_are_resolved() -> None:
    job = resolved(
        priority=-3,
        nodeSelector={"zone": "b", "disk": "ssd"},
        tolerations=[{"key": "dedicated", "value": "db", "effect": "NoSchedule"}, {"operator": "Exists"}],
    )
    assert (job.priority, job.node_selector) == (-3, (("disk", "ssd"), ("zone", "b")))
    assert job.tolerations == (
        Toleration("dedicated", "Equal", "db", "NoSchedule"),
        Toleration("", "Exists", "", ""),
    )
    plain = resolved()
    assert (plain.priority, plain.node_selector, plain.tolerations) == (0, (), ())


def test_requests_are_listed_by_resource() -> None:
    asked = {"requests": {"cpu": "250m", "memory": "1Gi", "pids": 7, "gpu": "0.5"}, "limits": {"cpu": 4}}
    spec = resolved(resources=asked)
    assert amounts_by_name(requests_of(spec), spec.gpu_thousandths) == {
        "cpu": 250,
        "memory": 1 << 30,
        "pids": 7,
        "gpu": 500,
    }
    spec = resolved()
    assert amounts_by_name(requests_of(spec), spec.gpu_thousandths) == {"cpu": 100, "memory": 64 * MIB, "pids": 64}

"""Kubernetes manifests are translated completely, or refused by name."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes import convert
from scheduler.jobspec.parse import parse_documents
from skerry.cli.main import run

EXAMPLE = Path(__file__).parents[4] / "examples" / "kubernetes.yaml"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}


def manifest(kind: str, spec: Any = None, pod: Any = None, container: Any = None) -> dict[str, Any]:
    pod = {"containers": [{"name": "main", "image": "app:1", **(container or {})}], **(pod or {})}
    body = pod if kind == "Pod" else {"template": {"metadata": {"labels": {"app": "web"}}, "spec": pod}}
    if kind == "CronJob":
        body = {"schedule": "*/5 * * * *", "jobTemplate": {"spec": body}}
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": "web"}, "spec": body | (spec or {})}


def other(kind: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": "web"}, **fields}


RICH = manifest(
    "StatefulSet",
    {"replicas": 3, "serviceName": "web", "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": CLAIM}]},
    {
        "securityContext": {"runAsUser": 1, "fsGroup": 2},
        "nodeSelector": {"kubernetes.io/hostname": "a1"},
        "initContainers": [{"name": "init", "image": "init:1", "command": ["true"]}],
        "volumes": [{"name": "tmp"}, {"name": "old", "persistentVolumeClaim": {"claimName": "old"}}],
    },
    {
        "env": [
            {"name": "EMPTY"},
            {"name": "discovery.type", "value": "single"},
            {"name": "POD", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}},
            {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}},
        ],
        "ports": [{"name": "http", "containerPort": 80}],
        "securityContext": {"runAsUser": 999, "allowPrivilegeEscalation": False},
        "resources": {"limits": {"cpu": 1, "nvidia.com/gpu": 1}},
        "readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 2},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    },
)


def test_stateful_set_keeps_its_meaning() -> None:
    assert convert([RICH]).jobs == [
        {
            "name": "web",
            "replicas": 3,
            "labels": {"app": "web"},
            "image": "app:1",
            "env": {
                "EMPTY": "",
                "discovery.type": "single",
                "POD": {"fieldRef": {"fieldPath": "metadata.name"}},
                "PASSWORD": {"secretKeyRef": {"name": "db", "key": "password"}},
            },
            "ports": [{"name": "http", "containerPort": 80}],
            "securityContext": {"runAsUser": 999, "fsGroup": 2},
            "resources": {"requests": {"gpu": 1}, "limits": {"cpu": 1}},
            "readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 2},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            "volumes": [
                {"name": "tmp", "emptyDir": {}},
                {"name": "old", "local": {"name": "old"}},
                {"name": "data", "local": {"name": "data-web", "per_allocation": True}},
            ],
            "initContainers": [
                {
                    "name": "init",
                    "image": "init:1",
                    "command": ["true"],
                    "securityContext": {"runAsUser": 1, "fsGroup": 2},
                }
            ],
            "nodeSelector": {"skerry/node": "a1"},
            "terminationGracePeriodSeconds": 30,
            "on_disconnect": "keep",
            "strategy": {"rollingUpdate": {"maxUnavailable": 1}},
        }
    ]


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (manifest("Pod"), {"image": "app:1"}),
        (manifest("Pod", {"restartPolicy": "Never"}), {"kind": "batch", "restartPolicy": "Never"}),
        (manifest("Deployment"), {"strategy": {"rollingUpdate": {"maxUnavailable": "25%", "maxSurge": "25%"}}}),
        (
            manifest("Deployment", pod={"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "d"}}]}),
            {"strategy": {"type": "Recreate"}},
        ),
        (manifest("DaemonSet", pod={"hostNetwork": True}), {"kind": "system", "network": "host"}),
        (
            manifest("Job", {"parallelism": 3, "backoffLimit": 2}, {"restartPolicy": "Never"}),
            {"kind": "batch", "replicas": 3, "backoffLimit": 2},
        ),
        (manifest("CronJob", {"timeZone": "UTC"}), {"kind": "batch", "schedule": "*/5 * * * *", "timeZone": "UTC"}),
    ],
)
def test_each_workload_kind_becomes_a_job(document: dict[str, Any], expected: dict[str, Any]) -> None:
    (job,) = convert([document]).jobs
    assert job.items() >= expected.items()


@pytest.mark.parametrize(
    ("document", "named"),
    [
        (manifest("Pod", {"hostPID": True}), "spec.hostPID"),
        (manifest("Pod", container={"securityContext": {"privileged": True}}), "securityContext.privileged"),
        (manifest("Pod", container={"lifecycle": {"postStart": {"exec": {}}}}), "lifecycle.postStart"),
        (manifest("Pod", container={"livenessProbe": {"grpc": {"port": 1}}}), "livenessProbe.grpc"),
        (manifest("Pod", {"volumes": [{"name": "a", "nfs": {"path": "/"}}]}), "volumes[0].nfs"),
        (manifest("Pod", {"containers": [{"image": "a"}, {"image": "b"}]}), "spec.containers"),
        (
            manifest("Pod", {"initContainers": [{"name": "a", "image": "a", "restartPolicy": "Always"}]}),
            "restartPolicy",
        ),
        (manifest("Pod", container={"imagee": "a"}), "imagee"),
        (manifest("Pod", container={"imagePullPolicy": "Sometimes"}), "imagePullPolicy"),
        (manifest("Job", {"completions": 5}), "spec.completions"),
        (manifest("CronJob", {"concurrencyPolicy": "Allow"}), "concurrencyPolicy"),
        (manifest("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 2}}}), "partition"),
        (other("Ingress"), "kind"),
        (other("ConfigMap", data={"../a": "b"}), "keys[0]"),
        (other("Service", spec={"selector": {"a": "b"}, "ports": [{"port": 0}]}), "ports[0].port"),
        (other("Service", spec={"type": "ExternalName"}), "spec.type"),
        (other("Service", spec={"selector": {"a": "b"}, "sessionAffinity": "ClientIP"}), "sessionAffinity"),
        (other("PersistentVolumeClaim", spec={"accessModes": ["ReadWriteMany"]}), "accessModes"),
    ],
)
def test_field_that_changes_behaviour_is_refused_by_name(document: dict[str, Any], named: str) -> None:
    with pytest.raises(JobFileError) as caught:
        convert([document])
    assert f"{document['kind']}/web" in caught.value.message
    assert named in caught.value.message


def test_harmless_field_warns_and_default_value_does_not() -> None:
    pod = {"dnsPolicy": "ClusterFirst", "hostPID": False, "serviceAccountName": "web"}
    (warning,) = convert([manifest("Deployment", pod=pod) | {"status": {"replicas": 1}}]).warnings
    assert "spec.template.spec.serviceAccountName: ignored" in warning


def test_secret_is_decoded_and_never_quoted() -> None:
    (secret,) = convert([other("Secret", data={"a": "/w==", "b": "eA=="}, stringData={"b": "y"})]).resources
    assert secret.body == {"a": b"\xff", "b": b"y"}
    with pytest.raises(JobFileError, match=r"data\.a") as caught:
        convert([other("Secret", data={"a": "hunter2!"})])
    assert "hunter2" not in caught.value.message


def test_service_declares_its_target_port_on_the_selected_job() -> None:
    assert convert(parse_documents(EXAMPLE.read_text())).jobs[0]["ports"] == [{"containerPort": 80, "protocol": "TCP"}]


def test_two_workloads_with_one_name_are_refused() -> None:
    with pytest.raises(JobFileError, match="defined twice"):
        convert([{"apiVersion": "v1", "kind": "List", "items": [manifest("Pod"), manifest("Job")]}])


def mutations(value: Any) -> Iterator[Any]:
    """Yield copies of `value` in which one part has another type."""
    yield from (None, 7, "x", [[]], [{}], {"a": []})
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        for replacement in mutations(value[key]):
            changed = copy.copy(value)
            changed[key] = replacement
            yield changed


def test_malformed_manifest_raises_only_job_file_errors() -> None:
    rejected = 0
    for documents in mutations([RICH, manifest("CronJob"), *parse_documents(EXAMPLE.read_text())]):
        try:
            convert(
                parse_documents(json.dumps({"apiVersion": "v1", "kind": "List", "items": documents}), format="json")
            )
        except JobFileError:
            rejected += 1
    assert rejected > 500


def test_converted_output_converts_to_itself(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (source := tmp_path / "in.yaml").write_text(f"{EXAMPLE.read_text()}---\n{yaml.safe_dump(RICH)}---\n")
    assert run(["convert", str(source)]) == 0
    first = capsys.readouterr().out
    source.write_text(first)
    assert run(["convert", str(source)]) == 0
    assert capsys.readouterr().out == first

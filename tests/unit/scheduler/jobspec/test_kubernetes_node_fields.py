"""Names, DNS settings, the downward API and projected volumes in manifests."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.secrets import sees_secrets
from tests.support.jobspec.manifests import manifest

MOUNT = {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}


def variable(**source: Any) -> dict[str, Any]:
    return {"env": [{"name": "V", "valueFrom": source}]}


def volume(**source: Any) -> dict[str, Any]:
    return {"volumes": [{"name": "v", **source}]}


@pytest.mark.parametrize(
    ("pod", "policy"),
    [
        ({"dnsPolicy": "ClusterFirst"}, None),
        ({"hostNetwork": True}, "ClusterFirst"),
        ({"hostNetwork": True, "dnsPolicy": "ClusterFirstWithHostNet"}, None),
        ({"dnsPolicy": "Default"}, "Default"),
    ],
)
def test_host_network_uses_the_nodes_resolver_unless_asked(pod: dict[str, Any], policy: str | None) -> None:
    (job,) = convert([manifest("Pod", pod=pod)]).jobs
    assert job.get("dnsPolicy") == policy


def test_stateful_set_overrides_the_hostname() -> None:
    (job,) = convert([manifest("StatefulSet", pod={"hostname": "all"})]).jobs
    assert "hostname" not in job


def test_api_credentials_are_left_out_with_warnings_and_other_secrets_still_count() -> None:
    sources = [{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "kube-root-ca.crt"}}]
    sources.append({"secret": {"name": "db"}})
    bundle = convert([manifest("Pod", pod=volume(projected={"sources": sources}), container=MOUNT)])
    assert bundle.jobs[0]["volumes"][0]["projected"]["sources"] == sources[2:]
    assert sum("no Kubernetes API" in warning for warning in bundle.warnings) == 2
    assert sees_secrets(resolve_object(bundle.jobs[0]).workload.task)


def test_read_only_claim_overrides_its_mounts() -> None:
    pod = volume(persistentVolumeClaim={"claimName": "data", "readOnly": True})
    (job,) = convert([manifest("Pod", pod=pod, container=MOUNT)]).jobs
    assert job["volumeMounts"][0]["readOnly"]


@pytest.mark.parametrize(
    ("pod", "container", "message"),
    [
        ({"dnsPolicy": "None"}, {}, "needs a name server"),
        ({"hostAliases": [{"ip": "1.2.3", "hostnames": ["a"]}]}, {}, "not an IP address"),
        ({"hostAliases": [{"ip": "::1", "hostnames": ["a\nb"]}]}, {}, "hostnames"),
        ({"dnsConfig": {"options": [{"name": "a\nnameserver"}]}}, {}, "options"),
        ({}, variable(fieldRef={"fieldPath": "status.phase"}), r"env\[0\].valueFrom"),
        ({}, variable(fieldRef={"fieldPath": "metadata.labels"}), "cannot hold all"),
        ({}, variable(fieldRef={"fieldPath": "metadata.labels['pod-template-hash']"}), "does not add"),
        ({}, variable(resourceFieldRef={"resource": "limits.cpu", "divisor": "0m"}), "divisor"),
        (volume(downwardAPI={"items": [{"path": "a"}]}), {}, "exactly one source"),
        (volume(projected={"sources": [{"clusterTrustBundle": {"name": "a"}}]}), {}, "clusterTrustBundle"),
    ],
)
def test_invalid_field_is_refused(pod: dict[str, Any], container: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        convert([manifest("Pod", pod=pod, container=container)])

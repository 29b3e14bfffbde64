"""The table of Kubernetes fields and the converter agree, and fields that once differed now mean the same."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agents.prestart.hooks import expand
from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.audit import AuditedFields, audit_table
from scheduler.jobspec.kubernetes.convert import KINDS, convert
from scheduler.jobspec.resolve import resolve_object
from tests.support.jobspec.manifests import manifest, other_object

BRANCHES: list[dict[str, Any]] = [
    {},
    {
        "MetricSpec.type": "Resource",
        "PodSpec.priorityClassName": "system-node-critical",
        "PodSpec.hostNetwork": True,
        "PersistentVolumeSpec.storageClassName": "disk",
        "PersistentVolumeClaimSpec.storageClassName": "disk",
        "HostPathVolumeSource.path": "/srv",
        "PersistentVolumeClaimVolumeSource.claimName": "data",
        "ObjectFieldSelector.fieldPath": "metadata.name",
        "ResourceFieldSelector.resource": "limits.cpu",
        "PodFailurePolicyOnExitCodesRequirement.operator": "In",
        "HTTPGetAction.host": "localhost",
        "TCPSocketAction.host": "localhost",
    },
]
"""Values with which the converter reads further fields."""
ASKED_IN_VAIN = {
    "StatefulSetSpec.progressDeadlineSeconds",
    "DaemonSetSpec.progressDeadlineSeconds",
    "RollingUpdateStatefulSetStrategy.maxSurge",
    "RollingUpdateDaemonSet.maxSurge",
}
"""Code that several kinds share asks for these, and the table refuses them."""


def skeleton(type_name: str, values: dict[str, Any]) -> dict[str, Any]:
    """Return an object of this type that has every nested object of the table."""
    value = {}
    for key, row in audit_table()[type_name].items():
        if row.type:
            inner = skeleton(row.type.removesuffix("[]"), values)
            value[key] = [inner] if row.type.endswith("[]") else inner
        elif f"{type_name}.{key}" in values:
            value[key] = values[f"{type_name}.{key}"]
    return value


def fields_that_are_read(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    read, get = set(), AuditedFields.get

    def recording(self: AuditedFields, key: str, kind: Any, default: Any) -> Any:
        is_common = self.type_name in KINDS and key in audit_table()["Object"]
        read.add(f"{'Object' if is_common else self.type_name}.{key}")
        return get(self, key, kind, default)

    monkeypatch.setattr(AuditedFields, "get", recording)
    for values in BRANCHES:
        documents = [
            skeleton(kind, values) | {"apiVersion": version, "kind": kind}
            for kind, versions in KINDS.items()
            for version in versions
        ]
        for bundle in (documents, *([document] for document in documents)):
            with contextlib.suppress(JobFileError):
                convert(bundle)
    return read


def rows(*, translated: bool) -> set[str]:
    return {
        f"{type_name}.{key}"
        for type_name, fields in audit_table().items()
        for key, row in fields.items()
        if (row.is_translated if translated else row.refused is None)
    }


def test_every_field_that_the_converter_reads_has_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    assert fields_that_are_read(monkeypatch) - rows(translated=False) - ASKED_IN_VAIN == set()


def test_every_field_that_the_table_calls_translated_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    assert rows(translated=True) - fields_that_are_read(monkeypatch) == set()


@pytest.mark.parametrize(("type_name", "key"), [("PodSpec", "nodeName"), ("Toleration", "operator")])
def test_field_without_a_row_is_refused(monkeypatch: pytest.MonkeyPatch, type_name: str, key: str) -> None:
    pod = manifest("Pod", {"nodeName": "a1", "tolerations": [{"operator": "Exists"}]})
    convert([pod])
    # A copy, because undoing a deletion would reorder the cached rows, and with them the reference page.
    others = {name: row for name, row in audit_table()[type_name].items() if name != key}
    monkeypatch.setitem(audit_table(), type_name, others)
    with pytest.raises(JobFileError, match=f"{key}: not supported"):
        convert([pod])


def annotated(document: dict[str, Any], annotations: dict[str, str]) -> dict[str, Any]:
    return document | {"metadata": document["metadata"] | {"annotations": annotations}}


def probing(host: str, **pod: Any) -> dict[str, Any]:
    return manifest("Pod", pod, container={"livenessProbe": {"httpGet": {"port": 80, "host": host}}})


SERVICE = {"selector": {"app": "web"}, "ports": [{"port": 80}]}
SCALER = {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 2}


@pytest.mark.parametrize(
    ("document", "named"),
    [
        (manifest("Pod", {"hostPid": False}), "spec.hostPid"),
        (manifest("Pod", {"volumes": [{"name": "a", "nfs": {}}]}), "volumes[0].nfs"),
        (manifest("Pod", {"status": {"phase": "Running"}}), "spec.status"),
        (manifest("Deployment", {"sessionAffinity": "None"}), "spec.sessionAffinity"),
        (manifest("Deployment", {"serviceAccountName": "a"}), "spec.serviceAccountName"),
        (manifest("DaemonSet", {"updateStrategy": {"type": "Recreate"}}), "updateStrategy.type"),
        (manifest("Pod", {"imagePullSecrets": [{"name": "a", "optional": False}]}), "imagePullSecrets[0].optional"),
        (manifest("Pod", {"activeDeadlineSeconds": 5}), "spec.activeDeadlineSeconds"),
        (manifest("Pod", container={"stdin": True, "tty": True, "command": ["sh"]}), "containers[0].stdin"),
        (annotated(manifest("Pod"), {"kubernetes.io/egress-bandwidth": "1M"}), "egress-bandwidth"),
        (annotated(manifest("Pod"), {"container.apparmor.security.beta.kubernetes.io/a": "localhost/a"}), "AppArmor"),
        (other_object("NetworkPolicy", spec={"ingress": [{"ports": [{"port": ""}]}]}), "ports[0].port"),
        (other_object("NetworkPolicy", spec={"podSelector": []}), "spec.podSelector"),
        (other_object("NetworkPolicy", spec={"podSelector": {"matchLabels": ""}}), "podSelector.matchLabels"),
        (probing("127.0.0.1"), "httpGet.host"),
        (probing("example.com", hostNetwork=True), "httpGet.host"),
        (other_object("Service", spec=SERVICE | {"ports": [{"port": 80, "nodePort": 30080}]}), "ports[0].nodePort"),
        (other_object("HorizontalPodAutoscaler", spec=SCALER | {"targetCPUUtilizationPercentage": 5}), "targetCPU"),
        (
            other_object("HorizontalPodAutoscaler", apiVersion="autoscaling/v1", spec=SCALER | {"behavior": {}}),
            "behavior",
        ),
    ],
)
def test_field_that_would_mean_something_else_is_refused(document: dict[str, Any], named: str) -> None:
    with pytest.raises(JobFileError) as caught:
        convert([document])
    assert named in caught.value.message


UNREACHABLE = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}


@pytest.mark.parametrize(
    ("document", "key", "expected"),
    [
        (manifest("Pod", {"imagePullSecrets": [{"name": "a"}]}), "imagePullSecrets", [{"name": "a", "optional": True}]),
        (manifest("Pod", {"schedulerName": "binpack"}), "schedulerName", "binpack"),
        (manifest("Pod", {"schedulerName": "default-scheduler"}), "schedulerName", None),
        (manifest("Pod", {"tolerations": [UNREACHABLE]}), "on_disconnect", "keep"),
        (manifest("Pod", {"tolerations": [{"operator": "Exists"}]}), "on_disconnect", "keep"),
        (manifest("Pod", {"tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}), "on_disconnect", None),
        (manifest("Pod", {"tolerations": [UNREACHABLE | {"tolerationSeconds": 300}]}), "on_disconnect", None),
        (
            manifest("Pod", {"securityContext": {"supplementalGroups": [7]}}),
            "securityContext",
            {"supplementalGroups": [7]},
        ),
        (probing("127.0.0.1", hostNetwork=True), "livenessProbe", {"httpGet": {"port": 80}}),
        (
            manifest("Pod", container={"livenessProbe": {"tcpSocket": {"port": 1, "host": ""}, "periodSeconds": 0}}),
            "livenessProbe",
            {"tcpSocket": {"port": 1}},
        ),
    ],
)
def test_value_is_read_as_in_kubernetes(document: dict[str, Any], key: str, expected: Any) -> None:
    assert convert([document]).jobs[0].get(key) == expected


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"])
def test_rollout_does_not_wait_after_an_allocation_is_ready(kind: str) -> None:
    assert resolve_object(convert([manifest(kind)]).jobs[0]).update.ready_ms == 0


def test_hooks_for_tests_and_deletions_do_not_run() -> None:
    for hooks, jobs in (("test", 0), ("pre-delete,post-rollback", 0), ("pre-delete, post-install", 1)):
        bundle = convert([annotated(manifest("Job"), {"helm.sh/hook": hooks})])
        assert len(bundle.jobs) == jobs
        assert "helm.sh/hook" in bundle.warnings[0]


def kubernetes_expansion(text: str, values: dict[str, str]) -> str:
    """The rule of the API reference, one character at a time."""
    result = ""
    while text:
        if text.startswith("$$"):
            result, text = result + "$", text[2:]
        elif reference := re.match(r"\$\((\w+)\)", text):
            result, text = result + values.get(reference[1], reference[0]), text[reference.end() :]
        else:
            result, text = result + text[0], text[1:]
    return result


@given(st.lists(st.sampled_from(["$", "$$", "(A)", "$(A)", "$(B)", "x"]), max_size=6).map("".join))
def test_dollar_signs_expand_as_in_kubernetes(text: str) -> None:
    env = [{"name": "A", "value": "1"}, {"name": "C", "value": text}]
    container = {"args": [text], "env": env, "livenessProbe": {"exec": {"command": [text]}}}
    try:
        (job,) = convert([manifest("Pod", container=container)]).jobs
    except JobFileError:
        assert "$$$(" in text
        return
    expected = kubernetes_expansion(text, {"A": "1"})
    assert expand(job["args"][0], {"A": "1"}) == expand(job["env"]["C"], {"A": "1"}) == expected
    assert job["livenessProbe"]["exec"]["command"] == [expected]

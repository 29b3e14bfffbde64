"""Kubernetes manifests are translated completely, or refused by name."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.parse import parse_documents
from scheduler.jobspec.resolve import resolve_object
from skerry.cli.main import run
from tests.support.jobspec.manifests import manifest, mutations, other_object

EXAMPLE = Path(__file__).parents[4] / "examples" / "kubernetes.yaml"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
ON_DELETE = {"strategy": {"type": "OnDelete", "rollingUpdate": {"maxUnavailable": 1}}}


def variables(*entries: str, **container: Any) -> dict[str, Any]:
    env = [dict(zip(("name", "value"), entry.split("="), strict=True)) for entry in entries]
    return manifest("Pod", container={"env": env, **container})


POD_NAME, POD_INDEX = "statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"
FIRST = {"topologyKey": "zone", "labelSelector": {"matchLabels": {POD_NAME: "db-0"}}}
AVOID_FIRST = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [FIRST]}}
BY_REVISION = FIRST | {"labelSelector": {"matchExpressions": [{"key": "pod-template-hash", "operator": "Exists"}]}}
IGNORE_DISRUPTIONS = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
SECRET = {"secret": {"name": "db"}}
BUDGET = other_object("PodDisruptionBudget", spec={"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}})
HOST_VOLUME = other_object("PersistentVolume", spec={"storageClassName": "disk", "hostPath": {"path": "/srv/web"}})
HOST_CLAIM = other_object("PersistentVolumeClaim", spec=CLAIM | {"storageClassName": "disk"})
CLAIMANT = manifest("Deployment", pod={"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "web"}}]})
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


@pytest.mark.parametrize("place", ["containers", "initContainers"])
@pytest.mark.parametrize(
    "use",
    [
        {},
        {"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "a", "key": "k"}}}]},
        {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": "k"}}}]},
        {"envFrom": [{"secretRef": {"name": "a"}}]},
        {"configMap": {"name": "a"}},
        {"secret": {"secretName": "a"}},
        {"projected": {"sources": [{"secret": {"name": "a"}}]}},
    ],
)
def test_pod_that_uses_an_object_gets_its_current_values(place: str, use: dict[str, Any]) -> None:
    document = manifest("Deployment")
    pod, is_variable = document["spec"]["template"]["spec"], any(key.startswith("env") for key in use)
    if use and not is_variable:
        pod["volumes"] = [{"name": "v", **use}]
        use = {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    pod.setdefault(place, []).append({"name": "other", "image": "app:1", **use})
    assert convert([document]).jobs[0].get("config_updates") == ("live" if use else None)


def test_stateful_set_keeps_its_meaning() -> None:
    assert convert([RICH]).jobs == [
        {
            "name": "web",
            "kubernetes_kind": "StatefulSet",
            "config_updates": "live",
            "podManagementPolicy": "OrderedReady",
            "containerName": "main",
            "replicas": 3,
            "network": "bridge",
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
            "subdomain": "web",
            "strategy": {"rollingUpdate": {"maxUnavailable": 1}},
        }
    ]


def test_only_a_headless_service_may_have_no_ports() -> None:
    spec = {"selector": {"app": "web"}}
    bundle = convert([RICH, other_object("Service", spec=spec | {"clusterIP": "None"})])
    assert bundle.resources[0].body == spec | {"ports": [], "headless": True, "publish_not_ready": False}
    with pytest.raises(JobFileError, match="needs ports"):
        convert([other_object("Service", spec=spec)])


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (manifest("Pod"), {"image": "app:1"}),
        (manifest("Pod", {"subdomain": "peers"}), {"subdomain": "peers"}),
        (manifest("StatefulSet", {"serviceName": "peers"}, {"subdomain": "other"}), {"subdomain": "peers"}),
        (manifest("Pod", {"restartPolicy": "Never"}), {"kind": "batch", "restartPolicy": "Never"}),
        (manifest("Deployment"), {"strategy": {"rollingUpdate": {"maxUnavailable": "25%", "maxSurge": "25%"}}}),
        (
            manifest("Deployment", pod={"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "d"}}]}),
            {"strategy": {"rollingUpdate": {"maxUnavailable": "25%"}}},
        ),
        (
            manifest(
                "Deployment",
                {"strategy": {"rollingUpdate": {"maxUnavailable": 0}}},
                {"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "d"}}]},
            ),
            {"strategy": {"rollingUpdate": {"maxUnavailable": 1}}},
        ),
        (manifest("ReplicaSet", {"replicas": 2}), {"replicas": 2, "kubernetes_kind": "ReplicaSet"}),
        (manifest("ReplicationController", {"selector": {"app": "web"}}), {"labels": {"app": "web"}}),
        (manifest("Job"), {"labels": {"app": "web", "job-name": "web", "batch.kubernetes.io/job-name": "web"}}),
        (manifest("DaemonSet", pod={"hostNetwork": True}), {"kind": "system", "network": "host"}),
        (
            manifest("Job", {"parallelism": 3, "backoffLimit": 2}, {"restartPolicy": "Never"}),
            {"kind": "batch", "replicas": 3, "backoffLimit": 2, "work_queue": True, "restartPolicy": "Never"},
        ),
        (
            manifest("Job", {"completions": 5, "completionMode": "Indexed"}, {"restartPolicy": "Never"}),
            {"replicas": 5, "parallelism": 1, "completionMode": "Indexed", "backoffLimit": 6},
        ),
        (
            manifest("Job", {"podFailurePolicy": {"rules": [IGNORE_DISRUPTIONS]}}, {"restartPolicy": "Never"}),
            {"podFailurePolicy": {"rules": [IGNORE_DISRUPTIONS]}},
        ),
        (manifest("ReplicationController"), ON_DELETE),
        (manifest("StatefulSet", {"updateStrategy": {"type": "OnDelete"}}), ON_DELETE),
        (manifest("DaemonSet", {"updateStrategy": {"type": "OnDelete"}}), ON_DELETE),
        (manifest("StatefulSet"), {"podManagementPolicy": "OrderedReady"}),
        (manifest("Pod", {"priorityClassName": "system-node-critical"}), {"priority": 1_000_000_000}),
        (
            manifest("Pod", {"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
            {"nodeSelector": {"kubernetes.io/os": "linux"}},
        ),
        (
            manifest("Job", {"activeDeadlineSeconds": 5}, {"activeDeadlineSeconds": 9}),
            {"job_timeout_seconds": 5, "activeDeadlineSeconds": 9},
        ),
        (
            manifest("Pod", {"volumes": [{"name": "a", "projected": {"defaultMode": 0o400, "sources": [SECRET]}}]}),
            {"volumes": [{"name": "a", "projected": {"defaultMode": 0o400, "sources": [SECRET]}}]},
        ),
        (manifest("CronJob", {"timeZone": "UTC"}), {"kind": "batch", "schedule": "*/5 * * * *", "timeZone": "UTC"}),
        (manifest("CronJob", {"suspend": True}), {"concurrencyPolicy": "Allow", "suspend": True}),
        (manifest("Pod"), {"hostname": "web"}),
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
        (manifest("Pod", {"volumes": [{"name": "a", "nfs": {"path": "/"}}]}), "volumes[0].nfs"),
        (manifest("Pod", {"containers": []}), "spec.containers"),
        (
            manifest("Pod", {"initContainers": [{"name": "a", "image": "a", "restartPolicy": "OnFailure"}]}),
            "restartPolicy",
        ),
        (manifest("Pod", container={"imagee": "a"}), "imagee: not supported; did you mean image?"),
        (manifest("Pod", container={"imagePullPolicy": "Sometimes"}), "imagePullPolicy"),
        (manifest("Job", {"parallelism": 0}), "spec.parallelism"),
        (manifest("Job", {"parallelism": 2, "completionMode": "Indexed"}), "spec.completions"),
        (manifest("Job", {"podFailurePolicy": {"rules": [{"onExitCodes": {"containerName": "b"}}]}}), "containerName"),
        (manifest("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 2}}}), "partition"),
        (manifest("Pod", {"priorityClassName": "gold"}), "priorityClassName"),
        (variables("A=1", "B=$(A)", "A=2"), "env[1].value"),
        (variables("A=1", "A=$(A)2"), "env[1].value"),
        (variables("B=$(A)", "A=2", envFrom=[{"secretRef": {"name": "db"}}]), "env[0].value"),
        (other_object("PersistentVolume", spec={"nfs": {"path": "/"}}), "spec.nfs"),
        (BUDGET, "spec.selector"),
        (other_object("HTTPRoute"), "kind"),
        (manifest("Deployment") | {"apiVersion": "extensions/v1beta1"}, "apiVersion: not supported"),
        (manifest("Job") | {"apiVersion": "batch.volcano.sh/v1alpha1"}, "the Job of batch/v1"),
        (other_object("Role", apiVersion="iam.services.k8s.aws/v1alpha1"), "apiVersion"),
        (manifest("Pod", {"affinity": AVOID_FIRST}), "spec.affinity: Skerry does not add the label"),
        (manifest("Pod", {"topologySpreadConstraints": [BY_REVISION]}), "the label pod-template-hash"),
        (other_object("ConfigMap", data={"../a": "b"}), "data.../a"),
        (other_object("Service", spec={"selector": {"a": "b"}, "ports": [{"port": 0}]}), "ports[0].port"),
        (other_object("Service", spec={"type": "ExternalName"}), "spec.type"),
        (other_object("Service", spec={"selector": {POD_NAME: "db"}}), "no pod has these labels"),
        (other_object("Service", spec={"selector": {POD_NAME: "db-0", POD_INDEX: "1"}}), "no pod has these labels"),
        (other_object("Service", spec={"selector": {POD_INDEX: "1"}}), "another label"),
        (other_object("Service", spec={"selector": {"controller-revision-hash": "a"}}), "controller-revision-hash"),
        (other_object("Service", spec={"selector": {"a": "b"}, "sessionAffinity": "ClientIP"}), "sessionAffinity"),
        (other_object("PersistentVolumeClaim", spec={"accessModes": ["ReadWriteMany"]}), "accessModes"),
    ],
)
def test_field_that_changes_behaviour_is_refused_by_name(document: dict[str, Any], named: str) -> None:
    with pytest.raises(JobFileError) as caught:
        convert([document])
    assert f"{document['kind']}/web" in caught.value.message
    assert named in caught.value.message


@pytest.mark.parametrize("selector", [{POD_NAME: "web-1"}, {"app": "web", POD_INDEX: "1"}])
def test_service_selects_one_pod_of_a_stateful_set(selector: dict[str, str]) -> None:
    service = other_object("Service", spec={"selector": selector, "ports": [{"port": 80}]})
    bundle = convert([service, manifest("StatefulSet")])
    assert bundle.resources[0].body["allocation_index"] == 1
    assert bundle.jobs[0]["ports"] == [{"containerPort": 80, "protocol": "TCP"}]
    with pytest.raises(JobFileError, match="not a StatefulSet"):
        convert([service, manifest("Deployment")])


def test_rbac_object_only_warns() -> None:
    bundle = convert(
        [other_object("ClusterRole", apiVersion="rbac.authorization.k8s.io/v1", rules=[{"verbs": ["get"]}])]
    )
    assert bundle.warnings == ["ClusterRole/web: kind: ignored; there is no Kubernetes API to authenticate to"]


def test_harmless_field_warns_and_default_value_does_not() -> None:
    pod = {"dnsPolicy": "ClusterFirst", "hostPID": False, "serviceAccountName": "web"}
    (warning,) = convert([manifest("Deployment", pod=pod) | {"status": {"replicas": 1}}]).warnings
    assert "spec.template.spec.serviceAccountName: ignored" in warning


def test_storage_that_behaves_differently_warns() -> None:
    container = {"resources": {"requests": {"ephemeral-storage": "1Gi"}}}
    (limit,) = convert([manifest("Pod", {"volumes": [{"name": "a"}]}, container=container)]).warnings
    assert "also the limit" in limit
    assert (
        "ignored"
        in convert(
            [other_object("StorageClass", apiVersion="storage.k8s.io/v1", provisioner="example.com/disk")]
        ).warnings[0]
    )


def test_changed_template_annotation_starts_a_rollout() -> None:
    def running(**annotations: str) -> object:
        deployment = manifest("Deployment")
        deployment["spec"]["template"]["metadata"]["annotations"] = annotations
        return resolve_object(convert([deployment]).jobs[0]).runtime_spec()

    assert running(checksum="old") == running(checksum="old") != running(checksum="new")


def test_messages_name_the_file_the_object_and_the_field(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (first := tmp_path / "first.yaml").write_text(yaml.safe_dump(manifest("Pod", {"serviceAccountName": "a"})))
    (second := tmp_path / "second.yaml").write_text(yaml.safe_dump(manifest("Job", pod={"hostPID": True})))
    assert run(["convert", str(first)]) == 0
    assert f"{first}: Pod/web: spec.serviceAccountName: ignored" in capsys.readouterr().err
    assert run(["convert", str(first), str(second)]) != 0
    assert f"{second}: Job/web: spec.template.spec.hostPID: not supported" in capsys.readouterr().err


def test_variable_sees_only_earlier_variables() -> None:
    (job,) = convert([variables("A=$(B) $$(B) $(OTHER)", "B=$(A)")]).jobs
    assert job["env"] == {"A": "$$(B) $$(B) $(OTHER)", "B": "$(A)"}


def test_disruption_budget_needs_exactly_one_workload() -> None:
    assert convert([BUDGET, manifest("Deployment")]).jobs[0]["disruptionBudget"] == {"minAvailable": 2}
    with pytest.raises(JobFileError, match="exactly one"):
        convert([BUDGET, manifest("Deployment"), manifest("Deployment") | {"metadata": {"name": "second"}}])
    with pytest.raises(JobFileError, match="already has a budget"):
        convert([BUDGET, BUDGET, manifest("Deployment")])


def test_claim_that_is_not_in_the_input_is_named_in_a_warning() -> None:
    def warnings(*documents: dict[str, Any]) -> list[str]:
        return [text for text in convert(documents).warnings if "is not in the input" in text]

    claim = other_object("PersistentVolumeClaim", spec=CLAIM)
    [warning] = warnings(CLAIMANT, claim | {"metadata": {"name": "web", "namespace": "other"}})
    assert warning.startswith("Deployment/web: PersistentVolumeClaim web ")
    assert warnings(CLAIMANT, claim) == []
    assert ["Claim old " in text for text in warnings(RICH)] == [True]


def test_claim_on_host_path_volume_becomes_the_path() -> None:
    for claim in (HOST_CLAIM, other_object("PersistentVolumeClaim", spec={"volumeName": "web"})):
        (job,) = convert([CLAIMANT, claim, HOST_VOLUME]).jobs
        assert job["volumes"] == [{"name": "d", "hostPath": {"path": "/srv/web"}}]
    with pytest.raises(JobFileError, match="which claim"):
        convert([CLAIMANT, other_object("PersistentVolumeClaim", spec=CLAIM), HOST_VOLUME])
    with pytest.raises(JobFileError, match="no workload uses it"):
        convert([HOST_CLAIM, HOST_VOLUME])


def test_secret_is_decoded_and_never_quoted() -> None:
    (secret,) = convert([other_object("Secret", data={"a": "/w==", "b": "eA=="}, stringData={"b": "y"})]).resources
    assert secret.body == {"a": b"\xff", "b": b"y"}
    with pytest.raises(JobFileError, match=r"data\.a") as caught:
        convert([other_object("Secret", data={"a": "hunter2!"})])
    assert "hunter2" not in caught.value.message


def test_service_declares_its_target_port_on_the_selected_job() -> None:
    assert convert(parse_documents(EXAMPLE.read_text())).jobs[0]["ports"] == [{"containerPort": 80, "protocol": "TCP"}]


def test_two_workloads_with_one_name_are_refused() -> None:
    with pytest.raises(JobFileError, match="defined twice"):
        convert([{"apiVersion": "v1", "kind": "List", "items": [manifest("Pod"), manifest("Job")]}])


@pytest.mark.slow
def test_malformed_manifest_raises_only_job_file_errors() -> None:
    rejected = 0
    projected = manifest("Pod", {"volumes": [{"name": "a", "projected": {"sources": [SECRET]}}]})
    for documents in (
        *mutations([RICH, manifest("CronJob"), *parse_documents(EXAMPLE.read_text())]),
        *mutations([CLAIMANT, HOST_CLAIM, HOST_VOLUME, BUDGET]),
        *mutations([projected]),
    ):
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


@pytest.mark.parametrize(("given", "driver"), [("gvisor", "gvisor"), ("runsc", "gvisor"), ("runc", "oci")])
def test_runtime_class_selects_the_driver(given: str, driver: str) -> None:
    assert convert([manifest("Pod", pod={"runtimeClassName": given})]).jobs[0]["runtimeClassName"] == driver


def test_dot_is_replaced_only_in_names_that_pods_do_not_depend_on() -> None:
    bundle = convert([manifest("Deployment") | {"metadata": {"name": "web-v1.2"}}])
    assert bundle.jobs[0]["name"] == "web-v1--2"
    assert "the job is called web-v1--2" in bundle.warnings[0]
    with pytest.raises(JobFileError, match="name"):
        convert([manifest("StatefulSet") | {"metadata": {"name": "web-v1.2"}}])


def test_manifest_without_api_version_is_not_taken_for_a_job_file() -> None:
    with pytest.raises(JobFileError, match="apiVersion: is missing"):
        convert([{key: value for key, value in manifest("Deployment").items() if key != "apiVersion"}])


CUSTOM_CONDITION = {"rules": [{"action": "FailJob", "onPodConditions": [{"type": "ConfigIssue"}]}]}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kind: Pod\n\tspec: {}", "web.yaml: this is not valid YAML"),
        (
            json.dumps(manifest("Job", {"podFailurePolicy": CUSTOM_CONDITION}, {"restartPolicy": "Never"})),
            "the only condition is DisruptionTarget",
        ),
        (
            "{name: web, command: [sleep], strategy: {type: Blue}}",
            "use RollingUpdate (the default), Recreate or OnDelete",
        ),
    ],
)
def test_error_in_a_single_file_says_what_to_correct(
    text: str, expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "web.yaml").write_text(text)
    assert run(["convert", str(tmp_path / "web.yaml")]) != 0
    assert expected in capsys.readouterr().err


@pytest.mark.parametrize(("pod", "network"), [({}, "bridge"), ({"hostNetwork": True}, "host")])
def test_pod_uses_the_host_network_only_if_it_asks(pod: Any, network: str) -> None:
    (job,) = convert([manifest("Deployment", pod=pod)]).jobs
    assert resolve_object(job).workload.network == network

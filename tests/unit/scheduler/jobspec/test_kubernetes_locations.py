"""An error of job validation names the field of the manifest, not that of the job."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import KINDS, convert
from scheduler.jobspec.manifest import value_at

MAIN = {"name": "main", "image": "app"}
POD = "spec.template.spec"


def manifest(kind: str, spec: Any, name: str = "web") -> dict[str, Any]:
    return {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": {"name": name}, "spec": spec}


def workload(kind: str = "Deployment", pod: Any = None, **spec: Any) -> dict[str, Any]:
    return manifest(
        kind, {"template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [MAIN]} | (pod or {})}} | spec
    )


def second(**fields: Any) -> dict[str, Any]:
    return workload(pod={"containers": [MAIN | {"ports": [{"containerPort": 1}]}, MAIN | {"name": "b"} | fields]})


AUTOSCALER = {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 2}
METRIC = {"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": -1}}}


@pytest.mark.parametrize(
    ("document", "path"),
    [
        (manifest("Pod", {"containers": [MAIN]}, "Web"), "metadata.name"),
        (manifest("Pod", {"containers": [MAIN | {"image": "A B"}]}), "spec.containers[0].image"),
        (manifest("Pod", {"containers": [MAIN | {"name": "A"}]}), "spec.containers[0].name"),
        (second(resources={"limits": {"memory": "lots"}}), f"{POD}.containers[1].resources.limits.memory"),
        (second(ports=[{"containerPort": 70000}]), f"{POD}.containers[1].ports[0].containerPort"),
        (second(env=[{"name": "A"}, {"name": "SKERRY_A", "value": "1"}]), f"{POD}.containers[1].env[1]"),
        (second(securityContext={"runAsUser": -1}), f"{POD}.containers[1].securityContext.runAsUser"),
        (workload(pod={"securityContext": {"runAsUser": -1}}), f"{POD}.securityContext.runAsUser"),
        (workload(pod={"terminationGracePeriodSeconds": -1}), f"{POD}.terminationGracePeriodSeconds"),
        (
            workload(pod={"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "A B"}}]}),
            f"{POD}.volumes[0].persistentVolumeClaim.claimName",
        ),
        (workload(pod={"resources": {"limits": {"cpu": "x"}}}), f"{POD}.resources.limits.cpu"),
        (workload(replicas=-1), "spec.replicas"),
        (workload("Job", completions=10**7), "spec.completions"),
        (workload("Job", activeDeadlineSeconds=-1), "spec.activeDeadlineSeconds"),
        (workload("Job", {"restartPolicy": "Always"}), f"{POD}.restartPolicy"),
        (workload("StatefulSet", serviceName="A B"), "spec.serviceName"),
        (
            workload("DaemonSet", updateStrategy={"rollingUpdate": {"maxUnavailable": "x"}}),
            "spec.updateStrategy.rollingUpdate.maxUnavailable",
        ),
        (manifest("CronJob", {"schedule": "x", "jobTemplate": {"spec": workload()["spec"]}}), "spec.schedule"),
        (
            manifest("CronJob", {"schedule": "@daily", "jobTemplate": {"spec": workload(backoffLimit=-1)["spec"]}}),
            "spec.jobTemplate.spec.backoffLimit",
        ),
        (
            manifest("HorizontalPodAutoscaler", AUTOSCALER | {"metrics": [METRIC]}),
            "spec.metrics[0].resource.target.averageUtilization",
        ),
        (
            manifest("PodDisruptionBudget", {"selector": {"matchLabels": {"a": "b"}}, "minAvailable": "x"}),
            "spec.minAvailable",
        ),
        (manifest("Service", {"selector": {"a": "b"}, "ports": [{"port": 70000}]}), "spec.ports[0].port"),
        (manifest("Secret", None) | {"stringData": {"a b": "c"}}, "stringData.a b"),
    ],
)
def test_error_names_the_file_the_object_and_a_field_that_it_has(document: dict[str, Any], path: str) -> None:
    others = [workload()] if document["kind"] in ("HorizontalPodAutoscaler", "PodDisruptionBudget") else []
    with pytest.raises(JobFileError) as caught:
        convert([document, *others], ["a.yaml", "b.yaml"])
    assert caught.value.message.startswith(f"a.yaml: {document['kind']}/{document['metadata']['name']}: {path}")
    assert (caught.value.details["field"], value_at(document, path) is not None) == (path, True)


def test_object_that_is_defined_twice_is_named_with_both_files() -> None:
    with pytest.raises(JobFileError, match=r"twice: by a.yaml: Deployment/web and by b.yaml: DaemonSet/web"):
        convert([workload(), workload("DaemonSet")], ["a.yaml", "b.yaml"])

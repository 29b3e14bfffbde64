"""Translate the controllers of pods: their replicas, schedules and update strategies."""

from __future__ import annotations

from scheduler.jobspec.kubernetes.annotations import refuse_annotations
from scheduler.jobspec.kubernetes.batch import translate_job
from scheduler.jobspec.kubernetes.labels import JOB_NAME_LABELS
from scheduler.jobspec.kubernetes.pods import translate_pod
from scheduler.jobspec.kubernetes.volumes import check_claim
from scheduler.jobspec.manifest import Fields, Json
from scheduler.model.types import BACKOFF_LIMIT_MAX


def translate_workload(kind: str, spec: Fields, job: Json, metadata: Fields) -> None:
    """Add the fields of a Pod or of a controller to `job`. `metadata` is the object's own."""
    if kind in ("Pod", "StatefulSet", "ReplicaSet", "ReplicationController"):
        job["kubernetes_kind"] = kind
    if kind == "Pod":
        policy = spec.get("restartPolicy", str, "Always")
        if policy != "Always":
            job |= {"kind": "batch", "restartPolicy": policy}
        if policy == "OnFailure":
            job["backoffLimit"] = BACKOFF_LIMIT_MAX
        translate_pod(spec, job)
        if policy != "Never":
            _refuse_deadline(spec, job)
        job.setdefault("hostname", job["name"])
        job |= _pod_metadata(metadata)
        return
    if kind == "CronJob":
        job |= {"schedule": spec.get("schedule", str, ""), "concurrencyPolicy": "Allow"}
        job |= spec.take("timeZone", "concurrencyPolicy", "suspend")
        template = spec.child("jobTemplate")
        template.child("metadata").take("name", "namespace", "labels")  # only the labels of pods are kept
        spec = template.child("spec")
    spec.take("selector")  # it only ties pods to their controller
    template = spec.child("template")
    pod, pod_metadata = template.child("spec"), template.child("metadata")
    pod_metadata.take("name", "namespace")
    if kind in ("Job", "CronJob"):
        translate_job(spec, pod, job)
    elif pod.get("restartPolicy", str, "Always") != "Always":
        pod.refuse("restartPolicy", "must be Always")
    elif kind == "DaemonSet":
        job["kind"] = "system"
    else:
        job |= spec.take("replicas") or {"keep_replicas": True}
    translate_pod(pod, job)
    refuse_annotations(pod_metadata)
    if kind not in ("Job", "CronJob"):
        _refuse_deadline(pod, job)
    job |= _pod_metadata(pod_metadata)
    if kind == "StatefulSet":
        _stateful(spec, job)
    if kind in ("Job", "CronJob"):
        job["labels"] = dict.fromkeys(JOB_NAME_LABELS, job["name"]) | job.get("labels", {})
    elif kind in ("ReplicaSet", "ReplicationController"):
        job |= _min_ready(spec, job) | _on_delete()
    else:
        _strategy(kind, spec, job)


def _refuse_deadline(pod: Fields, job: Json) -> None:
    if "activeDeadlineSeconds" in job:
        pod.refuse("activeDeadlineSeconds", "needs restartPolicy Never or a Job; Skerry would restart the pod after it")


def _min_ready(spec: Fields, job: Json) -> Json:
    """Kubernetes' default is 0. A job file has that default only with a readiness probe."""
    return ({} if "readinessProbe" in job else {"minReadySeconds": 0}) | spec.take("minReadySeconds")


def _pod_metadata(metadata: Fields) -> Json:
    """Return a pod's labels and annotations. As in Kubernetes, a null value is an empty string."""
    maps = {key: metadata.get(key, dict, {}) for key in ("labels", "annotations")}
    return {
        key: {name: "" if value is None else value for name, value in entries.items()}
        for key, entries in maps.items()
        if entries
    }


def _stateful(spec: Fields, job: Json) -> None:
    job["on_disconnect"] = "keep"
    job.pop("hostname", None)  # as in Kubernetes, each pod has its own name
    if service := spec.get("serviceName", str, ""):  # as in Kubernetes, it overrides the template's subdomain
        job["subdomain"] = service
    if (policy := spec.get("podManagementPolicy", str, "OrderedReady")) != "Parallel":
        job["podManagementPolicy"] = policy
    for claim in spec.children("volumeClaimTemplates"):
        metadata = claim.child("metadata")
        metadata.take("labels")
        name = metadata.get("name", str, "")
        check_claim(claim.child("spec"))
        others = [volume for volume in job.get("volumes", ()) if volume.get("name") != name]
        job["volumes"] = [*others, {"name": name, "local": {"name": f"{name}-{job['name']}", "per_allocation": True}}]


def _on_delete() -> Json:
    """`skerry job restart` and drains replace one allocation at a time."""
    return {"strategy": {"type": "OnDelete", "rollingUpdate": {"maxUnavailable": 1}}}


def _strategy(kind: str, spec: Fields, job: Json) -> None:
    job |= _min_ready(spec, job) | spec.take("progressDeadlineSeconds")
    strategy = spec.child("strategy" if kind == "Deployment" else "updateStrategy")
    chosen = strategy.get("type", str, "RollingUpdate")
    if chosen == "Recreate" and kind == "Deployment":
        job["strategy"] = {"type": chosen}
        return
    if chosen == "OnDelete" and kind != "Deployment":
        job |= _on_delete()
        return
    if chosen != "RollingUpdate":
        strategy.refuse("type", f"{chosen[:40]} is not supported")
    pace = strategy.child("rollingUpdate")
    if kind != "Deployment":
        job["strategy"] = {"rollingUpdate": {"maxUnavailable": 1} | pace.take("maxUnavailable", "maxSurge")}
        return
    defaults = spec.defaults.kubernetes
    limits: Json = {"maxUnavailable": defaults.max_unavailable, "maxSurge": defaults.max_surge}
    limits |= pace.take("maxUnavailable", "maxSurge")
    if limits["maxSurge"] not in (0, "0%") and any("local" in volume for volume in job.get("volumes", ())):
        unavailable = limits["maxUnavailable"]
        limits = {"maxUnavailable": 1 if unavailable in (0, "0%") else unavailable}
        pace.warn("maxSurge", "becomes 0, so each old pod stops first, because two copies cannot share a claim")
    job["strategy"] = {"rollingUpdate": limits}

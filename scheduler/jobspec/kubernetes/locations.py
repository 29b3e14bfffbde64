"""Find the field of a manifest that a field of its job came from, for the errors of job validation.

Most fields keep their name, so the table of the API's types says at which level of the manifest they are.
"""

from __future__ import annotations

import re
from typing import Any, Final

from scheduler.jobspec.kubernetes.audit import audit_table
from scheduler.jobspec.manifest import Json, Resource, value_at

_RENAMED: Final = {
    "containerName": "containers[0].name",
    "job_timeout_seconds": "activeDeadlineSeconds",
    "network": "hostNetwork",
}
_STEP: Final = re.compile(r"(\w*)(?:\[(\d+)\])?(.*)", re.DOTALL)


def locate(manifest: Json, job: Json, field: str) -> str:
    """Return the path in a workload's manifest for the path `field` in its job, or "" for the job as a whole.

    A job is flat, while a manifest nests containers in a pod in a controller. An error must name what the user wrote:
    for a Deployment, the job's ``image`` is ``spec.template.spec.containers[0].image``.
    """
    kind = manifest["kind"]
    controller = "spec.jobTemplate.spec" if kind == "CronJob" else "spec"
    template = "" if kind == "Pod" else f"{controller}.template."
    pod = f"{template}spec"
    name, index, rest = _split(field)
    if name in ("", "name", "namespace"):
        return f"metadata.{field}" if field else ""
    if name in ("labels", "annotations"):
        return f"{template}metadata.{field}"
    if name in ("containers", "initContainers") and index is not None:
        position = index + 1 if name == "containers" else index  # the first container is the job itself
        return _in_container(manifest, pod, f"{name}[{position}]", rest.removeprefix("."))
    if name == "pod_resources":
        return f"{pod}.resources{rest}"

    # A job's ports and volumes are gathered from several lists, so they are found by content instead of by position.
    if name == "ports" and index is not None:
        return _port(manifest, pod, job["ports"][index]) + rest
    if name == "volumes" and index is not None:
        return _volume(manifest, pod, job["volumes"][index].get("name"), rest)

    if name == "restartPolicy":  # a container has this field too, but the job takes the pod's
        return f"{pod}.{field}"
    if name in audit_table()["Container"]:
        return _in_container(manifest, pod, "containers[0]", field)
    if name in audit_table()["CronJobSpec"]:
        return f"spec.{field}"
    if name == "subdomain" and value_at(manifest, "spec.serviceName"):  # a StatefulSet
        return "spec.serviceName"
    is_of_pod = name in audit_table()["PodSpec"] or name in ("containerName", "network")
    return f"{pod if is_of_pod else controller}.{_kubernetes_name(manifest, controller, field)}"


def _kubernetes_name(manifest: Json, controller: str, field: str) -> str:
    """Return what this kind of manifest calls a job's field. `controller` is the path of the controller's spec."""
    name, _, rest = _split(field)
    if name == "replicas" and manifest["kind"] in ("Job", "CronJob"):
        return "parallelism" if value_at(manifest, f"{controller}.completions") is None else "completions"
    if name == "strategy" and manifest["kind"] != "Deployment":
        return f"updateStrategy{rest}"
    return _RENAMED.get(field, field)


def locate_in_policy(field: str) -> str:
    """Return the path in a HorizontalPodAutoscaler or PodDisruptionBudget for a field of the job that it selects."""
    path = re.sub(r"(metrics\[\d+\])\.(?=average)", r"\1.resource.target.", _split(field)[2])
    return "spec" + re.sub(r"(metrics\[\d+\])\.name", r"\1.resource.name", path)


def locate_in_resource(resource: Resource, field: str) -> str:
    """Return the path in a manifest for a field of the service, route, policy or data that it became."""
    name, index, rest = _split(field)
    if name in ("name", "namespace", "ingress") and index is None:
        return "metadata.namespace" if name == "namespace" else "metadata.name"
    if name == "keys" and index is not None:
        key = list(resource.body)[index]
        sections = (
            section for section in ("stringData", "binaryData") if key in (resource.manifest.get(section) or ())
        )
        return f"{next(sections, 'data')}.{key[:80]}"
    if resource.kind == "NetworkPolicy":  # each peer has become a rule, so the positions differ
        return f"spec.podSelector{rest}" if name == "selector" else f"spec.{name}".removesuffix(".")
    return f"spec.{field}".removesuffix(".")


def _split(field: str) -> tuple[str, int | None, str]:
    """Split ``ports[1].name`` into ``ports``, 1 and ``.name``."""
    step = _STEP.match(field)
    assert step is not None
    return step[1], int(step[2]) if step[2] else None, step[3]


def _entries(manifest: Json, path: str) -> dict[str, Json]:
    """Return the mappings in a list by their paths. The translation has refused entries of other types."""
    return {f"{path}[{position}]": entry for position, entry in enumerate(value_at(manifest, path) or ())}


def _in_container(manifest: Json, pod: str, container: str, field: str) -> str:
    name, _, rest = _split(field)
    own, shared = f"{pod}.{container}.{field}".removesuffix("."), f"{pod}.{field}"
    if name == "securityContext" and value_at(manifest, own) is None and value_at(manifest, shared) is not None:
        return shared
    if name == "env":
        for path, variable in reversed(_entries(manifest, f"{pod}.{container}.env").items()):
            written = f".{variable.get('name', '')}"
            if rest == written:
                return path
            if rest.startswith(f"{written}.") and "valueFrom" in variable:
                return f"{path}.valueFrom{rest.removeprefix(written)}"
    return re.sub(r"requests\.gpu$", "limits.nvidia.com/gpu", own)


def _port(manifest: Json, pod: str, translated: Json) -> str:
    """Find one of the job's ports, which are those of all containers."""
    for container in _entries(manifest, f"{pod}.containers") | _entries(manifest, f"{pod}.initContainers"):
        for path, port in _entries(manifest, f"{container}.ports").items():
            if translated.items() <= port.items():
                return path
    return f"{pod}.containers[0].ports"


def _volume(manifest: Json, pod: str, name: Any, rest: str) -> str:
    for path, claim in _entries(manifest, "spec.volumeClaimTemplates").items():
        if value_at(claim, "metadata.name") == name:
            return f"{path}.metadata.name"
    for path, volume in _entries(manifest, f"{pod}.volumes").items():
        if volume.get("name") == name:
            return path + (".persistentVolumeClaim.claimName" if rest.startswith(".local") else rest)
    return f"{pod}.volumes"

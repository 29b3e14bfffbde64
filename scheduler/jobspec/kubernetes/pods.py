"""Translate pod specs and their containers."""

from __future__ import annotations

import re
from typing import Any, Final

from scheduler.jobspec.kubernetes.expansion import expand_probe_argument, job_file_text
from scheduler.jobspec.kubernetes.labels import refuse_missing_labels, selected_keys
from scheduler.jobspec.kubernetes.node_fields import fill_in_service_account, translate_downward, translate_names
from scheduler.jobspec.kubernetes.volumes import protect_read_only_claims, translate_volume
from scheduler.jobspec.manifest import Fields, Json
from scheduler.model.secrets import VARIABLE_REFERENCE
from scheduler.model.types import DISK_PRESSURE, OUT_OF_SERVICE, PRIORITY_MAX

DEFAULT_GRACE_S: Final = 30
_RUNTIME_CLASSES: Final = {"runc": "oci", "runsc": "gvisor"}
"""Common names of Kubernetes runtime classes. Skerry's own names are accepted too."""
_POD_FIELDS: Final = ("nodeSelector", "tolerations", "affinity", "topologySpreadConstraints")
_CONTAINER_FIELDS: Final = ("image", "imagePullPolicy", "workingDir", "envFrom")
_MOUNT_FIELDS: Final = ("name", "mountPath", "subPath", "subPathExpr", "readOnly")
_USER_FIELDS: Final = ("runAsUser", "runAsGroup", "runAsNonRoot")
_PROBES: Final = ("startupProbe", "readinessProbe", "livenessProbe")
_PROBE_TIMING: Final = (
    "initialDelaySeconds",
    "periodSeconds",
    "timeoutSeconds",
    "successThreshold",
    "failureThreshold",
)
_NODE_LABELS: Final = {
    "kubernetes.io/hostname": "skerry/node",
    "beta.kubernetes.io/os": "kubernetes.io/os",
    "beta.kubernetes.io/arch": "kubernetes.io/arch",
    "node.kubernetes.io/disk-pressure": DISK_PRESSURE,
    "node.kubernetes.io/out-of-service": OUT_OF_SERVICE,
}
"""The keys of node labels and taints that have another name in Skerry."""
_UNREACHABLE: Final = "node.kubernetes.io/unreachable"
_PRIORITY_CLASSES: Final = {"system-node-critical": PRIORITY_MAX, "system-cluster-critical": PRIORITY_MAX - 1}
"""The classes that every Kubernetes cluster has."""


def translate_pod(pod: Fields, job: Json) -> None:
    """Add the fields of a pod spec to `job`.

    Where Skerry's default differs from that of Kubernetes, the job gets the Kubernetes value explicitly. Reading a
    field through `pod` marks it as handled; fields that stay unread are reported later.
    """
    context = pod.child("securityContext").take(
        *_USER_FIELDS, "fsGroup", "supplementalGroups", "supplementalGroupsPolicy"
    )
    # A job's default would fall back to the host network on a node without a bridge, and expose the pod's ports.
    job["network"] = "host" if pod.get("hostNetwork", bool, False) else "bridge"
    containers = list(pod.children("containers"))
    if not containers:
        pod.refuse("containers", "a pod needs a container")
    # A job has one restart policy for all its main containers.
    policy = pod.value.get("restartPolicy") or "Always"
    for container in containers:
        if container.get("restartPolicy", str, policy) != policy:
            container.refuse("restartPolicy", "not supported unless it equals the pod's")
    _add_containers(containers, list(pod.children("initContainers")), context, job)
    pod_resources = pod.child("resources").take("requests", "limits")
    if shared := {part: amounts for part, amounts in pod_resources.items() if amounts}:
        job["pod_resources"] = shared
    if volumes := [translate_volume(volume) for volume in pod.children("volumes")]:
        job["volumes"] = volumes
    job["terminationGracePeriodSeconds"] = pod.get("terminationGracePeriodSeconds", int, DEFAULT_GRACE_S)
    if deadline_s := pod.get("activeDeadlineSeconds", int, 0):
        job["activeDeadlineSeconds"] = deadline_s
    _add_priority(pod, job)
    job |= pod.take("preemptionPolicy", "schedulerName")
    # The kubelet skips a missing secret, and many charts name one that only some installations have.
    if secrets := [secret.take("name") | {"optional": True} for secret in pod.children("imagePullSecrets")]:
        job["imagePullSecrets"] = secrets
    if _stays_on_lost_node(pod):
        job["on_disconnect"] = "keep"
    if runtime_class := pod.get("runtimeClassName", str, ""):
        job["runtimeClassName"] = _RUNTIME_CLASSES.get(runtime_class, runtime_class)
    _add_placement(pod, job)
    if subdomain := pod.get("subdomain", str, ""):
        job["subdomain"] = subdomain
    job |= translate_names(pod)
    # A pod sees changes to its secrets and config maps. By default, a job pins them to its revision.
    if _uses_objects(job):
        job["config_updates"] = "live"
    # The job's own fields describe the first container.
    for translated in (job, *job.get("initContainers", ()), *job.get("containers", ())):
        fill_in_service_account(pod, translated)
        protect_read_only_claims(pod, translated)


def _add_priority(pod: Fields, job: Json) -> None:
    """Add the priority of a built-in class, or else the pod's number. Skerry has no PriorityClass objects."""
    if str(pod.value.get("priorityClassName")) in _PRIORITY_CLASSES:
        pod.take("priority")  # the class's value, in the output of `kubectl get`
        job["priority"] = _PRIORITY_CLASSES[pod.get("priorityClassName", str, "")]
    else:
        job |= pod.take("priority")


def _add_placement(pod: Fields, job: Json) -> None:
    """Add the rules that choose a node, with Skerry's names for node labels. ``nodeName`` becomes a selector."""
    job |= _rename_node_labels({key: value for key, value in pod.take(*_POD_FIELDS).items() if value})
    for rules in ("affinity", "topologySpreadConstraints"):
        refuse_missing_labels(pod, rules, selected_keys(pod.value.get(rules)))
    if node := pod.get("nodeName", str, ""):
        job["nodeSelector"] = _rename_node_labels(pod.get("nodeSelector", dict, {})) | {"skerry/node": node}


def _uses_objects(job: Json) -> bool:
    """Return whether a translated pod may give a secret or config map to a container."""
    containers = (job, *job.get("initContainers", ()), *job.get("containers", ()))
    sources = [
        value for container in containers for value in container.get("env", {}).values() if isinstance(value, dict)
    ]
    kinds = ("secretKeyRef", "configMapKeyRef", "secret", "configMap", "projected")
    is_named = any(kind in source for source in (*sources, *job.get("volumes", ())) for kind in kinds)
    return is_named or any("envFrom" in container for container in containers)


def _stays_on_lost_node(pod: Fields) -> bool:
    """Return whether the pod tolerates an unreachable node for ever. Skerry has leases instead of that taint."""
    stays = False
    for toleration in pod.children("tolerations"):
        key, effect = toleration.get("key", str, _UNREACHABLE), toleration.get("effect", str, "NoExecute")
        if (key, effect) != (_UNREACHABLE, "NoExecute") or toleration.get("value", str, ""):
            continue
        if toleration.take("tolerationSeconds"):
            toleration.warn("tolerationSeconds", "the allocations of a lost node are replaced when its lease ends")
            return False
        stays = True
    return stays


def _add_containers(containers: list[Fields], inits: list[Fields], context: Json, job: Json) -> None:
    """Make the first container the job's main one. The ports of all containers become the job's."""
    ports: list[Json] = []
    for container in (*containers, *inits):
        fields = _container(container, context) | _supervision(container, on_host=job.get("network") == "host")
        own = [port.take("name", "containerPort", "hostPort", "protocol") for port in container.children("ports")]
        is_init = container in inits
        if is_init:
            fields |= container.take("restartPolicy")
        if not is_init or "restartPolicy" in fields:
            ports += [port for port in own if port not in ports]
        elif own:
            container.refuse("ports", "an init container has no ports, unless it is a sidecar")
        if is_init or container is not containers[0]:
            if "gpu" in fields.get("resources", {}).get("requests", {}):
                container.refuse("resources", "only the first container can have GPUs; list this one first")
            job.setdefault("initContainers" if is_init else "containers", []).append(container.take("name") | fields)
        else:
            job |= fields
    if ports:
        job["ports"] = ports
    if containers and (name := containers[0].get("name", str, "")):
        job["containerName"] = name


def _rename_node_labels(value: Any) -> Any:
    if isinstance(value, dict):
        return {_NODE_LABELS.get(key, key): _rename_node_labels(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_rename_node_labels(item) for item in value]
    return _NODE_LABELS.get(value, value) if isinstance(value, str) else value


def _container(container: Fields, pod_context: Json) -> Json:
    """Translate what a container runs."""
    container.take("name")
    if not container.value.get("image"):
        container.refuse("image", "is missing")
    own = container.child("securityContext").take(*_USER_FIELDS, "readOnlyRootFilesystem", "capabilities")
    mounts = [_mount(mount) for mount in container.children("volumeMounts")]
    optional: Json = {"env": _environment(container), "securityContext": pod_context | own, "volumeMounts": mounts}
    for key in ("command", "args"):
        optional[key] = [job_file_text(container, key, word) for word in container.get(key, list, [])]
    if container.value.get("stdin") is True and len(optional["command"]) + len(optional["args"]) <= 1:
        container.refuse("stdin", "standard input is empty, so a shell would exit; run `sleep infinity` instead")
    return container.take(*_CONTAINER_FIELDS) | {key: value for key, value in optional.items() if value}


def _mount(mount: Fields) -> Json:
    """Translate a volume mount. Skerry's read-only mounts are always recursive."""
    recursive = mount.get("recursiveReadOnly", str, "Disabled")
    if recursive not in ("Disabled", "IfPossible", "Enabled"):
        mount.refuse("recursiveReadOnly", "must be Disabled, IfPossible or Enabled")
    elif recursive != "Disabled" and mount.value.get("readOnly") is not True:
        mount.refuse("recursiveReadOnly", "needs readOnly: true")
    return mount.take(*_MOUNT_FIELDS)


def _environment(container: Fields) -> Json:
    """Translate ``env``. In Kubernetes ``$(NAME)`` sees only earlier entries, but in a job file it sees all."""
    entries = [(variable.get("name", str, ""), variable) for variable in container.children("env")]
    last = {name: position for position, (name, _) in enumerate(entries)}
    env: Json = {}
    for position, (name, variable) in enumerate(entries):

        def keep_meaning(match: re.Match[str], position: int = position, variable: Fields = variable) -> str:
            escaped, other = match.groups()
            if escaped or last.get(other, -1) < position:
                return match[0]
            if other in env or (last[other] > position and container.value.get("envFrom")):
                variable.refuse("value", f"$({other[:60]}) is redefined here or later; give each value its own name")
            elif last[other] > position:
                variable.warn("value", f"$({other[:60]}) is not expanded, because it is defined later")
                return f"${match[0]}"
            return match[0]

        value = job_file_text(variable, "value", _variable(variable))
        env[name] = VARIABLE_REFERENCE.sub(keep_meaning, value) if isinstance(value, str) else value
    return env


def _variable(variable: Fields) -> str | Json:
    source = variable.child("valueFrom")
    if not source.value:
        return variable.get("value", str, "")
    return source.take("secretKeyRef", "configMapKeyRef") | translate_downward(source)


def _supervision(container: Fields, *, on_host: bool) -> Json:
    """Translate a container's resources, probes and hooks."""
    fields: Json = {
        "resources": _resources(container.child("resources")),
        "lifecycle": container.child("lifecycle").take("postStart", "preStop", "stopSignal"),
    }
    values = {variable.get("name", str, ""): variable.get("value", str, "") for variable in container.children("env")}
    for name in _PROBES:
        probe = container.child(name)
        fields[name] = probe.take("exec", "grpc", *_PROBE_TIMING)
        if words := probe.child("exec").get("command", list, []):
            fields[name]["exec"] = {"command": [expand_probe_argument(probe, "exec", word, values) for word in words]}
        for action, keys in (("httpGet", ("port", "path", "scheme", "httpHeaders")), ("tcpSocket", ("port",))):
            if check := probe.child(action).take(*keys):
                fields[name][action] = check
            if on_host and probe.child(action).value.get("host") in ("127.0.0.1", "localhost"):
                probe.child(action).take("host")  # that is where probes go on the host network
    return {key: value for key, value in fields.items() if value}


def _resources(resources: Fields) -> Json:
    requests, limits = dict(resources.get("requests", dict, {})), dict(resources.get("limits", dict, {}))
    if "ephemeral-storage" in requests and "ephemeral-storage" not in limits:
        resources.warn("requests", "ephemeral-storage is also the limit; set a higher one under limits")
    for name in [name for name in limits if "/" in name]:  # devices are requested, and never overcommitted
        requests[name] = limits.pop(name)
    if "nvidia.com/gpu" in requests:
        requests["gpu"] = requests.pop("nvidia.com/gpu")
    return {key: value for key, value in (("requests", requests), ("limits", limits)) if value}

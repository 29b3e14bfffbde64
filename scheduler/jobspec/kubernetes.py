"""Translate Kubernetes manifests to Skerry jobs, services, network policies, secrets and config maps.

Every field of a manifest is accounted for. It is translated, has its default value, is harmless and causes a warning,
or is refused by name. An unknown field is refused, so a manifest never runs with part of its meaning missing.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes_policy import CONTROLLER_LABELS, translate_network_policy
from scheduler.jobspec.manifest import NO_API, Bundle, Fields, Json, Resource
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.secrets import VARIABLE_REFERENCE
from scheduler.model.task import DataKey, Name, ObjectName
from scheduler.model.types import BACKOFF_LIMIT_MAX, PRIORITY_MAX

WORKLOAD_KINDS: Final = ("Pod", "Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob")
KINDS: Final = (
    *WORKLOAD_KINDS, "Service", "ConfigMap", "Secret", "PersistentVolumeClaim", "PersistentVolume",
    "PodDisruptionBudget", "HorizontalPodAutoscaler", "NetworkPolicy", "Namespace",
)  # fmt: skip
DEFAULT_GRACE_S: Final = 30
REFUSALS_SHOWN: Final = 20

_IGNORED_KINDS: Final = {"ServiceAccount": NO_API, "StorageClass": "claims become local volumes"}
_RUNTIME_CLASSES: Final = {"runc": "oci", "runsc": "gvisor"}
"""Common names of Kubernetes runtime classes. Skerry's own names are accepted too."""
_POD_FIELDS: Final = ("nodeSelector", "tolerations", "affinity", "topologySpreadConstraints", "imagePullSecrets")
_CONTAINER_FIELDS: Final = ("image", "imagePullPolicy", "command", "args", "workingDir", "envFrom")
_USER_FIELDS: Final = ("runAsUser", "runAsGroup", "runAsNonRoot")
_PROBES: Final = ("startupProbe", "readinessProbe", "livenessProbe")
_PROBE_TIMING: Final = (
    "initialDelaySeconds", "periodSeconds", "timeoutSeconds", "successThreshold", "failureThreshold",
)  # fmt: skip
_NODE_LABELS: Final = {
    "kubernetes.io/hostname": "skerry/node",
    "beta.kubernetes.io/os": "kubernetes.io/os",
    "beta.kubernetes.io/arch": "kubernetes.io/arch",
}
_PRIORITY_CLASSES: Final = {"system-node-critical": PRIORITY_MAX, "system-cluster-critical": PRIORITY_MAX - 1}
"""The classes that every Kubernetes cluster has."""


class _DataNames(msgspec.Struct, frozen=True):
    namespace: Name
    name: ObjectName
    keys: list[DataKey]


@dataclass(slots=True)
class _Links:
    """The specs of manifests that affect other manifests. They are translated once all documents are read."""

    roots: list[Fields] = field(default_factory=list)
    budgets: list[tuple[str, Fields]] = field(default_factory=list)
    """(namespace, spec)."""
    autoscalers: list[tuple[str, Fields]] = field(default_factory=list)
    """(namespace, spec)."""
    claims: list[tuple[str, str, Fields]] = field(default_factory=list)
    """(namespace, name, spec)."""
    volumes: list[tuple[str, Fields]] = field(default_factory=list)
    """(name, spec)."""


def convert(documents: Iterable[Json]) -> Bundle:
    """Translate Kubernetes manifests. Documents without ``apiVersion`` are Skerry jobs, and are only validated.

    Raises:
        JobFileError: A field is unsupported or invalid. The message lists all unsupported fields, and so does
            ``details["refused"]``.
    """
    bundle = Bundle()
    owners: list[str] = []
    links = _Links()
    for document in _flatten(documents):
        if "apiVersion" not in document or "command" in document:
            bundle.jobs.append(document)
            owners.append("")
        else:
            owners += _convert_manifest(document, bundle, links)
    converted = [job for job, owner in zip(bundle.jobs, owners, strict=True) if owner]
    _bind_volumes(links, converted)
    for namespace, budget in links.budgets:
        _apply_budget(budget, namespace, converted)
    for namespace, autoscaler in links.autoscalers:
        _apply_autoscaler(autoscaler, namespace, list(zip(filter(None, owners), converted, strict=True)))
    for root in links.roots:
        root.finish()
    if refusals := bundle.refusals:
        more = [f"and {len(refusals) - REFUSALS_SHOWN} more"] if len(refusals) > REFUSALS_SHOWN else []
        raise JobFileError(
            "\n  ".join(["Skerry cannot run this manifest as written:", *refusals[:REFUSALS_SHOWN], *more]),
            hint="correct these fields, or remove the fields that you do not need; see docs/guides/kubernetes.md",
            field="",
            refused=refusals[:REFUSALS_SHOWN],
        )
    for resource in bundle.resources:
        _validate_resource(resource)
    for job, owner in zip(bundle.jobs, owners, strict=True):
        _validate(job, owner or (f"job {str(job.get('name'))[:63]}" if len(owners) > 1 else ""))
        if owner and _declare_target_ports(job, bundle.resources):
            _validate(job, owner)
    _check_unique(bundle)
    return bundle


def _flatten(documents: Iterable[Json]) -> Iterator[Json]:
    for document in documents:
        items = document.get("items")
        if document.get("kind") == "List" and isinstance(items, list) and all(isinstance(i, dict) for i in items):
            yield from items
        else:
            yield document


def _validate(job: Json, owner: str) -> None:
    try:
        resolve_object(job)
    except JobFileError as error:
        if not owner:
            raise
        raise JobFileError(f"{owner}: {error.message}", hint=error.hint, **error.details) from None


def _validate_resource(resource: Resource) -> None:
    names: Json = {"namespace": resource.namespace, "name": resource.name}
    try:
        if resource.kind == "Service":
            msgspec.convert(resource.body | names, ServiceSpec)
        elif resource.kind == "NetworkPolicy":
            msgspec.convert(resource.body | names, NetworkPolicySpec)
        else:
            msgspec.convert(names | {"keys": list(resource.body)}, _DataNames)
    except msgspec.ValidationError as error:
        raise JobFileError(
            f"{resource.kind}/{resource.name[:63]}: {error}", hint="correct the manifest", field=""
        ) from None


def _check_unique(bundle: Bundle) -> None:
    names = [("job", job.get("namespace", "default"), job["name"]) for job in bundle.jobs]
    names += [(each.kind, each.namespace, each.name) for each in bundle.resources]
    seen = set()
    for key in names:
        if key in seen:
            raise JobFileError(f"{key[0]} {key[1]}/{key[2]} is defined twice", hint="rename one of them", field="name")
        seen.add(key)


def _convert_manifest(document: Json, bundle: Bundle, links: _Links) -> list[str]:
    """Add one manifest to `bundle`. Return its ``Kind/name`` in a list if it became a job."""
    kind, metadata = str(document.get("kind"))[:63], document.get("metadata")
    owner = f"{kind}/{str(metadata.get('name'))[:63]}" if isinstance(metadata, dict) else kind
    root = Fields(document, owner, "", bundle)
    root.take("apiVersion", "kind")
    if (
        kind == "NetworkPolicy" and document.get("apiVersion") != "networking.k8s.io/v1"
    ):  # Calico has a kind of this name
        root.refuse("apiVersion", "not supported; Skerry reads the NetworkPolicy of networking.k8s.io/v1")
        return []
    if kind in _IGNORED_KINDS:
        root.warn("kind", f"ignored; {_IGNORED_KINDS[kind]}")
        return []
    if kind in ("Ingress", "HTTPRoute"):
        root.refuse("kind", "not supported; write a route instead, see docs/guides/gateway.md")
        return []
    if kind not in KINDS:
        root.refuse("kind", f"not supported; Skerry reads {', '.join(KINDS)}")
        return []
    meta = root.child("metadata")
    name, namespace = meta.get("name", str, ""), meta.get("namespace", str, "") or "default"
    labels = meta.take("labels")
    if not name:
        meta.refuse("name", "is missing")
    if kind in WORKLOAD_KINDS:
        job: Json = {"name": name} | ({} if namespace == "default" else {"namespace": namespace})
        bundle.jobs.append(job)
        _workload(kind, root.child("spec"), job, labels)
    elif kind == "Service":
        bundle.resources.append(Resource(kind, namespace, name, _service(root.child("spec")), document))
    elif kind == "NetworkPolicy":
        bundle.resources.append(Resource(kind, namespace, name, translate_network_policy(root.child("spec")), document))
    elif kind == "PersistentVolumeClaim":
        links.claims.append((namespace, name, root.child("spec")))
    elif kind == "PersistentVolume":
        links.volumes.append((name, root.child("spec")))
    elif kind == "PodDisruptionBudget":
        links.budgets.append((namespace, root.child("spec")))
    elif kind == "HorizontalPodAutoscaler":
        links.autoscalers.append((namespace, root.child("spec")))
    elif kind != "Namespace":  # namespaces need no creation
        bundle.resources.append(Resource(kind, namespace, name, _data(root, secret=kind == "Secret"), document))
    links.roots.append(root)
    return [owner] if kind in WORKLOAD_KINDS else []


def _workload(kind: str, spec: Fields, job: Json, labels: Json) -> None:
    if kind in ("Pod", "StatefulSet"):
        job["kubernetes_kind"] = kind
    if kind == "Pod":
        policy = spec.get("restartPolicy", str, "Always")
        if policy != "Always":
            job |= {"kind": "batch", "restartPolicy": policy}
        if policy == "OnFailure":
            job["backoffLimit"] = BACKOFF_LIMIT_MAX
        _pod(spec, job)
        job |= labels
        return
    if kind == "CronJob":
        job |= {"schedule": spec.get("schedule", str, "")} | spec.take("timeZone", "concurrencyPolicy")
        if job.get("concurrencyPolicy") == "Allow":
            spec.refuse("concurrencyPolicy", "Allow is not supported; use Forbid or Replace")
        elif "concurrencyPolicy" not in job:
            spec.warn("concurrencyPolicy", "defaults to Forbid; a run is skipped while the previous one is active")
        template = spec.child("jobTemplate")
        template.take("metadata")
        spec = template.child("spec")
    spec.take("selector")  # it only ties pods to their controller
    template = spec.child("template")
    pod, pod_metadata = template.child("spec"), template.child("metadata")
    pod_metadata.take("name", "namespace")
    if kind in ("Job", "CronJob"):
        _batch(spec, job)
        pod.take("restartPolicy")  # with Never, a Job still retries, in a new pod
    elif pod.get("restartPolicy", str, "Always") != "Always":
        pod.refuse("restartPolicy", "must be Always")
    elif kind == "DaemonSet":
        job["kind"] = "system"
    else:
        job |= spec.take("replicas")
    _pod(pod, job)
    job |= pod_metadata.take("labels")
    if kind == "StatefulSet":
        _stateful(spec, job)
    if kind not in ("Job", "CronJob"):
        _strategy(kind, spec, job)


def _batch(spec: Fields, job: Json) -> None:
    parallelism = spec.get("parallelism", int, 1)
    completions = spec.get("completions", int, parallelism)
    if completions > parallelism:
        spec.refuse("completions", "more completions than parallelism are not supported; all copies run at once")
    job |= {"kind": "batch", "replicas": completions} | spec.take("backoffLimit")
    if deadline_s := spec.get("activeDeadlineSeconds", int, 0):
        job["activeDeadlineSeconds"] = deadline_s
        spec.warn("activeDeadlineSeconds", "applies to each attempt, not to the whole job")


def _stateful(spec: Fields, job: Json) -> None:
    job["on_disconnect"] = "keep"
    if service := spec.get("serviceName", str, ""):  # as in Kubernetes, it overrides the template's subdomain
        job["subdomain"] = service
    if spec.value.get("podManagementPolicy", "OrderedReady") == "OrderedReady":
        spec.take("podManagementPolicy")
        if job.get("replicas", 1) != 1:
            spec.warn("podManagementPolicy", "allocations start in parallel, and are updated one at a time")
    for claim in spec.children("volumeClaimTemplates"):
        claim.take("apiVersion", "kind")
        metadata = claim.child("metadata")
        metadata.take("labels")
        name = metadata.get("name", str, "")
        _claim(claim.child("spec"))
        others = [volume for volume in job.get("volumes", ()) if volume.get("name") != name]
        job["volumes"] = [*others, {"name": name, "local": {"name": f"{name}-{job['name']}", "per_allocation": True}}]


def _strategy(kind: str, spec: Fields, job: Json) -> None:
    job |= spec.take("minReadySeconds", "progressDeadlineSeconds")
    strategy = spec.child("strategy" if kind == "Deployment" else "updateStrategy")
    chosen = strategy.get("type", str, "RollingUpdate")
    if chosen == "Recreate":
        job["strategy"] = {"type": chosen}
        return
    if chosen != "RollingUpdate":
        strategy.refuse("type", f"{chosen[:40]} is not supported")
    pace = strategy.child("rollingUpdate")
    if kind != "Deployment":
        job["strategy"] = {"rollingUpdate": {"maxUnavailable": 1} | pace.take("maxUnavailable", "maxSurge")}
    elif any("local" in volume for volume in job.get("volumes", ())):
        job["strategy"] = {"type": "Recreate"}
        pace.take("maxUnavailable", "maxSurge")
        strategy.warn("type", "becomes Recreate, because two copies cannot share a claim")
    else:
        defaults = {"maxUnavailable": "25%", "maxSurge": "25%"}
        job["strategy"] = {"rollingUpdate": defaults | pace.take("maxUnavailable", "maxSurge")}


def _pod(pod: Fields, job: Json) -> None:
    context = pod.child("securityContext").take(*_USER_FIELDS, "fsGroup")
    containers = list(pod.children("containers"))
    if len(containers) != 1:
        pod.refuse("containers", f"an allocation runs one container, not {len(containers)}; make a job of each")
    for container in containers:
        job |= _container(container, context) | _main_container(container)
    for container in pod.children("initContainers"):
        if container.take("resources").get("resources"):
            container.warn("resources", "ignored; init containers have the limits of the main container")
        job.setdefault("initContainers", []).append(container.take("name") | _container(container, context))
    if volumes := [_volume(volume) for volume in pod.children("volumes")]:
        job["volumes"] = volumes
    job["terminationGracePeriodSeconds"] = pod.get("terminationGracePeriodSeconds", int, DEFAULT_GRACE_S)
    if deadline_s := pod.get("activeDeadlineSeconds", int, 0):  # a Job may have a deadline too
        job["activeDeadlineSeconds"] = min(deadline_s, job.get("activeDeadlineSeconds", deadline_s))
    if str(pod.value.get("priorityClassName")) in _PRIORITY_CLASSES:
        pod.take("priority")  # the class's value, in the output of `kubectl get`
        job["priority"] = _PRIORITY_CLASSES[pod.get("priorityClassName", str, "")]
    else:
        job |= pod.take("priority")
    job |= pod.take("preemptionPolicy")
    if runtime_class := pod.get("runtimeClassName", str, ""):
        job["runtimeClassName"] = _RUNTIME_CLASSES.get(runtime_class, runtime_class)
    job |= _rename_node_labels({key: value for key, value in pod.take(*_POD_FIELDS).items() if value})
    if node := pod.get("nodeName", str, ""):
        job["nodeSelector"] = _rename_node_labels(pod.get("nodeSelector", dict, {})) | {"skerry/node": node}
    if subdomain := pod.get("subdomain", str, ""):
        job["subdomain"] = subdomain
    if pod.get("hostNetwork", bool, False):
        job["network"] = "host"
    if pod.value.get("dnsPolicy") == "ClusterFirstWithHostNet":
        pod.take("dnsPolicy")


def _rename_node_labels(value: Any) -> Any:
    if isinstance(value, dict):
        return {_NODE_LABELS.get(key, key): _rename_node_labels(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_rename_node_labels(item) for item in value]
    return _NODE_LABELS.get(value, value) if isinstance(value, str) else value


def _container(container: Fields, pod_context: Json) -> Json:
    """Translate the fields that init containers also have."""
    container.take("name")
    if not container.value.get("image"):
        container.refuse("image", "is missing")
    own = container.child("securityContext").take(*_USER_FIELDS, "readOnlyRootFilesystem", "capabilities")
    mounts = [mount.take("name", "mountPath", "subPath", "readOnly") for mount in container.children("volumeMounts")]
    optional = {"env": _environment(container), "securityContext": pod_context | own, "volumeMounts": mounts}
    return container.take(*_CONTAINER_FIELDS) | {key: value for key, value in optional.items() if value}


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

        value = _variable(variable)
        env[name] = VARIABLE_REFERENCE.sub(keep_meaning, value) if isinstance(value, str) else value
    return env


def _variable(variable: Fields) -> str | Json:
    source = variable.child("valueFrom")
    if not source.value:
        return variable.get("value", str, "")
    reference = source.child("fieldRef")
    reference.take("apiVersion")
    downward = {"fieldRef": reference.take("fieldPath")} if reference.value else {}
    return source.take("secretKeyRef", "configMapKeyRef") | downward


def _main_container(container: Fields) -> Json:
    fields: Json = {
        "ports": [port.take("name", "containerPort", "hostPort", "protocol") for port in container.children("ports")],
        "resources": _resources(container.child("resources")),
        "lifecycle": container.child("lifecycle").take("preStop"),
    }
    for name in _PROBES:
        probe = container.child(name)
        fields[name] = probe.take("exec", *_PROBE_TIMING)
        for action, keys in (("httpGet", ("port", "path", "scheme", "httpHeaders")), ("tcpSocket", ("port",))):
            if check := probe.child(action).take(*keys):
                fields[name][action] = check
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


def _volume(volume: Fields) -> Json:
    translated = volume.take("name", "emptyDir", "hostPath", "configMap", "secret")
    if (claim := volume.child("persistentVolumeClaim")).value:
        translated["local"] = {"name": claim.get("claimName", str, "")}
    match volume.value.get("projected"):
        case {"sources": [{"secret": _} | {"configMap": _}]}:
            translated |= _projection(volume.child("projected"))
    if volume.value.keys() <= {"name", "emptyDir"}:  # the default source
        translated.setdefault("emptyDir", {})
        volume.warn("emptyDir", "is emptied whenever the container restarts")
    return translated


def _projection(projected: Fields) -> Json:
    """Translate a projected volume whose only source is a secret or a config map."""
    (source,) = projected.children("sources")
    kind, name_key = ("secret", "secretName") if "secret" in source.value else ("configMap", "name")
    files = source.child(kind)
    return {
        kind: {name_key: files.get("name", str, "")} | files.take("items", "optional") | projected.take("defaultMode")
    }


def _bind_volumes(links: _Links, jobs: list[Json]) -> None:
    """Replace claims on hostPath PersistentVolumes by the path. Every other claim stays a local volume."""
    unbound = list(links.claims)
    for name, spec in links.volumes:
        spec.take("capacity", "accessModes", "storageClassName")  # they only serve to match claims
        path = spec.take("hostPath")
        claims = [claim for claim in unbound if claim[2].value.get("volumeName") == name]
        rivals = [each for _, each in links.volumes if _same_class(each, spec)]
        if not claims and len(rivals) == 1:
            claims = [
                claim for claim in unbound if _same_class(claim[2], spec) and not claim[2].value.get("volumeName")
            ]
        if not path:
            spec.refuse("hostPath", "is missing; no other kind of PersistentVolume is supported")
            continue
        if len(claims) != 1:
            spec.refuse("hostPath", "cannot tell which claim uses it; pass one claim with this volumeName")
            continue
        unbound.remove(claims[0])
        namespace, claim_name, claim = claims[0]
        claim.take("volumeName", "storageClassName", "accessModes", "resources")
        volumes = [each for job in _select(jobs, namespace, {}) for each in job.get("volumes", ())]
        users = [volume for volume in volumes if volume.get("local") == {"name": claim_name}]
        for volume in users:
            del volume["local"]
            volume |= path
        if users:
            spec.warn("hostPath", f"replaces the claim {claim_name[:63]} only in workloads that are passed with it")
        else:
            spec.refuse("hostPath", "no workload uses it; pass the workload's manifest to the same command")
    for _, _, claim in unbound:
        _claim(claim)  # the local volume is created when a job first uses it


def _same_class(one: Fields, other: Fields) -> bool:
    """Compare explicit storage classes. A claim without one gets the cluster's default, which is unknown."""
    storage_class = one.value.get("storageClassName")
    return storage_class is not None and storage_class == other.value.get("storageClassName")


def _select(jobs: list[Json], namespace: str, selector: Json) -> list[Json]:
    return [
        job
        for job in jobs
        if job.get("namespace", "default") == namespace
        and isinstance(labels := job.get("labels", {}), dict)
        and selector.items() <= labels.items()
    ]


def _apply_budget(spec: Fields, namespace: str, jobs: list[Json]) -> None:
    budget = spec.take("minAvailable", "maxUnavailable")
    selected = _select(jobs, namespace, spec.child("selector").get("matchLabels", dict, {}))
    if spec.value.get("selector") is None or len(selected) != 1:
        spec.refuse("selector", "must select exactly one of the workloads passed to the same command")
    elif "disruptionBudget" in selected[0]:
        spec.refuse("selector", "selects a workload that already has a budget")
    else:
        selected[0]["disruptionBudget"] = budget


def _apply_autoscaler(spec: Fields, namespace: str, owned: list[tuple[str, Json]]) -> None:
    """Translate a HorizontalPodAutoscaler of autoscaling/v1 or v2. `owned` has each job with its ``Kind/name``."""
    policy = spec.take("minReplicas", "maxReplicas", "behavior")
    metrics = [_autoscaler_metric(metric) for metric in spec.children("metrics")]
    if percent := spec.get("targetCPUUtilizationPercentage", int, 0):
        metrics.append({"name": "cpu", "averageUtilization": percent})
    behavior = policy.get("behavior")
    for direction, rules in behavior.items() if isinstance(behavior, dict) else ():
        if isinstance(rules, dict) and isinstance(text := rules.get("tolerance"), str):  # a quantity
            with suppress(ValueError):  # job validation reports it
                number = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
                policy["behavior"] = policy["behavior"] | {direction: rules | {"tolerance": number}}
    target = spec.child("scaleTargetRef")
    target.take("apiVersion")
    wanted = f"{target.get('kind', str, '')}/{target.get('name', str, '')}"
    selected = _select([job for owner, job in owned if owner == wanted], namespace, {})
    if len(selected) != 1:
        spec.refuse("scaleTargetRef", "must name one of the workloads passed to the same command")
    elif "autoscaling" in selected[0]:
        spec.refuse("scaleTargetRef", "names a workload that already has an autoscaler")
    else:
        job = selected[0]
        job["autoscaling"] = policy | ({"metrics": metrics} if metrics else {})
        counts = [policy.get("minReplicas", 1), job.get("replicas"), policy.get("maxReplicas")]
        if all(isinstance(count, int) for count in counts):
            job["replicas"] = sorted(counts)[1]  # Kubernetes moves it into the bounds too


def _autoscaler_metric(metric: Fields) -> Json:
    if (kind := metric.get("type", str, "")) != "Resource":
        metric.take("pods", "object", "external", "containerResource")
        metric.refuse("type", f"{kind[:40]} is not supported; in a job file, use the metric requests or concurrency")
        return {}
    resource = metric.child("resource")
    target = resource.child("target")
    target.take("type")  # it only says which of the other fields is set
    return resource.take("name") | target.take("averageUtilization", "averageValue")


def _claim(spec: Fields) -> None:
    if any(mode not in ("ReadWriteOnce", "ReadWriteOncePod") for mode in spec.get("accessModes", list, [])):
        spec.refuse("accessModes", "a local volume is on one node; use ReadWriteOnce")
    if spec.take("resources"):
        spec.warn("resources", "ignored; local volumes share their node's disk and have no size limit")


def _service(spec: Fields) -> Json:
    kind = spec.get("type", str, "ClusterIP")
    if kind not in ("ClusterIP", "NodePort", "LoadBalancer"):
        spec.refuse("type", f"{kind[:40]} is not supported")
    selector = spec.get("selector", dict, {})
    if not selector:
        spec.refuse("selector", "a service without a selector is not supported")
    for key in filter(selector.__contains__, CONTROLLER_LABELS):
        spec.refuse("selector", f"Skerry does not add the label {key}; one pod has the name POD.SERVICE")
    ports = []
    for port in spec.children("ports"):
        number = port.get("port", int, 0)
        ports.append({"port": number, "targetPort": number} | port.take("name", "targetPort", "protocol", "nodePort"))
    if kind in ("NodePort", "LoadBalancer") and not all("nodePort" in port for port in ports):
        spec.warn("type", "no port is opened on all nodes without nodePort; `skerry service show` lists the endpoints")
    elif kind == "LoadBalancer":
        spec.warn("type", "no load balancer is created; the service is reachable at its nodePort")
    address = spec.get("clusterIP", str, "")
    if address not in ("", "None"):
        spec.warn("clusterIP", "ignored; Skerry assigns virtual IPs")
    return {
        "selector": selector,
        "ports": ports,
        "headless": address == "None",
        "publish_not_ready": spec.get("publishNotReadyAddresses", bool, False),
    }


def _declare_target_ports(job: Json, resources: list[Resource]) -> bool:
    """Add the ports that a service targets, and return whether any was added.

    Kubernetes does not need them declared. Gateways, and nodes without a bridge network, reach only declared ports.
    """
    added = False
    for service in resources:
        if service.kind != "Service" or not _select([job], service.namespace, service.body["selector"]):
            continue
        for port in service.body["ports"]:
            target = port["targetPort"], port.get("protocol", "TCP")
            declared = [(each.get("containerPort"), each.get("protocol", "TCP")) for each in job.get("ports", ())]
            if isinstance(target[0], int) and target not in declared:
                job.setdefault("ports", []).append({"containerPort": target[0], "protocol": target[1]})
                added = True
    return added


def _data(root: Fields, *, secret: bool) -> Json:
    """Return the values of a Secret or ConfigMap as bytes. Errors never quote a value."""
    root.take("type")
    data = {}
    encoded, plain = ("data", "stringData") if secret else ("binaryData", "data")
    for section in (encoded, plain):
        values = root.child(section)
        for key in values.value:
            text = values.get(key, str, "")
            try:
                data[key] = (
                    text.encode() if section == plain else base64.b64decode("".join(text.split()), validate=True)
                )
            except ValueError:
                values.refuse(key, "is not valid base64")
    return data

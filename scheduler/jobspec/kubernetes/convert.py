"""Translate Kubernetes manifests to Skerry jobs, services, network policies, secrets and config maps.

Every field of a manifest is accounted for. It is translated, has its default value, is harmless and causes a warning,
or is refused by name. An unknown field is refused, so a manifest never runs with part of its meaning missing.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.network_policy import translate_network_policy
from scheduler.jobspec.kubernetes.scaling import apply_autoscaler, apply_budget
from scheduler.jobspec.kubernetes.services import declare_target_ports, translate_service
from scheduler.jobspec.kubernetes.volumes import bind_volumes
from scheduler.jobspec.kubernetes.workloads import translate_workload
from scheduler.jobspec.manifest import NO_API, Bundle, Fields, Json, Resource
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.task import DataKey, Name, ObjectName

WORKLOAD_KINDS: Final = ("Pod", "Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob")
KINDS: Final = (
    *WORKLOAD_KINDS, "Service", "ConfigMap", "Secret", "PersistentVolumeClaim", "PersistentVolume",
    "PodDisruptionBudget", "HorizontalPodAutoscaler", "NetworkPolicy", "Namespace",
)  # fmt: skip
REFUSALS_SHOWN: Final = 20
_IGNORED_KINDS: Final = {"ServiceAccount": NO_API, "StorageClass": "claims become local volumes"}


class _DataNames(msgspec.Struct, frozen=True):
    namespace: Name
    name: ObjectName
    keys: list[DataKey]


@dataclass(frozen=True, slots=True)
class _Origin:
    """Where a job or resource came from. Its text starts each message about it."""

    file: str
    owner: str = ""
    """The manifest's ``Kind/name``, or "" for a job file."""

    def __str__(self) -> str:
        return f"{self.file}: {self.owner}" if self.file else self.owner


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


def convert(documents: Iterable[Json], files: Sequence[str] = ()) -> Bundle:
    """Translate Kubernetes manifests. Documents without ``apiVersion`` are Skerry jobs, and are only validated.

    Args:
        documents: The parsed documents.
        files: The name of each document's file, for errors and warnings. It may be empty.

    Raises:
        JobFileError: A field is unsupported or invalid. The message lists all unsupported fields, and so does
            ``details["refused"]``.
    """
    bundle = Bundle()
    links = _Links()
    origins: list[_Origin] = []  # of each job
    resource_origins: list[_Origin] = []
    for origin, document in _flatten(documents, files):
        if "apiVersion" not in document or "command" in document:
            bundle.jobs.append(document)
            origins.append(origin)
        else:
            origin = replace(origin, owner=_owner(document))
            _convert_manifest(Fields(document, str(origin), "", bundle), bundle, links)
            origins += [origin] * (len(bundle.jobs) - len(origins))
            resource_origins += [origin] * (len(bundle.resources) - len(resource_origins))
    owned = [(origin.owner, job) for job, origin in zip(bundle.jobs, origins, strict=True) if origin.owner]
    converted = [job for _, job in owned]
    bind_volumes(links.volumes, links.claims, converted)
    for namespace, budget in links.budgets:
        apply_budget(budget, namespace, converted)
    for namespace, autoscaler in links.autoscalers:
        apply_autoscaler(autoscaler, namespace, owned)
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
    for resource, origin in zip(bundle.resources, resource_origins, strict=True):
        _validate_resource(resource, str(origin))
    for job, origin in zip(bundle.jobs, origins, strict=True):
        if origin.owner:
            _validate(job, str(origin))
            if declare_target_ports(job, bundle.resources):
                _validate(job, str(origin))
        else:  # a single job file needs no introduction
            named = replace(origin, owner=f"job {str(job.get('name'))[:63]}")
            _validate(job, str(named) if len(origins) > 1 else "")
    _check_unique(bundle)
    return bundle


def _flatten(documents: Iterable[Json], files: Sequence[str]) -> Iterator[tuple[_Origin, Json]]:
    for position, document in enumerate(documents):
        origin = _Origin(files[position] if files else "")
        items = document.get("items")
        if document.get("kind") == "List" and isinstance(items, list) and all(isinstance(i, dict) for i in items):
            yield from ((origin, item) for item in items)
        else:
            yield origin, document


def _owner(document: Json) -> str:
    kind, metadata = str(document.get("kind"))[:63], document.get("metadata")
    return f"{kind}/{str(metadata.get('name'))[:63]}" if isinstance(metadata, dict) else kind


def _validate(job: Json, owner: str) -> None:
    try:
        resolve_object(job)
    except JobFileError as error:
        if not owner:
            raise
        raise JobFileError(f"{owner}: {error.message}", hint=error.hint, **error.details) from None


def _validate_resource(resource: Resource, owner: str) -> None:
    names: Json = {"namespace": resource.namespace, "name": resource.name}
    try:
        if resource.kind == "Service":
            msgspec.convert(resource.body | names, ServiceSpec)
        elif resource.kind == "NetworkPolicy":
            msgspec.convert(resource.body | names, NetworkPolicySpec)
        else:
            msgspec.convert(names | {"keys": list(resource.body)}, _DataNames)
    except msgspec.ValidationError as error:
        raise JobFileError(f"{owner}: {error}", hint="correct the manifest", field="") from None


def _check_unique(bundle: Bundle) -> None:
    names = [("job", job.get("namespace", "default"), job["name"]) for job in bundle.jobs]
    names += [(each.kind, each.namespace, each.name) for each in bundle.resources]
    seen = set()
    for key in names:
        if key in seen:
            raise JobFileError(f"{key[0]} {key[1]}/{key[2]} is defined twice", hint="rename one of them", field="name")
        seen.add(key)


def _convert_manifest(root: Fields, bundle: Bundle, links: _Links) -> None:
    """Add one manifest to `bundle`."""
    document = root.value
    kind = str(document.get("kind"))[:63]
    root.take("apiVersion", "kind")
    if (
        kind == "NetworkPolicy" and document.get("apiVersion") != "networking.k8s.io/v1"
    ):  # Calico has a kind of this name
        root.refuse("apiVersion", "not supported; Skerry reads the NetworkPolicy of networking.k8s.io/v1")
        return
    if kind in _IGNORED_KINDS:
        root.warn("kind", f"ignored; {_IGNORED_KINDS[kind]}")
        return
    if kind in ("Ingress", "HTTPRoute"):
        root.refuse("kind", "not supported; write a route instead, see docs/guides/gateway.md")
        return
    if kind not in KINDS:
        root.refuse("kind", f"not supported; Skerry reads {', '.join(KINDS)}")
        return
    meta = root.child("metadata")
    name, namespace = meta.get("name", str, ""), meta.get("namespace", str, "") or "default"
    meta.take("labels")
    if not name:
        meta.refuse("name", "is missing")
    if kind in WORKLOAD_KINDS:
        job: Json = {"name": name} | ({} if namespace == "default" else {"namespace": namespace})
        bundle.jobs.append(job)
        translate_workload(kind, root.child("spec"), job, meta)
    elif kind == "Service":
        bundle.resources.append(Resource(kind, namespace, name, translate_service(root.child("spec")), document))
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

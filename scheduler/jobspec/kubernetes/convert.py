"""Translate Kubernetes manifests to Skerry jobs, services, routes, network policies, secrets and config maps.

Every field of a manifest is accounted for. It is translated, has its default value, is harmless and causes a warning,
or is refused by name. An unknown field is refused, so a manifest never runs with part of its meaning missing.
The table in `audit` says which applies.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec.defaults import Defaults, current_defaults, earlier_defaults
from scheduler.jobspec.earlier_forms import add_forms
from scheduler.jobspec.kubernetes.annotations import refuse_annotations
from scheduler.jobspec.kubernetes.audit import AuditedFields
from scheduler.jobspec.kubernetes.hooks import read_hook
from scheduler.jobspec.kubernetes.ingress import translate_ingress
from scheduler.jobspec.kubernetes.locations import locate, locate_in_policy, locate_in_resource
from scheduler.jobspec.kubernetes.network_policy import translate_network_policy
from scheduler.jobspec.kubernetes.scaling import apply_autoscaler, apply_budget, check_autoscaler_version
from scheduler.jobspec.kubernetes.services import check_pod_selection, declare_target_ports, translate_service
from scheduler.jobspec.kubernetes.volumes import bind_volumes, missing_claims
from scheduler.jobspec.kubernetes.workloads import translate_workload
from scheduler.jobspec.manifest import NO_API, Bundle, Fields, Json, Resource, relocated
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.containers.task import DataKey, Name, ObjectName
from scheduler.model.networking.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.networking.routes import RouteSpec

WORKLOAD_KINDS: Final = {
    "Pod": ("v1",),
    "Deployment": ("apps/v1",),
    "ReplicaSet": ("apps/v1",),
    "ReplicationController": ("v1",),
    "StatefulSet": ("apps/v1",),
    "DaemonSet": ("apps/v1",),
    "Job": ("batch/v1",),
    "CronJob": ("batch/v1",),
}
_RBAC: Final = "rbac.authorization.k8s.io/v1"
_NOTHING_TO_EXTEND: Final = "there is no Kubernetes API to extend"
IGNORED_KINDS: Final = {
    "ServiceAccount": ("v1", NO_API),
    "Role": (_RBAC, NO_API),
    "RoleBinding": (_RBAC, NO_API),
    "ClusterRole": (_RBAC, NO_API),
    "ClusterRoleBinding": (_RBAC, NO_API),
    "ValidatingWebhookConfiguration": ("admissionregistration.k8s.io/v1", _NOTHING_TO_EXTEND),
    "CustomResourceDefinition": ("apiextensions.k8s.io/v1", _NOTHING_TO_EXTEND),
    "StorageClass": ("storage.k8s.io/v1", "claims become local volumes"),
    "IngressClass": ("networking.k8s.io/v1", "every gateway serves every route"),
}
"""The ``apiVersion`` of each kind, and why the kind only causes a warning."""
KINDS: Final = {
    **WORKLOAD_KINDS,
    "Service": ("v1",),
    "Ingress": ("networking.k8s.io/v1",),
    "NetworkPolicy": ("networking.k8s.io/v1",),
    "ConfigMap": ("v1",),
    "Secret": ("v1",),
    "PersistentVolumeClaim": ("v1",),
    "PersistentVolume": ("v1",),
    "PodDisruptionBudget": ("policy/v1",),
    "HorizontalPodAutoscaler": ("autoscaling/v2", "autoscaling/v1"),
    "Namespace": ("v1",),
}
"""The values of ``apiVersion`` for each kind. Removed versions had other defaults, and other groups reuse the names."""
REFUSALS_SHOWN: Final = 20
_IGNORED_SECRET_TYPES: Final = {
    "kubernetes.io/service-account-token": f"no token is added, because {NO_API}",
    "kubernetes.io/dockercfg": "images are pulled only with the key .dockerconfigjson",
}


_Policies = dict[tuple[int, str], str]
"""The file and object of each budget and autoscaler, by the `id` of its job and the job's field."""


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
    manifest: Json = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.file}: {self.owner}" if self.file else self.owner


@dataclass(slots=True)
class _Links:
    """The specs of manifests that affect other manifests. They are translated once all documents are read."""

    roots: list[Fields] = field(default_factory=list)
    services: list[tuple[Fields, Resource]] = field(default_factory=list)
    budgets: list[tuple[str, Fields]] = field(default_factory=list)
    """(namespace, spec)."""
    autoscalers: list[tuple[str, Fields]] = field(default_factory=list)
    """(namespace, spec)."""
    claims: list[tuple[str, str, Fields]] = field(default_factory=list)
    """(namespace, name, spec)."""
    volumes: list[tuple[str, Fields]] = field(default_factory=list)
    """(name, spec)."""


def convert(documents: Iterable[Json], files: Sequence[str] = ()) -> Bundle:
    """Translate Kubernetes manifests. Other documents are Skerry jobs, and are only validated.

    Manifests refer to each other in any order, so all are translated before they are linked. Unsupported fields are
    reported together, and before validation, whose errors could be mere consequences of a refused field.

    Args:
        documents: The parsed documents.
        files: The name of each document's file, for errors and warnings. It may be empty.

    Raises:
        JobFileError: A field is unsupported or invalid. The message lists all unsupported fields, and so does
            ``details["refused"]``.
    """
    documents, current = list(documents), current_defaults()
    earlier_jobs = []
    for defaults in earlier_defaults():
        if defaults.kubernetes != current.kubernetes:
            with suppress(JobFileError):  # then no job with these defaults came from the documents
                # A translation changes parts of its documents, so the earlier ones come first, and get copies.
                earlier_jobs.append((defaults.version, _convert(deepcopy(documents), files, defaults).jobs))
    bundle = _convert(documents, files, current)
    for version, jobs in earlier_jobs:
        add_forms(bundle.earlier_forms, bundle.jobs, version, jobs)
    return bundle


def _convert(documents: Iterable[Json], files: Sequence[str], defaults: Defaults) -> Bundle:
    bundle = Bundle(defaults=defaults)
    links = _Links()
    job_origins: list[_Origin] = []  # parallel to `bundle.jobs`
    resource_origins: list[_Origin] = []  # parallel to `bundle.resources`
    for origin, document in _flatten(documents, files):
        kind = str(document.get("kind"))
        is_manifest = "apiVersion" in document or kind in KINDS
        if not is_manifest or "command" in document:  # only a job file has a command at its top level
            bundle.jobs.append(document)
            job_origins.append(origin)
        else:
            origin = replace(origin, owner=_owner(document), manifest=document)
            _convert_manifest(AuditedFields(document, str(origin), "", bundle, kind), bundle, links)
            # One manifest may add no object or several, such as the routes of an Ingress.
            job_origins += [origin] * (len(bundle.jobs) - len(job_origins))
            resource_origins += [origin] * (len(bundle.resources) - len(resource_origins))

    workloads = [(origin.owner, job) for job, origin in zip(bundle.jobs, job_origins, strict=True) if origin.owner]
    policies = _link(links, workloads)
    for root in links.roots:  # linking reads fields too, so the unread ones are known only now
        root.finish()
    _check_refusals(bundle)

    defined: dict[tuple[str, str], _Origin] = {}
    for resource, origin in zip(bundle.resources, resource_origins, strict=True):
        _validate_resource(resource, str(origin))
        _define(defined, resource.kind, f"{resource.namespace}/{resource.name}", origin)
    for job, origin in zip(bundle.jobs, job_origins, strict=True):
        if origin.owner:
            # Adding the ports that services target needs a valid job, and can make it invalid.
            _validate_workload(job, origin, policies)
            if declare_target_ports(job, bundle.resources):
                _validate_workload(job, origin, policies)
            bundle.warnings += [
                f"{origin}: PersistentVolumeClaim {name} is not in the input, so the workload gets a local volume of "
                "that name, which starts empty unless it exists"
                for name in missing_claims(job, links.claims)
            ]
        else:  # a job file, whose errors name the job only if there are several
            origin = replace(origin, owner=f"job {str(job.get('name'))[:63]}")
            _validate(job, owner=str(origin) if len(job_origins) > 1 else "")
        _define(defined, "Job", f"{job.get('namespace', 'default')}/{job['name']}", origin)
    bundle.origins = {key: origin.file for key, origin in defined.items()}
    return bundle


def _link(links: _Links, workloads: list[tuple[str, Json]]) -> _Policies:
    """Apply volumes, budgets and autoscalers to the jobs that they select, and check the services' selectors.

    `workloads` holds the ``Kind/name`` and the job of each workload manifest. The result lets a validation error name
    the budget or autoscaler that a field came from.
    """
    jobs = [job for _, job in workloads]
    bind_volumes(links.volumes, links.claims, jobs)
    for spec, service in links.services:
        check_pod_selection(spec, service, jobs)
    policies: _Policies = {}
    for namespace, budget in links.budgets:
        protected_job = apply_budget(budget, namespace, jobs)
        policies[id(protected_job), "disruptionBudget"] = budget.owner
    for namespace, autoscaler in links.autoscalers:
        scaled_job = apply_autoscaler(autoscaler, namespace, workloads)
        policies[id(scaled_job), "autoscaling"] = autoscaler.owner
    return policies


def _check_refusals(bundle: Bundle) -> None:
    """Raise one JobFileError for all refused fields, so that the user can correct them in one go."""
    if refusals := bundle.refusals:
        more = [f"and {len(refusals) - REFUSALS_SHOWN} more"] if len(refusals) > REFUSALS_SHOWN else []
        raise JobFileError(
            "\n  ".join(["Skerry cannot run this manifest as written:", *refusals[:REFUSALS_SHOWN], *more]),
            hint="correct these fields, or remove the fields that you do not need; see docs/guides/kubernetes.md",
            field="",
            refused=refusals[:REFUSALS_SHOWN],
        )


def _flatten(documents: Iterable[Json], files: Sequence[str]) -> Iterator[tuple[_Origin, Json]]:
    for position, document in enumerate(documents):
        origin = _Origin(files[position] if files else "")
        items = document.get("items")
        is_list = (document.get("apiVersion"), document.get("kind")) == ("v1", "List")
        if is_list and isinstance(items, list) and all(isinstance(item, dict) for item in items):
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


def _validate_workload(job: Json, origin: _Origin, policies: _Policies) -> None:
    try:
        resolve_object(job)
    except JobFileError as error:
        path = error.details.get("field", "")
        if policy := policies.get((id(job), path.partition(".")[0])):
            raise relocated(error, policy, locate_in_policy(path)) from None
        raise relocated(error, str(origin), locate(origin.manifest, job, path)) from None


def _validate_resource(resource: Resource, owner: str) -> None:
    names: Json = {"namespace": resource.namespace, "name": resource.name}
    try:
        if resource.kind == "Service":
            msgspec.convert(resource.body | names, ServiceSpec)
        elif resource.kind == "NetworkPolicy":
            msgspec.convert(resource.body | names, NetworkPolicySpec)
        elif resource.kind == "Route":
            msgspec.convert(resource.body | names, RouteSpec)
        else:
            msgspec.convert(names | {"keys": list(resource.body)}, _DataNames)
    except msgspec.ValidationError as error:
        problem, _, where = str(error).partition(" - at ")
        path = locate_in_resource(resource, where.rpartition("$")[2].strip(".`"))
        raise JobFileError(f"{owner}: {path}: {problem}", hint="correct the manifest", field=path) from None


def _define(defined: dict[tuple[str, str], _Origin], kind: str, name: str, origin: _Origin) -> None:
    if (kind, name) in defined:
        message = (
            f"{'job' if kind == 'Job' else kind} {name} is defined twice: by {defined[kind, name]} and by {origin}"
        )
        raise JobFileError(message, hint="rename one of them", field="name")
    defined[kind, name] = origin


def _is_translated(root: Fields, kind: str) -> bool:
    """Check ``kind`` and ``apiVersion``. Refuse the manifest, or warn, if it is not to be translated."""
    versions = IGNORED_KINDS[kind][:1] if kind in IGNORED_KINDS else KINDS.get(kind)
    if kind == "HTTPRoute":
        root.refuse("kind", "not supported; write a route instead, see docs/guides/gateway.md")
    elif versions is None:
        root.refuse("kind", f"not supported; Skerry reads {', '.join(KINDS)}")
    elif root.value.get("apiVersion") not in versions:
        problem = "not supported" if "apiVersion" in root.value else "is missing"
        root.refuse("apiVersion", f"{problem}; Skerry reads the {kind} of {' or '.join(versions)}")
    elif kind in IGNORED_KINDS:
        root.warn("kind", f"ignored; {IGNORED_KINDS[kind][1]}")
    else:
        return True
    return False


def _convert_manifest(root: Fields, bundle: Bundle, links: _Links) -> None:
    """Check one manifest's kind and metadata, translate it into `bundle` or `links`, and record it if it is a hook."""
    kind = str(root.value.get("kind"))[:63]
    root.take("apiVersion", "kind")
    meta = root.child("metadata")
    hook = read_hook(meta)
    is_unused_hook = hook is not None and not hook.events  # such as a test, or a clean-up on deletion
    if is_unused_hook or not _is_translated(root, kind):
        return
    refuse_annotations(meta)
    name, namespace = meta.get("name", str, ""), meta.get("namespace", str, "") or "default"
    if meta.take("labels") and kind == "Namespace":
        meta.warn("labels", "ignored; a namespace has only the label kubernetes.io/metadata.name")
    if not name:
        meta.refuse("name", "is missing")

    job_count, resource_count = len(bundle.jobs), len(bundle.resources)
    _translate_kind(root, meta, bundle, links, namespace=namespace, name=name)
    links.roots.append(root)
    if hook:
        # The hook consists of the objects that this manifest has just added.
        hook.jobs, hook.resources = bundle.jobs[job_count:], bundle.resources[resource_count:]
        if hook.jobs or hook.resources:
            bundle.hooks.append(hook)


def _translate_kind(root: Fields, meta: Fields, bundle: Bundle, links: _Links, *, namespace: str, name: str) -> None:
    """Add a manifest's objects to `bundle`. A kind that only changes other objects is saved in `links` for later."""
    document = root.value
    kind = document["kind"]
    if kind in WORKLOAD_KINDS:
        job: Json = {"name": _job_name(kind, name, meta)} | ({} if namespace == "default" else {"namespace": namespace})
        bundle.jobs.append(job)
        translate_workload(kind, root.child("spec"), job, meta)
    elif kind == "Service":
        spec = root.child("spec")
        bundle.resources.append(Resource(kind, namespace, name, translate_service(spec), document))
        links.services.append((spec, bundle.resources[-1]))
    elif kind == "Ingress":
        routes = translate_ingress(name, meta, root.child("spec"))
        bundle.resources += [Resource("Route", namespace, key, route, document) for key, route in routes.items()]
    elif kind == "NetworkPolicy":
        bundle.resources.append(Resource(kind, namespace, name, translate_network_policy(root.child("spec")), document))
    elif kind == "PersistentVolumeClaim":
        links.claims.append((namespace, name, root.child("spec")))
    elif kind == "PersistentVolume":
        links.volumes.append((name, root.child("spec")))
    elif kind == "PodDisruptionBudget":
        links.budgets.append((namespace, root.child("spec")))
    elif kind == "HorizontalPodAutoscaler":
        check_autoscaler_version(root.child("spec"), document["apiVersion"])
        links.autoscalers.append((namespace, root.child("spec")))
    elif kind in ("Secret", "ConfigMap"):  # only Namespace is left, and namespaces need no creation
        bundle.resources.append(Resource(kind, namespace, name, _data(root, secret=kind == "Secret"), document))


def _job_name(kind: str, name: str, meta: Fields) -> str:
    """Replace dots, unless the name reaches the pods as a hostname or a label."""
    if "." not in name or kind not in ("Deployment", "DaemonSet", "ReplicaSet", "ReplicationController"):
        return name
    renamed = name.replace(".", "--")  # one hyphen would more often give the name of another job
    meta.warn("name", f"the job is called {renamed[:63]}, because its name cannot contain a dot")
    return renamed


def _data(root: Fields, *, secret: bool) -> Json:
    """Return the values of a Secret or ConfigMap as bytes. Errors never quote a value."""
    if secret and (why := _IGNORED_SECRET_TYPES.get(root.get("type", str, ""))):
        root.warn("type", f"ignored; {why}")
    root.get("immutable", bool, False)  # it is read from `Resource.manifest`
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

"""Translate a Compose project to the documents that ``skerry run`` submits.

A service becomes a job, and the project becomes a namespace. As with Kubernetes manifests, every field is translated
with its meaning, is harmless and causes a warning, or is refused by name. See docs/guides/compose-files.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from scheduler.errors import JobFileError
from scheduler.jobspec.compose.addresses import replace_fixed_addresses
from scheduler.jobspec.compose.differences import list_differences
from scheduler.jobspec.compose.locations import locate
from scheduler.jobspec.compose.mounts import translate_mounts
from scheduler.jobspec.compose.networks import translate_networks
from scheduler.jobspec.compose.normalise import Compose
from scheduler.jobspec.compose.project import Project, Service, ignore, job_name, refuse, skerry_name
from scheduler.jobspec.compose.services import translate_dependencies, translate_service
from scheduler.jobspec.defaults import Defaults, current_defaults, earlier_defaults
from scheduler.jobspec.earlier_forms import add_forms
from scheduler.jobspec.kubernetes.convert import REFUSALS_SHOWN, convert
from scheduler.jobspec.manifest import Bundle, Fields, Json, relocated
from scheduler.jobspec.resolve import resolve_object

_SECTIONS: Final = ("name", "version", "services", "networks", "volumes", "configs", "secrets")
_NO_LABELS: Final = "only Docker's API shows it"
_NO_TERMINAL: Final = "the command gets no terminal and no input, so a bare shell exits; use `skerry exec`"
_NO_PRIVILEGES: Final = "workloads never get privileges on the node"
_NO_SWAP: Final = "workloads never use swap"
_HARMLESS: Final = {
    "annotations": _NO_LABELS,
    "logging": "use `skerry logs`",
    "develop": "use `skerry run` again after a change",
    "tty": _NO_TERMINAL,
    "stdin_open": _NO_TERMINAL,
    "memswap_limit": _NO_SWAP,
    "mem_swappiness": _NO_SWAP,
    "cpu_shares": "CPU time is shared in proportion to deploy.resources.reservations.cpus",
}
_HARMLESS_IN_DEPLOY: Final = {
    "labels": _NO_LABELS,
    "update_config": "only Docker Swarm reads it",
    "rollback_config": "only Docker Swarm reads it",
    "placement": "only Docker Swarm reads it",
    "endpoint_mode": "only Docker Swarm reads it",
}
_ADVICE: Final = {
    **dict.fromkeys(("privileged", "devices", "pid", "sysctls", "userns_mode", "cgroup_parent"), _NO_PRIVILEGES),
    "volumes_from": "list the volumes",
    "external_links": "put the other service into this project",
    "gpus": "convert the file and set resources.requests.gpu",
}


def convert_compose(
    compose: Compose, documents: Sequence[Json] = (), files: Sequence[str] = (), namespace: str | None = None
) -> Bundle:
    """Translate a Compose project, and validate it together with other documents.

    Args:
        compose: The project's files.
        documents: Job files and Kubernetes manifests that are submitted with it.
        files: The name of each document's file.
        namespace: Where the project goes. Default: the project's name.

    Raises:
        JobFileError: Compose is missing, or a field is invalid or unsupported. See `convert`.
    """
    model = compose.model()
    project = translate(compose, model, namespace, current_defaults())
    for service in project.services.values():
        try:
            resolve_object(service.job)
        except JobFileError as error:
            path = locate(service.fields.value, error.details.get("field", ""))
            raise relocated(error, service.fields.owner, path) from None
    own = [*project.manifests.values(), *(service.job for service in project.services.values())]
    bundle = convert([*own, *documents], [*[compose.label] * len(own), *(files or [""] * len(documents))])
    bundle.warnings[:0] = dict.fromkeys([*compose.warnings, *project.bundle.warnings])
    bundle.warnings += _unlisted_overrides(compose)
    bundle.differences = list_differences(project)
    bundle.builds = project.bundle.builds
    bundle.global_names = project.bundle.global_names
    bundle.starts_empty = project.bundle.starts_empty
    inactive = (job_name(key) for key in compose.all_services or () if key not in project.services)
    bundle.inactive_jobs = [f"{project.namespace}/{name}" for name in inactive]
    if compose.all_services is None:
        bundle.prune_refusal = f"{compose.label}: a service of an inactive profile is invalid"
    bundle.application = skerry_name(project.model["name"]).strip("-")
    if not compose.is_in_experiment:  # the jobs of an experiment are always new
        _add_earlier_forms(bundle, project)
    return bundle


def _add_earlier_forms(bundle: Bundle, project: Project) -> None:
    jobs = [service.job for service in project.services.values()]
    for defaults in earlier_defaults():
        if defaults.compose != bundle.defaults.compose:
            with suppress(JobFileError):  # then no job with these defaults came from the project
                earlier = translate(project.compose, project.model, project.namespace, defaults)
                earlier_jobs = [service.job for service in earlier.services.values()]
                add_forms(bundle.earlier_forms, jobs, defaults.version, earlier_jobs)


def _unlisted_overrides(compose: Compose) -> list[str]:
    """Warn about the override file that a plain ``docker compose up`` would merge into the only listed file."""
    first, *others = compose.files
    if others or first.stem not in ("compose", "docker-compose"):
        return []
    overrides = (first.with_suffix(f".override.{extension}") for extension in ("yaml", "yml"))
    return [f"{file} is not applied; to apply it, list it after {first}" for file in overrides if file.exists()]


def translate(compose: Compose, model: Json, namespace: str | None, defaults: Defaults) -> Project:
    """Translate the output of `Compose.model`. Raises JobFileError with all refused fields."""
    project = Project(compose, model, namespace or skerry_name(model["name"]).strip("-"), Bundle(defaults=defaults))
    root = Fields(model, compose.label, "", project.bundle)
    root.take(*_SECTIONS, *(key for key in model if key.startswith("x-")))
    if not model.get("services"):
        root.refuse("services", "no service is active; set COMPOSE_PROFILES to choose profiles")
    for key in model.get("services") or ():
        fields = project.definition("service", key)
        job = {"name": project.claim("name", job_name(key), key, fields, "name"), "namespace": project.namespace}
        project.services[key] = Service(key, fields, fields.child("deploy"), job)
    for service in project.services.values():
        service.fields.take("profiles", "attach")
        ignore(service.fields, _HARMLESS)
        ignore(service.deploy, _HARMLESS_IN_DEPLOY)
        refuse(service.fields, _ADVICE)
        translate_service(project, service)
    translate_dependencies(project)
    translate_networks(project)
    translate_mounts(project)
    if compose.is_in_experiment:
        replace_fixed_addresses(project)
    for fields in (root, *project.objects.values()):
        ignore(fields, {"labels": _NO_LABELS})
        fields.finish()
    if refusals := list(dict.fromkeys(project.bundle.refusals)):
        more = [f"and {len(refusals) - REFUSALS_SHOWN} more"] if len(refusals) > REFUSALS_SHOWN else []
        raise JobFileError(
            "\n  ".join(["Skerry cannot run this Compose file as written:", *refusals[:REFUSALS_SHOWN], *more]),
            hint="correct these fields, or remove the fields that you do not need; see docs/guides/compose-files.md",
            field="",
            refused=refusals[:REFUSALS_SHOWN],
        )
    return project

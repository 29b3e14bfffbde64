"""Read job files, Kubernetes manifests and Compose files: ``skerry convert``, and the input of ``skerry run``."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import yaml

from cluster.errors import SkerryError
from cluster.serialization.encoding import without_defaults
from scheduler.errors import JobFileError
from scheduler.jobspec import earlier_forms
from scheduler.jobspec.compose.convert import convert_compose
from scheduler.jobspec.compose.normalise import Compose, is_compose
from scheduler.jobspec.compose.project import GLOBAL_PREFIXES, listed
from scheduler.jobspec.compose.sharing import sharing_groups
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.kubernetes.hooks import as_installation
from scheduler.jobspec.manifest import Build, Bundle, Json, Resource
from scheduler.jobspec.parse import parse_documents
from scheduler.jobspec.resolve import job_from_object, resolve_object
from scheduler.model.applications import APPLICATION_PATTERN
from scheduler.model.containers.task import local_volume_name
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from scheduler.model.volumes import VolumeState
from skerry.cli.output import escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.errors import OK, UsageError

STDIN = Path("-")
_OBJECT_KINDS = {"Secret": "secret", "ConfigMap": "config-map"}
API_KINDS: dict[str, Any] = _OBJECT_KINDS | {
    "Job": "job",
    "Service": "service",
    "NetworkPolicy": "network-policy",
    "Route": "route",
}
"""The API's name for each kind of a bundle."""
_ARGUMENTS = {"Service": "services", "NetworkPolicy": "network_policies", "Route": "routes"}

files_argument = click.argument(
    "files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path, dir_okay=False)
)


def read_bundle(files: Sequence[Path]) -> Bundle:
    """Read, translate and validate files, and print the warnings. ``-`` is standard input.

    Raises:
        UsageError: A file cannot be read.
        JobFileError: The content is invalid or unsupported.
    """
    documents = []
    names: list[str] = []  # the file of each document
    compose_files = []
    for file in files:
        content = read_file(file)
        if is_compose(content):
            if file == STDIN or not file.is_file():
                raise UsageError(
                    "a Compose file cannot come from a pipe", hint="pass its path, which locates its files"
                )
            compose_files.append(file)
            continue
        source = "standard input" if file == STDIN else str(file)
        try:
            documents += parse_documents(content, name=None if file == STDIN else file.name)
        except JobFileError as error:
            raise JobFileError(f"{source}: {error.message}", hint=error.hint, **error.details) from None
        names += [source] * (len(documents) - len(names))
    bundle = (
        convert_compose(Compose(compose_files, {}), documents, names) if compose_files else convert(documents, names)
    )
    for warning in bundle.warnings:
        progress(f"warning: {escape_controls(warning)}")
    return bundle


def request_bodies(bundle: Bundle) -> dict[str, Json]:
    """Return what to submit for each job, by its ID. Defaults are left out, because the cluster chooses them."""
    bodies = {earlier_forms.document_id(job): without_defaults(job_from_object(job)) for job in bundle.jobs}
    for name, forms in bundle.earlier_forms.items():
        bodies[name][earlier_forms.KEY] = without_defaults(forms)
    return bodies


def build_images(builds: Sequence[Build], jobs: Sequence[Json], home: Path | None) -> None:
    """Build and push images, and name their digests in `jobs`, so that a changed image is rolled out."""
    from skerry.dev import build  # noqa: PLC0415 - it would slow the start of every job command

    references = build.build_and_push(builds, home, progress)
    references |= build.push_host_images(jobs, references, home, progress)
    forms = [form["fields"] for job in jobs for form in job.get(earlier_forms.KEY, ())]
    for container in build.containers_of([*jobs, *forms]):
        if container.get("image") in references:
            container["image"] = references[container["image"]]


async def check_global_names(client: Client, bundle: Bundle) -> None:
    """Raise JobFileError if another Compose project has a network or volume that Docker would share with this one."""
    kinds = [kind for kind, _ in bundle.global_names]
    existing = []
    if "volume" in kinds:
        existing += [("volume", volume.namespace, volume.name) for volume in (await client.volumes.list()).volumes]
    if "network" in kinds:
        existing += [
            ("network", config_map.namespace, config_map.name) for config_map in (await client.config_maps.list()).items
        ]
    for kind, namespace, name in existing:
        default_name = f"{GLOBAL_PREFIXES[kind]}{namespace}-{name}"  # Docker calls the volume data of shop shop_data
        where = bundle.global_names.get((kind, name)) or bundle.global_names.get((kind, default_name))
        if where and namespace != bundle.jobs[0]["namespace"]:
            raise JobFileError(
                f"{where}: the project {namespace} has this {kind} too, but projects cannot share a {kind}",
                hint="run the files as one project, choose another name, or remove it from the other project",
                field="name",
            )


async def order_by_shared_volumes(client: Client, jobs: Sequence[Json]) -> list[Json]:
    """Return Compose services in an order in which a new one can follow those that it shares a volume with.

    Raises:
        JobFileError: Services that must run on one node already have their files on several.
    """
    namespace = jobs[0].get("namespace", "default")
    groups = sharing_groups(job for job in jobs if job.get("namespace", "default") == namespace)
    if not groups:
        return list(jobs)
    volumes = (await client.volumes.list(namespace=namespace)).volumes
    nodes = {volume.name: volume.node for volume in volumes if volume.state != VolumeState.UNKNOWN}
    placed = []
    for group in groups:
        volume_on: dict[str, str] = {}
        for job in group.jobs:
            spec = resolve_object(job)
            local = [volume.local for volume in spec.workload.task.volumes if volume.local]
            claimed = (local_volume_name(volume, ordinal) for volume in local for ordinal in range(spec.replicas))
            existing = {nodes[volume]: volume for volume in claimed if volume in nodes}
            volume_on |= existing
            placed += [job] if existing else []
        if len(volume_on) > 1:
            names = listed([job["name"] for job in group.jobs])
            places = listed([f"{volume} is on {node}" for node, volume in volume_on.items()])
            raise JobFileError(
                f"{names} must run on one node to share a volume, but {places}",
                hint="`skerry app rm` deletes the services' own files, and `skerry volume rm` any other volume",
                field="volumes",
            )
    return sorted(jobs, key=lambda job: job not in placed)


async def check_file_copies(client: Client, bundle: Bundle) -> None:
    """Raise JobFileError if the services would abandon all copies of a mounted file, and so lose their changes to it.

    Only the names of the volumes are compared, because these outlive the jobs.
    """
    copies = [copy for job in bundle.jobs for copy in _file_copies(job)]
    for namespace in sorted({copy.namespace for copy in copies}):
        volumes = (await client.volumes.list(namespace=namespace)).volumes
        names = [volume.name for volume in volumes if volume.state != VolumeState.UNKNOWN]
        wanted = [copy for copy in copies if copy.namespace == namespace]
        for copy in wanted:
            existing = [name for name in names if name.partition(".")[0] == copy.source]
            used = {other.volume for other in wanted}
            if copy.volume != copy.source:  # a service of an inactive profile keeps its own copy
                used |= {f"{copy.source}.{job.partition('/')[2]}-0" for job in bundle.inactive_jobs}
            if existing and used.isdisjoint(existing):
                raise JobFileError(
                    f"{copy.job} would lose the changes to {copy.target}, because it would get a new copy of the file",
                    hint="with the earlier Compose file running, save the file with `skerry exec`; "
                    f"then use `skerry app rm`, and `skerry volume rm` on {listed(existing)}",
                    field="volumes",
                )


class _FileCopy(NamedTuple):
    """A writable copy of one file. `volume` is `source` if the copy is shared, and else ``SOURCE.JOB-0``."""

    namespace: str
    job: str
    target: str
    source: str
    volume: str


def _file_copies(job: Json) -> Iterator[_FileCopy]:
    """Yield the copies that the first container of a Compose service mounts."""
    if not job.get("container_volume"):
        return
    spec = resolve_object(job)
    local = {volume.name: volume.local for volume in spec.workload.task.volumes if volume.local}
    for mount in spec.workload.task.volume_mounts:
        if mount.copy_from and mount.sub_path:
            volume = local_volume_name(local[mount.name], 0)
            yield _FileCopy(spec.workload.namespace, job["name"], mount.mount_path, mount.sub_path, volume)


def read_file(file: Path) -> bytes:
    """Read a file, or standard input, up to just beyond the size limit. Raises UsageError."""
    if file == STDIN:
        return sys.stdin.buffer.read(JOB_FILE_BYTES_MAX + 1)
    try:
        with file.open("rb") as stream:
            return stream.read(JOB_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(
            f"{file} cannot be read: {error.strerror}", hint="pass the path of a TOML, YAML or JSON file"
        ) from None


def application_of(bundle: Bundle, name: str | None) -> str | None:
    """Return ``namespace/name`` of the application that `name`, or else the bundle, names.

    A bare name is in the namespace of the objects. Raises UsageError if they have several, or the name is invalid.
    """
    application = bundle.application if name is None else name
    if application is None:
        return None
    if "/" not in application:
        jobs = (job.get("namespace", "default") for job in bundle.jobs)
        namespaces = sorted({*jobs, *(resource.namespace for resource in bundle.resources)}) or ["default"]
        if len(namespaces) > 1:
            hint = f"choose the application's own, as in --app {namespaces[0]}/{application}"
            raise UsageError(f"the files use several namespaces: {', '.join(namespaces)}", hint=hint)
        application = f"{namespaces[0]}/{application}"
    if not re.fullmatch(APPLICATION_PATTERN, application):
        hint = "pass --app with at most 63 lowercase letters, digits and -"
        raise UsageError(f"{application[:200]!r} is not a valid application name", hint=hint)
    return application


def add_file(error: SkerryError, bundle: Bundle) -> None:
    """If the cluster's error is about an object of the bundle, begin its message with that object's file."""
    for (kind, name), file in bundle.origins.items():
        if file and error.details.get("object") == f"{API_KINDS[kind]} {name}":
            error.message = f"{file}: {error.message}"


def documents_of(resources: Sequence[Resource]) -> dict[str, Any]:
    """Return resources as the keyword arguments of `Applications.apply`."""
    documents: dict[str, list[Json]] = {}
    for resource in resources:
        names = {"namespace": resource.namespace, "name": resource.name}
        if kind := _OBJECT_KINDS.get(resource.kind):
            immutable = {"immutable": True} if resource.manifest.get("immutable") else {}
            documents.setdefault("objects", []).append(names | {"kind": kind, "data": resource.body} | immutable)
        else:
            documents.setdefault(_ARGUMENTS[resource.kind], []).append(resource.specification())
    return documents


@click.command("convert")
@files_argument
@click.option("-o", "--output", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format.")
def convert_files(files: tuple[Path, ...], output: str) -> int:
    """Print the Skerry jobs for the Kubernetes manifests or Compose files in FILE. No cluster is needed.

    Services, Ingresses, NetworkPolicies, ConfigMaps and Secrets are printed unchanged, so `skerry run` accepts the
    output. Ignored fields cause a warning on standard error. Fields that Skerry cannot honour are refused by name.

    \b
    Examples:
      skerry convert deployment.yaml > web.yaml
      skerry convert compose.yaml
    """
    bundle = read_bundle(files)
    if warning := as_installation(bundle):
        bundle.warnings.append(warning)
        progress(f"warning: {escape_controls(warning)}")
    # The routes of an Ingress share its manifest, which is printed once.
    manifests = list({id(resource.manifest): resource.manifest for resource in bundle.resources}.values())
    for build in bundle.builds:
        progress(
            f"warning: {escape_controls(build.image)} is not built; push it to a registry that the nodes can reach"
        )
    for where in bundle.global_names.values():
        progress(f"warning: {escape_controls(where)}: it is not shared with other projects")
    if output == "json":
        print_json({"jobs": bundle.jobs, "resources": manifests, "warnings": bundle.warnings})
    else:
        print(yaml.dump_all([*manifests, *bundle.jobs], Dumper=_Dumper, sort_keys=False, allow_unicode=True), end="")
    return OK


class _Dumper(yaml.SafeDumper):
    """Writes shared values out, because job files may not contain aliases."""

    def ignore_aliases(self, data: Any) -> bool:
        """Never use an alias."""
        return True

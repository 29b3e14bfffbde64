"""Read job files and Kubernetes manifests: ``skerry convert``, and the input of ``skerry run``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import yaml

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.manifest import Bundle, Resource
from scheduler.jobspec.parse import parse_documents
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from skerry.cli.output import escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.errors import OK, UsageError

STDIN = Path("-")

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
    for file in files:
        try:
            documents += parse_documents(read_file(file), name=None if file == STDIN else file.name)
        except JobFileError as error:
            if len(files) == 1:
                raise
            raise JobFileError(f"{file}: {error.message}", hint=error.hint, **error.details) from None
        names += ["standard input" if file == STDIN else str(file)] * (len(documents) - len(names))
    bundle = convert(documents, names)
    for warning in bundle.warnings:
        progress(f"warning: {escape_controls(warning)}")
    return bundle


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


async def put_resource(client: Client, resource: Resource) -> str:
    """Create or update a service, route, network policy, secret or config map. Return its description."""
    put = {
        "Service": client.services.put,
        "NetworkPolicy": client.network_policies.put,
        "Secret": client.secrets.put,
        "ConfigMap": client.config_maps.put,
    }
    if resource.kind == "Route":
        await client.routes.put(resource.body | {"namespace": resource.namespace, "name": resource.name})
    else:
        await put[resource.kind](resource.namespace, resource.name, resource.body)
    return f"{resource.kind} {resource.namespace}/{resource.name}"


@click.command("convert")
@files_argument
@click.option("-o", "--output", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format.")
def convert_files(files: tuple[Path, ...], output: str) -> int:
    """Print the Skerry jobs for the Kubernetes manifests in FILE. No cluster is needed.

    Services, Ingresses, NetworkPolicies, ConfigMaps and Secrets are printed unchanged, so `skerry run` accepts the
    output. Ignored fields cause a warning on standard error. Fields that Skerry cannot honour are refused by name.

    \b
    Examples:
      skerry convert deployment.yaml > web.yaml
    """
    bundle = read_bundle(files)
    # The routes of an Ingress share its manifest, which is printed once.
    manifests = list({id(resource.manifest): resource.manifest for resource in bundle.resources}.values())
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

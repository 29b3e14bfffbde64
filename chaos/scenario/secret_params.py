"""Find the parameters that end up in a Secret. They are secret without being declared so."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from chaos.errors import ScenarioInvalid
from chaos.params import PUBLISH_HINT, Params, Secret, as_text, references, substitute_known, values_of
from chaos.redaction import DISTINCTIVE_LENGTH_MIN
from cluster.errors import SkerryError
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.jobspec.manifest import Json, value_at
from scheduler.jobspec.parse import parse_documents
from scheduler.model.limits import JOB_FILE_BYTES_MAX


def read_objects(files: Iterable[str]) -> list[Json]:
    """Return the jobs and manifests in a system's files, as written. `System.bundle` reports an invalid file."""
    objects: list[Json] = []
    for file in map(Path, files):
        with contextlib.suppress(SkerryError, FileRefused):
            content = check_path(file, file.parent).read(JOB_FILE_BYTES_MAX)
            objects += _with_items(parse_documents(content, name=file.name))
    return objects


def _with_items(documents: Any) -> Iterator[Json]:
    for document in documents if isinstance(documents, list) else ():
        if isinstance(document, dict):
            yield document
            yield from _with_items(document.get("items"))


def in_manifests(objects: Iterable[Json], params: Params) -> set[str]:
    """Return the names that the values of Secrets refer to."""
    values = values_of(params)
    secrets = (manifest for manifest in objects if substitute_known(manifest.get("kind"), values, "kind") == "Secret")
    return references([[secret.get("data"), secret.get("stringData")] for secret in secrets])


def in_contents(contents: Collection[str], params: Params) -> set[str]:
    """Return the parameters that Compose secrets contain. They can get there through any variable of ``.env``."""
    names = set()
    for name, value in values_of(params).items():
        text = as_text(value)
        is_distinctive = len(text) >= DISTINCTIVE_LENGTH_MIN
        if text in contents or (is_distinctive and any(text in content for content in contents)):
            names.add(name)
    return names


def check_names(objects: Iterable[Json], params: Params, source: str) -> None:
    """Raise ScenarioInvalid if a secret is part of a name. Names are in every ID and file name of a run."""
    named = (document for document in objects if document.get("kind") not in ("Secret", "ConfigMap"))
    names = [[document.get("name"), value_at(document, "metadata.name")] for document in named]
    for name in sorted(references(names)):
        if isinstance(params.get(name), Secret):
            message = f"{source}: the secret parameter {name} is part of a name, where it cannot be hidden"
            raise ScenarioInvalid(message, hint=PUBLISH_HINT.format(name=name))


def check_settings(scenario: Json, params: Params, source: str) -> None:
    """Raise ScenarioInvalid if a secret is part of a setting. Settings are on the command lines of a cluster."""
    for name in sorted(references(scenario.get("settings"))):
        if isinstance(params.get(name), Secret):
            message = f"{source}: the secret parameter {name} is part of a setting, where it cannot be hidden"
            raise ScenarioInvalid(message, hint=PUBLISH_HINT.format(name=name))

"""Notice that the files or images of a campaign have changed, so that it does not mix the results of two systems."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.params import secrets_of
from chaos.redaction import hide, hiding
from chaos.scenario.schema import Scenario
from cluster.runtime.files import replace_file
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.serialization.stored import UNNUMBERED, StoredFormat
from scheduler.jobspec.images import image_requests
from skerry.dev.build import build_images
from skerry.dev.push import describe_content
from skerry.errors import UsageError
from skerry.experiments.runs import Experiment

SOURCES_FILE: Final = "sources.json"


class _Sources(Struct, frozen=True):
    """For each experiment, the digests of its sources by name."""

    digests: list[dict[str, str]]


def _upgrade(document: Any, found: int) -> Any:
    return {"digests": document} if found == UNNUMBERED else document  # 0.4.0 wrote only the list


_SOURCES_FORMAT: Final = StoredFormat(_Sources, 1, _upgrade)


def map_files(scenario: Scenario, change: Callable[[str], str]) -> Scenario:
    """Return the scenario with `change` applied to each path that a run with a converted system still reads."""
    load, system = scenario.load, scenario.system
    http = replace(load.http, file=change(load.http.file)) if load.http and load.http.file else load.http
    scenario = replace(scenario, load=replace(load, files=tuple(map(change, load.files)), http=http))
    if system is None:
        return replace(scenario, at=tuple(replace(step, file=step.file and change(step.file)) for step in scenario.at))
    system = replace(system, files=tuple(map(change, system.files)), scripts=tuple(map(change, system.scripts)))
    return replace(scenario, system=system)


def named_paths(scenario: Scenario) -> list[Path]:
    """Return the files that `map_files` changes."""
    paths: list[Path] = []

    def note(path: str) -> str:
        paths.append(Path(path))
        return path

    map_files(scenario, note)
    return paths


def check_sources(
    directory: Path, experiments: Sequence[Experiment], images: Sequence[str], say: Callable[[str], None]
) -> None:
    """Save the digests of what a new campaign runs, or compare those of a resumed one. This builds its images.

    Args:
        directory: The campaign's.
        experiments: What the trials are made from.
        images: The values of ``--image``.
        say: Called with each line of progress.

    Raises:
        SkerryError: A source has changed, or an image cannot be built.
    """
    digests = [_digests(experiment, images, say) for experiment in experiments]
    path = directory / SOURCES_FILE
    if not path.exists():
        replace_file(path, _SOURCES_FORMAT.encode_indented(_Sources(digests)))
        return
    hint = f"start a new campaign; or remove {path}, if the earlier results still apply"
    try:
        saved = _SOURCES_FORMAT.decode(path.read_bytes(), path).digests
    except (OSError, *DECODE_ERRORS) as error:
        raise UsageError(f"cannot read {path}: {error}", hint=hint) from None
    for before, now in zip(saved, digests, strict=False):
        # A name that is new is no change: the first run may have pulled that image.
        if changed := [name for name, digest in before.items() if now.get(name) != digest]:
            raise UsageError(f"{changed[0]} has changed since the campaign began", hint=hint)


def _digests(experiment: Experiment, images: Sequence[str], say: Callable[[str], None]) -> dict[str, str]:
    """Return a digest for each source, by a name for messages. Secrets may change, and a digest could reveal one."""
    with hiding(secrets_of(experiment.scenario.params).values()):
        bundles = experiment.scenario.bundles().values()
        jobs = [job for bundle in bundles for job in bundle.jobs]
        resources = [item.body for bundle in bundles for item in bundle.resources if item.kind != "Secret"]
        build_images([build for bundle in bundles for build in bundle.builds], say)
        digests = dict(_file_digests([*named_paths(experiment.scenario), *_check_files(experiment)]))
        for image in dict.fromkeys((*images, *(request.image for request in image_requests(jobs)))):
            if content := describe_content(image):
                digests[hide(f"the image {image}")] = _digest(content)
        return digests | {"a variable or a mounted file of the system": _digest(repr((jobs, resources)))}


def _digest(text: str) -> str:
    return hashlib.sha256(hide(text).encode()).hexdigest()


def _check_files(experiment: Experiment) -> Iterator[Path]:
    """Yield the paths that the check command may name. Its directory usually has unrelated files too."""
    expect = experiment.scenario.expect
    words = shlex.shlex(expect.check or "", posix=True, punctuation_chars=True)
    words.whitespace_split = True
    with contextlib.suppress(ValueError):  # the shell has more ways to quote
        yield from (Path(expect.check_directory or experiment.home, word) for word in words)


def _file_digests(paths: Iterable[Path]) -> Iterator[tuple[str, str]]:
    for path in paths:
        if os.path.isfile(path) and os.access(path, os.R_OK):
            with path.open("rb") as file:
                yield hide(os.path.abspath(path)), hashlib.file_digest(file, "sha256").hexdigest()

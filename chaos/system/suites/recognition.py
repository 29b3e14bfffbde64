"""Guess from a project's files whether it is a test suite, and which of its services only run the tests."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable
from pathlib import Path
from string import digits
from typing import Final

from chaos.system.suites.templates import DRIVERS
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.jobspec.manifest import Bundle, Json

MARKER: Final = "opt/antithesis/test"
CLUSTER_SIZE_MIN: Final = 3
DIRECTORIES_MAX: Final = 5000
DEPTH_MAX: Final = 100
"""`os.walk` recurses."""
DOCKERFILE_BYTES_MAX: Final = 256 << 10

_CLIENT_NAME: Final = re.compile(r"\b(client|workload|driver|test|tester|checker|composer|control|load)s?\d*\b")
_IDLE: Final = re.compile(r"sleep\W+inf|tail\W+f\W+dev/null")
_DOCKERFILE: Final = re.compile("dockerfile|containerfile", re.IGNORECASE)
_SKIPPED_DIRECTORIES: Final = (".git", ".venv", "node_modules", "target", "vendor", "runs")


def services_of(bundle: Bundle) -> list[Json]:
    """Return the jobs that run during an experiment."""
    return [job for job in bundle.jobs if job.get("kind") != "batch" and job.get("replicas", 1)]


def suite_servers(bundle: Bundle) -> list[Json]:
    """Return the services for faults to aim at. Killing one that runs drivers would rule out the final checks."""
    services = services_of(bundle)
    needed = {name for job in services for name in _dependencies(job)}
    signs_of_a_client: list[Callable[[Json], object]] = [
        lambda job: _CLIENT_NAME.search(job["name"]),
        lambda job: _has_commands(job, bundle),
        _is_idle,
        lambda job: _dependencies(job) and job["name"] not in needed and not _is_in_cluster(job, services),
    ]
    for is_client in signs_of_a_client:
        servers = [job for job in services if not is_client(job)]
        if 0 < len(servers) < len(services):
            return servers
    return services


def is_suite(bundle: Bundle, file: Path, image_has_commands: Callable[[str], bool]) -> bool:
    """Return whether the system in `file` seems to have test commands. The last argument is slow, and asked last."""
    services, servers = services_of(bundle), suite_servers(bundle)
    if any(_has_commands(job, bundle) for job in services):
        return True
    clients = [job for job in services if job not in servers]
    # A repository with a suite also has ordinary Compose files, so this one must look like the suite's.
    is_named = "antithesis" in f"{file} {services}".lower()
    has_client = any(_CLIENT_NAME.search(job["name"]) or _is_idle(job) for job in services)
    if not is_named and not has_client:
        return False
    images = dict.fromkeys(job["image"] for job in clients or services if job.get("image"))
    return _has_suite_nearby(file) or any(map(image_has_commands, images))


def _is_in_cluster(job: Json, services: list[Json]) -> bool:
    """Return whether a job and its numbered siblings, such as ``p1`` and ``p2``, have as many members as a cluster."""
    stem = job["name"].rstrip(digits)
    siblings = [other for other in services if other["name"].rstrip(digits) == stem]
    return bool(sum(sibling.get("replicas", 1) for sibling in siblings) >= CLUSTER_SIZE_MIN)


def _is_idle(job: Json) -> bool:
    return bool(_IDLE.search(repr([job.get("command"), job.get("args")])))


def _dependencies(job: Json) -> list[str]:
    return [*job.get("depends_on", ()), *job.get("depends_on_start", ())]


def _has_commands(job: Json, bundle: Bundle) -> bool:
    targets = [mount["mountPath"] for mount in job.get("volumeMounts", ())]
    if any(MARKER in f"{target}/test" for target in targets):
        return True
    arguments = [argument for build in bundle.builds if build.image == job.get("image") for argument in build.arguments]
    dockerfiles = [Path(argument.removeprefix("--file=")) for argument in arguments if argument.startswith("--file=")]
    return any(map(_installs_commands, dockerfiles))


def _installs_commands(dockerfile: Path) -> bool:
    try:
        return MARKER.encode() in check_path(dockerfile, dockerfile.parent).read(DOCKERFILE_BYTES_MAX)
    except FileRefused:
        return False


def _has_suite_nearby(file: Path) -> bool:
    """Search the enclosing repository. Without one, the Compose file is often in ``config``, beside the rest."""
    project = file.parent.parent if file.parent.name == "config" else file.parent
    repository = next((parent for parent in file.parents if (parent / ".git").exists()), project)
    # The project goes first, because a large repository exceeds the limit.
    walk = itertools.chain.from_iterable(map(os.walk, dict.fromkeys((project, repository))))
    for directory, subdirectories, names in itertools.islice(walk, DIRECTORIES_MAX):
        subdirectories[:] = [name for name in subdirectories if name not in _SKIPPED_DIRECTORIES]
        if directory.count(os.sep) >= DEPTH_MAX:
            subdirectories.clear()
        for name in names:
            if name.startswith(DRIVERS) or (_DOCKERFILE.search(name) and _installs_commands(Path(directory, name))):
                return True
    return False

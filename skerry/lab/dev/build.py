"""Build the images of a Compose project with the local Docker, and push them to a development cluster."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from scheduler.jobspec.manifest import Build
from skerry.errors import PushFailed, UsageError
from skerry.lab.dev.push import TIMEOUT_S, find_registry, push, require


def build_and_push(builds: Sequence[Build], home: Path | None, say: Callable[[str], None]) -> dict[str, str]:
    """Build and push images. Return a reference with the digest for each image's name.

    Args:
        builds: The images. Docker's output goes to standard error.
        home: The directory of the `skerry dev` cluster, or None for the cluster that the environment names.
        say: Called with each line of progress.

    Raises:
        UsageError: The cluster has no registry, or a program is missing.
        PushFailed: A build or a push failed.
    """
    if not builds:
        return {}
    try:
        registry = find_registry(home)
    except UsageError as error:
        hint = f"{error.hint}. For another cluster, push the images and use `skerry convert FILE | skerry run -`"
        raise UsageError(f"cannot build {builds[0].image}: {error.message}", hint=hint) from None
    require("docker")
    references = {}
    for build in dict.fromkeys(builds):
        say(f"building {build.image}")
        command = ["docker", "build", f"--tag={build.image}", *build.arguments]
        try:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, timeout=TIMEOUT_S, check=True)  # noqa: S603
        except subprocess.SubprocessError as error:
            why = f"did not finish within {TIMEOUT_S} s" if isinstance(error, subprocess.TimeoutExpired) else "failed"
            raise PushFailed(f"the build of {build.image} {why}", hint="see Docker's output above") from None
        (pushed,) = push(registry, build.image if ":" in build.image else f"{build.image}:latest")
        say(f"pushed {pushed.name} ({pushed.digest})")
        references[build.image] = f"{pushed.name}@{pushed.digest}"
    return references

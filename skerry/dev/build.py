"""Build images with the local Docker or take them from it, and push them to a development or Compose cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from pathlib import Path

from agents.images.local_registry import LocalRegistry
from chaos.progress import Detail
from chaos.redaction import hide, is_hiding
from scheduler.jobspec.images import image_requests
from scheduler.jobspec.local_files import shared_paths
from scheduler.jobspec.manifest import Build, Json
from scheduler.model.containers.images import ImageRequest, full_name, parse_image
from skerry.dev.push import Pushed, docker_architecture, export, find_registry, is_local_image, push_if_local, require
from skerry.errors import PushFailed, UsageError

BUILD_S_MAX = 86_400
"""A build can download for hours without printing anything, so silence does not show that it has stalled."""
QUIET_BUILD_S = 10
"""A quiet build that takes longer is announced."""
_SECRET_NAME = re.compile(r"([A-Z][A-Z0-9_]*)?(PASSWORD|SECRET|TOKEN|KEY)")
"""The names that may enter Docker's environment, as in ``docker/skerry``. One like LD_PRELOAD would control it."""


def build_and_push(
    builds: Sequence[Build], home: Path | None, say: Callable[[str], None], *, is_quiet: bool = False
) -> dict[str, str]:
    """Build and push images. Return a reference with the digest for each image's name.

    Args:
        builds: The images. Docker's output goes to standard error.
        home: The directory of the `skerry dev` cluster, or None for the cluster that the environment names.
        say: Called with each line of progress.
        is_quiet: Show Docker's output only if a build fails.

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
        _build(build, say, is_quiet=is_quiet)
        if (pushed := push_if_local(registry, build.image)) is None:
            hint = "use a builder that loads its result: docker buildx use default"
            raise PushFailed(f"Docker has no image {build.image} after the build", hint=hint)
        say(Detail(f"pushed {pushed.name} ({pushed.digest})"))
        references[build.image] = f"{pushed.name}@{pushed.digest}"
    return references


def _build(build: Build, say: Callable[[str], None], *, is_quiet: bool) -> None:
    announcement = threading.Timer(QUIET_BUILD_S, say, [f"waiting for the build of {build.image}"])
    if is_quiet:
        announcement.start()
    say(Detail(f"building {build.image}"))
    command = ["docker", "build", f"--tag={build.image}", *build.arguments]
    try:
        _run_build(command, is_quiet=is_quiet)
    except subprocess.SubprocessError as error:
        why = f"did not finish within {BUILD_S_MAX} s" if isinstance(error, subprocess.TimeoutExpired) else "failed"
        raise PushFailed(f"the build of {build.image} {why}", hint="see Docker's output above") from None
    finally:
        announcement.cancel()


def build_images(builds: Sequence[Build], say: Callable[[str], None]) -> None:
    """Build images, and show Docker's output only if that fails. Raises UsageError without Docker, and PushFailed."""
    for build in dict.fromkeys(builds):
        require("docker")
        _build(build, say, is_quiet=True)


def export_images(
    sources: Sequence[str],
    builds: Sequence[Build],
    suite_jobs: Iterable[Json],
    directory: Path,
    say: Callable[[str], None],
) -> tuple[str, ...]:
    """Return the paths of archives and layouts with all that a run takes from this machine's Docker and files.

    Args:
        sources: As for `push`.
        builds: Images to build first.
        suite_jobs: As for `push_suite_images`.
        directory: Gets the archives of Docker's images.
        say: Called with each line of progress.

    Raises:
        UsageError: A source is invalid, or a program is missing.
        PushFailed: A build or an export failed.
    """
    build_images(builds, say)
    of_suite = filter(is_local_image, (request.image for request in image_requests(suite_jobs)))
    names = dict.fromkeys((*of_suite, *sources, *(build.image for build in builds)))  # the last push of a name wins
    return tuple(str(export(name, directory)) for name in names)


def _without_secrets(command: list[str]) -> tuple[list[str], dict[str, str]]:
    """Move secret build arguments into variables, because every user of the machine can read a command line."""
    arguments, variables = [], {}
    for argument in command:
        option, _, assignment = argument.partition("=")
        name, _, value = assignment.partition("=")
        if option not in ("--build-arg", "--label") or hide(value) == value:
            arguments.append(argument)
        elif option == "--build-arg" and _SECRET_NAME.fullmatch(name):
            arguments.append(f"{option}={name}")
            variables[name] = value
        else:
            raise UsageError(
                f"{option} {name} would put a secret parameter on Docker's command line",
                hint="use a build argument whose name is in capitals, and ends with PASSWORD, SECRET, TOKEN or KEY",
            )
    return arguments, variables


def _run_build(command: list[str], *, is_quiet: bool = False) -> None:
    command, variables = _without_secrets(command)
    run = partial(
        subprocess.run, command, env=os.environ | variables, stdin=subprocess.DEVNULL, timeout=BUILD_S_MAX, check=True
    )
    if not is_hiding() and not is_quiet:
        run(stdout=sys.stderr)
        return
    with tempfile.TemporaryFile() as output:  # Docker prints each step with its build arguments filled in
        try:
            run(stdout=output, stderr=output)
            if is_quiet:
                output.truncate(0)
        finally:
            output.seek(0)
            sys.stderr.writelines(hide(line.decode(errors="replace")) for line in output)


def containers_of(jobs: Iterable[Json]) -> list[Json]:
    """Return the jobs and their other containers: everything that can name an image."""
    return [part for job in jobs for part in (job, *(job.get("initContainers") or ()), *(job.get("containers") or ()))]


@cache  # a sweep asks before each run, and even a failure can take minutes
def _pull_error(name: str, architecture: str) -> str:
    """Pull an image with the host's Docker. Return the error, or "". ``docker/skerry`` shows and limits the pull."""
    options = [f"--platform=linux/{architecture}"] if architecture else []
    command = ["docker", "image", "pull", *options, name]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True)  # noqa: S603
    if done.returncode == 0:
        return ""
    error = "".join(filter(str.isprintable, done.stderr.decode(errors="replace")))
    return error[-500:] or f"exit status {done.returncode}"


def _pull(request: ImageRequest, say: Callable[[str], None]) -> bool:
    """Return whether Docker pulled an image. If not, the nodes may still have a mirror, credentials or a copy."""
    say(f"pulling {request.image} with Docker")
    if error := _pull_error(full_name(request.image), request.architecture):
        say(f"Docker could not pull {request.image}, so the cluster must provide it: {error}")
    return not error


def push_host_images(
    jobs: Iterable[Json], already_pushed: Iterable[str], home: Path | None, say: Callable[[str], None]
) -> dict[str, str]:
    """Under ``docker/skerry``, push the images that Docker has or can pull. Returns and raises as `build_and_push`."""
    if not shared_paths():
        return {}
    skipped = set(map(full_name, already_pushed))
    references = {}
    for request in image_requests(jobs):
        reference = parse_image(request.image)
        if not reference.registry or str(reference) in skipped:
            continue
        if pushed := _push_host_image(find_registry(home), request, say):
            say(Detail(f"pushed {pushed.name} ({pushed.digest})"))
            if not reference.digest:  # the nodes find the copy by the job's own digest
                references[request.image] = f"{pushed.name}@{pushed.digest}"
    return references


def _push_host_image(registry: LocalRegistry, request: ImageRequest, say: Callable[[str], None]) -> Pushed | None:
    """Push Docker's copy of an image, after pulling it if necessary. Return None if the cluster must provide it."""
    image, policy, architecture = request.image, request.policy, request.architecture
    reference = parse_image(image)
    try:
        was_pushed = registry.has(reference)
    except OSError as error:
        raise PushFailed(f"the cluster's registry does not respond: {error}", hint="see its log") from None
    if was_pushed and reference.digest:
        return None
    # An earlier push hides the public image under any policy, so it must at least be as new as Docker's.
    if policy == "Always" and not _pull(request, say) and not was_pushed:
        return None
    say(Detail(f"looking for {image} in Docker"))
    has_other_variant = architecture and docker_architecture(reference) not in ("", architecture)
    if has_other_variant and (policy == "Never" or not _pull(request, say)):
        architecture = ""  # the label may be wrong. If it is right, the nodes refuse the image and say why
    pushed = push_if_local(registry, image, architecture)
    # A public image of the same name must not replace one that the user has pushed.
    if not pushed and not was_pushed and policy != "Never" and _pull(request, say):
        pushed = push_if_local(registry, image, architecture)
    if was_pushed and not pushed:
        if policy == "Always":
            message = f"{image} is to be pulled, but the nodes would use the copy that was pushed earlier"
            raise PushFailed(message, hint=f"run `docker pull {image}`, or remove the pull policy")
        say(f"Docker has no {image}, so the nodes use the copy that was pushed earlier")
    return pushed


def push_suite_images(
    jobs: Iterable[Json], already_pushed: Iterable[str], home: Path | None, say: Callable[[str], None]
) -> None:
    """Push the images that the local Docker has. A suite's are usually built by a script, and are in no registry."""
    if shared_paths() or home is None:  # `push_host_images` covers the Compose cluster
        return
    skipped = set(map(full_name, already_pushed))
    for image in filter(is_local_image, (request.image for request in image_requests(jobs))):
        if full_name(image) not in skipped and (pushed := push_if_local(find_registry(home), image)):
            say(Detail(f"pushed {pushed.name} ({pushed.digest})"))

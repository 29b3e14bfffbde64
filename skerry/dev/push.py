"""Copy a locally built image into the registry of a development or Compose cluster, with skopeo."""

from __future__ import annotations

import asyncio
import hashlib
import json
import mmap
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agents.images.layouts import layout_problem
from agents.images.local_registry import LocalRegistry
from agents.images.pull import PullFailed
from agents.images.sharing import SharedCache
from cluster.runtime.scratch import temporary_directory
from scheduler.model.containers.images import DOCKER_HUB, ImageReference, digest_alias, parse_image
from skerry.client.discovery import read_cluster_info
from skerry.dev.image_archive import open_archive
from skerry.dev.registry import PROGRAM, STORAGE
from skerry.errors import PushFailed, UsageError

ADDRESS_VARIABLE = "SKERRY_IMAGES_LOCAL_REGISTRY"
LOGIN_VARIABLE = "SKERRY_IMAGES_LOCAL_REGISTRY_PASSWORD_FILE"
STDIN = "-"
TIMEOUT_S = 1800
_PACKAGES = {"skopeo": "skopeo", PROGRAM: PROGRAM, "docker": "docker.io"}
_BY_ID = "skerry/by-docker-id"
_NO_SUCH_IMAGE = re.compile(r"no such (image|object)|image not known", re.IGNORECASE)
_SOURCE = "source"
"""The image's file or directory is linked under this name, because skopeo cannot take a path that contains a colon."""


class Pushed(Struct, frozen=True):
    """The name by which jobs use a pushed image, and the digest of its manifest."""

    name: str
    digest: str


def find_registry(directory: Path | None) -> LocalRegistry:
    """Return the registry of the `skerry dev` cluster in `directory`. With None, use the environment, as under Compose.

    Raises:
        UsageError: There is no such cluster, or a program is missing.
    """
    if directory is None:
        if not os.environ.get(ADDRESS_VARIABLE):
            raise UsageError(
                "images can be pushed only to a `skerry dev` or Compose cluster",
                hint="for Compose: docker/skerry image push IMAGE",
            )
        return LocalRegistry(os.environ[ADDRESS_VARIABLE], os.environ.get(LOGIN_VARIABLE, ""))
    info = read_cluster_info(directory)
    if info is None or "registry" not in info:
        raise UsageError(
            f"no cluster with a registry runs in {directory}",
            hint="start one with `skerry dev --detach`; for a temporary cluster, use `skerry chaos run --image`",
        )
    require("skopeo", PROGRAM)
    (directory / STORAGE).mkdir(0o700, exist_ok=True)
    return msgspec.convert(info["registry"], LocalRegistry)


def push(registry: LocalRegistry, source: str, name: str | None = None) -> list[Pushed]:
    """Push the images in `source` under their own names, or its only image as `name`.

    `source` is an archive, an OCI layout, `STDIN` for an archive on standard input, or else a Docker image.

    Raises:
        UsageError: The source or name is invalid, or a program is missing.
        PushFailed: The image could not be read or copied.
    """
    require("skopeo")
    try:
        with _work_directory() as work:
            name = _fetch(source, name, work)
            images = _list_images(work / _SOURCE, source, name)
            references = [_parse_name(image_name) for _, image_name in images]
            # A layout's layers are already compressed, so the cache would save nothing.
            content = _hash_of(work / _SOURCE) if registry.shared_dir and (work / _SOURCE).is_file() else ""
            pushed = []
            for (location, _), reference in zip(images, references, strict=True):
                copy = partial(_copy_unchanged, content, location, registry, reference, work)
                digest = _push_cached(content and f"{content} {location}", registry, reference, copy)
                pushed.append(Pushed(_short_name(reference), digest))
            return pushed
    except OSError as error:
        raise PushFailed(f"cannot push {source}: {error}") from None


def push_if_local(registry: LocalRegistry, image: str, architecture: str = "") -> Pushed | None:
    """Push an image if the local Docker has it. Raises the errors of `push`.

    Saving a large image takes minutes. So the registry also keeps it under Docker's ID, and gets each ID only once.
    """
    require("docker", "skopeo")
    reference = parse_image(image) if "@" in image else _parse_name(image)
    target = digest_alias(reference) if reference.digest else reference
    try:
        with _work_directory() as work:
            if not (id := _inspect(reference, "{{.Id}}", work).removeprefix("sha256:")):
                return None
            by_id = ImageReference(DOCKER_HUB, _BY_ID, id + architecture)

            def save_and_push() -> str:
                _save(f"sha256:{id}", work, architecture)  # a parallel build may have moved the tag
                return push(replace(registry, shared_dir=""), str(work / _SOURCE), str(by_id))[0].digest

            if not registry.has(by_id):
                _push_cached(str(by_id), registry, by_id, save_and_push)
            digest = _copy(f"docker://{registry.locate(by_id)}", registry, target, work)
    except OSError as error:
        raise PushFailed(f"cannot push {image}: {error}") from None
    return Pushed(_short_name(reference), digest)


def export(source: str, directory: Path) -> Path:
    """Return a `source` of `push` as a path. A Docker image is saved in `directory`, unless it is there already."""
    with _work_directory() as work:
        if os.path.exists(source):
            _fetch(source, None, work)  # which checks it
            return Path(source).absolute()
        require("docker")
        reference = _parse_name(source)
        id = _inspect(reference, "{{.Id}}", work)
        name = hashlib.sha256(f"{reference} {id}".encode()).hexdigest()[:16]
        if not (archive := directory / f"{name}.tar").exists():
            _save(str(reference), work)
            shutil.move(work / _SOURCE, archive)
        return archive


def is_local_image(image: str) -> bool:
    """Return whether Docker runs on this machine, and has an image."""
    try:
        return bool(_inspect(_parse_name(image), "{{.Id}}", Path()))
    except (OSError, PushFailed, UsageError):
        return False


def describe_content(source: str) -> str:
    """Return a text that changes with the content of a `source` of `push`, or "" if this machine does not have it."""
    try:
        if os.path.exists(source):
            return _hash_of(Path(source, "index.json") if os.path.isdir(source) else Path(source))
        # With containerd's store, the ID covers the build's attestation, which is new even if all steps were cached.
        return _inspect(_parse_name(source), "{{.RootFS}}{{json .Config}}", Path())
    except (OSError, PushFailed, UsageError):
        return ""


def local_image_mentions(image: str, text: str) -> bool:
    """Return whether Docker has an image with this text in its build history, or in an uncompressed layer."""
    try:
        with _work_directory() as work:
            _fetch(str(_parse_name(image)), None, work)
            with (work / _SOURCE).open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as archive:
                return archive.find(text.encode()) >= 0
    except (OSError, ValueError, PushFailed, UsageError):
        return False


def docker_architecture(reference: ImageReference) -> str:
    """Return the architecture of the local Docker's image, or "" if it has none of this name. Raises PushFailed."""
    return _inspect(reference, "{{.Architecture}}", Path.cwd())


def _save(image: str, work: Path, architecture: str = "") -> None:
    """Export an image. skopeo can read from the daemon, but older versions speak an API that current daemons refuse."""

    def save(*options: str) -> None:
        command = ["docker", "image", "save", *options, image]
        with (work / _SOURCE).open("wb") as archive:
            _run(command, work, "`docker image ls` lists the images", archive)

    if architecture:
        # With containerd's store, one name and ID cover several platforms. Docker has this option since version 28.
        with suppress(PushFailed):
            save(f"--platform=linux/{architecture}")
            return
    save()


def _inspect(reference: ImageReference, template: str, work: Path) -> str:
    """Return a Go template's text for an image of the local Docker, or "" if it has none of this name."""
    command = ["docker", "image", "inspect", f"--format={template}", str(reference)]
    try:
        printed = _run(command, work, "is Docker running?")
    except PushFailed as error:
        # After any other error, the nodes might run an older push, or a public image of the same name.
        if _NO_SUCH_IMAGE.search(error.message):
            return ""
        raise
    return printed.decode().strip()


@contextmanager
def _work_directory() -> Iterator[Path]:
    parent = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108  /tmp may be in memory
    with temporary_directory("skerry-push-", parent) as directory:
        yield directory


def _fetch(source: str, name: str | None, work: Path) -> str | None:
    """Make the source available in `work`. Return the name to push it as, or None for the names that it contains."""
    if source == STDIN:
        if sys.stdin.isatty():
            raise UsageError("standard input is a terminal", hint="pipe `docker save IMAGE` into this command")
        with (work / _SOURCE).open("wb") as archive:
            shutil.copyfileobj(sys.stdin.buffer, archive)
    elif os.path.isfile(source) or os.path.isfile(os.path.join(source, "oci-layout")):
        if problem := layout_problem(Path(source)):
            raise UsageError(problem, hint="if you trust the layout, push a copy that `cp -rL` has made")
        (work / _SOURCE).symlink_to(os.path.abspath(source))
    elif source.startswith((".", "/")) or source.endswith((".tar", ".tar.gz", ".tgz")):
        raise UsageError(f"{source} is neither a file nor an OCI layout", hint="check the path")
    else:
        reference = _parse_name(source)
        require("docker")
        _save(str(reference), work)
        return name or source
    return name


def _list_images(path: Path, source: str, name: str | None) -> list[tuple[str, str]]:
    """Return (skopeo's name for the image, name to push it as) for each image to push."""
    what = "standard input" if source == STDIN else source
    saved = None if path.is_dir() else open_archive(path, what)
    images: list[tuple[str, tuple[str, ...]]]
    if saved is None:
        images = [(f"oci:{_SOURCE}", ())]
    else:
        images = [(f"docker-archive:{_SOURCE}:@{index}", image.repo_tags or ()) for index, image in enumerate(saved)]
    if name is not None:
        if len(images) != 1:
            raise UsageError(f"{what} holds {len(images)} images, but --name names one", hint="leave --name out")
        return [(images[0][0], name)]
    if not images or not all(tags for _, tags in images):
        raise UsageError(f"the image in {what} has no name", hint="name it: skerry image push SOURCE --name myapp:dev")
    return [(location, tag) for location, tags in images for tag in tags]


def _parse_name(name: str) -> ImageReference:
    try:
        reference = parse_image(name)
    except ValueError:
        reference = None
    if reference is None or not reference.registry or reference.digest:
        raise UsageError(f"{name!r} is not an image name with a tag", hint="use a lower-case name such as myapp:dev")
    return reference


def _short_name(reference: ImageReference) -> str:
    return str(reference).removeprefix(f"{DOCKER_HUB}/library/")


def _hash_of(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def _copy_unchanged(content: str, location: str, registry: LocalRegistry, reference: ImageReference, work: Path) -> str:
    """Like `_copy`, but fail if the source no longer has the hash `content`, under which the result will be cached."""
    digest = _copy(location, registry, reference, work)
    if content and _hash_of(work / _SOURCE) != content:
        raise PushFailed("the archive changed during the push", hint="try again")
    return digest


def _push_cached(key: str, registry: LocalRegistry, reference: ImageReference, push: Callable[[], str]) -> str:
    """Push an image from the shared cache, or else call `push` and cache the result. Return its digest."""
    if not key or not registry.shared_dir:
        return push()
    cache, key = SharedCache(registry.shared_dir, registry.cache_bytes), f"pushed {key}"
    with suppress(OSError, PullFailed, PushFailed), _work_directory() as work:
        if asyncio.run(asyncio.wait_for(cache.restore(key, work), TIMEOUT_S)):
            return _copy(f"dir:{_SOURCE}", registry, reference, work)
    digest = push()
    with suppress(OSError, PullFailed, PushFailed), _work_directory() as work:
        pinned = registry.locate(replace(reference, tag="", digest=digest))
        _skopeo_copy(f"docker://{pinned}", f"dir:{_SOURCE}", registry, work)
        size_bytes = sum(file.stat().st_size for file in (work / _SOURCE).iterdir())
        asyncio.run(asyncio.wait_for(cache.store(key, work, (_SOURCE,), size_bytes), TIMEOUT_S))
    return digest


def _copy(location: str, registry: LocalRegistry, reference: ImageReference, work: Path) -> str:
    """Copy an image to the registry and return its digest."""
    return _skopeo_copy(location, f"docker://{registry.locate(reference)}", registry, work)


def _skopeo_copy(source: str, target: str, registry: LocalRegistry, work: Path) -> str:
    (work / "auth.json").write_text(json.dumps({"auths": registry.auths()}))
    options = ["--quiet", "--authfile=auth.json", "--digestfile=digest"]
    options += ["--src-tls-verify=false", "--dest-tls-verify=false"]
    command = ["skopeo", "--insecure-policy", "--tmpdir=.", "copy", *options, source, target]
    _run(command, work, "the registry's log is logs/registry.log in the cluster's directory, or its container's log")
    return (work / "digest").read_text().strip()


def _run(command: list[str], work: Path, hint: str, output: BinaryIO | int = subprocess.PIPE) -> bytes:
    environment = {key: value for key, value in os.environ.items() if not key.upper().endswith("_PROXY")}
    try:
        done = subprocess.run(  # noqa: S603
            command,
            cwd=work,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.PIPE,
            timeout=TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        raise PushFailed(f"{command[0]} did not finish within {TIMEOUT_S} s", hint=hint) from None
    if done.returncode != 0:
        raise PushFailed(f"{command[0]} failed: {done.stderr.decode(errors='replace').strip()[-500:]}", hint=hint)
    return done.stdout or b""


def require(*programs: str) -> None:
    """Raise UsageError if one of these programs is not installed."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        hint = f"on Debian or Ubuntu: apt-get install {' '.join(_PACKAGES[program] for program in missing)}"
        if PROGRAM in missing:
            hint += f"; then `systemctl disable --now {PROGRAM}`, because Skerry does not need the package's service"
        raise UsageError(
            f"pushing this image needs {' and '.join(f'`{program}`' for program in missing)} on the PATH",
            hint=hint,
        )

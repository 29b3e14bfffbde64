"""Download an image with skopeo and unpack it with umoci. Both verify every digest."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Any, BinaryIO, TypeVar

import msgspec
from msgspec import Meta, Struct

from agents.images.emulation import MACHINES, can_emulate
from agents.images.local_registry import RegistryAuth
from agents.node.fingerprint import ARCHITECTURE
from agents.prestart.hooks import PrestartFailed
from agents.sandboxer.linux.uids import UID_MAX
from agents.sandboxer.spec import USER_ID_MAX
from agents.sandboxer.start_errors import names_disk_fault
from cluster.config.settings import ImagesSection
from cluster.runtime import linux_fds
from scheduler.model.containers.images import ForeignImage, ImageReference, registry_name

TOOLS = {"skopeo": "skopeo", "umoci": "umoci", "prlimit": "util-linux", "setpriv": "util-linux", "tar": "tar"}
"""The programs that a pull needs, and their packages."""
LAYOUT, ROOTFS, SOURCE = "layout", "rootfs", "source"
BLOBS = f"{LAYOUT}/blobs/sha256"
DOCUMENT_BYTES_MAX = 4 << 20
LAYERS_MAX = 256
PATH_BYTES_MAX = 16 << 10
"""The limit on a path in a layer, as tar lists it: PATH_MAX with every byte escaped."""
TOOL_MEMORY_BYTES_MAX = 2 << 30
"""A layer of a few megabytes can hold a header of many gigabytes, which tar reads into memory."""
NOBODY = 65_534
SIGNATURE_POLICY = "/etc/containers/policy.json"
_INHERITED = ("PATH", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")
_LOOPBACK = re.compile(r"(localhost|127(\.\d{1,3}){3}|\[::1\])(:\d+)?")
_ESCAPES = frozenset((b"..", b".wh...", b".wh.."))
"""The parent directory, and the whiteouts that would delete it or the current one."""
PLATFORMS = (f"linux/{ARCHITECTURE}", "wasip1/wasm", "wasi/wasm")
"""The platforms that a node can run without emulation, in order of preference."""
_REFUSALS = {
    r"unauthorized|authentication required|access.* denied|denied:|invalid username": (
        "access denied; check the name and imagePullSecrets"
    ),
    r"manifest unknown|name unknown|no descriptor found": "image not found; check the name and tag",
    r"digest did not match|does not match|mismatch": "the content does not match its digest",
    r"source image rejected": "the node's signature policy rejects the image",
}
"""Summaries of the errors that a retry does not fix, by a pattern in the tool's message."""
_OUTAGE = re.compile(
    r"(status|StatusCode|from registry):? (5\d\d|429)\b|too many requests|toomanyrequests:|unexpected EOF|x509: "
)
"""Errors that say nothing about the image, even if an error page contains one of `_REFUSALS`."""

T = TypeVar("T")
Digest = Annotated[str, Meta(pattern=r"^sha256:[0-9a-f]{64}$(?!\n)")]


class PullFailed(PrestartFailed):
    """An image cannot be pulled."""


class SourceUnavailable(PullFailed):
    """The registry did not respond, or responded with an error that says nothing about the image."""


class DiskFault(PullFailed):
    """The node's disk is full or failing."""


class WrongPlatform(PullFailed):
    """The image lacks the architecture that the job asks for, or the node cannot run it."""

    def __init__(self, reason: str, hint: str = f"use an image for linux/{ARCHITECTURE}") -> None:
        self._reason = "".join(filter(str.isprintable, reason[:300]))  # a registry chooses the platforms' names
        self._hint = hint
        super().__init__(f"{self._reason}; {hint}")

    @classmethod
    def not_emulated(cls, platforms: str) -> WrongPlatform:
        """Return the error for an image that has only these foreign platforms."""
        reason = f"the image is for {platforms}, which this {ARCHITECTURE} node does not emulate"
        return cls(reason, f"use an image for linux/{ARCHITECTURE}, or install qemu-user-static on the host")

    @classmethod
    def not_as_requested(cls, platforms: str, architecture: str) -> WrongPlatform:
        """Return the error for an image that lacks the job's architecture."""
        reason = f"the image is for {platforms}, but the job asks for linux/{architecture}"
        return cls(reason, "change its platform or its image")

    def describe(self, image: str) -> ForeignImage:
        """Return the refusal for a chaos harness."""
        return ForeignImage(image, refusal=self._reason, hint=self._hint)


class Descriptor(Struct, frozen=True):
    """A reference to a blob (OCI image specification, descriptor.md)."""

    digest: Digest
    size: Annotated[int, Meta(ge=0)]
    platform: dict[str, Any] = {}

    @property
    def file_name(self) -> str:
        """The blob's name in a layout."""
        return self.digest.removeprefix("sha256:")


class Manifest(Struct, frozen=True):
    """An image manifest, or an index of `manifests` for several platforms."""

    config: Descriptor | None = None
    layers: Annotated[tuple[Descriptor, ...], Meta(max_length=LAYERS_MAX)] = ()
    manifests: tuple[Descriptor, ...] = ()


class Healthcheck(Struct, frozen=True, rename="pascal"):
    """An image's ``HEALTHCHECK`` (Docker image specification). Durations are in nanoseconds, and 0 means unset."""

    test: tuple[str, ...] | None = None
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    start_interval: int = 0
    retries: int = 0


class ImageConfig(Struct, frozen=True, rename="pascal"):
    """An image's defaults for its process (OCI image specification, config.md)."""

    entrypoint: tuple[str, ...] | None = None
    cmd: tuple[str, ...] | None = None
    env: tuple[str, ...] | None = None
    user: str | None = None
    working_dir: str | None = None
    stop_signal: str | None = None
    volumes: dict[str, Any] | None = None


class _DockerConfig(Struct, frozen=True, rename="pascal"):
    healthcheck: Healthcheck | None = None


class _DockerConfigBlob(Struct, frozen=True):
    config: _DockerConfig | None = None


class _Login(Struct, frozen=True):
    auth: str = ""
    username: str = ""
    password: str = ""
    identitytoken: str = ""


class _ConfigBlob(Struct, frozen=True):
    architecture: str = ARCHITECTURE
    os: str = "linux"
    config: ImageConfig | None = None


def missing_packages() -> list[str]:
    """Return the packages to install before this node can pull images."""
    return [package for tool, package in TOOLS.items() if shutil.which(tool) is None]


def credentials(docker_config: bytes, what: str) -> dict[str, RegistryAuth]:
    """Return the ``auths`` of a Docker config. The rest is dropped, because it can name programs to run."""
    try:
        auths = msgspec.json.decode(docker_config or b"{}", type=dict[str, Any]).get("auths", {})
        logins = msgspec.convert(auths, dict[str, _Login])
    except msgspec.DecodeError:
        raise PullFailed(f'{what} is not a Docker config of the form {{"auths": {{...}}}}') from None
    return {
        key: {
            "auth": login.auth or base64.b64encode(f"{login.username}:{login.password}".encode()).decode(),
            "identitytoken": login.identitytoken,
        }
        for key, login in logins.items()
    }


def credentials_for(auths: dict[str, RegistryAuth], registry: str) -> dict[str, RegistryAuth]:
    """Return the entries for one registry. Keys may be URLs, as ``docker login`` writes them."""
    hosts = {key: key.split("://")[-1].partition("/")[0] for key in auths}
    return {key: auths[key] for key, host in hosts.items() if registry_name(host) == registry}


async def run_tool(*command: str | Path, home: Path | None = None, fds: Sequence[int] = ()) -> bytes:
    """Run a program and return its output. It is killed if the call is cancelled or the agent dies.

    Raises:
        PullFailed: It failed, or printed more than `DOCUMENT_BYTES_MAX`.
    """
    environment = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
    environment |= {"HOME": str(home), "TMPDIR": str(home)} if home else {}
    with _memory_file() as errors:
        process = await asyncio.create_subprocess_exec(
            "setpriv",
            "--pdeathsig",
            "KILL",
            "prlimit",
            f"--data={TOOL_MEMORY_BYTES_MAX}",
            *map(str, command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=environment,
            cwd=home,
            pass_fds=fds,
        )
        assert process.stdout is not None, "it is a pipe"
        try:
            await process.stdout.readexactly(DOCUMENT_BYTES_MAX)
            raise PullFailed(f"{command[0]} printed more than {DOCUMENT_BYTES_MAX} bytes")
        except asyncio.IncompleteReadError as end:
            if await process.wait() == 0:
                return end.partial
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        errors.seek(max(0, errors.seek(0, os.SEEK_END) - 4096))
        last = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
    raise tool_error(str(command[0]), last or f"exit status {process.returncode}")


def tool_error(tool: str, line: str) -> PullFailed:
    """Classify the last line that a failed tool printed. A mirror may lack an image, so its response is only a note."""
    text = re.sub(r'^.*? level=\w+ msg="(.*)"$', r"\1", line).replace('\\"', '"')
    mirror, _, text = text.rpartition("]): ") if "Mirrors also failed" in text else ("", "", text)
    message = "".join(c for c in text if c.isascii() and c.isprintable()).strip()[-240:]
    if names_disk_fault(text) and not _OUTAGE.search(text):
        return DiskFault(f"{tool}: {message}")
    if summary := _refusal(text):
        return PullFailed(f"{summary} ({message})")
    if mirror:
        return SourceUnavailable(f"mirror: {_refusal(mirror) or 'unavailable'}; registry: {message}")
    return (SourceUnavailable if tool == "skopeo" else PullFailed)(f"{tool}: {message}")


def _refusal(text: str) -> str:
    if _OUTAGE.search(text):
        return ""
    return next((summary for pattern, summary in _REFUSALS.items() if re.search(pattern, text, re.IGNORECASE)), "")


class Puller:
    """The steps of one pull. All files go into the empty directory `staging`. Every step raises PullFailed.

    Args:
        reference: The image.
        auths: The job's credentials. They override the credentials in ``images.auth_file``.
        staging: The directory.
        settings: The agent's settings for images.
    """

    def __init__(
        self, reference: ImageReference, auths: dict[str, RegistryAuth], staging: Path, settings: ImagesSection
    ) -> None:
        self._reference = reference
        self._layout = f"oci:{reference.path}:{reference.tag}"
        """skopeo's name for the image, if it is in a layout."""
        self._auths = auths
        self._platform = ""
        """The platform that was chosen from an index."""
        self._staging = staging
        self._settings = settings

    async def resolve(self, architecture: str = "") -> tuple[str, str, Manifest]:
        """Return the digest that the reference has on all platforms, and the digest and manifest for the chosen one."""
        if self._reference.digest and not self._reference.registry:
            await self._select_in_layout(self._reference.digest)
        data = await self._skopeo("inspect", "--raw", self._source(self._reference.digest))
        source_digest = _digest(data)
        if self._reference.digest not in ("", source_digest):
            raise PullFailed("the content does not match its digest")
        manifest = _decode(data, Manifest, "manifest")
        if manifest.manifests:
            platforms = {
                f"{m.platform.get('os')}/{m.platform.get('architecture')}": m for m in manifest.manifests[::-1]
            }
            self._platform = await self._choose_platform(sorted(platforms), architecture)
            chosen = platforms[self._platform]
            if self._reference.registry:
                data = await self._skopeo("inspect", "--raw", self._source(chosen.digest))
            else:  # skopeo cannot address a layout by digest
                data = _read(Path(self._reference.path, "blobs/sha256", chosen.file_name))
            manifest = _decode(data, Manifest, "manifest")
        if manifest.config is None:
            raise PullFailed("the manifest is neither an OCI nor a Docker schema 2 image")
        return source_digest, _digest(data), manifest

    async def _choose_platform(self, offered: Sequence[str], architecture: str) -> str:
        """Return the platform of the job's `architecture`, or else a native one, or else an emulated one."""
        if architecture:
            if f"linux/{architecture}" not in offered:
                raise WrongPlatform.not_as_requested(", ".join(offered), architecture)
            offered = [f"linux/{architecture}"]
        for platform in PLATFORMS:
            if platform in offered:
                return platform
        for foreign in MACHINES:
            if f"linux/{foreign}" in offered and await can_emulate(foreign, self._staging):
                return f"linux/{foreign}"
        raise WrongPlatform.not_emulated(", ".join(offered))

    async def download(self, digest: str) -> tuple[ImageConfig, str]:
        """Copy the blobs that `BLOBS` does not have yet, and return the image's configuration and architecture."""
        options = ("--quiet", "--remove-signatures", "--dest-compress-format", "gzip")  # umoci cannot read zstd
        # In a layout, skopeo chooses from the index itself.
        variant = [f"--override-arch={self._platform.removeprefix('linux/')}"] if "linux/" in self._platform else []
        await self._skopeo("copy", *options, *variant, self._source(digest), f"oci:{LAYOUT}:image")
        config = self._local_manifest().config
        assert config is not None, "skopeo wrote an image manifest"
        blob = _decode(_read(self._staging / BLOBS / config.file_name), _ConfigBlob, "configuration")
        # The configuration of a cross-built image often names the builder's architecture, so the index comes first.
        platform = self._platform or f"{blob.os}/{blob.architecture}"
        if platform not in (*PLATFORMS, *(f"linux/{foreign}" for foreign in MACHINES)):
            raise WrongPlatform(f"the image is for {platform}, not linux/{ARCHITECTURE}")
        return blob.config or ImageConfig(), platform.partition("/")[2]

    async def healthcheck(self, digest: str, manifest: Manifest) -> Healthcheck:
        """Read the health check from the original configuration. skopeo's conversion from Docker's format drops it."""
        assert manifest.config is not None, "`resolve` has checked it"
        copied = self._staging / BLOBS / manifest.config.file_name
        if copied.exists():
            data = _read(copied)
        else:
            data = await self._skopeo("inspect", "--config", "--raw", self._source(digest))
        config = _decode(data, _DockerConfigBlob, "configuration").config or _DockerConfig()
        return config.healthcheck or Healthcheck()

    async def unpack(self, uid_base: int) -> None:
        """Apply the layers to `ROOTFS`, adding `uid_base` to every owner, and make the result durable.

        Files whose owner is outside the node's range go to `NOBODY`. Images have such files by accident.
        """
        for layer in self._local_manifest().layers:
            await self._check_paths(layer)
        count = USER_ID_MAX + 1
        ranges = (f"0:{uid_base}:{count}", f"{count}:{count}:{UID_MAX - count}")
        maps = [f"--{kind}-map={id_range}" for kind in ("uid", "gid") for id_range in ranges]
        await self._run("umoci", "raw", "unpack", *maps, "--image", f"{LAYOUT}:image", ROOTFS)
        find = ["find", ROOTFS, "-type", "b,c", "-delete"]  # they would open the node's devices
        for test, tool in (("-uid", "chown"), ("-gid", "chgrp")):
            outside = ("(", test, f"-{uid_base}", "-o", test, f"+{uid_base + USER_ID_MAX}", ")")
            find += [",", "!", "-type", "b,c", *outside, "-exec", tool, "-h", f"+{uid_base + NOBODY}", "{}", "+"]
        await self._run(*find)
        await self._run("sync", "--file-system", ".")

    async def _check_paths(self, layer: Descriptor) -> None:
        """Reject a layer with ``..`` in a path. umoci would confine the file to the root, but silently."""
        await self._run("tar", "--list", "-P", "--index-file", "listing", "--file", f"{BLOBS}/{layer.file_name}")

        def check() -> None:
            with (self._staging / "listing").open("rb") as listing:
                while line := listing.readline(PATH_BYTES_MAX):
                    if not line.endswith(b"\n"):
                        raise PullFailed(f"layer {layer.digest[:19]} has a path that is too long")
                    if not _ESCAPES.isdisjoint(line[:-1].split(b"/")):
                        path = line.decode(errors="replace").strip()[:100]
                        raise PullFailed(f"layer {layer.digest[:19]} has a path outside the root: {path}")

        await asyncio.to_thread(check)
        (self._staging / "listing").unlink()

    def _local_manifest(self) -> Manifest:
        index = _decode(_read(self._staging / LAYOUT / "index.json"), Manifest, "index")
        return _decode(_read(self._staging / BLOBS / index.manifests[0].file_name), Manifest, "manifest")

    async def _select_in_layout(self, digest: str) -> None:
        """If the tag has moved, pull from a layout that lists only the pinned manifest. skopeo cannot name a digest."""
        with suppress(PullFailed):
            if _digest(await self._skopeo("inspect", "--raw", self._layout)) == digest:
                return
        blobs, source = Path(self._reference.path, "blobs"), self._staging / SOURCE
        if not (blobs / digest.replace(":", "/")).exists():
            raise PullFailed(f"this node's layout lacks {digest}, which the job's revision has pinned")
        data = _read(blobs / digest.replace(":", "/"))
        kind = "index" if _decode(data, Manifest, "manifest").manifests else "manifest"
        descriptor = {"mediaType": f"application/vnd.oci.image.{kind}.v1+json", "digest": digest, "size": len(data)}
        source.mkdir()
        (source / "blobs").symlink_to(blobs)
        (source / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [descriptor]}))
        self._layout = f"oci:{SOURCE}"

    def _source(self, digest: str) -> str:
        reference = self._reference
        if not reference.registry:
            return self._layout
        return f"docker://{ImageReference(reference.registry, reference.path, digest=digest) if digest else reference}"

    async def _run(self, *command: str, fds: Sequence[int] = ()) -> bytes:
        return await run_tool(*command, home=self._staging, fds=fds)

    async def _skopeo(self, action: str, *arguments: str) -> bytes:
        """Run skopeo. Credentials reach it through a file in memory."""
        with ExitStack() as stack:
            fds = []
            for text in (json.dumps({"auths": self._all_auths()}), self._registries_conf()):
                file = stack.enter_context(_memory_file(text))
                fds.append(file.fileno())
            auth, registries = (f"/proc/self/fd/{fd}" for fd in fds)
            policy = () if os.access(SIGNATURE_POLICY, os.F_OK) else ("--insecure-policy",)
            options = (*policy, "--registries-conf", registries, "--tmpdir", ".")
            return await self._run("skopeo", *options, action, "--authfile", auth, *arguments, fds=fds)

    def _all_auths(self) -> dict[str, RegistryAuth]:
        if not self._settings.auth_file:
            return self._auths
        node = credentials(_read(Path(self._settings.auth_file)), "images.auth_file")
        replaced = credentials_for(node, self._reference.registry) if self._auths else {}
        return {key: entry for key, entry in node.items() if key not in replaced} | self._auths

    def _registries_conf(self) -> str:
        """Return the registry's entry in the format of containers-registries.conf(5)."""
        registry = self._reference.registry
        text = ""
        for table, location in (("registry", registry), ("registry.mirror", self._settings.mirrors.get(registry))):
            if location:
                host = location.partition("/")[0]
                insecure = host in self._settings.insecure_registries or bool(_LOOPBACK.fullmatch(host))
                text += f"[[{table}]]\nlocation = {json.dumps(location)}\ninsecure = {json.dumps(insecure)}\n"
        return text


def _digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def _memory_file(text: str = "") -> BinaryIO:
    file = os.fdopen(linux_fds.memfd_create("image-pull"), "w+b", buffering=0)
    file.write(text.encode())
    return file


def _read(path: Path) -> bytes:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read(DOCUMENT_BYTES_MAX) or b""
    except OSError as error:
        raise PullFailed(f"cannot read {path}: {error.strerror}") from None


def _decode(data: bytes, document: type[T], what: str) -> T:
    try:
        return msgspec.json.decode(data, type=document)
    except msgspec.DecodeError as error:
        raise PullFailed(f"the image's {what} is invalid: {error}") from None

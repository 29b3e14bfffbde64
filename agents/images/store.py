"""The node's image cache.

::

    images/                     only root may enter, because images contain setuid files
      cache/ID/                 image.json, the blobs, the unpacked root file system and perhaps its microVM disk
      leases/ATTEMPT+ID         the attempt uses the image; this survives an agent restart
      tmp/                      pulls in progress and images being deleted

An image enters and leaves ``cache`` by one rename, so it is either complete or absent. Images share blobs through hard
links, so deleting one needs no reference counts.

A name is cached together with a *scope*: a hash of the job's credentials, or "" if the pull needed none from the job.
A job can use a cached name only with the same scope or "". Otherwise it must ask the registry.
A tag is also cached as ``NAME:TAG@DIGEST``. That name stays with its image when the tag moves.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from agents.images import owners
from agents.images.local_registry import LocalRegistry, RegistryAuth
from agents.images.pull import (
    BLOBS,
    ROOTFS,
    DiskFault,
    Healthcheck,
    ImageConfig,
    Manifest,
    Puller,
    PullFailed,
    SourceUnavailable,
    credentials_for,
    run_tool,
)
from agents.images.sharing import SharedCache
from agents.node.disk_space import HEADROOM_PERCENT, is_full
from agents.node.fingerprint import ARCHITECTURE
from agents.node.metrics import Operations
from agents.sandboxer.drivers.microvm import disk as microvm_disk
from agents.sandboxer.protocol import directory_name
from agents.sandboxer.spec import USER_ID_MAX
from agents.slots import SharedSlots
from cluster.config.settings import ImagesSection
from cluster.runtime.files import replace_file
from cluster.runtime.trees import removal_command
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.images import NODE_IMAGES_MAX, ImageReference, PullState
from scheduler.model.shares import namespace_of

log = structlog.get_logger(__name__)

CONCURRENT_PULLS_MAX = 6
RESOLVE_TIMEOUT_S = 60.0
RECHECK_TIMEOUT_S = 5.0
"""How long a start waits for the registry if the image is cached."""
PULL_S_MAX = 86_400
"""The limit for a pull that keeps making progress."""
UNPACK_TIMEOUT_S = 3600
"""The limit for unpacking an image, and for building its disk."""
FAILING_DOWNLOADS = 3
"""A pull is reported as failing after this many broken downloads. Each starts from nothing, so none may ever finish."""
POLL_S = 0.25
IDLE_S_MIN = 120.0
"""Unless the disk is full, an image is kept this long after its last use, so that a restart finds it."""
NAMES_MAX = 64
"""Names per image. The oldest is dropped first."""
METADATA = "image.json"
SHARED_FORMAT = 1
"""Raise it when `Image` or the result of unpacking changes. The shared cache outlives a version of Skerry."""
_PINNED = re.compile(r"(:[\w.-]+)@sha256:\w+$")


class Image(Struct):
    """A cached image, as stored in `METADATA`."""

    id: str
    repository: str = ""
    uid_base: int = -1
    config: ImageConfig = ImageConfig()
    size_bytes: int = 0
    """The image's disk usage. Shared blobs count in full."""
    names: list[tuple[str, str]] = []
    """(full name, scope) pairs."""
    healthcheck: Healthcheck = Healthcheck()
    architecture: str = ARCHITECTURE
    requested_architecture: str = ""
    """The job's choice, if it made one. A name leads to another image for each choice."""
    shared_key: str = ""
    fingerprint: int = 0
    """For the shared cache, whose copies are checked against it. See `owners.shift`."""

    @property
    def is_foreign(self) -> bool:
        """Whether it needs an emulator."""
        return self.architecture not in (ARCHITECTURE, "wasm")

    def is_for(self, uid_base: int, architecture: str) -> bool:
        """Return whether it was pulled for this UID range and this choice of architecture."""
        return (self.uid_base, self.requested_architecture) == (uid_base, architecture)

    def digest_of(self, reference: ImageReference) -> str:
        """Return the digest through which a reference last led to this image, or "" if that is not known."""
        pinned = (name.rpartition("@") for name, _ in reversed(self.names))
        return reference.digest or next((digest for tag, _, digest in pinned if tag == str(reference)), "")


@dataclass(slots=True)
class _Pull:
    """A pull, shared by the attempts of one namespace that wait for it. `allocation` began it."""

    allocation: str
    reference: ImageReference
    auths: dict[str, RegistryAuth] = field(repr=False)
    scope: str
    uid_base: int
    local: LocalRegistry | None
    architecture: str
    task: asyncio.Task[Image] = field(init=False)
    waiters: int = 0
    status: str = ""
    image_id: str = ""


@dataclass(slots=True)
class _Downloads:
    """One attempt's downloads of an image that it does not have yet."""

    current: _Pull | None = None
    failures: int = 0
    last_error: str = ""


class ImageStore:
    """Pull images into `directory`, track their users and delete the least recently used ones."""

    def __init__(self, directory: Path, settings: ImagesSection) -> None:
        self._settings = settings
        self._cache, self._leases, self._tmp = (directory.absolute() / name for name in ("cache", "leases", "tmp"))
        for path in (directory, self._cache, self._leases, self._tmp):
            path.mkdir(0o700, exist_ok=True)
        directory.chmod(0o700)
        paths = sorted(self._cache.iterdir(), key=lambda path: path.stat().st_mtime)
        self._images = {path.name: _load(path) for path in paths}
        self._used_s = {path.name: path.stat().st_mtime for path in paths}
        self._staging: set[Path] = set()
        self.pulls = Operations()
        self._pulls: dict[tuple[str, str, str, int, str], _Pull] = {}
        self._downloads: dict[Key, dict[ImageReference, _Downloads]] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._slots = SharedSlots(CONCURRENT_PULLS_MAX)
        self._shared = SharedCache(settings.shared_dir, settings.cache_bytes)

    def get(self, image_id: str) -> Image | None:
        """Return a cached image by its ID."""
        return self._images.get(image_id)

    def rootfs(self, image: Image) -> Path:
        """Return the directory of an unpacked image."""
        return self._cache / image.id / ROOTFS

    def names(self) -> tuple[str, ...]:
        """Return the names of the largest images, sorted."""
        by_size = sorted(self._images.values(), key=lambda image: -image.size_bytes)
        names = dict.fromkeys(_PINNED.sub(r"\1", name) for image in by_size for name, _ in image.names)
        return tuple(sorted(list(names)[:NODE_IMAGES_MAX]))

    def pull_state(self, key: Key) -> PullState | None:
        """Return how an attempt's pulls are going, or None if it has none that a registry has responded to."""
        images = self._downloads.get(key, {}).values()
        if any(downloads.failures >= FAILING_DOWNLOADS for downloads in images):
            return "failing"
        return "active" if any(downloads.current and downloads.current.status for downloads in images) else None

    async def acquire(
        self,
        key: Key,
        reference: ImageReference,
        *,
        policy: str,
        auths: dict[str, RegistryAuth],
        uid_base: int,
        progress: Callable[[str], None],
        local: LocalRegistry | None = None,
        architecture: str = "",
    ) -> Image:
        """Return an image, pulling it if necessary, and keep it until `collect` sees that attempt `key` has ended.

        Args:
            key: The attempt.
            reference: The image.
            policy: The ``imagePullPolicy``.
            auths: The ``auths`` of the job's Docker config.
            uid_base: The host UID of the image's root.
            progress: Called with a percentage or a phase, such as ``unpacking``.
            local: The registry to pull from instead of the one that `reference` names.
            architecture: The one to choose from an index, or "" for the best that the node can run.

        Raises:
            PullFailed: The image is not available.
        """
        auths = credentials_for(auths, reference.registry)
        scope = await asyncio.to_thread(_scope, auths, reference.registry) if auths else ""
        image = None if policy == "Always" else self._find(reference, scope, uid_base, architecture)
        if image is None and policy == "Never":
            raise PullFailed("it is not on this node, and imagePullPolicy is Never")
        if image is None:
            downloads = self._downloads.setdefault(key, {}).setdefault(reference, _Downloads())
            pull = _Pull(key[0], reference, auths, scope, uid_base, local, architecture)
            image = await self._join(pull, downloads, progress)
        self._downloads.get(key, {}).pop(reference, None)
        (self._leases / f"{directory_name(*key)}+{image.id}").touch()
        return image

    async def build_disk(self, image: Image, allocation: str) -> None:
        """Give an acquired image the disk that microVMs need, unless it has one. Raises PullFailed."""
        rootfs = self.rootfs(image)
        path = Path(microvm_disk.path_of(str(rootfs)))
        async with self._turn_to_build(image.id, allocation, is_built=path.exists) as must_build:
            if not must_build:
                return
            self._check_size(image.size_bytes)
            async with asyncio.timeout(UNPACK_TIMEOUT_S):
                await run_tool(sys.executable, "-I", "-S", microvm_disk.__file__, rootfs, str(image.uid_base))
            image.size_bytes += (await asyncio.to_thread(path.stat)).st_size
            _save(rootfs.parent, image)

    @asynccontextmanager
    async def _turn_to_build(self, image_id: str, allocation: str, is_built: Callable[[], bool]) -> AsyncIterator[bool]:
        """Yield whether the caller must build something of an image. If so, it holds a slot and the image's lock.

        The image's lock is not held while waiting for a slot, or one namespace's queue would hold up the others.
        """
        image_lock = self._locks.setdefault(image_id, asyncio.Lock())
        # Many attempts need the same image, and must not take a slot each.
        async with self._locks.setdefault(f"{namespace_of(allocation)}/{image_id}", asyncio.Lock()):
            async with image_lock:
                was_built = is_built()
            if was_built:
                yield False
            else:
                async with self._slots.hold(allocation), image_lock:
                    yield not is_built()

    def _find(self, reference: ImageReference, scope: str, uid_base: int, architecture: str) -> Image | None:
        images = [
            image
            for image in self._images.values()
            if image.is_for(uid_base, architecture) and image.digest_of(reference)
        ]
        return next(
            (image for owner in (scope, "") for image in images if (str(reference), owner) in image.names), None
        )

    async def _join(self, new: _Pull, downloads: _Downloads, progress: Callable[[str], None]) -> Image:
        """Wait for an equal pull, or start `new`. The last waiter to leave cancels it."""
        key = (namespace_of(new.allocation), str(new.reference), new.scope, new.uid_base, new.architecture)
        pull = self._pulls.setdefault(key, new)
        if pull is new:
            pull.task = asyncio.create_task(self._pull(pull))
        pull.waiters += 1
        downloads.current = pull
        try:
            while not pull.task.done():
                progress("; ".join(filter(None, (pull.status, downloads.last_error))))
                await asyncio.wait([pull.task], timeout=POLL_S)
            return pull.task.result()
        except PullFailed as error:
            downloads.failures += bool(pull.status)
            downloads.last_error = f"retrying after: {''.join(filter(str.isprintable, str(error)))[-100:]}"
            raise
        finally:
            downloads.current = None
            pull.waiters -= 1
            if not pull.waiters:
                del self._pulls[key]
                pull.task.cancel()

    async def _pull(self, pull: _Pull) -> Image:
        staging = Path(tempfile.mkdtemp(dir=self._tmp))
        self._staging.add(staging)
        cached = self._find(pull.reference, pull.scope, pull.uid_base, pull.architecture)
        pull.image_id = cached.id if cached else ""
        timeout_s = RECHECK_TIMEOUT_S if cached and pull.local is None else RESOLVE_TIMEOUT_S
        timeout_s = min(timeout_s, self._settings.pull_timeout_s)
        began_ns = time.monotonic_ns()
        try:
            async with asyncio.timeout(PULL_S_MAX):
                image = await self._fetch(pull, staging, timeout_s)
        except TimeoutError:
            self.pulls.failures += 1
            raise SourceUnavailable(f"it took longer than {PULL_S_MAX} s") from None
        except PullFailed as error:
            self.pulls.failures += 1
            is_outage = isinstance(error, SourceUnavailable) and pull.local is None  # a pushed tag may have moved
            if not is_outage or cached is None or cached.id not in self._images:
                raise
            log.warning("registry unavailable, using the cached image", image=str(pull.reference), why=str(error))
            pull.image_id = cached.id
            return cached
        else:
            self.pulls.durations.observe(time.monotonic_ns() - began_ns)
            return image
        finally:
            self._staging.discard(staging)  # `collect` deletes the leftovers

    async def _fetch(self, pull: _Pull, staging: Path, resolve_timeout_s: float) -> Image:
        reference = pull.reference
        puller = Puller(reference, pull.auths, staging, self._settings)
        if pull.local is not None:
            settings = replace(self._settings, insecure_registries=(pull.local.address,))
            puller = Puller(pull.local.locate(reference), pull.local.auths(), staging, settings)
        try:
            async with asyncio.timeout(resolve_timeout_s):
                source_digest, digest, manifest = await puller.resolve(pull.architecture)
        except TimeoutError:
            raise SourceUnavailable(f"no response within {resolve_timeout_s:g} s") from None
        # The repository is part of the ID. Otherwise a copy of a private manifest, served elsewhere, would unlock it.
        repository = f"{reference.registry}/{reference.path}"
        pull.image_id = _id_of(f"{repository}@{digest}+{pull.uid_base}{pull.architecture}")
        pull.status = "waiting for other pulls"

        def is_cached() -> bool:
            cached = self._images.get(pull.image_id)
            return cached is not None and cached.uid_base == pull.uid_base  # otherwise it is damaged

        async with self._turn_to_build(pull.image_id, pull.allocation, is_cached) as must_build:
            if must_build:
                # The repository has just served the manifest, so this job may read the image.
                key = f"unpacked {SHARED_FORMAT} {repository} {source_digest} {digest} {pull.architecture}"
                async with self._shared.turn(key):
                    image = await self._restore(pull, staging, key)
                    if image is None:
                        image = Image(pull.image_id, repository, requested_architecture=pull.architecture)
                        await self._build(pull, puller, staging, image, digest, manifest)
                        await self._share(staging, image, key)
                self._add(staging, image)
                log.info("image pulled", image=str(reference), digest=digest, size_bytes=image.size_bytes)
        image = self._images[pull.image_id]
        for alias in (reference, replace(reference, digest=source_digest)):
            self._name(image, (str(alias), pull.scope))
        return image

    async def _restore(self, pull: _Pull, staging: Path, key: str) -> Image | None:
        """Copy an image from the shared cache into `staging`, or return None."""
        if not self._shared.directory:
            return None
        pull.status = "unpacking"
        copy = Path(tempfile.mkdtemp(dir=self._tmp))
        self._staging.add(copy)
        try:
            if not await self._shared.restore(key, copy):
                return None
            image = msgspec.json.decode((copy / METADATA).read_bytes(), type=Image)
            self._check_size(image.size_bytes)
            if await _shift_owners(copy, image.uid_base, pull.uid_base) != image.fingerprint:
                raise PullFailed("its files have changed")
            await run_tool("sync", "--file-system", copy)
            (copy / ROOTFS).rename(staging / ROOTFS)
        except (OSError, PullFailed, msgspec.DecodeError) as error:  # an ordinary pull may work, or will say why not
            log.warning("cannot copy the image from the shared cache", image=str(pull.reference), why=str(error))
            return None
        finally:
            self._staging.discard(copy)
        log.info("image copied from the shared cache", image=str(pull.reference))
        return replace(image, id=pull.image_id, uid_base=pull.uid_base, names=[])

    async def _share(self, staging: Path, image: Image, key: str) -> None:
        if not self._shared.directory:
            return
        try:
            image.shared_key, image.fingerprint = key, await _shift_owners(staging, image.uid_base, image.uid_base)
            _save(staging, image)
            await self._shared.store(key, staging, (ROOTFS, METADATA), image.size_bytes)
        except (OSError, PullFailed) as error:
            log.warning("cannot add the image to the shared cache", image=image.repository, why=str(error))

    async def _build(
        self, pull: _Pull, puller: Puller, staging: Path, image: Image, digest: str, manifest: Manifest
    ) -> None:
        """Download and unpack into `staging`, while watching its size, and fill in `image`."""
        total_bytes = sum(layer.size for layer in manifest.layers)
        self._check_size(total_bytes)
        self._link_blobs(staging, image.repository, manifest)
        image.uid_base, pull.status = pull.uid_base, "0%"

        async def work() -> None:
            image.config, image.architecture = await puller.download(digest)
            image.healthcheck = await puller.healthcheck(digest, manifest)
            pull.status = "unpacking"
            try:
                async with asyncio.timeout(UNPACK_TIMEOUT_S):
                    await puller.unpack(pull.uid_base)
            except TimeoutError:
                raise PullFailed(f"unpacking took longer than {UNPACK_TIMEOUT_S} s") from None

        advanced_s, timeout_s = time.monotonic(), self._settings.pull_timeout_s
        task = asyncio.create_task(work())
        try:
            while True:
                done, _ = await asyncio.wait([task], timeout=POLL_S if pull.status != "unpacking" else 4 * POLL_S)
                if done:
                    task.result()
                previous_bytes, measured_s = image.size_bytes, time.monotonic()
                # File systems allocate blocks in advance, so only the files' lengths show a slow download.
                unit = "--block-size=1" if pull.status == "unpacking" else "--bytes"
                with suppress(PullFailed):  # du fails if a file disappears during its walk
                    image.size_bytes = int((await run_tool("du", "-sx", unit, staging)).split()[0])
                self._check_size(image.size_bytes)
                if done:
                    return
                if pull.status == "unpacking":
                    continue
                pull.status = f"{min(99, 100 * image.size_bytes // max(1, total_bytes))}%"
                if image.size_bytes != previous_bytes:
                    advanced_s = time.monotonic()
                elif measured_s - advanced_s > timeout_s:
                    why = f"the download stalled at {pull.status}: no data for {timeout_s} s (images.pull_timeout_s)"
                    raise SourceUnavailable(why)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _add(self, staging: Path, image: Image) -> None:
        _save(staging, image)
        path = self._cache / image.id
        if self.rootfs(image).is_dir():  # only the metadata was damaged, and workloads may be using the files
            _save(path, image)
        else:
            with suppress(FileNotFoundError):
                path.rename(self._tmp / f"{image.id}-{time.time_ns()}")
            staging.rename(path)
        self._images[image.id], self._used_s[image.id] = image, time.time()

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._settings.image_bytes_max:
            raise PullFailed(f"it is larger than images.image_bytes_max ({self._settings.image_bytes_max})")
        if is_full(self._tmp):
            raise DiskFault("the node's disk is full")

    def _link_blobs(self, staging: Path, repository: str, manifest: Manifest) -> None:
        """Reuse the layers of public images and of the same repository."""
        (staging / BLOBS).mkdir(parents=True)
        wanted = {layer.file_name for layer in manifest.layers}
        for image in self._images.values():
            if image.repository == repository or any(not scope for _, scope in image.names):
                with suppress(OSError):
                    for name in wanted.intersection(os.listdir(self._cache / image.id / BLOBS)):
                        os.link(self._cache / image.id / BLOBS / name, staging / BLOBS / name)
                        wanted.remove(name)

    def _name(self, image: Image, name: tuple[str, str]) -> None:
        """Move a name to `image`."""
        if name in image.names:
            return
        for other in self._images.values():
            if name in other.names and other.is_for(image.uid_base, image.requested_architecture):
                other.names.remove(name)
                _save(self._cache / other.id, other)
        image.names = [*image.names, name][-NAMES_MAX:]
        _save(self._cache / image.id, image)

    async def collect(self, live: frozenset[Key]) -> None:
        """End the leases of attempts other than `live`, evict images and delete the remains of failed pulls."""
        attempts, now_s = {directory_name(*key) for key in live}, time.time()
        self._downloads = {key: images for key, images in self._downloads.items() if key in live}
        in_use = {pull.image_id for pull in self._pulls.values()}
        for lease in self._leases.iterdir():
            attempt, _, image_id = lease.name.partition("+")
            if attempt in attempts:
                in_use.add(image_id)
                continue
            lease.unlink()
            if image_id in self._images:
                self._used_s[image_id] = now_s
                os.utime(self._cache / image_id)
        for image_id in [image_id for image_id in self._images if self._used_s[image_id] > now_s]:
            self._used_s[image_id] = now_s  # the clock was set back
            os.utime(self._cache / image_id)
        unused = sorted(self._images.keys() - in_use, key=self._used_s.__getitem__)
        for image_id in unused:
            idle = now_s - self._used_s[image_id] >= IDLE_S_MIN
            too_large = sum(image.size_bytes for image in self._images.values()) > self._settings.cache_bytes
            short = is_full(self._cache) or (idle and self._is_short())
            if not (short or (idle and too_large)):
                break
            # The rename is atomic, so a crash never leaves a half-deleted image in the cache.
            (self._cache / image_id).rename(self._tmp / f"{image_id}-{time.time_ns()}")
            log.info("image evicted", names=sorted({name for name, _ in self._images.pop(image_id).names}))
            del self._used_s[image_id]
            if short:
                break  # the next call sees how much this has freed
        if garbage := [path for path in self._tmp.iterdir() if path not in self._staging]:
            await run_tool(*removal_command(*garbage[:256]))

    def _is_short(self) -> bool:
        disk = shutil.disk_usage(self._cache)
        return disk.free * 100 < disk.total * HEADROOM_PERCENT


def share_images(directory: Path, settings: ImagesSection) -> None:
    """Move the images of a node's store to the shared cache. The node and its workloads must have stopped for good."""
    shared = SharedCache(settings.shared_dir, settings.cache_bytes)
    for path in directory.glob("cache/*"):
        image = _load(path)
        if image.shared_key:
            with suppress(OSError):
                shared.keep_spare(image.shared_key, path, image.size_bytes)


async def _shift_owners(directory: Path, old_base: int, new_base: int) -> int:
    ranges = map(str, (old_base, new_base, USER_ID_MAX + 1))
    return int(await run_tool(sys.executable, "-I", "-S", owners.__file__, ROOTFS, *ranges, home=directory))


def _id_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _scope(auths: dict[str, RegistryAuth], registry: str) -> str:
    """Hash credentials, slowly, because the result is stored on disk."""
    return hashlib.scrypt(json.dumps(auths, sort_keys=True).encode(), salt=registry.encode(), n=1 << 13, r=8, p=1).hex()


def _load(path: Path) -> Image:
    """Read an image's metadata. A damaged image has no name and no UID range, so it is pulled again or deleted."""
    with suppress(OSError, msgspec.DecodeError):
        image = msgspec.json.decode((path / METADATA).read_bytes(), type=Image)
        if image.id == path.name and (path / ROOTFS).is_dir():
            return image
    return Image(path.name)


def _save(path: Path, image: Image) -> None:
    replace_file(path / METADATA, msgspec.json.encode(image), is_durable=True)

"""The prestart hook that writes secret, config map, downward API and projected volumes to a tmpfs.

The files are in ``/dev/shm/skerry-secrets-NODE-RANDOM/ATTEMPT/CONTAINER/VOLUME``, which needs no privileges. Only the
agent's user can enter the top directory. A workload sees just its own volumes, as read-only bind mounts.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from agents.hooks import Launch, NodeFault, PrestartFailed, sub_path_of
from agents.sandboxer.protocol import MAIN, directory_name
from agents.sandboxer.spec import Mount
from agents.sandboxer.start_errors import is_node_error
from agents.secrets import ATTEMPT_BYTES_MAX
from agents.security_context import apply_security_context
from scheduler.model.agent_protocol import Key
from scheduler.model.secrets import CONFIG_MAP, SECRET
from scheduler.model.task import NamedContainer, ProjectedVolume

MEMORY_DIRECTORY: Final = Path("/dev/shm")  # noqa: S108  only private directories are used in it
ENTRIES_MAX: Final = 2048
"""The files and directories of one container. A task can repeat a key under many paths, in many volumes."""
DEPTH_MAX: Final = 32


class _File(NamedTuple):
    path: str
    data: bytes
    mode: int | None


class SecretFiles:
    """Write and remove the files of one node, which is identified by its data directory.

    It runs after the image hook, because the files belong to the user that the image selects.
    """

    def __init__(self, data_dir: Path, parent: Path = MEMORY_DIRECTORY) -> None:
        self._parent = parent
        self._prefix = f"skerry-secrets-{hashlib.sha256(os.fsencode(data_dir.resolve())).hexdigest()[:16]}-"
        self._roots = [path for path in sorted(parent.glob(f"{self._prefix}*")) if _is_private(path)]
        self._turn = asyncio.Lock()

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        mounted = {mount.name for mount in launch.container.volume_mounts}
        sources = {
            volume.name: source
            for volume in launch.assignment.workload.task.volumes
            if volume.name in mounted and (source := volume.as_projected())
        }
        _check_size(launch, sources.values())
        for mount in launch.container.volume_mounts:
            if source := sources.get(mount.name):
                sub_path = sub_path_of(mount, launch)
                try:
                    async with self._turn:  # all starts together write one volume per iteration of the event loop
                        await asyncio.sleep(0)
                        directory = self._directory(launch) / mount.name
                        if not directory.exists():
                            _write_volume(directory, source, launch)
                except OSError as error:
                    failure = NodeFault if is_node_error(error) else PrestartFailed
                    raise failure(f"cannot write volume {mount.name} to {self._parent}: {error}") from None
                if sub_path and not (directory / sub_path).exists():
                    if _is_optional(source):
                        continue
                    raise PrestartFailed(f"volume {mount.name} has no file {sub_path} for subPath")
                launch.mounts.append(Mount(str(directory), mount.mount_path, read_only=True, sub_path=sub_path))

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        for _ in self._remove(live):
            await asyncio.sleep(0)

    def remove_except(self, live: frozenset[Key] = frozenset()) -> None:
        """Remove the files of all attempts other than `live`, and the top directory once it is empty."""
        for _ in self._remove(live):
            pass

    def _remove(self, live: frozenset[Key]) -> Iterator[None]:
        """Yield after each attempt. They are listed first, while `live` is current."""
        kept = {directory_name(*key) for key in live} if self._roots else set()
        ended = [path for root in filter(_is_private, self._roots) for path in root.glob("*") if path.name not in kept]
        for attempt in ended:
            shutil.rmtree(attempt, ignore_errors=True)
            yield
        for root in filter(_is_private, self._roots):
            with contextlib.suppress(OSError):  # it is not empty
                root.rmdir()
        self._roots = list(filter(_is_private, self._roots))

    def _directory(self, launch: Launch) -> Path:
        """Return the directory for the volumes of one container. Raises OSError."""
        self._roots = list(filter(_is_private, self._roots))
        if not self._roots:
            if not _is_tmpfs(self._parent):
                raise OSError("it is not a tmpfs, and secrets must not reach a disk")
            self._roots.append(Path(tempfile.mkdtemp(prefix=self._prefix, dir=self._parent)))
        container = launch.container.name if isinstance(launch.container, NamedContainer) else MAIN
        return self._roots[0] / directory_name(launch.assignment.allocation, launch.assignment.epoch) / container


def _is_optional(volume: ProjectedVolume) -> bool:
    """Return whether a file may be missing from a volume."""
    objects = (source.secret or source.config_map for source in volume.sources)
    return any(files.optional for files in objects if files)


def _files(volume: ProjectedVolume, launch: Launch) -> Iterator[_File]:
    """Yield the files of a volume. Of two with the same path, the later one counts."""
    for source in volume.sources:
        if files := source.secret or source.config_map:
            values = launch.objects[SECRET if source.secret else CONFIG_MAP, files.name]
            if files.items:
                yield from (_File(item.path, values[item.key], item.mode) for item in files.items if item.key in values)
            else:
                yield from (_File(key, data, None) for key, data in values.items())
        elif source.downward_api:
            assert launch.downward is not None, "the secrets hook runs first"
            for fact in source.downward_api.items:
                yield _File(fact.path, launch.downward(fact).encode(), fact.mode)


def _check_size(launch: Launch, volumes: Iterable[ProjectedVolume]) -> None:
    """Raise PrestartFailed if the files would take too much of the node's memory, or too long to write."""
    size_bytes = entries = 0
    for volume in volumes:
        directories: set[tuple[str, ...]] = set()
        for file in _files(volume, launch):
            parts = PurePath(file.path).parts
            size_bytes += len(file.data)
            entries += 1
            directories.update(parts[:depth] for depth in range(1, len(parts)))
            if size_bytes > ATTEMPT_BYTES_MAX or entries + len(directories) > ENTRIES_MAX or len(parts) > DEPTH_MAX:
                raise PrestartFailed(
                    f"its secret, config map and projected volumes exceed {ATTEMPT_BYTES_MAX >> 20} MiB or "
                    f"{ENTRIES_MAX} files and directories together, or a depth of {DEPTH_MAX}; mount fewer of them"
                )
        entries += len(directories)


def _write_volume(directory: Path, source: ProjectedVolume, launch: Launch) -> None:
    """Write a volume's files. The directory appears only when it is complete."""
    contexts = (launch.container.security_context, launch.assignment.workload.task.security_context)
    fs_group = next((each.fs_group for each in contexts if each is not None and each.fs_group is not None), None)
    partial = directory.with_name(f".{directory.name}")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    for path, data, mode in _files(source, launch):
        file = partial / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # the file of an earlier source may be read-only
        file.write_bytes(data)
        file.chmod((source.default_mode if mode is None else mode) | (0 if fs_group is None else stat.S_IRGRP))
    apply_security_context(launch)
    user = launch.spec.get("user", {})
    uid, gid = user.get("uid", 0), user.get("gid", 0) if fs_group is None else fs_group
    for entry in (partial, *partial.rglob("*")):
        if entry.is_dir():
            entry.chmod(0o755)
        if launch.uid_base:
            os.chown(entry, launch.uid_base + uid, launch.uid_base + gid)
    partial.rename(directory)


def _is_private(path: Path) -> bool:
    """Return whether `path` is a directory that only this user can enter. Anyone can create names next to it."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def _is_tmpfs(directory: Path) -> bool:
    """Return whether `directory` is on a tmpfs, according to /proc/self/mountinfo (proc(5))."""
    device = directory.stat().st_dev
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        if line.split()[2] == f"{os.major(device)}:{os.minor(device)}":
            return line.partition(" - ")[2].split()[0] in ("tmpfs", "ramfs")
    return False

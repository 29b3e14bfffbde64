"""The prestart hook that writes secret and config map volumes to a tmpfs.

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
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Final

from agents.hooks import Launch, NodeFault, PrestartFailed
from agents.sandboxer.protocol import MAIN, directory_name
from agents.sandboxer.spec import Mount
from agents.sandboxer.start_errors import is_node_error
from agents.secrets import ATTEMPT_BYTES_MAX
from agents.security_context import apply_security_context
from scheduler.model.agent_protocol import Key
from scheduler.model.secrets import Values, object_of
from scheduler.model.task import ConfigMapVolume, NamedContainer, SecretVolume, Volume

MEMORY_DIRECTORY: Final = Path("/dev/shm")  # noqa: S108  only private directories are used in it
ENTRIES_MAX: Final = 2048
"""The files and directories of one container. A task can repeat a key under many paths, in many volumes."""
DEPTH_MAX: Final = 32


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
        volumes = {volume.name: volume for volume in launch.assignment.workload.task.volumes}
        _check_size(launch, [volumes[name] for name in dict.fromkeys(m.name for m in launch.container.volume_mounts)])
        for mount in launch.container.volume_mounts:
            volume = volumes[mount.name]
            source = volume.secret or volume.config_map
            if source and (key := object_of(volume)):
                try:
                    async with self._turn:  # all starts together write one volume per iteration of the event loop
                        await asyncio.sleep(0)
                        directory = self._directory(launch) / volume.name
                        if not directory.exists():
                            _write_volume(directory, source, launch.objects[key], launch)
                except OSError as error:
                    failure = NodeFault if is_node_error(error) else PrestartFailed
                    raise failure(f"cannot write volume {volume.name} to {self._parent}: {error}") from None
                if mount.sub_path and not (directory / mount.sub_path).exists():
                    if source.optional:
                        continue
                    raise PrestartFailed(f"volume {volume.name} has no file {mount.sub_path} for subPath")
                launch.mounts.append(Mount(str(directory), mount.mount_path, read_only=True, sub_path=mount.sub_path))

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


def _files(source: SecretVolume | ConfigMapVolume, values: Values) -> list[tuple[str, str, int | None]]:
    """Return (key, path, mode) for each file of a volume."""
    files = [(item.key, item.path, item.mode) for item in source.items] or [(key, key, None) for key in values]
    return [file for file in files if file[0] in values]


def _check_size(launch: Launch, volumes: list[Volume]) -> None:
    """Raise PrestartFailed if the files would take too much of the node's memory, or too long to write."""
    size_bytes = entries = 0
    for volume in volumes:
        source = volume.secret or volume.config_map
        if source and (name := object_of(volume)):
            created: set[tuple[str, ...]] = set()
            for key, path, _ in _files(source, launch.objects[name]):
                parts = PurePath(path).parts
                size_bytes += len(launch.objects[name][key])
                created.update(parts[: depth + 1] for depth in range(len(parts)))
                if size_bytes > ATTEMPT_BYTES_MAX or entries + len(created) > ENTRIES_MAX or len(parts) > DEPTH_MAX:
                    raise PrestartFailed(
                        f"its secret and config map volumes exceed {ATTEMPT_BYTES_MAX >> 20} MiB or {ENTRIES_MAX} "
                        f"files and directories together, or a depth of {DEPTH_MAX}; mount fewer of them"
                    )
            entries += len(created)


def _write_volume(directory: Path, source: SecretVolume | ConfigMapVolume, values: Values, launch: Launch) -> None:
    """Write a volume's files. The directory appears only when it is complete."""
    contexts = (launch.container.security_context, launch.assignment.workload.task.security_context)
    fs_group = next((each.fs_group for each in contexts if each is not None and each.fs_group is not None), None)
    partial = directory.with_name(f".{directory.name}")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    for key, path, mode in _files(source, values):
        file = partial / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(values[key])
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

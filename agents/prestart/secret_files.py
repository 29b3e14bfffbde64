"""The prestart hook that writes secret, config map, downward API and projected volumes to a tmpfs.

The files are in ``/dev/shm/skerry-secrets-NODE-RANDOM/ATTEMPT/CONTAINER/VOLUME``, which needs no privileges. Only the
agent's user can enter the top directory. A workload sees just its own volumes, as read-only bind mounts.

With ``config_updates: live``, a volume has the layout that programs written for Kubernetes watch. Its files are in a
directory ``..VERSION``, the symlink ``..data`` leads there, and each top-level name is a symlink through ``..data``.
One rename of ``..data`` thus changes all files. A ``subPath`` gets a copy of its own, because removing the old version
would empty a directory that is mounted from it. It would also detach whatever is mounted inside it, so the mount points
of nested mounts are real files and directories beside the symlinks.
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
from typing import Final, NamedTuple

from agents.prestart.hooks import Launch, NodeFault, PrestartFailed, sub_path_of
from agents.prestart.secrets import ATTEMPT_BYTES_MAX
from agents.prestart.security_context import apply_security_context
from agents.sandboxer.messages import Mount
from agents.sandboxer.protocol import MAIN, directory_name
from agents.sandboxer.start_errors import is_node_error
from cluster.runtime.trees import remove_tree
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.containers.task import (
    Container,
    NamedContainer,
    ProjectedVolume,
    Volume,
    VolumeMount,
    containers_of,
)
from scheduler.model.secrets import CONFIG_MAP, SECRET, volume_needs

MEMORY_DIRECTORY: Final = Path("/dev/shm")  # noqa: S108  only private directories are used in it
ENTRIES_MAX: Final = 2048
"""The files and directories of one attempt. A task can repeat a key under many paths, in many volumes."""
DEPTH_MAX: Final = 32
DATA_LINK: Final = "..data"
INPUTS: Final = ".inputs"
"""The file of `agents.supervision.restart_inputs`, beside the directories of an attempt's containers."""


class File(NamedTuple):
    """A file of a volume, with its path in it."""

    path: str
    data: bytes
    mode: int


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
        task = launch.assignment.workload.task
        volumes = {volume.name: volume for volume in task.volumes}
        for mount in launch.container.volume_mounts:
            if source := volumes[mount.name].as_projected():
                sub_path = sub_path_of(mount, launch)
                try:
                    async with self._turn:  # all starts together write one volume per iteration of the event loop
                        await asyncio.sleep(0)
                        directory = self._provide(volumes[mount.name], mount, launch, is_part=bool(sub_path))
                except OSError as error:
                    failure = NodeFault if is_node_error(error) else PrestartFailed
                    raise failure(f"cannot write volume {mount.name} to {self._parent}: {error}") from None
                if sub_path and not (directory / sub_path).exists():
                    if _is_optional(source):
                        continue
                    written = mount.sub_path_expr or sub_path  # the expansion has hidden values
                    raise PrestartFailed(f"volume {mount.name} has no file {written} for subPath")
                launch.mounts.append(Mount(str(directory), mount.mount_path, read_only=True, sub_path=sub_path))

    def _provide(self, volume: Volume, mount: VolumeMount, launch: Launch, *, is_part: bool) -> Path:
        """Return the directory to mount, after writing it if necessary. Raises OSError or PrestartFailed."""
        directory = self._root() / _container_path(launch.assignment, launch.container) / volume.name
        attempt, owner = directory.parents[1], _owner(launch)
        if launch.assignment.workload.task.config_updates == "live" and any(volume_needs(volume)):
            if not is_part:
                directory = directory.with_name(_live_name(launch.container, mount))
                if not (directory / DATA_LINK).exists():  # otherwise its files may be newer than the launch's
                    _create_mount_points(directory, volume, mount, launch)
                    _publish(directory, volume, launch, owner)
                return directory
            copies, directory = f"{volume.name}..*", directory.with_name(volume.name + _version(volume, launch))
            for copy in list(directory.parent.glob(copies)):  # from before the container's restart
                if copy != directory:
                    remove_tree(copy)
        if not directory.exists():
            _check_size(volume, launch, attempt, directory)
            _write_files(directory, volume, launch, owner)
        return directory

    def updatable(self, assignment: Assignment) -> Iterator[tuple[Launch, Volume, Path]]:
        """Yield the attempt's volumes that `update` can change, each with a new launch of its container."""
        task = assignment.workload.task
        volumes = {volume.name: volume for volume in task.volumes}
        for root in filter(_is_private, self._roots):
            for container in containers_of(task).values():
                mounted = {_live_name(container, mount): volumes[mount.name] for mount in container.volume_mounts}
                for name, volume in mounted.items():
                    directory = root / _container_path(assignment, container) / name
                    if (directory / DATA_LINK).exists():
                        yield Launch.of(assignment, container), volume, directory

    async def update(self, directory: Path, volume: Volume, launch: Launch) -> None:
        """Give a volume the values in `launch`, unless it has them. Raises OSError or PrestartFailed."""
        async with self._turn:
            await asyncio.sleep(0)
            with contextlib.suppress(FileNotFoundError):  # the attempt has ended
                status = (directory / DATA_LINK).stat()
                _publish(directory, volume, launch, (status.st_uid, status.st_gid))

    def read_inputs(self, key: Key) -> bytes | None:
        """See `InputFiles.read_inputs`."""
        paths = (root / directory_name(*key) / INPUTS for root in filter(_is_private, self._roots))
        return next((path.read_bytes() for path in paths if path.exists()), None)

    def write_inputs(self, key: Key, data: bytes | None) -> None:
        """See `InputFiles.write_inputs`."""
        for root in filter(_is_private, self._roots):  # first, so that a failed write leaves no outdated copy
            (root / directory_name(*key) / INPUTS).unlink(missing_ok=True)
        if data is None:
            return
        directory = self._root() / directory_name(*key)
        usage = shutil.disk_usage(self._parent)
        if usage.free - len(data) < usage.total // 2:
            raise OSError(f"half of {self._parent} is in use, and the rest is kept for volumes")
        directory.mkdir(exist_ok=True)
        (directory / INPUTS).write_bytes(data)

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
            remove_tree(attempt, ignore_errors=True)
            yield
        for root in filter(_is_private, self._roots):
            with contextlib.suppress(OSError):  # it is not empty
                root.rmdir()
        self._roots = list(filter(_is_private, self._roots))

    def _root(self) -> Path:
        """Return the top directory, after creating it if necessary. Raises OSError."""
        self._roots = list(filter(_is_private, self._roots))
        if not self._roots:
            if not _is_tmpfs(self._parent):
                raise OSError("it is not a tmpfs, and secrets must not reach a disk")
            self._roots.append(Path(tempfile.mkdtemp(prefix=self._prefix, dir=self._parent)))
        return self._roots[0]


def _container_path(assignment: Assignment, container: Container) -> PurePath:
    name = container.name if isinstance(container, NamedContainer) else MAIN
    return PurePath(directory_name(assignment.allocation, assignment.epoch), name)


def _mount_points(container: Container, mount: VolumeMount) -> list[PurePath]:
    """Return where the container's other mounts lie inside `mount`, as relative paths."""
    prefix = f"/{os.path.normpath(mount.mount_path).strip('/')}/"
    targets = (f"/{os.path.normpath(other.mount_path).strip('/')}" for other in container.volume_mounts)
    return [PurePath(target.removeprefix(prefix)) for target in targets if target.startswith(prefix)]


def _live_name(container: Container, mount: VolumeMount) -> str:
    """Name a live volume's directory. One with mount points is not shared, because other mounts would show them."""
    return f"{mount.name}.{container.volume_mounts.index(mount)}" if _mount_points(container, mount) else mount.name


def _create_mount_points(directory: Path, volume: Volume, mount: VolumeMount, launch: Launch) -> None:
    """As in Kubernetes, a mount point is a directory unless it covers a file of the volume."""
    files = {PurePath(file.path) for file in files_of(volume, launch)}
    for point in _mount_points(launch.container, mount):
        if len(point.parts) > DEPTH_MAX or str(point).startswith(".."):
            raise PrestartFailed(f"a mount inside volume {volume.name} is too deep, or begins with two dots")
        (directory / point.parent).mkdir(parents=True, exist_ok=True)
        if point in files:
            (directory / point).touch(0o644)
        else:
            (directory / point).mkdir(exist_ok=True)
        for parent in point.parents:
            (directory / parent).chmod(0o755)


def _is_optional(volume: ProjectedVolume) -> bool:
    """Return whether a file may be missing from a volume."""
    objects = (source.secret or source.config_map for source in volume.sources)
    return any(files.optional for files in objects if files)


def files_of(volume: Volume, launch: Launch) -> Iterator[File]:
    """Yield the files of a volume. Of two with the same path, the later one counts."""
    projected = volume.as_projected()
    assert projected is not None, "other volumes have their own hook"
    for path, data, mode in _source_files(projected, launch):
        yield File(path, data, projected.default_mode if mode is None else mode)


def _source_files(volume: ProjectedVolume, launch: Launch) -> Iterator[tuple[str, bytes, int | None]]:
    for source in volume.sources:
        if files := source.secret or source.config_map:
            values = launch.objects[SECRET if source.secret else CONFIG_MAP, files.name]
            if files.items:
                yield from ((item.path, values[item.key], item.mode) for item in files.items if item.key in values)
            else:
                yield from ((key, data, None) for key, data in values.items())
        elif source.downward_api:
            assert launch.downward is not None, "the secrets hook runs first"
            for fact in source.downward_api.items:
                yield fact.path, launch.downward(fact).encode(), fact.mode


def _check_size(volume: Volume, launch: Launch, attempt: Path, directory: Path) -> None:
    """Raise PrestartFailed if an attempt's files would take too much of the node's memory, or too long to write.

    The volume replaces `directory`. The rest is measured, because each container has its own copies, and those may
    be of other versions.
    """
    size_bytes = entries = 0
    for parent, subdirectories, names in os.walk(attempt):
        if parent == str(directory):
            subdirectories.clear()
            continue
        if parent == str(attempt):
            names.clear()  # only `INPUTS`
        sizes = [
            status.st_size for status in (Path(parent, name).lstat() for name in names) if stat.S_ISREG(status.st_mode)
        ]
        size_bytes += sum(sizes)
        entries += 1 + len(sizes)
    directories: set[tuple[str, ...]] = set()
    for file in files_of(volume, launch):
        parts = PurePath(file.path).parts
        size_bytes += len(file.data)
        entries += 1
        directories.update(parts[:depth] for depth in range(1, len(parts)))
        if size_bytes > ATTEMPT_BYTES_MAX or entries + len(directories) > ENTRIES_MAX or len(parts) > DEPTH_MAX:
            raise PrestartFailed(
                f"the secret, config map and projected volumes of all its containers exceed {ATTEMPT_BYTES_MAX >> 20} "
                f"MiB or {ENTRIES_MAX} files and directories together, or a depth of {DEPTH_MAX}; mount fewer of them"
            )


def _fs_group(launch: Launch) -> int | None:
    contexts = (launch.container.security_context, launch.assignment.workload.task.security_context)
    return next(
        (context.fs_group for context in contexts if context is not None and context.fs_group is not None), None
    )


def _owner(launch: Launch) -> tuple[int, int]:
    """Return the host UID and GID for a container's files. -1 leaves them to the agent's user."""
    apply_security_context(launch)
    user, fs_group = launch.spec.get("user", {}), _fs_group(launch)
    uid, gid = user.get("uid", 0), user.get("gid", 0) if fs_group is None else fs_group
    return (launch.uid_base + uid, launch.uid_base + gid) if launch.uid_base else (-1, -1)


def _write_files(directory: Path, volume: Volume, launch: Launch, owner: tuple[int, int]) -> None:
    """Write a volume's files. The directory appears only when it is complete."""
    group_bits = 0 if _fs_group(launch) is None else stat.S_IRGRP
    partial = directory.with_name("..partial")
    remove_tree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    for path, data, mode in files_of(volume, launch):
        file = partial / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # the file of an earlier source may be read-only
        file.touch(0o600)  # a running workload can see it already
        file.write_bytes(data)
        file.chmod(mode | group_bits)
    for entry in (partial, *partial.rglob("*")):
        if entry.is_dir():
            entry.chmod(0o755)
        os.chown(entry, *owner)
    partial.rename(directory)


def _version(volume: Volume, launch: Launch) -> str:
    """Name the versions of a volume's objects. All nodes agree on it, so a migrated workload finds its open files."""
    indexes = [launch.object_indexes[need.kind, need.name] for need in volume_needs(volume)]
    return f"..{hashlib.sha256(str(indexes).encode()).hexdigest()[:16]}"


def _publish(directory: Path, volume: Volume, launch: Launch, owner: tuple[int, int]) -> None:
    """Make ``..data`` lead to the values in `launch`. Calling it again completes an interrupted call."""
    version = directory / _version(volume, launch)
    link, new_link = directory / DATA_LINK, directory / f"{DATA_LINK}_tmp"
    if not link.is_symlink() or link.readlink().name != version.name:
        _check_size(volume, launch, directory.parents[1], directory)
        if any(str(PurePath(file.path)).startswith("..") for file in files_of(volume, launch)):
            raise PrestartFailed(f"volume {volume.name} has a name that begins with two dots, which is reserved")
        remove_tree(version, ignore_errors=True)
        _write_files(version, volume, launch, owner)
        directory.chmod(0o755)
        os.chown(directory, *owner)
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(version.name)
        new_link.replace(link)
    _link_files(directory, version, PurePath(DATA_LINK))


def _link_files(directory: Path, files: Path, target: PurePath) -> None:
    """Give `directory` a symlink through `target` for each name in `files`, and remove old links and versions."""
    wanted, present = set(os.listdir(files) if files.is_dir() else ()), set(os.listdir(directory))
    for name in wanted - present:
        (directory / name).symlink_to(target / name)
    is_top = files.parent == directory
    for entry in (directory / name for name in present - ({DATA_LINK, files.name} if is_top else set())):
        if entry.is_symlink():
            if entry.name not in wanted:
                entry.unlink()
        elif is_top and entry.name.startswith(".."):
            remove_tree(entry)
        elif entry.is_dir():  # it leads to a mount point
            _link_files(entry, files / entry.name, ".." / target / entry.name)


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

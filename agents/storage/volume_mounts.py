"""Provide ``emptyDir``, ``hostPath`` and local volumes, and measure workloads against their storage limits.

Under the agent's data directory, ``volumes/local/NAMESPACE/NAME/data`` holds a local volume, with its index in the file
``epoch`` beside it, and ``volumes/empty/ATTEMPT/NAME`` an ``emptyDir``. Memory volumes are under `SHARED_MEMORY`,
which needs no mount that could outlive the agent. A directory is deleted by renaming it into a trash directory, which a
subprocess empties.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import structlog

from agents.images.hook import DEFAULT_PATH, resolve_in
from agents.node.disk_space import FREE_BYTES_MIN
from agents.prestart.hooks import Launch, NodeFault, PrestartFailed, sub_path_of
from agents.prestart.secret_files import files_of
from agents.prestart.security_context import apply_security_context
from agents.sandboxer.linux import mounts, syscalls, uids
from agents.sandboxer.messages import Mount
from agents.sandboxer.protocol import MAIN, OUTPUT_DIRECTORY, directory_name, join_name
from agents.sandboxer.start_errors import is_node_error
from agents.storage.container_files import IMAGE_VOLUMES, LAYERS, image_volumes, layer_name
from agents.storage.experiment_disks import EXPERIMENTS, link_of
from agents.storage.local_volume_inventory import volume_ids
from agents.storage.tools import run_tool
from agents.storage.writable_copies import update_copies
from cluster.runtime.exits import Eviction, EvictionLimit
from cluster.runtime.files import sync_path
from cluster.runtime.trees import removal_command
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.containers.task import (
    Container,
    HostPath,
    SecurityContext,
    Volume,
    VolumeMount,
    is_pod,
    writes_volume,
)
from scheduler.model.units import format_memory, parse_memory_bytes
from scheduler.model.volumes import ABSENT, INDEX_MAX, UNLABELLED, VOLUME_ID_PATTERN

log = structlog.get_logger(__name__)

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - used only through a private directory
TRASH: Final = "trash"
INITIALIZED: Final = "_initialized"
"""A file beside an attempt's ``emptyDir`` volumes. Its init containers have succeeded, and need not run again.

With the suffix ``.N``, that is true of the first N of them.
"""
TOOL_TIMEOUT_S: Final = 300.0
"""Longest time for one walk over a directory tree."""
DEPTH_MAX: Final = 256
FILES_PER_STEP: Final = 1000
MARK: Final = "user.skerry.volume"
"""An extended attribute that tells a volume that is empty from an empty mount point. A file in the volume would do the
same, but programs such as initdb refuse a directory that is not empty.
"""
_TYPES: Final = {"Directory": stat.S_ISDIR, "File": stat.S_ISREG, "Socket": stat.S_ISSOCK}


class VolumeDirectory:
    """The local volumes under the agent's data directory. Implements `VolumeFiles`."""

    def __init__(self, directory: Path) -> None:
        self._disk = directory.resolve() / "volumes"
        self._local = self._disk / "local"

    async def scan(self) -> dict[str, int]:
        """See `VolumeFiles.scan`."""
        return await asyncio.to_thread(self._scan)

    def _scan(self) -> dict[str, int]:
        names = (f"{path.parent.name}/{path.name}" for path in self._local.glob("*/*"))
        found = {name: _index_of(self._local / name) for name in names if re.match(VOLUME_ID_PATTERN, name)}
        return {name: index for name, index in found.items() if index != ABSENT}

    async def read(self, volume: str) -> int:
        """See `VolumeFiles.read`."""
        return await asyncio.to_thread(_index_of, self._local / volume)

    async def create(self, volume: str, index: int, launch: Launch) -> None:
        """See `VolumeFiles.create`."""
        await asyncio.to_thread(self._create, self._local / volume, index, _owner(launch))

    def _create(self, path: Path, index: int, owner: tuple[int, int]) -> None:
        _private(self._disk)
        path.mkdir(parents=True, exist_ok=True)
        data = path / "data"
        if data.exists() and _has_files(data):  # `read` could not see them, so do not give them a new index
            raise OSError(f"{data} is not empty")
        (path / "epoch").write_text(str(index))
        sync_path(path / "epoch")
        _create_volume(data, owner)
        try:
            os.setxattr(data, MARK, b"")
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
        for directory in (data, path, path.parent, self._local, self._disk, self._disk.parent):
            sync_path(directory)

    def remove(self, volume: str, index: int) -> None:
        """See `VolumeFiles.remove`. `Volumes.collect` frees the disk space."""
        try:
            if re.match(VOLUME_ID_PATTERN, volume) and _index_of(self._local / volume) == index:
                _discard(self._local / volume, self._disk)
                log.info("volume deleted", volume=volume)
        except OSError as error:
            log.warning("cannot delete a volume", volume=volume, why=str(error))


class Volumes:
    """The prestart hook that mounts volumes. `LocalVolumes` has checked or created the local ones.

    Args:
        directory: The agent's data directory.
        host_paths: The paths at or below which ``hostPath`` volumes may lie.
        system_paths: Further directories that workloads without an image see read-only.
    """

    def __init__(self, directory: Path, host_paths: Sequence[str] = (), system_paths: Sequence[str] = ()) -> None:
        self._directory = directory.resolve()
        self._disk = self._directory / "volumes"
        self._memory = SHARED_MEMORY / f"skerry-{hashlib.blake2b(bytes(self._directory), digest_size=8).hexdigest()}"
        self._host_paths = [Path(path).resolve() for path in host_paths]
        self._system_paths = system_paths
        self._copying: WeakValueDictionary[Path, asyncio.Lock] = WeakValueDictionary()

    async def prestart(self, launch: Launch) -> None:
        """Create the volumes that the container mounts, and add the mounts. Raises PrestartFailed."""
        if launch.container.image is None:
            for path in self._system_paths:
                launch.mounts.append(Mount(path, path, read_only=True, optional=True))
            if self._system_paths:
                # Last, so that they only add programs, such as the python3 that uv installed on a machine without one.
                directories = [DEFAULT_PATH, *(f"{path}/bin" for path in self._system_paths)]
                launch.env = {"PATH": ":".join(directories), **launch.env}
        if name := launch.assignment.workload.task.container_volume:
            with _failing_start(name):
                await self._provide_container_files(launch, self._disk / "local" / volume_ids(launch)[name])
        volumes = {volume.name: volume for volume in launch.assignment.workload.task.volumes}
        for wanted in launch.container.volume_mounts:
            volume, sub_path = volumes[wanted.name], sub_path_of(wanted, launch)
            with _failing_start(volume.name):
                if volume.host_path is not None:
                    root, below = await asyncio.to_thread(self._host_path, volume.host_path, _owner(launch))
                    sub_path = "/".join(filter(None, (below, sub_path)))
                    launch.mounts.append(Mount(root, wanted.mount_path, wanted.read_only, sub_path))
                elif volume.empty_dir is not None or volume.local is not None:
                    source = await self._own_directory(launch, volume, wanted)
                    launch.mounts.append(Mount(str(source), wanted.mount_path, wanted.read_only, sub_path))

    async def _provide_container_files(self, launch: Launch, directory: Path) -> None:
        """Give a container what Docker would: its layer and its image's volumes as it left them, and empty tmpfs."""
        assignment = launch.assignment
        layer = directory / LAYERS / layer_name(launch)
        for outdated in [path for path in layer.parent.glob("*") if path != layer]:
            # A rollback must not find half of a layer.
            await _delete(outdated.rename(tempfile.mkdtemp(dir=layer.parent)))
        layer.mkdir(parents=True, exist_ok=True)
        launch.spec["layer"] = str(layer)

        for target, name in image_volumes(launch).items():
            path = directory / IMAGE_VOLUMES / name
            if not path.exists():
                fresh = path.with_suffix(".new")
                fresh.mkdir(parents=True, exist_ok=True)
                os.chown(fresh, launch.uid_base, launch.uid_base)
                fresh.chmod(0o755)
                check_room = partial(self._check_room, assignment, fresh)
                await _copy_from_image(Path(launch.spec["rootfs"]), target, fresh, check_room)
                fresh.rename(path)
                await asyncio.to_thread(sync_path, path.parent)
            launch.mounts.append(Mount(str(path), target, read_only=False))

        for volume in assignment.workload.task.volumes:
            if volume.empty_dir and volume.empty_dir.medium and _is_private(self._memory):
                await _delete(self._empty_dir(assignment, volume))

    def _host_path(self, wanted: HostPath, owner: tuple[int, int]) -> tuple[str, str]:
        """Return (allowed root, path below it). The sandboxer resolves the second beneath the first again."""
        path = Path(os.path.realpath(wanted.path))
        roots = [root for root in self._host_paths if path.is_relative_to(root)]
        if not roots or mounts.belongs_to_agent(f"{path}/", str(self._directory)):
            shown = wanted.path if path == Path(wanted.path) else f"{wanted.path}, which leads to {path},"
            if roots:
                raise OSError(f"hostPath {shown} is inside the agent's data directory or shared memory")
            raise OSError(
                f"hostPath {shown} is not allowed on this node; add it to agent.host_paths,"
                " or start `skerry dev` with --host-path"
            )
        root = min(roots, key=lambda path: len(path.parts))
        below = str(path.relative_to(root)) if path != root else ""
        if wanted.type.endswith("OrCreate") and not path.exists():
            _create_beneath(root if below else root.parent, below or root.name, wanted.type == "FileOrCreate", owner)
        if not path.exists():
            raise OSError(f"hostPath {wanted.path} does not exist; create it, or set type: DirectoryOrCreate")
        kind = wanted.type.removesuffix("OrCreate")
        if kind and not _TYPES[kind](path.stat().st_mode):
            raise OSError(f"hostPath {wanted.path} is not a {kind.lower()}")
        return str(root), below

    async def _own_directory(self, launch: Launch, volume: Volume, mount: VolumeMount) -> Path:
        """Return the directory of an ``emptyDir``, creating it on first use, or of a local volume."""
        assignment = launch.assignment
        if volume.local is None:
            path = self._empty_dir(assignment, volume)
            _private(path.parents[2])
            if not path.exists():
                await asyncio.to_thread(_create_volume, path, _owner(launch))
        else:
            path = _private(self._disk) / "local" / volume_ids(launch)[volume.name] / "data"
        if mount.copy_from_image:
            # The volumes of one attempt share a parent, and its limits.
            async with self._copying.setdefault(path.parent, asyncio.Lock()):
                check_room = partial(self._check_room, assignment, path)
                await _copy_from_image(Path(launch.spec["rootfs"]), mount.mount_path, path, check_room)
        if mount.copy_from:
            source = next(volume for volume in assignment.workload.task.volumes if volume.name == mount.copy_from)
            files = list(files_of(source, launch))
            async with self._copying.setdefault(path.parent, asyncio.Lock()):
                await asyncio.to_thread(update_copies, path, mount.sub_path, files, _owner(launch), launch.uid_base)
        group = _fs_group(launch)
        if group is not None and path.stat().st_gid != group and writes_volume(assignment.workload.task, volume.name):
            await _give_to_group(path, group)
        return path

    async def _check_room(self, assignment: Assignment, volume: Path, original: Path) -> None:
        """Raise OSError if a copy of `original` in `volume` would exceed a limit of the attempt, or fill the disk."""
        limits = [limit for limit in self._limits(assignment) if volume in limit[-1]]
        used = await _measure([original, *(directory for *_, directories in limits for directory in directories)])
        size_bytes = used.get(original, 0)
        copy = f"the {-(-size_bytes >> 20)}Mi that copy_from_image would add"
        for _, description, limit, directories in limits:
            if size_bytes + sum(used.get(directory, 0) for directory in directories) > limit:
                raise OSError(f"with {copy}, {description} of {format_memory(limit)}")
        if size_bytes > shutil.disk_usage(volume).free - FREE_BYTES_MIN:
            raise OSError(errno.ENOSPC, f"the disk has no room for {copy}")

    def _empty_dir(self, assignment: Assignment, volume: Volume) -> Path:
        root = self._memory if volume.empty_dir and volume.empty_dir.medium else self._disk
        return root / "empty" / directory_name(assignment.allocation, assignment.epoch) / volume.name

    def has_experiment_data(self, assignment: Assignment) -> bool:
        """Return whether the attempt is part of a chaos experiment, and has an ``emptyDir`` that would end with it."""
        has_empty_dir = any(volume.empty_dir is not None for volume in assignment.workload.task.volumes)
        namespace = assignment.allocation.partition("/")[0]
        return has_empty_dir and os.path.isdir(self._directory / EXPERIMENTS / namespace)

    def mark_initialized(self, assignment: Assignment, before: Container | None = None) -> None:
        """Record that the init containers before this one have succeeded, or else all. On an error, they run again."""
        inits = assignment.workload.task.init_containers
        name = f"{INITIALIZED}.{inits.index(before)}" if before in inits else INITIALIZED
        with suppress(OSError):
            for path in self._attempt_directories(assignment, assignment.epoch):
                _private(path.parents[1])
                path.mkdir(parents=True, exist_ok=True)
                (path / name).touch()

    def initialized_count(self, assignment: Assignment) -> int:
        """Return how many init containers have succeeded with the volumes that the attempt has taken over."""
        if not assignment.restarts_epoch:
            return 0
        own = self._attempt_directories(assignment, assignment.epoch)
        counts = range(len(assignment.workload.task.init_containers))
        marked = (count for count in counts if all(os.path.exists(path / f"{INITIALIZED}.{count}") for path in own))
        return max(marked, default=0)

    def take_over(self, assignment: Assignment) -> bool:
        """Take the ``emptyDir`` volumes of the attempt that it restarts in place. Return whether it is initialized.

        It takes all or none: after a reboot, the volumes in memory are gone, and the init containers must run again.
        Repeating the call is harmless, also after a crash. Raises NodeFault.
        """
        if not assignment.restarts_epoch:
            return False
        earlier, own = (self._attempt_directories(assignment, e) for e in (assignment.restarts_epoch, assignment.epoch))
        try:
            moves = [(old, new) for old, new in zip(earlier, own, strict=True) if not new.exists()]
            if not all(old.exists() for old, _ in moves):
                return False
            for old, new in moves:
                _private(old.parents[1])
                old.rename(new)
        except OSError as error:
            raise NodeFault(f"cannot take over the volumes of the last attempt: {error}") from None
        return bool(own) and all(os.path.exists(path / INITIALIZED) for path in own)

    def _attempt_directories(self, assignment: Assignment, epoch: int) -> list[Path]:
        """Return the directories that hold what a restart in place keeps."""
        task = assignment.workload.task
        media = [volume.empty_dir.medium for volume in task.volumes if volume.empty_dir is not None]
        roots = [self._disk] if media or task.init_containers else []
        roots += [self._memory] if any(media) else []
        return [root / "empty" / directory_name(assignment.allocation, epoch) for root in roots]

    def stored_attempts(self) -> list[Key]:
        """Return the attempts that have left something for a restart in place to take over."""
        keys = []
        with suppress(OSError):
            for path in (self._disk / "empty").iterdir():
                name, _, epoch = path.name.rpartition("@")
                if epoch.isdecimal():
                    keys.append((name.replace("_", "/", 1), int(epoch)))  # a namespace has no underscore
        return keys

    async def collect(self, live: frozenset[Key]) -> None:
        """Delete the ``emptyDir`` volumes of ended attempts, and empty the trash. Errors are logged, not raised."""
        kept = {directory_name(*key) for key in live}
        roots = [root for root in (self._disk, self._memory) if _is_private(root)]
        try:
            for root in roots:  # before the first await, while `live` is current
                for path in list((root / "empty").glob("*")):
                    if path.name not in kept:
                        _discard(path, root)
            for trash in (root / TRASH for root in roots if (root / TRASH).exists()):
                await _delete(trash)
        except OSError as error:
            log.warning("cannot delete the files of a volume", why=repr(error))
        if not live and self._memory in roots:
            for path in (self._memory / "empty", self._memory):
                with suppress(OSError):
                    path.rmdir()

    async def in_memory(self, keys: Iterable[Key]) -> dict[Key, int]:
        """Return the bytes in the memory volumes of those attempts that have any."""
        paths = {key: self._memory / "empty" / directory_name(*key) for key in keys}
        try:
            used = await _measure(path for path in paths.values() if path.exists())
        except OSError as error:
            log.warning("cannot measure volumes in memory", why=repr(error))
            return {}
        return {key: used[path] for key, path in paths.items() if used.get(path)}

    async def over_limit(self, assignments: Iterable[Assignment]) -> dict[Key, Eviction]:
        """Return the attempts that exceed ``ephemeral-storage`` or a ``sizeLimit``, each with the reason."""
        limits = [
            ((assignment.allocation, assignment.epoch), *limit)
            for assignment in assignments
            for limit in self._limits(assignment)
        ]
        try:
            used = await _measure(directory for *_, directories in limits for directory in directories)
        except OSError as error:
            log.warning("cannot measure storage", why=repr(error))
            return {}
        exceeded = {}
        for key, limit, description, limit_bytes, directories in limits:
            used_bytes = sum(used.get(directory, 0) for directory in directories)
            if used_bytes > limit_bytes:
                used_mib = -(-used_bytes >> 20)  # rounded up
                exceeded[key] = Eviction(limit, f"{description} of {format_memory(limit_bytes)}: it held {used_mib}Mi")
        return exceeded

    def _limits(self, assignment: Assignment) -> list[tuple[EvictionLimit, str, int, list[Path]]]:
        """Return (kind, description, bytes, directories that count) for each limit of an attempt."""
        found = []
        workload, task = assignment.workload, assignment.workload.task

        def output(container: str) -> Path:
            name = join_name(assignment.allocation, container) if container else assignment.allocation
            return self._directory / OUTPUT_DIRECTORY / directory_name(name, assignment.epoch)

        main = MAIN if is_pod(task) else ""
        on_disk = [output(main), *(output(container.name) for container in (*task.init_containers, *task.containers))]
        for amounts in workload.amounts:
            # A request without a limit is the limit. Volumes are shared, so they count only towards the total.
            if limit := amounts.limits.storage_bytes or amounts.storage_bytes:
                what = f"container {amounts.name or task.container_name} exceeded its ephemeral-storage"
                found.append((EvictionLimit.EPHEMERAL_STORAGE, what, limit, [output(amounts.name or main)]))
        for volume in assignment.workload.task.volumes:
            if volume.empty_dir is not None:
                path = self._empty_dir(assignment, volume)
                with suppress(OSError):  # only the volumes of a chaos experiment have this link
                    path = link_of(path).readlink()
                on_disk += [] if volume.empty_dir.medium else [path]
                if volume.empty_dir.size_limit is not None:
                    what = f"the storage in volume {volume.name} exceeded its sizeLimit"
                    found.append(
                        (EvictionLimit.VOLUME_SIZE, what, parse_memory_bytes(volume.empty_dir.size_limit), [path])
                    )
        in_memory = [
            self._empty_dir(assignment, volume)
            for volume in task.volumes
            if volume.empty_dir and volume.empty_dir.medium
        ]
        if in_memory and workload.limits.memory_bytes:  # after a restart, the kernel no longer counts the older files
            what = "its volumes in memory exceeded its memory limit"
            found.append((EvictionLimit.MEMORY, what, workload.limits.memory_bytes, in_memory))
        # Where containers have their own amounts, one without any leaves the total unlimited.
        if limit := workload.limits.storage_bytes or (0 if workload.amounts else assignment.requests.storage_bytes):
            found.append((EvictionLimit.EPHEMERAL_STORAGE, "it exceeded its ephemeral-storage", limit, on_disk))
        return found


@contextmanager
def _failing_start(volume: str) -> Iterator[None]:
    """Turn an OSError into a failed start that names the volume."""
    try:
        yield
    except OSError as error:
        failure = NodeFault if is_node_error(error) else PrestartFailed
        raise failure(f"volume {volume}: {error}") from None


def _owner(launch: Launch) -> tuple[int, int]:
    """Return the host UID and GID for a new volume: the main process's, even if an init container mounts it first."""
    if not uids.can_chown():
        return -1, -1
    apply_security_context(launch)
    main = launch.assignment.workload.task.security_context or SecurityContext()
    user = launch.spec.get("user", {})
    uid = user.get("uid", 0) if main.run_as_user is None else main.run_as_user
    return launch.uid_base + uid, launch.uid_base + user.get("gid", 0)


def _fs_group(launch: Launch) -> int | None:
    """Return the host GID of ``fsGroup``, or None. Without root, the workload's only user owns everything anyway."""
    contexts = (launch.container.security_context, launch.assignment.workload.task.security_context)
    groups = [context.fs_group for context in contexts if context is not None and context.fs_group is not None]
    return launch.uid_base + groups[0] if groups and uids.can_chown() else None


def _is_private(path: Path) -> bool:
    try:
        found = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()


def _private(path: Path) -> Path:
    """Create a directory that only the agent's user may enter. Raises OSError if another user made it first."""
    path.mkdir(mode=0o700, exist_ok=True)
    if not _is_private(path):
        raise OSError(f"{path} belongs to another user")
    return path


def _create_volume(path: Path, owner: tuple[int, int]) -> None:
    """Create a directory that every user of the workload may write. An existing one may be a mount point, and stays."""
    fresh = path if path.exists() else path.with_name(f".{path.name}")
    fresh.mkdir(parents=True, exist_ok=True)
    os.chown(fresh, *owner)
    fresh.chmod(0o777)
    if fresh != path:
        fresh.rename(path)


def _index_of(path: Path) -> int:
    """Return the index of the local volume in this directory, or `ABSENT` if its data is gone or cannot be read."""
    try:
        if not _is_marked(path / "data") and not _has_files(path / "data"):
            return ABSENT
    except PermissionError:
        pass  # without root, a workload can lock the agent out of its own directory
    except OSError:
        return ABSENT
    try:
        index = int((path / "epoch").read_text())
    except (FileNotFoundError, ValueError):
        return UNLABELLED
    except OSError:
        return ABSENT
    return index if UNLABELLED < index <= INDEX_MAX else UNLABELLED


def _is_marked(data: Path) -> bool:
    """Return whether a directory has `MARK`, or its file system cannot store it. Raises OSError."""
    try:
        os.getxattr(data, MARK)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        if error.errno == errno.ENODATA and _has_files(data):
            with suppress(OSError):  # it was copied back, and its workload may empty it later
                os.setxattr(data, MARK, b"")
        return error.errno == errno.ENOTSUP
    return True


def _has_files(data: Path) -> bool:
    """Return whether a directory holds more than a newly formatted file system does. Raises OSError."""
    with os.scandir(data) as entries:
        return any(entry.name != "lost+found" for entry in entries)


def _create_beneath(root: Path, below: str, is_file: bool, owner: tuple[int, int]) -> None:
    """Create a file or directory for `owner`, without following a symlink out of `root`."""
    parent_path, _, name = below.rpartition("/")
    with ExitStack() as stack, suppress(FileExistsError):
        stack.callback(os.close, top := os.open(root, os.O_PATH))
        stack.callback(os.close, parent := mounts.open_or_create(top, parent_path, syscalls.RESOLVE_BENEATH))
        if not is_file:
            os.mkdir(name, 0o755, dir_fd=parent)
        flags = os.O_CREAT | os.O_EXCL if is_file else os.O_DIRECTORY | os.O_NOFOLLOW
        stack.callback(os.close, created := os.open(name, flags, 0o644, dir_fd=parent))
        os.fchown(created, *owner)


async def _measure(directories: Iterable[Path]) -> dict[Path, int]:
    """Return the bytes that each directory takes, if it exists. Raises OSError."""
    paths = sorted({str(directory) for directory in directories})
    if not paths:
        return {}
    _, output = await _run("du", "--summarize", "--one-file-system", "--block-size=1", "-0", "--", *paths)
    lines = (line.partition("\t") for line in os.fsdecode(output).split("\0") if line)
    return {Path(path): int(size) for size, _, path in lines}


async def _copy_from_image(
    rootfs: Path, mount_path: str, volume: Path, check_room: Callable[[Path], Awaitable[None]]
) -> None:
    """Give an empty volume the files, owner and mode of the image's directory at `mount_path`. Raises OSError.

    The files are first copied beside the volume, where no workload can swap in a symlink. A complete copy is renamed
    and then moved in, so a start that is interrupted at any point never leaves a volume that looks filled but is not.
    No limit watches that place, so `check_room` must accept the image's directory first.
    """
    original = resolve_in(rootfs, mount_path)
    staging, complete = volume.with_name(f".{volume.name}.copying"), volume.with_name(f".{volume.name}.copied")
    if not complete.exists():
        if not original.is_dir() or _has_files(volume):
            return
        await _delete(staging)
        await check_room(original)
        failed, _ = await _run("cp", "--archive", "--no-target-directory", "--", str(original), str(staging))
        if failed:
            await _delete(staging)
            raise OSError(f"cannot copy {mount_path} from the image; check the free space of the node's disk")
        await _run("sync", "--file-system", "--", str(staging))
        staging.rename(complete)
    entries = ("find", str(complete), "-mindepth", "1", "-maxdepth", "1")
    failed, _ = await _run(*entries, "-exec", "mv", "--force", f"--target-directory={volume}", "--", "{}", "+")
    if failed:
        raise OSError(f"cannot move the image's files at {mount_path} into it")
    status = complete.stat()
    os.chown(volume, status.st_uid, status.st_gid)
    os.chmod(volume, stat.S_IMODE(status.st_mode))
    complete.rmdir()


async def _give_to_group(path: Path, group: int) -> None:
    """Let `group` write the whole volume. The top directory changes last, so an interrupted walk is repeated."""
    steps = _change_group(str(path), None, group, 0)
    try:
        async with asyncio.timeout(TOOL_TIMEOUT_S):
            while await asyncio.to_thread(lambda: len(list(islice(steps, FILES_PER_STEP)))):
                pass
    except OSError as error:
        raise OSError(f"cannot give its files to fsGroup: {error.strerror or 'it took too long'}") from None


def _change_group(name: str, parent: int | None, group: int, depth: int) -> Iterator[None]:
    """Change a file or tree, and yield after each file. Descriptors keep a workload from swapping in symlinks."""
    if depth > DEPTH_MAX:
        raise OSError(errno.ELOOP, f"they are more than {DEPTH_MAX} directories deep")
    with ExitStack() as stack, suppress(FileNotFoundError):
        stack.callback(os.close, fd := os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent))
        mode, opened = os.fstat(fd).st_mode, f"/proc/self/fd/{fd}"
        if stat.S_ISDIR(mode):
            for entry in stack.enter_context(os.scandir(opened)):
                yield from _change_group(entry.name, fd, group, depth + 1)
        if stat.S_ISDIR(mode) or stat.S_ISREG(mode):
            os.chmod(opened, stat.S_IMODE(mode) | (0o2070 if stat.S_ISDIR(mode) else 0o060))
        os.chown(opened, -1, group)  # this link leads to the symlink itself, if the file is one
    yield


def _discard(path: Path, root: Path) -> None:
    (root / TRASH).mkdir(exist_ok=True)
    path.rename(tempfile.mkdtemp(dir=root / TRASH))


async def _delete(path: Path) -> None:
    if os.path.lexists(path):  # noqa: ASYNC240 - it saves a process
        await _run(*removal_command(path))


async def _run(*command: str) -> tuple[int, bytes]:
    """Run a tool that walks directories, and return its exit status and output. Raises OSError, also on a timeout."""
    async with asyncio.timeout(TOOL_TIMEOUT_S):
        return await run_tool(*command)

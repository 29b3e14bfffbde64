"""Bind mounts whose sources and targets may contain symlinks that a workload planted.

Every untrusted path is resolved by the kernel with openat2(2), and is then used only through its file descriptor. A
workload that swaps a directory for a symlink therefore cannot redirect the mount.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from agents.sandboxer.linux import syscalls
from agents.sandboxer.messages import Mount

MEMORY_PREFIX: Final = f"{os.path.realpath('/dev/shm')}/skerry-"  # noqa: S108 - only compared
"""How the paths begin under which agents keep secrets and ``emptyDir`` volumes in memory."""
SYMLINKS_MAX: Final = 40


def belongs_to_agent(real_path: str, data_dir: str) -> bool:
    """Return whether a path without symlinks is in one of the directories that hold the files of all workloads."""
    return real_path.startswith((MEMORY_PREFIX, f"{data_dir}/") if data_dir else MEMORY_PREFIX)


def in_order(mounts: Iterable[Mount]) -> list[Mount]:
    """Sort mounts so that parents precede nested mounts. Of two mounts with one target, the later is on top."""
    return sorted(mounts, key=lambda mount: os.path.normpath(mount.target).count("/"))


def open_source(mount: Mount, data_dir: str = "") -> int:
    """Return an O_PATH descriptor of what `mount` exposes. A missing `sub_path` is created as a directory.

    Raises:
        OSError: The source is missing, or `sub_path` leads out of it or into the agent's directories.
    """

    def check(real_path: str) -> None:
        if belongs_to_agent(real_path, data_dir) and not belongs_to_agent(os.path.realpath(mount.source), data_dir):
            raise OSError(errno.EACCES, "its source belongs to the agent")

    source = os.open(mount.source, os.O_PATH | os.O_CLOEXEC)
    if not mount.sub_path:
        return source
    try:
        check(os.path.realpath(os.path.join(mount.source, mount.sub_path)))  # before anything is created there
        found = open_or_create(source, mount.sub_path, syscalls.RESOLVE_BENEATH)
        try:
            check(os.readlink(f"/proc/self/fd/{found}"))  # a symlink may have changed
        except OSError:
            os.close(found)
            raise
        return found
    except OSError as error:
        if error.errno in (errno.EXDEV, errno.ELOOP):
            raise OSError(errno.EXDEV, "its subPath is a symlink that leads out of the volume") from None
        raise
    finally:
        os.close(source)


def open_or_create(root: int, path: str, resolve: int, *, file: bool = False, links: int = 0) -> int:
    """Return an O_PATH descriptor of `path` under the directory `root`, creating missing parts. Raises OSError.

    New directories get the owner and mode of their parent. With `file`, a missing last part becomes an empty file.
    The target of a dangling symlink is created too. `links` counts the symlinks followed so far.
    """
    parts = [part for part in path.split("/") if part] or ["."]
    with suppress(FileNotFoundError):
        return syscalls.open_path(root, "/".join(parts), resolve)
    current = os.dup(root)
    try:
        for count, name in enumerate(parts, 1):
            is_file = file and count == len(parts)
            with suppress(FileExistsError):
                _create(current, name, file=is_file)
            try:
                following = syscalls.open_path(root, "/".join(parts[:count]), resolve)
            except FileNotFoundError:
                if links >= SYMLINKS_MAX:
                    raise
                target = os.path.join(*parts[: count - 1], os.readlink(name, dir_fd=current))
                following = open_or_create(root, target, resolve, file=is_file, links=links + 1)
            os.close(current)
            current = following
    except OSError:
        os.close(current)
        raise
    return current


def _create(parent: int, name: str, *, file: bool) -> None:
    if file:
        os.mknod(name, stat.S_IFREG | 0o644, dir_fd=parent)
        return
    os.mkdir(name, dir_fd=parent)
    like = os.fstat(parent)
    created = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        with suppress(OSError):  # only root may give a directory away
            os.fchown(created, like.st_uid, like.st_gid)
        os.fchmod(created, stat.S_IMODE(like.st_mode))
    finally:
        os.close(created)


def clone_all(mounts: Iterable[Mount], data_dir: str) -> list[tuple[Mount, int]]:
    """Return the mounts `in_order`, each with a detached copy of its source, without setuid or devices.

    Call this in a private mount namespace. It covers `data_dir` with an empty file system, so that no copy of a
    directory above it includes the agent's files. Sources inside `data_dir` are copied before that. Raises OSError.
    """
    ordered = in_order(mounts)
    own = [belongs_to_agent(os.path.realpath(mount.source), data_dir) for mount in ordered]
    trees = {index: _clone(mount, data_dir) for index, mount in enumerate(ordered) if own[index]}
    if data_dir:
        syscalls.mount("skerry", data_dir, "tmpfs", syscalls.MS_RDONLY, "mode=0755")
    return [(mount, trees[index] if own[index] else _clone(mount, data_dir)) for index, mount in enumerate(ordered)]


def _clone(mount: Mount, data_dir: str) -> int:
    with naming(mount):
        source = open_source(mount, data_dir)
        try:
            if isinstance(mount.pid_link, str):
                _mount_pid_link(source, mount.pid_link)
            tree = syscalls.clone_tree(source, read_only=mount.read_only)
        finally:
            os.close(source)
    if os.path.realpath(mount.source).startswith(MEMORY_PREFIX):
        # Docker and hardened hosts mount /dev/shm with noexec, but a config map may hold scripts.
        with suppress(PermissionError):  # an agent without root cannot change that
            syscalls.allow_programs(tree)
    return tree


def _mount_pid_link(directory: int, name: str) -> None:
    """Mount the symlink ``/proc/self`` itself. Its text is the caller's PID, which then resolves in `directory`."""
    with suppress(FileExistsError):
        _create(directory, name, file=True)
    flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
    with ExitStack() as stack:
        link = os.open("/proc/self", flags)
        stack.callback(os.close, link)
        point = os.open(name, flags, dir_fd=directory)
        stack.callback(os.close, point)
        tree = syscalls.clone_tree(link, read_only=True)
        stack.callback(os.close, tree)
        syscalls.move_mount(tree, point)


@contextmanager
def naming(mount: Mount) -> Iterator[None]:
    """Add the mount's target to the message of an OSError."""
    try:
        yield
    except OSError as error:
        hint = "; a mount point cannot be created in a read-only directory" if error.errno == errno.EROFS else ""
        raise OSError(error.errno, f"mounting {mount.target[:200]}: {error.strerror}{hint}") from None


def attach(tree: int, root: int, target: str) -> None:
    """Mount the result of `clone_all` at `target`, resolved as if `root` were ``/``, and close it. Raises OSError."""
    try:
        is_file = not stat.S_ISDIR(os.fstat(tree).st_mode)
        point = open_or_create(root, target, syscalls.RESOLVE_IN_ROOT, file=is_file)
        try:
            if is_file == stat.S_ISDIR(os.fstat(point).st_mode):
                raise OSError(errno.ENOTDIR, "one of the source and the target is a directory, and the other is not")
            if os.path.sameopenfile(point, root):
                raise OSError(errno.EBUSY, "it leads to the root directory")
            syscalls.move_mount(tree, point)
        finally:
            os.close(point)
    finally:
        os.close(tree)

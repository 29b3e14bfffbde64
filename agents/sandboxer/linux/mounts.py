"""Bind mounts whose sources and targets may contain symlinks that a workload planted.

Every untrusted path is resolved by the kernel with openat2(2), and is then used only through its file descriptor. A
workload that swaps a directory for a symlink therefore cannot redirect the mount.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable
from contextlib import suppress

from agents.sandboxer.linux import syscalls
from agents.sandboxer.spec import Mount


def in_order(mounts: Iterable[Mount]) -> list[Mount]:
    """Sort mounts so that each follows those that it is nested in. Of two with one target, the later is on top."""
    return sorted(mounts, key=lambda mount: os.path.normpath(mount.target).count("/"))


def open_source(mount: Mount) -> int:
    """Return an O_PATH descriptor of what `mount` exposes. A missing `sub_path` is created as a directory.

    Raises:
        OSError: The source is missing, or `sub_path` leads out of it.
    """
    source = os.open(mount.source, os.O_PATH | os.O_CLOEXEC)
    if not mount.sub_path:
        return source
    try:
        return open_or_create(source, mount.sub_path, syscalls.RESOLVE_BENEATH)
    except OSError as error:
        if error.errno in (errno.EXDEV, errno.ELOOP):
            raise OSError(errno.EXDEV, "its subPath is a symlink that leads out of the volume") from None
        raise
    finally:
        os.close(source)


def open_or_create(root: int, path: str, resolve: int, *, file: bool = False) -> int:
    """Return an O_PATH descriptor of `path` under the directory `root`, creating what is missing. Raises OSError.

    New directories get the owner and mode of their parent. With `file`, a missing last part becomes an empty file.
    """
    parts = [part for part in path.split("/") if part] or ["."]
    with suppress(FileNotFoundError):
        return syscalls.open_path(root, "/".join(parts), resolve)
    current = os.dup(root)
    try:
        for count, name in enumerate(parts, 1):
            with suppress(FileExistsError):
                _create(current, name, file=file and count == len(parts))
            following = syscalls.open_path(root, "/".join(parts[:count]), resolve)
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


def clone(mount: Mount) -> int:
    """Return a detached copy of the mount's source for `attach`, without setuid or devices. Raises OSError."""
    source = open_source(mount)
    try:
        return syscalls.clone_tree(source, read_only=mount.read_only)
    finally:
        os.close(source)


def attach(tree: int, root: int, target: str) -> None:
    """Mount the result of `clone` at `target`, resolved as if `root` were ``/``, and close it. Raises OSError."""
    try:
        is_file = not stat.S_ISDIR(os.fstat(tree).st_mode)
        point = open_or_create(root, target, syscalls.RESOLVE_IN_ROOT, file=is_file)
        try:
            if is_file == stat.S_ISDIR(os.fstat(point).st_mode):
                raise OSError(errno.ENOTDIR, "one of the source and the target is a directory, and the other is not")
            syscalls.move_mount(tree, point)
        finally:
            os.close(point)
    finally:
        os.close(tree)

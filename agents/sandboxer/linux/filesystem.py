"""Build the root file system of a workload that has no image.

The root is a read-only tmpfs. It holds the node's system directories, generated files under ``/etc``, private
temporary directories and the workload's mounts. The node's own root is detached, so nothing else can be reached.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
from collections.abc import Mapping, Sequence
from typing import Final

from agents.sandboxer.linux import mounts, syscalls
from agents.sandboxer.messages import Mount
from agents.sandboxer.output import TEMPORARY, VAR_TEMPORARY

SCRATCH: Final = "/scratch"
"""Where a workload sees its attempt's working directory."""
SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - a mount point
SYSTEM_DIRECTORIES: Final = ("/usr", "/bin", "/sbin", "/lib*", "/opt", "/sys")
_ETC: Final = (
    "alternatives",
    "ld.so.cache",
    "ld-musl-*",
    "ssl",
    "pki",
    "ca-certificates",
    "crypto-policies",
    "localtime",
    "os-release",
    "services",
    "protocols",
    "mime.types",
    "fonts",
    "java*",
)
_DEVICES: Final = ("null", "zero", "full", "random", "urandom", "tty")
_DIRECTORIES: Final = ("etc", "dev", "dev/shm", "dev/pts", "dev/mqueue", "proc", "run", "tmp", "var", "var/tmp")
_LINKS: Final = {
    "dev/fd": "/proc/self/fd",
    "dev/stdin": "/proc/self/fd/0",
    "dev/stdout": "/proc/self/fd/1",
    "dev/stderr": "/proc/self/fd/2",
    "dev/ptmx": "pts/ptmx",
    "var/run": "../run",
    "var/lock": "../run",
}
_READONLY_PROC_PATHS: Final = ("sys", "sysrq-trigger", "irq", "bus", "fs")
"""Paths under /proc to make read-only. UID 0 owns them, and so can write them without any capability."""
_NO_PRIVILEGES: Final = syscalls.MS_NOSUID | syscalls.MS_NODEV
_NO_PROGRAMS: Final = _NO_PRIVILEGES | syscalls.MS_NOEXEC
_STAGING: Final = "/proc"
"""Where the new root is assembled. It exists everywhere, and nothing is bound from below it."""


@functools.cache
def system_entries() -> tuple[tuple[str, str, bool], ...]:
    """Return (path, symlink target or "", is a directory) for what every workload sees of the node."""
    patterns = (*SYSTEM_DIRECTORIES, *(f"/etc/{name}" for name in _ETC), *(f"/dev/{name}" for name in _DEVICES))
    paths = [path for pattern in patterns for path in sorted(glob.glob(pattern)) if os.path.exists(path)]
    directories = tuple(f"{path}/" for path in paths if os.path.isdir(path) and not os.path.islink(path))
    entries = []
    for path in paths:
        real_path = os.path.realpath(path)
        link_target = real_path if real_path.startswith(directories) else ""
        entries.append((path, link_target, os.path.isdir(path)))
    return tuple(entries)


def enter(
    work: str,
    data_dir: str,
    etc: Mapping[str, str],
    volumes: Sequence[Mount],
    devices: Sequence[str] = (),
    pod_shm: int = -1,
) -> None:
    """Replace this process's root. Call it in new mount and PID namespaces, before dropping privileges.

    Args:
        work: The attempt's working directory on the node.
        data_dir: The agent's data directory. It is hidden if a system directory or a mount contains it.
        etc: The contents of generated files, by their name under ``/etc``.
        volumes: The workload's mounts.
        devices: Further device nodes, such as the nodes of the workload's GPUs.
        pod_shm: The result of `namespaces.join_pod`, or -1 for a private ``/dev/shm``.

    Raises:
        OSError: A mount failed. For one of `volumes`, the message names its target.
    """
    own = (
        Mount(work, SCRATCH),
        Mount(work, "/tmp", sub_path=TEMPORARY),  # noqa: S108 - the workload's own
        Mount(work, "/var/tmp", sub_path=VAR_TEMPORARY),  # noqa: S108
    )
    trees = mounts.clone_all((*own, *volumes), data_dir)
    syscalls.mount("skerry", _STAGING, "tmpfs", _NO_PRIVILEGES, "mode=0755")
    os.chdir(_STAGING)
    _populate(etc)
    for path in devices:
        with mounts.naming(Mount(path, path)):
            os.makedirs(os.path.dirname(path[1:]), exist_ok=True)
            os.mknod(path[1:])
            syscalls.mount(path, path[1:], None, syscalls.MS_BIND)
    _bind_read_only()
    _mount_kernel_file_systems()
    root = os.open(".", os.O_PATH | os.O_CLOEXEC)
    if pod_shm >= 0:
        mounts.attach(pod_shm, root, SHARED_MEMORY)
    else:
        syscalls.mount("shm", "dev/shm", "tmpfs", _NO_PROGRAMS, "mode=1777")
    for mount, tree in trees:
        with mounts.naming(mount):
            mounts.attach(tree, root, mount.target)
    os.close(root)
    syscalls.mount_read_only(".", recursive=False)
    try:
        syscalls.pivot_root()
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        syscalls.mount(".", "/", None, syscalls.MS_MOVE)  # an initramfs cannot be pivoted away
        os.chroot(".")
    os.chdir(SCRATCH)


def _populate(etc: Mapping[str, str]) -> None:
    for path in _DIRECTORIES:
        os.mkdir(path)
    for path, target in _LINKS.items():
        os.symlink(target, path)
    for name, text in etc.items():
        fd = os.open(f"etc/{name}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        os.write(fd, text.encode())
        os.close(fd)
    for path, link, is_directory in system_entries():
        if link:
            os.symlink(link, path[1:])
            continue
        if is_directory:
            os.mkdir(path[1:])
        else:
            os.mknod(path[1:])
        syscalls.mount(path, path[1:], None, syscalls.MS_BIND | syscalls.MS_REC)


def _bind_read_only() -> None:
    """Make everything that was bound read-only, but leave the root writable for further mount points."""
    syscalls.mount_read_only(".")
    syscalls.mount("none", ".", None, syscalls.MS_REMOUNT | syscalls.MS_BIND | _NO_PRIVILEGES)


def _mount_kernel_file_systems() -> None:
    syscalls.mount("proc", "proc", "proc", _NO_PROGRAMS)
    for name in _READONLY_PROC_PATHS:
        with contextlib.suppress(FileNotFoundError):
            syscalls.mount(f"proc/{name}", f"proc/{name}", None, syscalls.MS_BIND | syscalls.MS_REC)
            syscalls.mount_read_only(f"proc/{name}")
    syscalls.mount("run", "run", "tmpfs", _NO_PRIVILEGES, "mode=1777")
    with contextlib.suppress(OSError):  # the kernel may lack these two, and refuses the first in a rootless pod
        syscalls.mount("mqueue", "dev/mqueue", "mqueue", _NO_PROGRAMS)
    with contextlib.suppress(OSError):
        syscalls.mount("devpts", "dev/pts", "devpts", syscalls.MS_NOSUID, "newinstance,ptmxmode=0666,max=256")

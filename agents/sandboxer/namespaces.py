"""Create a workload's Linux namespaces and mounts, and probe whether they work on this machine.

When the sandboxer is root, the user namespace is entered *last* and owns none of the other namespaces. Even a process
that regained all capabilities in it could not mount anything or change its network. Init creates it. The main process,
still privileged, writes the UID map and then joins it.

A rootless sandboxer instead enters a user namespace *first*, mapping only its own UID, in order to create the others.
"""

from __future__ import annotations

import contextlib
import os
import stat
from typing import Final

from agents.sandboxer import linux

_READONLY_PROC_PATHS: Final = ("sys", "sysrq-trigger", "irq", "bus", "fs")
"""Paths under /proc to make read-only. UID 0 owns them, and so can write them without any capability."""
HOSTNAME_BYTES_MAX: Final = 63
_PRIVATE_FLAGS: Final = linux.MS_NOSUID | linux.MS_NODEV | linux.MS_NOEXEC
SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - a mount point
MESSAGE_QUEUES: Final = "/dev/mqueue"


def hostname_of(allocation: str) -> str:
    """Return a workload's hostname: ``ticker-0`` for ``default/ticker.0``."""
    return allocation.rpartition("/")[2].replace(".", "-")[-HOSTNAME_BYTES_MAX:]


def enter_rootless_userns(uid: int, gid: int) -> None:
    """Enter a new user namespace that maps only `uid` and `gid`, each to itself. Raises OSError."""
    linux.unshare(linux.CLONE_NEWUSER)
    write_kernel_file("/proc/self/setgroups", "deny")
    write_kernel_file("/proc/self/uid_map", f"{uid} {uid} 1")
    write_kernel_file("/proc/self/gid_map", f"{gid} {gid} 1")


def enter(hostname: str, *, network: bool) -> None:
    """Unshare the mount, UTS, IPC and optionally network namespaces, and set up the mounts. Raises OSError.

    Call this from inside the PID namespace that the new /proc should show.
    """
    own_network = linux.CLONE_NEWNET if network else 0
    linux.unshare(linux.CLONE_NEWNS | linux.CLONE_NEWUTS | linux.CLONE_NEWIPC | own_network)
    linux.sethostname(hostname)
    linux.mount("none", "/", None, linux.MS_REC | linux.MS_PRIVATE)
    linux.mount("proc", "/proc", "proc", _PRIVATE_FLAGS)
    if network:  # allow binding ports below 1024 without capabilities
        with contextlib.suppress(OSError):
            write_kernel_file("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
    for name in _READONLY_PROC_PATHS:
        path = f"/proc/{name}"
        if os.path.exists(path):
            linux.mount(path, path, None, linux.MS_BIND | linux.MS_REC)
            linux.mount_read_only(path)
    if os.path.ismount("/sys"):
        linux.mount_read_only("/sys")  # this includes the workload's own cgroup limits
    if os.path.isdir(SHARED_MEMORY):
        linux.mount("shm", SHARED_MEMORY, "tmpfs", _PRIVATE_FLAGS, "mode=1777")
    if os.path.isdir(MESSAGE_QUEUES):
        linux.mount("mqueue", MESSAGE_QUEUES, "mqueue", _PRIVATE_FLAGS)


def mask_directory(directory: str, keep: str) -> str:
    """Hide `directory` under a tmpfs, keeping only its descendant `keep` at the same path. Raises OSError.

    Call this after `enter`. If an ancestor of `directory` is not world-searchable, that ancestor is masked instead, so
    that an unprivileged user can reach `keep`. That user could not have seen its contents anyway.

    Returns:
        The directory that was masked.
    """
    masked = outermost_private_directory(directory)
    kept = os.open(keep, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    linux.mount("skerry", masked, "tmpfs", _PRIVATE_FLAGS, "mode=0755,size=256k")
    os.makedirs(keep)
    linux.mount(f"/proc/self/fd/{kept}", keep, None, linux.MS_BIND)
    os.close(kept)
    return masked


def outermost_private_directory(directory: str) -> str:
    """Return the outermost ancestor of `directory` that is not world-searchable, or else `directory`."""
    ancestors = [directory]
    while os.path.dirname(ancestors[-1]) not in (ancestors[-1], "/"):
        ancestors.append(os.path.dirname(ancestors[-1]))
    return next((path for path in reversed(ancestors) if not os.stat(path).st_mode & stat.S_IXOTH), directory)


def probe(*, rootless: bool) -> str:
    """Try creating the namespaces in a child process. Return an error message, or "" on success."""
    return linux.try_in_child(lambda: _probe_in_child(rootless))


def _probe_in_child(rootless: bool) -> None:
    if rootless:
        enter_rootless_userns(os.geteuid(), os.getegid())
    before = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    linux.unshare(linux.CLONE_NEWPID)
    failure = linux.try_in_child(lambda: enter("probe", network=True))
    if failure:
        raise OSError(failure)
    if not rootless:  # in rootless mode a helper unshares, and never switches back
        linux.setns(before, linux.CLONE_NEWPID)


def write_kernel_file(path: str, text: str) -> None:
    """Write a kernel file with a single write call. Raises OSError."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)

"""Show a container its own cgroups at the top of ``/sys/fs/cgroup``, read-only, as Docker does.

Start scripts read the limits from fixed paths there. The JVM and Go combine ``/proc/self/cgroup`` with
``/proc/self/mountinfo``. On cgroup v2, a JVM may ignore the mount's root, so the container also needs a cgroup
namespace. runc can provide neither, because it does not manage the cgroups.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Sequence
from typing import Final

from agents.sandboxer.linux import syscalls

_TOP: Final = "/sys/fs/cgroup"
_ERROR_BYTES_MAX: Final = 512


def directories(cgroup_fds: Sequence[int]) -> dict[str, str]:
    """Return the directories of open ``cgroup.procs`` files, by the mount point of their hierarchy."""
    by_mount_point = {}
    for fd in cgroup_fds:
        directory = point = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
        while not os.path.ismount(point):
            point = os.path.dirname(point)
        if point.startswith(_TOP):
            by_mount_point[point] = directory
    return by_mount_point


def make_readable(cgroups: dict[str, str]) -> None:
    """Let a container's users list its cgroups, which were created under the agent's umask. Raises OSError."""
    for directory in cgroups.values():
        os.chmod(directory, 0o755)  # noqa: S103 - the kernel's default


def is_unified(cgroups: dict[str, str]) -> bool:
    """Return whether the result of `directories` is that of cgroup v2."""
    return _TOP in cgroups


def mount_sys(target: str, cgroups: dict[str, str]) -> None:
    """Mount a read-only copy of ``/sys`` in which `cgroups` replace their hierarchies. Raises OSError.

    The other v1 hierarchies stay, because a JVM ignores all limits if it finds no ``cpuset``.
    """
    os.mkdir(target)
    syscalls.mount("/sys", target, None, syscalls.MS_BIND | syscalls.MS_REC)
    for point, directory in cgroups.items():
        copy = target + point.removeprefix("/sys")
        # A covered mount would still be listed in mountinfo. In a user namespace it is locked, and must stay.
        with contextlib.suppress(OSError):
            syscalls.unmount(copy)
        syscalls.mount(directory, copy, None, syscalls.MS_BIND)
    syscalls.mount_read_only(target)


def create_namespace(cgroup_fds: Sequence[int], init_pid: int) -> str:
    """Create a cgroup namespace for a container, and return a path that is valid while this process lives.

    A namespace's root is the cgroup of its creator, so a short-lived helper joins the container's. The namespace must
    belong to the user namespace of `init_pid`, or runc could not enter it. Raises OSError.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    helper = os.fork()
    if helper == 0:
        try:
            for fd in cgroup_fds:
                os.write(fd, b"0")
            syscalls.setns(os.open(f"/proc/{init_pid}/ns/user", os.O_RDONLY), syscalls.CLONE_NEWUSER)
            syscalls.unshare(syscalls.CLONE_NEWCGROUP)
            socket.send_fds(theirs, [b"created"], [os.open("/proc/self/ns/cgroup", os.O_RDONLY)])
        except OSError as error:
            theirs.send(str(error).encode())
        finally:
            os._exit(0)
    theirs.close()
    os.waitpid(helper, 0)
    with ours:
        message, fds, _, _ = socket.recv_fds(ours, _ERROR_BYTES_MAX, 1)
    if not fds:
        raise OSError(f"creating its cgroup namespace: {message.decode() or 'the helper was killed'}")
    return f"/proc/{os.getpid()}/fd/{fds[0]}"

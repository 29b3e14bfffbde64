"""Create a workload's Linux namespaces, and probe whether they work on this machine.

When the sandboxer is root, the user namespace is entered *last* and owns none of the other namespaces. Even a process
that regained all capabilities in it could not mount anything or change its network. Init creates it. The main process,
still privileged, writes the UID map and then joins it.

A rootless sandboxer instead enters a user namespace *first*, mapping only its own UID, in order to create the others.
A container's user namespace is nested in its pod's, because only there may it join the pod's other namespaces.
"""

from __future__ import annotations

import contextlib
import os
import socket
from typing import Final, NoReturn

from agents.sandboxer.linux import filesystem, syscalls
from agents.sandboxer.linux.syscalls import write_kernel_file
from agents.sandboxer.linux.uids import BLOCK_SIZE, has_single_uid

HOSTNAME_BYTES_MAX: Final = 63

GO: Final = b"go"
SYNC_BYTES_MAX: Final = 512

_CREATED: Final = b"made"
_MAPPED: Final = b"mapped"
_INIT_PID: Final = 1


def hostname_of(allocation: str) -> str:
    """Return a workload's hostname: ``ticker-0`` for ``default/ticker.0``."""
    return allocation.rpartition("/")[2].replace(".", "-")[-HOSTNAME_BYTES_MAX:]


def enter_rootless_userns(uid: int = 0, gid: int = 0) -> None:
    """Enter a user namespace that maps only our own IDs, to `uid` and `gid` unless they are 0. Raises OSError."""
    own_uid, own_gid = os.geteuid(), os.getegid()
    syscalls.unshare(syscalls.CLONE_NEWUSER)
    write_kernel_file("/proc/self/setgroups", "deny")
    write_kernel_file("/proc/self/uid_map", f"{uid or own_uid} {own_uid} 1")
    write_kernel_file("/proc/self/gid_map", f"{gid or own_gid} {own_gid} 1")


def join_pod(pidfd: int, *, network: bool) -> int:
    """Join a pod's IPC and optionally network namespaces, and return a detached mount of its ``/dev/shm``.

    The caller ends up in a new mount namespace. Raises OSError.
    """
    syscalls.unshare(syscalls.CLONE_NEWNS)  # a rootless sandboxer could not return to the node's
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, own := os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC))
        # A mount can be copied only from within its namespace.
        syscalls.setns(pidfd, syscalls.CLONE_NEWNS | syscalls.CLONE_NEWIPC | (syscalls.CLONE_NEWNET if network else 0))
        stack.callback(syscalls.setns, own, syscalls.CLONE_NEWNS)
        stack.callback(os.close, directory := os.open(filesystem.SHARED_MEMORY, os.O_PATH | os.O_CLOEXEC))
        return syscalls.clone_tree(directory, read_only=False)


def enter(hostname: str, *, network: bool, ipc: bool = True) -> None:
    """Unshare the mount and UTS namespaces, and optionally those of the network and IPC. Raises OSError."""
    optional = (syscalls.CLONE_NEWNET if network else 0) | (syscalls.CLONE_NEWIPC if ipc else 0)
    syscalls.unshare(syscalls.CLONE_NEWNS | syscalls.CLONE_NEWUTS | optional)
    syscalls.sethostname(hostname)
    syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_PRIVATE)
    if network:  # allow ports below 1024 and ping without capabilities
        with contextlib.suppress(OSError):
            write_kernel_file("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
            last_group = 0 if has_single_uid() else 2**31 - 1
            write_kernel_file("/proc/sys/net/ipv4/ping_group_range", f"0 {last_group}")


def _enter_for_probe(*, network: bool) -> None:
    """Build a sandbox whose working directory is in memory, because the disk may be full."""
    enter("probe", network=network)
    syscalls.mount("probe", "/sys", "tmpfs", 0, "mode=1777")
    filesystem.enter("/sys", "", {}, ())


def probe(*, rootless: bool) -> str:
    """Try creating the namespaces in a child process. Return an error message, or "" on success."""
    return syscalls.try_in_child(lambda: _probe_in_child(rootless))


def _probe_in_child(rootless: bool) -> None:
    if rootless:
        enter_rootless_userns()
    before = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    syscalls.unshare(syscalls.CLONE_NEWPID)
    failure = syscalls.try_in_child(lambda: _enter_for_probe(network=True))
    if failure:
        raise OSError(failure)
    if not rootless:  # in rootless mode a helper unshares, and never switches back
        syscalls.setns(before, syscalls.CLONE_NEWPID)


class SyncSocket:
    """Socket pair that synchronizes a workload's init and main process before exec, like runc's sync pipe.

    Create it before forking either. Init exits unless it receives `GO`. Otherwise it could sleep forever after a
    sandboxer crash, unknown to the next sandboxer.
    """

    def __init__(self) -> None:
        self._init, self._main = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._own = self._init

    def close(self) -> None:
        """Close both ends. Called in the parent."""
        self._init.close()
        self._main.close()

    def as_init(self) -> int:
        """Keep only init's end, and return its file descriptor."""
        self._main.close()
        return self._own.fileno()

    def as_main(self) -> int:
        """Keep only the main process's end, and return its file descriptor."""
        self._init.close()
        self._own = self._main
        return self._own.fileno()

    def send(self, message: bytes) -> None:
        """Send a message to the other process. Raises OSError."""
        self._own.send(message[:SYNC_BYTES_MAX])

    def receive(self) -> bytes:
        """Wait for the other process's next message. Return b"" if it has exited."""
        return self._own.recv(SYNC_BYTES_MAX)


def create_userns(sync: SyncSocket) -> None:
    """In init: create the user namespace, wait for its UID map, and become root in it. Raises OSError."""
    try:
        syscalls.unshare(syscalls.CLONE_NEWUSER)
    except OSError as error:
        sync.send(str(error).encode())
        sync.receive()  # wait: if init exits now, the main process dies before it can report
        raise
    sync.send(_CREATED)
    if sync.receive() != _MAPPED:
        raise OSError("the main process is gone")
    _become_root()


def join_userns(sync: SyncSocket, uid: int) -> None:
    """In the main process: map init's user namespace to the range at host `uid`, and join it. Raises OSError."""
    message = sync.receive()
    if message != _CREATED:
        raise OSError(message.decode(errors="replace") or "its init is gone")
    for kind in ("uid", "gid"):
        write_kernel_file(f"/proc/{_INIT_PID}/{kind}_map", f"0 {uid} {BLOCK_SIZE}")
    namespace = os.open(f"/proc/{_INIT_PID}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    syscalls.setns(namespace, syscalls.CLONE_NEWUSER)
    os.close(namespace)
    sync.send(_MAPPED)
    _become_root()


def _become_root() -> None:
    """Become root in the current user namespace, with no supplementary groups."""
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


def probe_userns(uid: int) -> str:
    """Try a user namespace whose range starts at `uid`. Return an error message, or ""."""
    return syscalls.try_in_child(lambda: _probe_userns_in_child(uid))


def _probe_userns_in_child(uid: int) -> None:
    syscalls.unshare(syscalls.CLONE_NEWPID)
    sync = SyncSocket()
    init = os.fork()
    if init == 0:
        _probe_as_init(sync)
    failure = syscalls.try_in_child(lambda: _probe_as_main(sync, uid))
    sync.close()
    os.waitpid(init, 0)
    if failure:
        raise OSError(failure)


def _probe_as_main(sync: SyncSocket, uid: int) -> None:
    sync.as_main()
    _enter_for_probe(network=False)
    join_userns(sync, uid)
    os.mkdir("own")
    if (os.getresuid(), os.getresgid()) != ((0, 0, 0), (0, 0, 0)):
        raise OSError("the process is not root in its user namespace")


def _probe_as_init(sync: SyncSocket) -> NoReturn:
    try:
        sync.as_init()
        create_userns(sync)
        sync.receive()
    finally:
        os._exit(0)

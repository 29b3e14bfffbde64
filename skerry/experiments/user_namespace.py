"""Call a function as root of a new user namespace, with its own network, mounts and PIDs.

```
caller            stays outside, and holds a pipe to the monitor
└─ monitor        creates the namespaces; kills init when the worker exits or the pipe closes; cleans up
   ├─ init        PID 1; when it dies, the kernel kills every process in the namespace
   └─ worker      calls the function
```

The monitor has its own session, so it cleans up even if the caller's whole process group gets SIGKILL. Ctrl-C
does not reach that session, so the caller writes a byte to the pipe, and the monitor sends SIGTERM to the worker.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import stat
import sys
import tempfile
import traceback
from collections.abc import Callable, Collection
from pathlib import Path
from typing import IO, Final

from agents.sandboxer.linux import syscalls
from agents.sandboxer.linux.netlink import Netlink
from cluster.runtime import linux_fds
from skerry.experiments.signals import INTERRUPTION, TERMINATING

_NAMESPACES: Final = syscalls.CLONE_NEWNET | syscalls.CLONE_NEWNS | syscalls.CLONE_NEWPID
_STATE_DIRECTORIES: Final = ("/run", "/dev/shm")  # noqa: S108 - a mount point
"""Agents keep files here, which must disappear with the namespace."""


def probe(check: Callable[[], None]) -> str:
    """Create the namespaces, and call `check` in them. Return an error message, or ""."""

    def inside() -> None:
        _set_up()
        check()

    def create() -> None:
        _unshare()
        if error := syscalls.try_in_child(inside):
            raise OSError(error)

    return syscalls.try_in_child(create)


def call(function: Callable[[], bytes], clean_up: Callable[[], None]) -> bytes:
    """Return the result of `function`, or b"" if it crashed. `clean_up` runs once all its processes are gone.

    `function` inherits the handlers of `deferring_signals`, and an interruption of the caller is passed on to it.
    """
    sys.stdout.flush()
    with tempfile.TemporaryFile(buffering=0) as result, contextlib.ExitStack() as stack:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, TERMINATING)  # the monitor keeps them blocked
        stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        caller_gone, caller_alive = os.pipe()

        def run_monitor() -> None:
            os.close(caller_alive)
            os.setsid()
            try:
                _monitor(function, result, caller_gone)
            finally:
                clean_up()

        monitor = _fork(run_monitor)
        try:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            with INTERRUPTION.calling(lambda: os.write(caller_alive, b"!")):
                os.waitid(os.P_PID, monitor, os.WEXITED | os.WNOWAIT)
        finally:
            os.close(caller_alive)
            os.close(caller_gone)
            os.waitpid(monitor, 0)
        result.seek(0)
        return result.read()


def _fork(function: Callable[[], None]) -> int:
    """Start a child process that calls `function` and exits. Return its PID."""
    if pid := os.fork():
        return pid
    try:
        function()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _monitor(function: Callable[[], bytes], result: IO[bytes], caller_gone: int) -> None:
    def run_init() -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps orphans
        select.select([monitor_gone], [], [])

    def run_worker() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, TERMINATING)
        _set_up()
        result.write(function())

    monitor_gone = linux_fds.pidfd_open(os.getpid())
    _unshare()
    init = _fork(run_init)
    worker = _fork(run_worker)
    worker_gone = linux_fds.pidfd_open(worker)
    while True:
        readable, _, _ = select.select([caller_gone, worker_gone], [], [])
        if worker_gone in readable or not os.read(caller_gone, 1):
            break
        os.kill(worker, signal.SIGTERM)
    os.kill(init, signal.SIGKILL)
    os.waitpid(worker, 0)
    os.waitpid(init, 0)  # returns only when the namespace is empty


def _unshare() -> None:
    uid, gid = os.geteuid(), os.getegid()
    syscalls.unshare(syscalls.CLONE_NEWUSER)
    syscalls.write_kernel_file("/proc/self/setgroups", "deny")
    syscalls.write_kernel_file("/proc/self/uid_map", f"0 {uid} 1")
    syscalls.write_kernel_file("/proc/self/gid_map", f"0 {gid} 1")
    syscalls.unshare(_NAMESPACES)


def _set_up() -> None:
    """Prepare the mounts and the network. Only a process inside the PID namespace can mount its /proc."""
    syscalls.mount("proc", "/proc", "proc", syscalls.MS_NOSUID | syscalls.MS_NODEV | syscalls.MS_NOEXEC)
    for directory in _STATE_DIRECTORIES:
        cover(Path(directory), omitted=("skerry",))  # the machine's own /run/skerry
    with contextlib.closing(Netlink()) as netlink:
        netlink.set_up(socket.if_nametoindex("lo"))


def cover(directory: Path, omitted: Collection[str]) -> None:
    """Mount a tmpfs over a directory, and keep its entries visible, except for the `omitted` ones.

    The user's files may be there, for example under /run/user or /run/media.
    """
    covered = os.open(directory, os.O_PATH)
    mode = f"mode={stat.S_IMODE(os.fstat(covered).st_mode):o}"
    syscalls.mount("skerry", str(directory), "tmpfs", syscalls.MS_NOSUID | syscalls.MS_NODEV, mode)
    for source in Path(f"/proc/self/fd/{covered}").iterdir():
        if source.name in omitted:
            continue
        target = directory / source.name
        with contextlib.suppress(OSError):  # it has just been removed, or the user has no access to it
            if source.is_symlink():  # programs read the name of the time zone from /etc/localtime
                target.symlink_to(source.readlink())
                continue
            if source.is_dir():
                target.mkdir()
            else:
                target.touch()
            syscalls.mount(str(source), str(target), None, syscalls.MS_BIND | syscalls.MS_REC)
    os.close(covered)

"""Wrappers for Linux system calls that Python 3.11 lacks, capabilities, file locks and process data in /proc."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from agents.sandboxer.events import ExitStatus
from cluster.runtime import linux_fds

if TYPE_CHECKING:  # the cgroup backends import this module, and must work without msgspec
    from agents.sandboxer.messages import Realtime

_libc = ctypes.CDLL(None, use_errno=True)

CLONE_NEWNS: Final = 0x0002_0000
CLONE_NEWCGROUP: Final = 0x0200_0000
CLONE_NEWUTS: Final = 0x0400_0000
CLONE_NEWIPC: Final = 0x0800_0000
CLONE_NEWUSER: Final = 0x1000_0000
CLONE_NEWPID: Final = 0x2000_0000
CLONE_NEWNET: Final = 0x4000_0000
MS_BIND: Final = 0x1000
MS_RDONLY: Final = 0x1
MS_NOSUID: Final = 0x2
MS_NODEV: Final = 0x4
MS_NOEXEC: Final = 0x8
MS_REMOUNT: Final = 0x20
MS_MOVE: Final = 0x2000
MS_REC: Final = 0x4000
MS_PRIVATE: Final = 0x4_0000
MS_SLAVE: Final = 0x8_0000
PR_SET_PDEATHSIG: Final = 1
PR_SET_DUMPABLE: Final = 4
PR_SET_NAME: Final = 15
PR_SET_CHILD_SUBREAPER: Final = 36
PR_SET_NO_NEW_PRIVS: Final = 38
_SYS_MOUNT_SETATTR: Final = 442
_SYS_OPEN_TREE, _SYS_MOVE_MOUNT, _SYS_OPENAT2 = 428, 429, 437
RESOLVE_BENEATH: Final = 0x08
RESOLVE_IN_ROOT: Final = 0x10
_RESOLVE_NO_MAGICLINKS: Final = 0x02
_RESOLVE_TRIES_MAX: Final = 32
_OPEN_TREE_CLONE: Final = 0x1
_MOVE_MOUNT_EMPTY_PATHS: Final = 0x44
_MOUNT_ATTR_NOSUID_NODEV: Final = 0x6
_MNT_DETACH: Final = 0x2
_AT_EMPTY_PATH: Final = 0x1000
_SYS_PIDFD_GETFD: Final = 438
_AT_FDCWD: Final = -100
_AT_RECURSIVE: Final = 0x8000
_MOUNT_ATTR_RDONLY: Final = 0x1
_MOUNT_ATTR_NOEXEC: Final = 0x8
_CAPABILITY_VERSION_3: Final = 0x2008_0522
CHILD_ERROR_BYTES_MAX: Final = 4096
_FAN_MARK_ADD: Final = 0x1
FALLOC_FL_KEEP_SIZE: Final = 0x1
FALLOC_FL_PUNCH_HOLE: Final = 0x2
TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
"""Length of one unit of `ProcessStat.start_ticks`, which counts on CLOCK_BOOTTIME."""
PIDFD_INFO_EXIT: Final = 1 << 3
_PIDFD_INFO_BYTES: Final = 64
_PIDFD_GET_INFO: Final = (3 << 30) | (_PIDFD_INFO_BYTES << 16) | (0xFF << 8) | 11
_PIDFD_INFO_EXIT_CODE_AT: Final = 60

_SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 430, 431, 432
_FSOPEN_CLOEXEC, _FSMOUNT_CLOEXEC, _FSCONFIG_CMD_CREATE = 1, 1, 6
_PERF_FLAG_FD_CLOEXEC: Final = 8
_SYS_SECCOMP: Final = {"x86_64": 317, "aarch64": 277}
_SECCOMP_SET_MODE_FILTER: Final = 1
_SYS_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
_SCHED_ATTR: Final = struct.Struct("=IIQiIQQQ")
_SCHED_DEADLINE, _SCHED_FLAG_RESET_ON_FORK = 6, 1
_SCHED_REFUSALS: Final = {
    errno.EBUSY: "the node's real-time bandwidth is used up; see the sysctl kernel.sched_rt_runtime_us",
    errno.EPERM: "the agent must run as root, and the workload must not be confined to some of the node's CPUs",
    errno.EINVAL: "the period is outside the sysctls kernel.sched_deadline_period_min_us and _max_us",
}

_CAPBSET_READ, _CAPBSET_DROP, _SET_SECUREBITS, _CAP_AMBIENT = 23, 24, 28, 47
_AMBIENT_CLEAR_ALL: Final = 4
_SECUREBITS_NO_ROOT: Final = 0b10_1111
"""Set and lock SECBIT_NOROOT and NO_SETUID_FIXUP, and lock KEEP_CAPS off. UID 0 then gains nothing from exec."""
CAP_SETPCAP: Final = 8
_CAPABILITY_MAX: Final = 63


def _check(result: int, what: str) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def prctl(option: int, value: int, more: int = 0) -> None:
    """prctl(2); raises OSError."""
    zero = ctypes.c_ulong(0)
    _check(_libc.prctl(option, ctypes.c_ulong(value), ctypes.c_ulong(more), zero, zero), f"prctl {option}")


def prctl_value(option: int, value: int) -> int:
    """Call prctl(2) and return its result, which is negative on failure."""
    zero = ctypes.c_ulong(0)
    result: int = _libc.prctl(option, ctypes.c_ulong(value), zero, zero, zero)
    return result


def memory_bytes() -> int:
    """Return the machine's physical memory."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def set_name(name: str) -> None:
    """Set the process name shown by ``ps``, truncated to 15 bytes."""
    _check(_libc.prctl(PR_SET_NAME, ctypes.c_char_p(name.encode()[:15]), 0, 0, 0), "prctl PR_SET_NAME")


def reserve_cpu(pid: int, realtime: Realtime) -> None:
    """Put a thread, or the calling one if `pid` is 0, under SCHED_DEADLINE (sched_setattr(2)).

    The policy survives exec. Threads and children start with the normal policy, without which fork would fail.

    Raises:
        OSError: The kernel refused. `strerror` says why.
    """
    deadline_us = realtime.deadline_us or realtime.period_us
    times_ns = (1000 * time_us for time_us in (realtime.runtime_us, deadline_us, realtime.period_us))
    attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, _SCHED_DEADLINE, _SCHED_FLAG_RESET_ON_FORK, 0, 0, *times_ns)
    call = _SYS_SCHED_SETATTR.get(os.uname().machine, -1)
    if _libc.syscall(ctypes.c_long(call), ctypes.c_long(pid), attributes, ctypes.c_long(0)) < 0:
        number = ctypes.get_errno()
        why = _SCHED_REFUSALS.get(number, os.strerror(number))
        raise OSError(number, f"the kernel refused SCHED_DEADLINE: {why}")


def unshare(flags: int) -> None:
    """unshare(2); raises OSError."""
    _check(_libc.unshare(ctypes.c_int(flags)), "unshare")


def setns(fd: int, kind: int) -> None:
    """setns(2); raises OSError."""
    _check(_libc.setns(ctypes.c_int(fd), ctypes.c_int(kind)), "setns")


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Duplicate a descriptor of another process, with pidfd_getfd(2). Raises OSError."""
    result: int = _libc.syscall(ctypes.c_long(_SYS_PIDFD_GETFD), pidfd, fd, 0)
    _check(result, "pidfd_getfd")
    return result


def set_oom_score(score: int) -> None:
    """Set this process's ``oom_score_adj``, unless `score` is 0. If that is not permitted, usage alone decides."""
    if score:
        with contextlib.suppress(OSError):
            write_kernel_file("/proc/self/oom_score_adj", str(score))


def bpf(command: int, attributes: bytes) -> int:
    """bpf(2); raises OSError."""
    number = 321 if os.uname().machine == "x86_64" else 280
    result: int = _libc.syscall(
        ctypes.c_long(number), ctypes.c_long(command), attributes, ctypes.c_long(len(attributes))
    )
    _check(min(result, 0), "bpf")
    return result


def perf_event_open(attributes: bytes, cpu: int) -> int:
    """perf_event_open(2), for all processes on one CPU; raises OSError."""
    number = 298 if os.uname().machine == "x86_64" else 241
    buffer = ctypes.create_string_buffer(attributes)  # the kernel may write to it
    fd: int = _libc.syscall(number, buffer, -1, cpu, -1, ctypes.c_ulong(_PERF_FLAG_FD_CLOEXEC))
    _check(fd, "perf_event_open")
    return fd


def set_seccomp_filter(flags: int, program_address: int) -> int:
    """seccomp(2); raises OSError."""
    arguments = (_SYS_SECCOMP[os.uname().machine], _SECCOMP_SET_MODE_FILTER, flags, program_address)
    result: int = _libc.syscall(*map(ctypes.c_ulong, arguments))
    _check(result, "seccomp")
    return result


def sethostname(name: str) -> None:
    """sethostname(2); raises OSError."""
    data = name.encode()
    _check(_libc.sethostname(data, ctypes.c_size_t(len(data))), "sethostname")


def mount(source: str, target: str, kind: str | None, flags: int, options: str = "") -> None:
    """mount(2); raises OSError."""
    filesystem = None if kind is None else kind.encode()
    data = options.encode() if options else None
    result = _libc.mount(source.encode(), target.encode(), filesystem, ctypes.c_ulong(flags), data)
    _check(result, f"mount {target}")


def mount_read_only(target: str, *, recursive: bool = True) -> None:
    """Make the mount at `target`, and by default all below it, read-only (Linux ≥ 5.12); raises OSError."""
    result = _mount_setattr(_AT_FDCWD, target, _AT_RECURSIVE if recursive else 0, _MOUNT_ATTR_RDONLY)
    _check(result, f"making {target} read-only")


def _mount_setattr(fd: int, path: str, flags: int, attributes: int, cleared: int = 0) -> int:
    data = struct.pack("=4Q", attributes, cleared, 0, 0)
    result: int = _libc.syscall(_SYS_MOUNT_SETATTR, fd, path.encode(), flags, data, ctypes.c_size_t(len(data)))
    return result


def open_path(directory: int, path: str, resolve: int) -> int:
    """Open `path` with O_PATH under the restriction `resolve` of openat2(2); raises OSError."""
    how = struct.pack("=3Q", os.O_PATH | os.O_CLOEXEC, 0, resolve | _RESOLVE_NO_MAGICLINKS)
    for _ in range(_RESOLVE_TRIES_MAX):
        fd: int = _libc.syscall(_SYS_OPENAT2, directory, os.fsencode(path), how, ctypes.c_size_t(len(how)))
        if fd >= 0 or ctypes.get_errno() != errno.EAGAIN:  # a rename anywhere can interrupt the lookup of ".."
            break
    _check(fd, path)
    return fd


def clone_tree(fd: int, *, read_only: bool) -> int:
    """Return a detached, recursive bind mount of `fd` that ignores setuid bits and devices; raises OSError."""
    flags = _AT_EMPTY_PATH | _AT_RECURSIVE
    tree: int = _libc.syscall(_SYS_OPEN_TREE, fd, b"", flags | _OPEN_TREE_CLONE | os.O_CLOEXEC)
    _check(tree, "open_tree")
    if _mount_setattr(tree, "", flags, _MOUNT_ATTR_NOSUID_NODEV | (_MOUNT_ATTR_RDONLY if read_only else 0)) < 0:
        os.close(tree)
        _check(-1, "mount_setattr")
    return tree


def allow_programs(tree: int) -> None:
    """Clear ``noexec`` on a detached mount. Raises OSError, also if a user namespace has inherited that option."""
    _check(_mount_setattr(tree, "", _AT_EMPTY_PATH, 0, _MOUNT_ATTR_NOEXEC), "mount_setattr")


def clone_writable(path: str) -> int:
    """Return a detached, writable bind mount of `path` without the mounts below it; raises OSError."""
    tree: int = _libc.syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(path), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    _check(tree, "open_tree")
    if _mount_setattr(tree, "", _AT_EMPTY_PATH, 0, _MOUNT_ATTR_RDONLY) < 0:
        os.close(tree)
        _check(-1, "mount_setattr")
    return tree


def mount_detached(kind: str) -> int:
    """Return a read-only mount of a virtual file system, which only this descriptor reaches; raises OSError."""
    context = _libc.syscall(_SYS_FSOPEN, kind.encode(), _FSOPEN_CLOEXEC)
    _check(context, f"mounting {kind}")
    try:
        _check(_libc.syscall(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0), f"mounting {kind}")
        tree: int = _libc.syscall(_SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, _MOUNT_ATTR_RDONLY)
        _check(tree, f"mounting {kind}")
        return tree
    finally:
        os.close(context)


def move_mount(tree: int, target: int) -> None:
    """Attach the detached mount `tree` at the descriptor `target`; raises OSError."""
    _check(_libc.syscall(_SYS_MOVE_MOUNT, tree, b"", target, b"", _MOVE_MOUNT_EMPTY_PATHS), "move_mount")


def unmount(target: str) -> None:
    """Detach the mount at `target`, even if it is busy; raises OSError."""
    _check(_libc.umount2(os.fsencode(target), _MNT_DETACH), f"umount {target}")


def pivot_root() -> None:
    """Make the current directory the root, and detach the old root, as pivot_root(2) describes; raises OSError."""
    _check(_libc.pivot_root(b".", b"."), "pivot_root")
    unmount(".")


def effective_capabilities() -> int:
    """Return this process's effective capabilities as a bit mask. Raises OSError."""
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    data = (ctypes.c_uint32 * 6)()
    _check(_libc.capget(header, data), "capget")
    return int(data[0]) | int(data[3]) << 32


def try_in_child(action: Callable[[], object]) -> str:
    """Run `action` in a throwaway child process. Return an error message, or "" on success."""
    read, write = os.pipe2(os.O_CLOEXEC)
    child = os.fork()
    if child == 0:
        try:
            action()
            os.write(write, b"+")
        except BaseException as error:
            os.write(write, (str(error) or repr(error)).encode()[:CHILD_ERROR_BYTES_MAX])
        finally:
            os._exit(0)
    os.close(write)
    os.waitpid(child, 0)
    with open(read, "rb") as pipe:
        result = pipe.read(CHILD_ERROR_BYTES_MAX).decode(errors="replace")
    return "" if result == "+" else result or "it was killed"


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Deallocate a byte range, keeping the file size. Raises OSError (EOPNOTSUPP on some file systems)."""
    flags = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
    _check(_libc.fallocate(fd, flags, ctypes.c_int64(offset), ctypes.c_int64(length)), "fallocate")


def inotify_init() -> int:
    """Return a non-blocking inotify(7) descriptor; raises OSError."""
    fd: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    _check(fd, "inotify_init1")
    return fd


def inotify_add_watch(fd: int, path: os.PathLike[str], mask: int) -> int:
    """Return the number of the path's watch, which may already exist; raises OSError."""
    watch: int = _libc.inotify_add_watch(fd, os.fsencode(path), mask)
    _check(watch, "inotify_add_watch")
    return watch


def fanotify_init(flags: int, file_flags: int) -> int:
    """Return a fanotify(7) descriptor, whose events open their files with `file_flags`; raises OSError."""
    fd: int = _libc.fanotify_init(flags, file_flags)
    _check(fd, "fanotify_init")
    return fd


def fanotify_add_mark(fd: int, path: os.PathLike[str], mask: int) -> None:
    """Ask for a path's events; raises OSError."""
    result = _libc.fanotify_mark(fd, _FAN_MARK_ADD, ctypes.c_uint64(mask), _AT_FDCWD, os.fsencode(path))
    _check(result, "fanotify_mark")


def write_kernel_file(path: str, text: str) -> None:
    """Write a file in /proc or a cgroup with a single write call. Raises OSError."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def close_all_but(*kept: int) -> None:
    """Close all file descriptors except stdio and `kept`, so that a forked child holds no sockets or pipes open."""
    last = 2
    for fd in (*sorted({fd for fd in kept if fd > last}), os.sysconf("SC_OPEN_MAX")):
        os.closerange(last + 1, fd)
        last = fd


def lock(fd: int, wait_s: float) -> bool:
    """Take a POSIX file lock, which children do not inherit. Return False if it is still held after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        else:
            return True


@dataclass(frozen=True, slots=True)
class ProcessStat:
    """The fields of /proc/PID/stat that identify a process."""

    pid: int
    name: str
    """The ``comm`` field: at most 15 bytes, and still readable for a zombie."""
    state: str
    parent: int
    session: int
    start_ticks: int
    """Start time in clock ticks since boot. With the boot ID and PID, it identifies a process uniquely."""
    wait_status: int
    """Wait status of a zombie, if the reader has ptrace access. Otherwise 0."""
    threads: int = 1

    @property
    def zombie(self) -> bool:
        """Whether the process has exited but has not been reaped."""
        return self.state in "ZX"

    @property
    def has_exited(self) -> bool:
        """Whether all its threads have exited. /proc shows a zombie as soon as the main thread has."""
        return self.zombie and self.threads <= 1


def process_stat(pid: int | str) -> ProcessStat | None:
    """Read /proc/PID/stat; None when there is no such process."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            data = file.read()
    except OSError:
        return None
    head, _, tail = data.rpartition(b")")
    fields = tail.split()
    return ProcessStat(
        pid=int(head.split(b" ", 1)[0]),
        name=head.partition(b"(")[2].decode(errors="replace"),
        state=fields[0].decode(),
        parent=int(fields[1]),
        session=int(fields[3]),
        start_ticks=int(fields[19]),
        wait_status=int(fields[49]) if len(fields) > 49 else 0,
        threads=int(fields[17]),
    )


def in_other_pid_namespace(pid: int) -> bool:
    """Return whether `pid` is in another PID namespace, as workloads are, or no longer exists."""
    try:
        return os.stat(f"/proc/{pid}/ns/pid").st_ino != os.stat("/proc/self/ns/pid").st_ino
    except PermissionError:
        return False  # more privileged than the sandboxer, so not one of its workloads
    except OSError:
        return True


class LinuxKernel:
    """The real implementation of the `Kernel` interface, which the simulator replaces."""

    def boot_id(self) -> str:
        """Return the kernel's random ID for this boot."""
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, for display only."""
        return time.time_ns() // 1_000_000

    def stat(self, pid: int) -> ProcessStat | None:
        """Return the process that currently has `pid`, or None."""
        return process_stat(pid)

    def open_process(self, pid: int) -> int:
        """Open a pidfd for the process that currently has `pid`. Raises OSError if there is none."""
        return linux_fds.pidfd_open(pid)

    def signal(self, pidfd: int, number: int) -> bool:
        """Send a signal (0 only probes). Return False if the process was already reaped."""
        try:
            linux_fds.pidfd_send_signal(pidfd, number)
        except ProcessLookupError:
            return False
        return True

    def wait(self, pidfd: int) -> ExitStatus | None:
        """Reap a child, or return None if it is still running. Raises ChildProcessError if it is not our child."""
        result = os.waitid(linux_fds.P_PIDFD, pidfd, os.WEXITED | os.WNOHANG)
        if result is None:
            return None
        code = result.si_status if result.si_code == os.CLD_EXITED else None
        return ExitStatus(code, None if code is not None else result.si_status)

    def reaped_status(self, pidfd: int) -> int | None:
        """Return the wait status of any reaped process, or None if it is unreaped or Linux is older than 6.15."""
        buffer = bytearray(_PIDFD_INFO_BYTES)
        struct.pack_into("<Q", buffer, 0, PIDFD_INFO_EXIT)
        try:
            fcntl.ioctl(pidfd, _PIDFD_GET_INFO, buffer)
        except OSError:
            return None
        (mask,) = struct.unpack_from("<Q", buffer, 0)
        if not mask & PIDFD_INFO_EXIT:
            return None
        status: int = struct.unpack_from("<i", buffer, _PIDFD_INFO_EXIT_CODE_AT)[0]
        return status

    def can_read_zombie_status(self) -> bool:
        """Return whether /proc shows this process the wait status of other processes' zombies."""
        return os.geteuid() == 0

    def read(self, fd: int, size: int) -> bytes:
        """Read from a non-blocking pipe. Return b"" at EOF. Raises BlockingIOError if it is empty."""
        return os.read(fd, size)

    def drain_eventfd(self, fd: int) -> None:
        """Reset an eventfd's counter."""
        with contextlib.suppress(OSError):
            os.eventfd_read(fd)

    def shutdown(self, fd: int) -> None:
        """Shut down the sending side of a socket, even if a forked child has a copy of `fd`."""
        _libc.shutdown(fd, 1)

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        os.close(fd)

    def children(self) -> list[int]:
        """Return the PIDs of our children, including zombies. Raises OSError if /proc lacks the list."""
        with open(f"/proc/self/task/{os.getpid()}/children", encoding="ascii") as file:
            return [int(pid) for pid in file.read().split()]

    def reap(self, pid: int) -> None:
        """Reap a child if it has exited."""
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


LINUX: Final = LinuxKernel()


def drop_bounding_set(keep: int = 0) -> None:
    """Reduce the bounding set to the mask `keep`, and clear the ambient set. Does nothing without CAP_SETPCAP.

    If nothing is kept, the securebits are locked as well.
    """
    if not effective_capabilities() >> CAP_SETPCAP & 1:
        return
    for number in range(_CAPABILITY_MAX + 1):
        if prctl_value(_CAPBSET_READ, number) < 0:
            break
        if not keep >> number & 1:
            prctl(_CAPBSET_DROP, number)
    prctl(_CAP_AMBIENT, _AMBIENT_CLEAR_ALL)
    if not keep:
        prctl(_SET_SECUREBITS, _SECUREBITS_NO_ROOT)


def set_capabilities(mask: int) -> None:
    """Set the effective and permitted sets to `mask` (capabilities 0 to 31), and clear the rest. Raises OSError."""
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    _check(_libc.capset(header, (ctypes.c_uint32 * 6)(mask, mask)), "capset")


def drop_capabilities() -> None:
    """Permanently clear all five capability sets. Raises OSError."""
    drop_bounding_set()
    set_capabilities(0)


def probe_capabilities() -> str:
    """Try dropping capabilities in a child process. Return an error message, or "" on success."""
    return try_in_child(drop_capabilities)

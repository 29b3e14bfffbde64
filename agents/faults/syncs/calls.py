"""Receive and answer intercepted system calls (seccomp_unotify(2)), and find the files that they concern."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import platform
import select
import stat
import struct
import time
from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec import Struct

from agents.faults.syncs.aio import ReadableLatch
from agents.sandboxer.linux import seccomp
from agents.sandboxer.output import STREAMS

DESCRIPTORS_MAX: Final = 20_000
"""How many descriptors one search for synchronous files examines."""
_RECEIVE, _SEND, _ID_VALID, _SET_FLAGS = 0xC050_2100, 0xC018_2101, 0x4008_2102, 0x4008_2104
_NOTIFICATION: Final = struct.Struct("=QI4xi12x6Q")
_RESPONSE: Final = struct.Struct("=QqiI")
_CONTINUE: Final = 1
_SYNC_WAKE_UP: Final = 1
_IN_MEMORY: Final = ("/dev/", "/proc/", "/sys/", "/memfd:", "/SYSV")


class Call(Struct, frozen=True):
    """A system call whose thread waits for an answer."""

    id: int
    thread: int
    name: str
    arguments: tuple[int, ...]

    @property
    def opens_file(self) -> bool:
        """Whether it opens a file with O_DSYNC, and is no sync."""
        return self.name in ("open", "openat")

    def describe(self) -> str:
        """Return the name of a waiting sync, and the path of its file if it has one."""
        if self.name not in ("sync", "msync"):
            with contextlib.suppress(OSError):
                path = os.readlink(f"/proc/{self.thread}/fd/{self.arguments[0] & 0xFFFF_FFFF}")
                return f"{self.name} of {path if path.isprintable() else ascii(path)}"
        return self.name

    def reaches_disk(self) -> bool:
        """Return whether a bad disk could affect the call. Loggers, for example, also sync pipes and terminals."""
        if self.name == "io_submit":
            return True
        if self.opens_file:
            flags = self.arguments[1 if self.name == "open" else 2]
            return flags & os.O_ACCMODE != os.O_RDONLY
        try:
            if self.name == "msync":
                return _maps_file(self.thread, *self.arguments[:2])
            return self.name == "sync" or _is_on_disk(f"/proc/{self.thread}/fd/{self.arguments[0] & 0xFFFF_FFFF}")
        except OSError as error:
            return isinstance(error, PermissionError)  # otherwise the descriptor is invalid, or the thread is gone


class Listener:
    """The descriptor on which the calls of one filter arrive.

    A signal can interrupt a call until it is received, and the kernel then withdraws it. IDs are consecutive, so the
    next call reveals that. A program that exits on the EINTR makes no next call, which is what the latch is for.

    Attributes:
        interrupted_s: A Unix time just before the last interruption, or 0.
    """

    def __init__(self, fd: int, *, has_latch: bool) -> None:
        self.fd = fd
        self.interrupted_s = 0.0
        self._checked_s = time.time()
        self._last_id: int | None = None
        self._latch: ReadableLatch | None = None
        self._needs_latch = has_latch
        if has_latch:
            with contextlib.suppress(OSError):
                self._latch = ReadableLatch(fd)
        self._poll = select.poll()
        self._poll.register(fd, select.POLLIN)
        # Since Linux 6.6, the caller can hand over its CPU, which makes interruptions rarer.
        with contextlib.suppress(OSError):
            fcntl.ioctl(fd, _SET_FLAGS, _SYNC_WAKE_UP)

    def receive(self) -> Call | None:
        """Return the next call, if there is one. Raises EOFError when no process has the filter any more."""
        since_s, self._checked_s = self._checked_s, time.time()
        has_arrived = self._latch is not None and self._latch.is_set()
        events = sum(mask for _, mask in self._poll.poll(0))  # the ioctl ignores O_NONBLOCK
        if events & select.POLLHUP:
            may_have_missed = self._needs_latch if self._latch is None else self._latch.is_set()
            if may_have_missed:
                self.interrupted_s = since_s
            raise EOFError
        if not has_arrived and not events & select.POLLIN:
            return None
        call = self._read() if events & select.POLLIN else None
        if self._latch is not None:
            self._latch.reset()
        expected_id = None if self._last_id is None else self._last_id + 1
        if call is None or expected_id not in (None, call.id):
            self.interrupted_s = since_s
        self._last_id = expected_id if call is None else call.id
        return call

    def close(self) -> None:
        """Close the descriptor. Blocks."""
        os.close(self.fd)
        if self._latch is not None:
            self._latch.close()

    def _read(self) -> Call | None:
        buffer = bytearray(_NOTIFICATION.size)
        try:
            fcntl.ioctl(self.fd, _RECEIVE, buffer)
        except (FileNotFoundError, InterruptedError):  # a signal came first
            return None
        call_id, thread, number, *arguments = _NOTIFICATION.unpack(buffer)
        return Call(call_id, thread, _call_names()[number], tuple(arguments))

    def answer(self, call: Call, error_number: int = 0) -> bool:
        """Let the kernel carry out a call, or fail it instead. Return False if its thread has been killed."""
        return self._tell(_SEND, _RESPONSE.pack(call.id, 0, -error_number, 0 if error_number else _CONTINUE))

    def is_waiting(self, call: Call) -> bool:
        """Return whether a call's thread is still alive."""
        return self._tell(_ID_VALID, struct.pack("=Q", call.id))

    def _tell(self, request: int, argument: bytes) -> bool:
        try:
            fcntl.ioctl(self.fd, request, argument)
        except FileNotFoundError:
            return False
        return True


def find_synchronous_file(pids: Iterable[int]) -> str:
    """Say how these processes can make data durable without a sync, or return "". Blocks."""
    remaining = DESCRIPTORS_MAX
    for pid in pids:
        try:
            with os.scandir(f"/proc/{pid}/fd") as entries:
                links = list(islice(entries, remaining))
        except PermissionError:
            return "has open files that its agent may not inspect for O_DSYNC"
        except OSError:
            continue
        remaining -= len(links)
        if not remaining:
            return "has too many open files to inspect for O_DSYNC"
        for link in links:
            with contextlib.suppress(OSError):
                if _is_on_disk(link.path) and _writes_synchronously(f"/proc/{pid}/fdinfo/{link.name}"):
                    return f"has {os.readlink(link.path)[-200:]!r} open with O_DSYNC or O_SYNC"
    return ""


def _writes_synchronously(info_path: str) -> bool:
    with open(info_path, "rb") as info:
        flags = next((int(line.split()[1], 8) for line in info if line.startswith(b"flags:")), 0)
    return bool(flags & os.O_DSYNC) and flags & os.O_ACCMODE != os.O_RDONLY


def _is_on_disk(link: str) -> bool:
    """Return whether a descriptor is one of the workload's files or directories. Its output belongs to the node."""
    path = os.readlink(link)
    if not path.startswith("/") or path.startswith(_IN_MEMORY) or os.path.basename(path) in STREAMS:
        return False
    return stat.S_IFMT(os.stat(link).st_mode) in (stat.S_IFREG, stat.S_IFDIR)


def _maps_file(thread: int, address: int, length: int) -> bool:
    """Return whether a range of memory overlaps a shared mapping of a file."""
    with open(f"/proc/{thread}/maps", "rb") as mappings:
        for line in mappings:
            extent, permissions, *_, path = os.fsdecode(line).split(maxsplit=5)
            if permissions.endswith("s") and path.startswith("/") and not path.startswith(_IN_MEMORY):
                start, end = (int(bound, 16) for bound in extent.split("-"))
                if start < address + length and address < end:
                    return True
    return False


@functools.cache
def _call_names() -> dict[int, str]:
    return {number: name for name, number in seccomp.allowed_syscalls(platform.machine()).items()}

"""The image cache that all development and temporary clusters of a machine share, in ``images.shared_dir``.

::

    KEY.tar                 an entry. It is written without a name and then linked, so it is complete or absent
    KEY.lock                an agent is preparing the entry
    KEY.BYTES.RANDOM.spare  an extracted copy that a stopped cluster has left. It saves extracting, and deleting
    KEY.BYTES.RANDOM.old    a spare that is being deleted

Nodes cannot share files, because each has its own UID range. So each renames a spare into its own directory, or
extracts the entry there. Eviction therefore needs no leases.
"""

from __future__ import annotations

import asyncio
import fcntl
import fnmatch
import hashlib
import os
import re
import shutil
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from agents.images.pull import run_tool
from cluster.runtime.trees import remove_tree

POLL_S: Final = 0.1
HEARTBEAT_S: Final = 1.0
SILENCE_S_MAX: Final = 10.0
"""How long to wait for an agent that has stopped its heartbeat. A fault may have paused it."""
SPARE_AGE_S: Final = 86_400
"""A spare counts as this much older, so that it displaces no entry that is in use. An entry saves far more time."""
_TAR: Final = ("tar", "--format=posix", "--numeric-owner", "--xattrs", "--xattrs-include=*")
_OWN_FILE: Final = re.compile(r"[0-9a-f]{64}\.(tar|lock|(?P<bytes>\d+)\.\w+\.(spare|old))")


class SharedCache(Struct, frozen=True):
    """Directories by key. A key must determine the content.

    The cache only saves time, so a caller should go on without it after OSError or PullFailed.

    Attributes:
        directory: Where it is, or "" for no cache. It is used only if it is private to this user.
        bytes_max: The size beyond which the least recently used entries are deleted.
    """

    directory: str = ""
    bytes_max: int = 0

    async def restore(self, key: str, target: Path) -> bool:
        """Fill the empty directory `target` from an entry, or return False if there is none."""
        with ExitStack() as stack:
            try:
                directory = stack.enter_context(self._opened())
                entry = stack.enter_context(_open(directory, _name(key), os.O_RDONLY))
            except FileNotFoundError:
                return False
            with suppress(OSError):  # the disk may be read-only
                os.utime(entry)
            for spare in fnmatch.filter(os.listdir(directory), _name(key, ".*.spare")):
                with suppress(OSError):  # another agent was faster, or the target is on another file system
                    os.rename(spare, target, src_dir_fd=directory)
                    return True
            await run_tool(*_TAR, "--extract", f"--file=/proc/self/fd/{entry}", home=target, fds=[entry])
        return True

    async def store(self, key: str, source: Path, names: tuple[str, ...], size_bytes: int) -> None:
        """Add these files and directories of `source`, which take about `size_bytes`, unless they do not fit."""
        if not self.directory or not await asyncio.to_thread(self._make_room, size_bytes):
            return
        with self._opened() as directory, _open(directory, ".", os.O_TMPFILE | os.O_WRONLY) as entry:
            path = f"/proc/self/fd/{entry}"
            await run_tool(*_TAR, "--create", f"--file={path}", *names, home=source, fds=[entry])
            await run_tool("sync", path, fds=[entry])
            _remove(directory, _name(key))  # the caller could not use it, so it may be damaged
            with suppress(FileExistsError):
                os.link(path, _name(key), dst_dir_fd=directory)
        await asyncio.to_thread(self._make_room, 0)  # others may have added entries meanwhile

    def keep_spare(self, key: str, copy: Path, size_bytes: int) -> None:
        """Move an entry's copy, which nothing uses any more, into the cache. This blocks."""
        with self._opened() as directory:
            used_s = time.time() - SPARE_AGE_S
            os.utime(copy, (used_s, used_s))
            os.rename(copy, _name(key, f".{size_bytes}.{uuid.uuid4().hex}.spare"), dst_dir_fd=directory)
        self._make_room(0)

    @asynccontextmanager
    async def turn(self, key: str) -> AsyncIterator[None]:
        """Wait while another agent prepares a missing entry. If none does, make the others wait during the block."""
        with ExitStack() as stack:
            with suppress(OSError):
                directory, name = stack.enter_context(self._opened()), _name(key, ".lock")
                if not os.access(_name(key), os.F_OK, dir_fd=directory):
                    lock = stack.enter_context(_open(directory, name, os.O_RDWR | os.O_CREAT))
                    if _try_lock(lock):
                        stack.callback(_remove, directory, name)
                        stack.callback(asyncio.create_task(_send_heartbeats(lock)).cancel)
                    else:
                        await _wait_for_holder(lock)
            yield

    def _make_room(self, size_bytes: int) -> bool:
        """Delete the oldest entries until one of this size fits. Return False, and delete none, if it never would."""
        with self._opened() as directory:
            entries = []
            for match in filter(None, map(_OWN_FILE.fullmatch, os.listdir(directory))):
                if match[0].endswith(".old"):  # its deletion may have been killed
                    _remove(directory, match[0])
                with suppress(FileNotFoundError):
                    status = os.stat(match[0], dir_fd=directory)
                    entries.append((status.st_mtime_ns, match[0], int(match["bytes"] or status.st_size)))
            used_bytes = sum(size for _, _, size in entries)
            # The runs probably need the same disk, so they keep half of the space.
            limit_bytes = min(self.bytes_max, (used_bytes + shutil.disk_usage(directory).free) // 2)
            if size_bytes > limit_bytes:
                return False
            for _, name, size in sorted(entries):
                if used_bytes + size_bytes > limit_bytes:
                    _remove(directory, name)
                    used_bytes -= size
            return True

    @contextmanager
    def _opened(self) -> Iterator[int]:
        """Yield the directory's descriptor, which stays safe even if another user controls the parent directory."""
        os.makedirs(self.directory, 0o700, exist_ok=True)  # FileNotFoundError for ""
        with _open(None, self.directory, os.O_RDONLY | os.O_DIRECTORY) as directory:
            status = os.fstat(directory)
            if status.st_uid != os.geteuid() or status.st_mode & 0o077:
                raise PermissionError("another user has access to its directory")
            yield directory


def _name(key: str, suffix: str = ".tar") -> str:
    return hashlib.sha256(key.encode()).hexdigest() + suffix


@contextmanager
def _open(directory: int | None, name: str, flags: int) -> Iterator[int]:
    descriptor = os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _remove(directory: int, name: str) -> None:
    with suppress(OSError):
        doomed = name.replace(".spare", ".old")  # so that no agent takes it meanwhile
        os.rename(name, doomed, src_dir_fd=directory, dst_dir_fd=directory)
        remove_tree(f"/proc/self/fd/{directory}/{doomed}")


def _try_lock(lock: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


async def _send_heartbeats(lock: int) -> None:
    with suppress(OSError):
        while True:
            os.utime(lock)
            await asyncio.sleep(HEARTBEAT_S)


async def _wait_for_holder(lock: int) -> None:
    touched_ns, deadline_s = 0, time.monotonic() + SILENCE_S_MAX
    while not _try_lock(lock) and time.monotonic() < deadline_s:
        await asyncio.sleep(POLL_S)
        previous_ns, touched_ns = touched_ns, os.fstat(lock).st_mtime_ns
        if touched_ns != previous_ns:
            deadline_s = time.monotonic() + SILENCE_S_MAX
    fcntl.flock(lock, fcntl.LOCK_UN)  # if the holder could not store the entry, the others must not go one by one

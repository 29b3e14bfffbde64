from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Protocol, Self

from agents.errors import DirectoryInUse

LOCK_NAME = "agent.lock"
IDENTITY_NAME = "agent.json"


class DataDirFiles(Protocol):
    """File operations behind a `DataDir`. The simulator has its own implementation."""

    def location(self) -> str:
        """Identify the directory itself: a copy on the same machine has a different location."""
        ...

    def read(self) -> bytes | None:
        """Return the contents of ``agent.json``, or None if it does not exist."""
        ...

    def replace(self, data: bytes) -> None:
        """Replace ``agent.json`` atomically and durably. Raises OSError."""
        ...

    def close(self) -> None:
        """Release the lock."""
        ...


class LockedDirectory:
    """`DataDirFiles` on a real disk. The kernel releases the lock when the process exits."""

    def __init__(self, directory: Path, lock: int) -> None:
        self._directory = directory
        self._lock = lock

    @classmethod
    def open(cls, directory: Path) -> Self:
        """Create or open `directory` and lock it. Raises DirectoryInUse or OSError."""
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = os.open(directory / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _lock(lock, directory)
        except BaseException:
            os.close(lock)
            raise
        return cls(directory, lock)

    def location(self) -> str:
        """The directory's device and inode numbers."""
        status = self._directory.stat()
        return f"{status.st_dev:x}:{status.st_ino:x}"

    def read(self) -> bytes | None:
        """See `DataDirFiles.read`."""
        try:
            return (self._directory / IDENTITY_NAME).read_bytes()
        except FileNotFoundError:
            return None

    def replace(self, data: bytes) -> None:
        """See `DataDirFiles.replace`."""
        temporary = self._directory / f".{IDENTITY_NAME}.new"
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, data)
            os.fsync(fd)
        finally:
            os.close(fd)
        os.replace(temporary, self._directory / IDENTITY_NAME)
        parent = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(parent)
        finally:
            os.close(parent)

    def close(self) -> None:
        """See `DataDirFiles.close`."""
        os.close(self._lock)


def _lock(fd: int, directory: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(fd, 32, 0).decode("ascii", errors="replace").strip() or "unknown"
        raise DirectoryInUse(
            f"another agent (pid {owner}) is using {directory}",
            hint="stop that agent first, or give this one a directory of its own",
        ) from None
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode("ascii"), 0)

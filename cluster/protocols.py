"""The clock, RNG and disk interfaces. `cluster.runtime` and `chaos.simulation` implement them."""

from __future__ import annotations

from typing import Protocol


class Clock(Protocol):
    """A monotonic clock, never the wall clock."""

    def now_ns(self) -> int:
        """Nanoseconds on a clock that counts suspended time too (CLOCK_BOOTTIME)."""
        ...


class Rng(Protocol):
    """The only source of randomness."""

    def below(self, bound: int) -> int:
        """A uniform integer in ``[0, bound)``; ``bound >= 1``."""
        ...

    def token(self, size_bytes: int) -> bytes:
        """Unguessable bytes, for identities."""
        ...


class File(Protocol):
    """One open file of a `Disk`.  Offsets and lengths in bytes."""

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`; raises OSError (ENOSPC, EIO) otherwise."""
        ...

    def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes; shorter at the end of the file."""
        ...

    def size(self) -> int:
        """Current size in bytes."""
        ...

    def sync(self) -> None:
        """Return once all written data is durable (fdatasync); raises OSError."""
        ...

    def close(self) -> None:
        """Release the file."""
        ...


class Disk(Protocol):
    """One directory of files.  Names are plain, without separators."""

    def open(self, name: str, *, create: bool = False) -> File:
        """Open for reading and writing; FileNotFoundError unless it exists or `create`."""
        ...

    def names(self) -> list[str]:
        """All file names, sorted."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Atomically replace `new` by `old`; durable after `sync_directory`."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file; durable after `sync_directory`."""
        ...

    def set_aside(self, name: str, directory: str) -> None:
        """Move a file into the subdirectory `directory`, creating it if needed and overwriting nothing.

        Durable after `sync_directory`. `names` no longer lists the file.
        """
        ...

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""
        ...

    def inode(self) -> str:
        """An identity of the directory that a copy of it does not share (device:inode)."""
        ...

    def lock(self) -> None:
        """Take the directory exclusively until `close`; raises StoreLocked."""
        ...

    def close(self) -> None:
        """Release the lock."""
        ...

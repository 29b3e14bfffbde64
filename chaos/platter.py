from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from random import Random
from typing import Literal

SECTOR_BYTES = 512
"""A torn write is cut at a sector boundary half of the time, and at an arbitrary byte otherwise."""

Operation = Literal["open", "write", "read", "sync", "rename", "remove", "sync_directory"]


class PowerLost(OSError):
    """The disk lost power during or before this operation. The handle can no longer be used."""

    def __init__(self) -> None:
        super().__init__(errno.EIO, "the disk lost power")


class FileContent:
    """A file's visible bytes, durable bytes and unsynced writes."""

    __slots__ = ("durable", "pending", "visible")

    def __init__(self) -> None:
        self.visible = bytearray()
        self.durable = bytearray()
        self.pending: list[tuple[int, bytes]] = []


def write_into(into: bytearray, offset: int, data: bytes) -> None:
    """Write `data` at `offset`, filling any gap with zeros."""
    if offset > len(into):
        into.extend(bytes(offset - len(into)))
    into[offset : offset + len(data)] = data


class InjectedError:
    """Fail `count` operations of one kind after letting `after` of them pass."""

    __slots__ = ("after", "count", "number", "operation")

    def __init__(self, operation: Operation, number: int, after: int, count: int) -> None:
        self.operation = operation
        self.number = number
        self.after = after
        self.count = count


class DiskState:
    """The contents of a disk, which survive crashes and are shared by all its handles."""

    def __init__(self, rng: Random, inode: str) -> None:
        self.rng = rng
        self.inode = inode
        self.names: dict[str, FileContent] = {}
        self.durable_names: dict[str, FileContent] = {}
        self.directory_pending: list[Callable[[dict[str, FileContent]], None]] = []
        self.generation = 0
        self.locked = False
        self.operations = 0
        self.crash_at: int | None = None
        self.on_crash: Callable[[], None] | None = None
        self.faults: list[InjectedError] = []
        self.counts: dict[str, int] = {}
        self.mutex = threading.RLock()

    def change_names(self, change: Callable[[dict[str, FileContent]], None]) -> None:
        """Apply a directory operation now; it is durable after `sync_directory`."""
        change(self.names)
        self.directory_pending.append(change)

    def lose_power(self, *, torn: bool) -> None:
        """Drop unsynced data. With `torn`, keep random parts of it."""
        if torn:
            for content in self.durable_names.values():
                self._persist_random_subset(content)
            for change in self.directory_pending[: self.rng.randrange(len(self.directory_pending) + 1)]:
                change(self.durable_names)
        self.directory_pending.clear()
        self.names = dict(self.durable_names)
        for content in self.names.values():
            content.visible = bytearray(content.durable)
            content.pending.clear()
        self.invalidate_handles()

    def _persist_random_subset(self, content: FileContent) -> None:
        """Persist a random subset of the pending writes, in random order, some of them torn."""
        kept = [write for write in content.pending if self.rng.randrange(2)]
        self.rng.shuffle(kept)
        for offset, data in kept:
            if self.rng.randrange(2):
                unit = SECTOR_BYTES if self.rng.randrange(2) else 1
                data = data[: self.rng.randrange(len(data) // unit + 1) * unit]
            write_into(content.durable, offset, data)

    def invalidate_handles(self) -> None:
        """Invalidate all handles and the lock."""
        self.generation += 1
        self.locked = False
        self.crash_at = None


def create_entry(name: str, content: FileContent) -> Callable[[dict[str, FileContent]], None]:
    """The directory operation that creates `name`."""

    def change(names: dict[str, FileContent]) -> None:
        names[name] = content

    return change


def rename_entry(old: str, new: str, content: FileContent) -> Callable[[dict[str, FileContent]], None]:
    """The directory operation that replaces `new` by `old`."""

    def change(names: dict[str, FileContent]) -> None:
        names.pop(old, None)
        names[new] = content

    return change


def remove_entry(name: str) -> Callable[[dict[str, FileContent]], None]:
    """The directory operation that removes `name`."""

    def change(names: dict[str, FileContent]) -> None:
        names.pop(name, None)

    return change

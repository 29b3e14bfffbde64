"""In-memory disks that lose unsynced data on power loss, with injectable faults.

`FaultyDisk` models one directory under the strictest reading of POSIX. Writes are visible at once and durable after
the file's `sync`. Names are durable after `sync_directory`. As on Linux, data that failed to sync stays visible but is
never written, so a later successful sync proves nothing. Injectable faults: EIO, ENOSPC, bit rot and a no-op sync.

`Disks` holds all the directories of one simulated machine.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from random import Random
from typing import Literal

from chaos.simulation.loop.incarnation import Incarnation
from cluster.errors import StoreLocked
from cluster.protocols import Disk
from cluster.runtime.disk import free_name

SECTOR_BYTES = 512
"""A torn write is cut at a sector boundary half of the time, and at an arbitrary byte otherwise."""

Operation = Literal["open", "write", "read", "sync", "rename", "remove", "sync_directory"]
Observer = Callable[[Operation, str], None]
"""Is called with the file's name before each operation. If it cuts the power, the operation fails."""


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
        self.observers: list[Observer] = []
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


class FaultyDisk:
    """One process's handle to an in-memory directory. Implements Raft's `Disk` protocol.

    After `crash` or `kill`, this handle and its files raise `PowerLost`. Use `reopen` to get a handle for the next
    process.

    Args:
        rng: The only source of randomness.
        capacity_bytes: Writes beyond this total size fail with ENOSPC. None means unlimited.
        torn: On a crash, keep a random, reordered and torn subset of the unsynced writes instead of none.
        lying: Make `sync` and `sync_directory` succeed without persisting anything.
    """

    def __init__(
        self,
        rng: Random,
        *,
        capacity_bytes: int | None = None,
        torn: bool = False,
        lying: bool = False,
        _state: DiskState | None = None,
    ) -> None:
        self.capacity_bytes = capacity_bytes
        self.torn = torn
        self.lying = lying
        self._state = _state or DiskState(rng, f"forgetting:{rng.randrange(1 << 62):x}")
        self._generation = self._state.generation
        self._holds_lock = False

    # -- the Disk protocol ----------------------------------------------------------------------

    def open(self, name: str, *, create: bool = False) -> FaultyFile:
        """Open for reading and writing; FileNotFoundError unless it exists or `create`."""
        with self._state.mutex:
            self._begin_operation("open", name)
            if not name or "/" in name or name in {".", ".."}:
                raise OSError(errno.EINVAL, "the file name must not contain path separators", name)
            if create and name not in self._state.names:
                self._state.change_names(create_entry(name, FileContent()))
            return FaultyFile(self, self._existing(name), name)

    def names(self) -> list[str]:
        """All file names, sorted."""
        with self._state.mutex:
            self._check_alive()
            return sorted(name for name in self._state.names if "/" not in name)

    def rename(self, old: str, new: str) -> None:
        """Atomically replace `new` by `old`; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("rename", old)
            content = self._existing(old)
            self._state.change_names(rename_entry(old, new, content))

    def set_aside(self, name: str, directory: str) -> None:
        """Move a file into the subdirectory `directory`; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("rename", name)
            content = self._existing(name)
            taken = [
                path.removeprefix(f"{directory}/") for path in self._state.names if path.startswith(f"{directory}/")
            ]
            self._state.change_names(rename_entry(name, f"{directory}/{free_name(name, taken)}", content))

    def remove(self, name: str) -> None:
        """Remove a file; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("remove", name)
            if name not in self._state.names:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            self._state.change_names(remove_entry(name))

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""
        with self._state.mutex:
            self._begin_operation("sync_directory", "")
            if not self.lying:
                self._state.durable_names = dict(self._state.names)
                self._state.directory_pending.clear()

    def inode(self) -> str:
        """Return an identifier of this directory. A copy has a different one."""
        return self._state.inode

    def lock(self) -> None:
        """Take the directory exclusively until `close`; raises StoreLocked."""
        with self._state.mutex:
            self._check_alive()
            if self._state.locked:
                raise StoreLocked("the directory is in use", hint="stop the other process first")
            self._state.locked = self._holds_lock = True

    def close(self) -> None:
        """Release the lock. Does nothing on a dead handle."""
        with self._state.mutex:
            if self._holds_lock and self._generation == self._state.generation:
                self._state.locked = self._holds_lock = False

    # -- fault injection ------------------------------------------------------------------------

    @property
    def operations(self) -> int:
        """Total number of operations on this disk. Crash points are counted in these."""
        return self._state.operations

    @property
    def counts(self) -> dict[str, int]:
        """Operations so far, by kind."""
        return dict(self._state.counts)

    def crash(self) -> None:
        """Lose power now, dropping unsynced data and directory changes (see `torn`)."""
        with self._state.mutex:
            self._state.lose_power(torn=self.torn)

    def kill(self) -> None:
        """Simulate a process kill: invalidate all handles but keep unsynced data."""
        with self._state.mutex:
            self._state.invalidate_handles()

    def abandon(self) -> None:
        """Invalidate this handle only, because its process died."""
        with self._state.mutex:
            if self._holds_lock and self._generation == self._state.generation:
                self._state.locked = False
            self._holds_lock = False
            self._generation = -1

    def crash_at(self, operations_from_now: int) -> None:
        """Lose power in the middle of the n-th operation from now (1 = the next one)."""
        assert operations_from_now >= 1, "the crash point must be in the future"
        self._state.crash_at = self._state.operations + operations_from_now

    def stored(self) -> list[str]:
        """Return all file names, sorted. Works on a dead handle."""
        return sorted(self._state.names)

    def durable(self, name: str) -> bytes:
        """Return the durable contents of a file. Works on a dead handle."""
        return bytes(self._state.names[name].durable)

    def fail(self, operation: Operation, number: int = errno.EIO, *, after: int = 0, count: int = 1) -> None:
        """Fail `count` operations of this kind with errno `number`, after letting `after` of them succeed."""
        self._state.faults.append(InjectedError(operation, number, after, count))

    def disarm(self) -> None:
        """Undo `fail`."""
        self._state.faults.clear()

    def rot(self, name: str, offset: int, mask: int = 0x01) -> None:
        """Flip the bits of `mask` in one stored byte, silently."""
        content = self._state.names[name]
        content.visible[offset] ^= mask
        if offset < len(content.durable):
            content.durable[offset] ^= mask

    def reopen(self) -> FaultyDisk:
        """Return a handle for the next process. The current one must be crashed, killed or closed."""
        state = self._state
        return FaultyDisk(state.rng, capacity_bytes=self.capacity_bytes, torn=self.torn, lying=self.lying, _state=state)

    def copy(self) -> FaultyDisk:
        """Return a copy of the directory with a new inode and all data durable."""
        clone = FaultyDisk(self._state.rng, capacity_bytes=self.capacity_bytes, torn=self.torn, lying=self.lying)
        for name, content in self._state.names.items():
            copied = FileContent()
            copied.visible, copied.durable = bytearray(content.visible), bytearray(content.visible)
            clone._state.names[name] = clone._state.durable_names[name] = copied
        return clone

    def snapshot(self) -> FaultyDisk:
        """Return what a snapshot of the block device holds: the synced data, under the same inode."""
        state = DiskState(self._state.rng, self._state.inode)
        for name, content in self._state.durable_names.items():
            saved = FileContent()
            saved.visible, saved.durable = bytearray(content.durable), bytearray(content.durable)
            state.names[name] = state.durable_names[name] = saved
        return FaultyDisk(state.rng, torn=self.torn, lying=self.lying, _state=state)

    # -- internals ------------------------------------------------------------------------------

    def _check_alive(self) -> None:
        if self._generation != self._state.generation:
            raise PowerLost

    def _existing(self, name: str) -> FileContent:
        if name not in self._state.names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return self._state.names[name]

    def _begin_operation(self, operation: Operation, name: str, *, partly: Callable[[], None] | None = None) -> None:
        """Count one operation, and crash or fail if one is scheduled here.

        `partly` performs part of the operation before a crash interrupts it.
        """
        self._check_alive()
        state = self._state
        for observer in state.observers:
            observer(operation, name)
            self._check_alive()
        state.operations += 1
        state.counts[operation] = state.counts.get(operation, 0) + 1
        if state.crash_at is not None and state.operations >= state.crash_at:
            if partly is not None:
                partly()
            state.lose_power(torn=self.torn)
            raise PowerLost
        for fault in state.faults:
            if fault.operation != operation:
                continue
            if fault.after:
                fault.after -= 1
                continue
            fault.count -= 1
            if fault.count <= 0:
                state.faults.remove(fault)
            raise OSError(fault.number, os.strerror(fault.number))

    def _check_capacity(self, growth: int) -> None:
        if self.capacity_bytes is None or growth <= 0:
            return
        used = sum(len(content.visible) for content in self._state.names.values())
        if used + growth > self.capacity_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class FaultyFile:
    """An open file on a `FaultyDisk`. Implements Raft's `File` protocol."""

    def __init__(self, disk: FaultyDisk, content: FileContent, name: str) -> None:
        self._disk = disk
        self._name = name
        self._content = content
        self._closed = False

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`, visible at once, durable after `sync`; raises OSError."""
        data = bytes(data)
        with self._disk._state.mutex:
            self._check_open()
            self._disk._begin_operation(
                "write", self._name, partly=lambda: self._content.pending.append((offset, data))
            )
            self._disk._check_capacity(offset + len(data) - len(self._content.visible))
            write_into(self._content.visible, offset, data)
            self._content.pending.append((offset, data))

    def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes; shorter at the end of the file."""
        with self._disk._state.mutex:
            self._check_open()
            self._disk._begin_operation("read", self._name)
            return bytes(self._content.visible[offset : offset + length])

    def size(self) -> int:
        """Current size in bytes."""
        with self._disk._state.mutex:
            self._check_open()
            self._disk._check_alive()
            return len(self._content.visible)

    def sync(self) -> None:
        """Make all writes durable. If the sync fails, the pending writes are never persisted."""
        with self._disk._state.mutex:
            self._check_open()
            try:
                self._disk._begin_operation("sync", self._name)
            except PowerLost:
                raise
            except OSError:
                self._content.pending.clear()
                raise
            if self._disk.lying:
                return
            for offset, data in self._content.pending:
                write_into(self._content.durable, offset, data)
            self._content.pending.clear()

    def close(self) -> None:
        """Close the file without syncing it."""
        self._closed = True

    def _check_open(self) -> None:
        if self._closed:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))


class Disks:
    """The directories of one machine, by name. They outlive the processes that open them.

    Args:
        stream: Returns a separate RNG for each directory.
        torn: On power loss, keep a random subset of the unsynced writes instead of none.
    """

    def __init__(self, stream: Callable[[str], Random], *, torn: bool = False) -> None:
        self.observers: list[Observer] = []
        """The observers of all directories."""
        self._stream = stream
        self._torn = torn
        self._capacity_bytes: int | None = None
        self._handles: dict[str, FaultyDisk] = {}
        self._saved: dict[str, FaultyDisk] = {}
        self._open: dict[Incarnation, dict[str, FaultyDisk]] = {}

    def open(self, directory: str, incarnation: Incarnation) -> FaultyDisk:
        """Return a process's handle to a directory, creating the directory if needed."""
        handles = self._open.setdefault(incarnation, {})
        handle = handles.get(directory)
        if handle is None:
            last = self._handles.get(directory)
            handle = FaultyDisk(self._stream(directory), torn=self._torn) if last is None else last.reopen()
            handle.capacity_bytes = self._capacity_bytes
            handle._state.observers = self.observers
            handles[directory] = self._handles[directory] = handle
        return handle

    def handle(self, directory: str) -> FaultyDisk:
        """Return the newest handle to a directory, for inspection and fault injection. Raises KeyError."""
        return self._handles[directory]

    def names(self) -> list[str]:
        """All directories."""
        return sorted(self._handles)

    def release(self, incarnation: Incarnation) -> None:
        """Invalidate the handles of a dead process. No data is lost."""
        for handle in self._open.pop(incarnation, {}).values():
            handle.abandon()

    # -- fault injection ------------------------------------------------------------------------

    def lose_power(self) -> None:
        """Drop all unsynced data."""
        self._open.clear()
        for handle in self._handles.values():
            handle.crash()

    @property
    def full(self) -> bool:
        """Whether no file can grow."""
        return self._capacity_bytes is not None

    def fill(self) -> None:
        """Fail every write that grows a file with ENOSPC."""
        self._limit(0)

    def free(self) -> None:
        """Undo `fill`."""
        self._limit(None)

    def wipe(self, directory: str) -> None:
        """Delete a directory with all its contents."""
        handle = self._handles.pop(directory, None)
        if handle is not None:
            handle.kill()
            for handles in self._open.values():
                handles.pop(directory, None)

    def save(self) -> None:
        """Take a snapshot of all directories, for `revert`."""
        self._saved = {directory: handle.snapshot() for directory, handle in self._handles.items()}

    def revert(self) -> None:
        """Replace all directories with those of the last `save`."""
        assert not self._open, "the machine must be powered off"
        self._handles, self._saved = self._saved, {}

    def _limit(self, capacity_bytes: int | None) -> None:
        self._capacity_bytes = capacity_bytes
        for handles in self._open.values():
            for handle in handles.values():
                handle.capacity_bytes = capacity_bytes


def read_file(disk: Disk, name: str) -> bytes | None:
    """Return a file's contents, or None if it does not exist."""
    try:
        file = disk.open(name)
    except FileNotFoundError:
        return None
    data = file.read_at(0, file.size())
    file.close()
    return data


def replace_file(disk: Disk, name: str, data: bytes) -> None:
    """Replace a file atomically and durably."""
    temporary = f"{name}.new"
    if temporary in disk.names():
        disk.remove(temporary)
    file = disk.open(temporary, create=True)
    file.write_at(0, data)
    file.sync()
    file.close()
    disk.rename(temporary, name)
    disk.sync_directory()


class SimAgentFiles:
    """An agent's data directory on a simulated disk."""

    NAME = "agent.json"

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        disk.lock()

    def location(self) -> str:
        """Return the identity of the directory."""
        return self._disk.inode()

    def read(self, name: str = NAME) -> bytes | None:
        """Return one of the agent's files, if it exists."""
        return read_file(self._disk, name)

    def replace(self, data: bytes, name: str = NAME) -> None:
        """Replace one of the agent's files."""
        replace_file(self._disk, name, data)

    def close(self) -> None:
        """Release the directory's lock."""
        self._disk.close()

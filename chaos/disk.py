"""In-memory disks that lose unsynced data on power loss, with injectable faults.

`FaultyDisk` models one directory under the strictest reading of POSIX. Writes are visible at once and durable after
the file's `sync`. Names are durable after `sync_directory`. As on Linux, data that failed to sync stays visible but is
never written, so a later successful sync proves nothing. Injectable faults: EIO, ENOSPC, bit rot and a no-op sync.

`Disks` holds all the directories of one simulated machine.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from random import Random

from chaos.platter import (
    FileContent,
    DiskState,
    InjectedError,
    Operation,
    PowerLost,
    create_entry,
    write_into,
    remove_entry,
    rename_entry,
)
from raft.disk import free_name
from raft.errors import StoreLocked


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
            self._begin_operation("open")
            if not name or "/" in name or name in {".", ".."}:
                raise OSError(errno.EINVAL, "the file name must not contain path separators", name)
            content = self._state.names.get(name)
            if content is None:
                if not create:
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
                content = FileContent()
                self._state.change_names(create_entry(name, content))
            return FaultyFile(self, content)

    def names(self) -> list[str]:
        """All file names, sorted."""
        with self._state.mutex:
            self._check_alive()
            return sorted(name for name in self._state.names if "/" not in name)

    def rename(self, old: str, new: str) -> None:
        """Atomically replace `new` by `old`; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("rename")
            content = self._state.names.get(old)
            if content is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), old)
            self._state.change_names(rename_entry(old, new, content))

    def set_aside(self, name: str, directory: str) -> None:
        """Move a file into the sub-directory `folder`; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("rename")
            content = self._state.names.get(name)
            if content is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            taken = [
                each.removeprefix(f"{directory}/") for each in self._state.names if each.startswith(f"{directory}/")
            ]
            self._state.change_names(rename_entry(name, f"{directory}/{free_name(name, taken)}", content))

    def remove(self, name: str) -> None:
        """Remove a file; durable after `sync_directory`."""
        with self._state.mutex:
            self._begin_operation("remove")
            if name not in self._state.names:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            self._state.change_names(remove_entry(name))

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""
        with self._state.mutex:
            self._begin_operation("sync_directory")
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
            if self._generation == self._state.generation:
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

    def on_crash(self, then: Callable[[], None]) -> None:
        """Call `then` when the next crash point is reached, before the operation fails."""
        self._state.on_crash = then

    def stored(self) -> list[str]:
        """Return all file names, sorted. Works on a dead handle."""
        return sorted(self._state.names)

    def size_of(self, name: str) -> int:
        """Return the durable size of a file in bytes. Works on a dead handle."""
        return len(self._state.names[name].durable)

    def durable(self, name: str) -> bytes:
        """Return the durable contents of a file. Works on a dead handle."""
        return bytes(self._state.names[name].durable)

    def fail(self, operation: Operation, number: int = errno.EIO, *, after: int = 0, count: int = 1) -> None:
        """Fail `count` operations of this kind with errno `number`, after letting `after` of them succeed."""
        self._state.faults.append(InjectedError(operation, number, after, count))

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

    # -- internals ------------------------------------------------------------------------------

    def _check_alive(self) -> None:
        if self._generation != self._state.generation:
            raise PowerLost

    def _begin_operation(self, operation: Operation, *, partly: Callable[[], None] | None = None) -> None:
        """Count one operation, and crash or fail if one is scheduled here.

        `partly` performs part of the operation before a crash interrupts it.
        """
        self._check_alive()
        state = self._state
        state.operations += 1
        state.counts[operation] = state.counts.get(operation, 0) + 1
        if state.crash_at is not None and state.operations >= state.crash_at:
            if partly is not None:
                partly()
            state.lose_power(torn=self.torn)
            if state.on_crash is not None:
                state.on_crash()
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

    def __init__(self, disk: FaultyDisk, content: FileContent) -> None:
        self._disk = disk
        self._content = content
        self._closed = False

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`, visible at once, durable after `sync`; raises OSError."""
        data = bytes(data)
        with self._disk._state.mutex:
            self._check_open()
            self._disk._begin_operation("write", partly=lambda: self._content.pending.append((offset, data)))
            self._disk._check_capacity(offset + len(data) - len(self._content.visible))
            write_into(self._content.visible, offset, data)
            self._content.pending.append((offset, data))

    def read_at(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes; shorter at the end of the file."""
        with self._disk._state.mutex:
            self._check_open()
            self._disk._begin_operation("read")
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
                self._disk._begin_operation("sync")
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

from __future__ import annotations

import errno
from collections.abc import Callable
from random import Random

from chaos.disk import FaultyDisk
from chaos.platter import Operation
from chaos.sim.lives import Incarnation


class Disks:
    """The directories of one machine, by name. They outlive the processes that open them.

    Args:
        stream: Returns a separate RNG for each directory.
        torn: On power loss, keep a random subset of the unsynced writes instead of none.
    """

    def __init__(self, stream: Callable[[str], Random], *, torn: bool = False) -> None:
        self._stream = stream
        self._torn = torn
        self._capacity_bytes: int | None = None
        self._handles: dict[str, FaultyDisk] = {}
        self._open: dict[Incarnation, dict[str, FaultyDisk]] = {}

    def open(self, directory: str, incarnation: Incarnation) -> FaultyDisk:
        """Return a process's handle to a directory, creating the directory if needed."""
        handles = self._open.setdefault(incarnation, {})
        handle = handles.get(directory)
        if handle is None:
            last = self._handles.get(directory)
            handle = FaultyDisk(self._stream(directory), torn=self._torn) if last is None else last.reopen()
            handle.capacity_bytes = self._capacity_bytes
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

    def lose_power_at(self, directory: str, operations: int, then: Callable[[], None]) -> None:
        """Lose power in the middle of the n-th operation from now; `then` is called at that moment."""
        handle = self._handles[directory]
        handle.crash_at(operations)
        handle.on_crash(then)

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

    def fail(self, directory: str, operation: Operation, number: int = errno.EIO, *, count: int = 1) -> None:
        """Fail the next `count` operations of one kind."""
        self._handles[directory].fail(operation, number, count=count)

    def wipe(self, directory: str) -> None:
        """Delete a directory with all its contents."""
        handle = self._handles.pop(directory, None)
        if handle is not None:
            handle.kill()
            for handles in self._open.values():
                handles.pop(directory, None)

    def rot(self, directory: str, rng: Random, *, suffix: str = "") -> str:
        """Flip one bit in a random file with this suffix. Return the location, or "" if there is no such file."""
        handle = self._handles[directory]
        sizes = {name: handle.size_of(name) for name in handle.stored() if name.endswith(suffix)}
        names = [name for name, size in sizes.items() if size]
        if not names:
            return ""
        name = rng.choice(names)
        offset, mask = rng.randrange(sizes[name]), 1 << rng.randrange(8)
        handle.rot(name, offset, mask)
        return f"{name}@{offset}^{mask:#04x}"

    def _limit(self, capacity_bytes: int | None) -> None:
        self._capacity_bytes = capacity_bytes
        for handles in self._open.values():
            for handle in handles.values():
                handle.capacity_bytes = capacity_bytes

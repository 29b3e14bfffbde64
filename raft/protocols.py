"""Interfaces that Raft needs injected: clock, disk, transport, tracing and state machine.

Production and the simulator provide different implementations.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from raft.messages import Entry, Message


class Clock(Protocol):
    """A monotonic clock, never the wall clock."""

    def now_ns(self) -> int:
        """Nanoseconds on a clock that counts suspended time too (CLOCK_BOOTTIME)."""
        ...


class Transport(Protocol):
    """Fire-and-forget messages to peers; losing, repeating or delaying one is legal."""

    def send(self, to: str, message: Message) -> None:
        """Queue `message` for replica `to`; never blocks, drops when the outbox is full."""
        ...


class Observer(Protocol):
    """A sink for trace events."""

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Record one event. Must not raise or block. The return value is ignored."""
        ...


class Frozen(Protocol):
    """An immutable view of the state at one index, usable while the state machine keeps applying entries."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized state in chunks of at most 16 MiB.

        Consumed once, in a background thread and concurrently with `apply`, so it must not read anything that `apply`
        modifies.
        """
        ...

    def digest(self) -> str:
        """Return a `messages.Digest` that is equal on all replicas with the same state.

        Called in a background thread. Each object is used for either `chunks` or `digest`, never both.
        """
        ...

    def release(self) -> None:
        """Release the view. Called once on the event loop, after `chunks` or `digest` has finished or failed."""
        ...


class StateMachine(Protocol):
    """The replicated state machine that committed entries are applied to."""

    def apply(self, entries: Sequence[Entry]) -> Sequence[Any]:
        """Apply committed entries in index order and return one result per applied entry.

        It may stop early if the entries are expensive, but not before the first. The others are passed again.
        """
        ...

    def freeze(self) -> Frozen:
        """Return an immutable view of the current state. Must be fast, because it runs on the event loop."""
        ...

    def load(self, index: int, term: int, chunks: Iterable[bytes]) -> Any:
        """Decode a snapshot taken at (index, term), and return it for `install`. The current state is left alone.

        `chunks` holds the serialized state, split at arbitrary points. Called in a background thread while the event
        loop may read the current state. Raises ValueError if the data is invalid.
        """
        ...

    def install(self, loaded: Any) -> None:
        """Replace the state with a result of `load`. `apply` continues after the snapshot's index.

        Must be fast, because it runs on the event loop.
        """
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

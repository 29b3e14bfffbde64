"""Interfaces that Raft needs injected: transport, tracing and state machine.

Production and the simulator provide different implementations. The clock and the disk are in `cluster.protocols`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from raft.messages import Entry, Message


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

    @property
    def is_usable(self) -> bool:
        """Whether the state reflects the entries that were passed to `apply`.

        While it does not, reads wait, and neither a snapshot nor a digest is taken. The log is therefore kept.
        `apply` must stop after an entry that changes this.
        """
        ...

    def apply(self, entries: Sequence[Entry]) -> Sequence[Any]:
        """Apply committed entries in index order and return one result per applied entry.

        It may stop early if the entries are expensive, but not before the first. The others are passed again.
        A result that is a `SkerryError` is raised to the entry's proposer.
        """
        ...

    def is_snapshot_due(self, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        """Return whether a restart would take so long that a snapshot should not wait for the configured limits.

        Args:
            entries, log_bytes: What has been applied since the last snapshot, and would have to be replayed.
            snapshot_bytes: The size of that snapshot, or 0.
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

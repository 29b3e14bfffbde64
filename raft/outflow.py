from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from msgspec.structs import replace

from raft.effects import Persist, Send
from raft.messages import Append
from raft.store.log_store import ENTRY_OVERHEAD_BYTES, FRAME_OVERHEAD_BYTES, LogStore
from raft.writer import Batch, merge

PROPOSAL_OVERHEAD_BYTES = ENTRY_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES
"""Upper bound on a proposal's disk usage beyond its data, even if it is alone in its frame."""


class WriteQueue:
    """Batch pending writes, one in flight at a time, and hold back the messages that depend on them.

    Invariant: a message marked `after_persist` is sent only when every earlier `Persist` is durable (Figure 2).

    Attributes:
        persists: Writes that have not been submitted yet.
    """

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self.persists: list[Persist] = []
        self._held: deque[tuple[int, Send]] = deque()
        self._issued = 0
        self._durable = 0
        self._writing = False
        self._waiting_bytes = 0
        self._writing_bytes = 0

    def persist(self, effect: Persist) -> None:
        """Queue a write."""
        assert effect.write > self._issued, "writes are numbered upwards"
        self._issued = effect.write
        self._waiting_bytes += FRAME_OVERHEAD_BYTES
        for entry in effect.entries:
            self._waiting_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
        self.persists.append(effect)

    def hold(self, effect: Send) -> bool:
        """Hold the message if it must wait for a write, and return whether it was held."""
        if not effect.after_persist or self._durable == self._issued:
            return False
        self._held.append((self._issued, effect))
        return True

    def begin(self) -> Batch | None:
        """Return the next batch to write, or None if there is none or a write is in flight."""
        if self._writing or not self.persists:
            return None
        batch = merge(self.persists)
        self.persists = []
        self._writing = True
        self._writing_bytes, self._waiting_bytes = self._waiting_bytes, 0
        return batch

    def written(self, write: int) -> None:
        """Record that all writes up to number `write` are durable."""
        self._writing, self._writing_bytes = False, 0
        self._durable = write

    def released(self) -> Iterator[Send]:
        """Remove and yield, in order, the held messages whose writes are durable."""
        while self._held and self._held[0][0] <= self._durable:
            yield self._held.popleft()[1]

    # -- a full disk -----------------------------------------------------------------------------

    def has_space(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` fit on disk in addition to all pending writes."""
        if not self._store.full:
            return True
        return self._waiting_bytes + self._writing_bytes + size_bytes <= self._store.headroom_bytes

    def strip_if_full(self, message: Append) -> Append:
        """Return the Append, stripped to a heartbeat if its entries do not fit on disk.

        A follower with a full disk then falls behind, but keeps following its leader and can still vote.
        """
        if not message.entries or self.has_space(
            sum(len(entry.data) + PROPOSAL_OVERHEAD_BYTES for entry in message.entries)
        ):
            return message
        return replace(message, entries=())

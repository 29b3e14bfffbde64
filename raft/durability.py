from __future__ import annotations

from collections import deque

from raft.log import Log


class _Write:
    """A `Persist` in flight. `last` shrinks when some of its entries are overwritten."""

    __slots__ = ("last", "number", "started_ns", "with_hard_state")

    def __init__(self, number: int, last: int, with_hard_state: bool, started_ns: int) -> None:
        self.number = number
        self.last = last
        self.with_hard_state = with_hard_state
        self.started_ns = started_ns


class Unstable:
    """Track writes in flight, and so which entries and hard state have reached the local disk.

    Invariant: `index` never covers an entry whose bytes on disk may differ from those in memory. Overwriting a suffix
    removes it from every write in flight. A late completion therefore cannot mark it durable, even if a later write
    brings back the same term and index (the ABA race: 5@2, then 5@3, then 5@2 again).

    Attributes:
        index: The disk matches the in-memory log up to this index.
        hard_state_durable: Whether no change of term or vote is in flight.
        oldest_write_ns: When the oldest write in flight started, or None.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self.hard_state_durable = True
        self.oldest_write_ns: int | None = None
        self._number = 0
        self._inflight: deque[_Write] = deque()
        self._hard_state_writes = 0

    def begin(self, last_index: int, with_hard_state: bool, now_ns: int) -> int:
        """Register a write that covers the log up to `last_index`, and return its number."""
        self._number += 1
        self._inflight.append(_Write(self._number, last_index, with_hard_state, now_ns))
        self._hard_state_writes += with_hard_state
        self._note()
        return self._number

    def overwritten(self, from_index: int) -> None:
        """Stop counting earlier writes for the entries from `from_index` on, which were replaced in memory."""
        self.index = min(self.index, from_index - 1)
        for write in self._inflight:
            write.last = min(write.last, from_index - 1)

    def completed(self, number: int, last_term: int, last_index: int, log: Log) -> None:
        """Mark all writes up to `number` as durable. The log on disk now ends at (last_term, last_index)."""
        assert number <= self._number, "an unknown write completed"
        proven = 0
        while self._inflight and self._inflight[0].number <= number:
            write = self._inflight.popleft()
            self._hard_state_writes -= write.with_hard_state
            proven = write.last
        self._note()
        if log.matches(last_index, last_term):
            self.index = max(self.index, min(proven, last_index))

    def _note(self) -> None:
        self.hard_state_durable = self._hard_state_writes == 0
        self.oldest_write_ns = self._inflight[0].started_ns if self._inflight else None

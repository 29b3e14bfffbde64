"""Drive the replicated state machine: apply committed entries, take and restore snapshots, and compute digests.

Entries are applied on the event loop in short batches. Snapshot files and digests are handled as jobs in background
threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

from raft.effects import Apply
from raft.messages import Entry
from raft.protocols import Clock, StateMachine

BATCH_NS = 1_000_000
"""Target duration of one batch."""
_ENTRIES_MAX = 1024
_ENTRIES_FIRST = 32


class Applier:
    """Apply committed entries in batches that are short enough not to block the event loop.

    Attributes:
        index: Index of the last applied entry.
        paused: Nothing is applied until a snapshot is restored.
        has_work: Whether committed entries are ready to be applied.
    """

    def __init__(self, machine: StateMachine, clock: Clock, stop_every: int) -> None:
        """End a batch at every multiple of `stop_every`, so that a digest can be taken there."""
        self.index = 0
        self.paused = self.has_work = False
        self._stop_every = stop_every
        self._machine = machine
        self._clock = clock
        self._queue: deque[tuple[Entry, ...]] = deque()
        self._offset = 0
        self._size = _ENTRIES_FIRST

    def add(self, effect: Apply) -> None:
        """Queue committed entries. The state machine receives entries of every kind."""
        if effect.entries:
            self._queue.append(effect.entries)
            self.has_work = not self.paused

    def pause(self) -> None:
        """Stop applying entries until a snapshot is restored."""
        self.paused, self.has_work = True, False

    def restored(self, index: int) -> None:
        """Drop the queued entries and resume, because the state was restored at `index`."""
        self._queue.clear()
        self._offset = 0
        self.index = index
        self.paused = self.has_work = False

    def apply_batch(self) -> tuple[Sequence[Entry], Sequence[Any]]:
        """Apply the next batch, and return its entries and their results."""
        head = self._queue[0]
        size = min(self._size, self._stop_every - self.index % self._stop_every)
        entries: Sequence[Entry] = head[self._offset : self._offset + size]
        assert entries[0].index == self.index + 1, "entries are applied in order, once"
        started = self._clock.now_ns()
        results = self._machine.apply(entries)
        duration_ns = self._clock.now_ns() - started
        assert len(results) == len(entries), "the state machine must return one result per entry"
        self.index = entries[-1].index
        self._offset += len(entries)
        if self._offset == len(head):
            self._queue.popleft()
            self._offset = 0
            self.has_work = bool(self._queue)
        self._adapt(len(entries), duration_ns)
        return entries, results

    def _adapt(self, count: int, duration_ns: int) -> None:
        """Halve the batch size if the batch was too slow, or double it if a full batch was fast."""
        if duration_ns > BATCH_NS:
            self._size = max(1, count // 2)
        elif count == self._size and duration_ns < BATCH_NS // 4:
            self._size = min(_ENTRIES_MAX, self._size * 2)

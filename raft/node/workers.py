"""Blocking work for the driver's background threads: log writes, the queue that batches them, and jobs.

One thread writes the log, one preallocates segments, and three run snapshot and digest jobs. `SystemThreads` is the
only place where Raft starts a thread, so the simulator can replace it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum
from typing import Any

from msgspec import Struct

from cluster.protocols import Clock
from raft.core.events import Persist, Proposal, Send
from raft.messages import Base, Entry, HardState
from raft.storage.log_store import ENTRY_OVERHEAD_BYTES, FRAME_OVERHEAD_BYTES, LogStore

PROPOSAL_OVERHEAD_BYTES = ENTRY_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES
"""Upper bound on a proposal's disk usage beyond its data, even if it is alone in its frame."""


class Batch(Struct, frozen=True):
    """One disk write that covers every `Persist` up to number `write`. With `base`, the log restarts after it."""

    write: int
    hard_state: HardState | None
    entries: Sequence[Entry]
    base: Base | None = None


class WriteResult(Struct, frozen=True):
    """The result of writing a batch.

    `last_term` and `last_index` give the end of the log on disk. `duration_ns` is measured from submission. `error` is
    None on success.
    """

    write: int
    last_term: int
    last_index: int
    size_bytes: int
    duration_ns: int
    error: BaseException | None


def merge(persists: Sequence[Persist]) -> Batch:
    """Merge `persists` into one batch. Later entries replace the earlier ones that they overlap."""
    assert persists, "nothing to merge"
    if len(persists) == 1:
        only = persists[0]
        return Batch(only.write, only.hard_state, only.entries, only.base)
    hard_state: HardState | None = None
    entries: list[Entry] = []
    base: Base | None = None
    for persist in persists:
        hard_state = persist.hard_state or hard_state
        if persist.base is not None:
            base, entries = persist.base, []
        if not persist.entries:
            continue
        if entries:
            keep = persist.entries[0].index - entries[0].index
            assert keep <= len(entries), "persisted entries leave a gap"
            del entries[max(0, keep) :]
        entries.extend(persist.entries)
    return Batch(persists[-1].write, hard_state, entries, base)


def write_batch(store: LogStore, batch: Batch, clock: Clock, submitted_ns: int) -> WriteResult:
    """Append `batch` to the log and return the result. Blocks, and never raises."""
    size, error = 0, None
    try:
        size = store.append(batch.hard_state, batch.entries, batch.base)
    except BaseException as raised:
        error = raised
    return WriteResult(batch.write, store.last_term, store.last_index, size, clock.now_ns() - submitted_ns, error)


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

    def fits(self, items: Sequence[Entry] | Sequence[Proposal]) -> bool:
        """Return whether these entries or proposals fit on disk in addition to all pending writes."""
        return not items or self.has_space(sum(len(item.data) + PROPOSAL_OVERHEAD_BYTES for item in items))


class JobQueue(StrEnum):
    """The background threads for jobs.

    - OWN: Writes local snapshots, loads received ones and deletes obsolete files.
    - PEERS: Reads and writes snapshot chunks.
    - DIGEST: Computes state digests.
    """

    OWN = "own"
    PEERS = "peers"
    DIGEST = "digest"


class Job:
    """Blocking work for a background thread. `callback` then gets the job, with `result` or `error`, on the loop."""

    def __init__(self, queue: JobQueue, work: Callable[[], Any], callback: Callable[[Job], None]) -> None:
        self.queue = queue
        self.callback = callback
        self._work = work
        self.result: Any = None
        self.error: BaseException | None = None
        self.duration_ns = 0

    def run(self, clock: Clock) -> None:
        """Run the work and record its result or exception. Never raises."""
        started = clock.now_ns()
        try:
            self.result = self._work()
        except BaseException as error:
            self.error = error
        self.duration_ns = clock.now_ns() - started

"""Background threads for blocking work, and the queue of pending log writes.

One thread writes the log, one preallocates segments, and three run snapshot and digest jobs. `SystemThreads` is the
only place where Raft starts a thread, so the simulator can replace it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import Struct

from raft.effects import Persist
from raft.messages import Base, Entry, HardState
from raft.protocols import Clock, Threads
from raft.store.log_store import LogStore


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


class LogWriter:
    """The thread that appends to the log, one batch at a time. It calls `done` with each result."""

    def __init__(
        self,
        store: LogStore,
        clock: Clock,
        threads: Threads,
        done: Callable[[WriteResult], None],
        on_exit: Callable[[], None],
    ) -> None:
        self._store = store
        self._clock = clock
        self._done = done
        self._submitted_ns = 0
        self._thread = threads.worker("raft-writer", self._work, on_exit)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, batch: Batch) -> None:
        """Write `batch`. Must not be called until `done` was called for the previous batch."""
        self._submitted_ns = self._clock.now_ns()
        self._thread.submit(batch)

    def stop(self) -> None:
        """Stop the thread after the write in flight, then call `on_exit`."""
        self._thread.stop()

    def _work(self, batch: Batch) -> None:
        self._done(self._write(batch))

    def _write(self, batch: Batch) -> WriteResult:
        store = self._store
        size, error = 0, None
        try:
            size = store.append(batch.hard_state, batch.entries, batch.base)
        except BaseException as raised:
            error = raised
        duration_ns = self._clock.now_ns() - self._submitted_ns
        return WriteResult(batch.write, store.last_term, store.last_index, size, duration_ns, error)


class SegmentPreallocator:
    """The thread that creates the next log segment while the current one is being written."""

    def __init__(
        self,
        store: LogStore,
        threads: Threads,
        done: Callable[[BaseException | None], None],
        on_exit: Callable[[], None],
    ) -> None:
        self._store = store
        self._done = done
        self._thread = threads.worker("raft-filler", self._work, on_exit)
        self.busy = False

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def request(self) -> None:
        """Create a spare segment unless one is being created. The thread calls `done` afterwards."""
        if not self.busy:
            self.busy = True
            self._thread.submit(None)

    def stop(self) -> None:
        """Stop the thread after the current segment, then call `on_exit`."""
        self._thread.stop()

    def _work(self, _: None) -> None:
        error: BaseException | None = None
        try:
            self._store.prepare_spare()
        except BaseException as raised:
            error = raised
        self.busy = False
        self._done(error)

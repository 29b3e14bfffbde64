"""Drive the replicated state machine: apply committed entries, take and restore snapshots, and compute digests.

Entries are applied on the event loop in short batches. Snapshots are written and loaded, and digests computed, as jobs
in background threads.
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from cluster.constant_functions import always_zero
from cluster.errors import StoreError
from cluster.protocols import Clock
from raft.core.core import Core
from raft.core.events import (
    Apply,
    ApplyDone,
    ChunkTaken,
    Digested,
    Diverged,
    Event,
    Installed,
    Restore,
    SendChunk,
    SnapshotLost,
    SnapshotReceived,
    SnapshotTaken,
    Split,
    StateDropped,
    TakeChunk,
    TakeDigest,
    TakeSnapshot,
)
from raft.core.state import CoreConfig
from raft.messages import Entry, Snapshot, SnapshotChunk
from raft.node.telemetry import ConsistencyStatus, Counters, Tracer
from raft.node.workers import Job, JobQueue
from raft.protocols import Frozen, StateMachine, Transport
from raft.storage.log_store import LogStore
from raft.storage.snapshot_files import SnapshotDamaged

PAUSE_PER_WORK = 8
PAUSE_S_MAX = 0.05
"""A snapshot that nothing waits for pauses this many times as long as each chunk took, up to this limit."""
BATCH_NS = 12_000_000
"""The CPU time that one batch should stay below. A batch never waits for entries.

Its entries share all the work that follows it, such as the messages with their results. Time spent waiting for a CPU
does not count: batches would otherwise be smallest, and entries most expensive, when the machine is busiest.
"""
_ENTRIES_MAX = 1024
_ENTRIES_FIRST = 32

RETRY_NS = 10_000_000_000
"""Delay before retrying a snapshot that failed because the disk was full."""
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

DIGESTS_IN_PROGRESS_MAX = 2
"""Maximum digests in progress. Digests that fall due beyond this are skipped."""


class Applier:
    """Apply committed entries in batches that are short enough not to block the event loop.

    Attributes:
        index: Index of the last applied entry.
        paused: Nothing is applied until a snapshot is restored.
        has_work: Whether committed entries are ready to be applied.
    """

    def __init__(
        self, machine: StateMachine, clock: Clock, stop_every: int, off_cpu_ns: Callable[[], int] = always_zero
    ) -> None:
        """End a batch at every multiple of `stop_every`, so that a digest can be taken there."""
        self._off_cpu_ns = off_cpu_ns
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

    def discard(self) -> None:
        """Pause, and drop the queued entries because a snapshot covers them. Later entries are queued again."""
        self.pause()
        self._queue.clear()
        self._offset = 0

    def restored(self, index: int) -> None:
        """Resume, because the state was restored at `index`."""
        self.index = index
        self.paused, self.has_work = False, bool(self._queue)

    def apply_batch(self) -> tuple[Sequence[Entry], Sequence[Any]]:
        """Apply the next batch, and return its entries and their results."""
        head = self._queue[0]
        size = min(self._size, self._stop_every - self.index % self._stop_every)
        entries: Sequence[Entry] = head[self._offset : self._offset + size]
        assert entries[0].index == self.index + 1, "entries are applied in order, once"
        started_ns = self._cpu_ns()
        results = self._machine.apply(entries)
        duration_ns = self._cpu_ns() - started_ns
        assert 0 < len(results) <= len(entries), "the state machine must return one result per applied entry"
        entries = entries[: len(results)]
        self.index = entries[-1].index
        self._offset += len(entries)
        if self._offset == len(head):
            self._queue.popleft()
            self._offset = 0
            self.has_work = bool(self._queue)
        self._adapt(len(entries), duration_ns)
        return entries, results

    def _cpu_ns(self) -> int:
        return self._clock.now_ns() - self._off_cpu_ns()

    def _adapt(self, count: int, duration_ns: int) -> None:
        """Halve the batch size if the batch was too slow, or double it if a full batch was fast."""
        if duration_ns > BATCH_NS:
            self._size = max(1, count // 2)
        elif count == self._size and duration_ns < BATCH_NS // 2:
            self._size = min(_ENTRIES_MAX, self._size * 2)


class Interrupted(Exception):
    """The snapshot being written or loaded is abandoned because the replica is stopping."""


class Snapshotter:
    """Decide when to take snapshots, and execute the core's snapshot effects as background jobs.

    At most one local snapshot, one incoming chunk and one outgoing chunk per peer are in progress. Further chunks are
    dropped and recovered by the leader's probes, so a slow receiver ties up only one chunk of memory.

    Args:
        sleep: Blocks the calling background thread for some seconds.

    Attributes:
        paused: No local snapshot is started, because the state has diverged.
        queued: Jobs not yet collected by `jobs`.
        cannot_write: The last local snapshot did not fit on the disk.
    """

    def __init__(
        self,
        *,
        core: Core,
        config: CoreConfig,
        store: LogStore,
        transport: Transport,
        clock: Clock,
        machine: StateMachine,
        applier: Applier,
        counters: Counters,
        tracer: Tracer,
        step: Callable[[Event], None],
        sleep: Callable[[float], None],
    ) -> None:
        self._sleep = sleep
        self._core = core
        self._config = config
        self._store = store
        self._transport = transport
        self._clock = clock
        self._machine = machine
        self._applier = applier
        self._counters = counters
        self._tracer = tracer
        self._step = step
        self.queued: list[Job] = []
        self._frozen: Frozen | None = None
        self._loading: Snapshot | None = None
        self._writing_chunk = False
        self._reading: dict[str, SendChunk] = {}
        self._requested_after: int | None = None
        self._is_awaited = False
        """Whether a peer, a backup or the log's limit waits for the snapshot that is being written."""
        self._not_due_at = -1
        self._not_before_ns = 0
        self.paused = False
        self.cannot_write = False
        self._receive_failed_at = -1
        self._closing = False

    @property
    def cannot_receive(self) -> bool:
        """Whether the leader's snapshot did not fit on the disk, and the log has not grown since."""
        return self._receive_failed_at == self._core.last_index

    def recover(self) -> None:
        """Restore the state machine from the snapshot found at startup.

        This blocks, which harms nobody before the replica listens. It must not listen with an empty state, which
        would know nothing of revoked credentials, for example.
        """
        snapshot = self._core.snapshot
        if snapshot is not None:
            started_ns = self._clock.now_ns()
            self._install(snapshot, self._load(snapshot))
            self._tracer.snapshot("snapshot-install", snapshot, self._clock.now_ns() - started_ns)
        for name in self._store.snapshots.damaged:
            self._tracer.note(f"the snapshot file {name} is damaged; using the previous snapshot and the log")

    def jobs(self) -> list[Job]:
        """Return and clear the queued jobs. The callback of each must be run when it finishes."""
        jobs, self.queued = self.queued, []
        return jobs

    def interrupt(self) -> None:
        """Abort the snapshot being written or loaded, because the replica is stopping."""
        self._closing = True

    # -- local snapshots --

    def maybe_snapshot(self) -> None:
        """Take a snapshot if enough entries were applied since the last one. Called between apply batches."""
        core, index = self._core, self._applier.index
        if index == self._not_due_at and self._requested_after is None:
            return  # called several times per turn
        if (
            self.paused
            or not self._machine.is_usable
            or self._frozen is not None
            or self._loading is not None
            or not self._due(index)
            or self._clock.now_ns() < self._not_before_ns
        ):
            return
        if core.durable_index < index:
            return  # a snapshot must not be ahead of the durable log
        self._is_awaited = self._requested_after is not None or self._is_log_long(index)
        self._requested_after = None
        frozen = self._frozen = self._machine.freeze()
        header = core.describe_snapshot(index)
        snapshots = self._store.snapshots

        def write() -> Snapshot:
            return snapshots.write(header, self._paced(self._abort_on_close(frozen.chunks())))

        self._queue_job(JobQueue.OWN, write, self._on_written)

    @property
    def idle(self) -> bool:
        """Whether no local snapshot is being written."""
        return self._frozen is None

    def request(self, effect: TakeSnapshot) -> None:
        """Take a snapshot soon, regardless of the usual thresholds."""
        self._requested_after, self._is_awaited = effect.after, True

    def _due(self, index: int) -> bool:
        snapshot = self._core.snapshot
        since = snapshot.index if snapshot is not None else 0
        is_requested = self._requested_after is not None and index > self._requested_after
        due = index > since and (is_requested or self._is_log_long(index) or self._is_replay_long(index))
        self._not_due_at = -1 if due else index
        return due

    def _since_snapshot(self, index: int) -> tuple[int, int]:
        """Return the number of entries from the last snapshot up to `index`, and their bytes."""
        core = self._core
        since = core.snapshot.index if core.snapshot is not None else 0
        return index - since, core.log.bytes_between(max(since, core.log.base_index), index)

    def _is_log_long(self, index: int) -> bool:
        entries, log_bytes = self._since_snapshot(index)
        return entries >= self._config.snapshot_entries or log_bytes >= self._config.snapshot_log_bytes

    def _is_replay_long(self, index: int) -> bool:
        snapshot = self._core.snapshot
        snapshot_bytes = snapshot.id.size_bytes if snapshot is not None else 0
        return self._machine.is_snapshot_due(*self._since_snapshot(index), snapshot_bytes)

    def _paced(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Pause between the chunks, unless the snapshot is awaited. This runs in the background thread.

        Encoding holds the GIL, and all replicas take their snapshots at about the same index. At full speed, they would
        delay every commit meanwhile.
        """
        began_ns = self._clock.now_ns()
        for chunk in chunks:
            if not (self._is_awaited or self.paused):  # a diverged state is dropped only once this is written
                self._sleep(min(PAUSE_PER_WORK * (self._clock.now_ns() - began_ns) / 1e9, PAUSE_S_MAX))
            began_ns = self._clock.now_ns()
            yield chunk

    def _abort_on_close(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._closing:
                raise Interrupted
            yield chunk

    def _on_written(self, job: Job) -> None:
        assert self._frozen is not None, "a snapshot was being written"
        self._frozen.release()
        self._frozen = None
        if job.error is None:
            snapshot: Snapshot = job.result
            self._counters.snapshots += 1
            self.cannot_write = False
            self._tracer.snapshot("snapshot-write", snapshot, job.duration_ns)
            self._step(SnapshotTaken(self._clock.now_ns(), snapshot))
            self._collect_garbage()
        elif not isinstance(job.error, Interrupted):
            self._raise_unless_full(job.error, "no snapshot can be written")
            self.cannot_write, self._requested_after = True, 0  # only a retry can tell that there is space again
            self._not_before_ns = self._clock.now_ns() + RETRY_NS

    def _collect_garbage(self) -> None:
        """Queue a job that deletes obsolete snapshots and log segments."""
        complete = self._store.snapshots.complete
        needed = [snapshot.id for snapshot in complete if self._core.is_sending(snapshot.id)]
        self._queue_job(JobQueue.OWN, lambda: self._store.collect_garbage(needed), _raise_on_error)

    # -- to followers ------------------------------------------------------------------------------

    def send_chunk(self, effect: SendChunk) -> None:
        """Read and send a chunk, unless one is already being read for that peer."""
        if effect.to in self._reading:
            return
        self._reading[effect.to] = effect
        snapshots = self._store.snapshots
        self._queue_job(
            JobQueue.PEERS,
            lambda: snapshots.read(effect.snapshot, effect.offset, effect.bytes_max),
            lambda job: self._on_chunk_read(effect, job),
        )

    def _on_chunk_read(self, effect: SendChunk, job: Job) -> None:
        del self._reading[effect.to]
        if not self._core.is_sending(effect.snapshot):
            return  # the transfer has ended, and its file may be deleted
        if isinstance(job.error, SnapshotDamaged):
            self._tracer.note(f"{job.error.message}; taking a new snapshot")
            self._requested_after = 0
            self._step(SnapshotLost(self._clock.now_ns(), effect.snapshot))
        elif job.error is not None:
            raise job.error
        elif job.result:
            self._transport.send(effect.to, SnapshotChunk(effect.term, effect.snapshot, effect.offset, job.result))

    # -- from the leader ---------------------------------------------------------------------------

    def write_chunk(self, effect: TakeChunk) -> None:
        """Write a received chunk, unless one is already being written."""
        if self._writing_chunk:
            return
        self._writing_chunk = True
        chunk, snapshots = effect.chunk, self._store.snapshots
        self._queue_job(
            JobQueue.PEERS, lambda: snapshots.write_chunk(chunk), lambda job: self._on_chunk_written(chunk, job)
        )

    def _on_chunk_written(self, chunk: SnapshotChunk, job: Job) -> None:
        self._writing_chunk = False
        if job.error is not None:
            self._raise_unless_full(job.error, "a snapshot cannot be received")
            self._receive_failed_at = self._core.last_index
            return
        self._counters.chunks_taken += 1
        offset, snapshot = job.result
        if snapshot is not None:
            self._step(SnapshotReceived(self._clock.now_ns(), snapshot))
        else:
            self._step(ChunkTaken(self._clock.now_ns(), chunk.snapshot, offset))

    def restore(self, effect: Restore) -> None:
        """Start to load an installed or refetched snapshot. Until it is loaded, the old state stays as it is."""
        snapshot = self._loading = effect.snapshot
        self._is_awaited = True  # a local snapshot that is being written has the thread first
        # Traced now, because the commits that follow continue from the snapshot's index.
        self._tracer.snapshot("state-refetch" if self.paused else "snapshot-install", snapshot, 0)
        self._applier.discard()
        # The same thread deletes obsolete files, so this one is not deleted while it is being loaded.
        self._queue_job(JobQueue.OWN, lambda: self._load(snapshot), lambda job: self._on_loaded(snapshot, job))
        self.cannot_write, self._receive_failed_at = False, -1
        if self.paused:
            self._collect_garbage()

    def installed(self, effect: Installed) -> None:
        """Report an installed snapshot and delete the files that it replaces."""
        self._tracer.installed(effect)
        self._collect_garbage()

    def _load(self, snapshot: Snapshot) -> Any:
        chunks = self._abort_on_close(self._store.snapshots.chunks(snapshot))
        return self._machine.load(snapshot.index, snapshot.term, chunks)

    def _on_loaded(self, snapshot: Snapshot, job: Job) -> None:
        loaded, job.result = job.result, None  # an idle thread keeps its last job
        if snapshot is not self._loading or isinstance(job.error, Interrupted):
            return  # a newer snapshot has arrived, or the replica is stopping
        _raise_on_error(job)
        self._loading = None
        self._counters.installed += 1
        self._install(snapshot, loaded)
        self._step(ApplyDone(self._clock.now_ns(), snapshot.index))

    def _install(self, snapshot: Snapshot, loaded: Any) -> None:
        self._applier.restored(snapshot.index)
        self._machine.install(loaded)

    # -- jobs --------------------------------------------------------------------------------------

    def _queue_job(self, queue: JobQueue, work: Callable[[], Any], callback: Callable[[Job], None]) -> None:
        self.queued.append(Job(queue, work, callback))

    def _raise_unless_full(self, error: BaseException, what: str) -> None:
        """Report a full disk and continue. Raise for any other error."""
        if not isinstance(error, OSError):
            raise error
        if error.errno not in _DISK_FULL_ERRNOS:
            raise StoreError(f"{what}: {error}", hint="check the disk, then restart the replica") from error
        self._tracer.note(f"{what}: the disk is full")


class Digester:
    """Compute state digests in the background, and discard the state if it has diverged.

    Discarding pauses applying and snapshots, marks the store and has the core refetch. The state stays unreadable until
    its replacement reaches the same index, so readers never see it go backwards.

    Attributes:
        on_consistency: Callbacks run when `consistency` changes.
        queued: Jobs not yet collected by `jobs`.
    """

    def __init__(
        self,
        *,
        core: Core,
        config: CoreConfig,
        store: LogStore,
        clock: Clock,
        machine: StateMachine,
        applier: Applier,
        snapshots: Snapshotter,
        tracer: Tracer,
        step: Callable[[Event], None],
    ) -> None:
        self._core = core
        self._every = config.digest_every
        self._store = store
        self._clock = clock
        self._machine = machine
        self._applier = applier
        self._snapshots = snapshots
        self._tracer = tracer
        self._step = step
        self.queued: list[Job] = []
        self._in_progress = 0
        self._generation = 0
        self._last_started = 0
        self._drop_pending = False
        self._unusable_until: int | None = None
        self._notified = ConsistencyStatus.OK
        self.on_consistency: list[Callable[[], None]] = []

    @property
    def consistency(self) -> ConsistencyStatus:
        """Whether the state is healthy, diverged, or part of a split with no majority."""
        if self._unusable_until is not None:
            return ConsistencyStatus.DIVERGED
        return ConsistencyStatus.SPLIT if self._core.split else ConsistencyStatus.OK

    @property
    def usable_index(self) -> int:
        """The applied index, or 0 while the state must not be read."""
        return self._applier.index if self._unusable_until is None and self._machine.is_usable else 0

    def recover(self) -> None:
        """Discard the state again if it was marked as diverged before the restart."""
        if self._store.diverged:
            self._discard_state()

    def jobs(self) -> list[Job]:
        """Return and clear the queued jobs. The callback of each must be run when it finishes."""
        jobs, self.queued = self.queued, []
        return jobs

    # -- digests -----------------------------------------------------------------------------------

    def advance(self) -> None:
        """Start a digest if one is due, and advance any refetch. Called between apply batches."""
        index = self._applier.index
        if index % self._every == 0:
            self._begin(index)
        if self._unusable_until is None:
            return
        if self._drop_pending:
            if self._snapshots.idle:
                self._drop_pending = False
                self._step(StateDropped(self._clock.now_ns()))
        elif not self._applier.paused and index >= self._unusable_until:
            self._unusable_until = None
            self._notify_if_changed()

    def take(self, effect: TakeDigest) -> None:
        """Start an extra digest if the requested index is the current applied index."""
        if effect.index == self._applier.index:
            self._begin(effect.index)

    def _begin(self, index: int) -> None:
        if index in (0, self._last_started) or self._applier.paused or self._in_progress >= DIGESTS_IN_PROGRESS_MAX:
            return
        if not self._machine.is_usable:
            return
        self._last_started = index
        self._in_progress += 1
        generation, frozen = self._generation, self._machine.freeze()

        def hashed(job: Job) -> None:
            self._in_progress -= 1
            frozen.release()
            _raise_on_error(job)
            if generation == self._generation:
                self._tracer.digest(index, job.result)
                self._step(Digested(self._clock.now_ns(), index, job.result))

        self.queued.append(Job(JobQueue.DIGEST, frozen.digest, hashed))

    # -- divergence --

    def diverged(self, effect: Diverged) -> None:
        """Stop applying to, snapshotting and serving a state that differs from the majority's."""
        self._tracer.diverged(effect)
        self._discard_state()
        self._mark(diverged=True)

    def split(self, effect: Split) -> None:
        """Report the start or end of a split with no majority."""
        self._tracer.split(effect)
        self._notify_if_changed()

    def restored(self) -> None:
        """Reset because the state machine is being restored from a snapshot."""
        self._generation += 1
        self._last_started = 0
        self._drop_pending = False
        if self._unusable_until is not None:
            self._snapshots.paused = False
            self._mark(diverged=False)

    def _discard_state(self) -> None:
        self._applier.pause()
        self._snapshots.paused = True
        self._drop_pending, self._unusable_until = True, self._applier.index
        self._generation += 1
        self._notify_if_changed()

    def _mark(self, *, diverged: bool) -> None:
        """Queue a job that sets or clears the store's diverged marker, so that it survives a restart."""
        self.queued.append(Job(JobQueue.OWN, lambda: self._store.mark_diverged(diverged), _raise_on_error))

    def _notify_if_changed(self) -> None:
        if self.consistency is self._notified:
            return
        self._notified = self.consistency
        for callback in self.on_consistency:
            callback()


def _raise_on_error(job: Job) -> None:
    if job.error is not None:
        raise job.error

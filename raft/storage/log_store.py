"""`LogStore`, the write-ahead log: open a data directory, append durably and delete compacted segments.

`append` blocks and must be called from a single writer thread. `prepare_spare` blocks too and may run in another.
Nothing is retried: after a failed write or sync the store is unusable until a restart recovers it.

`force_new_cluster` restarts a cluster from one store, after a restore or a permanent loss of quorum.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing

from msgspec import Struct

from cluster.errors import StoreError
from cluster.protocols import Disk, Rng
from raft.core.confchange import members
from raft.core.state import Recovered
from raft.errors import DiskFull, StoreCorrupt, StoreReverted
from raft.messages import (
    RETIRED_MAX,
    Base,
    Configuration,
    Entry,
    HardState,
    SnapshotHeader,
    SnapshotId,
    encode_configuration,
)
from raft.protocols import Frozen
from raft.storage.identity import (
    REVERTED_NAME,
    Identity,
    Retirement,
    check_format,
    check_identity,
    new_identity,
    read_identity,
    retire,
    with_inode,
    write_identity,
)
from raft.storage.recovery import (
    RecoveredState,
    Replay,
    compactable_index,
    has_frames,
    merge_with_snapshot,
    replay,
    snapshots_to_keep,
)
from raft.storage.segments import (
    FRAME_HEADER_BYTES,
    SEGMENT_BYTES,
    SEGMENT_HEADER_BYTES,
    FillInterrupted,
    Segment,
    create_segment,
    encode_body,
    encode_frame,
    frame_size,
    planned_bytes,
    segment_name,
    segment_number,
)
from raft.storage.snapshot_files import SnapshotStore, is_snapshot_file

FRAME_BODY_BYTES = 8 << 20
"""A batch with more bytes of entries than this becomes several frames."""
ENTRY_OVERHEAD_BYTES = 32
"""Upper bound on the bytes that encoding adds to an entry's data."""
FRAME_OVERHEAD_BYTES = FRAME_HEADER_BYTES + 128
"""Upper bound on the bytes that a frame adds to its entries: header, hard state and padding."""
_RESERVE_SHARE = 64
_RESERVE_BYTES_MIN = 4096
PROBE_NAME = "disk-probe"
DIVERGED_NAME = "state-diverged"


class LogStore:
    """An open data directory. Create it with `LogStore.open`.

    Attributes:
        store_id: 32 hex digits that identify this store as a voter.
        replaces: The id of the corrupt store that this one replaced, or "".
        retired: The store retired during this `open`, if any.
        recovered: The hard state, snapshot and entries found by `open`.
        snapshots: The snapshot files.
        hard_state, last_index, last_term: The values as of the last durable frame.
        diverged: The snapshots hold a diverged state, so only the log and vote may be used.
        full: The last attempt to create a segment failed for lack of space.
        torn_bytes: Bytes that `open` erased because of a torn frame.
        frames: Frames written since `open`.
    """

    def __init__(
        self,
        disk: Disk,
        identity: Identity,
        replayed: Replay,
        merged: RecoveredState,
        snapshots: SnapshotStore,
        *,
        rng: Rng,
        segment_bytes: int,
    ) -> None:
        assert replayed.live is not None, "recovery must choose a live segment"
        self.store_id = identity.store
        self.replaces = identity.replaces
        self.retired: Retirement | None = None
        self.recovered = Recovered(merged.hard_state, merged.entries, merged.base, merged.snapshot)
        self.snapshots = snapshots
        self.hard_state = replayed.hard_state
        self.last_index, self.last_term = _end(merged)
        self.torn_bytes = replayed.torn_bytes
        self.diverged = DIVERGED_NAME in disk.names()
        self.full = False
        self.frames = 0
        self._disk = disk
        self._identity = identity
        self._rng = rng
        self._segment_bytes = segment_bytes
        self._sequence = replayed.sequence
        self._checksum = replayed.checksum
        self._live = replayed.live
        self._spares = replayed.spares
        self._last_number = max(segment.number for segment in replayed.segments)
        self._create_lock = threading.Lock()
        self._segments_lock = threading.Lock()
        self._closing = False
        self._broken: StoreError | None = None
        highest, live = replayed.highest, replayed.live.number
        before = [*replayed.leftovers, *(number for number in replayed.numbers if number < live)]
        self._old_segments = [(number, highest.get(number, 0)) for number in before]
        """(segment number, highest entry index) of each segment before the live one, oldest first."""
        self._highest = highest.get(live, 0)
        """The highest entry index in the live segment."""
        self._reset_index = replayed.base.index if replayed.base else 0

    @classmethod
    def open(
        cls,
        disk: Disk,
        *,
        node_id: str,
        cluster_name: str,
        rng: Rng,
        segment_bytes: int = SEGMENT_BYTES,
        retire_damaged: bool = False,
        keep: Collection[str] = (),
        accept_copy: bool = False,
    ) -> LogStore:
        """Lock the directory, check its identity and recover the log. Create a new store if there is none.

        Args:
            segment_bytes: Maximum segment size. Tests use small values.
            retire_damaged: Replace a corrupt store with an empty one that has a new id (see `retired`).
            keep: The caller's own files in the directory, which stay there if the store is replaced.
            accept_copy: Open a copied directory too. It must not vote before `force_new_cluster`.

        Raises:
            StoreLocked, StoreTooOld, StoreTooNew, StoreForeign, StoreCloned, DiskFull: See `raft.errors`.
            StoreCorrupt: The store is corrupt and `retire_damaged` is False.
            StoreError: The disk failed.
        """
        try:
            check_format(disk)  # before the lock, which may create a file
            disk.lock()
            try:
                store = cls._recover(disk, node_id, cluster_name, rng, segment_bytes, accept_copy)
            except StoreCorrupt as damage:
                if not retire_damaged:
                    raise
                retired = retire(
                    disk,
                    damage,
                    node_id=node_id,
                    cluster_name=cluster_name,
                    rng=rng,
                    segment_bytes=segment_bytes,
                    accept_copy=accept_copy,
                    keep=keep,
                )
                store = cls._recover(disk, node_id, cluster_name, rng, segment_bytes, accept_copy)
                store.retired = retired
        except BaseException as error:
            disk.close()
            if isinstance(error, OSError):
                raise _disk_error("the data directory could not be read", error) from error
            raise
        return store

    @classmethod
    def _recover(
        cls, disk: Disk, node_id: str, cluster_name: str, rng: Rng, segment_bytes: int, accept_copy: bool
    ) -> LogStore:
        identity = read_identity(disk)
        if identity is None:
            identity = _create_store(disk, node_id, cluster_name, rng, segment_bytes)
        inode = identity.inode if accept_copy else disk.inode()
        check_identity(identity, node=node_id, cluster=cluster_name, inode=inode)
        disk.sync_directory()  # the names listed here may not be durable yet
        if REVERTED_NAME in disk.names():
            raise StoreReverted("its log went back to an earlier state", hint="start the replica, so that it rejoins")
        replayed = replay(disk, identity.store)
        snapshots = SnapshotStore.open(disk)
        merged = merge_with_snapshot(replayed, snapshots.complete)
        store = cls(disk, identity, replayed, merged, snapshots, rng=rng, segment_bytes=segment_bytes)
        if merged.superseded:  # a crash came between receiving a snapshot and resetting the log
            store.append(merged.hard_state, (), merged.base)
        return store

    def bind_to_directory(self) -> None:
        """If the directory is a copy, make it an original. Raises OSError."""
        if self._identity.inode != self._disk.inode():
            write_identity(self._disk, with_inode(self._identity, self._disk.inode()))

    # -- preallocation --

    @property
    def needs_spare(self) -> bool:
        """Whether `prepare_spare` should be called in a background thread."""
        return not self._spares and self._broken is None

    @property
    def headroom_bytes(self) -> int:
        """Allocated bytes available to proposals, excluding the reserve for terms and votes."""
        spares = self._spares
        segment = spares[-1] if spares else self._live
        return max(0, segment.free_bytes - self._reserve_bytes(segment))

    def prepare_spare(self) -> None:
        """Create the next segment if there is no spare, and update `full`.

        Raises:
            StoreError: The disk failed for a reason other than being full.
        """
        with self._create_lock:
            if self._spares or self._closing:
                return
            try:
                self._create_spare(0, should_continue=lambda: not self._closing)
            except (DiskFull, FillInterrupted):
                return

    def interrupt(self) -> None:
        """Cancel a running `prepare_spare` and disable later calls, because the store is closing."""
        self._closing = True

    # -- writing -----------------------------------------------------------------------------

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], base: Base | None = None) -> int:
        """Durably write `hard_state` (None: unchanged) and `entries`, and return the bytes written.

        The entries replace the log from the first one's index on. If `base`, the position of a durable snapshot, is
        given, the whole log is discarded and restarts after it.

        Raises:
            StoreError: The disk failed, and the store is now unusable.
            DiskFull: No segment could be created, and the frame was not written. The call may be repeated.
        """
        if self._broken is not None:
            raise self._broken
        if base is not None:
            self.last_index, self.last_term = base.index, base.term
        self._check(hard_state, entries)
        written = 0
        for part in _split_into_frames(entries):
            written += self._append_frame(hard_state or self.hard_state, part, base)
            base = None
        return written

    def collect_garbage(self, needed: Iterable[SnapshotId] = ()) -> int:
        """Delete obsolete segments and snapshots, except `needed`, and return the number of segments deleted.

        Blocks, so call it in a background thread. Raises OSError.
        """
        keep = snapshots_to_keep(self.snapshots.complete, self._reset_index)
        self.snapshots.remove([*[snapshot.id for snapshot in keep], *needed])
        upto, removed = compactable_index(keep), 0
        while (number := self._pop_obsolete_segment(upto)) is not None:
            self._disk.remove(segment_name(number))
            removed += 1
        self._disk.sync_directory()
        return removed

    def probe(self) -> None:
        """Overwrite and sync one byte outside the log. Blocks; raises StoreError if the disk has failed."""
        try:
            with closing(self._disk.open(PROBE_NAME, create=True)) as file:
                file.write_at(0, b"\n")
                file.sync()
        except OSError as error:
            # The log's segments are allocated and open, so a lack of space or of descriptors does not stop it.
            if error.errno in (errno.EIO, errno.EROFS):
                raise _disk_error("the data directory could not be written", error) from error

    def mark_diverged(self, diverged: bool) -> None:
        """Durably set or clear the marker that the snapshots hold a diverged state. Blocks; raises OSError."""
        if diverged:
            self._create_marker(DIVERGED_NAME)
        elif DIVERGED_NAME in self._disk.names():
            self._disk.remove(DIVERGED_NAME)
        self._disk.sync_directory()
        self.diverged = diverged

    def mark_reverted(self) -> None:
        """Make every later `open` treat this store as corrupt. Blocks; raises OSError."""
        self._create_marker(REVERTED_NAME)
        self._disk.sync_directory()

    def _create_marker(self, name: str) -> None:
        file = self._disk.open(name, create=True)
        file.sync()
        file.close()

    def _pop_obsolete_segment(self, upto: int) -> int | None:
        """Pop the oldest segment if it has no entries after `upto`.

        The segment with the last frame is always kept, because that frame holds the term and vote.
        """
        with self._segments_lock:
            if not self._old_segments or self._old_segments[0][1] > upto or self._live.end <= SEGMENT_HEADER_BYTES:
                return None
            return self._old_segments.pop(0)[0]

    def close(self) -> None:
        """Close the segments and the directory. Completed appends are already durable."""
        self.snapshots.close()
        for segment in (self._live, *self._spares):
            segment.close()
        self._disk.close()

    def _check(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Assert the invariants that recovery will check."""
        before = self.hard_state
        if hard_state is not None:
            assert hard_state.term >= before.term, "the term must not decrease"
            same_term = hard_state.term == before.term
            assert not same_term or before.voted_for in (None, hard_state.voted_for), "a vote is never changed"
        if entries:
            assert 1 <= entries[0].index <= self.last_index + 1, "entries leave no gap"
            assert entries[-1].term <= (hard_state or before).term, "entries come after their term"

    def _append_frame(self, hard_state: HardState, entries: Sequence[Entry], base: Base | None) -> int:
        body = encode_body(hard_state, entries, base)
        if frame_size(len(body)) > self._live.free_bytes:
            self._next_segment(frame_size(len(body)))
        first, last = (0, 0), (0, 0)
        if entries:
            first, last = (entries[0].index, entries[0].term), (entries[-1].index, entries[-1].term)
        frame, checksum = encode_frame(
            body,
            segment_id=self._live.id,
            sequence=self._sequence + 1,
            first=first,
            last=last,
            previous=self._checksum,
        )
        try:
            self._live.write(frame)
        except OSError as error:
            self._broken = _disk_error("the log could not be written", error)
            raise self._broken from error
        self._sequence += 1
        self._checksum = checksum
        self.hard_state = hard_state
        if base is not None:
            # The log restarts after a snapshot, so no entry in an older segment is needed any more.
            self._reset_index = self._highest = base.index
            with self._segments_lock:
                self._old_segments = [(number, 0) for number, _ in self._old_segments]
        if entries:
            self.last_index, self.last_term = last
            self._highest = max(self._highest, self.last_index)
        self.frames += 1
        return len(frame)

    def _next_segment(self, size: int) -> None:
        """Switch to the first spare segment that has `size` free bytes, creating one if needed."""
        with self._create_lock:
            if all(spare.free_bytes < size for spare in self._spares):
                self._create_spare(size, should_continue=lambda: True)
            passed = [(self._live.number, self._highest)]
            while self._spares[0].free_bytes < size:
                passed.append((self._spares[0].number, 0))
                self._spares.pop(0).close()
            self._live.close()
            with self._segments_lock:
                self._live = self._spares.pop(0)
                self._old_segments += passed
            self._highest = 0

    def _create_spare(self, size: int, *, should_continue: Callable[[], bool]) -> None:
        number = self._last_number + 1
        capacity = max(planned_bytes(number, self._segment_bytes), SEGMENT_HEADER_BYTES + size)
        try:
            spare = create_segment(
                self._disk,
                number=number,
                capacity=capacity,
                store_id=self.store_id,
                rng=self._rng,
                should_continue=should_continue,
            )
        except DiskFull:
            self.full = True
            raise
        except StoreError as error:
            self._broken = error
            raise
        self._last_number = number
        self._spares.append(spare)
        self.full = False

    def _reserve_bytes(self, segment: Segment) -> int:
        return max(_RESERVE_BYTES_MIN, segment.capacity // _RESERVE_SHARE)


def _end(merged: RecoveredState) -> tuple[int, int]:
    """Index and term of the last entry of the log, or of its base."""
    if merged.entries:
        return merged.entries[-1].index, merged.entries[-1].term
    return merged.base.index, merged.base.term


def _split_into_frames(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split the entries into one group per frame. Yields one empty group if there are no entries."""
    start = frame_bytes = 0
    for position, entry in enumerate(entries):
        size = len(entry.data) + ENTRY_OVERHEAD_BYTES
        if frame_bytes and frame_bytes + size > FRAME_BODY_BYTES:
            yield entries[start:position]
            start, frame_bytes = position, 0
        frame_bytes += size
    yield entries[start:]


def _create_store(disk: Disk, node_id: str, cluster_name: str, rng: Rng, segment_bytes: int) -> Identity:
    """Create a new store: first a segment, then the identity file that marks the store as complete."""
    if has_frames(disk) or any(is_snapshot_file(name) for name in disk.names()):
        raise StoreCorrupt(
            "there is a log but no identity file in the data directory",
            hint="this store can no longer vote; keep it for inspection and start with an empty directory",
        )
    for name in disk.names():  # left by an interrupted creation, and never used
        if segment_number(name) is not None:
            disk.remove(name)
    identity = new_identity(node=node_id, cluster=cluster_name, inode=disk.inode(), rng=rng)
    first = create_segment(disk, number=1, capacity=planned_bytes(1, segment_bytes), store_id=identity.store, rng=rng)
    first.close()
    write_identity(disk, identity)
    return identity


def _disk_error(what: str, error: OSError) -> StoreError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StoreError(f"{what}: {error.strerror}", hint="free space on the disk of the data directory")
    return StoreError(f"{what}: {error}", hint="the disk may have lost data: check it, then restart the replica")


class PreviousGeneration(Struct, frozen=True):
    """The last known configuration and log position of the previous cluster generation."""

    configuration: Configuration
    end: Base


def force_new_cluster(
    store: LogStore, node: str, previous: PreviousGeneration, freeze_at: Callable[[int, int], Frozen], wall_us: int
) -> Configuration:
    """Make `store` the only voter of a new cluster generation, and return its configuration.

    The state is written as a snapshot whose index is the Unix time in microseconds. That exceeds every index the
    previous generation can have issued, so fencing tokens and event stream positions keep increasing even if later
    writes were lost. Replicas of the previous generation are rejected at the handshake.

    Args:
        store: An open store that is not otherwise in use.
        node: This replica's id.
        previous: Where the previous generation ended.
        freeze_at: Returns the state, advanced to the given index and term.
        wall_us: Unix time in microseconds.

    Raises:
        StoreError, OSError: The disk failed. The call can be repeated.
    """
    before, end = previous.configuration, previous.end
    term = max(end.term, store.hard_state.term) + 1
    base = Base(max(end.index + 1, store.last_index + 1, wall_us), term, end.prefix_hash)
    dropped = [store_id for store_id in members(before).values() if store_id != store.store_id]
    configuration = Configuration(
        before.cluster_id,
        max(before.generation + 1, wall_us // 1000),
        {node: store.store_id},
        retired=tuple(dict.fromkeys((*before.retired, *dropped)))[-RETIRED_MAX:],
    )
    frozen = freeze_at(base.index, term)
    header = SnapshotHeader(base, base, base.index, encode_configuration(configuration))
    try:
        store.snapshots.write(header, frozen.chunks())
    except OSError as error:
        raise StoreError(
            f"the new snapshot could not be written: {error}", hint="check the disk, then retry"
        ) from error
    finally:
        frozen.release()
    store.append(HardState(term, None), (), base)
    store.bind_to_directory()  # last, so that a copy can never vote in the generation of its original
    return configuration

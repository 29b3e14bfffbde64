"""Crash recovery: replay the log segments, repair a torn last write and pick the snapshot to start from.

Frame n+1 is written only after frame n is synced, so only the last frame can be incomplete. Segments are filled with
zeros in advance, so an incomplete frame has zeros where its write did not arrive. Such a frame is erased, and reported
as torn. Any other damage may affect acknowledged data and raises `StoreCorrupt`, even in the last frame.

The last intact frame is rewritten and synced, because after a failed sync it may exist only in the page cache. Leading
segments may be missing if an intact snapshot covers their entries.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

from msgspec import Struct

from cluster.protocols import Disk
from raft.core.log import EMPTY_BASE, next_hash
from raft.messages import Base, Entry, HardState, Snapshot
from raft.storage.segments import (
    ALIGNMENT_BYTES,
    FRAME_HEADER_BYTES,
    FRAME_MAGIC,
    SEGMENT_HEADER_BYTES,
    FrameBody,
    FrameHeader,
    Segment,
    corrupt_error,
    decode_body,
    decode_header,
    open_segment,
    segment_name,
    segment_number,
)

_CHUNK_BYTES = 1 << 20
_ZEROS = bytes(_CHUNK_BYTES)

SECTOR_BYTES = 512
"""A disk writes at least this much atomically."""
SNAPSHOTS_KEPT = 2


class Replay:
    """The state built up while replaying the log.

    Attributes:
        hard_state, entries: The values after the last intact frame.
        first: Index of the first of `entries`; 0 if leading segments are missing and no entry was read yet.
        base: The snapshot position after which the log was restarted, if any.
        sequence, checksum: The values in the last intact frame; 0 before the first.
        live: The segment in which writing continues.
        spares: The empty segments after `live`, in order.
        numbers: Numbers of the segments that form the log.
        leftovers: Numbers of the segments whose deletion was interrupted.
        highest: Maps a segment number to an upper bound on the indexes of its valid entries.
        torn_bytes: Bytes erased because of a torn frame; 0 after a clean shutdown.
    """

    def __init__(self) -> None:
        self.hard_state = HardState(0, None)
        self.entries: list[Entry] = []
        self.sequence = 0
        self.checksum = 0
        self.segments: list[Segment] = []
        self.live: Segment | None = None
        self.spares: list[Segment] = []
        self.torn_bytes = 0
        self.last: _LastFrame | None = None
        self.from_start = True
        self.first = 1
        self.base: Base | None = None
        self.highest: dict[int, int] = {}
        self.leftovers: list[int] = []
        self.numbers: list[int] = []

    def mark_compacted(self) -> None:
        """Record that segment 1 was deleted, so the first index and the start of the checksum chain are unknown."""
        self.from_start, self.first = False, 0

    def apply_frame(self, header: FrameHeader, body: FrameBody, segment: int, where: str) -> None:
        """Replay one intact frame. Raises StoreCorrupt if it is inconsistent with the earlier frames."""
        is_first = not self.from_start and self.sequence == 0
        if not is_first and (header.sequence != self.sequence + 1 or header.previous != self.checksum):
            raise corrupt_error(
                f"{where} does not continue the chain (sequence {header.sequence} after {self.sequence})"
            )
        before, after = self.hard_state, body.hard_state
        changed_vote = after.term == before.term and before.voted_for not in (None, after.voted_for)
        if after.term < before.term or changed_vote:
            raise corrupt_error(f"{where} reverts term {before.term} or its vote")
        if body.base is not None:
            self.entries, self.base, self.first = [], body.base, body.base.index + 1
            self.highest = {}
        if body.entries:
            self._apply_entries(header, body, where)
        counted = max(header.last_index, body.base.index if body.base else 0)
        self.highest[segment] = max(self.highest.get(segment, 0), counted)
        self.hard_state = after
        self.sequence, self.checksum = header.sequence, header.checksum

    def _apply_entries(self, header: FrameHeader, body: FrameBody, where: str) -> None:
        if header.first_index < self.first or not self.first:
            if self.from_start or self.base is not None:
                raise corrupt_error(f"{where} overwrites entries that a snapshot covers")
            self.entries, self.first = [], header.first_index
        keep = header.first_index - self.first
        if keep > len(self.entries):
            raise corrupt_error(f"{where} leaves a gap before index {header.first_index}")
        if header.last_term > body.hard_state.term or (keep and self.entries[keep - 1].term > header.first_term):
            raise corrupt_error(f"{where} has entries of a wrong term")
        del self.entries[keep:]
        self.entries.extend(body.entries)

    def close(self) -> None:
        """Release all segments."""
        for segment in self.segments:
            segment.close()


class _LastFrame(Struct):
    """The last intact frame: its segment, offset and bytes."""

    segment: Segment
    offset: int
    data: bytes


class _ReadEnd(Struct):
    """Where reading a segment stopped. `dirty` means that non-zero bytes follow."""

    segment: Segment
    offset: int
    dirty: bool


def replay(disk: Disk, store_id: str) -> Replay:
    """Read, validate and repair the log.

    Raises:
        StoreCorrupt, StoreTooNew: The log must not be used.
        OSError: The disk failed.
    """
    result = Replay()
    try:
        dirty: _ReadEnd | None = None
        for segment in _open_all(disk, store_id, result):
            stop = _read_segment(result, segment, after_damage=dirty is not None)
            if dirty is not None and (stop.dirty or stop.offset > SEGMENT_HEADER_BYTES):
                raise corrupt_error(f"{_location(dirty)} is damaged, and segment {segment.number} was written after it")
            dirty = dirty or (stop if stop.dirty else None)
        _repair(result, dirty)
    except BaseException:
        result.close()
        raise
    return result


def has_frames(disk: Disk) -> bool:
    """Return whether any segment contains data after its header."""
    for name in disk.names():
        if segment_number(name) is None:
            continue
        with closing(disk.open(name)) as file:
            size = file.size()
            for offset in range(SEGMENT_HEADER_BYTES, size, _CHUNK_BYTES):
                if not _all_zero(file.read_at(offset, _CHUNK_BYTES)):
                    return True
    return False


def _open_all(disk: Disk, store_id: str, result: Replay) -> list[Segment]:
    """Open the consecutively numbered segments that end at the highest number. Earlier ones were being deleted."""
    numbers = sorted(number for name in disk.names() if (number := segment_number(name)) is not None)
    if not numbers:
        raise corrupt_error(f"{segment_name(1)} is missing")
    run = [number for place, number in enumerate(numbers) if numbers[-1] - number == len(numbers) - 1 - place]
    if run[0] > 1:
        result.mark_compacted()
    for number in run:
        result.segments.append(open_segment(disk, segment_name(number), store_id))
    result.leftovers = [number for number in numbers if number < run[0]]
    result.numbers = run
    return result.segments


def _read_segment(result: Replay, segment: Segment, *, after_damage: bool) -> _ReadEnd:
    """Replay a segment's intact frames and check the bytes that follow them."""
    data = segment.file.read_at(0, segment.capacity)
    offset = SEGMENT_HEADER_BYTES
    while not after_damage and (header := decode_header(data, offset)) is not None:
        where = f"segment {segment.number} at byte {offset}"
        if header.segment_id != segment.id:
            raise corrupt_error(f"{where} holds a frame of another segment")
        body = decode_body(data, offset, header)
        if body is None:
            break
        result.apply_frame(header, body, segment.number, where)
        result.last = _LastFrame(segment, offset, data[offset : offset + header.size])
        offset += header.size
    segment.end = offset
    dirty = not _all_zero(data[offset:])
    if dirty:
        _raise_unless_torn(data, offset, segment, result.sequence + 1)
    return _ReadEnd(segment, offset, dirty)


def _raise_unless_torn(data: bytes, offset: int, segment: Segment, sequence: int) -> None:
    """Raise StoreCorrupt unless the damaged frame `sequence` at `offset` is the last, and is partly unwritten."""
    where = f"segment {segment.number} at byte {offset}"
    header = decode_header(data, offset)
    if header is not None and not _all_zero(data[offset + header.size :]):
        raise corrupt_error(f"{where} is damaged, and something was written after it")
    found = data.find(FRAME_MAGIC, offset + ALIGNMENT_BYTES)
    while found >= 0:
        later = decode_header(data, found)
        if later is not None and later.segment_id == segment.id and later.sequence > sequence:
            raise corrupt_error(f"{where} is damaged, and frame {later.sequence} follows at byte {found}")
        found = data.find(FRAME_MAGIC, found + 1)
    if not _is_partly_unwritten(data, offset, header):
        entries = f" (entries {header.first_index} to {header.last_index})" if header and header.last_index else ""
        raise corrupt_error(f"the last record{entries} of {where} was written completely and has changed since")


def _is_partly_unwritten(data: bytes, offset: int, header: FrameHeader | None) -> bool:
    """Return whether the last frame lacks its end or one of its sectors, as after a power loss during its write."""
    written_end = len(data.rstrip(b"\0"))
    if header is None and written_end <= offset + FRAME_HEADER_BYTES:
        return True
    if header is not None and written_end < offset + FRAME_HEADER_BYTES + header.length:
        return True
    sectors = range(offset - offset % SECTOR_BYTES, written_end, SECTOR_BYTES)
    return any(_all_zero(data[max(start, offset) : start + SECTOR_BYTES]) for start in sectors)


def _repair(result: Replay, dirty: _ReadEnd | None) -> None:
    """Choose the live segment, erase any torn frame and sync the last intact frame again."""
    written = [segment for segment in result.segments if segment.end > SEGMENT_HEADER_BYTES]
    live = dirty.segment if dirty is not None else (written[-1] if written else result.segments[0])
    result.live = live
    result.spares = [segment for segment in result.segments if segment.number > live.number]
    for segment in result.segments:
        if segment.number < live.number and (result.last is None or segment is not result.last.segment):
            segment.close()
    if dirty is not None:
        result.torn_bytes = _zero_from(dirty.segment, dirty.offset)
    if result.last is not None:
        result.last.segment.file.write_at(result.last.offset, result.last.data)
        result.last.segment.file.sync()
        if result.last.segment is not live:
            result.last.segment.close()
    result.segments = [live, *result.spares]


def _zero_from(segment: Segment, offset: int) -> int:
    """Zero and sync the segment from `offset` on, and return the number of bytes overwritten."""
    cut = 0
    for start in range(offset, segment.capacity, _CHUNK_BYTES):
        length = min(_CHUNK_BYTES, segment.capacity - start)
        if not _all_zero(segment.file.read_at(start, length)):
            segment.file.write_at(start, _ZEROS[:length])
            cut += length
    segment.file.sync()
    return cut


def _all_zero(data: bytes) -> bool:
    return all(
        data[start : start + _CHUNK_BYTES] == _ZEROS[: min(_CHUNK_BYTES, len(data) - start)]
        for start in range(0, len(data), _CHUNK_BYTES)
    )


def _location(stop: _ReadEnd) -> str:
    return f"segment {stop.segment.number} at byte {stop.offset}"


class RecoveredState(Struct, frozen=True):
    """The recovered log combined with a snapshot.

    Attributes:
        base, entries: The log. `base` is the snapshot's compaction point, or the snapshot's own position.
        superseded: The log on disk ends before the snapshot or conflicts with it, so it must restart after the
            snapshot.
    """

    hard_state: HardState
    base: Base
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None
    superseded: bool


def merge_with_snapshot(log: Replay, snapshots: Sequence[Snapshot]) -> RecoveredState:
    """Combine the log with the newest snapshot that it continues from. `snapshots` is sorted newest first.

    Raises:
        StoreCorrupt: No snapshot covers the missing start of the log, or the log contradicts the snapshot.
    """
    for snapshot in snapshots:
        if log.first and snapshot.index >= log.first - 1:
            return _merge(log, snapshot)
    if log.first == 1 and log.base is None:
        return RecoveredState(log.hard_state, EMPTY_BASE, tuple(log.entries), None, False)
    if not log.from_start:
        before = f"{segment_name(log.numbers[0] - 1)} is missing"
    else:
        before = f"the log starts after index {log.first - 1}"
    raise corrupt_error(f"{before}, and no intact snapshot covers the missing entries")


def _merge(log: Replay, snapshot: Snapshot) -> RecoveredState:
    entries, header = log.entries, snapshot.header
    position = snapshot.index - log.first + 1  # number of entries at or before the snapshot
    if position == 0 and log.base is not None and log.base != header.base:
        raise corrupt_error(f"the log continues from a different snapshot at index {snapshot.index}")
    if position > len(entries) or (position and entries[position - 1].term != snapshot.term):
        hard_state = log.hard_state
        if hard_state.term < snapshot.term:
            hard_state = HardState(snapshot.term, None)
        return RecoveredState(hard_state, header.base, (), snapshot, True)
    tail = header.tail
    if tail.index < log.first - 1 or tail.index == snapshot.index:
        return RecoveredState(log.hard_state, header.base, tuple(entries[position:]), snapshot, False)
    retained = entries[tail.index - log.first + 1 :]
    rolling = tail.prefix_hash
    for entry in retained[: snapshot.index - tail.index]:
        rolling = next_hash(rolling, entry)
    if rolling != header.base.prefix_hash:
        raise corrupt_error(f"the log up to index {snapshot.index} does not match its snapshot")
    return RecoveredState(log.hard_state, tail, tuple(retained), snapshot, False)


def snapshots_to_keep(snapshots: Sequence[Snapshot], reset_index: int) -> Sequence[Snapshot]:
    """Return the snapshots to keep, newest first. `reset_index` is where the log on disk was last restarted.

    Two are kept, with the log from the older one on, so that a corrupt latest snapshot is survivable.
    """
    return [snapshot for snapshot in snapshots if snapshot.index >= reset_index][:SNAPSHOTS_KEPT]


def compactable_index(snapshots: Sequence[Snapshot]) -> int:
    """Return the index up to which the log can be deleted, given the kept snapshots, newest first."""
    if len(snapshots) < SNAPSHOTS_KEPT:
        return 0
    return min(snapshots[0].header.tail.index, snapshots[SNAPSHOTS_KEPT - 1].index)

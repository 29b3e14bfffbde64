"""Read what is left of a corrupt store, for `skerry recover`. The log's files are not changed.

Intact frames are found by their magic and checksums, and split into *runs* wherever one is missing. A run is usable if
a snapshot covers everything before it, so damage at or before the snapshot's index loses nothing. A normal start does
not do this: the lost frames may have held a vote, which only a new cluster generation makes harmless.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from cluster.protocols import Disk
from raft.core.state import Recovered
from raft.errors import StoreCorrupt
from raft.messages import HardState
from raft.storage.log_store import DIVERGED_NAME
from raft.storage.recovery import RecoveredState, Replay, merge_with_snapshot
from raft.storage.segments import (
    FRAME_MAGIC,
    SEGMENT_HEADER_BYTES,
    FrameBody,
    FrameHeader,
    decode_body,
    decode_header,
    segment_id_in,
    segment_number,
)
from raft.storage.snapshot_files import SnapshotStore


class Salvage:
    """The longest history that the intact snapshots and frames of a directory give.

    Args:
        disk: Holds the corrupt store's files. `close` closes it.
        damage: What is wrong with the store's files.

    Attributes:
        recovered, snapshots, diverged: As in `LogStore`.
        last_index, last_term: The end of that history.
        seen_index: The highest index in any intact frame header. Entries after `last_index` are lost.

    Raises:
        StoreCorrupt: Neither a snapshot nor the start of the log is intact.
        OSError: The disk failed.
    """

    def __init__(self, disk: Disk, damage: str) -> None:
        self.damage = damage
        self._disk = disk
        self.diverged = DIVERGED_NAME in disk.names()
        self.snapshots = SnapshotStore.open(disk)
        self.seen_index = 0
        found = [_snapshot_only(self.snapshots)] if self.snapshots.complete else []
        for run in self._runs(disk):
            try:
                found.append(merge_with_snapshot(run, self.snapshots.complete))
            except StoreCorrupt:
                continue  # nothing covers the gap before it
        if not found:
            raise StoreCorrupt(
                "neither a snapshot nor the start of the log is intact", hint="use another replica, or restore a backup"
            )
        best = max(found, key=_end)
        self.recovered = Recovered(best.hard_state, best.entries, best.base, best.snapshot)
        self.last_term, self.last_index = _end(best)

    def close(self) -> None:
        """Release the directory."""
        self.snapshots.close()
        self._disk.close()

    def _runs(self, disk: Disk) -> list[Replay]:
        runs: list[Replay] = []
        for number, header, body in _frames(disk):
            self.seen_index = max(self.seen_index, header.last_index)
            if body is None:
                continue
            if not runs or header.sequence != runs[-1].sequence + 1:
                runs.append(Replay())
                runs[-1].numbers = [number]
                if header.sequence > 1:
                    runs[-1].mark_compacted()
            try:
                runs[-1].apply_frame(header, body, number, f"segment {number}")
            except StoreCorrupt:
                continue  # the next frame starts a new run
        return runs


def _frames(disk: Disk) -> Iterator[tuple[int, FrameHeader, FrameBody | None]]:
    """Yield the segment number, header and body of each frame with an intact header. A damaged body is None."""
    for name in disk.names():
        if (number := segment_number(name)) is None:
            continue
        with closing(disk.open(name)) as file:
            data = file.read_at(0, file.size())
        # An entry's data could imitate a frame, but its author cannot know the segment's random ID.
        first = decode_header(data, SEGMENT_HEADER_BYTES)
        segment_id = first.segment_id if first else segment_id_in(data)
        offset = SEGMENT_HEADER_BYTES
        while (offset := data.find(FRAME_MAGIC, offset)) >= 0:
            header = decode_header(data, offset)
            if header is None or header.segment_id != segment_id:
                offset += 1
            else:
                yield number, header, decode_body(data, offset, header)
                offset += header.size


def _snapshot_only(snapshots: SnapshotStore) -> RecoveredState:
    newest = snapshots.complete[0]
    return RecoveredState(HardState(newest.term, None), newest.header.base, (), newest, superseded=True)


def _end(state: RecoveredState) -> tuple[int, int]:
    """Return the term and index of the last entry, which order logs as in an election (§5.4.1)."""
    last = state.entries[-1] if state.entries else state.base
    return last.term, last.index

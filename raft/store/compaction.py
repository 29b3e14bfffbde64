from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from raft.log import EMPTY_BASE, next_hash
from raft.messages import Base, Entry, HardState, Snapshot
from raft.store.recovery import Replay
from raft.store.segments import corrupt_error, segment_name

SNAPSHOTS_KEPT = 2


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

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from raft.log import WHOLE, next_hash
from raft.messages import Base, Entry, HardState, Snapshot
from raft.store.recovery import Replay
from raft.store.segments import corrupt, segment_name

SNAPSHOTS_KEPT = 2


class Joined(Struct, frozen=True):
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


def join(log: Replay, held: Sequence[Snapshot]) -> Joined:
    """Combine the log with the newest snapshot that it continues from. `snapshots` is sorted newest first.

    Raises:
        StoreCorrupt: No snapshot covers the missing start of the log, or the log contradicts the snapshot.
    """
    for snapshot in held:
        if log.first and snapshot.index >= log.first - 1:
            return _join(log, snapshot)
    if log.first == 1 and log.base is None:
        return Joined(log.hard_state, WHOLE, tuple(log.entries), None, False)
    if not log.whole:
        before = f"{segment_name(log.numbers[0] - 1)} is missing"
    else:
        before = f"the log starts after index {log.first - 1}"
    raise corrupt(f"{before}, and no intact snapshot covers the missing entries")


def _join(log: Replay, snapshot: Snapshot) -> Joined:
    entries, header = log.entries, snapshot.header
    position = snapshot.index - log.first + 1  # number of entries at or before the snapshot
    if position == 0 and log.base is not None and log.base != header.base:
        raise corrupt(f"the log continues from a different snapshot at index {snapshot.index}")
    if position > len(entries) or (position and entries[position - 1].term != snapshot.term):
        hard_state = log.hard_state
        if hard_state.term < snapshot.term:
            hard_state = HardState(snapshot.term, None)
        return Joined(hard_state, header.base, (), snapshot, True)
    tail = header.tail
    if tail.index < log.first - 1 or tail.index == snapshot.index:
        return Joined(log.hard_state, header.base, tuple(entries[position:]), snapshot, False)
    kept = entries[tail.index - log.first + 1 :]
    rolling = tail.prefix_hash
    for entry in kept[: snapshot.index - tail.index]:
        rolling = next_hash(rolling, entry)
    if rolling != header.base.prefix_hash:
        raise corrupt(f"the log up to index {snapshot.index} does not match its snapshot")
    return Joined(log.hard_state, tail, tuple(kept), snapshot, False)


def kept(held: Sequence[Snapshot], began_index: int) -> Sequence[Snapshot]:
    """Return the snapshots to keep, newest first. `reset_index` is where the log on disk was last restarted.

    Two are kept, with the log from the older one on, so that a corrupt latest snapshot is survivable.
    """
    return [snapshot for snapshot in held if snapshot.index >= began_index][:SNAPSHOTS_KEPT]


def horizon(held: Sequence[Snapshot]) -> int:
    """Return the index up to which the log can be deleted, given the kept snapshots, newest first."""
    if len(held) < SNAPSHOTS_KEPT:
        return 0
    return min(held[0].header.tail.index, held[SNAPSHOTS_KEPT - 1].index)

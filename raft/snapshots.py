"""Compact the log after a snapshot, and send snapshots to followers (§7; dissertation §5.1).

A follower whose next entry is compacted gets the snapshot one chunk at a time, along with heartbeats. The leader sends
a probe (an empty chunk) first and after every timeout. The reply gives the offset to resume from, which handles lost
connections, restarted receivers and duplicate chunks alike.

Invariant: only entries covered by a durable snapshot are compacted.
"""

from __future__ import annotations

from raft.effects import SendChunk
from raft.events import SnapshotTaken
from raft.messages import SnapshotChunk, SnapshotHeader, SnapshotId, SnapshotReply, encode_configuration
from raft.progress import Pace, Progress
from raft.state import NEVER_NS, State

CHUNK_BYTES_MIN = 4096
_SLOW_SHARE, _QUICK_SHARE = 4, 16
_PATIENCE_MAX = 16
_ACTIVE = 8
_PIN_SHARE, _OUTRUN_MAX = 4, 16
_NS_PER_S = 1_000_000_000
BURST_NS = 5_000_000
"""How far sending may run ahead of the rate limit, to avoid setting a timer for every chunk."""
_ASKED_TIMEOUTS = 4


def describe(state: State, index: int) -> SnapshotHeader:
    """Return the header for a snapshot at `index`, which must be committed and still in the log."""
    log = state.log
    assert log.base_index <= index <= state.commit_index, "a snapshot covers only committed entries"
    held = state.configurations.at(index)
    assert held is not None, "a bootstrapped replica has a configuration"
    tail = max(log.base_index, index - state.config.snapshot_catchup_entries)
    return SnapshotHeader(log.base_at(index), log.base_at(tail), held[0], encode_configuration(held[1]))


def on_taken(state: State, event: SnapshotTaken) -> None:
    """Compact the log after a local snapshot became durable, keeping a tail for slow followers (§7)."""
    snapshot = event.snapshot
    if state.snapshot is not None and snapshot.index <= state.snapshot.index:
        return  # a newer snapshot was installed meanwhile
    assert snapshot.index <= state.applied_index, "a snapshot of what was not applied"
    state.snapshot = snapshot
    compact(state, max(snapshot.header.tail.index, state.log.base_index))


def compact(state: State, index: int) -> None:
    """Compact the log up to `index`, or less if an active follower still needs those entries.

    At most four snapshot intervals of log are kept for a follower. That allowance doubles each time its snapshot
    transfer has to restart, up to half the log's limits. Otherwise a transfer slower than the log's growth would never
    finish.
    """
    log, config = state.log, state.config
    for progress in state.progress.values():
        needed = progress.match
        if progress.pace is Pace.SNAPSHOT and progress.snapshot is not None:
            needed = progress.snapshot.index
        if progress.pace is Pace.PROBE:
            continue  # its match index is unknown
        if needed >= index:
            progress.outrun = 0
        if not log.base_index <= needed < index:
            continue
        active = state.now_ns - progress.heard_ns < _ACTIVE * state.timeout_ns
        share = _PIN_SHARE << min(progress.outrun, _OUTRUN_MAX)
        bytes_max = min(share * config.snapshot_log_bytes, config.log_bytes_max // 2)
        entries_max = min(share * config.snapshot_entries, config.log_entries_max // 2)
        cheap = log.bytes_between(needed, log.last_index) <= bytes_max and log.last_index - needed <= entries_max
        if active and cheap:
            index = needed
    if index > log.base_index:
        log.compact(index)


class Transfers:
    """Send snapshots to followers at a limited rate. Per-follower state is kept in `Progress`.

    Attributes:
        deadline_ns: When the next queued chunk may be sent; `NEVER_NS` if none is queued.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._free_ns = 0
        self.deadline_ns = NEVER_NS

    def begin(self, peer: str, progress: Progress) -> None:
        """Start sending the latest snapshot to a follower whose next entry is compacted."""
        state = self._state
        assert state.snapshot is not None, "a compacted log has a snapshot"
        progress.begin_snapshot(state.snapshot.id, state.timeout_ns)
        self._begin(peer, progress)

    def begin_beside(self, peer: str, progress: Progress) -> None:
        """Start sending the latest snapshot to a diverged follower, without pausing replication."""
        state = self._state
        assert state.snapshot is not None, "there is no snapshot to send"
        progress.snapshot, progress.patience_ns = state.snapshot.id, state.timeout_ns
        self._begin(peer, progress)

    def _begin(self, peer: str, progress: Progress) -> None:
        if not progress.chunk_bytes:
            progress.chunk_bytes = max(1, self._state.config.snapshot_chunk_bytes // 4)
        self._ask(peer, progress)

    def beat(self, peer: str, progress: Progress) -> None:
        """Probe again after a chunk timeout, or restart if the log was compacted past the snapshot.

        A refetch transfer ends when the follower stops requesting it.
        """
        state = self._state
        assert progress.snapshot is not None, "a snapshot is under way"
        beside = progress.pace is not Pace.SNAPSHOT
        if beside and state.now_ns - progress.refetch_ns > _ASKED_TIMEOUTS * state.timeout_ns:
            progress.snapshot = None
        elif not beside and progress.snapshot.index < state.log.base_index:
            progress.outrun += 1
            self.begin(peer, progress)
        elif state.now_ns - progress.chunk_sent_ns >= progress.patience_ns:
            progress.patience_ns = min(2 * progress.patience_ns, _PATIENCE_MAX * state.timeout_ns)
            self._ask(peer, progress)

    def heard(self, peer: str, progress: Progress) -> None:
        """Reset the backoff and probe at once if the follower has returned after a silence."""
        state = self._state
        if state.now_ns - progress.heard_ns > state.timeout_ns:
            progress.patience_ns = state.timeout_ns
            self._ask(peer, progress)

    def lost(self, snapshot: SnapshotId) -> None:
        """Restart the transfers of an unreadable snapshot with the latest one, if that is different."""
        state = self._state
        if not state.leads or state.snapshot is None or state.snapshot.id == snapshot:
            return
        for peer, progress in state.progress.items():
            if progress.snapshot == snapshot and progress.pace is Pace.SNAPSHOT:
                self.begin(peer, progress)
            elif progress.snapshot == snapshot:
                progress.snapshot = None  # the follower will retry

    def on_reply(self, sender: str, progress: Progress, reply: SnapshotReply) -> None:
        """Queue the chunk at the offset that the follower requests, unless it is already in flight."""
        state = self._state
        if progress.snapshot != reply.snapshot or reply.offset > reply.snapshot.size_bytes:
            return
        if progress.chunk_offset is not None:
            if reply.offset <= progress.chunk_offset:
                return  # a late or duplicate reply; a timeout will probe again
            self._adapt(progress, state.now_ns - progress.chunk_sent_ns)
        progress.patience_ns = state.timeout_ns
        progress.chunk_sent_ns = state.now_ns
        progress.chunk_offset = reply.offset
        progress.chunk_waits = reply.offset < reply.snapshot.size_bytes
        self.advance()

    def advance(self) -> None:
        """Send queued chunks, oldest first, as far as the rate limit allows.

        The limit leaves network and disk capacity for entries and heartbeats.
        """
        state, self.deadline_ns = self._state, NEVER_NS
        waiting = [(its.chunk_sent_ns, peer) for peer, its in state.progress.items() if its.chunk_waits]
        for _, peer in sorted(waiting):
            if state.now_ns < self._free_ns - BURST_NS:
                self.deadline_ns = self._free_ns - BURST_NS
                return
            progress = state.progress[peer]
            snapshot, offset, progress.chunk_waits = progress.snapshot, progress.chunk_offset, False
            if snapshot is None or offset is None:
                continue  # the transfer has ended
            size_bytes = min(progress.chunk_bytes, snapshot.size_bytes - offset)
            takes_ns = size_bytes * _NS_PER_S // state.config.snapshot_bytes_per_s
            self._free_ns = max(self._free_ns, state.now_ns) + takes_ns
            progress.chunk_sent_ns = state.now_ns
            state.effects.append(SendChunk(peer, state.term, snapshot, offset, progress.chunk_bytes))

    def _ask(self, peer: str, progress: Progress) -> None:
        state = self._state
        assert progress.snapshot is not None, "a snapshot is under way"
        progress.chunk_sent_ns, progress.chunk_offset, progress.chunk_waits = state.now_ns, None, False
        state.send(peer, SnapshotChunk(state.term, progress.snapshot, 0, b""))

    def _adapt(self, progress: Progress, took_ns: int) -> None:
        """Adjust the chunk size so that a chunk does not delay heartbeats on the same connection."""
        state = self._state
        largest = state.config.snapshot_chunk_bytes
        if took_ns > state.timeout_ns // _SLOW_SHARE:
            progress.chunk_bytes = max(min(CHUNK_BYTES_MIN, largest), progress.chunk_bytes // 2)
        elif took_ns < state.timeout_ns // _QUICK_SHARE:
            progress.chunk_bytes = min(largest, progress.chunk_bytes * 2)


def in_transfer(state: State, snapshot: SnapshotId) -> bool:
    """Return whether this snapshot is being sent to a follower, so that its file must be kept."""
    return any(progress.snapshot == snapshot for progress in state.progress.values())

"""Compact the log after a snapshot, and send snapshots to followers (§7; dissertation §5.1).

A follower whose next entry is compacted gets the snapshot one chunk at a time, along with heartbeats. The leader sends
a probe (an empty chunk) first and after every timeout. The reply gives the offset to resume from, which handles lost
connections, restarted receivers and duplicate chunks alike. `raft.core.follower` installs the snapshot.

Invariant: only entries covered by a durable snapshot are compacted.
"""

from __future__ import annotations

from raft.core.events import SendChunk, SnapshotTaken
from raft.core.progress import Progress, ProgressState
from raft.core.state import NEVER_NS, State
from raft.messages import SnapshotChunk, SnapshotHeader, SnapshotId, SnapshotReply, encode_configuration

CHUNK_BYTES_MIN = 4096
_SLOW_SHARE, _QUICK_SHARE = 4, 16
_BACKOFF_MAX = 16
_ACTIVE_TIMEOUTS = 8
_RETAINED_INTERVALS, _RESTARTS_MAX = 4, 16
_NS_PER_S = 1_000_000_000
BURST_NS = 5_000_000
"""How far sending may run ahead of the rate limit, to avoid setting a timer for every chunk."""
_REFETCH_TIMEOUTS = 4


def snapshot_header(state: State, index: int) -> SnapshotHeader:
    """Return the header for a snapshot at `index`, which must be committed and still in the log."""
    log = state.log
    assert log.base_index <= index <= state.commit_index, "a snapshot covers only committed entries"
    found = state.configurations.at(index)
    assert found is not None, "a bootstrapped replica has a configuration"
    tail = max(log.base_index, index - state.config.snapshot_catchup_entries)
    return SnapshotHeader(log.base_at(index), log.base_at(tail), found[0], encode_configuration(found[1]))


def on_snapshot_taken(state: State, event: SnapshotTaken) -> None:
    """Compact the log after a local snapshot became durable, keeping a tail for slow followers (§7)."""
    snapshot = event.snapshot
    if state.snapshot is not None and snapshot.index <= state.snapshot.index:
        return  # a newer snapshot was installed meanwhile
    assert snapshot.index <= state.applied_index, "a snapshot must not be ahead of the applied index"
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
        if progress.state is ProgressState.SNAPSHOT and progress.snapshot is not None:
            needed = progress.snapshot.index
        if progress.state is ProgressState.PROBE:
            continue  # its match index is unknown
        if needed >= index:
            progress.snapshot_restarts = 0
        if not log.base_index <= needed < index:
            continue
        active = state.now_ns - progress.heard_ns < _ACTIVE_TIMEOUTS * state.timeout_ns
        intervals = _RETAINED_INTERVALS << min(progress.snapshot_restarts, _RESTARTS_MAX)
        bytes_max = min(intervals * config.snapshot_log_bytes, config.log_bytes_max // 2)
        entries_max = min(intervals * config.snapshot_entries, config.log_entries_max // 2)
        cheap = log.bytes_between(needed, log.last_index) <= bytes_max and log.last_index - needed <= entries_max
        if active and cheap:
            index = needed
    if index > log.base_index:
        log.compact(index)


class SnapshotSender:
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
        progress.become_snapshot(state.snapshot.id, state.timeout_ns)
        self._begin(peer, progress)

    def begin_refetch(self, peer: str, progress: Progress) -> None:
        """Start sending the latest snapshot to a diverged follower, without pausing replication."""
        state = self._state
        assert state.snapshot is not None, "there is no snapshot to send"
        progress.snapshot, progress.chunk_timeout_ns = state.snapshot.id, state.timeout_ns
        self._begin(peer, progress)

    def _begin(self, peer: str, progress: Progress) -> None:
        if not progress.chunk_bytes:
            progress.chunk_bytes = max(1, self._state.config.snapshot_chunk_bytes // 4)
        self._probe(peer, progress)

    def on_heartbeat(self, peer: str, progress: Progress) -> None:
        """Probe again after a chunk timeout, or restart if the log was compacted past the snapshot.

        A refetch transfer ends when the follower stops requesting it.
        """
        state = self._state
        assert progress.snapshot is not None, "a snapshot is under way"
        is_refetch = progress.state is not ProgressState.SNAPSHOT
        if is_refetch and state.now_ns - progress.refetch_ns > _REFETCH_TIMEOUTS * state.timeout_ns:
            progress.snapshot = None
        elif not is_refetch and progress.snapshot.index < state.log.base_index:
            progress.snapshot_restarts += 1
            self.begin(peer, progress)
        elif state.now_ns - progress.chunk_sent_ns >= progress.chunk_timeout_ns:
            progress.chunk_timeout_ns = min(2 * progress.chunk_timeout_ns, _BACKOFF_MAX * state.timeout_ns)
            self._probe(peer, progress)

    def on_contact(self, peer: str, progress: Progress) -> None:
        """Reset the backoff and probe at once if the follower has returned after a silence."""
        state = self._state
        if state.now_ns - progress.heard_ns > state.timeout_ns:
            progress.chunk_timeout_ns = state.timeout_ns
            self._probe(peer, progress)

    def on_snapshot_lost(self, snapshot: SnapshotId) -> None:
        """Restart the transfers of an unreadable snapshot with the latest one, if that is different."""
        state = self._state
        if not state.is_leader or state.snapshot is None or state.snapshot.id == snapshot:
            return
        for peer, progress in state.progress.items():
            if progress.snapshot == snapshot and progress.state is ProgressState.SNAPSHOT:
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
        progress.chunk_timeout_ns = state.timeout_ns
        progress.chunk_sent_ns = state.now_ns
        progress.chunk_offset = reply.offset
        progress.chunk_queued = reply.offset < reply.snapshot.size_bytes
        self.advance()

    def advance(self) -> None:
        """Send queued chunks, oldest first, as far as the rate limit allows.

        The limit leaves network and disk capacity for entries and heartbeats.
        """
        state, self.deadline_ns = self._state, NEVER_NS
        waiting = [(follower.chunk_sent_ns, peer) for peer, follower in state.progress.items() if follower.chunk_queued]
        for _, peer in sorted(waiting):
            if state.now_ns < self._free_ns - BURST_NS:
                self.deadline_ns = self._free_ns - BURST_NS
                return
            progress = state.progress[peer]
            snapshot, offset, progress.chunk_queued = progress.snapshot, progress.chunk_offset, False
            if snapshot is None or offset is None:
                continue  # the transfer has ended
            size_bytes = min(progress.chunk_bytes, snapshot.size_bytes - offset)
            duration_ns = size_bytes * _NS_PER_S // state.config.snapshot_bytes_per_s
            self._free_ns = max(self._free_ns, state.now_ns) + duration_ns
            progress.chunk_sent_ns = state.now_ns
            state.effects.append(SendChunk(peer, state.term, snapshot, offset, progress.chunk_bytes))

    def _probe(self, peer: str, progress: Progress) -> None:
        state = self._state
        assert progress.snapshot is not None, "a snapshot is under way"
        progress.chunk_sent_ns, progress.chunk_offset, progress.chunk_queued = state.now_ns, None, False
        state.send(peer, SnapshotChunk(state.term, progress.snapshot, 0, b""))

    def _adapt(self, progress: Progress, latency_ns: int) -> None:
        """Adjust the chunk size so that a chunk does not delay heartbeats on the same connection."""
        state = self._state
        largest = state.config.snapshot_chunk_bytes
        if latency_ns > state.timeout_ns // _SLOW_SHARE:
            progress.chunk_bytes = max(min(CHUNK_BYTES_MIN, largest), progress.chunk_bytes // 2)
        elif latency_ns < state.timeout_ns // _QUICK_SHARE:
            progress.chunk_bytes = min(largest, progress.chunk_bytes * 2)


def in_transfer(state: State, snapshot: SnapshotId) -> bool:
    """Return whether this snapshot is being sent to a follower, so that its file must be kept."""
    return any(progress.snapshot == snapshot for progress in state.progress.values())

"""The leader's view of each follower: replication progress and flow control (§5.3).

Invariants:
- `match < next`, and entries up to `match` are durable on the follower and equal to the leader's.
- The in-flight window is freed by log index, not per message, so any later acknowledgement makes up for a lost one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from enum import StrEnum

from raft.messages import AppendReply, Lag, SnapshotId, Space


class ProgressState(StrEnum):
    """How the leader replicates to a follower.

    - PROBE: The match point is unknown, so one message is sent at a time.
    - REPLICATE: Entries are pipelined.
    - SNAPSHOT: The next entry is compacted, so the follower gets a snapshot before any more entries.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The leader's record of one follower.

    Attributes:
        store: The store id in the configuration. Replies from any other store are ignored.
        match: Highest index known to be durable on the follower and equal to the leader's.
        next: Index of the next entry to send.
        commit_sent: Highest commit index sent to the follower.
        sequence_acked: Latest quorum round it answered.
        heard_ns: Time of its last reply in this term; `started_ns` before the first.
        started_ns: When this leader started tracking it.
        timeout_ns, write_ns: Its reported election timeout and write latency; 0 until reported.
        write_delay_ns: Its `State.write_delay_ns`, as last reported.
        space: The room on its disk, as last reported.
        catching_up: Whether its state machine is far behind, as last reported.
        lag: Whether it stores and applies committed entries in time, as last reported.
        probe_sent: A probe is in flight. The next one waits for a reply or a heartbeat.
        probed_again: A probe that made no progress was already repeated since the last heartbeat.
        snapshot: The snapshot being sent, in the SNAPSHOT state or for a refetch.
        chunk_offset: Offset of the current chunk; None while a snapshot probe is in flight.
        chunk_bytes: Adaptive chunk size; 0 before the first chunk.
        chunk_queued: The next chunk is waiting for the rate limiter.
        chunk_sent_ns, chunk_timeout_ns: When the last chunk or probe was sent, and how long to wait for its reply.
        snapshot_restarts: How often the log was compacted past the snapshot being sent.
        refetch_ns: When the follower last requested a refetch.
        removed_index: Index of the configuration that removes this follower; 0 while it is a member.
    """

    def __init__(self, next_index: int, now_ns: int, store: str) -> None:
        self.store = store
        self.state = ProgressState.PROBE
        self.match = 0
        self.next = next_index
        self.commit_sent = 0
        self.sequence_acked = 0
        self.heard_ns = now_ns
        self.started_ns = now_ns
        self.timeout_ns = 0
        self.write_ns = 0
        self.write_delay_ns = 0
        self.space = Space.OK
        self.catching_up = False
        self.lag = Lag.NONE
        self.probe_sent = False
        self.probed_again = False
        self.inflight_bytes = 0
        self._inflight: deque[tuple[int, int]] = deque()
        self.snapshot: SnapshotId | None = None
        self.chunk_offset: int | None = None
        self.chunk_bytes = 0
        self.chunk_queued = False
        self.snapshot_restarts = 0
        self.refetch_ns = 0
        self.removed_index = 0
        self.chunk_sent_ns = 0
        self.chunk_timeout_ns = 0

    @property
    def inflight_messages(self) -> int:
        """Messages with entries that are not acknowledged yet."""
        return len(self._inflight)

    def may_send(self, messages_max: int, bytes_max: int) -> bool:
        """Return whether another message with entries may be sent now."""
        if self.state is ProgressState.SNAPSHOT:
            return False
        if self.state is ProgressState.PROBE:
            return not self.probe_sent
        return len(self._inflight) < messages_max and self.inflight_bytes < bytes_max

    def sent(self, last: int, size_bytes: int) -> None:
        """Record that a message with entries up to `last` was sent."""
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
            return
        self.next = last + 1
        self._inflight.append((last, size_bytes))
        self.inflight_bytes += size_bytes

    def acknowledged(self, match: int) -> bool:
        """Record that the follower has all entries up to `match`, and return whether `match` advanced.

        If a probe is accepted without progress, its entries were lost or the follower's disk is full. The follower then
        stays in PROBE with one retry per heartbeat, so that the whole window is not resent endlessly.
        """
        if self.state is ProgressState.PROBE and self.probe_sent and match <= self.match:
            self.probe_sent, self.probed_again = self.probed_again, True
            return False
        inflight = self._inflight
        while inflight and inflight[0][0] <= match:
            self.inflight_bytes -= inflight.popleft()[1]
        if self.state is ProgressState.SNAPSHOT:
            self.snapshot, self.next = None, match + 1
        if self.state is not ProgressState.REPLICATE:
            self.state, self.probe_sent, self.probed_again = ProgressState.REPLICATE, False, False
        if match >= self.next:
            self.next = match + 1
        if match <= self.match:
            return False
        self.match = match
        return True

    def is_stale_rejection(self, prev_index: int) -> bool:
        """Return whether a rejection of `prev_index` responds to an outdated Append."""
        if self.state is ProgressState.SNAPSHOT:
            return True
        return prev_index <= self.match or (self.state is ProgressState.PROBE and prev_index != self.next - 1)

    def is_contradicted_by(self, rejection: AppendReply) -> bool:
        """Return whether a rejection denies an entry that the follower has acknowledged."""
        ends_before_match = rejection.hint_term == 0 and rejection.hint_index <= self.match
        return self.match > 0 and (ends_before_match or rejection.match_index <= self.match)

    def become_probe(self, next_index: int, rejected_index: int) -> None:
        """Switch to PROBE at `next_index`, clamped between `match + 1` and the rejected index."""
        self._inflight.clear()
        self.inflight_bytes = 0
        self.state, self.probe_sent, self.probed_again = ProgressState.PROBE, False, False
        self.next = max(self.match + 1, min(next_index, rejected_index))

    def become_snapshot(self, snapshot: SnapshotId, chunk_timeout_ns: int) -> None:
        """Switch to SNAPSHOT. Entries resume after `snapshot` once it is acknowledged."""
        self._inflight.clear()
        self.inflight_bytes = 0
        self.state, self.probe_sent = ProgressState.SNAPSHOT, False
        self.snapshot, self.next = snapshot, max(self.match, snapshot.index) + 1
        self.chunk_timeout_ns = chunk_timeout_ns


def track_members(
    before: Mapping[str, Progress], members: Mapping[str, str], next_index: int, now_ns: int
) -> dict[str, Progress]:
    """Return progress for `members` (replica id to store id), keeping existing records and probing new stores."""
    return {
        replica: before[replica]
        if replica in before and before[replica].store == store
        else Progress(next_index, now_ns, store)
        for replica, store in members.items()
    }

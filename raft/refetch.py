from __future__ import annotations

from raft.effects import Apply, Restore, Role, TakeSnapshot
from raft.messages import RefetchRequest, Snapshot
from raft.progress import ProgressState
from raft.replication import APPLY_ENTRIES_MAX, Replication, commit
from raft.snapshots import compact
from raft.state import NEVER_NS, State


class Refetch:
    """Replace a diverged follower's state with a snapshot from the leader. Implements both sides.

    The snapshot must be newer than the follower's own latest one, which may be wrong too and would be loaded on
    restart. The follower keeps its log, vote and commit index, and keeps acknowledging entries during the transfer.

    Attributes:
        retry_deadline_ns: When to send the next request; `NEVER_NS` if no refetch is in progress.
    """

    def __init__(self, state: State, replication: Replication) -> None:
        self._state = state
        self._replication = replication
        self.retry_deadline_ns = NEVER_NS

    # -- the follower --------------------------------------------------------------------------

    def begin(self) -> None:
        """Start refetching. The state has been discarded and no more local snapshots are taken of it."""
        state = self._state
        state.diverged = True
        state.refetch_after = state.snapshot.index if state.snapshot is not None else 0
        self.retry_deadline_ns = state.now_ns

    def advance(self) -> None:
        """Send a request to the leader if one is due. Called after every step during a refetch."""
        state = self._state
        if state.refetch_after is None:
            self.retry_deadline_ns = NEVER_NS
        elif state.now_ns >= self.retry_deadline_ns:
            self.retry_deadline_ns = state.now_ns + state.timeout_ns
            if state.role is Role.FOLLOWER and state.leader is not None:
                state.send(state.leader, RefetchRequest(state.term, state.refetch_after))

    # -- the leader ----------------------------------------------------------------------------

    def on_request(self, sender: str, request: RefetchRequest) -> None:
        """Send the latest snapshot alongside normal replication, or take one if it is too old."""
        state = self._state
        progress = state.progress.get(sender)
        if not state.is_leader or request.term != state.term or progress is None or state.diverged:
            return
        progress.refetch_ns = state.now_ns
        if state.snapshot is not None and state.snapshot.index > request.after:
            sent = progress.snapshot
            if sent is None or (sent.index <= request.after and progress.state is not ProgressState.SNAPSHOT):
                # no transfer yet, or the last one was too old
                self._replication.snapshot_sender.begin_refetch(sender, progress)
            return
        if state.log.last_index <= request.after:  # a newer snapshot needs a newer entry
            self._replication.append_noop()
        state.effects.append(TakeSnapshot(request.after))


def needs_refetch(state: State, index: int) -> bool:
    """Return whether a snapshot at `index` can replace the discarded state."""
    return state.refetch_after is not None and index > state.refetch_after


def restore_refetched(state: State, snapshot: Snapshot) -> bool:
    """Restore a refetched snapshot and reapply the committed entries after it.

    Returns False, doing nothing, unless the snapshot is needed and the log contains its last entry.
    """
    if not needs_refetch(state, snapshot.index) or not state.log.matches(snapshot.index, snapshot.term):
        return False
    if snapshot.index > state.commit_index:
        commit(state, snapshot.index)
    state.restored(snapshot)
    state.effects.append(Restore(snapshot))
    for start in range(snapshot.index + 1, state.commit_index + 1, APPLY_ENTRIES_MAX):
        state.effects.append(Apply(state.log.slice(start, min(state.commit_index, start + APPLY_ENTRIES_MAX - 1))))
    compact(state, max(snapshot.header.tail.index, state.log.base_index))
    return True

"""Detect replicas whose state machine has diverged, and replace their state.

Every replica computes a digest of its state at the same indexes and sends it to the others. A store's digest at an
index never changes, so each replica can decide for itself without contradicting the others:

- A majority of voters matches our digest: all is well.
- A majority agrees on another digest: we have diverged. A leader transfers leadership, then the replica refetches its
  state.
- Voters differ and there is no majority: the leader rejects proposals.
"""

from __future__ import annotations

from raft.core.events import Apply, Digested, Diverged, Restore, Role, Split, TakeDigest, TakeSnapshot
from raft.core.progress import ProgressState
from raft.core.quorum import jointly_won
from raft.core.replication import APPLY_ENTRIES_MAX, Replication, commit
from raft.core.snapshot_sender import compact
from raft.core.state import NEVER_NS, State
from raft.core.transfer import LeadershipTransfer
from raft.messages import DigestReport, RefetchRequest, Snapshot

DIGESTS_KEPT = 8
"""Number of most recent digests kept per store."""
_RETRY_TIMEOUTS = 8
"""Election timeouts to wait before requesting a missing digest again."""


class ConsistencyChecker:
    """Exchange state digests with the other replicas and compare them.

    Attributes:
        retry_deadline_ns: When to request missing digests again; `NEVER_NS` if none are missing.
    """

    def __init__(self, state: State, transfer: LeadershipTransfer) -> None:
        self._state = state
        self._transfer = transfer
        self._reported: dict[str, dict[int, str]] = {}
        self._compared_index = 0
        self._split = False
        self._majority_replicas: tuple[str, ...] = ()
        self.retry_deadline_ns = NEVER_NS

    @property
    def newest(self) -> tuple[int, str]:
        """Index and value of the latest local state digest, or (0, "") if there is none."""
        own = self._reported.get(self._state.config.store_id)
        return max(own.items()) if own else (0, "")

    @property
    def split(self) -> bool:
        """Whether the known voter digests differ with no majority."""
        return self._split

    def restored(self) -> None:
        """Forget the local digests, because the state was restored from a snapshot."""
        self._reported.pop(self._state.config.store_id, None)
        self._majority_replicas = ()

    # -- exchanging digests --

    def on_digested(self, event: Digested) -> None:
        """Send a new local digest to all peers and request theirs."""
        state = self._state
        if state.diverged:
            return  # the digest is of a discarded state
        self._record(state.config.store_id, event.index, event.digest)
        self._send_digest(list(state.peers), event.index, event.digest)
        self._compare(event.index)

    def on_report(self, sender: str, store: str, report: DigestReport) -> None:
        """Record and compare a peer's digest, and reply with ours if requested."""
        state = self._state
        if state.members.get(sender) != store:
            return
        self._record(store, report.index, report.digest)
        local = self._reported.get(state.config.store_id, {}).get(report.index)
        if report.wants_reply and local is not None:
            state.send(sender, DigestReport(report.index, local, wants_reply=False))
        elif report.wants_reply and state.applied_index == report.index and not state.diverged:
            state.effects.append(TakeDigest(report.index))  # a snapshot restore skipped this digest
        self._compare(report.index)

    def retry(self) -> None:
        """Resend the latest digest to peers whose digest is missing.

        While there is no majority, also compare at the current applied index. Writes are halted, so every replica
        reaches it, including replicas that skipped the earlier index by restarting or installing a snapshot.
        """
        state, (index, digest) = self._state, self.newest
        self.retry_deadline_ns = NEVER_NS
        missing = [peer for peer in state.peers if index not in self._reported.get(state.members[peer], {})]
        if index and missing:
            self._send_digest(missing, index, digest)
        if self._split:
            self._compare(self._compared_index)  # the voters may have changed
        if self._split and index < state.applied_index and not state.diverged:
            state.effects.append(TakeDigest(state.applied_index))

    def _send_digest(self, peers: list[str], index: int, digest: str) -> None:
        state = self._state
        for peer in peers:
            state.send(peer, DigestReport(index, digest, wants_reply=True))
        if peers:
            self.retry_deadline_ns = state.now_ns + _RETRY_TIMEOUTS * state.config.election_timeout_ns

    def _record(self, store: str, index: int, digest: str) -> None:
        known = self._reported.setdefault(store, {})
        known[index] = digest
        while len(known) > DIGESTS_KEPT:
            del known[min(known)]
        if len(self._reported) > 2 * len(self._state.members):
            members = [self._state.config.store_id, *self._state.members.values()]
            self._reported = {
                reporter: reported for reporter, reported in self._reported.items() if reporter in members
            }

    # -- comparing digests --

    def _compare(self, index: int) -> None:
        state = self._state
        # During joint consensus, `halves` has both the old and the new voters.
        voters = {store: self._replica_name(store) for half in state.halves for store in half}
        reported = {store: self._reported.get(store, {}).get(index, "") for store in sorted(voters)}
        agreed = next(
            (one for one in sorted(dict.fromkeys(reported.values())) if one and self._has_majority(one, reported)), ""
        )
        local = self._reported.get(state.config.store_id, {}).get(index, "")
        if agreed and local and local != agreed and not state.diverged:
            self._majority_replicas = tuple(name for store, name in voters.items() if reported[store] == agreed)
            state.diverged = True
            state.effects.append(Diverged(index, local, agreed, self._majority_replicas))
        split = not agreed and len(dict.fromkeys(filter(None, reported.values()))) > 1
        is_new = index > self._compared_index and (split or agreed)  # a single digest proves nothing
        # A late report may settle the current comparison, but one for an older index must not override it.
        if is_new or index == self._compared_index:
            self._update_split(index, split, {voters[store]: one for store, one in reported.items() if one})

    def _has_majority(self, digest: str, reported: dict[str, str]) -> bool:
        return jointly_won(self._state.halves, {store: one == digest for store, one in reported.items()})

    def _replica_name(self, store: str) -> str:
        return next((name for name, member_store in self._state.members.items() if member_store == store), store[:8])

    def _update_split(self, index: int, split: bool, digests: dict[str, str]) -> None:
        self._compared_index = index
        if split:
            self.retry_deadline_ns = self._state.now_ns + _RETRY_TIMEOUTS * self._state.config.election_timeout_ns
            self._state.effects.append(Split(index, tuple(sorted(digests.items()))))
        elif self._split:
            self._state.effects.append(Split(index, ()))
        self._split = split

    # -- reacting --

    @property
    def rejection_code(self) -> str:
        """The error code with which a leader rejects proposals, or "" if it accepts them."""
        if self._state.diverged:
            return "handing-over"
        return "state-diverged" if self._split else ""

    def advance(self) -> None:
        """If this leader has diverged, transfer leadership to a voter with the majority digest."""
        state = self._state
        if state.diverged and state.is_leader:
            self._transfer.try_transfer(self._majority_replicas or None)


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

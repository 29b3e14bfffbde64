"""Mutations of Raft: elections, leader leases, replication, snapshots and storage."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from msgspec.structs import replace

from raft.election import Elections
from raft.leases import LeaderLease
from raft.messages import Base, Entry, HardState, TimeoutNow, VoteReply, VoteRequest
from raft.protocols import Rng
from raft.replication import Replication
from raft.store.identity import Identity, new_identity
from raft.store.log_store import LogStore
from raft.transfer import LeadershipTransfer

_on_vote_request = Elections.on_vote_request
_become_leader = Elections.become_leader
_on_elected = LeaderLease.on_elected
_is_valid = LeaderLease.is_valid
_append_frame = LogStore._append_frame
_new_identity = new_identity


def vote_twice(self: Elections, sender: str, request: VoteRequest) -> None:
    """`double-vote`: grant a second vote in the same term."""
    state = self._state
    second = request.term == state.term and state.voted_for not in (None, sender)
    if second and self._is_up_to_date(request.last_term, request.last_index):
        state.send(sender, VoteReply(state.term, granted=True, pre=False))
        return
    _on_vote_request(self, sender, request)


def is_at_least_as_long(self: Elections, last_term: int, last_index: int) -> bool:
    """`vote-by-log-length`: compare logs by length only, ignoring the last term."""
    return last_index >= self._state.log.last_index


def append_frame_without_vote(
    self: LogStore, hard_state: HardState, entries: Sequence[Entry], base: Base | None
) -> int:
    """`vote-not-persisted`: write the term but not the vote."""
    return _append_frame(self, HardState(hard_state.term, None), entries, base)


def always_sticky(self: Elections, request: VoteRequest) -> bool:
    """`sticky-during-transfer`: apply leader stickiness even to the target of a leadership transfer."""
    return self._state.is_leader or self._state.leader_is_active()


def campaign_without_pre_vote(self: Elections, reason: str = "no leader was heard within the election timeout") -> None:
    """`no-pre-vote`: raise the term and campaign without a pre-vote."""
    state = self._state
    state.reset_election_timer()
    if state.is_voter and not state.disk_is_hung():
        self._campaign(reason, transfer=False)


def truncate_on_election(self: Elections) -> None:
    """`truncate-committed`: a new leader drops the entries that it does not know to be committed."""
    state = self._state
    known = max(state.commit_index, state.configurations.index, state.log.base_index)
    if state.log.last_index > known:
        state.truncate(known + 1)
    _become_leader(self)


def transfer_to_lagging(self: LeadershipTransfer) -> None:
    """`transfer-to-lagging-member`: transfer leadership to the follower that is furthest behind."""
    state = self._state
    self._transferee = min(state.progress, key=lambda peer: (state.progress[peer].match, peer))
    state.send(self._transferee, TimeoutNow(state.term))


def ignore_lost_quorum(self: Replication) -> None:
    """`no-check-quorum`: a leader without a quorum does not step down."""
    self._check_quorum_deadline_ns = self._quorum_deadline_ns()
    if self._state.now_ns >= self._check_quorum_deadline_ns:
        self._check_quorum_deadline_ns = self._state.now_ns + self._state.config.election_timeout_ns


def lease_valid_after_transfer(self: LeaderLease) -> bool:
    """`lease-read-after-transfer`: a leader keeps serving lease reads after releasing its lease in a transfer."""
    state = self._state
    released, state.released_term = state.released_term, -1
    try:
        return _is_valid(self)
    finally:
        state.released_term = released


def skip_lease_wait(self: LeaderLease) -> None:
    """`stale-lease-read`: a new leader commits while the previous leader's lease may still be valid."""
    _on_elected(self)
    self._state.commits_from_ns = 0


def identity_from_node_id(*, node: str, cluster: str, inode: str, rng: Rng, replaces: str = "") -> Identity:
    """`wiped-replica-votes`: a wiped disk gets its old store id back, so it still counts as a voter."""
    fresh = _new_identity(node=node, cluster=cluster, inode=inode, rng=rng, replaces=replaces)
    return _with_store_id(fresh, blake2b(node.encode(), digest_size=16).hexdigest())


def _with_store_id(identity: Identity, store: str) -> Identity:
    changed = replace(identity, store=store)
    return replace(changed, crc32c=changed.compute_checksum())

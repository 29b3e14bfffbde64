"""Mutations of Raft: elections, leader leases, replication, snapshots and storage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from cluster.protocols import Rng
from raft.core.confchange import halves
from raft.core.core import Core
from raft.core.election import Elections
from raft.core.events import Send
from raft.core.follower import on_append
from raft.core.quorum import Halves, jointly_agreed
from raft.core.reads import LeaderLease, Reads
from raft.core.replication import Replication, commit
from raft.core.state import State
from raft.core.transfer import LeadershipTransfer
from raft.messages import (
    Append,
    AppendReply,
    Base,
    Configuration,
    Entry,
    HardState,
    Message,
    ReadIndexRequest,
    SnapshotHeader,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    encode_configuration,
)
from raft.storage.identity import Identity, new_identity
from raft.storage.log_store import LogStore
from raft.storage.segments import Segment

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


def stay_on_full_disk(self: LeadershipTransfer) -> None:
    """`full-leader-stays`: a leader with a full disk does not hand over."""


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


def always_a_majority(halves: Halves, votes: Mapping[str, bool]) -> bool:
    """`follower-read-without-round`: any follower's read request confirms the leader, however many voters exist."""
    return True


_on_read_request = Reads.on_request


def count_observer_as_voter(self: Reads, sender: str, store: str, request: ReadIndexRequest) -> None:
    """`observer-confirms-read`: an observer's read request confirms the leader, as a voter's does."""
    state = self._state
    if sender in state.observers:
        store = next((voter for voter in state.halves[0] if voter != state.config.store_id), store)
    _on_read_request(self, sender, store, request)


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


_send = State.send
_halves = halves
_describe = Core.describe_snapshot
_on_append = on_append


def commit_any_term(self: Replication) -> None:
    """`commit-earlier-term-by-count`: commit entries of earlier terms by counting replicas (Figure 8)."""
    state = self._state
    held = {progress.store: progress.match for progress in state.progress.values()}
    held[state.config.store_id] = state.unstable.index
    index = jointly_agreed(state.halves, held)
    if index > state.commit_index:
        commit(state, index)
        self.commit_deadline_ns = min(self.commit_deadline_ns, state.now_ns + state.config.heartbeat_interval_ns // 4)


def send_before_sync(self: State, to: str, message: Message, *, after_persist: bool = False) -> None:
    """`ack-before-sync`: send messages without waiting for the disk."""
    _send(self, to, message, after_persist=after_persist)
    self.effects[-1] = Send(to, message, after_persist=False)


def on_append_committing_all(state: State, sender: str, message: Append) -> None:
    """`commit-beyond-match`: a follower commits entries beyond those that the Append verified."""
    _on_append(state, sender, message)
    index = min(message.commit_index, state.log.last_index)
    if state.log.matches(message.prev_index, message.prev_term) and index > state.commit_index:
        commit(state, index)


def write_without_sync(self: Segment, frame: bytes) -> None:
    """`no-fsync`: leave the log's frames in the page cache."""
    self.file.write_at(self.end, frame)
    self.end += len(frame)


def assume_torn(data: bytes, offset: int, segment: Segment, sequence: int) -> None:
    """`corruption-cut-as-torn`: treat any corruption as a torn last write and truncate the log there."""


def conflict_without_hint(state: State, message: Append) -> AppendReply:
    """`lost-conflict-hint`: omit the conflicting term, so that the leader backs up one entry at a time."""
    return AppendReply(state.term, False, message.prev_index, 0, message.prev_index, message.sequence)


def describe_without_voters(self: Core, index: int) -> SnapshotHeader:
    """`snapshot-without-configuration`: leave the real voters out of the snapshot."""
    header = _describe(self, index)
    configuration = self.configuration
    assert configuration is not None, "a replica that applied entries has a configuration"
    placeholder = Configuration(configuration.cluster_id, configuration.generation, {"n0": "0" * 32})
    return replace(header, configuration=encode_configuration(placeholder))


def incoming_half(configuration: Configuration) -> Halves:
    """`wrong-joint-quorum`: require only a majority of the new voters in a joint configuration."""
    return _halves(configuration)[:1]

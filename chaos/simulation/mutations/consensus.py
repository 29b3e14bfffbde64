"""Mutations of Raft: elections, leader leases, replication, snapshots and storage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from chaos.simulation.mutations.registry import mutation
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
_leader_disconnected = Elections.leader_disconnected
_become_leader = Elections.become_leader
_on_elected = LeaderLease.on_elected
_is_valid = LeaderLease.is_valid
_append_frame = LogStore._append_frame


@mutation(
    "double-vote",
    replaces="raft.core.election:Elections.on_vote_request",
    checker="election-safety",
    lesson="a voter that votes twice in one term can help elect two leaders",
)
def vote_twice(self: Elections, sender: str, request: VoteRequest) -> None:
    """Grant a second vote in the same term."""
    state = self._state
    second = request.term == state.term and state.voted_for not in (None, sender)
    if second and self._is_up_to_date(request.last_term, request.last_index):
        state.send(sender, VoteReply(state.term, granted=True, pre=False))
        return
    _on_vote_request(self, sender, request)


@mutation(
    "vote-by-log-length",
    replaces="raft.core.election:Elections._is_up_to_date",
    checker="votes-up-to-date",
    lesson="a partitioned leader may have the longest log and still lack entries that were committed since",
)
def is_at_least_as_long(self: Elections, last_term: int, last_index: int) -> bool:
    """Compare logs by length only, ignoring the last term."""
    return last_index >= self._state.log.last_index


@mutation(
    "vote-not-persisted",
    replaces="raft.storage.log_store:LogStore._append_frame",
    checker="vote-durability",
    lesson="a vote lost in a crash can be cast again for another candidate in the same term",
)
def append_frame_without_vote(
    self: LogStore, hard_state: HardState, entries: Sequence[Entry], base: Base | None
) -> int:
    """Write the term but not the vote."""
    return _append_frame(self, HardState(hard_state.term, None), entries, base)


@mutation(
    "sticky-during-transfer",
    replaces="raft.core.election:Elections._is_sticky",
    checker="transfer-overrides-stickiness",
    lesson="leader stickiness must not block the successor that the leader itself chose",
)
def always_sticky(self: Elections, request: VoteRequest) -> bool:
    """Apply leader stickiness even to the target of a leadership transfer."""
    return self._state.is_leader or self._state.leader_is_active()


@mutation(
    "no-pre-vote",
    replaces="raft.core.election:Elections.timeout",
    checker="no-healthy-leader-deposed",
    lesson="a replica that returns with a higher term deposes a healthy leader",
)
def campaign_without_pre_vote(self: Elections, reason: str = "no leader was heard within the election timeout") -> None:
    """Raise the term and campaign without a pre-vote."""
    state = self._state
    state.reset_election_timer()
    if state.is_voter and not state.disk_is_hung():
        self._campaign(reason, transfer=False)


@mutation(
    "elect-after-reset",
    replaces="raft.core.election:Elections.leader_disconnected",
    checker="no-healthy-leader-deposed",
    lesson="a healthy leader's connections can be reset; only a refused redial shows that it has exited",
)
def give_up_leader_at_reset(self: Elections, peer: str) -> None:
    """Treat the leader as gone as soon as its connections close."""
    _leader_disconnected(self, peer)
    self.leader_gone(peer)


@mutation(
    "truncate-committed",
    replaces="raft.core.election:Elections.become_leader",
    checker="leader-completeness",
    lesson="an entry may be committed without a replica knowing; only a conflict with the leader may remove it",
)
def truncate_on_election(self: Elections) -> None:
    """A new leader drops the entries that it does not know to be committed."""
    state = self._state
    known = max(state.commit_index, state.configurations.index, state.log.base_index)
    if state.log.last_index > known:
        state.truncate(known + 1)
    _become_leader(self)


@mutation(
    "transfer-to-lagging-member",
    replaces="raft.core.transfer:LeadershipTransfer._send_timeout_now",
    checker="transfer-target-caught-up",
    lesson="a transfer target that lacks entries cannot win, but deposes the leader by trying",
)
def transfer_to_lagging(self: LeadershipTransfer) -> None:
    """Transfer leadership to the follower that is furthest behind."""
    state = self._state
    self._transferee = min(state.progress, key=lambda peer: (state.progress[peer].match, peer))
    state.send(self._transferee, TimeoutNow(state.term))


@mutation(
    "full-leader-stays",
    replaces="raft.core.transfer:LeadershipTransfer.leave_if_unfit",
    checker="full-leader-hands-over",
    lesson="a leader with a full disk blocks all writes, although the other replicas could commit them",
)
def stay_on_full_disk(self: LeadershipTransfer) -> None:
    """A leader with a full disk does not hand over."""


@mutation(
    "no-check-quorum",
    replaces="raft.core.replication:Replication.check_quorum",
    checker="cut-off-leader-steps-down",
    lesson="a partitioned leader keeps its clients waiting for commits that cannot happen",
)
def ignore_lost_quorum(self: Replication) -> None:
    """A leader without a quorum does not step down."""
    self._check_quorum_deadline_ns = self._quorum_deadline_ns()
    if self._state.now_ns >= self._check_quorum_deadline_ns:
        self._check_quorum_deadline_ns = self._state.now_ns + self._state.config.election_timeout_ns


@mutation(
    "lease-read-after-transfer",
    replaces="raft.core.reads:LeaderLease.is_valid",
    checker="no-stale-read",
    lesson="after releasing its lease a leader must stop serving lease reads, because its successor commits at once",
)
def lease_valid_after_transfer(self: LeaderLease) -> bool:
    """A leader keeps serving lease reads after releasing its lease in a transfer."""
    state = self._state
    released, state.released_term = state.released_term, -1
    try:
        return _is_valid(self)
    finally:
        state.released_term = released


@mutation(
    "follower-read-without-round",
    replaces="raft.core.reads:jointly_won",
    checker="no-stale-read",
    lesson="a leader and one follower are no majority of five voters, so the other three may have a newer leader",
)
def always_a_majority(halves: Halves, votes: Mapping[str, bool]) -> bool:
    """Any follower's read request confirms the leader, however many voters exist."""
    return True


_on_read_request = Reads.on_request


@mutation(
    "observer-confirms-read",
    replaces="raft.core.reads:Reads.on_request",
    checker="no-stale-read",
    lesson="an observer has no vote, so the voters may have elected another leader without it",
)
def count_observer_as_voter(self: Reads, sender: str, store: str, request: ReadIndexRequest) -> None:
    """An observer's read request confirms the leader, as a voter's does."""
    state = self._state
    if sender in state.observers:
        store = next((voter for voter in state.halves[0] if voter != state.config.store_id), store)
    _on_read_request(self, sender, store, request)


@mutation(
    "stale-lease-read",
    replaces="raft.core.reads:LeaderLease.on_elected",
    checker="leader-lease-wait",
    lesson="if a new leader commits before the old leader's lease expires, the old leader serves stale reads",
)
def skip_lease_wait(self: LeaderLease) -> None:
    """A new leader commits while the previous leader's lease may still be valid."""
    _on_elected(self)
    self._state.commits_from_ns = 0


@mutation(
    "wiped-replica-votes",
    replaces="raft.storage.log_store:new_identity",
    checker="vote-durability",
    lesson="a wiped disk has lost its votes and acknowledged entries, so it must not return under its old store id",
)
def identity_from_node_id(*, node: str, cluster: str, inode: str, rng: Rng, replaces: str = "") -> Identity:
    """A wiped disk gets its old store id back, so it still counts as a voter."""
    fresh = new_identity(node=node, cluster=cluster, inode=inode, rng=rng, replaces=replaces)
    changed = replace(fresh, store=blake2b(node.encode(), digest_size=16).hexdigest())
    return replace(changed, crc32c=changed.compute_checksum())


_send = State.send
_describe = Core.describe_snapshot


@mutation(
    "commit-earlier-term-by-count",
    replaces="raft.core.replication:Replication.advance_commit",
    checker="commits-own-term",
    lesson="an entry of an earlier term on a majority can still be overwritten by a later leader (Figure 8)",
)
def commit_any_term(self: Replication) -> None:
    """Commit entries of earlier terms by counting replicas (Figure 8)."""
    state = self._state
    held = {progress.store: progress.match for progress in state.progress.values()}
    held[state.config.store_id] = state.unstable.index
    index = jointly_agreed(state.halves, held)
    if index > state.commit_index:
        commit(state, index)
        self.commit_deadline_ns = min(self.commit_deadline_ns, state.now_ns + state.config.heartbeat_interval_ns // 4)


@mutation(
    "ack-before-sync",
    replaces="raft.core.state:State.send",
    checker="commit-by-quorum",
    lesson="an entry acknowledged before it is on disk counts towards a commit, and can be lost in a power cut",
)
def send_before_sync(self: State, to: str, message: Message, *, after_persist: bool = False) -> None:
    """Send messages without waiting for the disk."""
    _send(self, to, message, after_persist=after_persist)
    self.effects[-1] = Send(to, message, after_persist=False)


@mutation(
    "commit-beyond-match",
    replaces="raft.core.core:on_append",
    checker="log-matching",
    lesson="the leader's commit index does not cover entries that its Append did not verify",
)
def on_append_committing_all(state: State, sender: str, message: Append) -> None:
    """A follower commits entries beyond those that the Append verified."""
    on_append(state, sender, message)
    index = min(message.commit_index, state.log.last_index)
    if state.log.matches(message.prev_index, message.prev_term) and index > state.commit_index:
        commit(state, index)


@mutation(
    "no-fsync",
    replaces="raft.storage.segments:Segment.write",
    checker="commit-durability",
    lesson="a log that is written but never synced survives a killed process, and not a power cut",
)
def write_without_sync(self: Segment, frame: bytes) -> None:
    """Leave the log's frames in the page cache."""
    self.file.write_at(self.end, frame)
    self.end += len(frame)


@mutation(
    "corruption-cut-as-torn",
    replaces="raft.storage.recovery:_raise_unless_torn",
    checker="commit-durability",
    lesson="a corrupt frame was once complete; truncating the log there loses votes and acknowledged entries",
)
def assume_torn(data: bytes, offset: int, segment: Segment, sequence: int) -> None:
    """Treat any corruption as a torn last write and truncate the log there."""


@mutation(
    "lost-conflict-hint",
    replaces="raft.core.follower:_conflict_reply",
    checker="bounded-catch-up",
    lesson=(
        "without the conflict hint the leader needs one round trip per entry, so a lagging follower catches up slowly"
    ),
)
def conflict_without_hint(state: State, message: Append) -> AppendReply:
    """Omit the conflicting term, so that the leader backs up one entry at a time."""
    return AppendReply(state.term, False, message.prev_index, 0, message.prev_index, message.sequence)


@mutation(
    "snapshot-without-configuration",
    replaces="raft.core.core:Core.describe_snapshot",
    checker="configuration-agreement",
    lesson="configuration entries are compacted away, so the snapshot must record the voters",
)
def describe_without_voters(self: Core, index: int) -> SnapshotHeader:
    """Leave the real voters out of the snapshot."""
    header = _describe(self, index)
    configuration = self.configuration
    assert configuration is not None, "a replica that applied entries has a configuration"
    placeholder = Configuration(configuration.cluster_id, configuration.generation, {"n0": "0" * 32})
    return replace(header, configuration=encode_configuration(placeholder))


@mutation(
    "wrong-joint-quorum",
    replaces="raft.core.state:halves",
    checker="commit-by-quorum",
    lesson="majorities of the old and the new voters may not overlap, so a membership change needs both",
)
def incoming_half(configuration: Configuration) -> Halves:
    """Require only a majority of the new voters in a joint configuration."""
    return halves(configuration)[:1]

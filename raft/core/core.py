"""The Raft state machine: `Core.step(event)` returns a list of effects.

`Core` dispatches each event to the module that implements the rule. It does no I/O: time arrives with events and
randomness comes from the injected RNG, so the same events and seed always give the same effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from cluster.protocols import Rng
from raft.core.bootstrap import Bootstrap
from raft.core.confchange import MemberRole, member_role
from raft.core.consistency import ConsistencyChecker, Refetch
from raft.core.election import Elections
from raft.core.events import (
    ApplyDone,
    ChangeMembers,
    ChunkTaken,
    Digested,
    Effect,
    Event,
    PeerDisconnected,
    PeerGone,
    Persisted,
    Proposed,
    ReadRequested,
    Received,
    Role,
    SnapshotLost,
    SnapshotReceived,
    SnapshotTaken,
    SpaceChanged,
    Stalled,
    StateDropped,
    Tick,
    TransferLeadership,
    WritesTimed,
)
from raft.core.follower import (
    check_append,
    check_chunk,
    on_append,
    on_chunk,
    on_chunk_taken,
    on_log_check,
    on_snapshot_received,
)
from raft.core.log import Log
from raft.core.membership import Membership
from raft.core.progress import Progress, ProgressState
from raft.core.reads import LeaderLease, Reads
from raft.core.replication import Replication
from raft.core.snapshot_sender import in_transfer, on_snapshot_taken, snapshot_header
from raft.core.state import NEVER_NS, CoreConfig, Recovered, State
from raft.core.transfer import LeadershipTransfer, SlowDiskDetector
from raft.messages import (
    TERM_STEP_MAX,
    Admission,
    Append,
    AppendReply,
    BootstrapEntry,
    BootstrapRequest,
    BootstrapResponse,
    Configuration,
    DigestReport,
    JoinRequest,
    Lag,
    LogCheck,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    RefetchRequest,
    Snapshot,
    SnapshotChunk,
    SnapshotHeader,
    SnapshotId,
    SnapshotReply,
    Space,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

RaftMessage = (
    Append
    | AppendReply
    | VoteRequest
    | VoteReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | RefetchRequest
    | ReadIndexRequest
    | ReadIndexResponse
    | LogCheck
)
"""Messages of the Raft protocol proper, as opposed to bootstrap and digest messages. Most frequent first."""
_RESPONSES = (AppendReply, VoteReply, SnapshotReply)
STALLED_NS = 5_000_000_000
"""A replica reports that it cannot append once a write has taken this long, not counting its time in the queue."""


class Core:
    """One replica's consensus state, driven by events."""

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Rng, now_ns: int) -> None:
        """Start from the recovered state. If the log does not list this store, the replica asks to join."""
        self._state = State(config, recovered, rng, now_ns)
        self._bootstrap = Bootstrap(self._state)
        self._elections = Elections(self._state)
        self._replication = Replication(self._state)
        self._membership = Membership(self._state, self._replication)
        self._leases = LeaderLease(self._state)
        self._reads = Reads(self._state, self._replication, self._leases)
        self._transfer = LeadershipTransfer(self._state)
        self._slow_disk_detector = SlowDiskDetector(self._state, self._transfer)
        self._refetch = Refetch(self._state, self._replication)
        self._digests = ConsistencyChecker(self._state, self._transfer)

    def step(self, event: Event) -> list[Effect]:
        """Process one event and return the effects to execute, in order.

        Raises:
            ProtocolViolation: A peer sent an invalid message. The log is unchanged and the core remains usable. Effects
                already produced are returned by the next step.
        """
        state = self._state
        # The core reads no clock. Its time comes from the events, and never goes back.
        if event.now_ns > state.now_ns:
            state.now_ns = event.now_ns
        if type(event) is ApplyDone:  # produces no effects
            assert state.applied_index <= event.index <= state.commit_index, "applied an uncommitted entry"
            state.applied_index, state.restoring = event.index, False
            state.measure_lag()
            return []
        if type(event) is Stalled:
            self._on_stalled()
            return state.finish_step()
        # A leader whose write hangs must step down before this event can make it send a heartbeat or confirm a read.
        if state.is_leader and state.unstable.oldest_write_ns is not None and type(event) is not Persisted:
            self._replication.check_disk()
        match event:
            case Received():  # most frequent first
                self._on_received(event)
            case Persisted():
                self._on_persisted(event)
            case Tick():
                self._on_tick()
            case Proposed():
                self._replication.propose(event.proposals, self._rejection_code)
            case ReadRequested():
                self._reads.request(event)
            case TransferLeadership():
                self._transfer.request(event)
            case ChangeMembers():
                self._membership.request(event)
            case PeerDisconnected():
                self._elections.leader_disconnected(event.peer)
            case PeerGone():
                self._elections.leader_gone(event.peer)
            case SpaceChanged():
                state.space = event.space
            case WritesTimed():
                self._slow_disk_detector.on_writes_timed(event)
            case SnapshotTaken():
                on_snapshot_taken(state, event)
            case ChunkTaken():
                on_chunk_taken(state, event)
            case SnapshotReceived():
                if on_snapshot_received(state, event):
                    self._digests.restored()
            case SnapshotLost():
                self._replication.snapshot_sender.on_snapshot_lost(event.snapshot)
            case Digested():
                self._digests.on_digested(event)
            case StateDropped():
                self._refetch.begin()
        state.measure_lag()
        # Many kinds of event can unblock a membership change, a transfer or a read, so each is advanced here rather
        # than in every handler. During a transfer nothing may be appended, so that the successor can catch up.
        if state.is_leader and not self._transfer.in_progress:
            self._membership.advance()
        if state.diverged:
            self._digests.advance()
        if state.is_leader and not state.is_fit_to_lead:
            self._transfer.leave_if_unfit()
        if self._transfer.in_progress:
            self._transfer.advance()
        if self._refetch.retry_deadline_ns != NEVER_NS:
            self._refetch.advance()
        if state.is_leader:
            self._leases.advance()
        # Reads come last, so that they see the role and the read lease as this step has left them.
        self._reads.advance(may_write=not (self._transfer.in_progress or state.space))
        return state.finish_step()

    def next_deadline_ns(self) -> int:
        """Return when the next `Tick` is due, on the clock used by events."""
        state = self._state
        if state.is_leader:
            role_ns = self._replication.deadline_ns
        else:
            role_ns = min(state.election_deadline_ns, self._bootstrap.retry_deadline_ns, self._reads.retry_deadline_ns)
        return min(
            role_ns, self._transfer.deadline_ns, self._digests.retry_deadline_ns, self._refetch.retry_deadline_ns
        )

    @property
    def _rejection_code(self) -> str:
        """The error code with which a leader rejects proposals, or "" if it accepts them."""
        if self._transfer.in_progress:
            return "handing-over"
        return self._digests.rejection_code or ("disk-full" if self._replication.lacks_space() else "")

    # -- time ----------------------------------------------------------------------------------

    def _on_stalled(self) -> None:
        """Give the peers and the disk one more timeout to answer.

        A stalled leader has asked nothing, and a follower's leader may have stalled with it. This only delays
        suspicion: it counts as no reply, so it confirms no read and extends no read lease.
        """
        state = self._state
        if (started_ns := state.unstable.oldest_write_ns) is not None:
            state.disk_grace.grant(state.now_ns, state.write_timeout_ns, answered_ns=started_ns)
        if state.is_leader:
            state.peer_grace.grant(state.now_ns, state.timeout_ns, answered_ns=self._replication.quorum_heard_ns())
            if not state.disk_is_hung():
                self._reads.heartbeat()
        elif state.leader is not None:
            state.peer_grace.grant(state.now_ns, state.timeout_ns, answered_ns=state.leader_heard_ns)
            state.election_deadline_ns = max(state.election_deadline_ns, state.peer_grace.until_ns)

    def _on_tick(self) -> None:
        state, replication = self._state, self._replication
        if state.now_ns >= self._digests.retry_deadline_ns:
            self._digests.retry()
        if not state.is_leader:
            if state.now_ns >= self._bootstrap.retry_deadline_ns:
                self._bootstrap.send_requests()
            if state.now_ns >= state.election_deadline_ns:
                self._elections.timeout()
        else:
            replication.check_quorum()
            if state.is_leader and state.now_ns >= replication.heartbeat_deadline_ns:
                self._reads.heartbeat()
            if state.is_leader and state.commits_from_ns:
                replication.advance_commit()
            if state.is_leader and state.now_ns >= replication.commit_deadline_ns:
                replication.announce_commit()
            if state.is_leader and state.now_ns >= replication.observer_deadline_ns:
                replication.feed_observers()
            if state.is_leader and state.now_ns >= replication.snapshot_sender.deadline_ns:
                replication.snapshot_sender.advance()

    # -- disk ----------------------------------------------------------------------------------

    def _on_persisted(self, event: Persisted) -> None:
        state = self._state
        if (started_ns := state.unstable.oldest_write_ns) is not None:
            state.observe_write(state.now_ns - started_ns)
        state.unstable.completed(event.write, event.last_term, event.last_index, state.log)
        state.announce_durable(event.write)
        if state.is_leader:
            if state.unstable.index > state.commit_index:
                self._replication.advance_commit()
        elif self._elections.count_own_vote():
            self._become_leader()
        elif state.configuration is not None and self._bootstrap.on_first_entry_ack(state.config.store_id):
            self._elections.timeout()

    def _become_leader(self) -> None:
        self._elections.become_leader()
        self._membership.start()
        self._leases.on_elected()
        self._replication.start()

    # -- messages ------------------------------------------------------------------------------

    def _on_received(self, event: Received) -> None:
        state, sender, message = self._state, event.sender, event.message
        if state.reverted:
            return
        if sender not in state.peers and self._should_ignore(sender, event.store, message):
            return
        if isinstance(message, RaftMessage):
            if state.admitted:  # an empty replica accepts entries only after a configuration lists its store
                self._on_raft_message(sender, event.store, message)
            elif sender not in state.peers:
                self._bootstrap.on_unknown_sender(sender)
        elif isinstance(message, BootstrapRequest | JoinRequest):
            if message.store_id == event.store and self._bootstrap.on_request(sender, message):
                self._membership.on_join_request(sender, event.store)
        elif isinstance(message, Admission):
            self._bootstrap.on_admission(message)
        elif isinstance(message, DigestReport):
            self._digests.on_report(sender, event.store, message)
        elif isinstance(message, BootstrapResponse):
            self._bootstrap.on_response(sender, message)
        else:
            self._bootstrap.on_first_entry(sender, message)

    def _on_raft_message(self, sender: str, store: str, message: RaftMessage) -> None:
        """Handle a Raft protocol message.

        Requests are answered for any sender, because it may have a newer configuration (§6). For the same reason a
        learner grants votes: it may be a voter by now. Responses count only from stores in our configuration.
        """
        state = self._state
        if message.term > state.term + TERM_STEP_MAX:
            # Drop the message but move towards its term, so that a replica that really is ahead is not cut off.
            if type(message) is not VoteRequest and sender in state.peers:
                state.become(Role.FOLLOWER, None, f"{sender} is in a far newer term", term=state.term + TERM_STEP_MAX)
            return
        # A vote request comes before the term rule below. A pre-vote must not raise our term, and neither may a
        # candidate while our leader is active (dissertation §4.2.3).
        if type(message) is VoteRequest:
            if state.configuration is None:
                return  # an empty replica never votes (see `bootstrap`)
            if message.pre:
                self._elections.on_pre_vote_request(sender, message)
            else:
                self._elections.on_vote_request(sender, message)
            return
        # A wiped replica keeps its ID but has a new store, which must not vote or acknowledge in place of the old one.
        if type(message) in _RESPONSES and not self._is_member_store(sender, store):
            return
        # Validate first, so that a malformed message cannot even change the term.
        if type(message) is Append:
            check_append(message)
        elif type(message) is SnapshotChunk:
            check_chunk(message)
        # A newer term makes any replica a follower (§5.1). A granted pre-vote is the exception: it only echoes the term
        # that we proposed, which has not begun.
        if message.term > state.term and not (type(message) is VoteReply and message.pre and message.granted):
            state.become(Role.FOLLOWER, None, f"{sender} is in a newer term", term=message.term)
        if type(message) is Append:
            on_append(state, sender, message)
        elif type(message) is AppendReply:
            self._replication.on_reply(sender, message)
            # In a new cluster, campaign as soon as a majority has entry 1, instead of waiting for a timeout.
            if message.accepted and self._bootstrap.on_first_entry_ack(store):
                self._elections.timeout()
        elif type(message) is SnapshotChunk:
            on_chunk(state, sender, message)
        elif type(message) is SnapshotReply:
            self._replication.on_snapshot_reply(sender, message)
        elif type(message) is VoteReply:
            state.observe_reply(sender, message.sent_ns)
            if self._elections.on_vote_reply(store, message):
                self._become_leader()
        elif type(message) is TimeoutNow:
            self._elections.on_timeout_now(sender, message)
        elif type(message) is RefetchRequest:
            if not self._transfer.in_progress:  # a refetch may append an entry; the follower will retry
                self._refetch.on_request(sender, message)
        elif type(message) is ReadIndexRequest:
            self._reads.on_request(sender, store, message)
        elif type(message) is ReadIndexResponse:
            self._reads.on_response(message)
        elif type(message) is LogCheck:
            on_log_check(state, sender, message)

    def _should_ignore(self, sender: str, store: str, message: Message) -> bool:
        """Return whether to drop a message from a sender that is not in our configuration.

        Such senders are normally accepted, since their configuration may be newer (dissertation §4.1). Retired stores
        and bootstrap messages are dropped, with three exceptions: Appends from a leader that is removing itself
        (§4.2.2), replies from a follower that is still being told of its removal, and bootstrap requests from an
        invited replica.
        """
        configuration = self._state.configuration
        if isinstance(message, Append) and sender == self._state.leader:
            return False
        if isinstance(message, AppendReply) and sender in self._state.progress:
            return False
        if isinstance(message, BootstrapRequest) and configuration is not None and sender in configuration.addresses:
            return False
        if sender == self._state.id or isinstance(message, BootstrapRequest | BootstrapResponse | BootstrapEntry):
            return True
        return configuration is not None and store in configuration.retired

    def _is_member_store(self, sender: str, store: str) -> bool:
        """Return whether the configuration lists `store` for `sender`. A leader accepts only the newest store."""
        state = self._state
        if state.is_leader:
            progress = state.progress.get(sender)
            return progress is not None and progress.store == store
        return member_role(state.configuration, sender, store) in (MemberRole.VOTER, MemberRole.LEARNER)

    # -- views ---------------------------------------------------------------------------------

    @property
    def id(self) -> str:
        """This replica's id."""
        return self._state.id

    @property
    def role(self) -> Role:
        """Follower, pre-candidate, candidate or leader."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term."""
        return self._state.term

    @property
    def leader(self) -> str | None:
        """The leader of the current term, if known."""
        return self._state.leader

    @property
    def timeout_ns(self) -> int:
        """The current adaptive election timeout."""
        return self._state.timeout_ns

    @property
    def slow_disks(self) -> tuple[tuple[str, int], ...]:
        """On a leader, (replica, write latency in ns) for each slow disk. Empty otherwise."""
        return self._slow_disk_detector.disks if self.role is Role.LEADER else ()

    @property
    def space(self) -> Space:
        """The room on the local disk."""
        return self._state.space

    @property
    def catching_up(self) -> bool:
        """Whether the state machine is loading a snapshot, or has many entries left to apply."""
        return self._state.catching_up

    @property
    def catch_up_index(self) -> int:
        """The index that the state machine must reach to have caught up."""
        return self._state.catch_up_index

    @property
    def can_append(self) -> bool:
        """Whether the local disk takes entries: it has room, and no write has stalled."""
        state = self._state
        return state.space is not Space.NONE and not state.disk_is_silent_for(STALLED_NS)

    @property
    def is_writing_term(self) -> bool:
        """Whether a new term or vote is not durable yet. The replica sends no message until it is."""
        return not self._state.unstable.hard_state_durable

    @property
    def lag(self) -> Lag:
        """What this replica fails to do in time with the entries that it knows to be committed."""
        return self._state.lag

    @property
    def is_stuck(self) -> bool:
        """Whether this replica lags and does not advance at all, as opposed to being slow."""
        return self._state.lag_timer.is_stuck

    @property
    def replicating_followers(self) -> list[str]:
        """On a leader, the sorted ids of the followers that follow its log, and whose `progress` is current."""
        state = self._state
        return [
            peer
            for peer, progress in sorted(state.progress.items())
            if progress.state is ProgressState.REPLICATE
            # A follower whose disk hangs while it writes a vote sends nothing, so its last report is out of date.
            and state.now_ns - progress.heard_ns < state.lag_limit_ns
        ]

    @property
    def voted_for(self) -> str | None:
        """The candidate this replica voted for in the current term."""
        return self._state.voted_for

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        return self._state.commit_index

    @property
    def applied_index(self) -> int:
        """Highest index that the driver reported as applied."""
        return self._state.applied_index

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        return self._state.log.last_index

    @property
    def durable_index(self) -> int:
        """Highest index up to which the local disk matches the in-memory log."""
        return self._state.unstable.index

    @property
    def log(self) -> Log:
        """The in-memory log. Do not modify it."""
        return self._state.log

    @property
    def snapshot(self) -> Snapshot | None:
        """The newest snapshot; the log begins at or before it."""
        return self._state.snapshot

    @property
    def digest(self) -> tuple[int, str]:
        """Index and value of the latest local state digest, or (0, "") if there is none."""
        return self._digests.newest

    @property
    def diverged(self) -> bool:
        """Whether the local state is known to be wrong and has not been replaced yet."""
        return self._state.diverged

    @property
    def split(self) -> bool:
        """Whether the voters' digests differ with no majority. The leader then rejects proposals."""
        return self._digests.split

    def describe_snapshot(self, index: int) -> SnapshotHeader:
        """Return the header for a snapshot of the state at the applied index `index`."""
        return snapshot_header(self._state, index)

    def is_sending(self, snapshot: SnapshotId) -> bool:
        """Return whether this snapshot is being sent to a follower, so that its file must be kept."""
        return in_transfer(self._state, snapshot)

    @property
    def config(self) -> CoreConfig:
        """The settings this replica was started with."""
        return self._state.config

    @property
    def configuration_index(self) -> int:
        """The index of the entry that holds `configuration`; 0 before entry 1."""
        return self._state.configurations.index

    @property
    def configuration(self) -> Configuration | None:
        """The latest configuration in the log; None before entry 1."""
        return self._state.configuration

    @property
    def committed_configuration(self) -> Configuration | None:
        """The latest configuration known to be committed, if any."""
        found = self._state.configurations.at(self._state.commit_index)
        return found[1] if found else None

    @property
    def is_voter(self) -> bool:
        """Whether this replica's store is a voter."""
        return self._state.is_voter

    @property
    def is_learner(self) -> bool:
        """Whether this replica is a learner or is waiting to join an existing cluster."""
        return self._state.member_role is MemberRole.LEARNER or self._bootstrap.joining

    @property
    def progress(self) -> Mapping[str, Progress]:
        """On a leader, a read-only view of each follower's progress. Empty otherwise."""
        return MappingProxyType(self._state.progress)

"""The settings and mutable state shared by all parts of the core.

`State` also implements role changes and log updates, and collects the effects of the current step.
"""

from __future__ import annotations

from msgspec import Struct

from cluster.protocols import Rng
from cluster.trace_codes import RoleCause
from raft.core.confchange import ConfigurationHistory, MemberRole, halves, member_role, members, observers
from raft.core.events import (
    Appended,
    Effect,
    Installed,
    Persist,
    Reconfigured,
    Restore,
    Role,
    RoleChanged,
    Send,
    TimeoutChanged,
    TimeoutKind,
    VoteCast,
)
from raft.core.lag import LAG_NS, LagTimer
from raft.core.log import EMPTY_BASE, Log, Unstable
from raft.core.progress import Progress, ProgressState
from raft.core.quorum import Halves, jointly_won
from raft.core.timeouts import LOCAL_FACTOR, SAMPLES, AdaptiveTimeout, GracePeriod
from raft.messages import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    Base,
    Configuration,
    Entry,
    HardState,
    Lag,
    Message,
    Snapshot,
    Space,
    decode_configuration,
)

CATCH_UP_ENTRIES = 500
"""A replica with more entries than this left to apply is catching up."""
OBSERVER_INTERVAL_NS_MAX = 250_000_000
"""A read at an observer can wait for two intervals, which must stay well within its timeout."""
SLOW_WRITE_FACTOR = 4
"""A write may have to wait for the previous one, and a timeout is twice the expected latency."""
NEVER_NS = 1 << 62
"""A deadline that is never reached."""


class CoreConfig(Struct, frozen=True, kw_only=True):
    """A replica's Raft settings, fixed at startup.

    Attributes:
        id: This replica's id.
        store_id: The random id of its store, which ties `id` to one disk.
        peers: The initial members including this replica, sorted. The first one bootstraps the cluster.
        observers: The peers that start as observers, if this replica bootstraps the cluster.
        may_bootstrap: Whether this store may take part in bootstrap. A replacement for a corrupt store may only join.
        election_timeout_ns: The minimum election timeout T. A follower waits a random time in [T, 2T] (§5.2).
        election_timeout_ns_max: How far T may grow. 0 means 64 times the minimum; the minimum itself makes T fixed.
        heartbeat_ns: The heartbeat interval; 0 means T/4.
        max_inflight_messages, max_inflight_bytes: Limits on unacknowledged Appends per follower.
        max_message_bytes: Limit on the entries in one Append. A single entry may exceed it.
        uncommitted_bytes_max: Above this, proposals are rejected with `overloaded`.
        log_entries_max, log_bytes_max: Above these, proposals are rejected with `log-full`. They are reached only if
        snapshots cannot be written.
        snapshot_log_bytes, snapshot_entries: Take a snapshot after applying this much, at the latest.
        snapshot_chunk_bytes: Maximum size of a snapshot chunk.
        snapshot_bytes_per_s: Rate limit for sending snapshots, shared by all followers.
        snapshot_catchup_entries: Entries kept before a snapshot, for followers that are slightly behind.
        digest_every: Replicas compare state digests at multiples of this index. Must be equal on all replicas.
        lease_ns: The read lease duration that this replica writes into the configuration when it leads.
        lease_drift_ppm: Maximum difference between two replicas' clock rates.
    """

    id: str
    store_id: str
    peers: tuple[str, ...]
    observers: tuple[str, ...] = ()
    may_bootstrap: bool = True
    election_timeout_ns: int = 150_000_000
    election_timeout_ns_max: int = 0
    heartbeat_ns: int = 0
    max_inflight_messages: int = 8
    max_inflight_bytes: int = 8 << 20
    max_message_bytes: int = 1 << 20
    uncommitted_bytes_max: int = 64 << 20
    log_entries_max: int = 4_000_000
    log_bytes_max: int = 1 << 30
    snapshot_log_bytes: int = 64 << 20
    snapshot_entries: int = 50_000
    snapshot_chunk_bytes: int = 256 << 10
    snapshot_bytes_per_s: int = 64 << 20
    snapshot_catchup_entries: int = 10_000
    digest_every: int = 4096
    lease_ns: int = 0
    lease_drift_ppm: int = 10_000

    def __post_init__(self) -> None:
        assert self.id in self.peers, "a replica must be one of its peers"
        assert list(self.peers) == sorted(dict.fromkeys(self.peers)), "peers are sorted and named once"
        assert self.election_timeout_ns >= 8, "an election timeout below 8 ns cannot be divided"
        assert 1 <= self.snapshot_chunk_bytes <= SNAPSHOT_CHUNK_BYTES_MAX, "a snapshot chunk must fit into a message"
        assert min(self.snapshot_entries, self.digest_every) >= 1, "snapshot and digest intervals must be positive"
        assert min(self.max_inflight_messages, self.max_inflight_bytes) >= 1, (
            "the in-flight window must allow one message"
        )

    @property
    def max_timeout_ns(self) -> int:
        """The effective upper bound of the election timeout."""
        return max(self.election_timeout_ns, self.election_timeout_ns_max or 64 * self.election_timeout_ns)

    @property
    def max_local_timeout_ns(self) -> int:
        """The upper bound of T where no round trip is awaited: for disk writes and the heartbeat interval."""
        return min(self.max_timeout_ns, LOCAL_FACTOR * self.election_timeout_ns)

    @property
    def is_adaptive(self) -> bool:
        """Whether the election timeout adapts to measured latency."""
        return self.max_timeout_ns > self.election_timeout_ns

    @property
    def heartbeat_interval_ns(self) -> int:
        """The configured heartbeat interval."""
        return self.heartbeat_ns or self.election_timeout_ns // 4

    @property
    def observer_interval_ns(self) -> int:
        """The minimum time between two batches of entries for the observers: 25 ms by default."""
        return min(self.election_timeout_ns // 6, OBSERVER_INTERVAL_NS_MAX)


class Recovered(Struct, frozen=True):
    """The state loaded from disk at startup: hard state, the log after `base`, and the latest snapshot.

    The snapshot's index lies between `base` and the end of the log.
    """

    hard_state: HardState
    entries: tuple[Entry, ...]
    base: Base = EMPTY_BASE
    snapshot: Snapshot | None = None


class State:
    """The server state of Figure 2, plus timers, write tracking and values derived from the configuration.

    Attributes:
        is_voter: Whether this store is a voter. Empty, learner and replaced stores never campaign.
        is_sole_voter: Whether it is the only voter.
        observers: The peers that are observers, sorted.
        admitted: Whether this replica accepts entries: it has a configuration, or one is known to list its store.
        configuration_settled: Whether a leader has no automatic configuration change to make.
        space: The room on the local disk.
        reverted: Whether this store is known to have lost an acknowledged entry. It then ignores all messages.
        catch_up_index: How far the state machine must get: the leader's commit index, or the end of the log at the
            start or at this replica's election.
        leader_commit_index: The commit index that a leader last announced, which may be beyond the local log.
        restoring: Whether the state machine is still loading the snapshot at `applied_index`.
        timeout_ns: The current election timeout T.
        late_vote_ns: How long the last vote took that came too late to count. 0 once there is a leader.
        suspects_leader: Whether the connections to the leader have closed since its last message.
        peer_grace, disk_grace: The extra time that the peers and the disk get after this replica has stalled.
        last_append_ns: When the log last grew, or the process started. Used by `LeaderLease`, like the next two.
        released_term: The term whose leader has released its lease.
        commits_from_ns: The earliest time at which a new leader may commit.
    """

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Rng, now_ns: int) -> None:
        entries, base, snapshot = recovered.entries, recovered.base, recovered.snapshot
        assert not entries or entries[0].index == base.index + 1, "the recovered log must start right after its base"
        assert base.index <= (snapshot.index if snapshot else 0) <= base.index + len(entries), "a hole in the log"
        assert not entries or recovered.hard_state.term >= entries[-1].term, "the recovered term is behind the log"
        self.config = config
        self.rng = rng
        self.now_ns = now_ns
        self.role, self.is_leader = Role.FOLLOWER, False
        self.term = recovered.hard_state.term
        self.voted_for = recovered.hard_state.voted_for
        self.leader: str | None = None
        self.log = Log(entries, base)
        self.snapshot = snapshot
        self.commit_index = snapshot.index if snapshot else 0
        self.applied_index = self.commit_index
        self.catch_up_index = self.log.last_index
        self.restoring = False
        self.leader_commit_index = 0
        self.lag_timer = LagTimer()
        self.lag_timer.is_lagging = self.catching_up
        self.unstable = Unstable(self.log.last_index)
        self.configurations = ConfigurationHistory()
        self.member_role = MemberRole.EMPTY
        self.halves: Halves = ()
        self.members: dict[str, str] = {}
        self.observers: tuple[str, ...] = ()
        self.peers: tuple[str, ...] = tuple(peer for peer in config.peers if peer != config.id)
        self.is_voter = self.is_sole_voter = self.admitted = self.configuration_settled = self._invited = False
        self.diverged = False
        self.reverted = False
        self.space = Space.OK
        self.refetch_after: int | None = None
        self._election_timeout = AdaptiveTimeout(config.election_timeout_ns, config.max_timeout_ns)
        self._disk_timeout = AdaptiveTimeout(config.election_timeout_ns, config.max_timeout_ns)
        self._last_write_ns = 0
        self._write_finished_ns = now_ns
        self.late_vote_ns = 0
        self.timeout_ns = self._election_timeout.timeout_ns
        self.write_ns = 0
        self._reply_windows: dict[str, tuple[int, int, int]] = {}
        self.leader_heard_ns = -NEVER_NS
        self.suspects_leader = False
        self.peer_grace, self.disk_grace = GracePeriod(), GracePeriod()
        self.last_append_ns = now_ns
        self.released_term = -1
        self.commits_from_ns = 0
        self.election_deadline_ns = NEVER_NS
        self.progress: dict[str, Progress] = {}
        self.effects: list[Effect] = []
        self._changed_from = NEVER_NS
        self._new_base: Base | None = None
        self._installing: Base | None = None
        self._hard_state_changed = False
        self._announced = self.log.last_index
        self._votes_in_flight: list[tuple[int, VoteCast]] = []  # by write number, oldest first
        self._log_at_vote = (0, 0)
        self.configurations.appended(entries)
        if snapshot is not None:
            self.rebase_configuration(snapshot)
        elif entries:
            self.refresh_configuration()

    @property
    def id(self) -> str:
        """This replica's id."""
        return self.config.id

    @property
    def catching_up(self) -> bool:
        """Whether the state machine is far behind. Such a replica votes and stores entries, but should get no work.

        A leader's own entries do not count, so that load alone never moves the leadership.
        """
        return self.restoring or self.catch_up_index - self.applied_index > CATCH_UP_ENTRIES

    @property
    def is_fit_to_lead(self) -> bool:
        """Whether this replica could serve at once if it were elected."""
        return self.space is Space.OK and not self.catching_up and not self.lag_timer.is_stuck

    # -- progress ------------------------------------------------------------------------------

    @property
    def lag(self) -> Lag:
        """What this replica fails to do in time with committed entries."""
        if not self.lag_timer.is_lagging:
            return Lag.NONE
        return Lag.LOG if self.unstable.index < self.lag_timer.target_index else Lag.STATE

    @property
    def lag_limit_ns(self) -> int:
        """How long a committed entry may take to be stored and applied."""
        return LAG_NS + self.timeout_ns

    def measure_lag(self) -> None:
        """Update `lag`. Called in every step."""
        timer = self.lag_timer
        is_still_far_behind = timer.is_lagging and self.catching_up
        # While a snapshot is loaded, `applied_index` is already the snapshot's.
        done_index = 0 if self.restoring else min(self.unstable.index, self.applied_index)
        timer.update(self.now_ns, done_index, max(self.commit_index, self.leader_commit_index), self.lag_limit_ns)
        if is_still_far_behind or self.restoring or self.diverged:
            timer.is_lagging = True

    # -- configuration -------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration | None:
        """The latest configuration in the log, committed or not (§6); None before entry 1."""
        return self.configurations.current

    def invite(self) -> None:
        """Accept entries from now on, because a configuration not yet received lists this store."""
        self.admitted = self._invited = True

    def refresh_configuration(self) -> None:
        """Recompute the derived attributes after the current configuration changed."""
        configuration, before = self.configurations.current, self.member_role
        self.member_role = member_role(configuration, self.id, self.config.store_id)
        self.is_voter = self.member_role is MemberRole.VOTER
        self.admitted = self._invited or self.member_role is not MemberRole.EMPTY
        self.halves = halves(configuration) if configuration else ()
        self.is_sole_voter = self.halves == ((self.config.store_id,),)
        self.members = members(configuration) if configuration else {}
        self.observers = tuple(peer for peer in observers(configuration) if peer != self.id) if configuration else ()
        self.configuration_settled = (
            self.is_voter
            and configuration is not None
            and not configuration.outgoing
            and len(configuration.learners) == len(self.observers)
            and configuration.lease_ns == self.config.lease_ns
        )
        self.peers = tuple(peer for peer in self.members or self.config.peers if peer != self.id)
        if self.member_role is before:
            return
        if before is MemberRole.EMPTY or self.is_voter:
            self.reset_election_timer()
        if self.is_sole_voter:
            self.election_deadline_ns = self.now_ns  # there is no leader to wait for

    def rebase_configuration(self, snapshot: Snapshot) -> None:
        """Replace the configuration history up to the snapshot with the snapshot's configuration."""
        header = snapshot.header
        self.configurations.rebase(header.configuration_index, decode_configuration(header.configuration))
        self.refresh_configuration()

    # -- time ----------------------------------------------------------------------------------

    def observe_latency(self, latency_ns: int, what: str, peer: str) -> None:
        """Feed a latency into the adaptive election timeout. `what` and `peer` describe it in the trace."""
        if self._election_timeout.observe(latency_ns, self.now_ns):
            self.timeout_ns = self._election_timeout.timeout_ns
            self._report_timeout(TimeoutKind.ELECTION, self._election_timeout, latency_ns, f"{what} from {peer}")

    def observe_reply(self, sender: str, sent_ns: int) -> None:
        """Measure the round trip of a message that was stamped with `sent_ns`.

        Replies are grouped into short windows and only the fastest of each counts, because many delayed replies arrive
        together after an outage. The first window after a silence of 2T is ignored, so that flapping links do not
        inflate the timeout.
        """
        if not 0 < sent_ns <= self.now_ns:
            return
        latency_ns = self.now_ns - sent_ns
        since_ns, fastest_ns, last_ns = self._reply_windows.get(sender, (self.now_ns, latency_ns, self.now_ns))
        if self.now_ns - since_ns > self.config.election_timeout_ns // 8:
            self.observe_latency(fastest_ns, "a response", sender)
            after_outage = self.now_ns - last_ns >= 2 * self.timeout_ns
            since_ns, fastest_ns = self.now_ns, 0 if after_outage else latency_ns
        self._reply_windows[sender] = (since_ns, min(fastest_ns, latency_ns), self.now_ns)

    @property
    def stamp_ns(self) -> int:
        """The timestamp for outgoing messages, or 0 if the election timeout is fixed."""
        return self.now_ns if self.config.is_adaptive else 0

    def observe_write(self, latency_ns: int) -> None:
        """Feed a local write's latency into the disk timeout, which also bounds how long a candidate waits."""
        self._last_write_ns, self._write_finished_ns = latency_ns, self.now_ns
        if self._disk_timeout.observe(latency_ns, self.now_ns):
            self._report_timeout(TimeoutKind.DISK, self._disk_timeout, latency_ns, "a local write")

    def _report_timeout(self, kind: TimeoutKind, timeout: AdaptiveTimeout, latency_ns: int, what: str) -> None:
        reason = (
            f"{what} took {latency_ns / 1e6:.1f} ms" if timeout.grew else f"the last {SAMPLES} measurements were lower"
        )
        self.effects.append(TimeoutChanged(kind, timeout.timeout_ns, reason))

    def on_leader_contact(self, leader: str) -> None:
        """Reset the election timer on contact from the leader, and measure the gap since the last contact.

        The gap includes the heartbeat interval, network delay and lag in both event loops. A gap of 2T or more is
        ignored as an outage, which an election resolves faster than a longer timeout would.
        """
        silence_ns = self.now_ns - self.leader_heard_ns
        if silence_ns < 2 * self.timeout_ns:
            self.observe_latency(silence_ns, "waiting for a message", leader)
        self.leader_heard_ns = self.now_ns
        self.suspects_leader = False
        self.reset_election_timer()

    def reset_election_timer(self) -> None:
        """Reset the election timer to a random time in [T, 2T], which keeps split votes rare (§5.2).

        A replica that is not fit to lead waits 2T longer, so that the others go first. It must still campaign in the
        end, because it may be the only one whose log is long enough to win.
        """
        timeout = self.timeout_ns
        if self.role is Role.CANDIDATE:  # votes must be written to disk first
            timeout = max(timeout, self.write_timeout_ns)
        self.election_deadline_ns = self.now_ns + timeout + self.rng.below(timeout + 1)
        if self.role is Role.CANDIDATE:
            self.election_deadline_ns += self.late_vote_ns
        if not self.is_fit_to_lead:
            self.election_deadline_ns += 2 * timeout

    def leader_is_active(self) -> bool:
        """Return whether the leader was heard from within the election timeout (§6: leader stickiness)."""
        active_until_ns = max(self.leader_heard_ns + self.timeout_ns, self.peer_grace.until_ns)
        return self.leader is not None and self.now_ns < active_until_ns

    def disk_deadline_ns(self) -> int:
        """Return when the oldest write in flight counts as hung, or `NEVER_NS` if there is none."""
        oldest = self.unstable.oldest_write_ns
        if oldest is None:
            return NEVER_NS
        return max(oldest + self.write_timeout_ns, self.disk_grace.until_ns)

    @property
    def write_timeout_ns(self) -> int:
        """The longer of the election timeout and twice the recent write latency.

        It exceeds `max_local_timeout_ns` only while the disk is that slow. With a fixed limit, a quorum that needs such
        a disk would depose one leader after another.
        """
        limit_ns = max(self.config.max_local_timeout_ns, SLOW_WRITE_FACTOR * self._last_write_ns)
        return min(max(self.timeout_ns, self._disk_timeout.timeout_ns), limit_ns)

    def disk_is_hung(self) -> bool:
        """Return whether a local write has hung."""
        return self.now_ns >= self.disk_deadline_ns()

    def disk_is_silent_for(self, duration_ns: int) -> bool:
        """Return whether the disk has had work for this long without finishing any. A slow disk finishes some."""
        oldest = self.unstable.oldest_write_ns
        if oldest is None or self.now_ns < self.disk_grace.until_ns:
            return False
        return self.now_ns - max(oldest, self._write_finished_ns) >= duration_ns

    @property
    def write_delay_ns(self) -> int:
        """The last write's latency, or the age of a write in flight if that is more. It shows a slowdown at once."""
        oldest = self.unstable.oldest_write_ns
        return self._last_write_ns if oldest is None else max(self._last_write_ns, self.now_ns - oldest)

    def followers_can_take_over(self, *, delay_ns_max: int, stored_index: int = 0) -> bool:
        """Return whether the followers with quick disks are a quorum without this leader.

        If not, a successor's election and all of its commits would wait for a slow disk too.

        Args:
            delay_ns_max: The highest `write_delay_ns` that counts as quick.
            stored_index: An index that they must have stored. A follower that needs a snapshot is exempt, because it
                may be waiting for the leader's disk.
        """
        is_quick = {
            progress.store: progress.write_delay_ns <= delay_ns_max
            for progress in self.progress.values()
            if progress.heard_ns >= self.now_ns - self.timeout_ns
            and (progress.match >= stored_index or progress.state is ProgressState.SNAPSHOT)
        }
        return jointly_won(self.halves, is_quick)

    # -- changes -------------------------------------------------------------------------------

    def become(
        self,
        role: Role,
        leader: str | None,
        reason: str,
        *,
        cause: RoleCause = RoleCause.OTHER,
        term: int | None = None,
        vote: str | None = None,
    ) -> None:
        """Change the role, known leader or term. A new term starts with `vote` as its vote (Figure 2)."""
        before = (self.role, self.term, self.leader)
        if term is not None and term != self.term:
            assert term > self.term, "terms never go back"
            self.term, self.voted_for = term, vote
            self._log_at_vote = (self.log.last_term, self.log.last_index)
            self._hard_state_changed = True
            self.leader_heard_ns = -NEVER_NS
        if self.is_leader and role is not Role.LEADER:
            self.progress = {}
            self.reset_election_timer()
        self.role, self.leader, self.is_leader = role, leader, role is Role.LEADER
        self.suspects_leader = False
        if leader is not None:
            self.late_vote_ns = 0
        if before != (role, self.term, leader):
            self.effects.append(RoleChanged(role, self.term, leader, reason, cause))

    def vote(self, candidate: str) -> None:
        """Cast this term's vote. Election Safety requires one vote per term, kept across crashes (§5.2)."""
        assert self.voted_for in (None, candidate), "a second vote in one term"
        if self.voted_for is None:
            self.voted_for = candidate
            self._log_at_vote = (self.log.last_term, self.log.last_index)
            self._hard_state_changed = True

    def append(self, entries: tuple[Entry, ...] | list[Entry], *, commands: bool = False) -> None:
        """Append entries to the log. They are persisted at the end of this step.

        A configuration among them takes effect at once (§6). `commands` promises that there is none and skips the
        search.
        """
        self._changed_from = min(self._changed_from, self.log.last_index + 1)
        self.last_append_ns = self.now_ns
        self.log.extend(entries)
        if not commands and self.configurations.appended(entries):
            self._reconfigured()

    def truncate(self, from_index: int) -> None:
        """Remove a suffix that conflicts with the leader's log (§5.3); never a committed entry."""
        assert from_index > self.commit_index, "a committed entry would be overwritten"
        assert not self.is_leader, "a leader never overwrites its own log (Leader Append-Only)"
        self.log.truncate(from_index)
        self.unstable.overwritten(from_index)
        self._announced = min(self._announced, from_index - 1)
        self._changed_from = min(self._changed_from, from_index)
        if self.configurations.truncated(from_index):
            self._reconfigured()

    def replace_log(self, snapshot: Snapshot) -> None:
        """Replace the whole log and the state with a snapshot, which covers only committed entries (§7)."""
        base = snapshot.header.base
        assert base.index > self.commit_index, "a snapshot would roll back committed entries"
        assert not self.log.matches(base.index, base.term), "a snapshot would drop acknowledged entries"
        self.log.reset(base)
        self.last_append_ns = self.now_ns
        self.unstable.overwritten(1)
        self.commit_index = self._announced = base.index
        self.restored(snapshot)
        self._new_base = self._installing = base
        self._changed_from = base.index + 1
        self.configurations.truncated(1)
        self.rebase_configuration(snapshot)
        self.effects.append(Reconfigured(self.configurations.index, self.configurations.current))
        self.effects.append(Restore(snapshot))

    def restored(self, snapshot: Snapshot) -> None:
        """Record that the state machine is being restored from `snapshot`."""
        self.snapshot = snapshot
        self.applied_index, self.restoring = snapshot.index, True
        self.diverged, self.refetch_after = False, None

    def _reconfigured(self) -> None:
        self.refresh_configuration()
        self.effects.append(Reconfigured(self.configurations.index, self.configurations.current))

    # -- effects -------------------------------------------------------------------------------

    def send(self, to: str, message: Message, *, after_persist: bool = False) -> None:
        """Send a message. It is held back while a change of term or vote is not yet durable (§5.2)."""
        must_wait = after_persist or self._hard_state_changed or not self.unstable.hard_state_durable
        self.effects.append(Send(to, message, must_wait))

    def announce_durable(self, write: int) -> None:
        """Trace the entries and votes that are durable now that all writes up to `write` have completed.

        A vote is traced even if a newer term began during its write: the response is still sent and can elect a leader.
        """
        durable = self.unstable.index
        if self._installing is not None and durable >= self._installing.index:
            self.effects.append(Installed(self.term, self._installing))
            self._installing = None
        if durable > self._announced:
            first, self._announced = self._announced + 1, durable
            self.effects.append(Appended(self.term, first, durable, self.log.sample_hashes(first, durable)))
        while self._votes_in_flight and self._votes_in_flight[0][0] <= write:
            self.effects.append(self._votes_in_flight.pop(0)[1])

    def finish_step(self) -> list[Effect]:
        """Return this step's effects, with its `Persist` first so that messages can wait for it."""
        effects, self.effects = self.effects, []
        if self._hard_state_changed or self._changed_from != NEVER_NS:
            effects.insert(0, self._persist())
        return effects

    def _persist(self) -> Persist:
        last = self.log.last_index
        entries = self.log.slice(self._changed_from, last) if self._changed_from <= last else ()
        hard_state = HardState(self.term, self.voted_for) if self._hard_state_changed else None
        number = self.unstable.begin(last, self._hard_state_changed, self.now_ns)
        if hard_state is not None and self.voted_for is not None:
            reason = "own candidacy" if self.voted_for == self.id else "its log is at least as up to date (§5.4.1)"
            self._votes_in_flight.append((number, VoteCast(self.term, self.voted_for, reason, self._log_at_vote)))
        base, self._new_base = self._new_base, None
        self._changed_from, self._hard_state_changed = NEVER_NS, False
        return Persist(number, hard_state, entries, base)

"""One replica in an interaction case: the production core, adapted to the peer's node interface.

The peer's node returns writes, messages and committed entries in a `Ready` batch. Skerry's effects are likewise held
until `process_ready`. A case sees only the state that was last printed, so the reported state changes only when the
peer's node would print.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from raft.core.confchange import MemberRole, member_role
from raft.core.core import Core, RaftMessage
from raft.core.events import (
    Apply,
    ApplyDone,
    Effect,
    Event,
    Persist,
    Persisted,
    Proposal,
    Proposed,
    Received,
    Reconfigured,
    Restore,
    Role,
    RoleChanged,
    Send,
    SendChunk,
    SnapshotReceived,
    TakeChunk,
    Tick,
    TransferLeadership,
)
from raft.core.log import EMPTY_BASE
from raft.core.progress import ProgressState
from raft.core.state import CoreConfig, Recovered
from raft.messages import (
    CONFIGURATION,
    Admission,
    Append,
    AppendReply,
    Configuration,
    Entry,
    HardState,
    Message,
    Snapshot,
    SnapshotChunk,
    SnapshotId,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    decode_configuration,
)
from tests.peers.raft_changes import NOBODY, describe_configuration, number_of, store_of

ELECTION_TICKS = 3
T = 3_000_000_000
BEAT = T // 1000
ROUND = T - 8 * BEAT
"""How far a leader's clock advances at the peer's quorum check, so that responses before the previous check expire."""
NAMES = tuple(sorted(f"n{number}" for number in range(1, 100)))

Files = dict[SnapshotId, Snapshot]


class ForwardedRequest(Struct):
    """A request that only a leader handles. `kind` is the peer's message type, and `to` is the destination."""

    kind: str
    run: Callable[[Node], None]
    to: str = ""


Mail = Message | ForwardedRequest | Persisted | ApplyDone
"""Anything in the message queue, including completions from a replica's own storage threads."""

Post = Callable[[str, str, Mail], None]


class _LongestTimeout:
    """An RNG that picks the longest timeout, so that the peer's tick count in `Node.tick` always expires first."""

    def below(self, bound: int) -> int:
        return bound - 1

    def token(self, size_bytes: int) -> bytes:
        return bytes(size_bytes)


class Node:
    """One replica.

    Attributes:
        pre_vote: Whether the case enables pre-vote. Skerry's core always uses it.
        check_quorum: Whether the case enables check-quorum. Skerry's core always uses it.
        forgets: Whether `forget-leader` has an effect. The peer ignores it if reads are lease-based.
        restored: Whether the replica has restored a snapshot.
        stored: The log on disk, without compacted entries.
        configurations: Every configuration that has been active on this replica, oldest first.
        inherited: The last log index at the time when the replica became the leader.
    """

    def __init__(self, name: str, options: dict[str, Any], snapshot: Snapshot | None, files: Files, post: Post) -> None:
        self.name = name
        self.pre_vote = options.get("prevote") == "true"
        self.check_quorum = options.get("checkquorum") == "true"
        self._async_writes = options.get("async-storage-writes") == "true"
        self.forgets = options.get("read-only") != "lease-based"
        self.changes_checked = options.get("disable-conf-change-validation") != "true"
        self.restored = False
        self.inherited = 0
        self._ticks_led = 0
        self.configurations: list[Configuration] = []
        self.now = 0
        self.timeout_ticks = 2 * ELECTION_TICKS - 1
        self.reported: dict[str, Any] = {"role": "follower", "term": 0, "config": "voters=()"}
        self._role_and_term = (Role.FOLLOWER, 0)
        self.ready: list[Effect | ForwardedRequest] = []
        self.writes: deque[tuple[list[Persist], list[Send]]] = deque()
        self.stored: list[Entry] = []
        self.applying: deque[tuple[Entry, ...]] = deque()
        self._files, self._post = files, post
        self._end = (snapshot.term, snapshot.index) if snapshot else (0, 0)
        config = CoreConfig(
            id=name,
            store_id=store_of(name),
            peers=NAMES,
            may_bootstrap=False,
            election_timeout_ns=T,
            election_timeout_ns_max=T,
            heartbeat_ns=BEAT,
            max_inflight_messages=int(options.get("inflight", 256)),
            snapshot_catchup_entries=0,
            snapshot_log_bytes=0,
            digest_every=1 << 60,
        )
        recovered = Recovered(HardState(0, None), (), snapshot.header.base if snapshot else EMPTY_BASE, snapshot)
        self.core = Core(config, recovered, _LongestTimeout(), 0)
        # The peer's learners are replicated to like Skerry's, but never promoted automatically.
        self.core._membership._caught_up_learner = lambda configuration: None  # type: ignore[method-assign]
        self._deadline_ns = self.core._state.election_deadline_ns = 2 * T
        self._applied = decode_configuration(snapshot.header.configuration) if snapshot else None
        self._last_ready_state = self._hard_state(), self._soft_state()
        if snapshot is None:  # the peer accepts entries from any leader, but Skerry's core must be admitted first
            self.step(Received(0, "n1" if name != "n1" else "n2", Admission(store_of(name)), store_of("n1")))
        else:
            self.configurations.append(decode_configuration(snapshot.header.configuration))
            self._configured(self.configurations[0])

    # -- steps ---------------------------------------------------------------------------------

    def step(self, event: Event) -> None:
        """Step the core, and queue its effects for the next `Ready`.

        Two differences are evened out here. Skerry campaigns at once when waiting is pointless, but the peer waits for
        its ticks. The peer sends a new commit index at once, but Skerry sends it with the next append or heartbeat.
        """
        effects = self.core.step(event)
        for peer, progress in self.core.progress.items():
            if progress.commit_sent < min(
                self.core.commit_index, progress.match if progress.state is ProgressState.PROBE else progress.next - 1
            ):
                self.core._replication._send_heartbeat(peer, progress)
        effects += self.core._state.finish_step()
        effects.sort(key=lambda effect: isinstance(effect, Send) and isinstance(effect.message, TimeoutNow))
        if self.core._state.election_deadline_ns <= self.now:
            self.core._state.election_deadline_ns = self._deadline_ns
        self._deadline_ns = self.core._state.election_deadline_ns
        for effect in effects:
            if isinstance(effect, RoleChanged):
                if (effect.role, effect.term) != self._role_and_term:
                    self._role_and_term = effect.role, effect.term
                    self.timeout_ticks = 2 * ELECTION_TICKS - 1
                    if effect.role is not Role.PRE_CANDIDATE:
                        self._deadline_ns = self.core._state.election_deadline_ns = self.now + 2 * T
                    if effect.role is Role.LEADER:
                        self.inherited = self.core.last_index - 1
                        self._ticks_led = 0
                        self.now += ROUND if self.check_quorum else 0
                self.reported |= {"role": str(effect.role), "term": effect.term}
            elif isinstance(effect, Reconfigured):
                self.configurations += [effect.configuration] if effect.configuration else []
            elif isinstance(effect, Restore):
                self.restored = True
                self._configured(decode_configuration(effect.snapshot.header.configuration))
            elif isinstance(effect, TakeChunk):  # all replicas share `_files`, so a transfer is instantaneous
                self.step(SnapshotReceived(self.now, self._files[effect.chunk.snapshot]))
            elif isinstance(effect, Persist | Send | SendChunk | Apply):
                self.ready.append(effect)

    def ask(self, request: ForwardedRequest) -> None:
        """Handle the request or forward it to the leader. Drop it if no leader is known."""
        if self.core.role is Role.LEADER:
            request.run(self)
        elif self.core.leader is not None:
            self.ready.append(replace(request, to=self.core.leader))

    def propose(self, data: bytes) -> None:
        """Propose a command."""
        self.step(Proposed(self.now, (Proposal(1, data),)))

    def receive(self, sender: str, message: Mail) -> None:
        """Deliver one message.

        Without check-quorum, the peer has no leader stickiness. With it, a sticky voter does not reply. The peer
        answers a message with a stale term only if it is a pre-vote, or an append while check-quorum or pre-vote is
        enabled.
        """
        if isinstance(message, ForwardedRequest):
            self.ask(message)
            return
        if isinstance(message, Persisted | ApplyDone):
            self.step(replace(message, now_ns=self.now))
            return
        if isinstance(message, TimeoutNow) and self._has_unapplied_configuration:
            return
        silent = message.term < self.core.term and isinstance(message, Append | VoteRequest | SnapshotChunk)
        if isinstance(message, Append):
            silent &= not (self.check_quorum or self.pre_vote)
        if isinstance(message, VoteRequest):
            if not self.check_quorum:
                message = replace(message, transfer=True)
            sticks = message.term > self.core.term and self.core._elections._is_sticky(message)
            silent = sticks or (silent and not message.pre)
        before = len(self.ready)
        self.step(Received(self.now, sender, message, store_of(sender)))
        if silent:
            del self.ready[before:]

    def campaign(self, *, alone: bool = False) -> None:
        """Start an election now. If pre-vote is disabled, simulate a pre-vote that every replica grants.

        In the peer, a sole voter sends a pre-vote to itself. `alone` is true once that pre-vote has been answered.
        """
        core = self.core
        if (
            core.role is Role.LEADER
            or not core.is_voter
            or self._has_unapplied_configuration
            or (alone and core.role is Role.CANDIDATE)
        ):
            return
        if self.pre_vote and core._state.halves == ((store_of(self.name),),) and not alone:
            self.reported |= {"role": "pre-candidate", "term": core.term}
            self.ready.append(ForwardedRequest("MsgPreVoteResp", lambda node: node.campaign(alone=True), self.name))
            return
        core._elections.timeout()
        self.step(Tick(self.now))
        if not self.pre_vote and core.role is Role.PRE_CANDIDATE:
            self.ready = [effect for effect in self.ready if not _is_pre_vote(effect)]
            for peer in core._state.peers:
                if core.role is Role.PRE_CANDIDATE:
                    yes = VoteReply(core.term + 1, granted=True, pre=True)
                    self.step(Received(self.now, peer, yes, store_of(peer)))

    @property
    def _has_unapplied_configuration(self) -> bool:
        """Whether a committed configuration is not applied yet. The peer does not campaign in that state."""
        unapplied = self.core.log.slice(self.core.applied_index + 1, self.core.commit_index)
        return any(entry.kind == CONFIGURATION for entry in unapplied)

    def unreachable(self, peer: str) -> None:
        """Report a failed send to `peer`. Skerry itself would detect the failure at the next heartbeat."""
        progress = self.core.progress.get(peer)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match + 1, progress.next)

    def transfer_leadership(self, successor: str) -> None:
        """Transfer leadership to `successor`, replacing any transfer to another replica.

        The peer probes the successor at once, whereas Skerry would wait for the next heartbeat. Until the response to
        that heartbeat, Skerry would also refuse a successor that has just received a snapshot. The peer does not.
        """
        core, transfer = self.core, self.core._transfer
        if core.configuration is None or successor not in core.configuration.voters:
            return
        if transfer.in_progress and transfer._targets != (successor,):
            self._abort_transfer()
        if progress := core.progress.get(successor):
            progress.catching_up = False
        self.step(TransferLeadership(self.now, 1, successor))
        if not transfer.in_progress:
            return
        self._ticks_led = 0
        if transfer._transferee is None:
            core._replication._send_heartbeat(successor, core.progress[successor])
            self.step(Tick(self.now))

    def _abort_transfer(self) -> None:
        """Abort the leadership transfer."""
        self.core._transfer.deadline_ns = self.now
        self.step(Tick(self.now))

    def tick(self) -> None:
        """Run one of the peer's ticks: a heartbeat interval on a leader, otherwise a third of an election timeout.

        The peer checks its quorum once per election timeout, and only with check-quorum. Writes that wait for
        `process_ready` must not make the disk look slow.
        """
        leads = self.core.role is Role.LEADER
        if leads:
            self._ticks_led += 1
            self.now += BEAT if self._ticks_led % ELECTION_TICKS or not self.check_quorum else ROUND
        else:
            self.now += T // ELECTION_TICKS
        self.core._state.now_ns = self.now  # calls into the core between steps depend on the time
        for write in self.core._state.unstable._inflight:
            write.started_ns = self.now
        self.core._state.unstable._refresh()
        if leads:
            self.step(Tick(self.now))
            if self.core._transfer.in_progress and self._ticks_led % ELECTION_TICKS == 0:
                self._abort_transfer()
            return
        armed = self.core._state.election_deadline_ns - 2 * T
        if self.now - armed >= self.timeout_ticks * (T // ELECTION_TICKS):
            self.campaign()

    # -- effects -------------------------------------------------------------------------------

    @property
    def has_ready(self) -> bool:
        """Whether there are queued effects or unreported state changes."""
        return bool(self.ready) or self._last_ready_state != (self._hard_state(), self._soft_state())

    def process_ready(self) -> None:
        """Report state changes, then write, send and apply."""
        hard, soft = self._hard_state(), self._soft_state()
        if hard != self._last_ready_state[0]:
            self.reported |= hard
        if soft != self._last_ready_state[1]:
            self.reported |= soft
        self._last_ready_state = hard, soft
        effects, self.ready = self.ready, []
        writes: list[Persist] = []
        held: list[Send] = []
        for effect in effects:
            if isinstance(effect, Persist):
                writes.append(effect)
            elif isinstance(effect, Send) and _waits_for_write(effect):
                held.append(effect)
            elif isinstance(effect, Send) and isinstance(
                effect.message, RaftMessage
            ):  # skip bootstrap and join messages
                self._post(self.name, effect.to, effect.message)
            elif isinstance(effect, SendChunk):
                self._post(self.name, effect.to, SnapshotChunk(effect.term, effect.snapshot, effect.offset, b""))
            elif isinstance(effect, ForwardedRequest) and effect.to == self.name:
                effect.run(self)
            elif isinstance(effect, ForwardedRequest):
                self._post(self.name, effect.to, effect)
            elif isinstance(effect, Apply):
                self.applying.append(effect.entries)
        if writes or held:
            self.writes.append((writes, held))
        if not self._async_writes:
            while self.writes:
                self.write()
            while self.applying:
                self.apply()

    def write(self) -> None:
        """Complete the oldest pending write and send its held messages."""
        writes, held = self.writes.popleft()
        for send in held:
            self._post(self.name, send.to, send.message)
        for write in writes:
            if write.base is not None:
                self._end = (write.base.term, write.base.index)
                self.stored = []
            if write.entries:
                kept = [entry for entry in self.stored if entry.index < write.entries[0].index]
                self.stored = [*kept, *write.entries]
                self._end = (write.entries[-1].term, write.entries[-1].index)
        if writes:
            self._done(Persisted(self.now, writes[-1].write, *self._end))

    def apply(self) -> None:
        """Apply the oldest batch of committed entries, and report any configuration in it."""
        entries = self.applying.popleft()
        for entry in entries:
            if entry.kind == CONFIGURATION:
                self._configured(decode_configuration(entry.data))
        if entries[-1].index > self.core.applied_index:
            self._done(ApplyDone(self.now, entries[-1].index))

    def _done(self, event: Persisted | ApplyDone) -> None:
        if self._async_writes:
            self._post(self.name, self.name, event)
        else:
            self.step(event)

    def _configured(self, configuration: Configuration) -> None:
        self._applied = configuration
        self.reported["config"] = describe_configuration(configuration)

    # -- reported state ------------------------------------------------------------------------

    def _hard_state(self) -> dict[str, Any]:
        core = self.core
        return {"term": core.term, "vote": number_of(core.voted_for), "commit": core.commit_index}

    def _soft_state(self) -> dict[str, Any]:
        return {"lead": number_of(self.core.leader), "role": str(self.core.role)}

    @property
    def state(self) -> dict[str, Any]:
        """The output of `raft-state`."""
        votes = member_role(self._applied, self.name, store_of(self.name)) is MemberRole.VOTER
        return self._soft_state() | {"term": self.core.term, "voter": votes}

    @property
    def known(self) -> dict[str, Any]:
        """The last reported value of each field, or the current value if none was reported."""
        config = describe_configuration(self._applied or NOBODY)
        return self._hard_state() | self.state | {"config": config} | self.reported


def _is_pre_vote(effect: Effect) -> bool:
    return isinstance(effect, Send) and isinstance(effect.message, VoteRequest) and effect.message.pre


def _waits_for_write(effect: Send) -> bool:
    """Return whether the peer holds this message for its write: true for responses, except those to heartbeats."""
    message = effect.message
    if isinstance(message, VoteRequest):
        return False
    refusal = isinstance(message, AppendReply) and not message.accepted
    return effect.after_persist or refusal or isinstance(message, VoteReply)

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
"""So far a leader's clock goes when theirs looks for its majority: who was not heard since the last time is too old."""
NAMES = tuple(sorted(f"n{number}" for number in range(1, 100)))

Files = dict[SnapshotId, Snapshot]


class ForwardedRequest(Struct):
    """What only a leader does, by the name that theirs has for it; `to` is whom it is passed on to."""

    kind: str
    run: Callable[[Node], None]
    to: str = ""


Mail = Message | ForwardedRequest | Persisted | ApplyDone
"""What is on its way: also what a replica's own storage threads tell it."""

Post = Callable[[str, str, Mail], None]


class _LongestTimeout:
    """The peer implementation counts timeouts in ticks, by `Node.tick`. Our own timeout never expires first."""

    def below(self, bound: int) -> int:
        return bound - 1

    def token(self, size_bytes: int) -> bytes:
        return bytes(size_bytes)


class Node:
    """One replica.

    `pre_vote`, `check_quorum`: theirs have neither unless they are told to; ours always have both.  `forgets`: theirs
    forget no leader while their reads rest on stickiness.  `restored`: it got a snapshot.  `stored`: the log on its
    disk, without what was compacted.  `configurations`: those that counted here, oldest first.  `inherited`: the end of
    the log that it began to lead with.
    """

    def __init__(self, name: str, options: dict[str, Any], snapshot: Snapshot | None, files: Files, post: Post) -> None:
        self.name = name
        self.pre_vote = options.get("prevote") == "true"
        self.check_quorum = options.get("checkquorum") == "true"
        self._writes_aside = options.get("async-storage-writes") == "true"
        self.forgets = options.get("read-only") != "lease-based"
        self.changes_checked = options.get("disable-conf-change-validation") != "true"
        self.restored = False
        self.inherited = 0
        self._ticks_led = 0
        self.configurations: list[Configuration] = []
        self.now = 0
        self.timeout_ticks = 2 * ELECTION_TICKS - 1
        self.told: dict[str, Any] = {"role": "follower", "term": 0, "config": "voters=()"}
        self._office = (Role.FOLLOWER, 0)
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
        self._deadline_ns = self.core._state.election_deadline_ns = 2 * T
        self._applied = decode_configuration(snapshot.header.configuration) if snapshot else None
        self._ready_told = self._hard_state(), self._soft_state()
        if snapshot is None:  # theirs takes a log from anyone; ours is told that it was named
            self.step(Received(0, "n1" if name != "n1" else "n2", Admission(store_of(name)), store_of("n1")))
        else:
            self.configurations.append(decode_configuration(snapshot.header.configuration))
            self._configured(self.configurations[0])

    # -- steps ---------------------------------------------------------------------------------

    def step(self, event: Event) -> None:
        """Let the core decide; what it wants done waits for the next `Ready`.

        Ours stands at once where it knows that waiting helps nobody; theirs waits for its ticks.  Followers are told at
        once there what is committed of their log; here by the next message, which is a heartbeat at the latest.
        """
        effects = self.core.step(event)
        for peer, one in self.core.progress.items():
            if one.commit_sent < min(
                self.core.commit_index, one.match if one.state is ProgressState.PROBE else one.next - 1
            ):
                self.core._replication._send_heartbeat(peer, one)
        effects += self.core._state.finish_step()
        effects.sort(key=lambda effect: isinstance(effect, Send) and isinstance(effect.message, TimeoutNow))
        if self.core._state.election_deadline_ns <= self.now:
            self.core._state.election_deadline_ns = self._deadline_ns
        self._deadline_ns = self.core._state.election_deadline_ns
        for effect in effects:
            if isinstance(effect, RoleChanged):
                if (effect.role, effect.term) != self._office:
                    self._office = effect.role, effect.term
                    self.timeout_ticks = 2 * ELECTION_TICKS - 1
                    if effect.role is not Role.PRE_CANDIDATE:
                        self._deadline_ns = self.core._state.election_deadline_ns = self.now + 2 * T
                    if effect.role is Role.LEADER:
                        self.inherited = self.core.last_index - 1
                        self._ticks_led = 0
                        self.now += ROUND if self.check_quorum else 0
                self.told |= {"role": str(effect.role), "term": effect.term}
            elif isinstance(effect, Reconfigured):
                self.configurations += [effect.configuration] if effect.configuration else []
            elif isinstance(effect, Restore):
                self.restored = True
                self._configured(decode_configuration(effect.snapshot.header.configuration))
            elif isinstance(effect, TakeChunk):  # the files are everybody's, so a transfer takes no time
                self.step(SnapshotReceived(self.now, self._files[effect.chunk.snapshot]))
            elif isinstance(effect, Persist | Send | SendChunk | Apply):
                self.ready.append(effect)

    def ask(self, request: ForwardedRequest) -> None:
        """Do it, or pass it on to the leader; where none is known it is lost."""
        if self.core.role is Role.LEADER:
            request.run(self)
        elif self.core.leader is not None:
            self.ready.append(replace(request, to=self.core.leader))

    def propose(self, data: bytes) -> None:
        """Take in a command."""
        self.step(Proposed(self.now, (Proposal(1, data),)))

    def receive(self, sender: str, message: Mail) -> None:
        """Step one message.

        Without check-quorum their voters do not stick to a leader, and with it they say nothing to whom they ignore.
        Who is behind in terms hears so from them only for a trial, or as a leader with check-quorum or pre-vote.
        """
        if isinstance(message, ForwardedRequest):
            self.ask(message)
            return
        if isinstance(message, Persisted | ApplyDone):
            self.step(replace(message, now_ns=self.now))
            return
        if isinstance(message, TimeoutNow) and self._changes_later:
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
        """Stand for election now.  Without pre-vote nobody is asked first, as if everybody had said yes.

        A sole voter of theirs asks itself, and is `alone` only when it has answered.
        """
        core = self.core
        if (
            core.role is Role.LEADER
            or not core.is_voter
            or self._changes_later
            or (alone and core.role is Role.CANDIDATE)
        ):
            return
        if self.pre_vote and core._state.halves == ((store_of(self.name),),) and not alone:
            self.told |= {"role": "pre-candidate", "term": core.term}
            self.ready.append(ForwardedRequest("MsgPreVoteResp", lambda node: node.campaign(alone=True), self.name))
            return
        core._elections.timeout()
        self.step(Tick(self.now))
        if not self.pre_vote and core.role is Role.PRE_CANDIDATE:
            self.ready = [each for each in self.ready if not _is_trial(each)]
            for peer in core._state.peers:
                if core.role is Role.PRE_CANDIDATE:
                    yes = VoteReply(core.term + 1, granted=True, pre=True)
                    self.step(Received(self.now, peer, yes, store_of(peer)))

    @property
    def _changes_later(self) -> bool:
        """Whether a committed configuration is not applied: it does not count yet there, so nobody stands meanwhile."""
        unapplied = self.core.log.slice(self.core.applied_index + 1, self.core.commit_index)
        return any(entry.kind == CONFIGURATION for entry in unapplied)

    def unreachable(self, peer: str) -> None:
        """A message to `peer` could not be sent; ours finds that out by the next heartbeat."""
        one = self.core.progress.get(peer)
        if one is not None and one.state is ProgressState.REPLICATE:
            one.become_probe(one.match + 1, one.next)

    def transfer_leadership(self, successor: str) -> None:
        """Let another replica lead.

        Theirs asks a successor at once what it lacks, where ours waits for a heartbeat; the last one named counts.
        """
        core, transfer = self.core, self.core._transfer
        if core.configuration is None or successor not in core.configuration.voters:
            return
        if transfer.in_progress and transfer._targets != (successor,):
            self._keep_office()
        self.step(TransferLeadership(self.now, 1, successor))
        if not transfer.in_progress:
            return
        self._ticks_led = 0
        if transfer._transferee is None:
            core._replication._send_heartbeat(successor, core.progress[successor])
            self.step(Tick(self.now))

    def _keep_office(self) -> None:
        """A hand-over is given up."""
        self.core._transfer.deadline_ns = self.now
        self.step(Tick(self.now))

    def tick(self) -> None:
        """One of their ticks: a heartbeat of a leader, a third of an election timeout for the others.

        Theirs looks for its majority at the end of a whole timeout, and only with check-quorum.  A write pending until
        `process_ready` is no sign of a slow disk.
        """
        leads = self.core.role is Role.LEADER
        if leads:
            self._ticks_led += 1
            self.now += BEAT if self._ticks_led % ELECTION_TICKS or not self.check_quorum else ROUND
        else:
            self.now += T // ELECTION_TICKS
        self.core._state.now_ns = self.now  # what is asked of the core between its steps depends on the time
        for write in self.core._state.unstable._inflight:
            write.started_ns = self.now
        self.core._state.unstable._refresh()
        if leads:
            self.step(Tick(self.now))
            if self.core._transfer.in_progress and self._ticks_led % ELECTION_TICKS == 0:
                self._keep_office()
            return
        armed = self.core._state.election_deadline_ns - 2 * T
        if self.now - armed >= self.timeout_ticks * (T // ELECTION_TICKS):
            self.campaign()

    # -- what a step wanted --------------------------------------------------------------------

    @property
    def has_ready(self) -> bool:
        """Whether there is anything to do or to say."""
        return bool(self.ready) or self._ready_told != (self._hard_state(), self._soft_state())

    def process_ready(self) -> None:
        """Tell what changed, write, send and apply."""
        hard, soft = self._hard_state(), self._soft_state()
        if hard != self._ready_told[0]:
            self.told |= hard
        if soft != self._ready_told[1]:
            self.told |= soft
        self._ready_told = hard, soft
        effects, self.ready = self.ready, []
        writes: list[Persist] = []
        held: list[Send] = []
        for effect in effects:
            if isinstance(effect, Persist):
                writes.append(effect)
            elif isinstance(effect, Send) and _waits(effect):
                held.append(effect)
            elif isinstance(effect, Send) and isinstance(effect.message, RaftMessage):  # nobody founds or joins here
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
        if not self._writes_aside:
            while self.writes:
                self.write()
            while self.applying:
                self.apply()

    def write(self) -> None:
        """The oldest write in flight is done, and what waited for it leaves."""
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
        """The oldest committed entries are applied; a configuration among them is told now."""
        entries = self.applying.popleft()
        for entry in entries:
            if entry.kind == CONFIGURATION:
                self._configured(decode_configuration(entry.data))
        if entries[-1].index > self.core.applied_index:
            self._done(ApplyDone(self.now, entries[-1].index))

    def _done(self, event: Persisted | ApplyDone) -> None:
        if self._writes_aside:
            self._post(self.name, self.name, event)
        else:
            self.step(event)

    def _configured(self, configuration: Configuration) -> None:
        self._applied = configuration
        self.told["config"] = describe_configuration(configuration)

    # -- words ---------------------------------------------------------------------------------

    def _hard_state(self) -> dict[str, Any]:
        core = self.core
        return {"term": core.term, "vote": number_of(core.voted_for), "commit": core.commit_index}

    def _soft_state(self) -> dict[str, Any]:
        return {"lead": number_of(self.core.leader), "role": str(self.core.role)}

    @property
    def state(self) -> dict[str, Any]:
        """What `raft-state` says."""
        votes = member_role(self._applied, self.name, store_of(self.name)) is MemberRole.VOTER
        return self._soft_state() | {"term": self.core.term, "voter": votes}

    @property
    def known(self) -> dict[str, Any]:
        """What was told last, and what is so now where nothing was told yet."""
        config = describe_configuration(self._applied or NOBODY)
        return self._hard_state() | self.state | {"config": config} | self.told


def _is_trial(effect: Effect) -> bool:
    return isinstance(effect, Send) and isinstance(effect.message, VoteRequest) and effect.message.pre


def _waits(effect: Send) -> bool:
    """Whether theirs sends this when its write is done: answers, but not those to heartbeats, nor requests."""
    message = effect.message
    if isinstance(message, VoteRequest):
        return False
    refusal = isinstance(message, AppendReply) and not message.accepted
    return effect.after_persist or refusal or isinstance(message, VoteReply)

"""One member of the model-checked cluster: a production core, its disk and its writes in flight.

This module applies events to a member, checks the invariants that concern it alone, and reduces it to a hashable
fingerprint. Every field of the core is part of the fingerprint unless it is excluded here, so a new field can add
states but never hide one.

Three abstractions keep the state space small:

- Time: any timer may fire at any moment, so the clock and all timers are reset after each event.
- Crashes: a crash and its restart are one event, which loses the writes in flight and the messages held for them.
- Symmetry: each member calls itself n1, the next n2 and the previous n3. Rotating the ring then changes no member's
  state, and mirroring only swaps n2 and n3.
"""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import ProtocolViolation
from raft.core.core import Core
from raft.core.events import (
    Committed,
    Effect,
    Event,
    Persist,
    Persisted,
    Proposal,
    Proposed,
    Received,
    Role,
    RoleChanged,
    Send,
    Tick,
    TransferLeadership,
)
from raft.core.lag import LagTimer
from raft.core.log import Log
from raft.core.state import NEVER_NS, CoreConfig, Recovered
from raft.messages import (
    CONFIGURATION,
    AppendReply,
    Configuration,
    Entry,
    HardState,
    Message,
    VoteReply,
    VoteRequest,
    encode_configuration,
)

SELF, NEXT, PREVIOUS = "n1", "n2", "n3"
NAMES = (SELF, NEXT, PREVIOUS)
STORES = {name: f"{number:032x}" for number, name in enumerate(NAMES, 1)}

T_NS = 160
"""The election timeout. Any multiple of 16 would do."""

_CONSTANT = frozenset({"config", "rng", "halves", "members", "peers", "configurations", "snapshot", "effects"})
"""Fields of `State` that are constant while the membership is fixed, which `normalize` asserts."""

_SWAPPED = {NEXT: PREVIOUS, PREVIOUS: NEXT, STORES[NEXT]: STORES[PREVIOUS], STORES[PREVIOUS]: STORES[NEXT]}
_VALUES = (int, str, bytes, bool, type(None), Struct, Enum, tuple)

Fingerprint = Any
"""Nested tuples and frozen sets of plain values."""

CONFIG = CoreConfig(
    id=SELF,
    store_id=STORES[SELF],
    peers=NAMES,
    election_timeout_ns=T_NS,
    election_timeout_ns_max=T_NS,
    max_message_bytes=1,
    max_inflight_messages=2,
)
"""One entry per message, so that each replication step is a separate event."""

FIRST_ENTRY = Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, STORES)))

ELECTED = "a leader was elected"
OVERWRITTEN = "an entry was overwritten"
OVERWRITTEN_IN_FLIGHT = "an entry was overwritten with a write in flight"
LOST = "a crash lost unsynced writes"
WRITE_UNREPORTED = "a crash hid that a write was done"
COMMITTED = "a commit index rose"
DEPOSED = "a leader stepped down"
APPEND_REJECTED = "an Append was rejected"


class LongestRng:
    """An RNG that always picks the longest election timeout, so that stickiness expires first."""

    def below(self, bound: int) -> int:
        """Return the largest possible value."""
        return bound - 1

    def token(self, size_bytes: int) -> bytes:
        """Fail, because the model never bootstraps a cluster."""
        raise AssertionError("an identity was drawn")


# -- copies --------------------------------------------------------------------------------------


def clone(core: Core) -> Core:
    """Return a deep copy of a core that shares only immutable values."""
    copied: Core = _clone(core, {})
    return copied


def _clone(value: Any, done: dict[int, Any]) -> Any:
    if isinstance(value, _VALUES):
        return value
    if isinstance(value, list):
        return [_clone(element, done) for element in value]
    if isinstance(value, dict):
        return {key: _clone(element, done) for key, element in value.items()}
    if isinstance(value, deque):
        return deque([_clone(element, done) for element in value])
    known = done.get(id(value))
    if known is not None:
        return known
    duplicate = done[id(value)] = value.__class__.__new__(value.__class__)
    for name in _fields(value):
        attribute = getattr(value, name)
        setattr(duplicate, name, attribute if name in _CONSTANT and name != "effects" else _clone(attribute, done))
    return duplicate


def _fields(value: Any) -> list[str]:
    return list(getattr(value, "__slots__", None) or value.__dict__)


# -- time ----------------------------------------------------------------------------------------


def normalize(core: Core, config: CoreConfig) -> None:
    """Reset the clock to zero and every timer to its full length, and renumber the writes in flight from 1."""
    state, replication = core._state, core._replication
    assert state.config is config, "every member is configured alike"
    assert state.configurations.index == 1, "the model has no membership changes"
    assert not replication.sequence, "the model has no reads"
    is_leader = state.role is Role.LEADER
    state.leader_heard_ns = 0 if state.leader_is_active() else -NEVER_NS
    state.now_ns, state.election_deadline_ns = 0, 2 * T_NS
    state.lag_timer, state.leader_commit_index = LagTimer(), 0  # only this timer reads the index
    state._last_write_ns = 0
    announces = is_leader and replication.commit_deadline_ns != NEVER_NS
    replication.heartbeat_deadline_ns = T_NS // 4 if is_leader else NEVER_NS
    replication.commit_deadline_ns = T_NS // 16 if announces else NEVER_NS
    replication._check_quorum_deadline_ns = T_NS if is_leader else NEVER_NS
    replication._burst_until_ns = 0
    replication._cached = None
    if core._transfer.in_progress:
        core._transfer.deadline_ns = T_NS
    for progress in state.progress.values():
        progress.heard_ns = 0
    unstable = state.unstable
    done = unstable._inflight[0].number - 1 if unstable._inflight else unstable._number
    unstable._number -= done
    for write in unstable._inflight:
        write.number -= done
        write.started_ns = 0


# -- fingerprints --------------------------------------------------------------------------------


def freeze(value: Any) -> Fingerprint:
    """Convert everything reachable from `value` into a hashable, comparable form."""
    return _freeze(value, set())


def _freeze(value: Any, done: set[int]) -> Fingerprint:
    if isinstance(value, HardState):
        return ("voted", value.term, value.voted_for)
    if isinstance(value, tuple):
        return tuple([_freeze(element, done) for element in value])
    if isinstance(value, _VALUES):
        return value
    if isinstance(value, list | deque):
        return tuple([_freeze(element, done) for element in value])
    if isinstance(value, dict):
        return frozenset([(key, _freeze(element, done)) for key, element in value.items()])
    if id(value) in done:
        return "seen"
    done.add(id(value))
    return tuple([_freeze(getattr(value, name), done) for name in _fields(value) if name not in _CONSTANT])


def mirrored(frozen: Fingerprint) -> Fingerprint:
    """Return the fingerprint with the two other members swapped."""
    if isinstance(frozen, str):
        return _SWAPPED.get(frozen, frozen)
    if isinstance(frozen, tuple):
        return tuple([mirrored(element) for element in frozen])
    if isinstance(frozen, frozenset):
        return frozenset([mirrored(element) for element in frozen])
    return frozen


class InvariantViolation(Exception):
    """An invariant does not hold."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text


class History(Struct, frozen=True):
    """A member's externally visible history, which survives crashes.

    Attributes:
        term: The highest term it sent in a message.
        voted: The last vote it sent, as (term, candidate).
        elected_terms: The terms in which it was elected.
        committed: Prefix hashes of all entries it ever considered committed, from index 1.
        leader_commits: The last (term, index, prefix hash) that it committed in each term it led.
    """

    term: int = 1
    voted: tuple[int, str] = (0, "")
    elected_terms: tuple[int, ...] = ()
    committed: tuple[int, ...] = ()
    leader_commits: tuple[tuple[int, int, int], ...] = ()


class Member:
    """A member's state between two events. The event methods modify it, so call them on a copy."""

    def __init__(self) -> None:
        self.hard_state = HardState(1, None)
        self.disk: tuple[Entry, ...] = (FIRST_ENTRY,)
        self.writes: list[Persist] = []
        self.held: list[tuple[int, str, Message]] = []
        self.history = History()
        self.core = self._recovered()
        self.sent: list[tuple[str, Message]] = []
        self.facts: list[str] = []

    def copy(self) -> Member:
        """Return an independent copy."""
        duplicate = Member.__new__(Member)
        duplicate.hard_state, duplicate.disk, duplicate.history = self.hard_state, self.disk, self.history
        duplicate.writes, duplicate.held = self.writes[:], self.held[:]
        duplicate.core = clone(self.core)
        duplicate.sent, duplicate.facts = [], []
        return duplicate

    def frozen(self) -> Fingerprint:
        """Return a fingerprint of everything that affects future behaviour or the invariants."""
        writes = [(write.write, write.hard_state, write.entries) for write in self.writes]
        history = self.history
        seen = (history.term, history.voted, history.elected_terms, history.committed, history.leader_commits)
        return freeze((self.core, self.hard_state, self.disk, writes, self.held, seen))

    # -- events --------------------------------------------------------------------------------

    def receive(self, sender: str, message: Message) -> None:
        """Deliver a message."""
        self._step(Received(0, sender, message, STORES[sender]))

    def timeout(self) -> None:
        """Expire the election timeout."""
        self._step(Tick(2 * T_NS))

    def silence(self) -> None:
        """Expire leader stickiness, but not the election timeout."""
        self._step(Tick(T_NS))

    def announce(self) -> None:
        """Fire the leader's timer for announcing a commit."""
        self._step(Tick(T_NS // 16))

    def beat(self) -> None:
        """Fire the leader's heartbeat timer."""
        self._step(Tick(T_NS // 4))

    def resign(self) -> None:
        """Expire check-quorum, so that the leader steps down."""
        self._step(Tick(T_NS))

    def propose(self) -> None:
        """Propose a command."""
        self._step(Proposed(0, (Proposal(1, b"x"),)))

    def transfer_leadership(self, to: str) -> None:
        """Request a leadership transfer to `to`."""
        self._step(TransferLeadership(0, 1, to))

    def persist(self) -> None:
        """Complete the oldest write in flight and notify the core."""
        write = self._write()
        last = self.disk[-1]
        ready = [(to, message) for number, to, message in self.held if number <= write.write]
        self.held = [held for held in self.held if held[0] > write.write]
        self._step(Persisted(0, write.write, last.term, last.index))
        for to, message in ready:
            self._release(to, message)

    def crash(self, *, written: bool = False) -> None:
        """Crash and restart. If `written`, the oldest write reached the disk but the core was not notified."""
        if written:
            self._write()
            self.facts.append(WRITE_UNREPORTED)
        if self.writes:
            self.facts.append(LOST)
        self.writes, self.held = [], []
        self.core = self._recovered()
        if self.core.term < self.history.term:
            raise InvariantViolation(
                "term-persistence", f"it sent term {self.history.term} but restarted in {self.core.term}"
            )

    def _recovered(self) -> Core:
        core = Core(CONFIG, Recovered(self.hard_state, self.disk), LongestRng(), 0)
        normalize(core, CONFIG)
        return core

    def _write(self) -> Persist:
        write = self.writes.pop(0)
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.entries:
            self.disk = self.disk[: write.entries[0].index - 1] + write.entries
        return write

    # -- effects -------------------------------------------------------------------------------

    def _step(self, event: Event) -> None:
        core = self.core
        led = core.role is Role.LEADER and core.term
        before = core.last_index
        try:
            effects = core.step(event)
        except ProtocolViolation as error:
            raise InvariantViolation("no-protocol-violation", str(error)) from error
        except AssertionError as error:
            raise InvariantViolation("assertion", str(error)) from error
        for effect in effects:
            self._execute(effect, before, led)
        normalize(core, CONFIG)
        self._renumber()

    def _renumber(self) -> None:
        """Renumber the writes in flight from 1, as `normalize` did in the core."""
        if self.writes and (done := self.writes[0].write - 1):
            self.writes = [replace(write, write=write.write - done) for write in self.writes]
            self.held = [(number - done, to, message) for number, to, message in self.held]

    def _execute(self, effect: Effect, before: int, led: int) -> None:
        match effect:
            case Persist():
                if effect.entries and effect.entries[0].index <= before:
                    self.facts.append(OVERWRITTEN_IN_FLIGHT if self.writes else OVERWRITTEN)
                self.writes.append(effect)
            case Send(to=to, message=message, after_persist=waits):
                if waits and self.writes:
                    self.held.append((self.writes[-1].write, to, message))
                else:
                    self._release(to, message)
            case RoleChanged(role=role, term=term):
                self._role_changed(role, term, led)
            case Committed():
                self._committed(effect)
            case _:
                pass

    def _role_changed(self, role: Role, term: int, led: int) -> None:
        if role is Role.LEADER:
            self.facts.append(ELECTED)
            self.history = replace(self.history, elected_terms=(*self.history.elected_terms, term))
        elif led:
            self.facts.append(DEPOSED)

    def _committed(self, effect: Committed) -> None:
        core, known = self.core, self.history
        self.facts.append(COMMITTED)
        hashes = tuple([core.log.hash_at(index) for index in range(1, effect.last + 1)])
        length = min(len(hashes), len(known.committed))
        if hashes[:length] != known.committed[:length]:
            raise InvariantViolation("state-machine-safety", f"the committed entries up to {effect.last} have changed")
        if core.role is Role.LEADER:
            if core.log.term_at(effect.last) != core.term:
                raise InvariantViolation(
                    "commit-own-term", f"entry {effect.last} was committed by counting, and is of an old term"
                )
            counted = tuple([commit for commit in known.leader_commits if commit[0] != core.term])
            known = replace(known, leader_commits=(*counted, (core.term, effect.last, hashes[-1])))
        self.history = replace(known, committed=max(hashes, known.committed, key=len))

    # -- durability checks --

    def _release(self, to: str, message: Message) -> None:
        """Send a message, checking that the term, vote or entries it reports are on disk (Figure 2)."""
        self.sent.append((to, message))
        match message:
            case VoteRequest(pre=True) | VoteReply(pre=True):
                return
            case VoteRequest(term=term):
                self._check_vote(term, SELF)
            case VoteReply(term=term, granted=True):
                self._check_vote(term, to)
            case AppendReply(accepted=True):
                self._check_ack(message)
            case _:
                pass
        term = getattr(message, "term", 0)
        if term > self.hard_state.term:
            raise InvariantViolation("term-persistence", f"it sends term {term} but has {self.hard_state.term} on disk")
        if term > self.history.term:
            self.history = replace(self.history, term=term)
        if isinstance(message, AppendReply) and not message.accepted:
            self.facts.append(APPEND_REJECTED)

    def _check_vote(self, term: int, candidate: str) -> None:
        before, voted = self.history.voted
        if before == term and voted != candidate:
            raise InvariantViolation("vote-once", f"it votes for two candidates in term {term}")
        if self.hard_state != HardState(term, candidate) and self.hard_state.term <= term:
            raise InvariantViolation("vote-persistence", f"its vote in term {term} is sent before it is on disk")
        if term > before:
            self.history = replace(self.history, voted=(term, candidate))

    def _check_ack(self, reply: AppendReply) -> None:
        """Check that acknowledged entries are on disk. Contents are compared only for replies of the current term."""
        match, log, disk = reply.match_index, self.core.log, self.disk
        current = reply.term == self.core.term and 0 < match <= log.last_index
        if match > len(disk) or (current and disk[match - 1] != log.entry(match)):
            raise InvariantViolation("acknowledged-durably", f"it acknowledges {match} before it is on disk")


def durable_hashes(member: Member) -> tuple[int, ...]:
    """Return the prefix hashes of the entries on disk, from index 1."""
    log = Log(member.disk)
    return tuple([log.hash_at(index) for index in range(1, log.last_index + 1)])

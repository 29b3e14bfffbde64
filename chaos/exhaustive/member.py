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

from msgspec import Struct
from msgspec.structs import replace

from chaos.exhaustive.timeless import NAMES, SELF, STORES, T_NS, Frozen, LongestDice, clone, freeze, rest
from raft.core import Core, CoreConfig, Recovered
from raft.effects import Committed, Effect, Persist, Role, RoleChanged, Send
from raft.errors import ProtocolViolation
from raft.events import Event, HandOver, Persisted, Proposal, Proposed, Received, Tick
from raft.log import Log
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

FIRST = Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, STORES)))


class Violated(Exception):
    """An invariant does not hold."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text


class Remembered(Struct, frozen=True):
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
    led: tuple[int, ...] = ()
    committed: tuple[int, ...] = ()
    counted: tuple[tuple[int, int, int], ...] = ()


ELECTED = "a leader was elected"
OVERWRITTEN = "an entry was overwritten"
OVERWRITTEN_IN_FLIGHT = "an entry was overwritten with a write in flight"
LOST = "a crash lost what was not synced"
UNHEARD = "a crash hid that a write was done"
COMMITTED = "a commit index rose"
DEPOSED = "a leader stepped down"
REFUSED = "an Append was refused"


class Member:
    """A member's state between two events. The event methods modify it, so call them on a copy."""

    def __init__(self) -> None:
        self.hard_state = HardState(1, None)
        self.disk: tuple[Entry, ...] = (FIRST,)
        self.writes: list[Persist] = []
        self.held: list[tuple[int, str, Message]] = []
        self.remembered = Remembered()
        self.core = self._recovered()
        self.sent: list[tuple[str, Message]] = []
        self.facts: list[str] = []

    def copy(self) -> Member:
        """Return an independent copy."""
        twin = Member.__new__(Member)
        twin.hard_state, twin.disk, twin.remembered = self.hard_state, self.disk, self.remembered
        twin.writes, twin.held = self.writes[:], self.held[:]
        twin.core = clone(self.core)
        twin.sent, twin.facts = [], []
        return twin

    def frozen(self) -> Frozen:
        """Return a fingerprint of everything that affects future behaviour or the invariants."""
        writes = [(write.write, write.hard_state, write.entries) for write in self.writes]
        remembered = self.remembered
        seen = (remembered.term, remembered.voted, remembered.led, remembered.committed, remembered.counted)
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

    def hand_over(self, to: str) -> None:
        """Request a leadership transfer to `to`."""
        self._step(HandOver(0, 1, to))

    def persist(self) -> None:
        """Complete the oldest write in flight and notify the core."""
        write = self._write()
        last = self.disk[-1]
        ready = [(to, message) for number, to, message in self.held if number <= write.write]
        self.held = [each for each in self.held if each[0] > write.write]
        self._step(Persisted(0, write.write, last.term, last.index))
        for to, message in ready:
            self._release(to, message)

    def crash(self, *, written: bool = False) -> None:
        """Crash and restart. If `written`, the oldest write reached the disk but the core was not notified."""
        if written:
            self._write()
            self.facts.append(UNHEARD)
        if self.writes:
            self.facts.append(LOST)
        self.writes, self.held = [], []
        self.core = self._recovered()
        if self.core.term < self.remembered.term:
            raise Violated("term-persistence", f"it sent term {self.remembered.term} but restarted in {self.core.term}")

    def _recovered(self) -> Core:
        core = Core(CONFIG, Recovered(self.hard_state, self.disk), LongestDice(), 0)
        rest(core, CONFIG)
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
            raise Violated("no-peer-is-wrong", str(error)) from error
        except AssertionError as error:
            raise Violated("assertion", str(error)) from error
        for effect in effects:
            self._carry_out(effect, before, led)
        rest(core, CONFIG)
        self._renumber()

    def _renumber(self) -> None:
        """Renumber the writes in flight from 1, as `normalize` did in the core."""
        if self.writes and (done := self.writes[0].write - 1):
            self.writes = [replace(write, write=write.write - done) for write in self.writes]
            self.held = [(number - done, to, message) for number, to, message in self.held]

    def _carry_out(self, effect: Effect, before: int, led: int) -> None:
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
            self.remembered = replace(self.remembered, led=(*self.remembered.led, term))
        elif led:
            self.facts.append(DEPOSED)

    def _committed(self, rise: Committed) -> None:
        core, known = self.core, self.remembered
        self.facts.append(COMMITTED)
        told = tuple([core.log.hash_at(index) for index in range(1, rise.last + 1)])
        length = min(len(told), len(known.committed))
        if told[:length] != known.committed[:length]:
            raise Violated("state-machine-safety", f"the committed entries up to {rise.last} have changed")
        if core.role is Role.LEADER:
            if core.log.term_at(rise.last) != core.term:
                raise Violated("commit-own-term", f"entry {rise.last} was committed by counting, and is of an old term")
            counted = tuple([each for each in known.counted if each[0] != core.term])
            known = replace(known, counted=(*counted, (core.term, rise.last, told[-1])))
        self.remembered = replace(known, committed=max(told, known.committed, key=len))

    # -- durability checks --

    def _release(self, to: str, message: Message) -> None:
        """Send a message, checking that the term, vote or entries it reports are on disk (Figure 2)."""
        self.sent.append((to, message))
        match message:
            case VoteRequest(pre=True) | VoteReply(pre=True):
                return
            case VoteRequest(term=term):
                self._promise(term, SELF)
            case VoteReply(term=term, granted=True):
                self._promise(term, to)
            case AppendReply(accepted=True):
                self._acknowledge(message)
            case _:
                pass
        term = getattr(message, "term", 0)
        if term > self.hard_state.term:
            raise Violated("term-persistence", f"it sends term {term} but has {self.hard_state.term} on disk")
        if term > self.remembered.term:
            self.remembered = replace(self.remembered, term=term)
        if isinstance(message, AppendReply) and not message.accepted:
            self.facts.append(REFUSED)

    def _promise(self, term: int, candidate: str) -> None:
        before, voted = self.remembered.voted
        if before == term and voted != candidate:
            raise Violated("vote-once", f"it votes for two candidates in term {term}")
        if self.hard_state != HardState(term, candidate) and self.hard_state.term <= term:
            raise Violated("vote-persistence", f"its vote in term {term} is sent before it is on disk")
        if term > before:
            self.remembered = replace(self.remembered, voted=(term, candidate))

    def _acknowledge(self, reply: AppendReply) -> None:
        """Check that acknowledged entries are on disk. Contents are compared only for replies of the current term."""
        match, log, disk = reply.match_index, self.core.log, self.disk
        current = reply.term == self.core.term and 0 < match <= log.last_index
        if match > len(disk) or (current and disk[match - 1] != log.entry(match)):
            raise Violated("acknowledged-durably", f"it acknowledges {match} before it is on disk")


def durable_hashes(member: Member) -> tuple[int, ...]:
    """Return the prefix hashes of the entries on disk, from index 1."""
    log = Log(member.disk)
    return tuple([log.hash_at(index) for index in range(1, log.last_index + 1)])

"""The model checker's state space: scopes, the encoding of cluster states, and their successors.

The three members form a ring. A slot is one member's state plus its messages in flight to its two neighbours. A cluster
state packs three slot numbers and the used-up budgets into one integer. Of the six states that differ only in member
names, the smallest integer represents all.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from raft.core.events import Role
from raft.core.state import NEVER_NS
from raft.messages import COMMAND, Message
from tools.modelcheck.invariants import View, view_of
from tools.modelcheck.member import NEXT, PREVIOUS, Fingerprint, InvariantViolation, Member, mirrored


class Scope(Struct, frozen=True, kw_only=True):
    """The bounds of one exploration.

    Attributes:
        begins_with: Moves that lead from an idle cluster in term 1 to the initial state.
        terms_max: The highest term.
        timeouts_max, beats_max: Maximum election timeouts and heartbeats.
        commands_max: Maximum commands per log, not counting no-ops.
        crashes_max, duplicates_max, losses_max: Maximum crashes, duplicated messages and lost messages.
        link_max: Maximum messages in flight per direction between two members. Further messages are lost.
        silence: Whether leader stickiness may expire before the member's own election timeout.
        transfers: Whether leaders may transfer leadership.
    """

    terms_max: int
    begins_with: tuple[str, ...] = ()
    timeouts_max: int = 7
    beats_max: int = 0
    commands_max: int = 0
    crashes_max: int = 0
    duplicates_max: int = 0
    losses_max: int = 0
    link_max: int = 2
    silence: bool = True
    transfers: bool = False


N1_LEADS = (
    "timeout n1",
    "deliver n1->n2 pre-vote request, term 2, log ends 1@1",
    "lose n1->n3 pre-vote request, term 2, log ends 1@1",
    "deliver n2->n1 pre-vote granted, term 2",
    "persist n1",
    "lose n1->n3 vote request, term 2, log ends 1@1",
    "deliver n1->n2 vote request, term 2, log ends 1@1",
    "persist n2",
    "deliver n2->n1 vote granted, term 2",
)
"""n1 was just elected in term 2. Its no-op is not on disk yet, and n3 has received nothing."""

FIGURE_8 = (
    *N1_LEADS,
    "persist n1",
    "lose n1->n2 append, term 2, after 1@1, commit 0: 2@2 no-op",
    "lose n1->n3 append, term 2, after 1@1, commit 0: 2@2 no-op",
    "timeout n3",
    "lose n3->n1 pre-vote request, term 2, log ends 1@1",
    "deliver n3->n2 pre-vote request, term 2, log ends 1@1",
    "deliver n2->n3 pre-vote rejected, term 2",
    "persist n3",
    "timeout n3",
    "lose n3->n1 pre-vote request, term 3, log ends 1@1",
    "deliver n3->n2 pre-vote request, term 3, log ends 1@1",
    "deliver n2->n3 pre-vote granted, term 3",
    "persist n3",
    "lose n3->n1 vote request, term 3, log ends 1@1",
    "deliver n3->n2 vote request, term 3, log ends 1@1",
    "persist n2",
    "deliver n2->n3 vote granted, term 3",
    "persist n3",
    "lose n3->n1 append, term 3, after 1@1, commit 0: 2@3 no-op",
    "lose n3->n2 append, term 3, after 1@1, commit 0: 2@3 no-op",
)
"""Figure 8 (b) with three members: n1 led term 2 and n3 leads term 3, each with its own entry 2."""

SCOPES = {
    "candidacy": Scope(terms_max=2, timeouts_max=1, crashes_max=1, duplicates_max=1, losses_max=1),
    "rivals": Scope(terms_max=2, timeouts_max=2, crashes_max=1, link_max=1, silence=False),
    "replication": Scope(
        begins_with=N1_LEADS, terms_max=2, timeouts_max=0, commands_max=1, crashes_max=1, duplicates_max=1
    ),
    "succession": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=1, crashes_max=1, link_max=1),
    "succession-two-crashes": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=1, crashes_max=2, link_max=1),
    "transfer": Scope(begins_with=N1_LEADS, terms_max=3, timeouts_max=0, crashes_max=1, link_max=1, transfers=True),
    "figure-8": Scope(begins_with=FIGURE_8, terms_max=4, timeouts_max=1, crashes_max=1, link_max=1, silence=False),
    "open": Scope(terms_max=3, beats_max=7, commands_max=2, crashes_max=2, duplicates_max=1, losses_max=1, link_max=4),
}
"""The named scopes. All but `open` can be explored completely."""

DEFAULT_SCOPE = "succession-two-crashes"
"""The default scope, which has more than a million states."""

Event = tuple[str, int, int]
"""A local event: (name, ring distance of the peer, message number). Unused fields are 0."""

_PEER_AT_DISTANCE = {1: NEXT, 2: PREVIOUS}


class Outcome(Struct, frozen=True):
    """The result of a local event: the new state, the messages sent to each neighbour, and coverage facts."""

    state: int
    to_next: tuple[int, ...]
    to_previous: tuple[int, ...]
    facts: tuple[str, ...]
    violated: InvariantViolation | None = None


class MemberStates:
    """Number the distinct member states and memoize their transitions.

    A million cluster states contain only a few thousand member states, and a lookup is a hundred times faster than
    stepping a core. A state and its mirror image share one core.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._numbers: dict[Fingerprint, int] = {}
        self._members: list[Member | None] = []
        self._mirrors: list[int] = []
        self._events: list[tuple[Event, ...] | None] = []
        self._outcomes: dict[tuple[int, Event], Outcome | None] = {}
        self._message_numbers: dict[Message, int] = {}
        self.messages: list[Message] = []
        self.views: list[View] = []
        self.steps = 0

    def __len__(self) -> int:
        return len(self._numbers)

    def add(self, member: Member) -> int:
        """Return the number of this member's state, registering it if it is new."""
        frozen = member.frozen()
        known = self._numbers.get(frozen)
        if known is not None:
            return known
        image = mirrored(frozen)
        number = self._new(frozen, member, view_of(member))
        if image == frozen:
            self._mirrors.append(number)
        else:
            self._mirrors.append(number + 1)
            self._new(image, None, self.views[number])
            self._mirrors.append(number)
        return number

    def _new(self, frozen: Fingerprint, member: Member | None, view: View) -> int:
        number = self._numbers[frozen] = len(self._members)
        self._members.append(member)
        self._events.append(None)
        self.views.append(view)
        return number

    def mirror_of(self, number: int) -> int:
        """Return the number of the state's mirror image."""
        return self._mirrors[number]

    def events(self, number: int) -> tuple[Event, ...]:
        """Return the events that can happen in this state without receiving a message."""
        known = self._events[number]
        if known is None:
            member = self._members[number] or self._members[self._mirrors[number]]
            assert member is not None, "either a state or its mirror image has a core"
            found: list[Event] = [(name, 0, 0) for name in _enabled_events(member, self._scope)]
            if self._scope.transfers and member.core.role is Role.LEADER and not member.core._transfer.in_progress:
                found += [("transfer", 1, 0), ("transfer", 2, 0)]
            known = self._events[number] = tuple(found)
        return known

    def outcome(self, number: int, event: Event) -> Outcome | None:
        """Return the result of an event in a state, or None if it leaves the scope."""
        key = (number, event)
        if key in self._outcomes:
            return self._outcomes[key]
        if self._members[number] is None:
            name, sender, message = event
            found = self._mirrored(self.outcome(self._mirrors[number], (name, sender and 3 - sender, message)))
        else:
            found = self._compute(number, event)
        self._outcomes[key] = found
        return found

    def _mirrored(self, outcome: Outcome | None) -> Outcome | None:
        if outcome is None:
            return None
        state = self._mirrors[outcome.state] if outcome.violated is None else outcome.state
        return Outcome(state, outcome.to_previous, outcome.to_next, outcome.facts, outcome.violated)

    def _compute(self, number: int, event: Event) -> Outcome | None:
        self.steps += 1
        original = self._members[number]
        assert original is not None, "a mirror image has no core"
        member = original.copy()
        violated = None
        try:
            self._apply_event(member, event)
        except InvariantViolation as error:
            violated = error
        if member.core.term > self._scope.terms_max:
            return None
        state = number if violated else self.add(member)
        to_next = tuple([self.message_number(message) for to, message in member.sent if to == NEXT])
        to_previous = tuple([self.message_number(message) for to, message in member.sent if to == PREVIOUS])
        return Outcome(state, to_next, to_previous, tuple(member.facts), violated)

    def _apply_event(self, member: Member, event: Event) -> None:
        name, sender, message = event
        if name == "receive":
            member.receive(_PEER_AT_DISTANCE[sender], self.messages[message])
        elif name == "transfer":
            member.transfer_leadership(_PEER_AT_DISTANCE[sender])
        elif name == "crash after a write":
            member.crash(written=True)
        else:
            getattr(member, name)()

    def message_number(self, message: Message) -> int:
        """Return the number of a message, registering it if it is new."""
        known = self._message_numbers.get(message)
        if known is None:
            known = self._message_numbers[message] = len(self.messages)
            self.messages.append(message)
        return known


def _enabled_events(member: Member, scope: Scope) -> list[str]:
    core = member.core
    found = []
    if member.writes:
        found += ["persist", "crash after a write"]
    found.append("crash")
    if core.role is not Role.LEADER:
        if core.term < scope.terms_max:
            found.append("timeout")
            if scope.silence and core._state.leader_is_active():
                found.append("silence")
        return found
    found += ["resign", "beat"]
    if core._replication.commit_deadline_ns != NEVER_NS:
        found.append("announce")
    commands = [entry for entry in core.log.slice(1, core.last_index) if entry.kind == COMMAND]
    if len(commands) < scope.commands_max:
        found.append("propose")
    return found


Slot = tuple[int, tuple[int, ...], tuple[int, ...]]
"""A member's state number and its sorted messages in flight to the next and the previous member."""

Ring = tuple[int, int, int]
Spent = int
"""How much of each bound is used up: three bits for each entry of `_COUNTED`."""

Move = tuple[int, str, Event]
"""A transition: (member 0 to 2, fate of the message, event).

A `kept` message stays in flight to be delivered again. A `lost` message is dropped and the event does not happen.
"""

_BITS = 26
_COUNTED = ("crash", "kept", "lost", "timeout", "beat")
_SPENT_BITS = 3 * len(_COUNTED)
_ONE = {name: 1 << 3 * number for number, name in enumerate(_COUNTED)}
_COST = {**_ONE, "crash after a write": _ONE["crash"], "announce": _ONE["beat"]}
_NOTHING = Outcome(-1, (), (), ())


class StateSpace:
    """The cluster states of one scope."""

    def __init__(self, scope: Scope) -> None:
        self._bounds = bounds_of(scope)
        self._link_max = scope.link_max
        self.member_states = MemberStates(scope)
        self._numbers: dict[Slot, int] = {}
        self.slots: list[Slot] = []
        self._mirrors: list[int] = []
        first = self.slot_number((self.member_states.add(Member()), (), ()))
        self.first: tuple[Ring, Spent] = ((first, first, first), 0)

    @contextmanager
    def without_bounds(self) -> Iterator[None]:
        """Ignore the scope's budgets for the duration of the block."""
        bounds, self._bounds = self._bounds, (1 << _SPENT_BITS) - 1
        yield
        self._bounds = bounds

    def slot_number(self, slot: Slot) -> int:
        """Return the number of a slot, registering it if it is new."""
        known = self._numbers.get(slot)
        if known is None:
            known = self._numbers[slot] = len(self.slots)
            self.slots.append(slot)
            self._mirrors.append(-1)
            assert known < 1 << _BITS, "too many slots to encode in a state"
        return known

    def mirror(self, number: int) -> int:
        """Return the number of the slot with its two neighbours swapped."""
        known = self._mirrors[number]
        if known < 0:
            state, to_next, to_previous = self.slots[number]
            known = self.slot_number((self.member_states.mirror_of(state), to_previous, to_next))
            self._mirrors[number], self._mirrors[known] = known, number
        return known

    def key(self, ring: Ring, spent: Spent) -> int:
        """Return the canonical integer shared by all states that differ only in member names."""
        one, two, three = ring
        mirrors = self._mirrors
        a, b, c = mirrors[one], mirrors[three], mirrors[two]
        if a < 0 or b < 0 or c < 0:
            a, b, c = self.mirror(one), self.mirror(three), self.mirror(two)
        x, y, z = min((one, two, three), (two, three, one), (three, one, two), (a, b, c), (b, c, a), (c, a, b))
        return ((((x << _BITS) | y) << _BITS | z) << _SPENT_BITS) | spent

    def state(self, key: int) -> tuple[Ring, Spent]:
        """Decode a key into its representative state."""
        spent = key & (1 << _SPENT_BITS) - 1
        key >>= _SPENT_BITS
        mask = (1 << _BITS) - 1
        return (key >> 2 * _BITS, key >> _BITS & mask, key & mask), spent

    def moves(self, ring: Ring, spent: Spent) -> Iterator[tuple[Move, Outcome, Ring, Spent]]:
        """Yield every enabled move with its outcome and successor state."""
        member_states, slots = self.member_states, self.slots
        for member in range(3):
            state = slots[ring[member]][0]
            for event in member_states.events(state):
                cost = _COST.get(event[0], 0)
                if cost and not self._within_budget(spent, cost):
                    continue
                outcome = member_states.outcome(state, event)
                if outcome is not None:
                    yield (member, "", event), outcome, self._after(ring, member, outcome), spent + cost
            for distance in (1, 2):
                yield from self._arrivals(ring, spent, member, distance)

    def _arrivals(
        self, ring: Ring, spent: Spent, member: int, distance: int
    ) -> Iterator[tuple[Move, Outcome, Ring, Spent]]:
        """Yield the moves for messages to `member` from the member `distance` steps further round the ring."""
        member_states, slots = self.member_states, self.slots
        sender = (member + distance) % 3
        sent = slots[ring[sender]]
        link = sent[1] if distance == 2 else sent[2]
        for message in link:
            event: Event = ("receive", distance, message)
            outcome = member_states.outcome(slots[ring[member]][0], event)
            if outcome is None:
                continue
            rest = tuple([queued for queued in link if queued != message])
            left = self.slot_number((sent[0], rest, sent[2]) if distance == 2 else (sent[0], sent[1], rest))
            without = _replace_slot(ring, sender, left)
            yield (member, "", event), outcome, self._after(without, member, outcome), spent
            if self._within_budget(spent, _ONE["kept"]):
                yield (member, "kept", event), outcome, self._after(ring, member, outcome), spent + _ONE["kept"]
            if self._within_budget(spent, _ONE["lost"]):
                yield (member, "lost", event), _NOTHING, without, spent + _ONE["lost"]

    def _within_budget(self, spent: Spent, cost: int) -> bool:
        """Return whether the budget allows one more move of this cost."""
        mask = 7 * cost
        return spent & mask < self._bounds & mask

    def _after(self, ring: Ring, member: int, outcome: Outcome) -> Ring:
        _, to_next, to_previous = self.slots[ring[member]]
        if outcome.to_next:
            to_next = self._sent(to_next, outcome.to_next)
        if outcome.to_previous:
            to_previous = self._sent(to_previous, outcome.to_previous)
        return _replace_slot(ring, member, self.slot_number((outcome.state, to_next, to_previous)))

    def _sent(self, link: tuple[int, ...], more: tuple[int, ...]) -> tuple[int, ...]:
        """Return a link's messages after sending `more`. Duplicates and messages beyond the limit are dropped."""
        found = list(link)
        for message in more:
            if message not in found and len(found) < self._link_max:
                found.append(message)
        return tuple(sorted(found))


def _replace_slot(ring: Ring, member: int, slot: int) -> Ring:
    if member == 0:
        return (slot, ring[1], ring[2])
    return (ring[0], slot, ring[2]) if member == 1 else (ring[0], ring[1], slot)


def bounds_of(scope: Scope) -> int:
    """Encode a scope's bounds in the format of `Spent`."""
    allowed = (scope.crashes_max, scope.duplicates_max, scope.losses_max, scope.timeouts_max, scope.beats_max)
    assert max(allowed) <= 7, "three bits for each bound"
    return sum([count << 3 * number for number, count in enumerate(allowed)])

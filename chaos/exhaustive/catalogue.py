from __future__ import annotations

from msgspec import Struct

from chaos.exhaustive.invariants import View, view_of
from chaos.exhaustive.member import Member, InvariantViolation
from chaos.exhaustive.scopes import Scope
from chaos.exhaustive.timeless import PREVIOUS, NEXT, Fingerprint, mirrored
from raft.effects import Role
from raft.messages import COMMAND, Message
from raft.state import NEVER_NS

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
            assert member is not None, "one of two images has a core"
            found: list[Event] = [(name, 0, 0) for name in _enabled_events(member, self._scope)]
            if self._scope.hands_over and member.core.role is Role.LEADER and not member.core._transfer.in_progress:
                found += [("hand over", 1, 0), ("hand over", 2, 0)]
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
        elif name == "hand over":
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

"""The model checker's state space: scopes, the encoding of cluster states, and their successors.

The three members form a ring. A slot is one member's state plus its messages in flight to its two neighbours. A cluster
state packs three slot numbers and the used-up budgets into one integer. Of the six states that differ only in member
names, the smallest integer represents all.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from chaos.exhaustive.catalogue import MemberStates, Event, Outcome
from chaos.exhaustive.member import Member
from chaos.exhaustive.scopes import Scope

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
            rest = tuple([each for each in link if each != message])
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
    return sum([each << 3 * number for number, each in enumerate(allowed)])

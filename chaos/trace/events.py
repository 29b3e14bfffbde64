"""Trace events, and the merged trace of a run.

A killed process may lose its last events. The trace therefore tracks, for each process incarnation, where events may be
missing, so that checkers know when the absence of an event is evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Any, TypeVar

from msgspec import Struct

Derived = TypeVar("Derived")

FLUSH_MS = 250
"""Maximum time for which a process buffers events, and so the most that a kill can lose."""


class Event(Struct, eq=False, gc=False):
    """One trace event. The attribute names are the keys used in trace files.

    Attributes:
        hlc: Hybrid logical clock: milliseconds, shifted left by 16 bits, plus a counter.
        n: Node ID.
        inc: Process incarnation.
        i: Sequence number within the incarnation.
        t: Wall time in seconds.
        k: Event kind.
        f: The fields specific to the kind.
        lc: Lamport clock.
    """

    hlc: int
    n: str
    inc: str
    i: int
    t: float
    k: str
    f: dict[str, Any]
    lc: int = 0
    _marks: list[tuple[int, str]] | None = None

    @property
    def marks(self) -> list[tuple[int, str]]:
        """The event's (index, prefix hash) pairs in order, including (`index`, `ph`). Do not modify the list."""
        if self._marks is None:
            self._marks = sorted(_marks(self.f))
        return self._marks

    @property
    def ref(self) -> str:
        """The event's ID: ``node/incarnation/i``."""
        return f"{self.n}/{self.inc}/{self.i}"

    @property
    def ms(self) -> int:
        """The millisecond part of the hybrid clock."""
        return self.hlc >> 16

    def number(self, name: str) -> int:
        """Return an integer field, or -1 if it is missing or has another type."""
        value = self.f.get(name)
        return value if type(value) is int else -1

    def text(self, name: str) -> str:
        """Return a string field, or "" if it is missing or has another type."""
        value = self.f.get(name)
        return value if isinstance(value, str) else ""

    def part(self, name: str) -> dict[str, Any]:
        """Return an object field, or an empty dict."""
        value = self.f.get(name)
        return value if isinstance(value, dict) else {}

    def many(self, name: str) -> Sequence[Any]:
        """Return a list field, or an empty sequence."""
        value = self.f.get(name)
        return value if isinstance(value, list | tuple) else ()

    def rows(self, name: str, *types: type) -> list[Any]:
        """Return the rows of a list field that match `types`, skipping malformed ones."""
        return [row for row in self.many(name) if is_row(row, types)]


def is_row(value: object, types: tuple[type, ...]) -> bool:
    """Return whether `value` is a list with one item of each type, in order."""
    return isinstance(value, list | tuple) and len(value) == len(types) and all(map(isinstance, value, types))


def _marks(fields: dict[str, Any]) -> list[tuple[int, str]]:
    found, index, ph = fields.get("marks"), fields.get("index"), fields.get("ph")
    pairs: list[tuple[int, str]] = []
    if isinstance(found, list | tuple):
        pairs = [(pair[0], pair[1]) for pair in found if is_row(pair, (int, str))]
        if pairs and pairs[-1] == (index, ph):
            return pairs
    if type(index) is int and index > 0 and ph and all(at != index for at, _ in pairs):
        pairs.append((index, str(ph)))
    return pairs


Life = tuple[str, str]
"""(node, incarnation ID): one process, from start to exit."""


class LifeFacts:
    """What the trace contains for one incarnation, and where events may be missing."""

    def __init__(self, life: Life) -> None:
        self.life = life
        self.first_hlc = 0
        self.last_hlc = 0
        self.events = 0
        self.truncated = False
        """The last line of its file is incomplete."""
        self.dropped = 0
        """Number of events that it reported as dropped."""
        self.unbroken = False
        """Its events are numbered 1..n without gaps or duplicates."""
        self.gap = False
        """Events are missing before its last one, whether reported or not."""
        self.next_hlc: int | None = None
        """Time of the first event of the node's next incarnation."""
        self.killed_hlc: int | None = None
        """Time at which a fault killed it."""
        self.whole = False
        """Its events were stored outside the process, so a crash lost none of them."""

    @property
    def cut_short(self) -> bool:
        """Whether it may have ended before flushing its last events."""
        return self.truncated or self.next_hlc is not None or self.killed_hlc is not None

    def may_have_lost(self, hlc: int) -> bool:
        """Return whether an event at `hlc` could be missing from this incarnation's trace."""
        if self.gap:
            return True
        if self.whole:
            return False
        if self.cut_short and hlc >> 16 > (self.last_hlc >> 16) - FLUSH_MS:
            end = min(each for each in (self.next_hlc, self.killed_hlc, 1 << 62) if each is not None)
            return hlc >> 16 <= (end >> 16) + FLUSH_MS
        return hlc > self.last_hlc


class Trace:
    """All events of a run, ordered by (hlc, n, inc, i)."""

    def __init__(self, events: Iterable[Event], truncated: Iterable[Life] = ()) -> None:
        by_life: dict[Life, list[Event]] = {}
        for event in events:
            by_life.setdefault((event.n, event.inc), []).append(event)
        self._index(by_life, truncated)

    @classmethod
    def of_lives(cls, by_life: dict[Life, list[Event]]) -> Trace:
        """Build a trace from events that are already grouped by incarnation."""
        trace = cls.__new__(cls)
        trace._index(by_life, ())
        return trace

    def _index(self, by_life: dict[Life, list[Event]], truncated: Iterable[Life]) -> None:
        self.lives = _lives(by_life, list(truncated))
        # The input is ordered by incarnation and event number, so a stable sort by hybrid clock is enough.
        self.events = sorted([event for life in sorted(by_life) for event in by_life[life]], key=_BY_HLC)
        self.by_kind: dict[str, list[Event]] = {}
        for event in self.events:
            self.by_kind.setdefault(event.k, []).append(event)
        self._lives_of: dict[str, list[LifeFacts]] = {}
        for facts in sorted(self.lives.values(), key=lambda facts: facts.first_hlc):
            self._lives_of.setdefault(facts.life[0], []).append(facts)
        self._derived: dict[Callable[[Trace], Any], Any] = {}
        self._mark_kills()
        replicas = {event.n for kind in ("append", "commit", "vote", "role") for event in self.kind(kind)}
        self.voters: tuple[str, ...] = tuple(sorted(replicas))

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)

    def kind(self, *kinds: str) -> list[Event]:
        """Return all events of these kinds, in order."""
        found = [events for kind in kinds if (events := self.by_kind.get(kind))]
        if len(found) <= 1:
            return found[0] if found else []
        if 2 * sum(map(len, found)) > len(self.events):
            wanted = frozenset(kinds)
            return [event for event in self.events if event.k in wanted]
        return sorted((event for events in found for event in events), key=_ORDER)

    def derive(self, make: Callable[[Trace], Derived]) -> Derived:
        """Return `make(self)`, cached per function."""
        if make not in self._derived:
            self._derived[make] = make(self)
        found: Derived = self._derived[make]
        return found

    @property
    def majority(self) -> int:
        """The number of voters that form a majority."""
        return len(self.voters) // 2 + 1

    def lives_of(self, node: str) -> list[LifeFacts]:
        """Return a node's incarnations, oldest first."""
        return self._lives_of.get(node, [])

    def is_whole(self, node: str) -> bool:
        """Return whether the node's trace is known to have no missing events."""
        lives = self.lives_of(node)
        return bool(lives) and all(facts.whole and not facts.gap for facts in lives)

    def may_be_missing(self, node: str, hlc: int) -> bool:
        """Return whether an event of `node` around `hlc` may be missing."""
        lives = [facts for facts in self.lives_of(node) if facts.first_hlc <= hlc]
        return not lives or lives[-1].may_have_lost(hlc)

    def _mark_kills(self) -> None:
        for fault in self.kind("fault"):
            if fault.f.get("kind") != "kill":
                continue
            lives = [facts for facts in self.lives_of(fault.text("target")) if facts.first_hlc <= fault.hlc]
            if lives and lives[-1].killed_hlc is None:
                lives[-1].killed_hlc = fault.hlc


_BY_HLC = attrgetter("hlc")
_ORDER = attrgetter("hlc", "n", "inc", "i")
_BY_NUMBER = attrgetter("hlc", "i")


def _lives(by_life: dict[Life, list[Event]], truncated: list[Life]) -> dict[Life, LifeFacts]:
    """Summarise each incarnation, and sort its events in place."""
    lives: dict[Life, LifeFacts] = {}
    for life, events in by_life.items():
        events.sort(key=_BY_NUMBER)
        facts = lives[life] = LifeFacts(life)
        facts.first_hlc, facts.last_hlc, facts.events = events[0].hlc, events[-1].hlc, len(events)
        numbers = [event.i for event in events if event.i > 0]
        if numbers:
            different = len(set(numbers))
            facts.gap = max(numbers) != different or min(numbers) != 1
            facts.unbroken = not facts.gap and different == len(numbers)
        for event in events:
            if event.k == "note" and event.number("dropped") > 0:
                facts.dropped += event.number("dropped")
                facts.gap = True
            elif event.k == "meta" and event.f.get("whole") is True:
                facts.whole = True
    for life in truncated:
        if life in lives:
            lives[life].truncated, lives[life].whole = True, False
    by_node: dict[str, list[LifeFacts]] = {}
    for facts in lives.values():
        by_node.setdefault(facts.life[0], []).append(facts)
    for each in by_node.values():
        each.sort(key=lambda facts: facts.first_hlc)
        for earlier, later in pairwise(each):
            earlier.next_hlc = later.first_hlc
    return lives

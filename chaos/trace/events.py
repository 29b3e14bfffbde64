"""Trace events, and the merged trace of a run.

A killed process may lose its last events. The trace therefore tracks, for each process incarnation, where events may be
missing, so that checkers know when the absence of an event is evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from chaos.trace import declared
from cluster.faults.effects import NodeEffect
from cluster.trace_events.experiments import Fault, Heal

Derived = TypeVar("Derived")
Value = TypeVar("Value")

AMOUNT_MAX = 10**15
"""`Event.typed` takes a larger number for malformed. Arithmetic with it could overflow a float."""

FLUSH_MS = 250
"""Maximum time for which a process buffers events, and so the most that a kill can lose."""

Incarnation = tuple[str, str]
"""(node, incarnation ID): one process, from start to exit."""

# Traces are read in threads, and two threads that make msgspec inspect a struct at once can crash the interpreter.
_INSPECTED = [msgspec.json.Decoder(declaration) for declaration in (Fault, Heal)]

_BY_HLC = attrgetter("hlc")
_ORDER = attrgetter("hlc", "n", "inc", "i")
_BY_NUMBER = attrgetter("hlc", "i")

Record = tuple[int, int, int, int, str, dict[str, Any]]
"""An event as a tracer buffers it: (i, wall nanoseconds, Lamport clock, hybrid clock, kind, fields)."""


class Event(Struct, eq=False, gc=False):
    """One trace event. The one- to three-letter attribute names are the keys used in trace files.

    The methods that read a field raise `UndeclaredRead` unless `cluster.trace_events` declares the field for the
    event's kind, with that type. They never raise because of the event's data.

    Attributes:
        hlc: Hybrid logical clock: milliseconds, shifted left by 16 bits, plus a counter.
        n: Node ID.
        inc: Process incarnation.
        i: Sequence number within the incarnation.
        t: Wall time in seconds.
        k: Event kind.
        raw: The fields specific to the kind, for code that copies, compares or shows all of them.
        lc: Lamport clock.
        is_past: It describes the cluster's state before the run. See `chaos.trace.excerpt.compaction`.
    """

    hlc: int
    n: str
    inc: str
    i: int
    t: float
    k: str
    raw: dict[str, Any]
    lc: int = 0
    is_past: bool = False
    _marks: list[tuple[int, str]] | None = None

    @property
    def marks(self) -> list[tuple[int, str]]:
        """The event's (index, prefix hash) pairs in order, including (`index`, `ph`). Do not modify the list."""
        if self._marks is None:
            self._marks = sorted(_marks(self))
        return self._marks

    @property
    def ref(self) -> str:
        """The event's ID: ``node/incarnation/i``."""
        return f"{self.n}/{self.inc}/{self.i}"

    @property
    def ms(self) -> int:
        """The millisecond part of the hybrid clock."""
        return self.hlc >> 16

    def declares(self, name: str) -> bool:
        """Return whether events of this kind can have the field. This is for code that reads many kinds alike."""
        if name not in declared.FIELDS.of_any_kind:
            raise declared.undeclared_field("any", name)
        return name in declared.FIELDS[self.k]

    def has(self, name: str) -> bool:
        """Return whether the event has an optional field."""
        if name not in declared.FIELDS[self.k]:
            raise declared.undeclared_field(self.k, name)
        return name in self.raw

    def get(self, name: str, default: object = None) -> Any | None:
        """Return a field as the trace has it, which may be malformed, or `default` if it is missing."""
        if name not in declared.FIELDS[self.k]:
            raise declared.undeclared_field(self.k, name)
        return self.raw.get(name, default)

    def number(self, name: str) -> int:
        """Return an integer field, or -1 if it is missing or malformed."""
        if name not in declared.NUMBERS[self.k]:
            raise declared.undeclared_field(self.k, name, "integer")
        value = self.raw.get(name)
        return value if type(value) is int else -1

    def text(self, name: str) -> str:
        """Return a string field, or "" if it is missing or malformed."""
        if name not in declared.TEXTS[self.k]:
            raise declared.undeclared_field(self.k, name, "string")
        value = self.raw.get(name)
        return value if isinstance(value, str) else ""

    def mapping(self, name: str) -> dict[str, Any]:
        """Return an object field, or an empty dict."""
        if name not in declared.MAPPINGS[self.k]:
            raise declared.undeclared_field(self.k, name, "object")
        value = self.raw.get(name)
        return value if isinstance(value, dict) else {}

    def sequence(self, name: str) -> Sequence[Any]:
        """Return a list field, or an empty sequence."""
        if name not in declared.SEQUENCES[self.k]:
            raise declared.undeclared_field(self.k, name, "list")
        value = self.raw.get(name)
        return value if isinstance(value, list | tuple) else ()

    def typed(self, name: str, type_: type[Value]) -> Value:
        """Return a field as `type_`, such as a struct. If it is missing or malformed, return the empty `type_()`."""
        if not self.has(name):
            return type_()
        try:
            value = msgspec.convert(self.raw[name], type_)
        except msgspec.ValidationError:
            return type_()
        return value if _is_bounded(value) else type_()

    def rows(self, name: str, *types: type) -> list[Any]:
        """Return the rows of a list field that match `types`, skipping malformed ones."""
        declared.check_row_types(self.k, name, types)
        return [row for row in self.sequence(name) if is_row(row, types)]


def _is_bounded(value: object) -> bool:
    if isinstance(value, Struct):
        value = msgspec.structs.astuple(value)
    if isinstance(value, tuple):
        return all(map(_is_bounded, value))
    return not isinstance(value, int | float) or abs(value) <= AMOUNT_MAX


def is_row(value: object, types: tuple[type, ...]) -> bool:
    """Return whether `value` is a list with one item of each type, in order."""
    return isinstance(value, list | tuple) and len(value) == len(types) and all(map(isinstance, value, types))


def _marks(event: Event) -> list[tuple[int, str]]:
    index, ph = event.get("index"), event.get("ph")
    found = event.get("marks") if event.declares("marks") else None
    pairs: list[tuple[int, str]] = []
    if isinstance(found, list | tuple):
        pairs = [(pair[0], pair[1]) for pair in found if is_row(pair, (int, str))]
        if pairs and pairs[-1] == (index, ph):
            return pairs
    if type(index) is int and index > 0 and ph and all(at != index for at, _ in pairs):
        pairs.append((index, str(ph)))
    return pairs


class IncarnationInfo:
    """The extent of one incarnation's trace, and where events may be missing."""

    def __init__(self, incarnation: Incarnation) -> None:
        self.incarnation = incarnation
        self.first_hlc = 0
        self.last_hlc = 0
        self.events = 0
        self.truncated = False
        """The last line of its file is incomplete."""
        self.dropped = 0
        """Number of events that it reported as dropped."""
        self.omitted = 0
        """Number of events that were omitted because the run does not need them. They are not a gap."""
        self.contiguous = False
        """The incarnation's events are numbered 1..n without gaps or duplicates."""
        self.gap = False
        """Events are missing before its last one, whether reported or not."""
        self.next_hlc: int | None = None
        """Time of the first event of the node's next incarnation."""
        self.killed_hlc: int | None = None
        """Time at which a fault killed it."""
        self.lossless = False
        """The incarnation's events were stored outside the process, so a crash lost none of them."""

    @property
    def cut_short(self) -> bool:
        """Whether it may have ended before flushing its last events."""
        return self.truncated or self.next_hlc is not None or self.killed_hlc is not None

    def may_have_lost(self, hlc: int) -> bool:
        """Return whether an event at `hlc` could be missing from this incarnation's trace."""
        if self.gap:
            return True
        if self.lossless:
            return False
        if self.cut_short and hlc >> 16 > (self.last_hlc >> 16) - FLUSH_MS:
            end = min(bound for bound in (self.next_hlc, self.killed_hlc, 1 << 62) if bound is not None)
            return hlc >> 16 <= (end >> 16) + FLUSH_MS
        return hlc > self.last_hlc


class Trace:
    """All events of a run, ordered by (hlc, n, inc, i)."""

    def __init__(self, events: Iterable[Event], truncated: Iterable[Incarnation] = ()) -> None:
        by_incarnation: dict[Incarnation, list[Event]] = {}
        for event in events:
            by_incarnation.setdefault((event.n, event.inc), []).append(event)
        self._index(by_incarnation, truncated)

    @classmethod
    def from_incarnations(cls, by_incarnation: dict[Incarnation, list[Event]]) -> Trace:
        """Build a trace from events that are already grouped by incarnation."""
        trace = cls.__new__(cls)
        trace._index(by_incarnation, ())
        return trace

    def _index(self, by_incarnation: dict[Incarnation, list[Event]], truncated: Iterable[Incarnation]) -> None:
        self.incarnations = _summarise(by_incarnation, list(truncated))
        # The input is ordered by incarnation and event number, so a stable sort by hybrid clock is enough.
        self.events = sorted(
            [event for incarnation in sorted(by_incarnation) for event in by_incarnation[incarnation]], key=_BY_HLC
        )
        self._by_kind: dict[str, list[Event]] = {}
        for event in self.events:
            self._by_kind.setdefault(event.k, []).append(event)
        self._by_node: dict[str, list[IncarnationInfo]] = {}
        for info in sorted(self.incarnations.values(), key=lambda info: info.first_hlc):
            self._by_node.setdefault(info.incarnation[0], []).append(info)
        self.incomplete_files: list[str] = []
        """The names of the trace files that are empty or truncated."""
        self.capture: Path | None = None
        """The run's packet capture, if it has one. `chaos.trace.packets.reader.traffic_of` reads it."""
        self._derived: dict[Callable[[Trace], Any], Any] = {}
        self._mark_kills()
        replicas = {event.n for kind in ("append", "commit", "vote", "role") for event in self.kind(kind)}
        self.voters: tuple[str, ...] = tuple(sorted(replicas))

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)

    def kind(self, *kinds: str) -> list[Event]:
        """Return all events of these kinds, in order. Raise UndeclaredRead if a kind is not declared."""
        declared.check_kinds(kinds)
        found = [events for kind in kinds if (events := self._by_kind.get(kind))]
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

    @cached_property
    def first(self) -> Event:
        """The first event after the compacted past. Time axes start here. The trace must not be empty."""
        return next((event for event in self.events if not event.is_past), self.events[0])

    @cached_property
    def is_compacted(self) -> bool:
        """Whether it is one run's part of a longer trace."""
        return any(event.is_past for event in self.events)

    def incarnations_of(self, node: str) -> list[IncarnationInfo]:
        """Return a node's incarnations, oldest first."""
        return self._by_node.get(node, [])

    def is_complete(self, node: str) -> bool:
        """Return whether the node's trace is known to have no missing events."""
        incarnations = self.incarnations_of(node)
        return bool(incarnations) and all(info.lossless and not info.gap for info in incarnations)

    def may_be_missing(self, node: str, hlc: int) -> bool:
        """Return whether an event of `node` around `hlc` may be missing."""
        incarnations = [info for info in self.incarnations_of(node) if info.first_hlc <= hlc]
        return not incarnations or incarnations[-1].may_have_lost(hlc)

    def _mark_kills(self) -> None:
        for fault in self.kind("fault"):
            if not fault.typed("node_effect", NodeEffect).is_down:
                continue
            incarnations = [info for info in self.incarnations_of(fault.text("target")) if info.first_hlc <= fault.hlc]
            if incarnations and incarnations[-1].killed_hlc is None:
                incarnations[-1].killed_hlc = fault.hlc


def _summarise(
    by_incarnation: dict[Incarnation, list[Event]], truncated: list[Incarnation]
) -> dict[Incarnation, IncarnationInfo]:
    """Summarise each incarnation, and sort its events in place."""
    incarnations: dict[Incarnation, IncarnationInfo] = {}
    for incarnation, events in by_incarnation.items():
        events.sort(key=_BY_NUMBER)
        info = incarnations[incarnation] = IncarnationInfo(incarnation)
        info.first_hlc, info.last_hlc, info.events = events[0].hlc, events[-1].hlc, len(events)
        numbers = [event.i for event in events if event.i > 0]
        info.omitted = sum(max(0, event.number("omitted")) for event in events if event.k == "note")
        if numbers:
            distinct = len(set(numbers))
            info.gap = max(numbers) > distinct + info.omitted
            info.contiguous = not info.gap and distinct == len(numbers)
        for event in events:
            if event.k == "note" and event.number("dropped") > 0:
                info.dropped += event.number("dropped")
                info.gap = True
            elif event.k == "meta" and event.get("whole") is True:
                info.lossless = True
    for incarnation in truncated:
        if incarnation in incarnations:
            incarnations[incarnation].truncated, incarnations[incarnation].lossless = True, False
    by_node: dict[str, list[IncarnationInfo]] = {}
    for info in incarnations.values():
        by_node.setdefault(info.incarnation[0], []).append(info)
    for processes in by_node.values():
        processes.sort(key=lambda info: info.first_hlc)
        for earlier, later in pairwise(processes):
            earlier.next_hlc = later.first_hlc
    return incarnations


def trace_of(incarnations: Mapping[Incarnation, Iterable[Record]], *, lossless: bool = True) -> Trace:
    """Build a trace from in-memory records, keyed by (node, incarnation).

    With `lossless`, the records outlive their processes, so a crash loses no events. A trace file declares the same
    with ``"whole": true`` in its `meta` event.
    """
    found = {
        (n, inc): [Event(hlc, n, inc, i, wall_ns / 1e9, kind, fields, lc) for i, wall_ns, lc, hlc, kind, fields in rows]
        for (n, inc), rows in incarnations.items()
    }
    trace = Trace.from_incarnations({incarnation: events for incarnation, events in found.items() if events})
    for info in trace.incarnations.values():
        info.lossless = info.lossless or lossless
    return trace

"""Breadth-first search of the state space, and readable shortest counterexamples."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec import Struct, field

from cluster.runtime.collector import gc_disabled
from raft.messages import (
    COMMAND,
    CONFIGURATION,
    Admission,
    Append,
    AppendReply,
    BootstrapEntry,
    BootstrapRequest,
    BootstrapResponse,
    DigestReport,
    Entry,
    JoinRequest,
    LogCheck,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    RefetchRequest,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tools.modelcheck.invariants import View, check
from tools.modelcheck.member import ELECTED, NAMES, InvariantViolation
from tools.modelcheck.state_space import SCOPES, Move, Outcome, Ring, Scope, Spent, StateSpace

REELECTED = "another leader was elected"


def describe_message(message: Message) -> str:
    """Describe a message in one line, for counterexamples and transcripts. Positions are `index@term`."""
    match message:
        case VoteRequest(term=term, last_index=index, last_term=last, pre=pre, transfer=transfer):
            kind = "pre-vote" if pre else "vote"
            return f"{kind} request, term {term}, log ends {index}@{last}{', for a transfer' if transfer else ''}"
        case VoteReply(term=term, granted=granted, pre=pre):
            return f"{'pre-vote' if pre else 'vote'} {'granted' if granted else 'rejected'}, term {term}"
        case Append():
            entries = " ".join([describe_entry(entry) for entry in message.entries]) or "no entries"
            previous = f"after {message.prev_index}@{message.prev_term}"
            return f"append, term {message.term}, {previous}, commit {message.commit_index}: {entries}"
        case AppendReply(accepted=True):
            return f"accepted, term {message.term}, up to {message.match_index}"
        case AppendReply():
            where = f"{message.hint_index}@{message.hint_term}" if message.hint_term else f"{message.hint_index}"
            return f"rejected, term {message.term}, after {message.match_index}, hint {where}"
        case SnapshotChunk(term=term, snapshot=snapshot, offset=offset, data=data):
            what = f"{len(data)} bytes from {offset}" if data else "probe"
            return f"snapshot {snapshot.index}@{snapshot.term}, term {term}, {what}"
        case SnapshotReply(term=term, snapshot=snapshot, offset=offset):
            return f"snapshot {snapshot.index}@{snapshot.term}, term {term}, continue from {offset}"
        case _:
            return _describe_other_message(message)


def _describe_other_message(message: Message) -> str:
    match message:
        case BootstrapRequest(store_id=store):
            return f"bootstrap request, store {short_store_id(store)}"
        case BootstrapResponse(store_id=store, empty=empty):
            return f"bootstrap response, store {short_store_id(store)} is {'empty' if empty else 'not empty'}"
        case BootstrapEntry(entry=entry):
            return f"bootstrap entry: {describe_entry(entry)}"
        case JoinRequest(store_id=store):
            return f"join request, store {short_store_id(store)}"
        case Admission(store_id=store):
            return f"admission of store {short_store_id(store)}"
        case TimeoutNow(term=term, released=released):
            return f"timeout now, term {term}{', lease released' if released else ''}"
        case ReadIndexRequest(term=term):
            return f"read index request, term {term}"
        case ReadIndexResponse(term=term, index=index):
            return f"read index {index}, term {term}"
        case DigestReport(index=index, digest=digest, wants_reply=wants_reply):
            return f"digest at {index} is {digest}{', reply requested' if wants_reply else ''}"
        case LogCheck(term=term, index=index, entry_term=entry_term):
            return f"log check for {index}@{entry_term}, term {term}"
        case RefetchRequest(term=term, after=after):
            return f"refetch request, snapshot after {after}, term {term}"
    raise AssertionError(f"no description for message: {message}")


def describe_entry(entry: Entry) -> str:
    """Describe an entry as `index@term` and its content."""
    if entry.kind == CONFIGURATION:
        return f"{entry.index}@{entry.term} configuration"
    data = entry.data.decode(errors="replace") if entry.kind == COMMAND else "no-op"
    return f"{entry.index}@{entry.term} {data}"


def short_store_id(store: str) -> str:
    """Return a store id without its leading zeros."""
    return store.lstrip("0") or "0"


class Report(Struct, kw_only=True):
    """The result of exploring one scope.

    Attributes:
        scope, bounds: The scope's name and bounds.
        depth: Number of levels explored.
        states: Distinct states, up to symmetry.
        complete: Whether every state within the bounds was visited.
        transitions: Successors computed, including known ones.
        member_states, core_steps: Distinct member states, and the core steps needed to compute them.
        reached: For each coverage fact, the number of states entered with it.
        violated, why, path: The first violated invariant, its message and a shortest path to it.
    """

    scope: str
    bounds: Scope
    depth: int = 0
    states: int = 0
    complete: bool = False
    transitions: int = 0
    member_states: int = 0
    core_steps: int = 0
    wall_s: float = 0.0
    reached: Counter[str] = field(default_factory=Counter)
    violated: str | None = None
    why: str = ""
    path: list[str] = []


class Summary(Struct, kw_only=True):
    """The totals of several explorations. `depth` is the maximum."""

    states: int
    transitions: int
    depth: int
    wall_s: float
    violated: list[str]
    scopes: list[Report]


def explore_scopes(names: Sequence[str], states_max: int) -> Summary:
    """Explore the named scopes in turn."""
    reports = [explore(name, SCOPES[name], states_max) for name in names]
    return Summary(
        states=sum([report.states for report in reports]),
        transitions=sum([report.transitions for report in reports]),
        depth=max([report.depth for report in reports]),
        wall_s=round(sum([report.wall_s for report in reports]), 2),
        violated=[report.violated for report in reports if report.violated],
        scopes=reports,
    )


def explore(name: str, scope: Scope, states_max: int) -> Report:
    """Explore a scope, stopping after the level in which `states_max` is reached."""
    search = Search(name, scope)
    search.begin_with(scope.begins_with)
    return search.run(states_max)


class Search:
    """A breadth-first search of one scope."""

    def __init__(self, name: str, scope: Scope) -> None:
        self.space = StateSpace(scope)
        self._start, self._spent = self.space.first
        self._parents: dict[int, int] = {}
        self._checked: set[tuple[View, ...]] = set()
        self.report = Report(scope=name, bounds=scope)

    def begin_with(self, script: tuple[str, ...]) -> None:
        """Advance the initial state by these moves, written as by `describe_move`. They use none of the budgets."""
        for line in script:
            with self.space.without_bounds():
                possible = {self.describe_move(move): ring for move, _, ring, _ in self.space.moves(self._start, 0)}
            if line not in possible:
                raise ValueError(f"{line!r} is not possible; possible are: {sorted(possible)}")
            self._start = possible[line]

    def moves(self) -> Iterator[tuple[Move, Outcome, Ring, Spent]]:
        """Yield the moves that are enabled in the initial state."""
        return self.space.moves(self._start, self._spent)

    def run(self, states_max: int) -> Report:
        """Explore level by level until no state is left, an invariant fails or `states_max` is reached."""
        report, started = self.report, time.perf_counter()
        first = self.space.key(self._start, self._spent)
        self._parents[first] = -1
        frontier = [first]
        gc.collect()
        with gc_disabled():  # the collector would spend most of the time scanning live objects
            while frontier and report.violated is None and len(self._parents) < states_max:
                frontier = self._level(frontier)
                report.depth += 1
        report.states = len(self._parents)
        report.complete = not frontier and report.violated is None
        report.member_states, report.core_steps = len(self.space.member_states), self.space.member_states.steps
        report.wall_s = round(time.perf_counter() - started, 2)
        return report

    def _level(self, frontier: list[int]) -> list[int]:
        space, parents, report = self.space, self._parents, self.report
        found = []
        for key in frontier:
            ring, spent = space.state(key)
            for move, outcome, after, used in space.moves(ring, spent):
                report.transitions += 1
                if outcome.violated is not None:
                    self._violated(outcome.violated, key, move)
                    return []
                child = space.key(after, used)
                if child in parents:
                    continue
                parents[child] = key
                found.append(child)
                self._count(ring, outcome)
                try:
                    self._check(after)
                except InvariantViolation as error:
                    self._violated(error, key, move)
                    return []
        return found

    def _check(self, ring: Ring) -> None:
        """Check the invariants, skipping combinations of views that were already checked."""
        slots, views = self.space.slots, self.space.member_states.views
        seen = (views[slots[ring[0]][0]], views[slots[ring[1]][0]], views[slots[ring[2]][0]])
        if seen not in self._checked:
            check(seen)
            self._checked.add(seen)

    def _count(self, ring: Ring, outcome: Outcome) -> None:
        facts, reached = outcome.facts, self.report.reached
        for name in facts:
            reached[name] += 1
        if ELECTED in facts:
            slots, views = self.space.slots, self.space.member_states.views
            if any(views[slots[slot][0]].elected_terms for slot in ring):
                reached[REELECTED] += 1

    # -- counterexamples --

    def _violated(self, error: InvariantViolation, key: int, move: Move) -> None:
        self.report.violated, self.report.why = error.invariant, error.text
        keys = [key]
        while (parent := self._parents[keys[-1]]) >= 0:
            keys.append(parent)
        self.report.path = self._path(keys[::-1], error)

    def _path(self, keys: list[int], error: InvariantViolation) -> list[str]:
        """Replay a path of canonical states from the initial state, describing each move with real member names."""
        space = self.space
        ring, spent = self._start, self._spent
        lines = []
        for key in keys[1:]:
            for move, _, after, used in space.moves(ring, spent):
                if space.key(after, used) == key:
                    lines.append(self.describe_move(move))
                    ring, spent = after, used
                    break
        for move, outcome, after, _ in space.moves(ring, spent):
            if self._violates(outcome, after, error):
                return [*lines, self.describe_move(move)]
        raise AssertionError("a violation was found once and not again")

    def _violates(self, outcome: Outcome, after: Ring, error: InvariantViolation) -> bool:
        if outcome.violated is not None:
            return outcome.violated.invariant == error.invariant
        slots, views = self.space.slots, self.space.member_states.views
        try:
            check(tuple([views[slots[slot][0]] for slot in after]))
        except InvariantViolation as again:
            return again.invariant == error.invariant
        return False

    def describe_move(self, move: Move) -> str:
        """Describe a move in one line."""
        member, fate, (name, distance, message) = move
        if name == "transfer":
            return f"transfer {NAMES[member]} to {NAMES[(member + distance) % 3]}"
        if name != "receive":
            return f"{name} {NAMES[member]}"
        content = describe_message(self.space.member_states.messages[message])
        verb = "lose" if fate == "lost" else "deliver"
        line = f"{verb} {NAMES[(member + distance) % 3]}->{NAMES[member]} {content}"
        return f"{line}, and keep it" if fate == "kept" else line

"""Breadth-first search of the state space, and readable shortest counterexamples."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from msgspec import Struct, field

from chaos.exhaustive.catalogue import Outcome
from chaos.exhaustive.invariants import View, check
from chaos.exhaustive.member import ELECTED, Violated
from chaos.exhaustive.scopes import SCOPES, Scope
from chaos.exhaustive.table import Move, Ring, Spent, Table
from chaos.exhaustive.words import told

NAMES = ("n1", "n2", "n3")
REELECTED = "another leader was elected"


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


class Explored(Struct, kw_only=True):
    """The totals of several explorations. `depth` is the maximum."""

    states: int
    transitions: int
    depth: int
    wall_s: float
    violated: list[str]
    scopes: list[Report]


def explored(names: Sequence[str], states_max: int) -> Explored:
    """Explore the named scopes in turn."""
    reports = [explore(name, SCOPES[name], states_max) for name in names]
    return Explored(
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
        self.table = Table(scope)
        self._start, self._spent = self.table.first
        self._parents: dict[int, int] = {}
        self._checked: set[tuple[View, ...]] = set()
        self.report = Report(scope=name, bounds=scope)

    def begin_with(self, script: tuple[str, ...]) -> None:
        """Advance the initial state by these moves, written as by `describe_move`. They use none of the budgets."""
        for line in script:
            with self.table.without_bounds():
                possible = {self.told(move): ring for move, _, ring, _ in self.table.moves(self._start, 0)}
            if line not in possible:
                raise ValueError(f"{line!r} is not possible; possible are: {sorted(possible)}")
            self._start = possible[line]

    def moves(self) -> Iterator[tuple[Move, Outcome, Ring, Spent]]:
        """Yield the moves that are enabled in the initial state."""
        return self.table.moves(self._start, self._spent)

    def run(self, states_max: int) -> Report:
        """Explore level by level until no state is left, an invariant fails or `states_max` is reached."""
        report, began = self.report, time.perf_counter()
        first = self.table.key(self._start, self._spent)
        self._parents[first] = -1
        frontier = [first]
        with _without_collector():
            while frontier and report.violated is None and len(self._parents) < states_max:
                frontier = self._level(frontier)
                report.depth += 1
        report.states = len(self._parents)
        report.complete = not frontier and report.violated is None
        report.member_states, report.core_steps = len(self.table.catalogue), self.table.catalogue.steps
        report.wall_s = round(time.perf_counter() - began, 2)
        return report

    def _level(self, frontier: list[int]) -> list[int]:
        table, parents, report = self.table, self._parents, self.report
        found = []
        for key in frontier:
            ring, spent = table.state(key)
            for move, outcome, after, used in table.moves(ring, spent):
                report.transitions += 1
                if outcome.violated is not None:
                    self._violated(outcome.violated, key, move)
                    return []
                child = table.key(after, used)
                if child in parents:
                    continue
                parents[child] = key
                found.append(child)
                self._count(ring, outcome)
                try:
                    self._check(after)
                except Violated as error:
                    self._violated(error, key, move)
                    return []
        return found

    def _check(self, ring: Ring) -> None:
        """Check the invariants, skipping combinations of views that were already checked."""
        places, views = self.table.places, self.table.catalogue.views
        seen = (views[places[ring[0]][0]], views[places[ring[1]][0]], views[places[ring[2]][0]])
        if seen not in self._checked:
            check(seen)
            self._checked.add(seen)

    def _count(self, ring: Ring, outcome: Outcome) -> None:
        facts, reached = outcome.facts, self.report.reached
        for name in facts:
            reached[name] += 1
        if ELECTED in facts:
            places, views = self.table.places, self.table.catalogue.views
            if any(views[places[place][0]].led for place in ring):
                reached[REELECTED] += 1

    # -- counterexamples --

    def _violated(self, error: Violated, key: int, move: Move) -> None:
        self.report.violated, self.report.why = error.invariant, error.text
        keys = [key]
        while (parent := self._parents[keys[-1]]) >= 0:
            keys.append(parent)
        self.report.path = self._path(keys[::-1], error)

    def _path(self, keys: list[int], error: Violated) -> list[str]:
        """Replay a path of canonical states from the initial state, describing each move with real member names."""
        table = self.table
        ring, spent = self._start, self._spent
        told = []
        for key in keys[1:]:
            for move, _, after, used in table.moves(ring, spent):
                if table.key(after, used) == key:
                    told.append(self.told(move))
                    ring, spent = after, used
                    break
        for move, outcome, after, _ in table.moves(ring, spent):
            if self._breaks(outcome, after, error):
                return [*told, self.told(move)]
        raise AssertionError("a violation was found once and not again")

    def _breaks(self, outcome: Outcome, after: Ring, error: Violated) -> bool:
        if outcome.violated is not None:
            return outcome.violated.invariant == error.invariant
        places, views = self.table.places, self.table.catalogue.views
        try:
            check(tuple([views[places[place][0]] for place in after]))
        except Violated as again:
            return again.invariant == error.invariant
        return False

    def told(self, move: Move) -> str:
        """Describe a move in one line."""
        who, fate, (name, far, message) = move
        if name == "hand over":
            return f"hand over {NAMES[who]} to {NAMES[(who + far) % 3]}"
        if name != "receive":
            return f"{name} {NAMES[who]}"
        content = told(self.table.catalogue.messages[message])
        verb = "lose" if fate == "lost" else "deliver"
        line = f"{verb} {NAMES[(who + far) % 3]}->{NAMES[who]} {content}"
        return f"{line}, and keep it" if fate == "kept" else line


@contextmanager
def _without_collector() -> Iterator[None]:
    """Disable the garbage collector, which would otherwise spend most of the time scanning live objects."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()

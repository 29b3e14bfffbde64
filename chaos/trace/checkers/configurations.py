"""Everybody goes by the configurations that are committed, also whoever began with a snapshot.

Owns: what a configuration owes to the log (Raft §6, §7).  Must not know: majorities.
"""

from __future__ import annotations

from bisect import bisect_right

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.marks import HeldLogs
from chaos.trace.checkers.members import Roster, Rosters, Stores, roster_of
from chaos.trace.checkers.snapshots import INSTALL
from chaos.trace.events import Event, Life, Trace


class ConfigurationKept(Rule):
    """A committed configuration is the same everywhere, and a snapshot brings the one in force at its index (§7)."""

    name = "configuration-kept"
    nothing = "no configuration was told by two replicas"

    def __init__(self) -> None:
        super().__init__()
        self._rosters = Rosters()
        self._committed: dict[int, tuple[Roster, set[Life]]] = {}
        self._pending: dict[Life, Event] = {}
        self._installed: list[tuple[Event, Roster | None]] = []
        self._went_by: list[tuple[Event, Roster]] = []
        """Commits, each with what its replica went by then."""

    def on_note(self, event: Event) -> None:
        """Perhaps a configuration."""
        self._rosters.note(event)

    def on_commit(self, event: Event) -> None:
        """What a replica goes by, and has committed, is committed."""
        roster, life = self._rosters.of(event), (event.n, event.inc)
        if life in self._pending:
            self._installed.append((self._pending.pop(life), roster))
        if roster is None or roster.index > event.number("index"):
            return
        self._went_by.append((event, roster))
        known, lives = self._committed.setdefault(roster.index, (roster, set()))
        if life in lives:
            return
        lives.add(life)
        self.verdict.checked += len(lives) > 1
        if not _alike(known, roster):
            self.verdict.violated(
                f"{known.told.n} and {event.n} committed different configurations at {roster.index}",
                known.told,
                roster.told,
            )

    def on_disk(self, event: Event) -> None:
        """Perhaps a snapshot is taken in; its configuration is told around it, before anything else is committed."""
        if event.f.get("op") == INSTALL:
            self._pending[event.n, event.inc] = event

    def finish(self, trace: Trace) -> None:
        """Which configuration was in force at a snapshot's index is known when everything is."""
        self._in_force(trace)
        left = [(event, self._rosters.of(event)) for event in self._pending.values()]
        left = [(event, roster) for event, roster in left if roster is not None]
        for event, roster in self._installed + left:
            index = event.number("index")
            before = [at for at in self._committed if at <= index]
            if not before or trace.lives[event.n, event.inc].gap or (roster is not None and roster.index > index):
                continue
            wanted, _ = self._committed[max(before)]
            self.verdict.checked += 1
            if roster is None or not _alike(roster, wanted):
                has = "none" if roster is None else f"that of {roster.index}"
                told = [wanted.told] if roster is None else [wanted.told, roster.told]
                self.verdict.violated(
                    f"{event.n} began with a snapshot of {index} and goes by {has}, where configuration {wanted.index} "
                    "is in force",
                    event,
                    *told,
                )

    def _in_force(self, trace: Trace) -> None:
        """Whoever has committed beyond a configuration goes by it, or by a later one."""
        indexes = sorted(self._committed)
        for event, roster in self._went_by:
            newest = indexes[bisect_right(indexes, event.number("index")) - 1]
            if newest == roster.index or trace.lives[event.n, event.inc].gap:
                continue
            wanted, _ = self._committed[newest]
            self.verdict.violated(
                f"{event.n} committed up to {event.number('index')} by the configuration of {roster.index}, and "
                f"{wanted.told.n} by that of {newest}",
                event,
                roster.told,
                wanted.told,
            )


class VotersCaughtUp(Rule):
    """Whoever votes after having learned holds the log up to where it was let in (dissertation §4.2.1).

    Else a majority may count on a replica that has nothing to acknowledge with yet.
    """

    name = "voters-caught-up"
    nothing = "no learner became a voter"

    def __init__(self) -> None:
        super().__init__()
        self._logs = HeldLogs()
        self._began: dict[tuple[str, str], Event] = {}
        """(replica, store) → its present life."""
        self._learns: dict[tuple[str, str], Roster] = {}
        self._votes: dict[tuple[str, str], int] = {}
        """Since which configuration, as others tell late what it was before."""
        self._short: list[tuple[Roster, Roster, str, int]] = []

    def on_store(self, event: Event) -> None:
        """A life begins."""
        self._logs.store(event)
        self._began[event.n, event.text("id")] = event

    def on_append(self, event: Event) -> None:
        """A log grows, or its end is replaced."""
        self._logs.append(event)

    def on_note(self, event: Event) -> None:
        """Perhaps a configuration: who learns by it, and who has learned."""
        if (roster := roster_of(event)) is None:
            return
        for learner in _holders(roster.learners):
            if roster.index > self._votes.get(learner, -1):
                self._learns.setdefault(learner, roster)
        for voter in _holders(roster.voters):
            self._votes[voter] = max(roster.index, self._votes.get(voter, -1))
            invited, began = self._learns.pop(voter, None), self._began.get(voter)
            if invited is None or began is None:
                continue
            self.verdict.checked += 1
            if (held := self._logs.last(began)) < invited.index:
                self._short.append((invited, roster, voter[0], held))

    def finish(self, trace: Trace) -> None:
        """Of a replica whose trace has gaps nobody knows what it held."""
        for invited, roster, voter, held in self._short:
            text = f"{voter} learns since {invited.index}, and votes with a log up to {held}"
            if any(facts.gap for facts in trace.lives_of(voter)):
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(text, invited.told, roster.told)


def _holders(stores: Stores) -> list[tuple[str, str]]:
    """(replica, store) of each, as far as the trace tells it well."""
    return [(replica, store) for replica, store in stores.items() if isinstance(store, str)]


def _alike(one: Roster, other: Roster) -> bool:
    return (one.index, one.voters, one.outgoing, one.learners) == (
        other.index,
        other.voters,
        other.outgoing,
        other.learners,
    )

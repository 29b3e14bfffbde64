"""Checkers for Raft membership changes: configuration agreement and learner promotion (Raft paper §6, §7)."""

from __future__ import annotations

from bisect import bisect_right

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.marks import HeldLogs
from chaos.trace.checkers.members import Roster, Rosters, Stores, roster_of
from chaos.trace.checkers.snapshots import INSTALL
from chaos.trace.events import Event, Life, Trace


class ConfigurationKept(Rule):
    """Replicas agree on committed configurations, and a snapshot carries the one in effect at its index (§7)."""

    name = "configuration-agreement"
    nothing = "no configuration was traced by two replicas"

    def __init__(self) -> None:
        super().__init__()
        self._rosters = Rosters()
        self._committed: dict[int, tuple[Roster, set[Life]]] = {}
        self._pending: dict[Life, Event] = {}
        self._installed: list[tuple[Event, Roster | None]] = []
        self._went_by: list[tuple[Event, Roster]] = []
        """Each commit, with the configuration that its replica was using."""

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._rosters.note(event)

    def on_commit(self, event: Event) -> None:
        """Compare the replica's configuration with those of other replicas once it is committed."""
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
        """Record a snapshot install. Its configuration is traced before the replica's next commit."""
        if event.f.get("op") == INSTALL:
            self._pending[event.n, event.inc] = event

    def finish(self, trace: Trace) -> None:
        """Check each installed snapshot against the configuration committed at its index."""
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
                has = "none" if roster is None else f"configuration {roster.index}"
                told = [wanted.told] if roster is None else [wanted.told, roster.told]
                self.verdict.violated(
                    f"{event.n} installed snapshot {index} and uses {has}, but configuration {wanted.index} "
                    "is in effect",
                    event,
                    *told,
                )

    def _in_force(self, trace: Trace) -> None:
        """Check that a replica that committed past a configuration uses that one or a later one."""
        indexes = sorted(self._committed)
        for event, roster in self._went_by:
            newest = indexes[bisect_right(indexes, event.number("index")) - 1]
            if newest == roster.index or trace.lives[event.n, event.inc].gap:
                continue
            wanted, _ = self._committed[newest]
            self.verdict.violated(
                f"{event.n} committed up to {event.number('index')} under configuration {roster.index}, but "
                f"{wanted.told.n} under configuration {newest}",
                event,
                roster.told,
                wanted.told,
            )


class VotersCaughtUp(Rule):
    """A learner is promoted only once its log reaches the entry that added it (dissertation §4.2.1).

    Otherwise a quorum could depend on a replica that cannot acknowledge new entries yet.
    """

    name = "promoted-learner-caught-up"
    nothing = "no learner became a voter"

    def __init__(self) -> None:
        super().__init__()
        self._logs = HeldLogs()
        self._began: dict[tuple[str, str], Event] = {}
        """The `store` event of the current incarnation, by (replica, store)."""
        self._learns: dict[tuple[str, str], Roster] = {}
        self._votes: dict[tuple[str, str], int] = {}
        """The latest configuration index that lists each voter. Lagging replicas trace older ones later."""
        self._short: list[tuple[Roster, Roster, str, int]] = []

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation."""
        self._logs.store(event)
        self._began[event.n, event.text("id")] = event

    def on_append(self, event: Event) -> None:
        """Track the replica's durable log."""
        self._logs.append(event)

    def on_note(self, event: Event) -> None:
        """Track learners, and check the log of each one that is promoted."""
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
        """Report the violations, unless the replica's trace has gaps."""
        for invited, roster, voter, held in self._short:
            text = f"{voter} became a learner at {invited.index} and was promoted with a log only up to {held}"
            if any(facts.gap for facts in trace.lives_of(voter)):
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(text, invited.told, roster.told)


def _holders(stores: Stores) -> list[tuple[str, str]]:
    """Return the well-formed (replica, store) pairs."""
    return [(replica, store) for replica, store in stores.items() if isinstance(store, str)]


def _alike(one: Roster, other: Roster) -> bool:
    return (one.index, one.voters, one.outgoing, one.learners) == (
        other.index,
        other.voters,
        other.outgoing,
        other.learners,
    )

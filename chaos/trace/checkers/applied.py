from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.processes import Attempt, attempt_of
from chaos.trace.checkers.snapshots import REPLACED
from chaos.trace.events import Event, Life


class AppliedOnce(Rule):
    """A replica applies each entry once: a plan never finds its own placement already made."""

    name = "applied-once"
    nothing = "nothing was placed"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Life, tuple[int, dict[str, Event]]] = {}

    def on_disk(self, event: Event) -> None:
        """Reset after a snapshot replaces the state, because entries are then applied again."""
        if event.f.get("op") in REPLACED:
            self._bound.pop((event.n, event.inc), None)

    def on_place(self, event: Event) -> None:
        """Check a placement that was bound or rejected."""
        life, index, do = (event.n, event.inc), event.number("index"), event.f.get("do")
        if do not in ("bind", "refuse"):
            return
        at, bound = self._bound.get(life, (0, {}))
        if at != index:
            at, bound = self._bound[life] = (index, {})
        allocation = event.text("allocation")
        self.verdict.checked += 1
        if allocation in bound and bound[allocation].number("attempt") == event.number("attempt"):
            self.verdict.violated(
                f"{event.n} applied entry {index} twice: it bound {allocation}, and then processed it again",
                bound[allocation],
                event,
            )
        elif do == "bind":
            bound[allocation] = event


class NoSlotLeaked(Rule):
    """Garbage collecting a job frees its table rows: rows in use never outnumber the remaining attempts."""

    name = "no-slot-leaked"
    nothing = "no job was collected"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Life, dict[str, set[Attempt]]] = {}
        self._blind: set[Life] = set()

    def on_disk(self, event: Event) -> None:
        """Skip incarnations that install a snapshot, because they do not trace every attempt."""
        if event.f.get("op") in REPLACED:
            self._blind.add((event.n, event.inc))

    def on_place(self, event: Event) -> None:
        """Count the row of a new attempt."""
        if event.f.get("do") == "bind":
            mine = self._bound.setdefault((event.n, event.inc), {})
            mine.setdefault(event.text("job"), set()).add(attempt_of(event))

    def on_job(self, event: Event) -> None:
        """Check the row count after a collection. Only the last event of a batch reports it."""
        life = (event.n, event.inc)
        if event.f.get("do") != "collect" or life in self._blind:
            return
        mine = self._bound.setdefault(life, {})
        mine.pop(event.text("job"), None)
        rows = event.number("rows")
        if rows < 0:
            return
        self.verdict.checked += 1
        left = sum(len(attempts) for attempts in mine.values())
        if rows > left:
            self.verdict.violated(
                f"{event.n} keeps {rows} rows after {event.text('job')} was collected, but only {left} attempts remain",
                event,
            )

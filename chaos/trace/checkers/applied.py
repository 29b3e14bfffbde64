from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.processes import AttemptId, attempt_of
from chaos.trace.checkers.snapshots import STATE_REPLACED
from chaos.trace.events import Event, Incarnation


class AppliedOnce(Rule):
    """A replica applies each entry once: a plan never finds its own placement already made."""

    name = "applied-once"
    empty_reason = "nothing was placed"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Incarnation, tuple[int, dict[str, Event]]] = {}

    def on_disk(self, event: Event) -> None:
        """Reset after a snapshot replaces the state, because entries are then applied again."""
        if event.f.get("op") in STATE_REPLACED:
            self._bound.pop((event.n, event.inc), None)

    def on_place(self, event: Event) -> None:
        """Check a placement that was bound or rejected."""
        incarnation, index, do = (event.n, event.inc), event.number("index"), event.f.get("do")
        if do not in ("bind", "refuse"):
            return
        at, bound = self._bound.get(incarnation, (0, {}))
        if at != index:
            at, bound = self._bound[incarnation] = (index, {})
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
    empty_reason = "no job was collected"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Incarnation, dict[str, set[AttemptId]]] = {}
        self._skipped: set[Incarnation] = set()

    def on_disk(self, event: Event) -> None:
        """Skip incarnations that install a snapshot, because they do not trace every attempt."""
        if event.f.get("op") in STATE_REPLACED:
            self._skipped.add((event.n, event.inc))

    def on_place(self, event: Event) -> None:
        """Count the row of a new attempt."""
        if event.f.get("do") == "bind":
            by_job = self._bound.setdefault((event.n, event.inc), {})
            by_job.setdefault(event.text("job"), set()).add(attempt_of(event))

    def on_job(self, event: Event) -> None:
        """Check the row count after a collection. Only the last event of a batch reports it."""
        incarnation = (event.n, event.inc)
        if event.f.get("do") != "collect" or incarnation in self._skipped:
            return
        by_job = self._bound.setdefault(incarnation, {})
        by_job.pop(event.text("job"), None)
        rows = event.number("rows")
        if rows < 0:
            return
        self.verdict.checked += 1
        left = sum(len(attempts) for attempts in by_job.values())
        if rows > left:
            self.verdict.violated(
                f"{event.n} keeps {rows} rows after {event.text('job')} was collected, but only {left} attempts remain",
                event,
            )

"""Hide nominations from the higher priorities of a scheduling cycle, as kube-scheduler's nominator does."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack

from scheduler.planner.inflight import AttemptKey, InFlightPlacement, InFlightTracker
from scheduler.planner.undo import UndoScope


class LowerNominations:
    """The nominations that a cycle, which works downwards through the priorities, has not reached yet.

    Nominations stay assumed between cycles. Until `reach` restores one, it takes no capacity, quota or address.

    Attributes:
        slots: The nodes of those nominations.
    """

    def __init__(self, scope: UndoScope, tracker: InFlightTracker) -> None:
        self.slots: dict[int, None] = {}
        self._scope = scope
        self._tracker = tracker
        self._hidden: list[tuple[int, list[int], ExitStack]] = []
        """(priority, slots, a stack whose exit restores the assumptions), lowest priority first."""

    def hide(self, keys: Iterable[AttemptKey], below: int) -> None:
        """Lift the assumptions of the tracked placements in `keys` whose priority is lower than `below`."""
        by_priority: dict[int, dict[AttemptKey, InFlightPlacement]] = {}
        for key in keys:
            entry = self._tracker.get(key)
            if entry is not None and entry.record.spec.priority < below:
                by_priority.setdefault(entry.record.spec.priority, {})[key] = entry
        for priority, entries in sorted(by_priority.items()):
            restore = ExitStack()
            restore.enter_context(self._scope.nested()).lift(entries.values())
            restore.enter_context(self._tracker.without(entries))
            slots = [entry.slot for entry in entries.values()]
            self._hidden.append((priority, slots, restore))
        self._index_slots()

    def reach(self, priority: int) -> list[int]:
        """Restore the nominations of this priority and above, and return their nodes."""
        restored: list[int] = []
        while self._hidden and self._hidden[-1][0] >= priority:
            _, slots, restore = self._hidden.pop()
            restore.close()
            restored += slots
        if restored:
            self._index_slots()
        return restored

    def _index_slots(self) -> None:
        self.slots = {slot: None for _, slots, _ in self._hidden for slot in slots}

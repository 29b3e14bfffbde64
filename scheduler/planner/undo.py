"""Change the assumptions of a scheduling cycle for a while, and undo the changes afterwards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Self

from scheduler.engine.assume_cache import AssumeCache, Assumption


class UndoScope:
    """A context that undoes its changes to the assumptions on exit, unless `keep` was called. Scopes nest.

    For example, to lend a job the capacity that is reserved for another:

        with cycle_scope.nested() as scope:
            scope.lift(reserved)
            place(job)

    Assumptions are keyed by `id`, because two allocations of a job on one node compare equal.

    Attributes:
        withheld: The assumptions in force that are only nominated or reserved. They can repel other allocations, but
            cannot satisfy their affinity. All scopes of a cycle share this dictionary.
    """

    def __init__(self, cache: AssumeCache, withheld: dict[int, Assumption]) -> None:
        self.cache = cache
        self.withheld = withheld
        self._assumed: dict[int, Assumption] = {}
        self._lifted: list[tuple[Assumption, bool]] = []
        """(assumption, whether it was withheld)."""

    def nested(self) -> UndoScope:
        """Return a scope that must end before this one."""
        return UndoScope(self.cache, self.withheld)

    def assume(self, assumptions: Iterable[Assumption]) -> None:
        """Take capacity until the scope ends."""
        for assumption in assumptions:
            self.cache.assume(assumption)
            self.adopt(assumption)

    def adopt(self, assumption: Assumption) -> None:
        """Like `assume`, for an assumption that a `NodePicker` has put in the cache."""
        self._assumed[id(assumption)] = assumption

    def mark_withheld(self, assumptions: Iterable[Assumption]) -> None:
        """Add assumptions that are in force to `withheld`."""
        for assumption in assumptions:
            self.withheld[id(assumption)] = assumption

    def lift(self, assumptions: Iterable[Assumption]) -> None:
        """Free capacity until the scope ends. What this scope itself assumed does not come back."""
        for assumption in assumptions:
            self.cache.assume(assumption, -1)
            was_withheld = self.withheld.pop(id(assumption), None) is not None
            if self._assumed.pop(id(assumption), None) is None:
                self._lifted.append((assumption, was_withheld))

    def keep(self) -> None:
        """Make the changes so far permanent."""
        self._assumed.clear()
        self._lifted.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None:
            return  # the cache may be half updated, and is discarded with its planner
        self.lift(list(self._assumed.values()))
        # Not in reverse: the GPUs and CPUs that assumptions leave depend on their order.
        for assumption, was_withheld in self._lifted:
            self.cache.assume(assumption)
            if was_withheld:
                self.mark_withheld([assumption])

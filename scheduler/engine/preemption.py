from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from msgspec import Struct

from scheduler.engine.selectors import matches
from scheduler.model import Requirement

PRIORITY_LOWEST: Final = -(1 << 31)


class Running(Struct, frozen=True):
    """A running workload that may become a victim."""

    name: str
    namespace: str
    labels: Mapping[str, str]
    priority: int
    started: int = 0
    """The start time. Among equal priorities, later ones are preempted first."""


class Budget(Struct, frozen=True):
    """How many more of the workloads that match `selector` may be disrupted."""

    namespace: str
    selector: tuple[Requirement, ...]
    allowed: int


class TrialNode(Protocol):
    """A node on which workloads can be hypothetically removed and restored."""

    def fits(self) -> bool:
        """Return whether the incoming allocation fits now."""
        ...

    def remove(self, each: int) -> None:
        """Remove a workload."""
        ...

    def restore(self, each: int) -> None:
        """Restore a workload."""
        ...


class Candidate(Struct, frozen=True):
    """A node and the victims whose removal lets the incoming allocation fit."""

    slot: int
    victims: tuple[int, ...]
    violations: int
    """The number of victims that exceed a budget."""


def importance(workload: Running) -> tuple[int, int]:
    """Return a sort key that puts the highest priority first, and then the longest running."""
    return -workload.priority, workload.started


def over_budget(order: Sequence[int], running: Sequence[Running], budgets: Sequence[Budget]) -> list[int]:
    """Return the workloads that exceed a budget when disrupted in this order."""
    left = [budget.allowed for budget in budgets]
    violating = []
    for each in order:
        over = False
        for number, budget in enumerate(budgets):
            if _budget_applies(budget, running[each]):
                left[number] -= 1
                over = over or left[number] < 0
        if over:
            violating.append(each)
    return violating


def select_victims(
    slot: int,
    on_node: Sequence[int],
    running: Sequence[Running],
    priority: int,
    budgets: Sequence[Budget],
    trial: TrialNode,
) -> Candidate | None:
    """Return a minimal set of victims on one node, or None if preemption does not help there.

    All lower-priority workloads are removed, and then as many as possible are reprieved: first those that would exceed
    a budget, then the others, each in order of importance.

    Args:
        slot: The node.
        on_node: Its workloads, as positions in `running`.
        running: All workloads.
        priority: The priority of the incoming allocation.
        budgets: Disruption budgets.
        trial: The node's capacity. The victims stay removed from it.
    """
    lower = sorted(
        (each for each in on_node if running[each].priority < priority), key=lambda i: importance(running[i])
    )
    for each in lower:
        trial.remove(each)
    if not lower or not trial.fits():
        return None
    violating = dict.fromkeys(over_budget(lower, running, budgets))
    victims = []
    violations = 0
    for each in (*violating, *(other for other in lower if other not in violating)):
        trial.restore(each)
        if not trial.fits():
            trial.remove(each)
            victims.append(each)
            violations += each in violating
    return Candidate(slot, tuple(victims), violations)


def best_candidate(candidates: Sequence[Candidate], running: Sequence[Running]) -> Candidate | None:
    """Return the least harmful candidate, the first among equals.

    The criteria, in order: fewest budget violations, lowest top victim priority, lowest sum of priorities, fewest
    victims, latest start of the top-priority victims.
    """
    return min(candidates, key=lambda candidate: _harm(candidate, running), default=None)


def _harm(candidate: Candidate, running: Sequence[Running]) -> tuple[int, int, int, int, int]:
    victims = [running[each] for each in candidate.victims]
    if not victims:
        return candidate.violations, PRIORITY_LOWEST - 1, 0, 0, 0
    highest = max(victim.priority for victim in victims)
    earliest = min(victim.started for victim in victims if victim.priority == highest)
    total = sum(victim.priority - PRIORITY_LOWEST for victim in victims)
    return candidate.violations, highest, total, len(victims), -earliest


def _budget_applies(budget: Budget, workload: Running) -> bool:
    """Return whether disrupting the workload counts against the budget."""
    return (
        budget.namespace == workload.namespace
        and bool(workload.labels)
        and bool(budget.selector)
        and matches(budget.selector, workload.labels)
    )

"""Extend a fault to the allocations that appear while it lasts, such as a surge copy of ``job:web``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from chaos.backends.protocols import Allocation
from chaos.faults.selectors import JobSelector, Roles, job_selector, job_selectors, parts_of
from cluster.faults.effects import Pair


class Selection:
    """The members of each selector of a fault. Implements `FaultScope`.

    Whole jobs and ``rest`` gain members, while an index, a role or a sample is fixed. No member ever changes sides.
    If a fault has both the minority and the majority of some jobs, the majority gains their other allocations. Those
    would otherwise reach both sides.

    Args:
        selectors: The fault's selectors. If sides are disjoint, the first one that matches gets a new allocation.
        groups: What each selector matched when the fault began.
        roles: What the selectors were resolved against.
        links: Returns the links between workloads for such groups.
        is_disjoint: Whether the groups are the sides of a partition. A sender may also be a receiver.

    Attributes:
        added: The allocations that joined later.
        targets: The allocations that each ``job:`` or ``role:`` part selected at the start.
        healthy: The allocations that were running then, and had no other fault.
    """

    def __init__(
        self,
        selectors: Sequence[str],
        groups: Sequence[Sequence[str]],
        roles: Roles,
        links: Callable[[Sequence[Sequence[str]]], tuple[Pair, ...]],
        *,
        is_disjoint: bool,
    ) -> None:
        self.added: list[str] = []
        self.targets: dict[str, list[str]] = {}
        self.healthy = {member.id for member in roles.members if member.state == "running"}.difference(roles.faulty)
        self._groups = [list(group) for group in groups]
        self._tests = {member.id for member in roles.members if member.is_test}
        self._links = links
        self._is_disjoint = is_disjoint
        self._jobs: list[tuple[JobSelector, list[str]]] = []
        """The terms that select whole jobs, each with the group that gains the new allocations of those jobs."""
        self._rest: list[tuple[JobSelector, list[str]]] = []
        """Fallback terms, each with the group that gains a new allocation only if no term in `_jobs` matches it."""
        all_parts = [part for selector in selectors for part in parts_of(selector)]
        for selector, group in zip(selectors, self._groups, strict=True):
            members = [member for member in roles.members if member.id in group]
            for part in parts_of(selector):
                for term in job_selectors([part]):
                    self.targets.setdefault(part, []).extend(member.id for member in members if term.matches(member))
                self._add_growth_rule(part, group, all_parts, roles.jobs)

    def _add_growth_rule(self, part: str, group: list[str], all_parts: Sequence[str], jobs: Sequence[str]) -> None:
        """Record which future allocations, if any, one part of a selector adds to its group."""
        job = job_selector(part)
        complements_minority = "/majority" in part and part.replace("/majority", "/minority") in all_parts
        if job and not job.index and not job.role:
            self._jobs.append((job, group))
        elif part == "rest":
            self._rest += [(JobSelector(part, job=pattern, index="", role="", node=""), group) for pattern in jobs]
        elif complements_minority:
            self._rest += [(term, group) for term in job_selectors([part]) if not term.role]

    def jobs(self, node: str) -> tuple[str, ...]:
        """See `FaultScope.jobs`."""
        return tuple(sorted({term.job for term, _ in (*self._jobs, *self._rest) if term.node in ("", node)}))

    def is_rest(self, allocation: str) -> bool:
        """Return whether the allocation belongs to the side that gets all those which no other side names."""
        return any(term.names(allocation) for term, _ in self._rest)

    def extend(self, allocations: Iterable[Allocation]) -> tuple[Pair, ...]:
        """See `FaultScope.extend`."""
        taken = {name for group in self._groups for name in group} | self._tests  # no pattern selects a test
        for allocation in allocations:
            if allocation.id not in taken and (groups := self._groups_of(allocation, taken)):
                self.added.append(allocation.id)
                for group in groups:
                    if allocation.id not in group:
                        group.append(allocation.id)
        return self._links(self._groups)

    def _groups_of(self, allocation: Allocation, taken: set[str]) -> list[list[str]]:
        is_rest = allocation.address and allocation.node not in taken
        for candidates in (self._jobs, self._rest if is_rest else ()):
            on_node = [(term, group) for term, group in candidates if term.node in ("", allocation.node)]
            if groups := [group for term, group in on_node if term.names(allocation.id)]:
                return groups[:1] if self._is_disjoint else groups
        return []

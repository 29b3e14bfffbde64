"""Choose the node and the victims for an allocation that fits only by preemption.

Usage sums by priority shortlist the nodes that are closest to fitting. On those, victims are selected one by one as in
kube-scheduler. A port counts as a resource of which each node has one. If capacity is not the obstacle, a second search
considers workloads that block the allocation by pod anti-affinity or topology spread. Victims always come from the
chosen node.

Selecting victims on every node would find the best node, but would read every attempt in the cluster for each
allocation. The sums are kept up to date by apply, so the shortlist costs a few array operations.

Nothing is stopped here. `scheduler.state.apply.placement.preemption` checks the result against the newer state and
commits it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from operator import add, sub
from typing import Final, Protocol

import numpy as np
from msgspec import Struct

from scheduler.engine import filters, scores
from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.domain_counts import EARLIER, DomainFilter, combined_mask
from scheduler.engine.rules.numa import Hardware, Need
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.scores import FIT_THRESHOLD
from scheduler.model.types import JOB_LABEL, PRIORITY_MAX, BoundMemory, GpuShare, Requirement, matches
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.cluster_state import ClusterState
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.budgets import ProtectedAttempts
from scheduler.state.tables.jobs import JobRecord, JobTable

PRIORITY_LOWEST: Final = -(1 << 31)

_BELOW_ALL: Final = -PRIORITY_MAX - 1
_ABOVE_ALL: Final = PRIORITY_MAX + 1

CANDIDATE_NODES: Final = 4
"""The number of nodes on which victims are computed."""
CONSTRAINT_CANDIDATE_NODES: Final = 16
"""`CANDIDATE_NODES` for affinity and spread conflicts, where nodes cannot be ranked beforehand."""


class RunningWorkload(Struct, frozen=True):
    """A running workload that may become a victim."""

    name: str
    namespace: str
    labels: Mapping[str, str]
    priority: int
    started: int = 0
    """The start time. Among equal priorities, later ones are preempted first."""
    group: str = ""
    """The workload's group in the `WorkloadIndex`."""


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

    def remove(self, position: int) -> None:
        """Remove a workload."""
        ...

    def restore(self, position: int) -> None:
        """Restore a workload."""
        ...


class Candidate(Struct, frozen=True):
    """A node and the victims whose removal lets the incoming allocation fit."""

    slot: int
    victims: tuple[int, ...]
    violations: int
    """The number of victims that exceed a budget."""


def importance(workload: RunningWorkload) -> tuple[int, int]:
    """Return a sort key that puts the highest priority first, and then the longest running."""
    return -workload.priority, workload.started


def over_budget(order: Sequence[int], running: Sequence[RunningWorkload], budgets: Sequence[Budget]) -> list[int]:
    """Return the workloads that exceed a budget when disrupted in this order."""
    left = [budget.allowed for budget in budgets]
    violating = []
    for position in order:
        over = False
        for number, budget in enumerate(budgets):
            if _budget_applies(budget, running[position]):
                left[number] -= 1
                over = over or left[number] < 0
        if over:
            violating.append(position)
    return violating


def select_victims(
    slot: int,
    on_node: Sequence[int],
    running: Sequence[RunningWorkload],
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
        (position for position in on_node if running[position].priority < priority),
        key=lambda i: importance(running[i]),
    )
    for position in lower:
        trial.remove(position)
    if not lower or not trial.fits():
        return None
    violating = dict.fromkeys(over_budget(lower, running, budgets))
    victims = []
    violations = 0
    for position in (*violating, *(other for other in lower if other not in violating)):
        trial.restore(position)
        if not trial.fits():
            trial.remove(position)
            victims.append(position)
            violations += position in violating
    return Candidate(slot, tuple(victims), violations)


def best_candidate(candidates: Sequence[Candidate], running: Sequence[RunningWorkload]) -> Candidate | None:
    """Return the least harmful candidate, the first among equals.

    The criteria, in order: fewest budget violations, lowest top victim priority, lowest sum of priorities, fewest
    victims, latest start of the top-priority victims.
    """
    return min(candidates, key=lambda candidate: _harm(candidate, running), default=None)


def _harm(candidate: Candidate, running: Sequence[RunningWorkload]) -> tuple[int, int, int, int, int]:
    victims = [running[position] for position in candidate.victims]
    if not victims:
        return candidate.violations, PRIORITY_LOWEST - 1, 0, 0, 0
    highest = max(victim.priority for victim in victims)
    earliest = min(victim.started for victim in victims if victim.priority == highest)
    total = sum(victim.priority - PRIORITY_LOWEST for victim in victims)
    return candidate.violations, highest, total, len(victims), -earliest


def _budget_applies(budget: Budget, workload: RunningWorkload) -> bool:
    return (
        budget.namespace == workload.namespace
        and bool(workload.labels)
        and bool(budget.selector)
        and matches(budget.selector, workload.labels)
    )


class Holders:
    """The attempts that hold the ports, GPUs and exclusive CPUs that a request needs.

    Args:
        state: The applied state. In-flight placements are ignored.
        request: The allocation to place.
        protected: Attempts that disruption budgets protect.
        count: The number of nodes.
    """

    def __init__(
        self, state: ClusterState, request: PlacementRequest, protected: ProtectedAttempts | None, count: int
    ) -> None:
        self._state = state
        self._protected = protected
        self._need = request.hardware
        self._highest = np.full(count, _BELOW_ALL)
        """By node, the highest priority that holds one of the ports."""
        for port in request.ports:
            holders = state.store.nodes.port_holders.get(port, {})
            slots, rows = (np.array(list(column), dtype=np.int64) for column in (holders.keys(), holders.values()))
            priorities = np.where(rows == NONE, _ABOVE_ALL, self._priorities(rows.clip(0)))  # NONE is a placeholder
            self._highest[slots] = np.maximum(self._highest[slots], priorities)
        if request.gpu_thousandths:
            self._find_users(count)

    def free_without(self, level: int) -> Mask:
        """Return the nodes whose ports, GPUs and CPUs suffice once all priorities up to `level` are preempted."""
        free: Mask = self._highest <= level
        nodes, need, left = self._state.store.nodes, self._need, None
        for slot, pool in nodes.cpus.pools.items() if need.exclusive_cpus else ():
            if not pool.fits(need.exclusive_cpus):
                free[slot] &= self._pool_without(slot, level).fits(need.exclusive_cpus)
        if need.gpu_thousandths:
            left, preempted = self._left.copy(), self._users[2] <= level
            node, device, _, thousandths = self._users[:, preempted]
            np.add.at(left, (node, device), thousandths)
            free &= gpus.fit_mask(left, need.gpu_thousandths)
        for slot, layout in nodes.numa.items() if need.gpu_thousandths or need.bound_bytes else ():
            if free[slot]:
                devices = np.zeros(0, dtype=np.int64) if left is None else left[slot]
                hardware = Hardware(devices, nodes.cpus.pools.get(slot), layout)
                if need.exclusive_cpus and hardware.cpus is not None and not hardware.is_aligned(need):
                    hardware = Hardware(devices, self._pool_without(slot, level), layout)
                free[slot] = hardware.is_aligned(need)
        return free

    def _pool_without(self, slot: int, level: int) -> CpuPool:
        """Return a node's free CPUs and memory once all priorities up to `level` are preempted."""
        nodes, attempts = self._state.store.nodes, self._state.store.attempts
        rows = np.array([row for row in nodes.rows[slot] if row in attempts.cpus], dtype=np.int64)
        pool = nodes.cpus.pools[slot]
        for row in rows[self._priorities(rows) <= level].tolist():
            pool = pool.released(attempts.cpus[row], attempts.bound_memory.get(row))
        return pool

    def _find_users(self, count: int) -> None:
        attempts, left = self._state.store.attempts, self._state.store.nodes.gpus.free(count)
        self._left = np.zeros((count, 1), dtype=np.int64) if left is None else left
        shares = [(row, device, had.thousandths) for row, had in attempts.gpus.items() for device in had.devices]
        row, device, thousandths = np.array(shares, dtype=np.int64).reshape(-1, 3).T
        users = np.array([attempts.node.gather(row), device, self._priorities(row), thousandths])
        self._users = users[:, attempts.ended_ms.gather(row) == 0]
        """Rows: node, device, priority, thousandths. One column per GPU share."""

    def _priorities(self, rows: Int64s) -> Int64s:
        """Return the attempts' priorities. Stopping attempts get the lowest, protected ones the highest."""
        if not len(rows):
            return rows
        attempts = self._state.store.attempts
        found = np.where(attempts.stop_index.gather(rows) > 0, _BELOW_ALL, attempts.priority.gather(rows))
        if self._protected is not None:
            found[self._protected.contains(rows)] = _ABOVE_ALL
        return found


class AttemptUsage(Struct, frozen=True):
    """The resources that one attempt holds on its node."""

    amounts: Sequence[int]
    gpus: GpuShare | None
    cpus: tuple[int, ...] = ()
    memory: BoundMemory | None = None


class HardwareTrial(Struct):
    """A node's GPUs and exclusive CPUs while victims are removed and restored."""

    free: Hardware
    assumed: tuple[Need, ...]
    """The requests of holds and planned placements. As in apply, they take their part after the victims are gone."""
    requested: Need

    def fit_count(self, limit: int) -> int:
        """Return how many allocations fit now, up to `limit`."""
        return self.free.after(*self.assumed).fit_count(self.requested, limit)


class ConstraintTrial:
    """Evaluate affinity and spread on one node while some of its workloads are hypothetically removed."""

    def __init__(
        self, view: ClusterView, request: PlacementRequest, slot: int, running: Sequence[RunningWorkload]
    ) -> None:
        assert view.workloads is not None, "the view is of a real cluster"
        self.running = running
        self._view, self._workloads = view, view.workloads
        self._request = request
        self._slot = slot
        self._removed: dict[str, int] = {}

    def remove(self, job: str, number: int = 1) -> None:
        """Remove `number` workloads of a job, or restore them if it is negative."""
        self._removed[job] = self._removed.get(job, 0) + number
        self._workloads.add(job, self._slot, -number)

    def admits(self) -> bool:
        """Return whether the request is now allowed on the node."""
        return filters.passes_workload_filters(self._view, self._request, self._slot)

    def restore_all(self) -> None:
        """Restore all removed workloads."""
        for job, number in list(self._removed.items()):
            self.remove(job, -number)


class CapacityTrial:
    """The free capacity of one node while victims are removed and restored. Implements `TrialNode`.

    Args:
        left, need: Free and requested amounts. Each port is an amount of 1.
        hardware: Set if the request gets GPUs or exclusive CPUs on this node.
        taken: The resources of each attempt.
        constraints: Set if affinity or spread rules apply.
    """

    def __init__(
        self,
        left: Sequence[int],
        need: Sequence[int],
        hardware: HardwareTrial | None,
        taken: Sequence[AttemptUsage],
        constraints: ConstraintTrial | None = None,
    ) -> None:
        self._constraints = constraints
        self._left = list(left)
        self._need = need
        self._hardware = hardware
        self._taken = taken
        self.count = 1
        """The number of allocations that must fit."""

    def fits(self) -> bool:
        """Return whether `count` allocations fit now."""
        count = self.count
        for want, left in zip(self._need, self._left, strict=True):
            if want and count * want > left:
                return False
        if self._hardware is not None and self._hardware.fit_count(count) < count:
            return False
        return self._constraints is None or self._constraints.admits()

    def fit_count(self, count: int) -> int:
        """Return how many allocations fit now, up to `count`."""
        limit = min((left // want for want, left in zip(self._need, self._left, strict=True) if want), default=count)
        limit = min(count, max(0, limit))
        return limit if self._hardware is None else self._hardware.fit_count(limit)

    def remove(self, position: int) -> None:
        """Remove a workload."""
        taken = self._taken[position]
        self._left = list(map(add, self._left, taken.amounts))
        self._release_hardware(taken, 1)
        if self._constraints is not None:
            self._constraints.remove(self._constraints.running[position].group)

    def restore(self, position: int) -> None:
        """Restore a workload."""
        taken = self._taken[position]
        self._left = list(map(sub, self._left, taken.amounts))
        self._release_hardware(taken, -1)
        if self._constraints is not None:
            self._constraints.remove(self._constraints.running[position].group, -1)

    def _release_hardware(self, taken: AttemptUsage, sign: int) -> None:
        if self._hardware is not None:
            self._hardware.free = self._hardware.free.released(taken.gpus, taken.cpus, taken.memory, sign)


class Preemption(Struct, frozen=True):
    """The node to nominate, the rows of the attempts that must exit first, and how many allocations then fit."""

    slot: int
    rows: list[int]
    count: int


def find_preemption(
    state: ClusterState,
    table: ScoreTable,
    job: JobRecord,
    request: PlacementRequest,
    stopping: Collection[int],
    protected: ProtectedAttempts | None,
    limit: int = 1,
    within: Sequence[DomainFilter] = (),
) -> Preemption | None:
    """Find the least harmful preemption for one allocation of a job. Return None if there is none.

    Args:
        state: The applied state.
        table: The score table, with all in-flight and nominated placements assumed.
        job: The unschedulable job.
        request: Its placement request.
        stopping: Rows of the attempts whose preemption is in flight.
        protected: Attempts that disruption budgets protect. None if no job has a budget.
        limit: Free capacity for up to this many allocations on the node, if that violates no further budget.
        within: Additional filters for the node.
    """
    best = None
    for up_to, slots in _shortlist(state, table, job.spec.priority, request, protected, within):
        search = _VictimSearch(state, table, job, up_to + 1, stopping, request)
        candidates = [search.evaluate(slot) for slot in slots]
        best = search.best_of(candidates)
        if best is not None and not best.violations:
            break
    if best is None and table.has_workload_rules(request):
        search = _VictimSearch(state, table, job, job.spec.priority, stopping, request)
        slots = _constraint_shortlist(state, table, job.spec.priority, request, protected)
        slots = [slot for slot in slots if all(domain_filter.admits(slot) for domain_filter in within)]
        candidates = [search.evaluate_with_constraints(slot) for slot in slots]
        best = search.best_of(candidates)
    if best is None:
        return None
    if limit > 1 and not request.ports and not has_workload_rules(request.rules):
        has_rules = table.has_workload_rules(request)
        more = search.evaluate_with_constraints(best.slot, limit) if has_rules else search.evaluate(best.slot, limit)
        if more is not None and more.violations <= best.violations:
            return Preemption(best.slot, search.leaving(more), search.count)
    return Preemption(best.slot, search.leaving(best), 1)


def lacks_capacity(state: ClusterState, table: ScoreTable, priority: int, request: PlacementRequest) -> bool:
    """Return whether the request fits on no eligible node, even with all lower priorities preempted."""
    return not np.count_nonzero(within_reach(state, table, priority, request))


def within_reach(state: ClusterState, table: ScoreTable, priority: int, request: PlacementRequest) -> Mask:
    """Return the eligible nodes that have capacity for the request once all lower priorities are preempted."""
    cache, admits = table.cache, _eligible_nodes(table, request)
    levels = list(state.store.nodes.by_priority.below(priority, len(admits)))
    freed = levels[-1][1] if levels else np.zeros(len(cache.left), dtype=np.int64)
    return _with_capacity(admits, cache.left, freed, table.row_for(request).need)


class _VictimSearch:
    """Compute the victims on one candidate node after another."""

    def __init__(
        self,
        state: ClusterState,
        table: ScoreTable,
        job: JobRecord,
        priority: int,
        stopping: Collection[int],
        request: PlacementRequest,
    ) -> None:
        self._state = state
        self._view = table.view
        self._cache = table.cache
        self._job = job
        self._priority = priority
        self._stopping = stopping
        self._request = request
        self._ports = request.ports
        self._need = (*request.need, *[1 for _ in request.ports])
        self._rows: list[int] = []
        self._taken: list[AttemptUsage] = []
        self._ending: dict[int, list[int]] = {}
        """By node, the rows of the attempts that are stopping anyway."""
        self.running: list[RunningWorkload] = []
        self.count = 1
        """The number of allocations that fit on the last node evaluated."""

    def evaluate_with_constraints(self, slot: int, limit: int = 1) -> Candidate | None:
        """Like `evaluate`, but also satisfy affinity and spread rules."""
        constraints = ConstraintTrial(self._view, self._request, slot, self.running)
        try:
            return self.evaluate(slot, limit, constraints)
        finally:
            constraints.restore_all()

    def evaluate(self, slot: int, limit: int = 1, constraints: ConstraintTrial | None = None) -> Candidate | None:
        """Return the fewest victims on a node that let as many allocations as possible fit, up to `limit`."""
        store, attempts = self._state.store, self._state.store.attempts
        lower: list[int] = []
        ending = self._ending[slot] = list[int]()
        left = self._cache.left[:, slot].tolist() + [
            int(slot not in store.nodes.port_holders.get(port, ())) for port in self._ports
        ]
        rows = sorted(store.nodes.rows[slot])
        stops, priorities = attempts.stop_index.values_at(rows), attempts.priority.values_at(rows)
        for row, stop_index, priority in zip(rows, stops, priorities, strict=True):
            if stop_index > 0 and store.retention.will_be_kept_from(self._job, row):
                continue  # counting on its capacity would stop the other victims in vain
            if stop_index > 0 or row in self._stopping:
                ending.append(row)
                left = list(map(add, left, self._usage_of(row).amounts))
                if constraints is not None:
                    constraints.remove(store.group_of(row))
            elif priority < self._priority:
                job = store.job_of(row)
                lower.append(len(self._rows))
                self._rows.append(row)
                self._taken.append(self._usage_of(row))
                labels, placed_ms = {JOB_LABEL: job.name}, attempts.placed_ms[row]
                group = job.group_of(attempts.ordinal[row])
                self.running.append(RunningWorkload(job.id, job.namespace, labels, priority, placed_ms, group))
        trial = CapacityTrial(left, self._need, self._hardware_trial(slot), self._taken, constraints)
        if limit > 1:
            for position in lower:
                trial.remove(position)
            self.count = trial.count = max(1, trial.fit_count(limit))
            for position in lower:
                trial.restore(position)
        if trial.fits():
            return Candidate(slot, (), 0)
        free = self._preemptible(lower, trial)
        return select_victims(slot, free, self.running, self._priority, self._budgets(free), trial)

    def _hardware_trial(self, slot: int) -> HardwareTrial | None:
        request, store = self._request, self._state.store
        if not (request.gpu_thousandths or (request.exclusive_cpus and slot in self._view.cpus)):
            return None
        free = FreeCapacity(store.nodes, store.attempts, slot, self._ending[slot])
        return HardwareTrial(free.hardware, tuple(self._cache.assumed_hardware(slot)), request.hardware)

    def _usage_of(self, row: int) -> AttemptUsage:
        store, attempts = self._state.store, self._state.store.attempts
        amounts = store.nodes.vector(attempts.need(row))
        if self._ports:
            amounts += tuple([int(port in attempts.ports.get(row, ())) for port in self._ports])
        if not self._view.cpus:
            return AttemptUsage(amounts, attempts.gpus.get(row))
        return AttemptUsage(amounts, attempts.gpus.get(row), attempts.cpus.get(row, ()), attempts.bound_memory.get(row))

    def best_of(self, candidates: Sequence[Candidate | None]) -> Candidate | None:
        """Return the least harmful candidate that affinity and spread allow."""
        return best_candidate(
            [candidate for candidate in candidates if candidate and self.is_admitted(candidate)], self.running
        )

    def leaving(self, candidate: Candidate) -> list[int]:
        """Return the rows of the attempts that must exit before the allocation fits."""
        return self._ending[candidate.slot] + [self._rows[position] for position in candidate.victims]

    def is_admitted(self, candidate: Candidate) -> bool:
        """Return whether affinity and spread still allow the node once all victims are gone.

        Otherwise a job could preempt the workloads that it needs to be near, and again each time they return. Nominated
        allocations do not satisfy affinity yet.
        """
        if not has_workload_rules(self._request.rules):
            return True
        store, slot, attempts = self._state.store, candidate.slot, self._state.store.attempts
        nominated = [row for held in store.holds.slots(NOMINATED) for row in store.nodes.rows[held]]
        leave = [*self.leaving(candidate), *self._stopping, *(row for row in nominated if attempts.stop_index[row])]
        with store.jobs.workloads.assuming(None), ExitStack() as gone:
            for row in dict.fromkeys(leave):
                gone.enter_context(store.jobs.workloads.without(store.group_of(row), attempts.node[row]))
            return filters.passes_workload_filters(self._view, self._request, slot)

    def _preemptible(self, lower: Sequence[int], trial: CapacityTrial) -> Sequence[int]:
        """Return the candidates without those that disruption budgets protect, or none if a budget would be exceeded.

        Of each job, the most important attempts that can stay are protected. The choice matters with shared GPUs.
        """
        budgets, jobs = self._state.store.budgets, self._state.store.jobs
        guarded = budgets.charged_rows([self._rows[position] for position in lower])
        if not guarded:
            return lower
        leaving, protected = budgets.charged_rows(self._stopping), dict[int, None]()
        for position in lower:
            trial.remove(position)
        for number, rows in guarded.items():
            allowed = max(0, budgets.status(jobs.by_number[number]).allowed - len(leaving.get(number, ())))
            stay = len(rows) - allowed
            ours = [position for position in lower if self._rows[position] in rows]
            for position in sorted(ours, key=lambda position: importance(self.running[position])):
                if stay > 0:
                    trial.restore(position)
                    if trial.fits():
                        protected[position], stay = None, stay - 1
                    else:
                        trial.remove(position)
            if stay > 0:
                return ()
        free = [position for position in lower if position not in protected]
        for position in free:
            trial.restore(position)
        return free

    def _budgets(self, lower: Sequence[int]) -> list[Budget]:
        """Return soft budgets from the jobs' `maxUnavailable`, for those jobs whose candidates could exceed it."""
        budgets, counts = list[Budget](), dict[str, int]()
        for position in lower:
            name = self.running[position].name
            counts[name] = counts.get(name, 0) + 1
        for name, count in counts.items():
            job = self._state.store.jobs.by_id[name]
            limit = job.spec.update.unavailable_max
            allowed = limit - (job.desired - min(job.live, job.desired))
            if job.spec.update.is_rolling and allowed < count:
                budgets.append(Budget(job.namespace, (Requirement(JOB_LABEL, "In", (job.name,)),), allowed))
        return budgets


def _shortlist(
    state: ClusterState,
    table: ScoreTable,
    priority: int,
    request: PlacementRequest,
    protected: ProtectedAttempts | None,
    within: Sequence[DomainFilter],
) -> Iterator[tuple[int, list[int]]]:
    """Yield (highest priority to preempt, the nodes closest to fitting), lowest priority first."""
    cache, class_row, admits = table.cache, table.row_for(request), _eligible_nodes(table, request)
    if not np.count_nonzero(admits):
        return
    # Most resources are plentiful on every node and need no check.
    scarce = [(resource, need) for resource, need in class_row.need if cache.left[resource].min() < need]
    holders = Holders(state, request, protected, len(admits))
    for domain_filters in (within, *filters.workload_filters(table.view, request)):
        admits &= combined_mask(domain_filters, len(admits))
    for level, freed in state.store.nodes.by_priority.below(priority, len(admits)):
        helps = _with_capacity(admits, cache.left, freed, scarce)
        if not np.count_nonzero(helps):  # the common case; the remaining checks cost more
            continue
        if protected is not None:
            freed = freed.copy()
            for resource, amounts in enumerate(protected.up_to(level, len(admits))):
                freed[resource] -= amounts
            helps = _with_capacity(helps, cache.left, freed, class_row.need)
        slots = np.flatnonzero(helps & holders.free_without(level))
        if len(slots):
            shortfall = np.zeros(len(slots), dtype=np.int64)
            for resource, need in scarce:
                shortfall += np.maximum(need - cache.left[resource][slots], 0) * scores.UNIT // need
            yield level, slots[_smallest(shortfall)].tolist()


def _constraint_shortlist(
    state: ClusterState,
    table: ScoreTable,
    priority: int,
    request: PlacementRequest,
    protected: ProtectedAttempts | None,
) -> list[int]:
    """Return the nodes that affinity or spread rules reject only because of lower-priority workloads on them."""
    domain_filters = [
        domain_filter
        for domain_filters in filters.workload_filters(table.view, request)
        for domain_filter in domain_filters
    ]
    if not domain_filters:
        return []
    admits = _eligible_nodes(table, request)
    admits &= ~combined_mask(domain_filters, len(admits))
    levels = list(state.store.nodes.by_priority.below(priority, len(admits))) if np.count_nonzero(admits) else []
    if not levels:
        return []
    level, freed = levels[-1]
    helps = _with_capacity(admits & freed.any(axis=0), table.cache.left, freed, table.row_for(request).need)
    for domain_filter in domain_filters:
        if not np.count_nonzero(helps):
            return []
        helps = helps & passing_without(state.store.jobs, domain_filter, priority, protected)
    free = Holders(state, request, protected, len(admits)).free_without(level)
    slots: list[int] = np.flatnonzero(helps & free)[:CONSTRAINT_CANDIDATE_NODES].tolist()
    return slots


def passing_without(
    jobs: JobTable, domain_filter: DomainFilter, priority: int, protected: ProtectedAttempts | None
) -> Mask:
    """Return the nodes that pass a filter once their own preemptible workloads are removed."""
    passes, domain_of = domain_filter.node_mask(), domain_filter.domain_of
    if domain_filter.counter is None or passes.all():
        return passes
    stays, removable = jobs.workloads.sums(domain_filter.counter)[domain_of], [0] * len(domain_of)
    for group, weight in jobs.workloads.counted_jobs(domain_filter.counter):
        record = jobs.by_id[group.partition(EARLIER)[0]]
        if record.spec.priority < priority:
            for slot, number in jobs.workloads.counts(group).items():
                removable[slot] += weight * number
            # This only narrows the search. Which of a split job's groups the protected attempts are in is not known.
            if protected is not None and not len(record.groups):
                np.add.at(stays, protected.nodes_of(record.number), weight)
    return passes | ((domain_of >= 0) & (stays - removable <= domain_filter.limit))


def _eligible_nodes(table: ScoreTable, request: PlacementRequest) -> Mask:
    """Return the nodes that are feasible apart from their free capacity."""
    admits = (table.row_for(request).base > FIT_THRESHOLD) & (table.cache.free > FIT_THRESHOLD)
    if request.ports:
        admits[[slot for port, slot in table.cache.ports if port in request.ports]] = False
    return admits


def _smallest(shortfall: Int64s) -> Int64s:
    """Return the positions of `CANDIDATE_NODES` nodes with the smallest shortfalls."""
    found = np.flatnonzero(shortfall == shortfall.min())
    if len(found) < CANDIDATE_NODES:
        last = min(CANDIDATE_NODES, len(shortfall)) - 1
        found = np.flatnonzero(shortfall <= np.partition(shortfall, last)[last])
    return found[:CANDIDATE_NODES]


def _with_capacity(nodes: Mask, left: Int64s, freed: Int64s, need: Sequence[tuple[int, int]]) -> Mask:
    """Narrow the mask `nodes` to where each (resource, amount) of `need` fits into `left` plus `freed`."""
    for resource, amount in need:
        nodes = nodes & (left[resource] + freed[resource] >= amount)
    return nodes

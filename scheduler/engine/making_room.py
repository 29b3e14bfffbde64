"""Choose the node and the victims for an allocation that fits only by preemption.

Usage sums by priority shortlist the nodes that are closest to fitting. On those, victims are selected one by one as in
kube-scheduler. A port counts as a resource of which each node has one. If capacity is not the obstacle, a second search
considers workloads that block the allocation by pod anti-affinity or topology spread. Victims always come from the
chosen node.

`scheduler.state.apply.preemption` checks and commits the result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from operator import add, sub
from typing import TYPE_CHECKING, Final

import numpy as np
from msgspec import Struct

from scheduler.engine import filters, gpus, preemption, scores
from scheduler.engine.between import crosses
from scheduler.engine.groups import Sieve, passing
from scheduler.engine.holders import Holders
from scheduler.engine.preemption import Budget, Running
from scheduler.engine.scores import LEAST
from scheduler.engine.selectors import Flags, Int64s
from scheduler.engine.table import Table
from scheduler.engine.world import PlacementRequest, World
from scheduler.model import GpuShare, Requirement

if TYPE_CHECKING:
    from scheduler.state.budgets import Held
    from scheduler.state.jobs import JobRecord, JobTable
    from scheduler.state.state import State

LOOKED_AT: Final = 4
"""The number of nodes on which victims are computed."""
APART_LOOKED_AT: Final = 16
"""The same for affinity and spread conflicts, where nodes cannot be ranked beforehand."""
JOB: Final = "skerry/job"


class Taken(Struct, frozen=True):
    """The resources that one attempt holds on its node."""

    amounts: Sequence[int]
    gpus: GpuShare | None


class Company:
    """Evaluate affinity and spread on one node while some of its workloads are hypothetically removed."""

    def __init__(self, world: World, request: PlacementRequest, slot: int, running: Sequence[Running]) -> None:
        assert world.crowd is not None, "some job has such rules"
        self.running = running
        self._world, self._crowd = world, world.crowd
        self._request = request
        self._slot = slot
        self._away: dict[str, int] = {}

    def leave(self, job: str, number: int = 1) -> None:
        """Remove `number` workloads of a job, or restore them if it is negative."""
        self._away[job] = self._away.get(job, 0) + number
        self._crowd.add(job, self._slot, -number)

    def admits(self) -> bool:
        """Return whether the request is now allowed on the node."""
        return filters.is_welcome(self._world, self._request, self._slot)

    def return_all(self) -> None:
        """Restore all removed workloads."""
        for job, number in list(self._away.items()):
            self.leave(job, -number)


class Spare:
    """The free capacity of one node while victims are removed and restored. Implements `TrialNode`.

    Args:
        left, need: Free and requested amounts. Each port is an amount of 1.
        devices: Free thousandths of each GPU. None if the request needs no GPU.
        gpus: The requested thousandths.
        taken: The resources of each attempt.
        constraints: Set if affinity or spread rules apply.
    """

    def __init__(
        self, left: Sequence[int], need: Sequence[int], devices: Int64s | None, gpus: int, taken: Sequence[Taken],
        company: Company | None = None,
    ) -> None:  # fmt: skip
        self._company = company
        self._left = list(left)
        self._need = need
        self._devices = devices
        self._gpus = gpus
        self._taken = taken
        self.count = 1
        """The number of allocations that must fit."""

    def fits(self) -> bool:
        """Return whether `count` allocations fit now."""
        count = self.count
        for want, left in zip(self._need, self._left, strict=True):
            if want and count * want > left:
                return False
        if self._devices is not None and gpus.times(self._devices, self._gpus, count) < count:
            return False
        return self._company is None or self._company.admits()

    def most(self, count: int) -> int:
        """Return how many allocations fit now, up to `count`."""
        most = min((left // want for want, left in zip(self._need, self._left, strict=True) if want), default=count)
        most = min(count, max(0, most))
        return most if self._devices is None else gpus.times(self._devices, self._gpus, most)

    def take(self, each: int) -> None:
        """Remove a workload."""
        taken = self._taken[each]
        self._left = list(map(add, self._left, taken.amounts))
        self._give_back(taken.gpus, 1)
        if self._company is not None:
            self._company.leave(self._company.running[each].name)

    def put_back(self, each: int) -> None:
        """Restore a workload."""
        taken = self._taken[each]
        self._left = list(map(sub, self._left, taken.amounts))
        self._give_back(taken.gpus, -1)
        if self._company is not None:
            self._company.leave(self._company.running[each].name, -1)

    def _give_back(self, held: GpuShare | None, sign: int) -> None:
        if self._devices is not None and held is not None:
            self._devices[list(held.devices)] += sign * held.thousandths


class Made(Struct, frozen=True):
    """The node to nominate, the rows of the attempts that must exit first, and how many allocations then fit."""

    slot: int
    rows: list[int]
    count: int


def make_room(
    state: State,
    table: Table,
    job: JobRecord,
    request: PlacementRequest,
    going: Collection[int],
    held: Held | None,
    most: int = 1,
    within: Sequence[Sieve] = (),
) -> Made | None:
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
    for up_to, slots in _worth_a_look(state, table, job.spec.priority, request, held, within):
        closer = _Closer(state, table, up_to + 1, going, request)
        looks = [closer.look(slot) for slot in slots]
        best = preemption.best([look for look in looks if look and closer.is_admitted(look)], closer.running)
        if best is not None and not best.violations:
            break
    if best is None and table.world.crowd is not None:
        closer = _Closer(state, table, job.spec.priority, going, request)
        slots = _kept_out(state, table, job.spec.priority, request, held)
        slots = [slot for slot in slots if all(sieve.admits(slot) for sieve in within)]
        looks = [closer.look_at_company(slot) for slot in slots]
        best = preemption.best([look for look in looks if look and closer.is_admitted(look)], closer.running)
    if best is None:
        return None
    if most > 1 and not request.ports and not crosses(request.rules):
        crowded = table.world.crowd is not None
        more = closer.look_at_company(best.slot, most) if crowded else closer.look(best.slot, most)
        if more is not None and more.violations <= best.violations:
            return Made(best.slot, closer.leaving(more), closer.count)
    return Made(best.slot, closer.leaving(best), 1)


def lacks_room(state: State, table: Table, priority: int, request: PlacementRequest) -> bool:
    """Return whether the request fits on no eligible node, even with all lower priorities preempted."""
    ledger, admits = table.ledger, _open(table, request)
    levels = list(state.books.nodes.levels.below(priority, len(admits)))
    freed = levels[-1][1] if levels else np.zeros(len(ledger.left), dtype=np.int64)
    return not np.count_nonzero(_with_room(admits, ledger.left, freed, table.kind(request).need))


class _Closer:
    """Compute the victims on one candidate node after another."""

    def __init__(
        self, state: State, table: Table, priority: int, going: Collection[int], request: PlacementRequest
    ) -> None:
        self._state = state
        self._world = table.world
        self._ledger = table.ledger
        self._priority = priority
        self._going = going
        self._request = request
        self._ports = request.ports
        self._gpus = request.gpu_thousandths
        self._need = (*request.need, *[1 for _ in request.ports])
        self._rows: list[int] = []
        self._taken: list[Taken] = []
        self._ending: dict[int, list[int]] = {}
        """By node, the rows of the attempts that are stopping anyway."""
        self.running: list[Running] = []
        self.count = 1
        """The number of allocations that fit on the last node evaluated."""

    def look_at_company(self, slot: int, most: int = 1) -> preemption.Candidate | None:
        """Like `evaluate`, but also satisfy affinity and spread rules."""
        company = Company(self._world, self._request, slot, self.running)
        try:
            return self.look(slot, most, company)
        finally:
            company.return_all()

    def look(self, slot: int, most: int = 1, company: Company | None = None) -> preemption.Candidate | None:
        """Return the fewest victims on a node that let as many allocations as possible fit, up to `limit`."""
        books, attempts = self._state.books, self._state.books.attempts
        there: list[int] = []
        ending = self._ending[slot] = list[int]()
        left = self._ledger.left[:, slot].tolist() + [
            int(slot not in books.nodes.port_holders.get(port, ())) for port in self._ports
        ]
        rows = sorted(books.nodes.rows[slot])
        stops, priorities = attempts.stop_index.few(rows), attempts.priority.few(rows)
        for row, stop_index, priority in zip(rows, stops, priorities, strict=True):
            if stop_index > 0 or row in self._going:
                ending.append(row)
                left = list(map(add, left, self._has(row).amounts))
                if company is not None:
                    company.leave(books.job_of(row).id)
            elif priority < self._priority:
                job = books.job_of(row)
                there.append(len(self._rows))
                self._rows.append(row)
                self._taken.append(self._has(row))
                self.running.append(Running(job.id, job.namespace, {JOB: job.name}, priority, attempts.placed_ms[row]))
        leaving = [held for row in ending if (held := attempts.gpus.get(row)) is not None]
        devices = self._ledger.devices(slot, leaving) if self._gpus else None
        spare = Spare(left, self._need, devices, self._gpus, self._taken, company)
        if most > 1:
            for each in there:
                spare.take(each)
            self.count = spare.count = max(1, spare.most(most))
            for each in there:
                spare.put_back(each)
        if spare.fits():
            return preemption.Candidate(slot, (), 0)
        free = self._free_to_go(there, spare)
        return preemption.victims_on(slot, free, self.running, self._priority, self._budgets(free), spare)

    def _has(self, row: int) -> Taken:
        books, attempts = self._state.books, self._state.books.attempts
        amounts = books.nodes.vector(attempts.need(row))
        if self._ports:
            amounts += tuple([int(port in attempts.ports.get(row, ())) for port in self._ports])
        return Taken(amounts, attempts.gpus.get(row))

    def leaving(self, candidate: preemption.Candidate) -> list[int]:
        """Return the rows of the attempts that must exit before the allocation fits."""
        return self._ending[candidate.slot] + [self._rows[each] for each in candidate.victims]

    def is_admitted(self, candidate: preemption.Candidate) -> bool:
        """Return whether affinity and spread still allow the node once all victims are gone.

        Otherwise a job could preempt the workloads that it needs to be near, and again each time they return. Nominated
        allocations do not satisfy affinity yet.
        """
        if not crosses(self._request.rules):
            return True
        books, slot, attempts = self._state.books, candidate.slot, self._state.books.attempts
        nominated = [row for each in books.nominations.slots() for row in books.nodes.rows[each]]
        leave = [*self.leaving(candidate), *self._going, *(row for row in nominated if attempts.stop_index[row])]
        with books.jobs.crowd.beside(None), ExitStack() as gone:
            for row in dict.fromkeys(leave):
                gone.enter_context(books.jobs.crowd.without(books.job_of(row).id, attempts.node[row]))
            return filters.is_welcome(self._world, self._request, slot)

    def _free_to_go(self, there: Sequence[int], spare: Spare) -> Sequence[int]:
        """Return the candidates without those that disruption budgets protect, or none if a budget would be exceeded.

        Of each job, the most important attempts that can stay are protected. The choice matters with shared GPUs.
        """
        budgets, jobs = self._state.books.budgets, self._state.books.jobs
        guarded = budgets.taken_from([self._rows[each] for each in there])
        if not guarded:
            return there
        leaving, held = budgets.taken_from(self._going), dict[int, None]()
        for each in there:
            spare.take(each)
        for number, rows in guarded.items():
            allowed = max(0, budgets.standing(jobs.by_number[number]).spare - len(leaving.get(number, ())))
            stay = len(rows) - allowed
            ours = [each for each in there if self._rows[each] in rows]
            for each in sorted(ours, key=lambda each: preemption.importance(self.running[each])):
                if stay > 0:
                    spare.put_back(each)
                    if spare.fits():
                        held[each], stay = None, stay - 1
                    else:
                        spare.take(each)
            if stay > 0:
                return ()
        free = [each for each in there if each not in held]
        for each in free:
            spare.put_back(each)
        return free

    def _budgets(self, there: Sequence[int]) -> list[Budget]:
        """Return soft budgets from the jobs' `maxUnavailable`, for those jobs whose candidates could exceed it."""
        budgets, counts = list[Budget](), dict[str, int]()
        for each in there:
            name = self.running[each].name
            counts[name] = counts.get(name, 0) + 1
        for name, count in counts.items():
            job = self._state.books.jobs.by_id[name]
            most = job.spec.update.unavailable_max
            allowed = most - (job.replicas - min(job.live, job.replicas))
            if most and allowed < count:
                budgets.append(Budget(job.namespace, (Requirement(JOB, "In", (job.name,)),), allowed))
        return budgets


def _worth_a_look(
    state: State, table: Table, priority: int, request: PlacementRequest, held: Held | None, within: Sequence[Sieve]
) -> Iterator[tuple[int, list[int]]]:
    """Yield (highest priority to preempt, the nodes closest to fitting), lowest priority first."""
    ledger, kind, admits = table.ledger, table.kind(request), _open(table, request)
    if not np.count_nonzero(admits):
        return
    # Most resources are plentiful on every node and need no check.
    scarce = [(resource, need) for resource, need in kind.need if ledger.left[resource].min() < need]
    holders = Holders(state, request, held, len(admits))
    for sieves in (within, *filters.between_workloads(table.world, request)):
        admits &= passing(sieves, len(admits))
    for level, freed in state.books.nodes.levels.below(priority, len(admits)):
        helps = _with_room(admits, ledger.left, freed, scarce)
        if not np.count_nonzero(helps):  # the common case; the remaining checks cost more
            continue
        if held is not None:
            freed = freed.copy()
            for resource, amounts in enumerate(held.up_to(level, len(admits))):
                freed[resource] -= amounts
            helps = _with_room(helps, ledger.left, freed, kind.need)
        slots = np.flatnonzero(helps & holders.free_without(level))
        if len(slots):
            lacking = np.zeros(len(slots), dtype=np.int64)
            for resource, need in scarce:
                lacking += np.maximum(need - ledger.left[resource][slots], 0) * scores.UNIT // need
            yield level, slots[_least(lacking)].tolist()


def _kept_out(state: State, table: Table, priority: int, request: PlacementRequest, held: Held | None) -> list[int]:
    """Return the nodes that affinity or spread rules reject only because of lower-priority workloads on them."""
    sieves = [sieve for sieves in filters.between_workloads(table.world, request) for sieve in sieves]
    if not sieves:
        return []
    admits = _open(table, request)
    admits &= ~passing(sieves, len(admits))
    levels = list(state.books.nodes.levels.below(priority, len(admits))) if np.count_nonzero(admits) else []
    if not levels:
        return []
    level, freed = levels[-1]
    helps = _with_room(admits & freed.any(axis=0), table.ledger.left, freed, table.kind(request).need)
    for sieve in sieves:
        if not np.count_nonzero(helps):
            return []
        helps = helps & passing_without(state.books.jobs, sieve, priority, held)
    free = Holders(state, request, held, len(admits)).free_without(level)
    slots: list[int] = np.flatnonzero(helps & free)[:APART_LOOKED_AT].tolist()
    return slots


def passing_without(jobs: JobTable, sieve: Sieve, priority: int, held: Held | None) -> Flags:
    """Return the nodes that pass a filter once their own preemptible workloads are removed."""
    passes, place = sieve.everywhere(), sieve.place
    if sieve.tally is None or passes.all():
        return passes
    stays, goes = jobs.crowd.sums(sieve.tally)[place], [0] * len(place)
    for job, weight in jobs.crowd.counted(sieve.tally):
        record = jobs.by_id[job]
        if record.spec.priority < priority:
            for slot, number in record.group.counts.items():
                goes[slot] += weight * number
            if held is not None:
                np.add.at(stays, held.nodes_of(record.number), weight)
    return passes | ((place >= 0) & (stays - goes <= sieve.most))


def _open(table: Table, request: PlacementRequest) -> Flags:
    """Return the nodes that are feasible apart from their free capacity."""
    admits = (table.kind(request).worth > LEAST) & (table.ledger.free > LEAST)
    if request.ports:
        admits[[slot for port, slot in table.ledger.ports if port in request.ports]] = False
    return admits


def _least(lacking: Int64s) -> Int64s:
    """Return the positions of `CANDIDATE_NODES` nodes with the smallest shortfalls."""
    found = np.flatnonzero(lacking == lacking.min())
    if len(found) < LOOKED_AT:
        last = min(LOOKED_AT, len(lacking)) - 1
        found = np.flatnonzero(lacking <= np.partition(lacking, last)[last])
    return found[:LOOKED_AT]


def _with_room(nodes: Flags, left: Int64s, freed: Int64s, need: Sequence[tuple[int, int]]) -> Flags:
    """Return those `nodes` on which the (resource, amount) pairs fit into `left` plus `freed`."""
    for resource, amount in need:
        nodes = nodes & (left[resource] + freed[resource] >= amount)
    return nodes

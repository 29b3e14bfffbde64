"""Making room: the node on which the least has to stop for an allocation that fits nowhere.

Owns: which nodes are looked at closely, and what would have to go there.
Must not know: what is committed about it (`scheduler.state.preempting`), or what hurts least (`engine.preemption`).

Sums by priority say on which nodes it would help at all if less important work went; on the few that lack least the
victims are worked out one by one.  A port is a resource there of which a node has one.  Where that helps nowhere, less
important work may be in the way by rules between workloads; only what runs on the node itself goes for them.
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
from scheduler.engine.selectors import Flags
from scheduler.engine.table import Table
from scheduler.engine.world import Int64s, PlacementRequest, World
from scheduler.model import GpuShare, Requirement

if TYPE_CHECKING:
    from scheduler.state.budgets import Held
    from scheduler.state.jobs import JobRecord, JobTable
    from scheduler.state.state import State

LOOKED_AT: Final = 4
"""Nodes whose victims are worked out."""
APART_LOOKED_AT: Final = 16
"""The same where rules between workloads are in the way: nothing says beforehand who hurts least."""
JOB: Final = "skerry/job"


class Taken(Struct, frozen=True):
    """What an attempt has of its node."""

    amounts: Sequence[int]
    gpus: GpuShare | None


class Company:
    """The workloads of one node as rules between workloads see them, while some are away."""

    def __init__(self, world: World, request: PlacementRequest, slot: int, running: Sequence[Running]) -> None:
        assert world.crowd is not None, "some job has such rules"
        self.running = running
        self._world, self._crowd = world, world.crowd
        self._request = request
        self._slot = slot
        self._away: dict[str, int] = {}

    def leave(self, job: str, number: int = 1) -> None:
        """So many more of a job are away."""
        self._away[job] = self._away.get(job, 0) + number
        self._crowd.add(job, self._slot, -number)

    def admits(self) -> bool:
        """Whether the newcomer may be there now."""
        return filters.is_welcome(self._world, self._request, self._slot)

    def return_all(self) -> None:
        """Nobody is away any more."""
        for job, number in list(self._away.items()):
            self.leave(job, -number)


class Spare:
    """What a node has left, in plain numbers; satisfies `preemption.Spare`.

    Args:
        left, need: amounts; of a port a node has one, which is not to be shared.
        devices: thousandths left of each GPU; None where none is asked for.
        gpus: thousandths that are asked for.
        taken: by attempt.
        company: if rules between workloads matter.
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
        """How many newcomers there have to fit."""

    def fits(self) -> bool:
        """See `preemption.Spare`."""
        count = self.count
        for want, left in zip(self._need, self._left, strict=True):
            if want and count * want > left:
                return False
        if self._devices is not None and gpus.times(self._devices, self._gpus, count) < count:
            return False
        return self._company is None or self._company.admits()

    def most(self, count: int) -> int:
        """How many newcomers fit now, `count` at most."""
        most = min((left // want for want, left in zip(self._need, self._left, strict=True) if want), default=count)
        most = min(count, max(0, most))
        return most if self._devices is None else gpus.times(self._devices, self._gpus, most)

    def take(self, each: int) -> None:
        """See `preemption.Spare`."""
        taken = self._taken[each]
        self._left = list(map(add, self._left, taken.amounts))
        self._give_back(taken.gpus, 1)
        if self._company is not None:
            self._company.leave(self._company.running[each].name)

    def put_back(self, each: int) -> None:
        """See `preemption.Spare`."""
        taken = self._taken[each]
        self._left = list(map(sub, self._left, taken.amounts))
        self._give_back(taken.gpus, -1)
        if self._company is not None:
            self._company.leave(self._company.running[each].name, -1)

    def _give_back(self, held: GpuShare | None, sign: int) -> None:
        if self._devices is not None and held is not None:
            self._devices[list(held.devices)] += sign * held.thousandths


class Made(Struct, frozen=True):
    """The node to nominate, the attempts there (rows) that have to be over first, and how many will fit then."""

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
    """Where least has to go for one more of a job, and for up to `most` where they hurt no more; None if nowhere.

    Args:
        state: the applied state.
        table: with everything booked that is in flight or nominated.
        job: whose allocation fits nowhere.
        request: what it asks for.
        going: attempts (rows) whose stop is in flight.
        held: what disruption budgets hold in place; None when no job has one.
        most: how many more there are to place.
        within: what else has to let a node pass.
    """
    best = None
    for up_to, slots in _worth_a_look(state, table, job.spec.priority, request, held, within):
        closer = _Closer(state, table, up_to + 1, going, request)
        looks = [closer.look(slot) for slot in slots]
        best = preemption.best([look for look in looks if look and closer.is_admitted(look)], closer.running)
        if best is not None and not best.violations:
            break
    if best is None and table.world.crowd is not None and state.books.rules >= 7:  # below, apply refuses it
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
    """Whether no node that admits the request has its amounts, even without all less important work."""
    ledger, admits = table.ledger, _open(table, request)
    levels = list(state.books.nodes.levels.below(priority, len(admits)))
    freed = levels[-1][1] if levels else np.zeros(len(ledger.left), dtype=np.int64)
    return not np.count_nonzero(_with_room(admits, ledger.left, freed, table.kind(request).need))


class _Closer:
    """Attempts on the nodes that are looked at, one after the other."""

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
        """By node: attempts (rows) that end in any case."""
        self.running: list[Running] = []
        self.count = 1
        """For how many there would be room where was looked last."""

    def look_at_company(self, slot: int, most: int = 1) -> preemption.Candidate | None:
        """As `look`, and so that rules between workloads admit the newcomer, too."""
        company = Company(self._world, self._request, slot, self.running)
        try:
            return self.look(slot, most, company)
        finally:
            company.return_all()

    def look(self, slot: int, most: int = 1, company: Company | None = None) -> preemption.Candidate | None:
        """The fewest attempts that have to go on a node, so that as many as can be fit there, `most` at most."""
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
        """Attempts (rows) that have to be over before there is room."""
        return self._ending[candidate.slot] + [self._rows[each] for each in candidate.victims]

    def is_admitted(self, candidate: preemption.Candidate) -> bool:
        """Whether the newcomer may still go there without all that leave for somebody: it may have to be near them.

        Else it would have them stopped in vain, and again as soon as they are back.  Who waits for room itself is
        nobody to be near yet.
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
        """Without those that disruption budgets hold in place: of each such job the most important that may stay.

        Which of them stay matters where they have parts of GPUs.  None is free to go where too many would have to.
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
        """What jobs would rather not have away at a time, by how they are updated; those alone that might not do."""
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
    """Priorities up to which work would have to go, lowest first, and the nodes that then lack least."""
    ledger, kind, admits = table.ledger, table.kind(request), _open(table, request)
    if not np.count_nonzero(admits):
        return
    # Of most resources every node has enough left, whoever goes.
    scarce = [(resource, need) for resource, need in kind.need if ledger.left[resource].min() < need]
    holders = Holders(state, request, held, len(admits))
    for sieves in (within, *filters.between_workloads(table.world, request)):
        admits &= passing(sieves, len(admits))
    for level, freed in state.books.nodes.levels.below(priority, len(admits)):
        helps = _with_room(admits, ledger.left, freed, scarce)
        if not np.count_nonzero(helps):  # as mostly; what else keeps nodes from helping is dearer to find out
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
    """Nodes from which rules between workloads keep the request, but would not without their less important work."""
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
    """Which nodes pass, or would if what runs there itself, is less important and may go were gone."""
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
    """Nodes that admit the request for what they are, whoever has their room."""
    admits = (table.kind(request).worth > LEAST) & (table.ledger.free > LEAST)
    if request.ports:
        admits[[slot for port, slot in table.ledger.ports if port in request.ports]] = False
    return admits


def _least(lacking: Int64s) -> Int64s:
    """Positions of the first `LOOKED_AT` that lack no more than that many do."""
    found = np.flatnonzero(lacking == lacking.min())
    if len(found) < LOOKED_AT:
        last = min(LOOKED_AT, len(lacking)) - 1
        found = np.flatnonzero(lacking <= np.partition(lacking, last)[last])
    return found[:LOOKED_AT]


def _with_room(nodes: Flags, left: Int64s, freed: Int64s, need: Sequence[tuple[int, int]]) -> Flags:
    """Those of `nodes` where (resource, amount) pairs fit into what is left and what would be freed."""
    for resource, amount in need:
        nodes = nodes & (left[resource] + freed[resource] >= amount)
    return nodes

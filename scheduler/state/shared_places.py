"""Keep the capacity and quota that a job inherits as a whole, because no single allocation does.

An update from 3 x 300m to 1 x 900m ends two allocations that have no next attempt. The reverse update starts two that
have no predecessor. And a large job may restart more allocations than it can have holds. Such capacity is added up in
one restart hold for each node, with the ordinal `SHARED`. Every placement of the job uses some of it up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from copy import copy
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules import gpus
from scheduler.engine.rules.resources import Amounts
from scheduler.model.resources import GPU, RESOURCES
from scheduler.model.types import Capacity, ResolvedJob
from scheduler.state.holds import SHARED, HoldKind, Holds, RestartHold
from scheduler.state.tables.allocations import IS_LIVE, NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord

NODES_MAX: Final = 512
"""The most nodes on which one job has shared holds."""


class SharedPlaces(Struct, frozen=True):
    """The accounting of shared holds. `RestartHolds` decides when they begin, and where they are in force."""

    holds: Holds
    attempts: AttemptTable

    def add(self, job: JobRecord, slot: int, amounts: Amounts, now_ms: int) -> None:
        """Add to the job's shared hold on a node."""
        shared = self.holds.shared(job)
        if amounts and (slot in shared or len(shared) < NODES_MAX):
            self.holds.share(job, slot, self.amounts_on(job, slot) + Counter(amounts), now_ms)

    def amounts_on(self, job: JobRecord, slot: int) -> Counter[str]:
        """Return the stored amounts of the job's shared hold on a node."""
        hold = self.holds.shared(job).get(slot)
        return Counter(dict(hold.amounts if hold else ()))

    def note_placed(self, job: JobRecord, ordinal: int, slot: int, before: int, now_ms: int) -> None:
        """Take a placement from the job's shared holds. `before` is the row of the allocation's previous attempt."""
        if not self.holds.shared(job):
            return
        if not self.are_awaited(job):
            self.holds.release(job, (HoldKind.RESTART,), ordinals=(SHARED,))
            return
        needed, slots = Counter(job.usage), [slot]
        own = self.holds.restart_of(job, ordinal)
        if own is not None and (row := before if own.inherited_from == NONE else own.predecessor_row(job)) != NONE:
            inherited = Counter(self.attempts.usage(row)) & needed
            if own.slot == slot:
                needed -= inherited
            else:  # it may take shared capacity on its new node, so the other allocations get its old place
                self.add(job, own.slot, inherited, now_ms)
                slots.append(own.slot)
        needed = self._take(job, slots, needed, now_ms)
        # Capacity from elsewhere counts too. Otherwise the job would use and hold more than it had.
        if needed:
            self._take(job, sorted(self.holds.shared(job)), needed, now_ms)

    def _take(self, job: JobRecord, slots: Iterable[int], needed: Counter[str], now_ms: int) -> Counter[str]:
        """Take amounts from the job's shared holds on these nodes, in order. Return what is still needed."""
        for slot in slots:
            if not needed:
                break
            hold = self.holds.shared(job).get(slot)
            if hold is not None and any(amount > 0 and needed[name] > 0 for name, amount in hold.amounts):
                held = self.amounts_on(job, slot)
                self.holds.share(job, slot, held - needed, now_ms)
                needed = needed - held
        return needed

    def are_awaited(self, job: JobRecord) -> bool:
        """Return whether an allocation of the job is pending, or will be in the course of its update."""
        job = job.stored
        if len(job.pending):
            return True
        if job.stopped or job.quarantine or job.gang_failed:
            return False
        is_batch = job.spec.workload.kind == "batch"
        count = job.admitted if is_batch else job.desired + job.rollout.surge
        rows = job.wanted_rows[:count]
        replaced_below = job.revision_start if job.rollout.is_active else job.current_from
        # An update works from one end of the job to the other, so one of the ends usually decides.
        ends = rows[:1].tolist() + rows[-1:].tolist()
        if any(row == NONE or self.attempts.version[row] < replaced_below for row in ends):
            return True
        if len(rows) < count or (rows == NONE).any():
            return True
        if job.spec.ordered and not IS_LIVE[self.attempts.states(rows)].all():
            return True
        return bool((self.attempts.version.gather(rows) < replaced_below).any())

    def quota(self, job: JobRecord) -> list[RestartHold]:
        """Return one hold for the quota of all the job's shared holds, if it has any."""
        total = Counter[str]()
        for hold in self.holds.shared(job).values():
            for name, amount in hold.amounts:
                total[name] += amount
        if not total:
            return []
        sized_as = copy(job)
        sized_as.usage = _usable(job, total)
        return [_hold(job, NONE, sized_as)]

    def capacity(self, job: JobRecord, slot: int, free: Amounts) -> RestartHold:
        """Return the job's shared hold on a node, cut down to the free amounts. It keeps no quota."""
        amounts = _usable(job, self.amounts_on(job, slot)) & Counter(free)
        gpu_thousandths = amounts[GPU]
        if gpu_thousandths > gpus.WHOLE:  # a request is either whole GPUs or a share of one
            gpu_thousandths -= gpu_thousandths % gpus.WHOLE
        cpu, memory, pids, storage = (amounts[name] for name in RESOURCES)
        sized_as = copy(job)
        sized_as.spec = replace(job.spec, gpu_thousandths=gpu_thousandths)
        sized_as.need = Capacity(cpu, memory, pids, storage, {name: amounts[name] for name in job.need.extended})
        sized_as.exclusive_cpus = cpu // 1000 if job.exclusive_cpus else 0
        sized_as.ports, sized_as.usage = (), {}
        return _hold(job, slot, sized_as)


def concurrency(spec: ResolvedJob) -> int:
    """Return how many allocations of a job run at once, apart from a surge."""
    return min(spec.replicas, spec.batch.parallelism or spec.replicas)


def _usable(job: JobRecord, amounts: Counter[str]) -> Counter[str]:
    """Cut amounts down to what the whole job requests."""
    return amounts & Counter({name: amount * concurrency(job.spec) for name, amount in job.usage.items()})


def _hold(job: JobRecord, slot: int, sized_as: JobRecord) -> RestartHold:
    return RestartHold(job, job.version, SHARED, slot, sized_as, is_tied=False, grows=False, inherited=sized_as)

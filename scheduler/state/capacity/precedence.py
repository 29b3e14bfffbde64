"""Decide which jobs must respect a hold, and so how much of a node is free for an allocation.

`Precedence.binds` is the one predicate for all kinds of hold. The package's introduction has its rules as a table.
`available_to` turns the holds that bind a job into claims, and subtracts them from the node's free capacity. Every
kind thus protects amounts, GPUs, exclusive CPUs and ports alike.

Planners subtract the same claims from their arrays, in the same order. They must never see more capacity than apply
does, or the same plan would be rejected forever.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from enum import Enum
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules import gpus
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.usage import dominant_share, total_capacity
from scheduler.model.types import ALL_POOLS
from scheduler.state.blame import WorkingOn, blame
from scheduler.state.capacity import places
from scheduler.state.capacity.free import Claim, FreeCapacity
from scheduler.state.capacity.holds import ALL_KINDS, NOMINATED, Hold, HoldKind, Holds, Reservation
from scheduler.state.capacity.placeholders import Placeholder, Placeholders
from scheduler.state.capacity.places import SHARED
from scheduler.state.capacity.spare import reduced_claims
from scheduler.state.estimates import NEVER, Estimates
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

Nominations = list[tuple[JobRecord, Hold]]


class Standing(Enum):
    """The right that an allocation already has to one node. It exempts the allocation from some holds there."""

    NONE = "none"
    BOOKED = "booked"
    NOMINATED = "nominated"
    RETURNING = "returning"
    """The allocation fits in the resources that its job still has on the node, so it delays no other job."""


class Waiter(Struct, frozen=True):
    """A job that waits for capacity, as `Precedence.binds` sees it."""

    kind: HoldKind
    job: JobRecord
    start_ms: int = 0
    """The Unix time from which a reservation needs its capacity, or 0."""
    fits_now: bool = False
    """Whether a system job's allocation fits already, and only has to be placed by its planner."""

    @classmethod
    def of(cls, reservation: Reservation) -> Waiter:
        """Return the waiter that has a reservation."""
        return cls(HoldKind.RESERVATION, reservation.job, reservation.holds[0].start_ms)


def is_stalled_before(gang: JobRecord, job: JobRecord) -> bool:
    """Return whether `job` must not wait for `gang` to finish, because the gang is incomplete.

    The gang cannot finish without more capacity, which the job's claim might deny it. Between two incomplete gangs, a
    requeue decides.
    """
    is_incomplete = bool(gang.gang_status.incomplete_ms)
    return is_incomplete and gang.spec.priority >= job.spec.priority and not job.gang_status.incomplete_ms


def _is_same_revision(job: JobRecord, other: JobRecord) -> bool:
    return (job.number, job.revision_start) == (other.number, other.revision_start)


def _is_own(nomination: tuple[JobRecord, Hold], job: JobRecord, ordinal: int) -> bool:
    """Return whether a nomination is an allocation's. The members of a gang own theirs together."""
    holder, hold = nomination
    return _is_same_revision(holder, job) and (holder.spec.gang or hold.ordinal == ordinal)


class Precedence:
    """The rules for holds.

    Args:
        is_being_vacated: Whether allocations are moving off the node in a slot, to make room for a nomination.
    """

    def __init__(
        self, tables: places.Tables, holds: Holds, placeholders: Placeholders, is_being_vacated: Callable[[int], bool]
    ) -> None:
        self._jobs, self._nodes, self._attempts, self._namespaces = tables
        self._holds = holds
        self._placeholders = placeholders
        self._estimates = Estimates(self._jobs, self._nodes, self._attempts)
        self._is_being_vacated = is_being_vacated

    # Whom a hold binds

    def binds(self, waiter: Waiter, job: JobRecord, now_ms: int, standing: Standing = Standing.NONE) -> bool:
        """Return whether a job that would start at the Unix time `now_ms` must leave a waiter's capacity alone."""
        priority, own_priority = waiter.job.spec.priority, job.spec.priority
        if priority < own_priority:
            return False
        if waiter.kind in NOMINATED:
            return standing is not Standing.RETURNING or priority > own_priority
        if standing is Standing.NOMINATED:
            return False
        if waiter.kind is HoldKind.RESERVATION:
            # A higher priority takes the place of a returning job, unless that could run nowhere else.
            may_move = priority > own_priority and not (job.is_pinned or job.spec.gang)
            return (standing is not Standing.RETURNING or may_move) and not self._may_backfill(job, waiter, now_ms)
        if waiter.kind is HoldKind.BOOKING:
            return standing is not Standing.RETURNING and self._respects_bookings(job, waiter.job)
        return standing is Standing.NONE and self._respects_system_job(job, waiter)

    def standing(self, job: JobRecord, ordinal: int, slot: int, count: int = 1) -> Standing:
        """Return the `Standing` of an allocation, or of `count` members of a gang, on a node."""
        ordinals = job.pending.ordinals() if job.spec.gang and ordinal in job.pending else (ordinal,)
        if self.room(job, ordinals, slot) >= count:
            return Standing.RETURNING
        own = self._holds.on.get(slot, {}).get(job.number, ())
        if own and any(_is_own(nomination, job, ordinal) for nomination in self.nominations_on(slot)):
            return Standing.NOMINATED
        return Standing.BOOKED if any(hold.kind is HoldKind.BOOKING for hold in own) else Standing.NONE

    def room(self, job: JobRecord, ordinals: Collection[int], slot: int) -> int:
        """Return how many allocations fit on a node without taking anything that another job waits for.

        They may use the job's shared placeholder and the `inherited` resources of `ordinals`. If these are not empty
        and the node has holds, they may also use the free capacity that no hold claims.
        """
        place = self._placeholders.place_of(job, SHARED, slot)
        for ordinal in ordinals:
            place = places.plus(place, self._placeholders.inherited_on(job, ordinal, slot))
        if place and slot in self._holds.on and not self._jobs.pending_system:
            with self._placeholders.ledger.suspended(slot):
                place = places.plus(place, self._unclaimed(job, ordinals, slot))
        return places.fit_count(place, job, job.wanted)

    def _unclaimed(self, job: JobRecord, ordinals: Collection[int], slot: int) -> Amounts:
        """Return the amounts that are free on a node, and that others will not need once their victims have exited."""
        attempts, capacities, victims = self._attempts, self._nodes.capacities, []
        for row in self._nodes.rows[slot]:
            is_updated = attempts.version[row] < self._jobs.by_number[attempts.job[row]].revision_start
            if attempts.stop_index[row] and not is_updated:
                victims.append(row)
        later = FreeCapacity(self._nodes, attempts, slot, victims)
        for holder, hold in self._holds.on_node(slot, ALL_KINDS):
            is_own = holder.number == job.number and (hold.kind not in NOMINATED or hold.ordinal in ordinals)
            later.take([self.claim_of(holder)] * (0 if is_own else hold.count))
        taken = map(max, capacities.allocated[slot], later.used)
        amounts = zip(capacities.resources, capacities.allocatable[slot], taken, strict=True)
        return {name: total - used for name, total, used in amounts if total > used}

    def _may_backfill(self, job: JobRecord, waiter: Waiter, now_ms: int) -> bool:
        """Return whether a job may use reserved capacity.

        It may if the reservation is its own, if its estimate ends before the reservation starts, if its bookings bind
        the waiting job, or if `admits_service` allows it.
        """
        if _is_same_revision(job, waiter.job):
            return True
        if job.is_system or not job.spec.estimate_ms:
            return self.admits_service(job, waiter.job)
        is_booked = self._holds.has_bookings(job) and self.outranking(waiter.job)(job.number)
        return is_booked or now_ms + job.spec.estimate_ms <= waiter.start_ms

    def admits_service(self, job: JobRecord, holder: JobRecord) -> bool:
        """Return whether a job is a service that may use the capacity that is reserved for `holder`.

        A reservation can last for hours. An update, a drain or a lost node must not take a service down meanwhile. So
        it admits the services of its priority that were there first, and those that have run and can be preempted.
        It admits every system job, whose allocation has no other node. Each takes its share of a node only once.
        """
        if job.is_system:
            return job is not holder
        if job.spec.workload.kind == "batch" or job is holder or job.spec.priority > holder.spec.priority:
            return False
        if job.number not in self._jobs.by_number:
            return False
        has_run = bool((job.replica_rows != NONE).all())
        if job.spec.priority == holder.spec.priority:
            return has_run or job.number < holder.number
        # Victims come from one node, so preemption cannot clear a whole domain for anti-affinity or spread.
        return has_run and self.may_preempt(holder, job) and not self._jobs.depends_on_workloads(holder)

    def may_preempt(self, job: JobRecord, other: JobRecord) -> bool:
        """Return whether a job may preempt any number of another job's allocations."""
        is_protected = other.spec.priority >= job.spec.priority or other.number in self._jobs.budgeted
        return job.spec.preemption != "Never" and not is_protected

    def outranking(self, job: JobRecord, standing: Standing = Standing.NONE) -> Callable[[int], bool]:
        """Return a cached test of whether the bookings of the job with a given number bind `job`."""

        @cache
        def outranks(number: int) -> bool:
            holder = self._jobs.by_number[number]
            with WorkingOn(holder.id):
                return self.binds(Waiter(HoldKind.BOOKING, holder), job, 0, standing)

        return outranks

    def _respects_bookings(self, job: JobRecord, holder: JobRecord) -> bool:
        """Return whether a job must respect the bookings of `holder`, whose priority is at least as high.

        At the same priority, a job without a due time is exempt if its namespace has the smaller dominant share. A job
        with ``consistency: available`` is always exempt: without a quorum, bookings are neither used nor updated.
        """
        if job.spec.is_available or holder is job:
            return False
        if holder.spec.priority > job.spec.priority or holder.namespace == job.namespace:
            return True
        return job.number in self._holds.due_ms or self._share(holder.namespace) <= self._share(job.namespace)

    def _respects_system_job(self, job: JobRecord, waiter: Waiter) -> bool:
        """Return whether a job must respect the claim of a pending system job.

        While the system job does not fit yet, a service may use the capacity for a replacement or a surge allocation. A
        service of lower priority may do so only if the system job can preempt it.
        """
        is_lower = job.spec.priority < waiter.job.spec.priority
        if job.is_system or job.spec.workload.kind != "service" or waiter.fits_now:
            return is_lower or not job.is_system
        if is_lower and not self.may_preempt(waiter.job, job):
            return True
        never_placed = int((job.replica_rows[: job.admitted] == NONE).sum())
        return not job.replaces and len(job.pending) <= never_placed

    def _share(self, namespace: str) -> int:
        usage, weight = self._namespaces.usage.of(namespace), self._namespaces.get(namespace).weight
        return dominant_share(usage, self.total_capacity(), weight)

    def total_capacity(self, pool: str = ALL_POOLS) -> Amounts:
        """Return what the nodes of a pool offer together."""
        nodes, count = self._nodes, len(self._nodes)
        slots = slice(None) if pool == ALL_POOLS else list(nodes.slots_in_pool(pool))
        offered, devices = tuple(column.dense(count)[slots] for column in nodes.allocatable), nodes.gpus.total(count)
        return total_capacity(nodes.capacities.resources, offered, None if devices is None else devices[slots])

    # Nominations

    def nominations(self) -> Nominations:
        """Return `nominations_on` for all nodes."""
        return [nomination for slot in self._holds.slots(NOMINATED) for nomination in self.nominations_on(slot)]

    def nominations_on(self, slot: int) -> Nominations:
        """Return the valid nominations on a node, highest priority first.

        Once nothing is stopping there or moving away, only those that fit stay valid. A higher-priority allocation may
        have taken the capacity in the meantime.
        """
        current = []
        for job, hold in self._holds.nominated_on(slot):
            with WorkingOn(job.id):
                if self._has_quota(job, hold.ordinal):
                    current.append((job, hold))
        if not current or self.is_clearing(slot):
            return current
        with self._placeholders.ledger.suspended(slot):
            return self._fitting(current, slot, leaving=())

    def _has_quota(self, job: JobRecord, ordinal: int) -> bool:
        is_together = job.spec.gang and self._namespaces.has_quota(job.namespace)
        return self._placeholders.has_quota(job, job.pending.ordinals() if is_together else (ordinal,))

    def is_clearing(self, slot: int) -> bool:
        """Return whether attempts are stopping on a node, or moving away from it for a nomination."""
        stop_index = self._attempts.stop_index
        return any(stop_index[row] for row in self._nodes.rows[slot]) or self._is_being_vacated(slot)

    def _fitting(self, nominations: Nominations, slot: int, leaving: Sequence[int]) -> Nominations:
        placeholders, fitting = self._placeholders, []
        with ExitStack() as loans:
            for job, hold in nominations:
                ordinals = hold.ordinal, *placeholders.members_on(job, slot)
                loans.enter_context(placeholders.lent(job, ordinals, placeholders.shared(job, slot)))
            free = FreeCapacity(self._nodes, self._attempts, slot, leaving)
            for job, hold in nominations:
                with WorkingOn(job.id):
                    if free.check(job) is None:
                        free.take([self.claim_of(job)])
                        fitting.append((job, hold))
        return fitting

    def keeps_out_nominees(self, placeholder: Placeholder) -> bool:
        """Return whether a placeholder that was just charged blocks a nomination that takes precedence over it."""
        # One that had lost its place does not take it back from its own priority either.
        above = placeholder.priority if placeholder.is_charged else placeholder.priority - 1
        nominations = self._holds.nominated_on(placeholder.slot)
        nominations = [one for one in nominations if one[0].spec.priority > above and one[0].number != placeholder.job]
        if not nominations:
            return False
        if any(self._jobs.depends_on_workloads(job) for job, _ in nominations):
            return True  # its last attempt may have been preempted because of anti-affinity or spread
        stopping = [row for row in sorted(self._nodes.rows[placeholder.slot]) if self._attempts.stop_index[row]]
        return len(self._fitting(nominations, placeholder.slot, stopping)) < len(nominations)

    # What is free

    def available_to(
        self,
        job: JobRecord,
        ordinal: int,
        slot: int,
        now_ms: int,
        *,
        victims: Sequence[int] | None = None,
        count: int = 1,
    ) -> FreeCapacity:
        """Return what is free on a node for one allocation of a job, or for its whole gang.

        Placeholders count as used, unless the caller has lent them.

        Args:
            job: The job to place.
            ordinal: The allocation, whose own nomination is not in its way.
            slot: The node.
            now_ms: The Unix time at which the allocation would start.
            victims: If the placement preempts, the rows of the attempts whose capacity counts as free.
            count: How many members of a gang are to go to the node.
        """
        free = FreeCapacity(self._nodes, self._attempts, slot, victims or ())
        if slot not in self._holds.on:
            return free
        with self._placeholders.ledger.suspended(slot):
            standing = self.standing(job, ordinal, slot, count)
            claims = self._nominated_against(job, ordinal, slot, standing, preempts=victims is not None)
            claims += self._reserved_against(job, slot, now_ms, standing, preempts=bool(victims))
            claims += self.booked_against(job, slot, now_ms, self.outranking(job, standing))
        free.take(claims)
        return free

    def _nominated_against(
        self, job: JobRecord, ordinal: int, slot: int, standing: Standing, *, preempts: bool
    ) -> list[Claim]:
        claims, is_past_own = list[Claim](), False
        for holder, hold in self.nominations_on(slot):
            if _is_own((holder, hold), job, ordinal):
                is_past_own = not preempts
                # It need not wait for the victims of later nominations. With devices it must, because it could take
                # those that the others need. So must a gang, which may bring more members than it has nominations.
                if is_past_own and not (job.spec.gang or job.spec.gpu_thousandths or job.exclusive_cpus):
                    break
            elif self.binds(Waiter(hold.kind, holder), job, 0, standing):
                claim = self.claim_beyond_own(holder, hold.ordinal, slot)
                # Nominations were found to fit in this order. In another order, their CPUs might not fit the NUMA
                # nodes. A placement that fulfils a nomination therefore chooses its CPUs before the later ones.
                layout = self._nodes.numa.get(slot)
                if is_past_own and layout is not None and layout.gpus.places:  # there, the same is true of GPUs
                    claim = replace(claim, gpu_thousandths=0)
                claims.append(replace(claim, exclusive_cpus=0) if is_past_own else claim)
        return claims

    def eventual_fit_count(
        self, job: JobRecord, slot: int, leaving: Sequence[int], limit: int, claims: Iterable[Claim] = ()
    ) -> int:
        """Return how many allocations, up to `limit`, fit on a node beside `claims` once `leaving` has ended.

        Nominations count as used. Bookings do not, because they are temporary, and neither does a reservation, which a
        new one would replace. A batch job's placeholder counts as free unless that job needs more capacity to start: it
        might be waiting for what this job has reserved.
        """
        placeholders, passing = self._placeholders, []
        for one in placeholders.on.get(slot, {}).values():
            owner = self._jobs.by_number[one.job]
            is_batch = owner.spec.workload.kind == "batch" and owner is not job.stored and one.ordinal != SHARED
            will_end = is_batch and places.fit_count(one.place, owner, 1) and not is_stalled_before(owner, job)
            if one.is_charged and (will_end or one.priority < job.spec.priority):
                passing.append(placeholders.charge_of(one))
        nominations = [one for one in self.nominations_on(slot) if not _is_same_revision(one[0], job)]
        with placeholders.lent(job, (), [*passing, *placeholders.shared(job, slot)]):
            free = FreeCapacity(self._nodes, self._attempts, slot, leaving)
            staying = ((holder, hold) for holder, hold in nominations if not self.may_preempt(job, holder))
            free.take(self.claim_beyond_own(holder, hold.ordinal, slot) for holder, hold in staying)
            free.take(claims)
            return free.fit_count(job, limit) if free.check(job) is None else 0

    def claim_of(self, job: JobRecord) -> Claim:
        """Return the claim for one allocation."""
        try:
            amounts = self._nodes.vector(job.need)
            return Claim(job.id, amounts, job.spec.gpu_thousandths, job.exclusive_cpus, job.ports, job.bound_bytes)
        except Exception as error:
            blame(error, job.id)
            raise

    def claim_beyond_own(self, job: JobRecord, ordinal: int, slot: int) -> Claim:
        """Return the claim for one allocation, less the resources that it already has on the node."""
        claim, own = self.claim_of(job), self._placeholders.inherited_on(job, ordinal, slot)
        if not own:
            return claim
        needs = zip(self._nodes.capacities.resources, claim.amounts, strict=True)
        # Memory is bound together with CPUs, so an allocation whose memory grows needs a whole new place.
        outgrows_memory = 0 < places.total(own, places.MEMS) < claim.bound_bytes
        return Claim(
            job.id,
            tuple([max(0, amount - own.get(name, 0)) for name, amount in needs]),
            claim.gpu_thousandths * (places.total(own, places.GPU) < claim.gpu_thousandths),
            claim.exclusive_cpus * (outgrows_memory or places.total(own, places.CPU) < claim.exclusive_cpus),
            claim.ports,
            claim.bound_bytes,
        )

    def ending_for(self, job: JobRecord, slot: int) -> list[int]:
        """Return the rows of the attempts on a node that a job can wait for: batch work, stopping work and victims."""
        rows = []
        for row in self._nodes.rows[slot]:
            owner = self._jobs.by_number[self._attempts.job[row]]
            if owner.spec.workload.kind == "batch" or self._attempts.stop_index[row] or self.may_preempt(job, owner):
                rows.append(row)
        return rows

    def reserved_claims(self, reservation: Reservation, slot: int, count: int) -> list[Claim]:
        """Return what the `count` holds of a reservation on a node will need of the capacity that is free now."""
        attempts, ending, due = self._attempts, list[int](), list[int]()
        for row in self.ending_for(reservation.job, slot):
            estimate_ms = self._jobs.by_number[attempts.job[row]].spec.estimate_ms
            is_due = estimate_ms and attempts.placed_ms[row] + estimate_ms <= reservation.holds[0].start_ms
            (due if is_due else ending).append(row)
        job, first = reservation.job, next(hold for hold in reservation.holds if hold.slot == slot)
        claim = self.claim_of(job) if count > 1 else self.claim_beyond_own(job, first.ordinal, slot)
        return reduced_claims(self._nodes, attempts, slot, [claim] * count, ending, due)

    def _reserved_against(
        self, job: JobRecord, slot: int, now_ms: int, standing: Standing, *, preempts: bool
    ) -> list[Claim]:
        claims: list[Claim] = []
        counts = Counter(holder.number for holder, _ in self._holds.on_node(slot, (HoldKind.RESERVATION,)))
        for reservation in filter(None, map(self._holds.reservation_of, counts)):
            if self.binds(Waiter.of(reservation), job, now_ms, standing):
                # A job that preempts gets no spare capacity, because the reservation may count on the same victims.
                count = counts[reservation.job.number]
                whole = [self.claim_of(reservation.job)] * count
                claims += whole if preempts else self.reserved_claims(reservation, slot, count)
        return claims

    def booked_against(self, job: JobRecord, slot: int, now_ms: int, select: Callable[[int], bool]) -> list[Claim]:
        """Return the claims of the bookings on a node that would start while the job runs.

        Attempts that end earlier supply part of a booking, so only the rest is claimed. Like the forecasts behind the
        bookings, this counts GPUs and exclusive CPUs without regard to which devices the attempts will free.

        Args:
            job: The job to place.
            slot: The node.
            now_ms: The Unix time at which the job would start.
            select: Selects the bookings to respect by job number. See `outranking`.
        """
        end_ms = now_ms + job.spec.estimate_ms if job.spec.estimate_ms else NEVER
        bookings = self._holds.bookings_on(slot, end_ms, select)
        if not bookings:
            return []
        *amounts, gpu_left, cpus_left = self._peak_demand(job, slot, bookings, now_ms, end_ms)
        claims = [Claim(bookings[0][0].id, tuple(amounts))] if any(amounts) else []
        if not (job.spec.gpu_thousandths or job.exclusive_cpus or job.ports):
            return claims
        # Two requests may fit where their sum does not, and the reverse. So each allocation claims its own hardware.
        no_amounts = (0,) * len(amounts)
        for holder, hold in bookings:
            for _ in range(hold.count):
                gpu, cpus = min(holder.spec.gpu_thousandths, gpu_left), min(holder.exclusive_cpus, cpus_left)
                gpu_left, cpus_left = gpu_left - gpu, cpus_left - cpus
                if gpu > gpus.WHOLE:
                    gpu += -gpu % gpus.WHOLE  # a request is either whole GPUs or a share of one
                if gpu or cpus or holder.ports:
                    claims.append(Claim(holder.id, no_amounts, gpu, cpus, holder.ports, holder.bound_bytes))
        return claims

    def _peak_demand(
        self, job: JobRecord, slot: int, bookings: Sequence[tuple[JobRecord, Hold]], now_ms: int, end_ms: int
    ) -> list[int]:
        """Return the most that bookings need until `end_ms` of what is free now: amounts, GPU and exclusive CPUs."""
        estimates = self._estimates
        steps: list[tuple[int, int, tuple[int, ...]]] = []
        for holder, hold in bookings:
            with WorkingOn(holder.id):
                start_ms, booked = max(hold.start_ms, now_ms), (*estimates.need(holder), holder.exclusive_cpus)
            steps += [(start_ms, hold.count, booked), (start_ms + holder.spec.estimate_ms, -hold.count, booked)]
        for row in self._nodes.rows[slot]:
            used = (*estimates.held_by(row), len(self._attempts.cpus.get(row, ())))
            steps.append((estimates.expected_end_ms(row, now_ms), -1, used))
        need = (*estimates.need(job), job.exclusive_cpus)
        peak = level = [0] * len(need)
        for time_ms, count, amounts in sorted(steps):  # at the same time, capacity is freed before it is taken
            if time_ms >= end_ms:
                break
            level = [have + count * amount for have, amount in zip(level, amounts, strict=True)]
            peak = list(map(max, peak, level))
        # Every job starts a little late. That must not cost it the capacity that it has booked itself.
        own = sum(
            hold.count for _, hold in self._holds.bookings_on(slot, now_ms + 1, lambda number: number == job.number)
        )
        if own:
            pool = self._nodes.cpus.pools.get(slot)
            free = (*estimates.free(slot), 0 if pool is None else sum(pool.free))
            peak = [max(0, min(most, left - own * want)) for most, left, want in zip(peak, free, need, strict=True)]
        return peak

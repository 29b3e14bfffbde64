"""Capacity that is set aside for pending allocations, and the one answer to "what is free on this node for this job?".

A *hold* keeps capacity on one node for a job. Policies elsewhere decide when to create one:

    Kind         Created when                               Who may still use the capacity
    nomination   victims or moves are freeing a node        higher priorities
    restart      another attempt follows one that ended     higher priorities
    reservation  a job starves (one job per pool)           higher priorities, and work that ends before it starts
    booking      a feature promises a start time            the same, with the exceptions in `Holds.outranking`

A reservation is EASY backfilling (Lifka, JSSPP 1995). Bookings are conservative backfilling (Mu'alem and Feitelson,
IEEE TPDS 2001).
`scheduler.state.restart_holds` has the rules for restart holds. A reservation also admits system jobs and some services
(`Holds.admits_service`), and claims only the free capacity that it will need (`scheduler.state.spare`).

`Holds.available_to` turns the holds that a job must respect into claims, and subtracts the claims from the node's free
capacity. Every kind thus protects amounts, GPUs, exclusive CPUs and ports alike. Planners subtract the same claims from
their arrays, in the same order. They must never see more capacity than apply does, or the same plan would be rejected
forever.

The simpler design, counting held capacity as allocated, does not work: whether a hold counts depends on who asks and
for how long, and a hold usually covers capacity that another attempt is still using. For a similar reason, holds are
validated when they are read. Releasing a hold at every change of its job, node or quota would be easy to forget.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import cache, partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules import gpus
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.usage import dominant_share, total_capacity
from scheduler.model.types import ALL_POOLS
from scheduler.state import lost_quota
from scheduler.state.blame import WorkingOn, blame
from scheduler.state.claims import Claim, FreeCapacity
from scheduler.state.estimates import NEVER, Estimates
from scheduler.state.pages import Objects, Section, Value
from scheduler.state.revisions import AllocationRevisions
from scheduler.state.spare import reduced_claims
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable


class HoldKind(StrEnum):
    """Why capacity is held. See the table at the top of this module."""

    NOMINATION = "nomination"
    GANG = "gang"
    """Occurs only in backups of 0.2.0, and acts as a nomination."""
    RESERVATION = "reservation"
    BOOKING = "booking"
    RESTART = "restart"


ALL_KINDS: Final = tuple(HoldKind)
NOMINATED: Final = (HoldKind.NOMINATION, HoldKind.GANG)
"""The kinds that tie one allocation to a node. An allocation has at most one hold of these kinds."""
SHARED: Final = -2
"""The ordinal of a restart hold that belongs to its job as a whole. See `scheduler.state.shared_places`."""


class Hold(Struct, frozen=True, gc=False, array_like=True):
    """Capacity on one node for `count` allocations of a job."""

    kind: HoldKind
    slot: int
    ordinal: int = NONE
    """The allocation. A booking is for any of the job's allocations, and has no version or generation either."""
    version: int = 0
    """The version of the job."""
    generation: int = 0
    """The generation of the node's registration."""
    count: int = 1
    start_ms: int = 0
    """The Unix time from which the capacity is needed, or 0 for as soon as possible."""
    since_ms: int = 0
    """The Unix time at which a reservation was made, or a shared hold last changed."""
    inherited_from: int = NONE
    """The allocation whose place a restart hold keeps, if that is not `ordinal` itself."""
    amounts: tuple[tuple[str, int], ...] = ()
    """What a shared hold keeps, by quota dimension."""
    cooldown_ms: int = 0
    """The length of the `Cooldown` that begins when a reservation's job is placed."""

    def predecessor_row(self, job: JobRecord) -> int:
        """Return the row of the attempt whose place a restart hold keeps, or `NONE`."""
        return job.newest_row(self.ordinal if self.inherited_from == NONE else self.inherited_from)


class BookedNode(Struct, frozen=True, gc=False, array_like=True):
    """Capacity on one node for `count` allocations, from `start_ms` for the job's estimated run time."""

    slot: int
    start_ms: int
    count: int


class Reservation(Struct, frozen=True):
    """The starving job and one hold for each allocation that it must place together. All have the same times."""

    job: JobRecord
    holds: tuple[Hold, ...]

    def concerns(self, pool: str) -> bool:
        """Return whether the jobs of a pool, which may be `ALL_POOLS`, can use the same nodes as this job."""
        return pool == ALL_POOLS or self.job.spec.pool in (pool, ALL_POOLS)


class Cooldown(Struct, frozen=True, gc=False, array_like=True):
    """The Unix times between which a pool makes no reservation for jobs that are subject to the reservation delay."""

    since_ms: int = 0
    until_ms: int = 0


class RestartHold(Struct, frozen=True, eq=False):
    """A restart hold that is in force."""

    job: JobRecord
    """The record of the allocation's revision."""
    version: int
    """The job's version when the hold was evaluated."""
    ordinal: int
    slot: int
    """The node, or `NONE` if only quota is held."""
    sized_as: JobRecord
    """The job, or a copy with the requests that are held. See `scheduler.state.restart_holds`."""
    is_tied: bool
    grows: bool
    """Whether the next attempt needs something that the ended one did not have."""
    inherited: JobRecord
    """Like `sized_as`, but never with more than the ended attempt had."""
    lacks_quota: bool = False
    """Whether the quota is too small for the growth, and another allocation of the job could stand in for this one."""
    fits: bool = False
    """Whether it fits now, besides the earlier holds that fit."""
    yields_to: JobRecord | None = None
    """The job that may take this place, because each of the two needs the other's."""

    @property
    def holder(self) -> str:
        """The id of the allocation, or of the job if the hold is shared."""
        return self.job.id if self.ordinal == SHARED else self.job.allocation(self.ordinal)

    @property
    def growth(self) -> Counter[str]:
        """What the next attempt needs beyond its inherited place, by quota dimension."""
        return Counter(self.job.usage) - Counter(self.inherited.usage)

    def is_for(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether this is an allocation's own hold. The members of a gang own theirs together."""
        return self.job is job and self.ordinal != SHARED and (self.ordinal == ordinal or job.spec.gang)

    def is_shared_within(self, job: JobRecord) -> bool:
        """Return whether any allocation of the job may use this hold.

        A gang is placed as a whole. And in an ordered update, an allocation that waits for its turn must not keep out
        the one that it waits for. Nor may one that lacks quota keep out one that inherits quota from a lost attempt.
        """
        if self.ordinal == SHARED:  # for all revisions
            return self.job.stored is job.stored
        if self.job is not job:
            return False
        return self.lacks_quota or job.spec.gang or not (self.is_tied or self.ordinal in job.pending)


def respected_by(job: JobRecord, ordinal: int, holds: Sequence[RestartHold]) -> list[RestartHold]:
    """Return those of a node's restart holds, given in order of precedence, that an allocation must leave alone."""
    for position, own in enumerate(holds):
        if own.is_for(job, ordinal):
            # A gang may bring more members to the node than it has holds there, so it also respects the later holds.
            holds = [hold for hold in (holds if job.spec.gang else holds[:position]) if hold.fits]
            break
    holds = [hold for hold in holds if hold.yields_to is not job]
    return [hold for hold in holds if hold.job.spec.priority >= job.spec.priority and not hold.is_shared_within(job)]


def is_stalled_before(gang: JobRecord, job: JobRecord) -> bool:
    """Return whether a gang is incomplete, and a job may therefore not count on its end.

    The gang cannot finish without more capacity, which the job's claim might deny it. Between two incomplete gangs, a
    requeue decides.
    """
    is_incomplete = bool(gang.gang_status.incomplete_ms)
    return is_incomplete and gang.spec.priority >= job.spec.priority and not job.gang_status.incomplete_ms


def precedes_later_nominations(job: JobRecord) -> bool:
    """Return whether a nominated allocation may start before the victims of its node's later nominations have exited.

    One with GPUs or exclusive CPUs may not: it could take devices that leave the others no fit. A gang precedes
    only lower priorities: it may bring more members to a node than it has nominations there.
    """
    return not (job.spec.gpu_thousandths or job.exclusive_cpus)


class Holds:
    """All holds, by job and by node.

    Args:
        is_being_vacated: Whether allocations are moving off the node in a slot, to make room for a nomination.
        restarts_on: Returns the restart holds that are in force on the node in a slot.
    """

    def __init__(
        self,
        jobs: JobTable,
        nodes: NodeTable,
        attempts: AttemptTable,
        namespaces: NamespaceTable,
        is_being_vacated: Callable[[int], bool],
        restarts_on: Callable[[int], list[RestartHold]],
    ) -> None:
        self._rows: Objects[tuple[Hold, ...]] = Objects(tuple[Hold, ...])
        """By job number."""
        self.due_ms: Objects[int] = Objects(int)
        """By job number, the Unix time by which a job should be done. Planners try the earliest first."""
        self.expiry_ms: Objects[int] = Objects(int)
        """By job number, the Unix time at which a reservation that the job has not used expires, or expired."""
        self.cooldowns: dict[str, Cooldown] = {}
        """By pool. Replaced rather than modified, because a snapshot may share it."""
        self.on: dict[int, dict[int, list[Hold]]] = {}
        """Node slot → job number → the job's holds there. The order of the keys differs between replicas."""
        self._counts: dict[HoldKind, dict[int, int]] = {kind: {} for kind in HoldKind}
        """Kind → job number → number of holds."""
        self._shared: dict[int, dict[int, Hold]] = {}
        """Job number → node slot → shared hold."""
        self._by_allocation: dict[tuple[int, int], tuple[Hold, ...]] = {}
        """(job number, ordinal) → the allocation's holds. Bookings and shared holds belong to no allocation."""
        self._jobs = jobs
        self._nodes = nodes
        self._attempts = attempts
        self._namespaces = namespaces
        self._estimates = Estimates(jobs, nodes, attempts)
        self.revisions = AllocationRevisions(jobs, attempts)
        self._is_being_vacated = is_being_vacated
        self._restarts_on = restarts_on

    # Creating and releasing holds

    def nominate(self, job: JobRecord, ordinal: int, slot: int, kind: HoldKind = HoldKind.NOMINATION) -> None:
        """Keep a node for one allocation. The job has then stopped starving, so its reservation ends."""
        self.release(job, NOMINATED, ordinals=(ordinal,))
        self.release(job, (HoldKind.RESERVATION,))
        if any(hold.ordinal == ordinal and hold.slot != slot for hold in self.of(job.number, HoldKind.RESTART)):
            self.release(job, (HoldKind.RESTART,), ordinals=(ordinal,))
        self._add(job, [Hold(kind, slot, ordinal, job.version, self._nodes.entries[slot].generation)])

    def keep_for_restart(self, job: JobRecord, ordinal: int, slot: int, inherited_from: int = NONE) -> None:
        """Keep a node for an allocation's next attempt, whatever the version and the generation are by then."""
        self._release_place(job, ordinal)
        self._add(job, [Hold(HoldKind.RESTART, slot, ordinal, inherited_from=inherited_from)])

    def share(self, job: JobRecord, slot: int, amounts: Amounts, now_ms: int) -> None:
        """Replace the job's shared hold on a node. Without amounts, only release it."""
        if (old := self.shared(job).get(slot)) is not None:
            self._remove(job, old)
        if amounts:
            by_name = tuple(sorted(amounts.items()))
            self._add(job, [Hold(HoldKind.RESTART, slot, SHARED, count=0, since_ms=now_ms, amounts=by_name)])

    def reserve(self, reservation: Reservation) -> None:
        """Replace the reservations that concern this job's pool. One without holds only ends them."""
        self.end_reservations(reservation.job.spec.pool)
        self._add(reservation.job, reservation.holds)

    def end_reservations(self, pool: str = ALL_POOLS) -> None:
        """End the reservations that concern a pool. Invalid ones end too, because they might become valid again."""
        kept = [reservation.job.number for reservation in self.reservations() if not reservation.concerns(pool)]
        for number in list(self._counts[HoldKind.RESERVATION]):
            if number not in kept:
                with WorkingOn(self._jobs.by_number[number].id):
                    self.release(self._jobs.by_number[number], (HoldKind.RESERVATION,))

    def book(self, job: JobRecord, nodes: Sequence[BookedNode]) -> None:
        """Replace the job's bookings by `nodes`, which are ordered by start time."""
        self.release(job, (HoldKind.BOOKING,))
        self._add(job, [Hold(HoldKind.BOOKING, node.slot, count=node.count, start_ms=node.start_ms) for node in nodes])
        self._jobs.unblock_events += 1  # a booking may admit the job to reserved capacity

    def set_due(self, job: JobRecord, due_ms: int) -> None:
        """Set the job's entry in `due_ms`, or remove the entry if `due_ms` is 0."""
        if due_ms:
            self.due_ms[job.number] = due_ms
        else:
            self.due_ms.discard(job.number)
        self._jobs.unblock_events += 1

    def release(
        self, job: JobRecord, kinds: Collection[HoldKind] = ALL_KINDS, *, ordinals: Collection[int] | None = None
    ) -> None:
        """Release the job's holds of these kinds, for all allocations or only `ordinals`, and wake the planners."""
        if not self.has(job, kinds):
            return
        kept: list[Hold] = []
        for hold in self._rows[job.number]:
            if hold.kind in kinds and (ordinals is None or hold.ordinal in ordinals):
                self._unindex(job.number, hold)
                self._jobs.unblock_events += 1
            else:
                kept.append(hold)
        self._put(job, kept)

    def _release_place(self, job: JobRecord, ordinal: int) -> None:
        """Release an allocation's nomination and restart hold."""
        for hold in self._by_allocation.get((job.number, ordinal), ()):
            if hold.kind is HoldKind.RESTART or hold.kind in NOMINATED:
                self._remove(job, hold)

    def _remove(self, job: JobRecord, hold: Hold) -> None:
        holds = list(self._rows[job.number])
        holds.remove(hold)
        self._put(job, holds)
        self._unindex(job.number, hold)
        self._jobs.unblock_events += 1

    def _put(self, job: JobRecord, holds: Sequence[Hold]) -> None:
        if holds:
            self._rows[job.number] = tuple(holds)
        else:
            self._rows.discard(job.number)

    def note_placed(self, job: JobRecord, ordinal: int, slot: int, now_ms: int) -> None:
        """Release what was held for an allocation that has been placed."""
        self._release_place(job, ordinal)
        if reserved := self.of(job.number, HoldKind.RESERVATION):
            if reserved[0].cooldown_ms:
                self._begin_cooldown(job.spec.pool, now_ms, reserved[0].cooldown_ms)
            self.release(job, (HoldKind.RESERVATION,))
            self.expiry_ms.discard(job.number)
        if self.has_bookings():
            self._jobs.unblock_events += 1  # planners count a placement in flight as if it never ended
        if job.spec.gang:
            self.release(job, (HoldKind.BOOKING,))
        elif nodes := list(self.booked(job.number)):
            # The allocation uses the earliest booking on its node, or else the latest on any node.
            at = next((at for at, node in enumerate(nodes) if node.slot == slot), -1)
            nodes[at] = replace(nodes[at], count=nodes[at].count - 1)
            self.book(job, [node for node in nodes if node.count])

    def _begin_cooldown(self, pool: str, now_ms: int, length_ms: int) -> None:
        cooldowns = {name: cooldown for name, cooldown in self.cooldowns.items() if cooldown.until_ms > now_ms}
        cooldowns[pool] = Cooldown(now_ms, now_ms + length_ms)
        self.cooldowns = dict(sorted(cooldowns.items()))

    def _add(self, job: JobRecord, holds: Sequence[Hold]) -> None:
        if holds:
            self._rows[job.number] = self._rows.get(job.number, ()) + tuple(holds)
        for hold in holds:
            self._index(job.number, hold)

    def _index(self, number: int, hold: Hold) -> None:
        self.on.setdefault(hold.slot, {}).setdefault(number, []).append(hold)
        counts = self._counts[hold.kind]
        counts[number] = counts.get(number, 0) + 1
        if hold.ordinal == SHARED:
            self._shared.setdefault(number, {})[hold.slot] = hold
        elif hold.ordinal != NONE:
            key = number, hold.ordinal
            self._by_allocation[key] = (*self._by_allocation.get(key, ()), hold)

    def _unindex(self, number: int, hold: Hold) -> None:
        on_node, counts = self.on[hold.slot], self._counts[hold.kind]
        on_node[number].remove(hold)
        if not on_node[number]:
            del on_node[number]
        if not on_node:
            del self.on[hold.slot]
        counts[number] -= 1
        if not counts[number]:
            del counts[number]
        if hold.ordinal == SHARED:
            del self._shared[number][hold.slot]
            if not self._shared[number]:
                del self._shared[number]
        elif hold.ordinal != NONE:
            others = list(self._by_allocation.pop((number, hold.ordinal)))
            others.remove(hold)
            if others:
                self._by_allocation[number, hold.ordinal] = tuple(others)

    # Reading holds

    def has(self, job: JobRecord, kinds: Collection[HoldKind]) -> bool:
        """Return whether the job has holds of these kinds, valid or not."""
        return job.number in self._rows and any(job.number in self._counts[kind] for kind in kinds)

    def has_bookings(self, job: JobRecord | None = None) -> bool:
        """Return whether capacity is booked for `job`, or for any job."""
        holders = self._counts[HoldKind.BOOKING]
        return bool(holders) if job is None else job.number in holders

    def of(self, number: int, kind: HoldKind) -> list[Hold]:
        """Return the holds of one kind, valid or not, of the job with this number."""
        return [hold for hold in self._rows[number] if hold.kind is kind] if number in self._counts[kind] else []

    def restart_of(self, job: JobRecord, ordinal: int) -> Hold | None:
        """Return an allocation's restart hold, valid or not."""
        holds = self._by_allocation.get((job.number, ordinal), ())
        return next((hold for hold in holds if hold.kind is HoldKind.RESTART), None)

    def count(self, job: JobRecord, kind: HoldKind) -> int:
        """Return how many holds of one kind a job has, valid or not."""
        return self._counts[kind].get(job.number, 0)

    def shared(self, job: JobRecord) -> Mapping[int, Hold]:
        """Return the job's shared holds by slot."""
        return self._shared.get(job.number, {})

    def restarting(self, namespace: str | None = None) -> list[tuple[JobRecord, int]]:
        """Return the jobs with restart holds, valid or not, and how many each has. None means all namespaces."""
        counts = (
            (self._jobs.by_number[number], count) for number, count in sorted(self._counts[HoldKind.RESTART].items())
        )
        return [(job, count) for job, count in counts if namespace in (None, job.namespace)]

    def booked(self, number: int) -> tuple[BookedNode, ...]:
        """Return the bookings of the job with this number, earliest first."""
        return tuple(BookedNode(hold.slot, hold.start_ms, hold.count) for hold in self.of(number, HoldKind.BOOKING))

    def slots(self, kinds: Collection[HoldKind]) -> list[int]:
        """Return the nodes with holds of these kinds, valid or not."""
        numbers = [number for kind in kinds for number in self._counts[kind]]
        slots = (hold.slot for number in numbers for hold in self._rows[number] if hold.kind in kinds)
        return sorted(dict.fromkeys(slots))

    def on_node(self, slot: int, kinds: Collection[HoldKind]) -> Iterator[tuple[JobRecord, Hold]]:
        """Yield the holds of these kinds on a node with their revisions' records, in one order on every replica."""
        for number, holds in sorted(self.on.get(slot, {}).items()):
            for hold in holds:
                if hold.kind in kinds:
                    yield self.revisions.record(self._jobs.by_number[number], hold.ordinal), hold

    def _is_current(self, job: JobRecord, hold: Hold) -> bool:
        """Return whether the allocation still waits, and neither its job nor the node has changed."""
        node = self._nodes.entries[hold.slot]
        is_unchanged = job.version == hold.version and node.generation == hold.generation
        return is_unchanged and node.is_schedulable and hold.ordinal in job.pending

    def _is_within_quota(self, job: JobRecord, ordinal: int) -> bool:
        credit = lost_quota.credit(job, self._attempts, (ordinal,))
        return not self._namespaces.shortfalls(job.namespace, job.usage, held=credit)

    def nominations(self) -> list[tuple[JobRecord, Hold]]:
        """Return `nominations_on` for all nodes."""
        return [nomination for slot in self.slots(NOMINATED) for nomination in self.nominations_on(slot)]

    def nominations_on(self, slot: int) -> list[tuple[JobRecord, Hold]]:
        """Return the valid nominations on a node, highest priority first.

        Once nothing is stopping there or moving away, only those that fit stay valid. A higher-priority allocation may
        have taken the capacity in the meantime.
        """
        current = []
        for job, hold in self.on_node(slot, NOMINATED):
            with WorkingOn(job.id):
                if self._is_current(job, hold) and self._is_within_quota(job, hold.ordinal):
                    current.append((job, hold))
        current.sort(key=lambda nomination: -nomination[0].spec.priority)
        stop_index = self._attempts.stop_index
        if not current or any(stop_index[row] for row in self._nodes.rows[slot]) or self._is_being_vacated(slot):
            return current
        free, fitting = FreeCapacity(self._nodes, self._attempts, slot), []
        for job, hold in current:
            with WorkingOn(job.id):
                if free.check(job) is None:
                    free.take([self.claim_of(job)])
                    fitting.append((job, hold))
        return fitting

    def reservations(self) -> list[Reservation]:
        """Return the reservations whose holds are all still valid, oldest job first."""
        return list(filter(None, map(self._reservation_of, sorted(self._counts[HoldKind.RESERVATION]))))

    def _reservation_of(self, number: int) -> Reservation | None:
        job, holds = self._jobs.by_number[number], self.of(number, HoldKind.RESERVATION)
        with WorkingOn(job.id):
            job = self.revisions.record(job, holds[0].ordinal)
            return Reservation(job, tuple(holds)) if all(self._is_current(job, hold) for hold in holds) else None

    def bookings_on(self, slot: int, end_ms: int, select: Callable[[int], bool]) -> list[tuple[JobRecord, Hold]]:
        """Return the bookings on a node that start before `end_ms`, of the jobs whose numbers are selected."""
        bookings = self.on_node(slot, (HoldKind.BOOKING,))
        return [(job, hold) for job, hold in bookings if hold.start_ms < end_ms and select(job.number)]

    # Who must respect which hold

    def may_backfill(self, job: JobRecord, reservation: Reservation, now_ms: int) -> bool:
        """Return whether a job ends before the reservation starts, is booked ahead, or is an admitted service."""
        if job.is_system or not job.spec.estimate_ms:
            return self.admits_service(job, reservation.job)
        is_booked = self.has_bookings(job) and self.outranking(reservation.job)(job.number)
        return is_booked or now_ms + job.spec.estimate_ms <= reservation.holds[0].start_ms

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

    def outranking(self, job: JobRecord) -> Callable[[int], bool]:
        """Return a test of whether `job` must respect the bookings of the job with a given number.

        It must unless it has a higher priority, or has no due time and belongs to a namespace with a smaller share.
        An available job never must: without a quorum, bookings are neither used nor updated.
        """

        @cache
        def outranks(number: int) -> bool:
            holder = self._jobs.by_number[number]
            if job.spec.is_available:
                return False
            with WorkingOn(holder.id):
                if holder is job or holder.spec.priority != job.spec.priority:
                    return holder.spec.priority > job.spec.priority
                if holder.namespace == job.namespace or job.number in self.due_ms:
                    return True
                return self._share(holder.namespace) <= self._share(job.namespace)

        return outranks

    def _share(self, namespace: str) -> int:
        usage, weight = self._namespaces.usage.of(namespace), self._namespaces.get(namespace).weight
        return dominant_share(usage, self.total_capacity(), weight)

    def total_capacity(self, pool: str = ALL_POOLS) -> Amounts:
        """Return what the nodes of a pool offer together."""
        nodes, count = self._nodes, len(self._nodes)
        slots = slice(None) if pool == ALL_POOLS else list(nodes.slots_in_pool(pool))
        offered, devices = tuple(column.dense(count)[slots] for column in nodes.allocatable), nodes.gpus.total(count)
        return total_capacity(nodes.capacities.resources, offered, None if devices is None else devices[slots])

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

        Args:
            job: The job to place.
            ordinal: The allocation, whose own nomination is not in its way.
            slot: The node.
            now_ms: The Unix time at which the allocation would start.
            victims: If the placement preempts, the rows of the attempts whose capacity counts as free.
            count: How many members of a gang are to go to the node.
        """
        free = FreeCapacity(self._nodes, self._attempts, slot, victims or ())
        if slot not in self.on:
            return free
        is_nominated, restarts = False, self._restarts_on(slot)
        nominations = self.nominations_on(slot)
        places = [own for own in restarts if own.fits and own.is_for(job, ordinal)]
        inherits = victims is None and bool(nominations and places) and self._precede_nominations(places, count, now_ms)
        counted: list[tuple[JobRecord, Hold]] = []
        for holder, hold in nominations:
            if holder is job and (job.spec.gang or hold.ordinal == ordinal):
                is_nominated = True
                if victims is None and not job.spec.gang and precedes_later_nominations(job):
                    break
            elif inherits and holder.spec.priority <= job.spec.priority:
                continue
            elif holder.spec.priority >= job.spec.priority:
                counted.append((holder, hold))
                claim = self.claim_of(holder)
                # Nominations were found to fit in this order. In another order, their CPUs might not fit the NUMA
                # nodes. A placement that fulfils a nomination therefore chooses its CPUs before the later ones.
                chooses_first = is_nominated and victims is None
                if chooses_first and slot in self._nodes.numa:  # there, the same is true of GPUs
                    claim = replace(claim, gpu_thousandths=0)
                free.take([replace(claim, exclusive_cpus=0) if chooses_first else claim])
        for restart in respected_by(job, ordinal, restarts):
            # An allocation that also has a nomination here was handled above, and must not count twice.
            if not any(holder is restart.job and hold.ordinal == restart.ordinal for holder, hold in counted):
                free.take([self.claim_of(restart.sized_as)])
        if any((own.ordinal == SHARED or own.lacks_quota) and own.is_shared_within(job) for own in restarts):
            return free
        # The capacity was freed for this allocation, or by it, so no later hold may keep it out.
        if not is_nominated and not any(restart.is_for(job, ordinal) for restart in restarts):
            free.take(self._reserved_against(job, slot, now_ms, preempts=bool(victims)))
            free.take(self.booked_against(job, slot, now_ms, self.outranking(job)))
        elif not is_nominated:
            grows = any(own.is_for(job, ordinal) and self.grows_into_reservation(own) for own in restarts)
            if grows or self._yields_to_reservation(job, slot):
                free.take(self._reserved_against(job, slot, now_ms, preempts=bool(victims)))
        return free

    def _yields_to_reservation(self, job: JobRecord, slot: int) -> bool:
        """Return whether the job must leave its inherited place on a node to a higher priority's reservation."""
        if job.is_pinned or job.spec.gang:
            return False
        return any(other.spec.priority > job.spec.priority for other, _ in self.on_node(slot, (HoldKind.RESERVATION,)))

    def _precede_nominations(self, places: Sequence[RestartHold], count: int, now_ms: int) -> bool:
        """Return whether `count` allocations may return to their places on a node while nominations wait for victims.

        That applies to nominations of their priority or below. Beyond their places, the allocations get only what the
        nominations will not need.
        """
        job, ordinal, slot = places[0].job, places[0].ordinal, places[0].slot
        if count <= len(places) and all(own.sized_as is job and not own.grows for own in places):
            return True
        leaving = []
        for row in sorted(self._nodes.rows[slot]):
            owner = self._jobs.by_number[self._attempts.job[row]]
            revision = self.revisions.of(owner, self._attempts.ordinal[row])
            is_updated = self._attempts.version[row] < revision and not owner.stopped
            keeps_its_place = is_updated and owner.spec.priority >= job.spec.priority
            if self._attempts.stop_index[row] and not keeps_its_place:
                leaving.append(row)
        later = self.available_to(job, ordinal, slot, now_ms, victims=leaving)
        return later.check(job, count) is None

    def grows_into_reservation(self, own: RestartHold) -> bool:
        """Return whether a reservation will fit beside the holds on a node, but not once this holder has grown.

        A reservation that needs the inherited place too must not keep the holder out. Each would wait for the other.
        """
        if not own.grows:
            return False
        counts = Counter(holder for holder, _ in self.on_node(own.slot, (HoldKind.RESERVATION,)))
        for holder, count in counts.items():
            leaving = self.ending_for(holder, own.slot)
            as_held, grown = (FreeCapacity(self._nodes, self._attempts, own.slot, leaving) for _ in range(2))
            for hold in self._restarts_on(own.slot):
                as_held.take([self.claim_of(hold.sized_as)])
                grown.take([self.claim_of(hold.job if hold.is_for(own.job, own.ordinal) else hold.sized_as)])
            if as_held.check(holder, count) is None and grown.check(holder, count) is not None:
                return True
        return False

    def eventually_available_to(self, job: JobRecord, slot: int, leaving: Sequence[int]) -> FreeCapacity:
        """Return what a node could offer a job once the attempts in `leaving` have ended, in order to reserve it.

        Nominations and the restart holds of services count. Bookings and batch work pass, and the new reservation
        would replace the current one. But a batch job's hold does not pass while the job needs another node: it might
        be waiting for one that this job has reserved.
        """
        free = FreeCapacity(self._nodes, self._attempts, slot, leaving)
        nominated = [holder for holder, _ in self.nominations_on(slot) if holder is not job]
        nominated = [holder for holder in nominated if not self.may_preempt(job, holder)]
        free.take(map(self.claim_of, nominated))
        staying = []
        for restart in respected_by(job, NONE, self._restarts_on(slot)):
            holder = restart.job
            if holder is job:
                continue
            if holder.spec.workload.kind != "batch" or is_stalled_before(holder, job) or free.check(holder) is not None:
                staying.append(self.claim_of(restart.sized_as))
        free.take(staying)
        return free

    def claim_of(self, job: JobRecord) -> Claim:
        """Return the claim for one allocation."""
        try:
            return Claim(job.id, self._nodes.vector(job.need), job.spec.gpu_thousandths, job.exclusive_cpus, job.ports)
        except Exception as error:
            blame(error, job.id)
            raise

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
        return reduced_claims(self._nodes, attempts, slot, [self.claim_of(reservation.job)] * count, ending, due)

    def _reserved_against(self, job: JobRecord, slot: int, now_ms: int, *, preempts: bool) -> list[Claim]:
        claims: list[Claim] = []
        counts = Counter(holder.number for holder, _ in self.on_node(slot, (HoldKind.RESERVATION,)))
        for reservation in filter(None, map(self._reservation_of, counts)):
            holder = reservation.job
            is_binding = holder is not job and holder.spec.priority >= job.spec.priority
            if is_binding and not self.may_backfill(job, reservation, now_ms):
                # A job that preempts gets no spare capacity, because the reservation may count on the same victims.
                count = counts[holder.number]
                claims += (
                    [self.claim_of(holder)] * count if preempts else self.reserved_claims(reservation, slot, count)
                )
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
        bookings = self.bookings_on(slot, end_ms, select)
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
                    claims.append(Claim(holder.id, no_amounts, gpu, cpus, holder.ports))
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
        own = sum(hold.count for _, hold in self.bookings_on(slot, now_ms + 1, lambda number: number == job.number))
        if own:
            pool = self._nodes.cpus.pools.get(slot)
            free = (*estimates.free(slot), 0 if pool is None else sum(pool.free))
            peak = [max(0, min(most, left - own * want)) for most, left, want in zip(peak, free, need, strict=True)]
        return peak

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        for number, holds in self._rows.items():
            for hold in holds:
                self._index(number, hold)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {
            "holds/rows": self._rows,
            "holds/due_ms": self.due_ms,
            "holds/expiry_ms": self.expiry_ms,
            "holds/cooldowns": Value(dict[str, Cooldown], lambda: self.cooldowns, partial(setattr, self, "cooldowns")),
        }

"""The table of holds: capacity on a node that a pending allocation waits for.

Policies elsewhere decide when to create a hold, and `precedence` says which jobs must respect it. A reservation is EASY
backfilling (Lifka, JSSPP 1995). Bookings are conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001).

Holds are validated when they are read. Releasing one at every change of its job, node or quota would be easy to forget.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from enum import StrEnum
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.types import ALL_POOLS
from scheduler.state.blame import WorkingOn
from scheduler.state.pages import Objects, Section, Value
from scheduler.state.revisions import AllocationRevisions
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.nodes import NodeTable


class HoldKind(StrEnum):
    """Why a job waits for capacity. See the table in `scheduler.state.capacity`."""

    NOMINATION = "nomination"
    GANG = "gang"
    """Occurs only in backups of 0.2.0, and acts as a nomination."""
    RESERVATION = "reservation"
    BOOKING = "booking"
    SYSTEM = "system"
    """Never stored. See `system_claims`."""
    RESTART = "restart"
    """Occurs only in snapshots of 0.3.0, and becomes a placeholder."""


ALL_KINDS: Final = tuple(HoldKind)
NOMINATED: Final = (HoldKind.NOMINATION, HoldKind.GANG)
"""The kinds that tie one allocation to a node. An allocation has at most one hold of these kinds."""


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
    """The Unix time at which a reservation was made."""
    inherited_from: int = NONE
    amounts: tuple[tuple[str, int], ...] = ()
    """This and `inherited_from` are set only in the restart holds of 0.3.0. See `snapshot_migrations`."""
    cooldown_ms: int = 0
    """The length of the `Cooldown` that begins when a reservation's job is placed."""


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


class Holds:
    """All holds, by job and by node."""

    def __init__(self, jobs: JobTable, nodes: NodeTable, revisions: AllocationRevisions) -> None:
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
        self._jobs = jobs
        self._nodes = nodes
        self.revisions = revisions

    # Creating and releasing holds

    def nominate(self, job: JobRecord, ordinal: int, slot: int, kind: HoldKind = HoldKind.NOMINATION) -> None:
        """Keep a node for one allocation. The job has then stopped starving, so its reservation ends."""
        self.release(job, NOMINATED, ordinals=(ordinal,))
        self.release(job, (HoldKind.RESERVATION,))
        self._add(job, [Hold(kind, slot, ordinal, job.version, self._nodes.entries[slot].generation)])
        self._nodes.altered[slot] = None  # the placeholders of lower priorities may have to make way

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

    def pop_all(self, kind: HoldKind) -> list[tuple[JobRecord, Hold]]:
        """Release all holds of one kind, and return them with their jobs."""
        jobs = [self._jobs.by_number[number] for number in sorted(self._counts[kind])]
        released = [(job, hold) for job in jobs for hold in self.of(job.number, kind)]
        for job in jobs:
            self.release(job, (kind,))
        return released

    def _put(self, job: JobRecord, holds: Sequence[Hold]) -> None:
        if holds:
            self._rows[job.number] = tuple(holds)
        else:
            self._rows.discard(job.number)

    def note_placed(self, job: JobRecord, ordinal: int, slot: int, now_ms: int) -> None:
        """Release what was held for an allocation that has been placed."""
        self.release(job, NOMINATED, ordinals=(ordinal,))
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
                    yield self.revisions.planned(self._jobs.by_number[number], hold.ordinal), hold

    def _is_current(self, job: JobRecord, hold: Hold) -> bool:
        """Return whether the allocation still waits, and neither its job nor the node has changed."""
        node = self._nodes.entries[hold.slot]
        is_unchanged = job.version == hold.version and node.generation == hold.generation
        return is_unchanged and node.is_schedulable and hold.ordinal in job.pending

    def nominated_on(self, slot: int) -> list[tuple[JobRecord, Hold]]:
        """Return the nominations on a node whose allocations still wait, highest priority first."""
        current = [(job, hold) for job, hold in self.on_node(slot, NOMINATED) if self._is_current(job, hold)]
        return sorted(current, key=lambda nomination: -nomination[0].spec.priority)

    def reservations(self) -> list[Reservation]:
        """Return the reservations whose holds are all still valid, oldest job first."""
        return list(filter(None, map(self.reservation_of, sorted(self._counts[HoldKind.RESERVATION]))))

    def reservation_of(self, number: int) -> Reservation | None:
        """Return the reservation of a job that has one, unless it is no longer valid."""
        job, holds = self._jobs.by_number[number], self.of(number, HoldKind.RESERVATION)
        with WorkingOn(job.id):
            job = self.revisions.planned(job, holds[0].ordinal)
            return Reservation(job, tuple(holds)) if all(self._is_current(job, hold) for hold in holds) else None

    def bookings_on(self, slot: int, end_ms: int, select: Callable[[int], bool]) -> list[tuple[JobRecord, Hold]]:
        """Return the bookings on a node that start before `end_ms`, of the jobs whose numbers are selected."""
        bookings = self.on_node(slot, (HoldKind.BOOKING,))
        return [(job, hold) for job, hold in bookings if hold.start_ms < end_ms and select(job.number)]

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

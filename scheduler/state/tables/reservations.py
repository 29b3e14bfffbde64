"""Capacity that is set aside for pending allocations: nominations and the backfill reservation.

A nomination keeps a node's capacity for an allocation while its victims exit, like Kubernetes' `nominatedNodeName`. It
ends when the allocation is placed, its job changes or stops, or its node changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.selectors import ByResource
from scheduler.state.holds import Holds
from scheduler.state.pages import Objects, Section
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.nodes import NodeTable


class Nomination(Struct, frozen=True, array_like=True):
    """The node that is kept for one allocation of a job."""

    ordinal: int
    slot: int
    generation: int
    """The generation of the node's registration."""
    version: int
    """The version of the job."""
    held: bool = False
    """Whether this keeps the capacity of a gang member's previous attempt. The next attempt may still go elsewhere."""


class Nominations:
    """All nominations, by job and by node."""

    def __init__(self) -> None:
        self._rows: Objects[tuple[Nomination, ...]] = Objects(tuple[Nomination, ...])
        """By job number."""
        self.nodes: dict[int, dict[int, None]] = {}
        """Node slot → numbers of jobs with nominations there."""

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, job: int, nomination: Nomination) -> None:
        """Add a nomination, replacing any earlier one for the allocation."""
        self.drop(job, nomination.ordinal)
        self._set(job, (*self.of(job), nomination))

    def drop(self, job: int, ordinal: int) -> None:
        """Drop an allocation's nomination, if any."""
        if self.nodes and job in self._rows and any(each.ordinal == ordinal for each in self.of(job)):
            self._set(job, tuple(each for each in self.of(job) if each.ordinal != ordinal))

    def drop_all(self, job: int) -> None:
        """Drop all nominations of a job."""
        if job in self._rows:
            self._set(job, ())

    def drop_unless_held(self, job: int) -> None:
        """Drop the job's nominations, except capacity that is held for gang members."""
        if job in self._rows:
            self._set(job, tuple(each for each in self.of(job) if each.held))

    def of(self, job: int) -> tuple[Nomination, ...]:
        """Return the nominations of a job."""
        return self._rows.get(job, ())

    def on(self, slot: int) -> Iterator[tuple[int, Nomination]]:
        """Yield (job number, nomination) for one node."""
        for job in self.nodes.get(slot, ()):
            yield from ((job, each) for each in self.of(job) if each.slot == slot)

    def slots(self) -> list[int]:
        """Return the nodes that have nominations."""
        return list(self.nodes)

    def all(self) -> Iterator[tuple[int, Nomination]]:
        """Yield (job number, nomination) for all nodes."""
        for job, nominations in self._rows.items():
            yield from ((job, each) for each in nominations)

    def _set(self, job: int, nominations: tuple[Nomination, ...]) -> None:
        before, after = (dict.fromkeys([each.slot for each in some]) for some in (self.of(job), nominations))
        for slot in before:
            if slot not in after:
                del self.nodes[slot][job]
                if not self.nodes[slot]:
                    del self.nodes[slot]
        if nominations:
            self._rows[job] = nominations
        else:
            self._rows.discard(job)
        for slot in after:
            if slot not in before:
                self.nodes.setdefault(slot, {})[job] = None

    def rebuild(self) -> None:
        """Rebuild the index by node after loading."""
        for job, each in self.all():
            self.nodes.setdefault(each.slot, {})[job] = None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"nominations/rows": self._rows}


class ReservedNode(Struct, frozen=True, array_like=True):
    """A node reserved for one allocation."""

    ordinal: int
    slot: int
    generation: int
    """The generation of the node's registration."""


class Reservation(Struct, frozen=True, array_like=True):
    """The nodes reserved for a job."""

    job: int
    version: int
    since_ms: int
    """Committed time, Unix milliseconds."""
    nodes_reserved: tuple[ReservedNode, ...]
    start_ms: int = 0
    """When the nodes will have room according to the estimates of their attempts, or 0 if that is unknown."""


NO_RESERVATION: Final = Reservation(0, 0, 0, ())


class Reservations:
    """The backfill reservation, which keeps nodes for one starving job.

    This is EASY backfilling (Lifka, JSSPP 1995). Only higher priorities, and the jobs that `admits` selects, may use
    the reserved capacity. The reservation ends when any allocation of the job is placed or nominated, or when the job
    or one of the nodes changes.
    """

    def __init__(self, jobs: JobTable, nodes: NodeTable, holds: Holds) -> None:
        self._holds = holds
        self._rows: Objects[Reservation] = Objects(Reservation)
        self._jobs = jobs
        self._nodes = nodes

    def put(self, reservation: Reservation) -> None:
        """Replace the reservation."""
        self._rows[0] = reservation

    def clear(self) -> None:
        """End the reservation, if there is one."""
        self._rows.discard(0)

    def end(self, job: JobRecord) -> None:
        """End the job's reservation, if it has one."""
        if (current := self._rows.get(0)) is not None and current.job == job.number:
            self._rows.discard(0)

    def active(self) -> tuple[JobRecord, Reservation] | None:
        """Return the job and its reservation, or None if there is no valid one."""
        current = self._rows.get(0)
        job = None if current is None else self._jobs.by_number.get(current.job)
        if current is None or job is None or job.version != current.version:
            return None
        for reserved in current.nodes_reserved:
            entry = self._nodes.entries[reserved.slot]
            if (
                reserved.ordinal not in job.pending
                or not entry.is_schedulable
                or entry.generation != reserved.generation
            ):
                return None
        return job, current

    def admits(self, job: JobRecord, now_ms: int) -> bool:
        """Return whether a job ends before the reservation starts, or has a booking that the holder must respect."""
        current = self._rows.get(0) if job.spec.estimate_ms else None
        if current is None or (holder := self._jobs.by_number.get(current.job)) is None:
            return False
        is_booked = self._holds.has_bookings(job) and self._holds.outranking(holder)(job.number)
        return is_booked or now_ms + job.spec.estimate_ms <= current.start_ms

    def withheld_from(self, job: JobRecord, slot: int) -> tuple[JobRecord, list[int]] | None:
        """Return the reserving job and the amounts on a node that `job` may not use, or None."""
        current = self._rows.get(0)
        count = 0 if current is None else sum(reserved.slot == slot for reserved in current.nodes_reserved)
        found = self.active() if count else None
        if found is None or found[0] is job or found[0].spec.priority < job.spec.priority:
            return None
        return found[0], [count * amount for amount in self._nodes.vector(found[0].need)]

    def used_for(self, job: JobRecord, used: ByResource) -> ByResource:
        """Return `used` plus the reserved amounts that `job` may not use, by resource and node."""
        found = self.active()
        if found is None or found[0] is job or found[0].spec.priority < job.spec.priority:
            return used
        used = np.array(used)
        for reserved in found[1].nodes_reserved:
            used[:, reserved.slot] += self._nodes.vector(found[0].need)
        return used

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"reservations/rows": self._rows}

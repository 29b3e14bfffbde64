from __future__ import annotations

from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.selectors import ByResource
from scheduler.state.jobs import JobRecord, JobTable
from scheduler.state.nodes import NodeTable
from scheduler.state.paged import Objects, Section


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


NO_RESERVATION: Final = Reservation(0, 0, 0, ())


class Reservations:
    """The backfill reservation, which keeps nodes for one starving job.

    This is EASY backfilling (Lifka, JSSPP 1995) without a start time, since run times are unknown. Only higher
    priorities may use the reserved capacity. The reservation ends when any allocation of the job is placed or
    nominated, or when the job or one of the nodes changes.
    """

    def __init__(self, jobs: JobTable, nodes: NodeTable) -> None:
        self._rows: Objects[Reservation] = Objects(Reservation)
        self._jobs = jobs
        self._nodes = nodes

    def put(self, reservation: Reservation) -> None:
        """Replace the reservation."""
        self._rows[0] = reservation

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

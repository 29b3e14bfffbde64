"""Bookings: reservations with a start time, one for each unfinished job with a deadline.

Other work may use booked capacity only if, by its estimate, it ends before the booking needs it. This is conservative
backfilling (Mu'alem and Feitelson, IEEE TPDS 2001). `scheduler.features.deadlines.rules` makes the bookings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final, Literal

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.usage import dominant_share, total_capacity
from scheduler.model.lifecycle import LIVE
from scheduler.model.types import AllocationState
from scheduler.model.units import format_time
from scheduler.state.pages import Int64s, Objects, Section
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable

NEVER: Final = 1 << 60
"""The end of work that has no estimate, in Unix milliseconds."""
OVERRUN_MS: Final = 10_000
"""An attempt that outlasts its estimate is expected to take this much longer. The extension doubles when it is used."""

DeadlineState = Literal["on-track", "at-risk", "missed", "met", "abandoned"]
"""`abandoned`: the job failed or was stopped before its deadline."""


class BookedNode(Struct, frozen=True, gc=False, array_like=True):
    """Capacity on one node for `count` allocations, from `start_ms` for the job's estimated run time."""

    slot: int
    start_ms: int
    count: int


class Booking(Struct, frozen=True, gc=False, array_like=True):
    """The forecast for a job with a deadline, and the capacity that is booked for its pending allocations."""

    state: DeadlineState = "on-track"
    finish_ms: int = NEVER
    """When the job is expected to finish, in Unix milliseconds."""
    nodes: tuple[BookedNode, ...] = ()
    """Earliest first."""
    reason: str = ""
    """Why the deadline is at risk or was missed."""
    idle_since_ms: int = 0
    """Since when the job could have started according to every forecast, or 0."""
    stalled: bool = False
    """Whether that has lasted too long. Nothing is then booked until one of its allocations is placed."""


class Bookings:
    """All bookings, by job number and by node."""

    def __init__(self, jobs: JobTable, nodes: NodeTable, attempts: AttemptTable, namespaces: NamespaceTable) -> None:
        self.rows: Objects[Booking] = Objects(Booking)
        self.on: dict[int, dict[int, list[BookedNode]]] = {}
        """Node slot → job number → what the job has booked there."""
        self.missed_count = 0
        """Missed deadlines that this replica has applied since it started or loaded a snapshot, for metrics."""
        self.work = 0
        """What forecasts have cost in the command being applied, in the units of `Timeline.work`."""
        self._jobs = jobs
        self._nodes = nodes
        self._attempts = attempts
        self._namespaces = namespaces

    def put(self, number: int, booking: Booking | None) -> None:
        """Replace a job's booking, or remove it."""
        before = self.rows.get(number)
        if before is None and booking is None:
            return
        for slot in dict.fromkeys(each.slot for each in (before.nodes if before else ())):
            del self.on[slot][number]
            if not self.on[slot]:
                del self.on[slot]
        if booking is None:
            self.rows.discard(number)
        else:
            self.rows[number] = booking
            self._index(number, booking)
        if before is None or booking is None:
            self._recharge(number)
        self._jobs.unblock_events += 1

    def _recharge(self, number: int) -> None:
        job = self._jobs.by_number[number]
        job.is_booked = number in self.rows
        self._jobs.recharge(job)

    def _index(self, number: int, booking: Booking) -> None:
        for each in booking.nodes:
            self.on.setdefault(each.slot, {}).setdefault(number, []).append(each)

    def has_nodes(self, job: JobRecord) -> bool:
        """Return whether capacity is booked for the job."""
        return bool(self.on) and (booking := self.rows.get(job.number)) is not None and bool(booking.nodes)

    def release(self, job: JobRecord) -> None:
        """Give up the job's booked capacity. Its forecast stays until the next update."""
        if self.has_nodes(job):
            self.put(job.number, replace(self.rows[job.number], nodes=()))

    def note_placed(self, job: JobRecord, slot: int) -> None:
        """Give up the capacity for one allocation: the earliest on its node, or else the latest on any."""
        self._jobs.unblock_events += 1  # planners count a placement in flight as if it never ended
        if job.spec.gang:
            self.release(job)
        elif self.has_nodes(job):
            nodes = list(self.rows[job.number].nodes)
            at = next((at for at, each in enumerate(nodes) if each.slot == slot), -1)
            nodes[at] = replace(nodes[at], count=nodes[at].count - 1)
            self.put(job.number, replace(self.rows[job.number], nodes=tuple(each for each in nodes if each.count)))

    def need(self, job: JobRecord) -> tuple[int, ...]:
        """Return the resource vector of one allocation, followed by its thousandths of a GPU."""
        return *self._nodes.vector(job.need), job.spec.gpu_thousandths

    def held_by(self, row: int) -> tuple[int, ...]:
        """Like `need`, for a live attempt."""
        gpus = self._attempts.gpus.get(row)
        return *self._nodes.vector(self._attempts.need(row)), gpus.thousandths * len(gpus.devices) if gpus else 0

    def free(self, slot: int) -> list[int]:
        """Like `need`, for what is not allocated on a node."""
        capacities = self._nodes.capacities
        amounts = zip(capacities.allocatable[slot], capacities.allocated[slot], strict=True)
        gpus = int(sum(self._nodes.gpus.free_of(slot))) if self._nodes.entries[slot].gpus.count else 0
        return [*(total - used for total, used in amounts), gpus]

    def expected_end_ms(self, row: int, now_ms: int) -> int:
        """Return when a live attempt is expected to end: no earlier than `now_ms`, and `NEVER` without an estimate."""
        if self._attempts.stop_index[row]:
            return now_ms
        if not (estimate_ms := self._jobs.by_number[self._attempts.job[row]].spec.estimate_ms):
            return NEVER
        end_ms = self._attempts.placed_ms[row] + estimate_ms
        return end_ms if now_ms <= end_ms else end_ms + (OVERRUN_MS << ((now_ms - end_ms) // OVERRUN_MS).bit_length())

    def expected_ends_ms(self, rows: Int64s, now_ms: int) -> Int64s:
        """Return `expected_end_ms` for many attempts."""
        numbers, job_of = np.unique(self._attempts.job.gather(rows), return_inverse=True)
        estimates = [self._jobs.by_number[number].spec.estimate_ms for number in numbers.tolist()]
        estimate_ms = np.array(estimates, dtype=np.int64)[job_of]
        end_ms = np.where(estimate_ms > 0, self._attempts.placed_ms.gather(rows) + estimate_ms, NEVER)
        late = end_ms < now_ms
        end_ms[late] += OVERRUN_MS << np.frexp((now_ms - end_ms[late]) // OVERRUN_MS)[1].astype(np.int64)  # bit_length
        return np.where(self._attempts.stop_index.gather(rows) > 0, now_ms, end_ms)

    def live_rows(self, job: JobRecord) -> list[int]:
        """Return the job's newest attempts that are live."""
        rows = job.newest[: job.replicas].tolist() if job.live else ()
        return [row for row in rows if row != NONE and self._attempts.state(row) in LIVE]

    def outranking(self, job: JobRecord) -> Callable[[int], bool]:
        """Return a test of whether `job` must respect the booking of the job with a given number.

        It must unless it has a higher priority, or has no deadline and belongs to a namespace with a smaller share.
        An available job never must: without a quorum, bookings are neither used nor updated.
        """

        @cache
        def outranks(number: int) -> bool:
            holder = self._jobs.by_number[number]
            if job.spec.is_available:
                return False
            if holder is job or holder.spec.priority != job.spec.priority:
                return holder.spec.priority > job.spec.priority
            if holder.namespace == job.namespace or job.spec.has_deadline:
                return True
            return self._share(holder.namespace) <= self._share(job.namespace)

        return outranks

    def _share(self, namespace: str) -> int:
        nodes, count = self._nodes, len(self._nodes)
        offered = tuple(column.dense(count) for column in nodes.allocatable)
        total = total_capacity(nodes.capacities.resources, offered, nodes.gpus.total(count))
        return dominant_share(self._namespaces.usage.of(namespace), total, self._namespaces.get(namespace).weight)

    def withheld_from(self, job: JobRecord, slot: int, now_ms: int, outranks: Callable[[int], bool]) -> list[int]:
        """Return the amounts on a node that the job may not use from `now_ms`, as a resource vector, or [] for none.

        Args:
            job: The job to place.
            slot: A key of `on`.
            now_ms: Unix milliseconds.
            outranks: Selects the bookings to respect. See `outranking`.
        """
        end_ms = now_ms + job.spec.estimate_ms if job.spec.estimate_ms else NEVER
        steps: list[tuple[int, int, tuple[int, ...]]] = []
        for holder, each in self.overlapping(slot, end_ms, outranks):
            start_ms, need = max(each.start_ms, now_ms), self.need(holder)
            steps += [(start_ms, each.count, need), (start_ms + holder.spec.estimate_ms, -each.count, need)]
        if not steps:
            return []
        steps += [(self.expected_end_ms(row, now_ms), -1, self.held_by(row)) for row in self._nodes.rows[slot]]
        need, free = self.need(job), self.free(slot)
        peak = level = [0] * len(need)
        for time_ms, count, amounts in sorted(steps):  # at the same time, capacity is freed before it is taken
            if time_ms >= end_ms:
                break
            level = [have + count * amount for have, amount in zip(level, amounts, strict=True)]
            peak = list(map(max, peak, level))
        if need[-1] and peak[-1]:  # GPUs are not in resource vectors, so express their limit in CPU
            peak[0] = max(peak[0], free[0] - max(0, free[-1] - peak[-1]) // need[-1] * need[0])
        # Every job starts a little late. That must not cost it the capacity that it has booked itself.
        if own := sum(each.count for each in self.on[slot].get(job.number, ()) if each.start_ms <= now_ms):
            peak = [max(0, min(most, left - own * want)) for most, left, want in zip(peak, free, need, strict=True)]
        return peak[:-1] if any(peak) else []

    def overlapping(
        self, slot: int, end_ms: int, outranks: Callable[[int], bool]
    ) -> Iterator[tuple[JobRecord, BookedNode]]:
        """Yield the selected bookings on a node that start before `end_ms`, with their jobs."""
        for number, booked in self.on.get(slot, {}).items():
            if booked[0].start_ms < end_ms and outranks(number):
                yield from ((self._jobs.by_number[number], each) for each in booked if each.start_ms < end_ms)

    def outcome(self, job: JobRecord) -> Booking | None:
        """Return how the job's current run ended with respect to its deadline, or None if it has not ended."""
        if not job.stopped and (job.live or len(job.pending) or job.status.awaited or job.quarantine):
            return None
        attempts, rows = self._attempts, job.newest[: job.replicas].tolist()
        end_ms = max((attempts.ended_ms[row] for row in rows if row != NONE), default=0)
        completed = all(row != NONE and attempts.state(row) is AllocationState.COMPLETE for row in rows)
        if end_ms > job.status.deadline_ms:
            return Booking("missed", end_ms if completed else NEVER, reason="it ended after its deadline")
        return Booking("met", end_ms or NEVER) if completed else Booking("abandoned")

    def describe(self, job: JobRecord) -> dict[str, Any]:
        """Return ``{state, deadline_ms, finish_ms, start_ms, summary}`` for a job with a deadline in force.

        `finish_ms` is the expected or actual end, and `start_ms` the start of its booking. Either may be None.
        """
        booking = (ended := self.outcome(job)) or self.rows.get(job.number) or Booking()
        summary = f"{format_time(job.status.deadline_ms)}: {booking.state.replace('-', ' ')}"
        summary += f", because {booking.reason}" if booking.reason else ""
        if booking.finish_ms < NEVER:
            summary += f" ({'finished' if ended else 'expected to finish'} at {format_time(booking.finish_ms)})"
        return {
            "state": booking.state,
            "deadline_ms": job.status.deadline_ms,
            "finish_ms": None if booking.finish_ms >= NEVER else booking.finish_ms,
            "start_ms": booking.nodes[0].start_ms if booking.nodes else None,
            "summary": summary,
        }

    def rebuild(self) -> None:
        """Rebuild the index by node after loading."""
        for number, booking in self.rows.items():
            self._index(number, booking)
            self._recharge(number)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"bookings/rows": self.rows}

"""Capacity that is set aside for pending allocations.

A booking is a hold with a start time. Other work may use booked capacity only if, by its estimate, it ends before the
booking needs it. This is conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.usage import dominant_share, total_capacity
from scheduler.state.estimates import NEVER, Estimates
from scheduler.state.pages import Objects, Section
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable


class BookedNode(Struct, frozen=True, gc=False, array_like=True):
    """Capacity on one node for `count` allocations, from `start_ms` for the job's estimated run time."""

    slot: int
    start_ms: int
    count: int


class Holds:
    """All holds, by job number and by node."""

    def __init__(self, jobs: JobTable, nodes: NodeTable, namespaces: NamespaceTable, estimates: Estimates) -> None:
        self._rows: Objects[tuple[BookedNode, ...]] = Objects(tuple[BookedNode, ...])
        self.due_ms: Objects[int] = Objects(int)
        """By job number, the Unix time by which a job should be done. Planners try the earliest first."""
        self.on: dict[int, dict[int, list[BookedNode]]] = {}
        """Node slot → job number → what the job has booked there."""
        self._jobs = jobs
        self._nodes = nodes
        self._namespaces = namespaces
        self._estimates = estimates

    def set_due(self, job: JobRecord, due_ms: int) -> None:
        """Set the job's entry in `due_ms`, or remove the entry if `due_ms` is 0."""
        if due_ms:
            self.due_ms[job.number] = due_ms
        else:
            self.due_ms.discard(job.number)
        self._jobs.unblock_events += 1

    def book(self, job: JobRecord, nodes: Sequence[BookedNode]) -> None:
        """Replace the job's bookings by `nodes`, which are ordered by start time."""
        for slot in dict.fromkeys(node.slot for node in self.booked(job.number)):
            del self.on[slot][job.number]
            if not self.on[slot]:
                del self.on[slot]
        if nodes:
            self._rows[job.number] = tuple(nodes)
        else:
            self._rows.discard(job.number)
        self._index(job.number)
        self._jobs.unblock_events += 1

    def booked(self, number: int) -> tuple[BookedNode, ...]:
        """Return the bookings of the job with this number, earliest first."""
        return self._rows.get(number, ())

    def _index(self, number: int) -> None:
        for node in self.booked(number):
            self.on.setdefault(node.slot, {}).setdefault(number, []).append(node)

    def has_bookings(self, job: JobRecord | None = None) -> bool:
        """Return whether capacity is booked for `job`, or for any job."""
        return bool(self.on) and (job is None or job.number in self._rows)

    def release(self, job: JobRecord) -> None:
        """Give up the job's booked capacity."""
        if self.has_bookings(job):
            self.book(job, ())

    def note_placed(self, job: JobRecord, slot: int) -> None:
        """Give up the capacity for one allocation: the earliest on its node, or else the latest on any."""
        self._jobs.unblock_events += 1  # planners count a placement in flight as if it never ended
        if job.spec.gang:
            self.release(job)
        elif self.has_bookings(job):
            nodes = list(self.booked(job.number))
            at = next((at for at, node in enumerate(nodes) if node.slot == slot), -1)
            nodes[at] = replace(nodes[at], count=nodes[at].count - 1)
            self.book(job, [node for node in nodes if node.count])

    def outranking(self, job: JobRecord) -> Callable[[int], bool]:
        """Return a test of whether `job` must respect the booking of the job with a given number.

        It must unless it has a higher priority, or has no due time and belongs to a namespace with a smaller share.
        An available job never must: without a quorum, bookings are neither used nor updated.
        """

        @cache
        def outranks(number: int) -> bool:
            holder = self._jobs.by_number[number]
            if job.spec.is_available:
                return False
            if holder is job or holder.spec.priority != job.spec.priority:
                return holder.spec.priority > job.spec.priority
            if holder.namespace == job.namespace or job.number in self.due_ms:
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
            start_ms, need = max(each.start_ms, now_ms), self._estimates.need(holder)
            steps += [(start_ms, each.count, need), (start_ms + holder.spec.estimate_ms, -each.count, need)]
        if not steps:
            return []
        steps += [
            (self._estimates.expected_end_ms(row, now_ms), -1, self._estimates.held_by(row))
            for row in self._nodes.rows[slot]
        ]
        need, free = self._estimates.need(job), self._estimates.free(slot)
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

    def rebuild(self) -> None:
        """Rebuild the index by node after loading."""
        for number, _ in self._rows.items():
            self._index(number)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"holds/rows": self._rows, "holds/due_ms": self.due_ms}

"""Forecast free capacity from estimated run times, and find the earliest time at which a job fits.

Every live attempt and every booking is an interval: a node, a start, an end and amounts. To fit a job, the intervals on
its candidate nodes are summed into a table of how many of its allocations have room, with a row for each time at which
capacity changes and a column for each node. The job fits from the first row at which the room lasts for its estimate.

One such table for the whole cluster, kept current by apply, would make a fit cheaper. But every placement would pay for
it, also without any deadline, and what counts as free depends on the job's priority. So a timeline is built on demand,
reads only candidate nodes and is then dropped. Its limits on nodes and times can make a fit late, but never too early.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import chain
from operator import gt
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.features.deadlines.table import DeadlineTable
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import BookedNode
from scheduler.state.estimates import NEVER
from scheduler.state.pages import Int64s
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import cluster_view, request_for

CANDIDATES_MAX: Final = 256
"""Nodes considered for one job: those that are closest to fitting it now."""
NODES_MAX: Final = 1_024
"""Nodes that one timeline reads, apart from one job's candidates."""
STEPS_MAX: Final = 256
"""With more distinct times than this, intervals are widened to a coarser grid."""
_SLOT, _START, _END, _PRIORITY, _JOB, _IS_BOOKING, _AMOUNTS = range(7)
"""The columns of an interval. `_PRIORITY` is the highest priority from which it takes capacity."""
_FIT_MAX: Final = 1 << 20
"""The most allocations that one node is counted to have room for, so that sums cannot overflow."""


class Cost(Struct, frozen=True):
    """The work of an operation on some items: `fixed`, plus `units` for every `per_items` items.

    A unit of work is meant to be about a microsecond of CPU time. The figures are rough estimates: the fixed part
    stands for the overhead of NumPy calls, and the rest for the loop or the array. Work is counted and not timed, so
    that every replica stops at the same point. It decides which jobs are admitted and rebooked, so changing a figure
    changes the replicated rules.
    """

    fixed: int = 0
    units: int = 1
    per_items: int = 1

    def of(self, items: int) -> int:
        """Return the units of work for this many items."""
        return self.fixed + self.units * items // self.per_items


_FILTER_NODES: Final = Cost(fixed=150, per_items=10)
"""Finding a job's candidates. An item is a node of the cluster."""
_READ_NODES: Final = Cost(units=4)
_READ_ATTEMPTS: Final = Cost()
_ADD_BOOKING: Final = Cost(fixed=30)
"""An item is a booked node."""
_SELECT_INTERVALS: Final = Cost(per_items=3)
_SUM_INTERVALS: Final = Cost(fixed=300, per_items=50)
"""Building the table of room. An item is one resource of one node at one time."""
_TRY_START: Final = Cost(fixed=20, per_items=1_000)
"""Testing one start time. An item is a cell of the table of room."""
_TAKE_ROOM: Final = Cost(fixed=120, per_items=500)
"""Booking nodes at one start time. An item is a cell of the table of room."""
_LIST_BOOKED_NODES: Final = Cost(units=2)
_SELECT_BOOKINGS: Final = Cost(per_items=2)
_SUM_QUOTA: Final = Cost(units=3)
"""An item is the start or the end of a booked node."""


class Timeline:
    """The intervals in which attempts and bookings use capacity, from `now_ms` on. It does not change the state.

    Attributes:
        work: What the timeline's operations have cost, in the units of `Cost`.
    """

    def __init__(self, store: StateStore, now_ms: int) -> None:
        self.now_ms = now_ms
        self.work = 0
        self._store = store
        self._table = store.feature(DeadlineTable)
        self._view = cluster_view(store, ())
        width = len(self._view.resources) + 1  # the last amount is thousandths of a GPU
        self._total = np.zeros((len(self._view), width), dtype=np.int64)
        self._is_read = np.zeros(len(self._view), dtype=bool)
        self._live = np.zeros((0, _AMOUNTS + width), dtype=np.int64)
        self._booked = self._live
        self._bookings: dict[int, Sequence[BookedNode]] = {}
        self._candidates: dict[Hashable, Int64s] = {}

    def _charge(self, cost: Cost, items: int) -> None:
        work = cost.of(items)
        self.work += work
        self._table.work += work

    def reset(self, bookings: Mapping[int, Sequence[BookedNode]]) -> None:
        """Replace all bookings by these, which are given by job number."""
        jobs = self._store.jobs.by_number
        self._bookings = {number: nodes for number, nodes in bookings.items() if nodes}
        parts = []
        for number, nodes in self._bookings.items():
            with WorkingOn(jobs[number].id):
                parts.append(self._intervals(jobs[number], nodes))
        self._booked = np.concatenate([self._live[:0], *parts])

    def book(self, job: JobRecord, nodes: Sequence[BookedNode]) -> None:
        """Add a booking."""
        self._booked = np.concatenate([self._booked, self._intervals(job, nodes)])
        self._bookings[job.number] = nodes

    def exceeds_quota(self, job: JobRecord, nodes: Sequence[BookedNode]) -> bool:
        """Return whether, with these nodes, the bookings of the job's namespace would at some time exceed its quota."""
        quota = self._store.namespaces.get(job.namespace).quota
        if not (nodes and quota):
            return False
        others = (
            (self._store.jobs.by_number.get(number), booked)
            for number, booked in self._bookings.items()
            if number != job.number
        )
        steps: list[tuple[int, int, tuple[int, ...]]] = []
        for holder, booked in ((job, nodes), *others):
            if holder is not None and holder.namespace == job.namespace:
                usage = tuple(holder.usage.get(name, 0) for name in quota)
                for node in booked:
                    start_ms = max(node.start_ms, self.now_ms)
                    steps += [(start_ms, node.count, usage), (start_ms + holder.spec.estimate_ms, -node.count, usage)]
        self._charge(_SELECT_BOOKINGS, len(self._bookings))
        self._charge(_SUM_QUOTA, len(steps))
        level, end_ms = [0] * len(quota), nodes[-1].start_ms + job.spec.estimate_ms
        for time_ms, count, usage in sorted(steps):
            level = [have + count * amount for have, amount in zip(level, usage, strict=True)]
            starts_during_job = count > 0 and nodes[0].start_ms <= time_ms < end_ms
            if starts_during_job and any(map(gt, level, quota.values())):
                return True
        return False

    def _intervals(self, job: JobRecord, nodes: Sequence[BookedNode]) -> Int64s:
        """Return the intervals of a booking. A start that has passed counts from now."""
        self._charge(_ADD_BOOKING, len(nodes))
        intervals = np.zeros((len(nodes), self._live.shape[1]), dtype=np.int64)
        intervals[:, _SLOT] = [node.slot for node in nodes]
        intervals[:, _START] = [max(node.start_ms, self.now_ms) for node in nodes]
        intervals[:, _END] = intervals[:, _START] + job.spec.estimate_ms
        intervals[:, _PRIORITY] = job.spec.priority
        intervals[:, _JOB] = job.number
        intervals[:, _IS_BOOKING] = 1
        intervals[:, _AMOUNTS:] = np.outer([node.count for node in nodes], self._store.estimates.need(job))
        return intervals

    def fit(
        self, job: JobRecord, count: int, earliest_ms: int, *, within: Iterable[int] = (), replaces: bool = False
    ) -> tuple[BookedNode, ...]:
        """Return where and when `count` allocations can run soonest, earliest first, or () if not all ever fit.

        Args:
            job: A job with an estimate. The members of a gang start together.
            count: The number of allocations.
            earliest_ms: None starts before this time, in Unix milliseconds.
            within: The only node slots to use. Empty allows all.
            replaces: Whether the job's live attempts are about to be stopped.
        """
        slots = self._candidates_for(job, list(within))
        if not len(slots):
            return ()
        times, room = self._room(job, slots, max(earliest_ms, self.now_ms), replaces=replaces)
        order = np.argsort(room.sum(axis=0), kind="stable")  # the busiest nodes first, which keeps others free
        slots, room = slots[order], room[:, order]
        booked: list[BookedNode] = []
        step = 0
        while count and step < len(times):
            self._charge(_TRY_START, room.size)
            at_least = count if job.spec.gang else 1
            steps_with_room = np.flatnonzero(room[step:].sum(axis=1) >= at_least)
            if not len(steps_with_room):
                return ()
            step += int(steps_with_room[0])
            start_ms = int(times[step])
            end_ms = start_ms + job.spec.estimate_ms
            end_step = int(np.searchsorted(times, end_ms))
            lasting = room[step:end_step].min(axis=0)  # by node, the room that lasts for the whole run
            if lasting.sum() >= at_least:
                self._charge(_TAKE_ROOM, room.size)
                taken = np.diff(np.minimum(lasting.cumsum(), count), prepend=0)  # fill the nodes from the left
                booked += [BookedNode(int(slots[at]), start_ms, int(taken[at])) for at in np.flatnonzero(taken)]
                count -= int(taken.sum())
                if count:  # the rest may start when these allocations end, so that time needs a row
                    if end_step == len(times) or times[end_step] != end_ms:
                        times = np.insert(times, end_step, end_ms)
                        room = np.insert(room, end_step, room[end_step - 1], axis=0)
                    room[step:end_step] -= taken
            step += 1
        self._charge(_LIST_BOOKED_NODES, len(booked))
        return () if count else tuple(booked)

    def _room(self, job: JobRecord, slots: Int64s, earliest_ms: int, *, replaces: bool) -> tuple[Int64s, Int64s]:
        """Return the times at which capacity changes, and how many allocations fit from each: (times, slots)."""
        column_of = np.full(len(self._view), -1)
        column_of[slots] = np.arange(len(slots))
        self._charge(_SELECT_INTERVALS, len(self._live) + len(self._booked))
        held = np.concatenate([part[column_of[part[:, _SLOT]] >= 0] for part in (self._live, self._booked)])
        # The job can preempt the attempts of lower priorities, and always overrides their bookings.
        is_obstacle = held[:, _PRIORITY] >= job.spec.priority
        if job.spec.preemption == "Never":
            is_obstacle |= held[:, _IS_BOOKING] == 0
        if replaces:
            is_obstacle &= held[:, _JOB] != job.number
        held = held[is_obstacle & (held[:, _END] > earliest_ms)]
        starts, ends = np.maximum(held[:, _START], earliest_ms), held[:, _END]
        times = np.unique(np.concatenate([[earliest_ms], starts, ends[ends < NEVER]]))
        if len(times) > STEPS_MAX:
            stride = len(times) // STEPS_MAX + 1
            times = np.append(times[:-1:stride], times[-1])
        need = np.array(self._store.estimates.need(job))
        wanted = np.flatnonzero(need)
        # Each interval adds its amounts at its start and subtracts them at its end, so a running sum is the usage.
        # Starts round down and ends round up to the grid. The extra row takes the ends that never come.
        change = np.zeros((len(times) + 1, len(slots), len(wanted)), dtype=np.int64)
        self._charge(_SUM_INTERVALS, change.size)
        columns, amounts = column_of[held[:, _SLOT]], held[:, _AMOUNTS + wanted]
        np.add.at(change, (np.searchsorted(times, starts, side="right") - 1, columns), amounts)
        np.subtract.at(change, (np.searchsorted(times, ends), columns), amounts)
        free = self._total[slots][:, wanted] - change[:-1].cumsum(axis=0)
        return times, np.clip((free // need[wanted]).min(axis=2), 0, _FIT_MAX)

    def _candidates_for(self, job: JobRecord, within: list[int]) -> Int64s:
        """Return the slots of the nodes to consider for a job, and read their attempts."""
        key = job.feasibility_key
        slots = self._candidates.get(key)
        if slots is None:
            slots = self._candidates[key] = self._choose_candidates(job)
            self._read(slots[~self._is_read[slots]])
        return slots[np.isin(slots, within)] if within else slots

    def _choose_candidates(self, job: JobRecord) -> Int64s:
        """Return up to `CANDIDATES_MAX` nodes on which the job would fit if they were empty."""
        view = self._view
        self._charge(_FILTER_NODES, len(view))
        request = request_for(job, view.resources)
        fits = view.ready & filters.large_enough(view, request.need) & (not request.needs_unknown_resource(view))
        for mask in filters.static_masks(view, request):
            fits &= mask
        gpus = self._store.nodes.gpus.total(len(view)) if job.spec.gpu_thousandths else view.gpus
        if job.spec.gpu_thousandths:
            fits &= False if gpus is None else gpus.sum(axis=1) >= job.spec.gpu_thousandths
        if view.numa and (job.spec.gpu_thousandths or job.bound_bytes):
            fits &= filters.numa_aligned(replace(view, gpus=gpus, cpus=self._store.nodes.cpus.total()), request)
        if self._is_read.sum() >= NODES_MAX and (fits & self._is_read).any():
            fits &= self._is_read
        slots = np.flatnonzero(fits)
        if len(slots) <= CANDIDATES_MAX:
            return slots
        # Room is in 1/1024 of an allocation, so that full nodes are ranked by how close they come.
        amounts = zip(view.capacity, view.used, request.need, strict=True)
        room = np.minimum.reduce([(total - used) // max(1, need >> 10) for total, used, need in amounts if need])
        return slots[np.argsort(-room[slots], kind="stable")[:CANDIDATES_MAX]]

    def _read(self, slots: Int64s) -> None:
        """Add the live attempts on these nodes, and the reservations of starving jobs."""
        store, now_ms, reserved_intervals = self._store, self.now_ms, []
        reservations = store.holds.reservations()
        for slot in slots.tolist():
            self._total[slot] = (*store.nodes.capacities.allocatable[slot], 1000 * store.nodes.entries[slot].gpus.count)
            for reserved in reservations:  # it comes before the deadlines of lower priorities only
                job, start_ms = reserved.job, reserved.holds[0].start_ms
                interval = (slot, max(start_ms, now_ms), NEVER, job.spec.priority - 1, job.number, 1)
                reserved_intervals += [
                    (*interval, *store.estimates.need(job)) for hold in reserved.holds if hold.slot == slot
                ]
        self._is_read[slots] = True
        rows = np.fromiter(chain.from_iterable(store.nodes.rows[slot] for slot in slots.tolist()), dtype=np.int64)
        self._charge(_READ_NODES, len(slots))
        self._charge(_READ_ATTEMPTS, len(rows))
        reserved_rows = np.array(reserved_intervals, dtype=np.int64).reshape(-1, self._live.shape[1])
        self._live = np.concatenate([self._live, self._attempt_intervals(rows), reserved_rows])

    def _attempt_intervals(self, rows: Int64s) -> Int64s:
        """Return the intervals of live attempts."""
        store, attempts = self._store, self._store.attempts
        intervals = np.zeros((len(rows), self._live.shape[1]), dtype=np.int64)
        intervals[:, _SLOT] = attempts.node.gather(rows)
        intervals[:, _START] = self.now_ms
        intervals[:, _END] = store.estimates.expected_ends_ms(rows, self.now_ms)
        intervals[:, _JOB] = attempts.job.gather(rows)
        # A disruption budget may forbid preemption, so no priority can count on it.
        has_budget = np.isin(intervals[:, _JOB], list(store.jobs.budgeted))
        intervals[:, _PRIORITY] = np.where(has_budget, NEVER, attempts.priority.gather(rows))
        intervals[:, _AMOUNTS:-1] = attempts.vectors(rows, self._view.resources).T
        if attempts.gpus:
            for at, row in enumerate(rows.tolist()):
                share = attempts.gpus.get(row)
                if share is not None:
                    intervals[at, -1] = share.thousandths * len(share.devices)
        return intervals

"""Forecast free capacity from estimated run times, and find the earliest time at which a job fits."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import chain
from operator import gt
from typing import Final

import numpy as np

from scheduler.engine import filters
from scheduler.state.estimates import NEVER
from scheduler.state.holds import BookedNode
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


class Timeline:
    """The intervals in which attempts and bookings use capacity, from `now_ms` on. It does not change the state.

    Attributes:
        work: What its operations have cost. A unit is about a microsecond, but units are counted and not timed,
            so that every replica stops at the same point.
    """

    def __init__(self, store: StateStore, now_ms: int) -> None:
        self.now_ms = now_ms
        self.work = 0
        self._store = store
        self._view = cluster_view(store, ())
        width = len(self._view.resources) + 1
        self._total = np.zeros((len(self._view), width), dtype=np.int64)
        self._is_read = np.zeros(len(self._view), dtype=bool)
        self._live = np.zeros((0, _AMOUNTS + width), dtype=np.int64)
        self._booked = self._live
        self._bookings: dict[int, Sequence[BookedNode]] = {}
        self._candidates: dict[Hashable, Int64s] = {}

    def _charge(self, work: int) -> None:
        self.work += work
        self._store.bookings.work += work

    def reset(self, bookings: Mapping[int, Sequence[BookedNode]]) -> None:
        """Replace all bookings by these, which are given by job number."""
        parts = [self._intervals(self._store.jobs.by_number[number], nodes) for number, nodes in bookings.items()]
        self._booked, self._bookings = np.concatenate([self._live[:0], *parts]), dict(bookings)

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
                for each in booked:
                    start_ms = max(each.start_ms, self.now_ms)
                    steps += [(start_ms, each.count, usage), (start_ms + holder.spec.estimate_ms, -each.count, usage)]
        self._charge(len(self._bookings) // 2 + 3 * len(steps))
        level, end_ms = [0] * len(quota), nodes[-1].start_ms + job.spec.estimate_ms
        for time_ms, count, usage in sorted(steps):
            level = [have + count * amount for have, amount in zip(level, usage, strict=True)]
            if count > 0 and nodes[0].start_ms <= time_ms < end_ms and any(map(gt, level, quota.values())):
                return True
        return False

    def _intervals(self, job: JobRecord, nodes: Sequence[BookedNode]) -> Int64s:
        self._charge(30 + len(nodes))
        found = np.ones((len(nodes), self._live.shape[1]), dtype=np.int64)
        found[:, _SLOT] = [each.slot for each in nodes]
        found[:, _START] = [max(each.start_ms, self.now_ms) for each in nodes]
        found[:, _END] = found[:, _START] + job.spec.estimate_ms
        found[:, _PRIORITY], found[:, _JOB] = job.spec.priority, job.number
        found[:, _AMOUNTS:] = np.outer([each.count for each in nodes], self._store.estimates.need(job))
        return found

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
        slots, room, found, step = slots[order], room[:, order], list[BookedNode](), 0
        while count and step < len(times):
            self._charge(20 + room.size // 1_000)
            at_least = count if job.spec.gang else 1
            if not len(later := np.flatnonzero(room[step:].sum(axis=1) >= at_least)):
                return ()
            step += int(later[0])
            start_ms = int(times[step])
            last = int(np.searchsorted(times, end_ms := start_ms + job.spec.estimate_ms))
            if (fits := room[step:last].min(axis=0)).sum() >= at_least:
                self._charge(120 + room.size // 500)
                taken = np.diff(np.minimum(fits.cumsum(), count), prepend=0)
                found += [BookedNode(int(slots[at]), start_ms, int(taken[at])) for at in np.flatnonzero(taken)]
                if count := count - int(taken.sum()):
                    if last == len(times) or times[last] != end_ms:
                        times, room = np.insert(times, last, end_ms), np.insert(room, last, room[last - 1], axis=0)
                    room[step:last] -= taken
            step += 1
        self._charge(2 * len(found))
        return () if count else tuple(found)

    def _room(self, job: JobRecord, slots: Int64s, earliest_ms: int, *, replaces: bool) -> tuple[Int64s, Int64s]:
        """Return the times at which capacity changes, and how many allocations fit from each: (times, slots)."""
        column = np.full(len(self._view), -1)
        column[slots] = np.arange(len(slots))
        held = np.concatenate([each[column[each[:, _SLOT]] >= 0] for each in (self._live, self._booked)])
        counts = held[:, _PRIORITY] >= job.spec.priority
        if job.spec.preemption == "Never":
            counts |= held[:, _IS_BOOKING] == 0
        if replaces:
            counts &= held[:, _JOB] != job.number
        held = held[counts & (held[:, _END] > earliest_ms)]
        starts, ends = np.maximum(held[:, _START], earliest_ms), held[:, _END]
        times = np.unique(np.concatenate([[earliest_ms], starts, ends[ends < NEVER]]))
        if len(times) > STEPS_MAX:
            times = np.append(times[: -1 : len(times) // STEPS_MAX + 1], times[-1])
        need = np.array(self._store.estimates.need(job))
        wanted = np.flatnonzero(need)
        change = np.zeros((len(times) + 1, len(slots), len(wanted)), dtype=np.int64)
        self._charge(300 + change.size // 50 + (len(self._live) + len(self._booked)) // 3)
        columns, amounts = column[held[:, _SLOT]], held[:, _AMOUNTS + wanted]
        np.add.at(change, (np.searchsorted(times, starts, side="right") - 1, columns), amounts)
        np.subtract.at(change, (np.searchsorted(times, ends), columns), amounts)
        left = self._total[slots][:, wanted] - change[:-1].cumsum(axis=0)
        return times, np.clip((left // need[wanted]).min(axis=2), 0, _FIT_MAX)

    def _candidates_for(self, job: JobRecord, within: list[int]) -> Int64s:
        """Return the slots of the nodes to consider for a job, and read their attempts."""
        if (slots := self._candidates.get(key := job.feasibility_key)) is None:
            view = self._view
            self._charge(150 + len(view) // 10)
            request = request_for(job, view.resources)
            fits = view.ready & filters.large_enough(view, request.need) & (not request.needs_unknown_resource(view))
            for mask in filters.static_masks(view, request):
                fits &= mask
            if job.spec.gpu_thousandths:
                total = self._store.nodes.gpus.total(len(view))
                fits &= False if total is None else total.sum(axis=1) >= job.spec.gpu_thousandths
            if self._is_read.sum() >= NODES_MAX and (fits & self._is_read).any():
                fits &= self._is_read
            slots = np.flatnonzero(fits)
            if len(slots) > CANDIDATES_MAX:
                amounts = zip(view.capacity, view.used, request.need, strict=True)
                room = np.minimum.reduce(
                    [(total - used) // max(1, need >> 10) for total, used, need in amounts if need]
                )
                slots = slots[np.argsort(-room[slots], kind="stable")[:CANDIDATES_MAX]]
            self._candidates[key] = slots
            self._read(slots[~self._is_read[slots]])
        return slots[np.isin(slots, within)] if within else slots

    def _read(self, slots: Int64s) -> None:
        """Add the live attempts on these nodes, and the reservation of a starving job."""
        store, now_ms, found = self._store, self.now_ms, []
        reserved = store.reservations.active()
        for slot in slots.tolist():
            self._total[slot] = (*store.nodes.capacities.allocatable[slot], 1000 * store.nodes.entries[slot].gpus.count)
            if reserved is not None:  # it comes before the deadlines of lower priorities only
                job, kept = reserved
                interval = (slot, max(kept.start_ms, now_ms), NEVER, job.spec.priority - 1, job.number, 1)
                found += [(*interval, *store.estimates.need(job)) for each in kept.nodes_reserved if each.slot == slot]
        self._is_read[slots] = True
        rows = np.fromiter(chain.from_iterable(store.nodes.rows[slot] for slot in slots.tolist()), dtype=np.int64)
        self._charge(4 * len(slots) + len(rows))
        reservations = np.array(found, dtype=np.int64).reshape(-1, self._live.shape[1])
        self._live = np.concatenate([self._live, self._attempt_intervals(rows), reservations])

    def _attempt_intervals(self, rows: Int64s) -> Int64s:
        """Return the intervals of live attempts."""
        store, attempts = self._store, self._store.attempts
        found = np.zeros((len(rows), self._live.shape[1]), dtype=np.int64)
        found[:, _SLOT], found[:, _START] = attempts.node.gather(rows), self.now_ms
        found[:, _JOB], found[:, _END] = attempts.job.gather(rows), store.estimates.expected_ends_ms(rows, self.now_ms)
        has_budget = np.isin(found[:, _JOB], list(store.jobs.budgeted))
        found[:, _PRIORITY] = np.where(has_budget, NEVER, attempts.priority.gather(rows))
        found[:, _AMOUNTS:-1] = attempts.vectors(rows, self._view.resources).T
        for at, row in enumerate(rows.tolist() if attempts.gpus else ()):
            if (share := attempts.gpus.get(row)) is not None:
                found[at, -1] = share.thousandths * len(share.devices)
        return found

"""Remember which jobs cannot be placed, until the cluster changes in a way that may help them.

A job that does not fit is *blocked* for a cause, and so is its equivalence class: the jobs that fit on the same nodes.
Each cause has a *stamp*, made of counters of the relevant changes. When the stamp changes, everything that was blocked
for that cause is forgotten. No event is delivered, so none can be lost.

A blocked job keeps its place in the queue, and cycles skip it. In a long queue even that takes too long, so the job is
also *parked* outside the queue. When its class is no longer blocked, a few jobs return, and more follow while they fit.
Parking every blocked job would be simpler, but newer jobs and lower priorities can overtake a parked job.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final, Literal, get_args

from scheduler.state.cluster_state import ClusterState
from scheduler.state.tables.jobs import JobRecord

BlockCause = Literal["full", "held", "foreign"]
"""Why a job is blocked.

`full`: only freed capacity helps. `held`: any change may help. `foreign`: another replica plans the job.
"""
LONG_QUEUE_JOBS: Final = 512
"""With more pending jobs than this, blocked ones are parked."""
_RETRY_BATCH: Final = 8
"""Parked jobs of one class that return at a time."""


def job_key(job: JobRecord) -> Hashable:
    """Return a key that changes when the job is updated, or when a backoff ends, which no stamp shows."""
    return job.number, job.version, job.revision_start, job.replaces, job.pending.backing_off()


class _Blocked:
    """The jobs and classes that are blocked for one cause."""

    def __init__(self) -> None:
        self.stamp: Hashable = None
        self.classes: dict[Hashable, None] = {}
        self.jobs: dict[Hashable, None] = {}
        """By `job_key`, which is much cheaper to compute than a class."""
        self.parked: OrderedDict[Hashable, list[tuple[int, str]]] = OrderedDict()
        """By class, a heap of (job number, job id). The classes that are no longer blocked come first."""


class BlockedEvals:
    """The blocked jobs of one planner.

    Args:
        stamp_of: Returns the current stamp of a cause.
        class_of: Returns a job's equivalence class.
    """

    def __init__(
        self, state: ClusterState, stamp_of: Callable[[BlockCause], Hashable], class_of: Callable[[JobRecord], Hashable]
    ) -> None:
        self._state = state
        self._stamp_of = stamp_of
        self._class_of = class_of
        self._by_cause: dict[BlockCause, _Blocked] = {cause: _Blocked() for cause in get_args(BlockCause)}
        self._parked_as: dict[str, tuple[BlockCause, Hashable]] = {}
        """By job id. An update requeues a parked job, so a heap may have stale entries."""
        state.store.jobs.requeue(state.store.jobs.pending)  # an earlier planner may have parked some

    @property
    def is_parking(self) -> bool:
        """Whether jobs may be missing from the queue."""
        return bool(self._parked_as) or self._is_queue_long()

    def expire(self) -> None:
        """Forget what was blocked at an earlier stamp. Lookups are too frequent to check that themselves."""
        for cause, blocked in self._by_cause.items():
            if blocked.jobs:
                self._current(cause)

    def cause_of(self, job: JobRecord, *, by_class: bool = True) -> BlockCause | None:
        """Return why the job, or else its class, is known not to fit. None means that it is worth trying."""
        full, held = self._by_cause["full"], self._by_cause["held"]
        if not full.jobs and not held.jobs:
            return None
        key = job_key(job)
        if key in full.jobs or key in held.jobs:
            return "full" if key in full.jobs else "held"
        job_class = self._class_of(job) if by_class else None
        if job_class in full.classes or job_class in held.classes:
            return "full" if job_class in full.classes else "held"
        return None

    def block(self, job: JobRecord, cause: BlockCause) -> bool:
        """Block a job and its class, and park the job if the queue is long. Return whether anything changed."""
        revisions = self._state.store.revisions
        # The queue holds jobs, and another revision of this one may still fit.
        parks = self._is_queue_long() and (cause == "foreign" or len(revisions.waiting(job.stored)) < 2)
        if not parks and (cause == "foreign" or job_key(job) in self._by_cause[cause].jobs):
            return False
        blocked = self._current(cause)
        job_class = job.id if cause == "foreign" else self._class_of(job)
        blocked.jobs[job_key(job)] = None
        blocked.classes[job_class] = None
        if parks:
            self._state.store.jobs.queue.remove(job.id)
            if self._parked_as.get(job.id) != (cause, job_class):
                self._parked_as[job.id] = cause, job_class
                heapq.heappush(blocked.parked.setdefault(job_class, []), (job.number, job.id))
        if job_class in blocked.parked:
            blocked.parked.move_to_end(job_class)
        return True

    def unpark(self) -> None:
        """Requeue a few parked jobs of the classes that are no longer blocked, or all once the queue is short."""
        jobs = self._state.store.jobs
        if self._is_queue_long():
            for cause in self._by_cause:
                jobs.requeue(self._take_parked(cause, LONG_QUEUE_JOBS - len(jobs.queue)))
        elif self._parked_as:
            jobs.requeue(self._parked_as)
            self._parked_as.clear()
            self._by_cause = {cause: _Blocked() for cause in self._by_cause}

    def can_unpark(self) -> bool:
        """Return whether a parked job may fit by now."""
        return bool(self._parked_as) and any(
            blocked.parked and next(iter(blocked.parked)) not in blocked.classes
            for blocked in map(self._current, self._by_cause)
        )

    def _take_parked(self, cause: BlockCause, limit: int) -> list[str]:
        """Remove and return about `limit` jobs to retry: the oldest few of each class, from at least one class."""
        blocked, taken, emptied = self._current(cause), list[str](), list[Hashable]()
        for job_class, heap in blocked.parked.items():
            if job_class in blocked.classes or (taken and len(taken) >= limit):
                break
            for _ in range(min(_RETRY_BATCH, len(heap))):
                _, job = heapq.heappop(heap)
                if self._parked_as.get(job) == (cause, job_class):
                    del self._parked_as[job]
                    taken.append(job)
            if not heap:
                emptied.append(job_class)
        for job_class in emptied:
            del blocked.parked[job_class]
        return taken

    def _current(self, cause: BlockCause) -> _Blocked:
        """Return what is blocked for a cause, after forgetting it if the stamp has changed."""
        blocked, stamp = self._by_cause[cause], self._stamp_of(cause)
        # Jobs can come and go without changing the stamp. Forgetting too much costs only a retry.
        is_mostly_stale = len(blocked.jobs) > 2 * len(self._state.store.jobs.pending) + LONG_QUEUE_JOBS
        if blocked.stamp != stamp or is_mostly_stale:
            blocked.stamp = stamp
            blocked.jobs.clear()
            blocked.classes.clear()
        return blocked

    def _is_queue_long(self) -> bool:
        return len(self._state.store.jobs.pending) > LONG_QUEUE_JOBS

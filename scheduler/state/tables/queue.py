"""The scheduling queue: the pending allocations of each job, and the order in which jobs take turns.

Both are derived from the replicated state. The order is local to each replica and does not affect apply.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.model.shares import namespace_of
from scheduler.state.pages import Int64s

_STALE_MAX: Final = 64
"""The stale heap entries tolerated before compaction. Replicas that never call `promote` must not accumulate them."""
_HOLES_MIN: Final = 1_024
_REBUILD_SHARE: Final = 8
"""Rebuilding a dict is faster than deleting more than one in this many of its keys."""


class PendingAllocations(Struct, eq=False, gc=False):
    """The ordinals of one job that need a placement: ready or in backoff.

    `promote` uses the caller's clock, so replicas may disagree on which are ready, but not on which are pending.
    """

    _ready: dict[int, None] = {}
    _holes: int = 0
    """Deletions from `_ready` since it was rebuilt. A dict keeps deleted slots and scans them on every iteration."""
    _due: dict[int, int] = {}
    _heap: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._ready) + len(self._due)

    def __contains__(self, ordinal: int) -> bool:
        return ordinal in self._ready or ordinal in self._due

    def add(self, ordinal: int, not_before_ms: int) -> None:
        """Add an ordinal. It is in backoff until `not_before_ms`, unless that is 0."""
        self.discard(ordinal)
        if not_before_ms <= 0:
            self._ready[ordinal] = None
        else:
            self._due[ordinal] = not_before_ms
            heapq.heappush(self._heap, (not_before_ms, ordinal))
            if len(self._heap) > 2 * len(self._due) + _STALE_MAX:
                self._heap = [(due_ms, waiting) for waiting, due_ms in self._due.items()]
                heapq.heapify(self._heap)

    def add_ready(self, ordinals: Iterable[int]) -> None:
        """Add ordinals as ready. None of them may be pending already."""
        if self._ready:
            self._ready.update(dict.fromkeys(ordinals))
        else:
            self._ready = dict.fromkeys(ordinals)

    def discard_many(self, ordinals: Int64s) -> None:
        """Like `discard`, for many ordinals."""
        if len(ordinals) * _REBUILD_SHARE < len(self):
            for ordinal in ordinals.tolist():
                self.discard(ordinal)
        elif len(self):
            self._ready, self._holes = dict.fromkeys(_keys_without(self._ready, ordinals)), 0
            self._due = {ordinal: self._due[ordinal] for ordinal in _keys_without(self._due, ordinals)}

    def discard(self, ordinal: int) -> None:
        """Remove an ordinal, if present."""
        self._due.pop(ordinal, None)
        if ordinal in self._ready:
            del self._ready[ordinal]
            self._holes += 1
            if self._holes > _HOLES_MIN and 4 * self._holes > len(self._ready):
                self._ready = dict.fromkeys(self._ready)
                self._holes = 0

    def clear(self) -> None:
        """Remove all ordinals."""
        self._ready.clear()
        self._due.clear()
        self._heap.clear()

    def promote(self, now_ms: int) -> None:
        """Make the ordinals ready whose backoff ends at or before `now_ms`."""
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, ordinal = heapq.heappop(self._heap)
            if self._due.get(ordinal) == due_ms:
                del self._due[ordinal]
                self._ready[ordinal] = None

    def ready(self) -> Iterator[int]:
        """Iterate over the ready ordinals, oldest first."""
        return iter(self._ready)

    def in_backoff(self) -> Iterator[int]:
        """Iterate over the ordinals in backoff, oldest first."""
        return iter(self._due)

    def ordinals(self) -> list[int]:
        """Return all ordinals in ascending order, which is the same on every replica."""
        return sorted([*self._ready, *self._due])

    def is_ready(self, ordinal: int) -> bool:
        """Return whether the ordinal is pending and not in backoff."""
        return ordinal in self._ready

    def ready_count(self) -> int:
        """Return the number of ready ordinals."""
        return len(self._ready)

    def backing_off(self) -> int:
        """Return the number of ordinals in backoff."""
        return len(self._due)

    def due_ms(self, ordinal: int) -> int:
        """Return when the backoff of an ordinal ends, in Unix milliseconds."""
        return self._due[ordinal]

    def next_due_ms(self) -> int | None:
        """Return when the next backoff ends, in Unix milliseconds, or None."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None


def _keys_without(keys: Collection[int], unwanted: Int64s) -> list[int]:
    found = np.fromiter(keys, dtype=np.int64, count=len(keys))
    kept: list[int] = found[~np.isin(found, unwanted)].tolist()
    return kept


class JobQueue:
    """A round-robin queue of jobs for each priority and namespace, and a timer heap for backoffs."""

    def __init__(self) -> None:
        self._queues: dict[int, dict[str, OrderedDict[str, None]]] = {}
        """By priority and namespace."""
        self._priority: dict[str, int] = {}
        """The priority of each queued job."""
        self._due: dict[str, int] = {}
        self._heap: list[tuple[int, str]] = []

    def update(self, job: str, priority: int, pending: PendingAllocations, *, replaces: bool = False) -> None:
        """Queue or dequeue a job. Call this whenever its pending allocations or its priority change.

        `replaces` keeps the job queued for the replacements in `RolloutProgress.queued`, which are not pending.
        """
        queued_priority = self._priority.get(job)
        ready = replaces or pending.ready_count() > 0
        if queued_priority is not None and (not ready or queued_priority != priority):
            self.remove(job)
            queued_priority = None
        if ready and queued_priority is None:
            self._queues.setdefault(priority, {}).setdefault(namespace_of(job), OrderedDict())[job] = None
            self._priority[job] = priority
        due_ms = pending.next_due_ms()
        if due_ms is None:
            self._due.pop(job, None)
        elif self._due.get(job) != due_ms:
            self._due[job] = due_ms
            heapq.heappush(self._heap, (due_ms, job))

    def __len__(self) -> int:
        """Return the number of queued jobs."""
        return len(self._priority)

    def remove(self, job: str) -> None:
        """Dequeue a job until its next `update`."""
        priority = self._priority.pop(job, None)
        if priority is None:
            return
        queues, namespace = self._queues[priority], namespace_of(job)
        del queues[namespace][job]
        if not queues[namespace]:
            del queues[namespace]
        if not queues:
            del self._queues[priority]

    def next_due_ms(self) -> int | None:
        """Return when the earliest backoff ends, in Unix milliseconds, or None."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def promote(self, now_ms: int, on_due: Callable[[str], None]) -> None:
        """Call `on_due` for each job with a backoff that has ended."""
        while (due_ms := self.next_due_ms()) is not None and due_ms <= now_ms:
            _, job = heapq.heappop(self._heap)
            del self._due[job]
            on_due(job)

    def __iter__(self) -> Iterator[str]:
        """Iterate over all queued jobs, in queue order within each namespace."""
        return (job for queues in self._queues.values() for queue in queues.values() for job in queue)

    def priorities(self) -> list[int]:
        """Return the priorities of the queued jobs, highest first."""
        return sorted(self._queues, reverse=True)

    def counts(self, priority: int) -> dict[str, int]:
        """Return the number of queued jobs of one priority, by namespace."""
        return {namespace: len(queue) for namespace, queue in self._queues.get(priority, {}).items()}

    def move_to_front(self, job: str) -> None:
        """Give a job the next turn in its queue, if it is queued."""
        if (priority := self._priority.get(job)) is not None:
            self._queues[priority][namespace_of(job)].move_to_end(job, last=False)

    def next_job(self, priority: int, namespace: str) -> str | None:
        """Return the next job of a queue and move it to the back. Return None if the queue is empty."""
        queue = self._queues.get(priority, {}).get(namespace)
        if queue is None:
            return None
        job = next(iter(queue))
        queue.move_to_end(job)
        return job

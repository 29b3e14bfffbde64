"""The scheduling queue: the pending allocations of each job, and the order in which jobs take turns.

Both are derived from the replicated state. The order is local to each replica and does not affect apply.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Iterator

from scheduler.state.waiting import PendingAllocations


class JobQueue:
    """A round-robin queue of jobs for each priority and namespace, and a timer heap for back-offs."""

    def __init__(self) -> None:
        self._queues: dict[int, dict[str, OrderedDict[str, None]]] = {}
        """By priority and namespace."""
        self._priority: dict[str, int] = {}
        """The priority of each queued job."""
        self._due: dict[str, int] = {}
        self._heap: list[tuple[int, str]] = []

    def update(self, job: str, priority: int, pending: PendingAllocations) -> None:
        """Queue or dequeue a job. Call this whenever its pending allocations or its priority change."""
        queued_priority = self._priority.get(job)
        ready = pending.ready_count() > 0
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
        """Return when the earliest back-off ends, in Unix milliseconds, or None."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def promote(self, now_ms: int, on_due: Callable[[str], None]) -> None:
        """Call `on_due` for each job with a back-off that has ended."""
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

    def of(self, priority: int) -> list[str]:
        """Return the jobs of one priority, in queue order within each namespace."""
        return [job for queue in self._queues.get(priority, {}).values() for job in queue]

    def counts(self, priority: int) -> dict[str, int]:
        """Return the number of queued jobs of one priority, by namespace."""
        return {namespace: len(queue) for namespace, queue in self._queues.get(priority, {}).items()}

    def next_job(self, priority: int, namespace: str) -> str | None:
        """Return the next job of a queue and move it to the back. Return None if the queue is empty."""
        queue = self._queues.get(priority, {}).get(namespace)
        if queue is None:
            return None
        job = next(iter(queue))
        queue.move_to_end(job)
        return job


def namespace_of(job: str) -> str:
    """Return the namespace of a job id."""
    return job.partition("/")[0]

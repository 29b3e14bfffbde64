"""Order namespaces by dominant resource fairness (DRF) during a scheduling cycle, and enforce their quotas.

The namespace with the smallest weighted share goes next. Idle capacity goes to any namespace that wants it. Shares are
not computed while only one namespace has pending jobs.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from scheduler.engine.flights import Flights
from scheduler.engine.resources import Amounts
from scheduler.engine.shares import UNIT, Usage, fitting, share

if TYPE_CHECKING:
    from scheduler.state.books import Books
    from scheduler.state.jobs import JobRecord

AHEAD: Final = UNIT >> 10
"""How far one turn may put a namespace ahead of the next. Shorter turns cost more."""


class Accounts:
    """The usage of each namespace: committed, in flight and planned in this cycle.

    Args:
        store: The state.
        tracker: The placements in flight.
        total: The total capacity of all nodes.
    """

    def __init__(self, books: Books, flights: Flights, whole: Amounts) -> None:
        self._jobs = books.jobs.by_id
        self._namespaces = books.namespaces
        self._flights = flights
        self._whole = whole
        self._limited = len(books.namespaces.named) > 0
        self._flying: Usage | None = None
        """Computed on first use."""
        self._kept = Usage()

    def _taken(self, namespace: str) -> Amounts:
        if self._flying is None:
            self._flying = Usage()
            for name, count in self._flights.counts():
                if (job := self._jobs.get(name)) is not None:
                    self._flying.take(job.namespace, job.takes, count)
        return self._namespaces.usage.together(namespace, self._flying)

    def took(self, job: JobRecord, count: int) -> None:
        """Count newly planned allocations of a job."""
        if self._flying is not None:
            self._flying.take(job.namespace, job.takes, count)

    def room(self, job: JobRecord) -> int | None:
        """Return how many more allocations of the job its quota allows, or None if no quota applies."""
        return self._namespaces.room(job.namespace, job.takes, self._taken) if self._limited else None

    def keep(self, job: JobRecord, count: int) -> bool:
        """Charge `count` nominated allocations to the quota. Return False if they do not fit.

        Only committed usage and earlier calls count here, because the in-flight usage already includes all nominations.
        """
        namespaces = self._namespaces
        room = namespaces.room(job.namespace, job.takes, lambda name: namespaces.usage.together(name, self._kept))
        if room is not None and room < count:
            return False
        self._kept.take(job.namespace, job.takes, count)
        return True

    def share(self, namespace: str) -> int:
        """Return the namespace's weighted dominant share."""
        return share(self._taken(namespace), self._whole, self._namespaces.get(namespace).weight)

    def until(self, ahead: int, job: JobRecord) -> int:
        """Return how many allocations of the job take its namespace's share above `share_limit`."""
        most = (ahead + 1) * self._namespaces.get(job.namespace).weight
        limits = {name: (most * amount - 1) // UNIT for name, amount in self._whole.items() if amount}
        return 1 + (fitting(limits, self._taken(job.namespace), job.takes) or 0)


def turns(jobs: Mapping[str, int], accounts: Accounts, made: Sequence[object]) -> Iterator[tuple[str, int | None]]:
    """Yield namespaces in DRF order until none can place anything more.

    Args:
        jobs: The number of queued jobs in each namespace.
        shares: The usage of each namespace.
        placements: The cycle's placements. The caller appends to them between two yields.

    Yields:
        (namespace, the share at which its turn ends). The share is None if no other namespace is waiting.
    """
    waiting, count, alone = list(jobs), 0, len(jobs) == 1
    while waiting:
        line = [(0 if alone else accounts.share(namespace), 0, namespace) for namespace in waiting]
        heapq.heapify(line)
        passed, done, moved = dict.fromkeys(waiting, 0), list[str](), False
        while line:
            namespace, before = line[0][2], len(made)
            yield namespace, None if len(line) == 1 else min(line[1:3])[0] + AHEAD
            if len(made) > before:
                count, passed[namespace], moved = count + 1, 0, bool(done)
                heapq.heapreplace(line, (0 if alone else accounts.share(namespace), count, namespace))
                continue
            passed[namespace] += 1
            if passed[namespace] >= jobs[namespace]:
                done.append(heapq.heappop(line)[2])
        waiting = done if moved else []  # new placements may unblock namespaces that finished earlier

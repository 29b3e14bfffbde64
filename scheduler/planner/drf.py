"""Order namespaces by dominant resource fairness (DRF) during a scheduling cycle, and enforce their quotas.

The namespace with the smallest weighted share goes next. Idle capacity goes to any namespace that wants it. Shares are
not computed while only one namespace has pending jobs.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from scheduler.engine.rules.resources import Amounts
from scheduler.engine.usage import UNIT, Usage, count_within_limits, dominant_share
from scheduler.planner.inflight import InFlightTracker
from scheduler.state.capacity import places
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

LEAD_MAX: Final = UNIT >> 10
"""How far one turn may put a namespace ahead of the next. Shorter turns cost more."""


class NamespaceShares:
    """The usage of each namespace: committed, in flight and planned in this cycle.

    Args:
        store: The state.
        tracker: The placements in flight.
        total: The total capacity of all nodes.
    """

    def __init__(self, store: StateStore, tracker: InFlightTracker, total: Amounts) -> None:
        self._namespaces = store.namespaces
        self._placeholders = store.placeholders
        self._tracker = tracker
        self._total = total
        self._limited = len(store.namespaces.named) > 0
        self._in_flight: Usage | None = None
        """Computed on first use."""
        self._nominated = Usage()

    def _usage_of(self, namespace: str) -> Amounts:
        if self._in_flight is None:
            self._in_flight = Usage()
            for job, ordinals in self._tracker.by_record().items():
                self._in_flight.add(job.namespace, job.usage, len(ordinals))
                self._take_off_own(self._in_flight, job, ordinals)
        return self._namespaces.usage.combined(namespace, self._in_flight)

    def _take_off_own(self, usage: Usage, job: JobRecord, ordinals: Iterable[int]) -> None:
        """Subtract from `usage` the quota that these planned allocations reuse, so that it does not count twice."""
        for ordinal in ordinals if self._namespaces.has_quota(job.namespace) else ():
            usage.add(job.namespace, places.common(self._placeholders.own_quota(job, ordinal), job.usage), -1)

    def charge(self, job: JobRecord, ordinals: Collection[int]) -> None:
        """Count newly planned allocations of a job."""
        if self._in_flight is not None:
            self._in_flight.add(job.namespace, job.usage, len(ordinals))
            self._take_off_own(self._in_flight, job, ordinals)

    def quota_left(self, job: JobRecord, held: Amounts | None = None, ordinals: Iterable[int] = ()) -> int | None:
        """Return how many more allocations of the job its quota allows, or None if no quota applies.

        `held` counts as used. The charged quota that `ordinals` may reuse, such as their placeholders', counts as free.
        """
        if not self._limited:
            return None

        def used(namespace: str) -> Amounts:
            return places.plus(self._usage_of(namespace), self._placeholders.quota_balance(job, ordinals, held))

        return self._namespaces.quota_left(job.namespace, job.usage, used)

    def recount(self) -> None:
        """Discard the cached usage of the planned allocations, so that the next use computes it again."""
        self._in_flight = None

    def charge_nominated(self, job: JobRecord, ordinals: Sequence[int]) -> bool:
        """Charge nominated allocations to the quota. Return False if they do not fit.

        Only committed usage and earlier calls count here, because the in-flight usage already includes all nominations.
        """
        held = self._placeholders.quota_balance(job, ordinals, self._nominated.of(job.namespace))
        if self._namespaces.shortfalls(job.namespace, job.usage, len(ordinals), held=held):
            return False
        self._nominated.add(job.namespace, job.usage, len(ordinals))
        self._take_off_own(self._nominated, job, ordinals)
        return True

    def share(self, namespace: str) -> int:
        """Return the namespace's weighted dominant share."""
        return dominant_share(self._usage_of(namespace), self._total, self._namespaces.get(namespace).weight)

    def count_until(self, share_limit: int, job: JobRecord) -> int:
        """Return how many allocations of the job take its namespace's share above `share_limit`."""
        unweighted = (share_limit + 1) * self._namespaces.get(job.namespace).weight
        limits = {name: (unweighted * amount - 1) // UNIT for name, amount in self._total.items() if amount}
        return 1 + (count_within_limits(limits, self._usage_of(job.namespace), job.usage) or 0)


def namespace_turns(
    jobs: Mapping[str, int], shares: NamespaceShares, placements: Sequence[object]
) -> Iterator[tuple[str, int | None]]:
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
        heap = [(0 if alone else shares.share(namespace), 0, namespace) for namespace in waiting]
        heapq.heapify(heap)
        passed, done, moved = dict.fromkeys(waiting, 0), list[str](), False
        while heap:
            namespace, before = heap[0][2], len(placements)
            yield namespace, None if len(heap) == 1 else min(heap[1:3])[0] + LEAD_MAX
            if len(placements) > before:
                count, passed[namespace], moved = count + 1, 0, bool(done)
                heapq.heapreplace(heap, (0 if alone else shares.share(namespace), count, namespace))
                continue
            passed[namespace] += 1
            if passed[namespace] >= jobs[namespace]:
                done.append(heapq.heappop(heap)[2])
        waiting = done if moved else []  # new placements may unblock namespaces that finished earlier

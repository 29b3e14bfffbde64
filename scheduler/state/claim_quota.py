"""Decide whether a waiting job has the quota to use the capacity that it would reserve or book.

Quota that a restart hold keeps is not available to it. Otherwise it could reserve the node that the hold's owner needs.
Each would wait for the other until the hold expired, and the waiting job would then take both the node and the quota.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from scheduler.engine.rules.resources import Amounts
from scheduler.state import lost_quota
from scheduler.state.holds import SHARED, HoldKind, RestartHold
from scheduler.state.restart_holds import quota_of, quota_respected_by
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord


class ClaimQuota:
    """Quota checks for many jobs, which evaluate each restart hold once. Discard it when the state changes."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._holds_of = cache(store.restart_holds.of)
        self._held: dict[tuple[str, int], Amounts] = {}
        """By namespace and priority, what is held against the jobs that have no holds of their own."""

    def covers(self, job: JobRecord, ordinals: Sequence[int]) -> bool:
        """Return whether the quota allows these allocations to be placed together."""
        held = lost_quota.credit(job, self._store.attempts, ordinals, self.held_against(job, ordinals[0]))
        return not self._store.namespaces.shortfalls(job.namespace, job.usage, len(ordinals), held=held)

    def held_against(self, job: JobRecord, ordinal: int = NONE) -> Amounts:
        """Return the quota that other jobs' holds keep from an allocation, or else from the job's first holder."""
        store = self._store
        if not store.namespaces.has_quota(job.namespace):
            return {}
        if store.holds.has(job, (HoldKind.RESTART,)):
            stored = store.jobs.by_number[job.number]  # a forecast may ask about a revision that is not stored yet
            holds = (hold for hold in self._holds_of(stored) if hold.ordinal != SHARED)
            holder = store.revisions.record(stored, ordinal)
            own = next((hold for hold in holds if ordinal == NONE or hold.is_for(holder, ordinal)), None)
            return self.held_by_others(job, own)
        key = job.namespace, job.spec.priority
        if key not in self._held:
            self._held[key] = self.held_by_others(job, None)
        return self._held[key]

    def held_by_others(self, job: JobRecord, own: RestartHold | None) -> Amounts:
        """Return the quota that other jobs' holds keep from an allocation whose own hold is `own`."""
        others = (holder for holder, _ in self._store.holds.restarting(job.namespace) if holder.number != job.number)
        holds = (hold for holder in others for hold in self._holds_of(holder))
        respected = quota_respected_by(self._store.namespaces, job, own, holds)
        return self._store.namespaces.free_part(job.namespace, quota_of(respected))

"""The claims of waiting system jobs on all nodes, as arrays. See `scheduler.state.capacity.system_claims`.

Evaluating a node reads its attempts, and a system job may wait on every node. So each refresh evaluates only a few:
the changed ones first, and then the others in rotation, because a quota or an affinity changes without touching the
node. Until then, the planner may miss a claim, and apply rejects its placement. Assuming a claim meanwhile would be
worse: a job could preempt although a node is free for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.assume_cache import AssumeCache
from scheduler.engine.rules.numa import Need
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.state.apply.placement import checks
from scheduler.state.capacity.system_claims import (
    awaited_slots,
    binds,
    claimants,
    fits_now,
    without_spare,
)
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

NODES_PER_REFRESH: Final = 16
RECHECK_MS: Final = 60_000
"""How often all claims are recomputed even if the state has not changed, because a claim can expire."""
HARDWARE_CHECKS_MAX: Final = 64
"""On how many nodes one decision looks for GPUs or exclusive CPUs beside those that are claimed."""


class _JobClaims(Struct):
    """The claims of one version of a system job. The last axis of each array is the node slot."""

    version: int
    is_pending: Mask
    is_claimed: Mask
    fits_now: Mask
    amounts: Int64s
    hardware: Int64s
    """The fields of a `Need`."""

    def on(self, slot: int) -> object:
        """Return a value that changes whenever the claim on a node does."""
        if not self.is_claimed[slot]:
            return None
        return self.fits_now.item(slot), self.amounts[:, slot].tolist(), self.hardware[:, slot].tolist()


class Claimed(Struct, frozen=True):
    """What one job must leave to system jobs on the nodes in `slots`. The last axis of each array follows `slots`.

    Attributes:
        amounts: By resource.
        hardware: For each system job, the fields of a `Need`.
        is_closed: Where a system job needs one of the job's ports.
    """

    slots: Int64s
    amounts: Int64s
    hardware: Int64s
    is_closed: Mask

    def limit_by_hardware(self, counts: Int64s, need: Need, cache: AssumeCache) -> None:
        """Reduce how many allocations fit, on the nodes where the GPUs or CPUs that they need are claimed."""
        is_contested = self.hardware[:, np.array(need) > 0].any(axis=(0, 1))
        free_gpus = cache.gpus() if need.gpu_thousandths else None
        if free_gpus is not None:  # so that full nodes do not use up the checks
            unclaimed = free_gpus[self.slots].clip(0).sum(axis=1) - self.hardware[:, 0].sum(axis=0)
            counts[is_contested & (unclaimed < need.gpu_thousandths)] = 0
        positions = np.flatnonzero(is_contested & (counts > 0))
        counts[positions[HARDWARE_CHECKS_MAX:]] = 0
        for position in positions[:HARDWARE_CHECKS_MAX].tolist():
            claimed = [Need(*fields) for fields in self.hardware[:, :, position].tolist()]
            left = cache.hardware(self.slots.item(position)).after(*claimed)
            counts[position] = left.fit_count(need, counts.item(position))


class SystemClaims:
    """A cache of the claims.

    Attributes:
        is_complete: Whether every node has been evaluated since it last changed.
    """

    def __init__(self) -> None:
        self.is_complete = True
        self._by_job: dict[JobRecord, _JobClaims] = {}
        self._slots: Int64s = np.zeros(0, dtype=np.int64)
        """The nodes for which any system job waits."""
        self._evaluated_at: Int64s = np.zeros(0, dtype=np.int64)
        """By slot, the round of the last evaluation, or 0 if the node has changed since."""
        self._layout: object = None
        self._index = 0
        self._round = 0
        """Advances with the log index, and every `RECHECK_MS`."""
        self._round_began_ms = 0

    def refresh(self, store: StateStore, index: int, now_ms: int) -> bool:
        """Catch up with the state at a log index, and evaluate some nodes. Return whether a claim has changed."""
        if not store.jobs.pending_system and not self._by_job:
            return False
        has_changed = index != self._index and self._follow_state(store)
        if index != self._index or abs(now_ms - self._round_began_ms) >= RECHECK_MS:
            self._round += 1
            self._round_began_ms = now_ms
        self._index = index
        outdated = self._slots[self._evaluated_at[self._slots] < self._round]
        for slot in outdated[np.argsort(self._evaluated_at[outdated], kind="stable")[:NODES_PER_REFRESH]].tolist():
            has_changed |= self._evaluate(store, slot, now_ms)
        self.is_complete = bool(self._evaluated_at[self._slots].all())
        return has_changed

    def _follow_state(self, store: StateStore) -> bool:
        """Mark the nodes that changed for evaluation. Return whether other allocations are pending now."""
        nodes, count, before = store.nodes, len(store.nodes), self._by_job
        layout = nodes, count, nodes.capacities.resources
        has_same_layout, self._layout = layout == self._layout, layout
        if has_same_layout:
            self._evaluated_at[nodes.slots_changed_since(self._index)] = 0
        else:
            self._evaluated_at = np.zeros(count, dtype=np.int64)
        self._by_job, has_changed = {}, False
        is_awaited = np.zeros(count, dtype=bool)
        for job in claimants(store):
            is_pending = np.zeros(count, dtype=bool)
            is_pending[awaited_slots(job)] = True
            claims = before.pop(job, None)
            if claims is None or claims.version != job.version or not has_same_layout:
                claims = _JobClaims(
                    job.version,
                    is_pending=np.zeros_like(is_pending),
                    is_claimed=np.zeros_like(is_pending),
                    fits_now=np.zeros_like(is_pending),
                    amounts=np.zeros((len(nodes.capacities.resources), count), dtype=np.int64),
                    hardware=np.zeros((len(Need._fields), count), dtype=np.int64),
                )
            differs = claims.is_pending != is_pending
            self._evaluated_at[differs] = 0
            has_changed |= bool(differs.any())
            is_awaited |= is_pending
            claims.is_pending = is_pending
            claims.is_claimed &= is_pending
            claims.fits_now &= is_pending
            self._by_job[job] = claims
        for gone in before.values() if has_same_layout else ():
            self._evaluated_at[gone.is_claimed] = 0
        self._slots = np.flatnonzero(is_awaited)
        return has_changed or bool(before)

    def _evaluate(self, store: StateStore, slot: int, now_ms: int) -> bool:
        """Evaluate the claims on one node, and return whether they have changed."""
        current, has_changed = without_spare(store, slot, checks.system_claims_on(store, slot, now_ms)), False
        for claimant, claims in self._by_job.items():
            job = store.revisions.record(claimant, claimant.ordinal_on.get(slot, NONE))
            claim, before = current.get(job), claims.on(slot)
            claims.is_claimed[slot] = claim is not None
            claims.fits_now[slot] = claim is not None and fits_now(store, job, slot, current, now_ms)
            if claim is not None:
                exclusive_cpus = claim.exclusive_cpus if slot in store.nodes.cpus.pools else 0
                claims.amounts[:, slot] = claim.amounts
                claims.hardware[:, slot] = (
                    claim.gpu_thousandths,
                    exclusive_cpus,
                    claim.bound_bytes * bool(exclusive_cpus),
                )
            has_changed |= claims.on(slot) != before
        self._evaluated_at[slot] = self._round
        return has_changed

    def admitting(self, store: StateStore, job: JobRecord) -> tuple[JobRecord, ...]:
        """Return the system jobs whose claims bind a job only on the nodes where the system job already fits."""
        preceding = (other for other in self._by_job if binds(store, other, job))
        return tuple(other for other in preceding if not binds(store, other, job, fits_now=False))

    def lent_slots(self, store: StateStore, job: JobRecord) -> list[int]:
        """Return the nodes on which a job may ignore a system job's claim, because that job does not fit yet."""
        slots: list[int] = []
        for other in self.admitting(store, job):
            claims = self._by_job[other]
            slots += np.flatnonzero(claims.is_claimed & ~claims.fits_now).tolist()
        return slots

    def quota_against(
        self, store: StateStore, job: JobRecord, in_flight: Callable[[str], Collection[int]], present: Mask
    ) -> Counter[str]:
        """Return the quota that a job must leave to the system jobs that fit at once on `present` nodes.

        Apply does not check this, because it would have to evaluate every node for each placement.
        """
        held = Counter[str]()
        for other, claims in self._by_job.items():
            if other.namespace == job.namespace and binds(store, other, job):
                waits = claims.fits_now & present
                waits[[other.system_slots[ordinal] for ordinal in in_flight(other.id)]] = False
                count = min(int(waits.sum()), store.namespaces.quota_left(other.namespace, other.usage) or 0)
                held.update({name: count * amount for name, amount in other.usage.items()})
        return held

    def against(
        self, store: StateStore, job: JobRecord, in_flight: Callable[[str], Collection[int]], slot: int | None = None
    ) -> Claimed | None:
        """Return the claims that a job must respect, on one node or on all. None means that there are none.

        `in_flight` returns the ordinals of a job whose capacity the caller has subtracted already.
        """
        preceding = [(other, claims) for other, claims in self._by_job.items() if binds(store, other, job)]
        if not preceding:
            return None
        slots = self._slots if slot is None else np.array([slot])
        amounts = np.zeros((len(preceding[0][1].amounts), len(slots)), dtype=np.int64)
        is_claimed, is_closed = np.zeros(len(slots), dtype=bool), np.zeros(len(slots), dtype=bool)
        hardware = []
        for other, claims in preceding:
            waits = claims.is_claimed[slots] if binds(store, other, job, fits_now=False) else claims.fits_now[slots]
            if planned := in_flight(other.id):
                waits &= ~np.isin(slots, [other.system_slots[ordinal] for ordinal in planned])
            amounts += claims.amounts.take(slots, axis=1) * waits
            hardware.append(claims.hardware.take(slots, axis=1) * waits)
            is_claimed |= waits
            if any(port in other.ports for port in job.ports):
                is_closed |= waits
        if not is_claimed.any():
            return None
        return Claimed(
            slots[is_claimed],
            amounts.compress(is_claimed, axis=1),
            np.array(hardware).compress(is_claimed, axis=2),
            is_closed[is_claimed],
        )

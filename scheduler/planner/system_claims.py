"""The claims of waiting system jobs on all nodes, as arrays. See `scheduler.state.apply.placement.system_claims`.

Evaluating a node reads its attempts, and a system job may wait on every node. So each refresh evaluates only a few:
the changed ones first, and then the others in rotation, because a quota or an affinity changes without touching the
node. Until then, the planner may miss a claim, and apply rejects its placement. Assuming a claim meanwhile would be
worse: a job could preempt although a node is free for it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.state.apply.placement import plan_apply
from scheduler.state.apply.placement.system_claims import awaited_slots, claimants, precedes, without_spare
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

NODES_PER_REFRESH: Final = 16


class _JobClaims(Struct):
    """The claims of one version of a system job. The last axis of each array is the node slot."""

    version: int
    is_pending: Mask
    is_claimed: Mask
    amounts: Int64s


class Claimed(Struct, frozen=True):
    """What one job must leave to system jobs on the nodes in `slots`. The last axis of each array follows `slots`.

    Attributes:
        amounts: By resource.
        is_closed: Where a system job needs one of the job's ports, or both need GPUs or exclusive CPUs.
    """

    slots: Int64s
    amounts: Int64s
    is_closed: Mask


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
        """By slot, the log index of the last evaluation, or 0 if the node has changed since."""
        self._layout: object = None
        self._index = 0

    def refresh(self, store: StateStore, index: int) -> bool:
        """Catch up with the state at a log index, and evaluate some nodes. Return whether a claim has changed."""
        if not store.jobs.pending_system and not self._by_job:
            return False
        has_changed = index != self._index and self._follow_state(store)
        self._index = index
        outdated = self._slots[self._evaluated_at[self._slots] < index]
        for slot in outdated[np.argsort(self._evaluated_at[outdated], kind="stable")[:NODES_PER_REFRESH]].tolist():
            has_changed |= self._evaluate(store, slot)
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
                amounts = np.zeros((len(nodes.capacities.resources), count), dtype=np.int64)
                claims = _JobClaims(job.version, np.zeros_like(is_pending), np.zeros_like(is_pending), amounts)
            differs = claims.is_pending != is_pending
            self._evaluated_at[differs] = 0
            has_changed |= bool(differs.any())
            is_awaited |= is_pending
            claims.is_pending = is_pending
            claims.is_claimed &= is_pending
            self._by_job[job] = claims
        for gone in before.values() if has_same_layout else ():
            self._evaluated_at[gone.is_claimed] = 0
        self._slots = np.flatnonzero(is_awaited)
        return has_changed or bool(before)

    def _evaluate(self, store: StateStore, slot: int) -> bool:
        """Evaluate the claims on one node, and return whether they have changed."""
        current, has_changed = without_spare(store, slot, plan_apply.system_claims_on(store, slot)), False
        for job, claims in self._by_job.items():
            before = tuple(claims.amounts[:, slot].tolist()) if claims.is_claimed[slot] else None
            amounts = current[job].amounts if job in current else None
            has_changed |= amounts != before
            claims.is_claimed[slot] = amounts is not None
            claims.amounts[:, slot] = amounts or 0
        self._evaluated_at[slot] = self._index
        return has_changed

    def against(
        self, job: JobRecord, in_flight: Callable[[str], Collection[int]], slot: int | None = None
    ) -> Claimed | None:
        """Return the claims that a job must respect, on one node or on all. None means that there are none.

        `in_flight` returns the ordinals of a job whose capacity the caller has subtracted already.
        """
        preceding = [(other, claims) for other, claims in self._by_job.items() if precedes(other, job)]
        if not preceding:
            return None
        slots = self._slots if slot is None else np.array([slot])
        amounts = np.zeros((len(preceding[0][1].amounts), len(slots)), dtype=np.int64)
        is_claimed, is_closed = np.zeros(len(slots), dtype=bool), np.zeros(len(slots), dtype=bool)
        for other, claims in preceding:
            waits = claims.is_claimed[slots]
            if planned := in_flight(other.id):
                waits &= ~np.isin(slots, [other.system_slots[ordinal] for ordinal in planned])
            amounts += claims.amounts.take(slots, axis=1) * waits
            is_claimed |= waits
            if _compete_for_hardware(job, other):
                is_closed |= waits
        if not is_claimed.any():
            return None
        return Claimed(slots[is_claimed], amounts.compress(is_claimed, axis=1), is_closed[is_claimed])


def _compete_for_hardware(job: JobRecord, other: JobRecord) -> bool:
    both_need_gpus = job.spec.gpu_thousandths and other.spec.gpu_thousandths
    both_need_cpus = job.exclusive_cpus and other.exclusive_cpus
    return bool(both_need_gpus or both_need_cpus) or any(port in other.ports for port in job.ports)

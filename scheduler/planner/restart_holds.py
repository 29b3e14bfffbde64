"""Withhold the capacity of restart holds during one scheduling cycle. See `scheduler.state.restart_holds`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import numpy as np

from scheduler.engine import constraints
from scheduler.engine.assume_cache import Assumption
from scheduler.engine.constraints import NodeMetadata
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.topology_spread import hard, selects
from scheduler.planner.inflight import InFlightTracker
from scheduler.planner.undo import UndoScope
from scheduler.state.holds import SHARED, RestartHold, respected_by
from scheduler.state.restart_holds import quota_of, quota_respected_by
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for

_HOLDS_PER_DECISION: Final = 4


class WithheldRestarts:
    """The restart holds of a cycle. Each is assumed when the cycle, which works downwards, reaches its priority.

    Args:
        scope: The scope of the cycle.
        by_slot: The result of `RestartHolds.active`.
    """

    def __init__(
        self, store: StateStore, scope: UndoScope, tracker: InFlightTracker, by_slot: Mapping[int, list[RestartHold]]
    ) -> None:
        self._store = store
        self._scope = scope
        self._by_slot = by_slot
        # An allocation that is in flight or nominated is assumed already.
        waiting = [hold for holds in by_slot.values() for hold in holds if hold.ordinal not in tracker.of(hold.job.id)]
        tied = (hold for holds in by_slot.values() for hold in holds if hold.is_tied)
        self._planned = [hold for hold in tied if hold.ordinal in tracker.of(hold.job.id)]
        """The holds of in-flight or nominated allocations that have a local volume.

        The cache counts their capacity as used, but not their volume, so `closed_to` must keep other writers away.
        """
        self._lower = sorted(waiting, key=lambda hold: -hold.job.spec.priority)[::-1]
        """The holds that are not assumed yet. The last is next."""
        self._reached: dict[RestartHold, None] = {}
        """The holds that the current priority must respect, including those that keep only quota."""
        self._assumed: dict[RestartHold, Assumption] = {}
        self._by_job: dict[JobRecord, dict[int, RestartHold]] = {}
        self._shared: dict[int, list[RestartHold]] = {}
        """By job number, the shared holds on nodes. They stay whole for the cycle, although placements use them up."""
        self._lent: dict[RestartHold, Assumption] = {}
        """The shared holds of the job whose turn it is."""
        for hold in waiting:
            if hold.ordinal != SHARED:
                self._by_job.setdefault(hold.job, {})[hold.ordinal] = hold
            elif hold.slot != NONE:
                self._shared.setdefault(hold.job.number, []).append(hold)

    def reach(self, priority: int) -> None:
        """Assume the holds of this priority and above."""
        while self._lower and self._lower[-1].job.spec.priority >= priority:
            hold = self._lower.pop()
            self._reached[hold] = None
            if hold.slot == NONE:
                continue
            # It names no job, because a hold must not satisfy another job's affinity.
            assumption = Assumption("", request_for(hold.sized_as, self._scope.cache.view.resources), hold.slot)
            self._assumed[hold] = assumption
            self._scope.assume([assumption])

    def of(self, job: JobRecord) -> Mapping[int, RestartHold]:
        """Return the holds of a record's revision by ordinal."""
        return self._by_job.get(job, {})

    def note_placed(self, job: JobRecord, ordinal: int, slot: int = NONE) -> None:
        """Drop the hold of an allocation that has been planned on the node in `slot`."""
        if self._by_job and (hold := self._by_job.get(job, {}).pop(ordinal, None)):
            del self._reached[hold]
            if hold.slot == NONE:
                return
            assumption = self._assumed.pop(hold)
            self._scope.lift([assumption])
            if self._lent and slot not in (NONE, hold.slot):  # apply adds the old place to the job's shared holds
                self._shared[job.number].append(hold)
                self._lent[hold] = assumption

    def cost_of(self, own: RestartHold) -> int:
        """Return the extra cost of placing a holder, in decisions. Apply reads all holds of its node for it."""
        return 0 if own.slot == NONE else len(self._by_slot[own.slot]) // _HOLDS_PER_DECISION

    def shared_within(self, job: JobRecord) -> list[Assumption]:
        """Return the assumptions of the holds that any allocation of the job may use."""
        holds = self.of(job).values()
        return [self._assumed[hold] for hold in holds if hold.slot != NONE and hold.is_shared_within(job)]

    def shared_slots(self, job: JobRecord) -> dict[int, None]:
        """Return the nodes on which the job has a shared hold."""
        return dict.fromkeys(hold.slot for hold in self._shared.get(job.number, ()))

    @contextmanager
    def lending_shared(self, job: JobRecord) -> Iterator[None]:
        """Free the job's shared holds, and the holds that yield to it, for its turn."""
        yielding = [hold for hold in self._assumed if hold.yields_to is job]
        self._lent = {hold: self._assumed.pop(hold) for hold in (*self._shared.get(job.number, ()), *yielding)}
        self._scope.lift(self._lent.values())
        yield
        self._scope.assume(self._lent.values())
        self._assumed |= self._lent
        self._lent = {}

    def lend(self, own: RestartHold, scope: UndoScope) -> None:
        """Free for a holder its own hold and those that it need not respect, until `scope` ends."""
        if own.slot == NONE:
            return
        holds = self._by_slot[own.slot]
        on_node = [self._assumed[hold] for hold in holds if hold in self._assumed]
        respected = [self._assumed[hold] for hold in respected_by(own.job, own.ordinal, holds) if hold in self._assumed]
        # All are assumed afresh, because the GPUs and CPUs that they leave depend on their order.
        scope.lift(on_node)
        scope.assume(respected)

    def quota_held_against(self, job: JobRecord, own: RestartHold | None = None) -> Amounts:
        """Like `RestartHolds.quota_held_against`."""
        if not self._store.namespaces.has_quota(job.namespace):
            return {}
        if job.spec.gang:
            own = next(iter(self.of(job).values()), None)
        respected = quota_respected_by(self._store.namespaces, job, own, self._reached)
        return self._store.namespaces.free_part(job.namespace, quota_of(respected))

    def closed_to(self, job: JobRecord, *, is_holder: bool = False) -> list[int]:
        """Return the nodes where the job would shut out a holder, or take its address or ports."""
        if not (self._assumed or self._planned):
            return []
        rules, count = self._store.restart_holds, len(job.pending) if job.spec.gang else 1
        respected = [hold for hold in self._assumed if not hold.is_shared_within(job)]
        # Two holders of equal priority must not wait for each other.
        priority = job.spec.priority + 1 if is_holder else job.spec.priority
        planned = [hold for hold in self._planned if hold.job is not job and hold.job.spec.priority >= priority]
        closed = rules.with_volumes_held(job, planned) + rules.repelled(job, planned)
        for slots in closed_by_rule(self._store, job, respected, is_holder=is_holder).values():
            closed += slots
        by_slot: dict[int, list[RestartHold]] = {}
        for hold in respected:
            by_slot.setdefault(hold.slot, []).append(hold)
        closed += [slot for slot, holds in by_slot.items() if not rules.leaves_network(job, slot, holds, count)]
        held_for_gang = dict.fromkeys(hold.slot for hold in self.of(job).values() if job.spec.gang)
        return [slot for slot in closed if slot not in held_for_gang]

    def with_penalties(self, penalties: Mapping[int, int]) -> Mapping[int, int]:
        """Add penalties, so that a higher priority takes a tied holder's node last, although it looks emptiest."""
        if not self._lower:
            return penalties
        return {**{hold.slot: 1 for hold in self._lower if hold.is_tied and hold.slot != NONE}, **penalties}


def closed_by_rule(
    store: StateStore, job: JobRecord, respected: Collection[RestartHold], *, is_holder: bool
) -> dict[str, list[int]]:
    """Return the nodes on which the job would keep a holder from its place, by the name of the rule."""
    # A holder may move within its own topology domain, or change domains with another holder of its job.
    repelling = [hold for hold in respected if not is_holder or hold.is_tied or hold.job is not job]
    return {
        "its local volume": store.restart_holds.with_volumes_held(job, repelling),
        "anti-affinity": store.restart_holds.repelled(job, repelling),
        "topology spread": _skewing(store, job, respected),
    }


def _skewing(store: StateStore, job: JobRecord, holds: Iterable[RestartHold]) -> list[int]:
    """Return the nodes on which the job's pending allocations could use up the skew that a holder needs to return."""
    if not hard(job.spec.rules.spread):  # the holder's last attempt would not have kept it out either
        return []
    held_slots: dict[JobRecord, list[int]] = {}
    for hold in holds:
        is_rival = hold.job is not job or hold.is_tied  # untied allocations of one job can stand in for each other
        if is_rival and hold.slot != NONE and hold.job.namespace == job.namespace and hold.job.spec.rules.spread:
            held_slots.setdefault(hold.job, []).append(hold.slot)
    nodes, workloads, slots = store.nodes, store.jobs.workloads, list[int]()
    nodes_meta = NodeMetadata(nodes.names, nodes.topology(), nodes.label_index.taints)
    for holder, held in held_slots.items():
        filters = constraints.spread_filters(nodes_meta, request_for(holder, nodes.capacities.resources), workloads)
        for constraint, rule in zip(hard(holder.spec.rules.spread), filters, strict=True):
            if rule.counter is None or not selects(constraint, job.incoming.labels):
                continue
            domains, returning = np.unique(rule.domain_of[held], return_counts=True)
            # `limit` applies to the count that the last holder finds when it returns.
            found = workloads.sums(rule.counter)[domains] + job.pending.ready_count() + returning - 1
            full = domains[(found > rule.limit) & (domains >= 0)]
            slots += np.flatnonzero(np.isin(rule.domain_of, full)).tolist()
    return slots

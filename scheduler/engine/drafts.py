"""Turn pending allocations into a plan.

`Planner` lives as long as its replica and holds the caches. Each call of `Planner.plan` runs one `SchedulingCycle`
against the applied state. The caller proposes the result, and apply checks it again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from msgspec import Struct

from scheduler.commands import Placement
from scheduler.engine.aside import LONG_QUEUE_JOBS, BlockedEvals
from scheduler.engine.drafting import SchedulingCycle, Unschedulable
from scheduler.engine.flights import InFlightPlacement, InFlightTracker, AttemptKey
from scheduler.engine.ledger import Assumption
from scheduler.engine.resources import Amounts
from scheduler.engine.selectors import Mask
from scheduler.engine.shares import total_capacity
from scheduler.engine.table import ScoreTable
from scheduler.evaluations import next_attempt
from scheduler.state.views import request_for

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord
    from scheduler.state.reservations import Reservation
    from scheduler.state.state import FSM

PLACEMENTS_PER_CYCLE_MAX: Final = 256
_RETIRED_PER_DECISION: Final = 4
"""Retiring this many in-flight placements costs as much as one decision."""
NO_PLACEMENTS: Final[Mapping[AttemptKey, Placement]] = {}


class ProposedPlan(Struct, frozen=True):
    """The outcome of one scheduling cycle.

    Attributes:
        placements: The placements to propose.
        blocked: Ids of the jobs with unschedulable allocations. `scheduler.explain` computes the reasons on demand.
        more: The cycle reached its limit with work left, so plan again.
        ring_epoch: The epoch of the shard assignment that the plan is based on.
    """

    placements: tuple[Placement, ...]
    blocked: tuple[str, ...]
    more: bool
    ring_epoch: int = 0


class Planner:
    """Make plans against one FSM, and cache what does not change between cycles.

    The caches never affect a decision: a new planner makes the same plan.
    """

    def __init__(self, state: FSM) -> None:
        self.state = state
        self.tracker = InFlightTracker(state)
        self.unschedulable: dict[str, Unschedulable] = {}
        self.blocked_evals = BlockedEvals()
        state.store.jobs.requeue(state.store.jobs.pending)  # requeue the jobs that an earlier planner blocked
        self.generation = object()
        """Replaced whenever all unschedulable jobs must be retried."""
        self._table: ScoreTable | None = None
        self._reserved: Reservation | None = None
        self._nominated: tuple[int, Mapping[AttemptKey, Placement]] = (-1, NO_PLACEMENTS)
        """(log index, the nominations at that index)."""
        self._victims: tuple[int, dict[tuple[str, int], int | None]] = (-1, {})
        """(log index, the rows of in-flight victims by allocation and epoch at that index)."""
        self._present: tuple[object, Mask] = (None, np.zeros(0, dtype=bool))
        self.total_capacity: Amounts = {}  # the total capacity of all nodes

    def plan(
        self,
        now_ms: int,
        *,
        limit: int = PLACEMENTS_PER_CYCLE_MAX,
        absent: Sequence[str] = (),
        in_flight: Mapping[AttemptKey, Placement] = NO_PLACEMENTS,
        skip: Collection[AttemptKey] = (),
        owner: str = "",
        is_local: Callable[[str], bool] | None = None,
        ownership: Hashable = None,
    ) -> ProposedPlan:
        """Run one scheduling cycle over the allocations that are ready.

        Args:
            now_ms: Unix milliseconds. Decides which back-offs have ended.
            limit: The most placements in the plan.
            absent: Nodes without a live session. They get no placements.
            in_flight: Placements that are proposed but not yet applied. They are assumed first and not planned again.
            skip: (allocation, attempt) pairs that were rejected too often to retry now.
            owner: This replica, whose shard is preferred. Empty for no preference.
            is_local: Whether this planner is responsible for a job. None means all jobs.
            ownership: Changes whenever `is_local` may answer differently within one shard epoch.

        Raises:
            JobError: Planning failed on one job. Discard this planner: its caches may be half updated.
        """
        jobs = self.state.store.jobs
        jobs.promote(now_ms)
        is_long_queue = len(jobs.pending) > LONG_QUEUE_JOBS
        if self.blocked_evals and not is_long_queue:
            jobs.requeue(self.blocked_evals.clear())
        if not jobs.queue.priorities() and not self.blocked_evals:
            return ProposedPlan((), (), more=False)
        if self._nominated[0] != self.state.index:
            self._nominated = self.state.index, self.state.nominations()
        nominated = self._nominated[1]
        if not nominated and not is_long_queue and self._is_idle(in_flight, skip, is_local):
            return ProposedPlan((), (), more=False)
        changes = self.tracker.changes
        table = self._synced_table(absent, owner, {**nominated, **in_flight} if nominated else in_flight)
        reserved = self._reservation()
        limit = max(1, limit - (self.tracker.changes - changes) // _RETIRED_PER_DECISION)
        cycle = SchedulingCycle(
            self, table, skip, limit, self._stopping_rows(in_flight), self._withheld(nominated, in_flight)
        )
        if is_long_queue:
            cycle.enter_long_queue_mode((self.state.store.shards.epoch, ownership))
        with table.cache.counting_assumed():
            cycle.place_nominated([placement for key, placement in nominated.items() if key not in in_flight], is_local)
            for priority in jobs.queue.priorities():
                if reserved is not None and priority <= reserved[0].spec.priority:
                    with jobs.guard(reserved[0], "planning"):
                        cycle.hold_reservation(*reserved, is_local)
                    reserved = None
                cycle.schedule_priority(priority, is_local)
            cycle.repack_if_needed(now_ms)
            cycle.release_reservation()
        more = cycle.budget <= 0 or (is_long_queue and cycle.has_unblockable_jobs())
        return ProposedPlan(tuple(cycle.placements), tuple(cycle.blocked), more, self.state.store.shards.epoch)

    def _retry_all(self) -> None:
        """Make all unschedulable jobs eligible for a retry."""
        self.unschedulable.clear()
        self.generation = object()

    def _is_idle(
        self,
        in_flight: Mapping[AttemptKey, Placement],
        skip: Collection[AttemptKey],
        is_local: Callable[[str], bool] | None,
    ) -> bool:
        """Return whether every ready allocation is in flight, skipped or another planner's."""
        jobs = self.state.store.jobs
        for name in jobs.queue:
            if is_local is None or is_local(name):
                job = jobs.by_id[name]
                if job.pending.ready_count() > len(in_flight) + len(skip):
                    return False
                for ordinal in job.pending.ready():
                    key = job.allocation(ordinal), next_attempt(self.state, job, ordinal)
                    if key not in in_flight and key not in skip:
                        return False
        return True

    def _reservation(self) -> tuple[JobRecord, Reservation] | None:
        """Return the active reservation. If it changed, unschedulable jobs are retried."""
        reserved = self.state.store.reservations.active()
        now = None if reserved is None else reserved[1]
        if now is not self._reserved:
            self._reserved = now
            self._retry_all()
        return reserved

    def _stopping_rows(self, in_flight: Mapping[AttemptKey, Placement]) -> dict[int, None]:
        """Return the rows of live attempts whose preemption is in flight. A plan with an unknown outcome may outlast
        them.
        """
        if self._victims[0] != self.state.index:
            self._victims = self.state.index, {}
        rows, store = self._victims[1], self.state.store
        victims = [victim for placement in in_flight.values() if placement.victims for victim in placement.victims]
        for victim in victims:
            if victim not in rows:
                found = store.find(*victim)
                rows[victim] = found if store.is_live(found) else None
        return {row: None for victim in victims if (row := rows[victim]) is not None}

    def _withheld(self, nominated: Iterable[AttemptKey], in_flight: Mapping[AttemptKey, Placement]) -> list[Assumption]:
        """Return the assumptions that wait for victims to exit. Only affinity and spread rules need them."""
        if not self.state.store.jobs.with_workload_rules:
            return []
        keys = dict.fromkeys([*nominated, *[key for key, each in in_flight.items() if each.victims is not None]])
        return [entry for key in keys if (entry := self.tracker.get(key)) is not None]

    def _synced_table(self, absent: Sequence[str], owner: str, in_flight: Mapping[AttemptKey, Placement]) -> ScoreTable:
        """Return the score table for the current state, with the in-flight placements assumed."""
        if self._table is None or not self._sync(self._table, absent, owner, in_flight):
            self._table = ScoreTable(self.state.cluster_view(absent, owner))
            view, nodes = self._table.view, self.state.store.nodes
            self.total_capacity = total_capacity(view.resources, view.capacity, nodes.gpus.total(len(nodes)))
            self.tracker.clear()
            self._retry_all()
        self._table.set_gpu_demand(self.state.store.jobs.gpu_demand.sizes())
        for key, placement, job, ordinal in self.tracker.untracked(in_flight):
            slot = self.state.store.nodes.last_slot(placement.node)
            with self.state.store.jobs.guard(job, "planning"):
                entry = InFlightPlacement(
                    job.id, request_for(job, self._table.view.resources), slot, job, ordinal, job.version
                )
                self._table.cache.assume(entry)
            self.tracker.add(key, entry)
        return self._table

    def _sync(
        self, table: ScoreTable, absent: Sequence[str], owner: str, in_flight: Mapping[AttemptKey, Placement]
    ) -> bool:
        """Update the table incrementally. Return False if it must be rebuilt."""
        store, view = self.state.store, table.view
        same = (
            store.nodes.topology() is view.topology
            and (store.jobs.workloads if store.jobs.with_workload_rules else None) is view.workloads
            and (store.shards.owned_by(owner, store.nodes.names) if owner else None) is view.local
            and store.profiles.selected is view.profile_names
        )
        nodes, retired = store.nodes, self.tracker.retire(in_flight)
        if any(job.spec.gpu_thousandths for _, _, job, _ in self.tracker.untracked(in_flight)):
            return False  # the free devices depend on the order of the assumptions
        presence_key = (nodes, len(nodes), tuple(absent))  # restoring a snapshot replaces the node table
        if self._present[0] != presence_key:
            self._present = presence_key, nodes.present(absent)
            self.generation = object()
        return same and table.cache.sync(nodes.capacities, self._present[1], nodes.gpus.free(len(nodes)), retired)


def make_plan(state: FSM, now_ms: int, *, in_flight: Sequence[Placement] = (), **options: Any) -> ProposedPlan:
    """Make one plan with a new planner. `options` are those of `Planner.plan`."""
    by_key = {(placement.allocation, placement.attempt): placement for placement in in_flight}
    return Planner(state).plan(now_ms, in_flight=by_key, **options)

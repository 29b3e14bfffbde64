"""Turn pending allocations into a plan.

Scheduling is optimistic, as in Nomad. Every replica plans its share of the jobs against its own copy of the state,
without locks. The caller proposes the plan to Raft, and *apply* (`scheduler.state.apply.placement.plan_apply`) checks
each placement again. A stale plan is therefore safe. But on the same state, the planner must never see more capacity
than apply does, or it would propose the same rejected plan forever.

`Planner` lives as long as its replica. It caches the free capacity and scores of the nodes, its uncommitted placements
and the jobs that are known not to fit. Each call of `Planner.plan` runs one `SchedulingCycle`, which makes the
decisions. Neither class does I/O.

The code uses these terms:

    slot       a node's index in the arrays
    ordinal    an allocation's index in its job
    job        in a cycle, the record of one revision, which gets a turn of its own (`scheduler.state.revisions`)
    ready      of a pending allocation: not in backoff
    in flight  of a placement: planned, but not yet applied
    hold       capacity that a pending allocation waits for (`scheduler.state.capacity` lists the kinds)
    nominated  of an allocation: it has a hold on a node, and waits for the victims of its preemption to exit
    assume     subtract a placement or a hold from the cached free capacity, so that the next decision sees it
    lift       undo an assumption temporarily, for a job that may ignore the hold behind it
    lend       release a placeholder for a while, for a job that may take it. The state counts it as used
    withheld   of an assumption: it takes capacity, but nothing will run there yet, so it satisfies no pod affinity

A cycle:

1. Syncs the cache with the state, and assumes the nominations and the placements that are still in flight.
2. Finds the nominated allocations whose victims have exited.
3. Goes through the priorities, highest first. A hold does not bind higher priorities, so it counts only once the cycle
   reaches its own (`Precedence.binds`). The allocations of step 2 are placed then. Other nominated allocations get
   the first look at nodes that have become free, and system jobs get the first turn (`system_claims`).
4. Within a priority, lets namespaces take turns by their shares (`drf`), and their jobs in rotation. For each
   allocation, it picks a node, or else victims (`preemption`), and assumes the result. If there are neither, the job is
   skipped until the cluster changes (`blocked`). It does not hold up the jobs behind it.
5. On a small cluster, rearranges its own placements if that makes more of them fit (`repack`).

Step 4 starts in `_schedule_job`, and has four variants. Read `_place_allocations` first: it is the ordinary one.
`_place_gang` places all members or none. `_place_pinned` is for allocations that are bound to a node, for example by a
local volume. `_place_successors` is for allocations that can reuse their own placeholders or quota.

A replacement that waits while its old copy runs is only nominated. Its rollout then reserves the capacity.

Preemption takes two plans. The first names the victims, and apply stops them and nominates the allocation. A later
cycle proposes the actual placement.

A cycle runs on the replica's event loop, so it has a budget of decisions. When that is spent, the plan says `more`, and
the next cycle continues the rotation.

A placement stays assumed until it is applied or abandoned (`inflight`). Every other change to the assumptions belongs
to an `UndoScope`: holds last for the cycle, a loan of held capacity for one job's turn, and a gang's members are kept
only if all fit. A cycle that places nothing thus leaves the free capacity as it was, and wakes no blocked job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from itertools import islice
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.assume_cache import Assumption
from scheduler.engine.constraints import has_workload_rules, namespace_labels
from scheduler.engine.inputs import PlacementRequest, VolumeRule
from scheduler.engine.rules.domain_counts import DomainFilter
from scheduler.engine.rules.pod_affinity import has_self_affinity
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.rules.topology_spread import hard, selects
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.selection import NodePicker
from scheduler.engine.usage import total_capacity
from scheduler.model.choices import RECORDED_PER_JOB, Choice, Rule
from scheduler.model.commands import Placement
from scheduler.model.types import ResolvedJob
from scheduler.planner import gang, new_job
from scheduler.planner.addresses import FreeAddresses
from scheduler.planner.blocked import LONG_QUEUE_JOBS, BlockCause, BlockedEvals, job_key
from scheduler.planner.drf import NamespaceShares, namespace_turns
from scheduler.planner.inflight import AttemptKey, InFlightPlacement, InFlightTracker
from scheduler.planner.nominations import LowerNominations
from scheduler.planner.preemption import PRIORITY_LOWEST, Preemption, find_preemption, lacks_capacity, within_reach
from scheduler.planner.repack import Repacker
from scheduler.planner.reservations import ReservedRequests
from scheduler.planner.system_claims import SystemClaims
from scheduler.planner.undo import UndoScope
from scheduler.state.apply.placement.preemption import available_for
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.capacity.holds import ALL_KINDS, HoldKind, Reservation
from scheduler.state.capacity.places import Charge
from scheduler.state.capacity.precedence import Standing, Waiter
from scheduler.state.cluster_state import ClusterState
from scheduler.state.evaluations import next_attempt
from scheduler.state.tables.budgets import ProtectedAttempts
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of
from scheduler.state.ties import node_of_sharers
from scheduler.state.views import request_for

FAIR_SHARE: Final = 32
"""Allocations taken from one job before moving on to the next."""
_PREEMPTION_COST = 16
"""The cost of a preemption search, in placement decisions."""
_BLOCKED_PER_CYCLE_MAX: Final = 64
"""Jobs that may be blocked in one cycle: finding that a job's class is blocked takes time too."""
_SMALL_CLUSTER_NODES: Final = 64
"""Placements name fallback nodes on clusters up to this size, where planners often collide."""
Victims = tuple[tuple[str, int], ...]

PLACEMENTS_PER_CYCLE_MAX: Final = 256
_RETIRED_PER_DECISION: Final = 4
"""Retiring this many in-flight placements costs as much as one decision."""
_PENALTIES_PER_DECISION: Final = 256
"""Penalising this many nodes costs as much as one decision."""
_LOANS_PER_DECISION: Final = 4
"""Releasing this many placeholders for a job's turn costs as much as one decision."""
MOVE_SEARCHES_MAX: Final = 64
"""How often one cycle may search in vain for another node for a nominated allocation. The next cycle continues."""
_DECISIONS_PER_MOVE_SEARCH: Final = 8
"""A search for a gang, or for another replica's job, counts once more for this many decisions."""
FAILED_CYCLES_MAX: Final = 16
"""After this many cycles that spent their budget on unschedulable jobs, the namespaces of those jobs miss one cycle.

Any change to the cluster makes such jobs worth a retry. A namespace with many of them at a high priority, and a stream
of small changes, could otherwise keep every cycle from reaching the lower priorities.
"""
NO_PLACEMENTS: Final[Mapping[AttemptKey, Placement]] = {}


class SchedulingCycle:
    """One scheduling cycle: jobs take turns, and each placement is assumed before the next is made.

    Attributes:
        budget: Remaining decisions. Failed decisions and other expensive steps count too.
        move_searches: How many more searches for nominated allocations may fail.
        failed: The namespaces with a job that was tried in this cycle and did not fit.
    """

    def __init__(
        self,
        planner: Planner,
        table: ScoreTable,
        *,
        skip: Collection[AttemptKey],
        limit: int,
        stopping: dict[int, None],
        withheld: list[Assumption],
        now_ms: int,
    ) -> None:
        self._now_ms = now_ms
        self.table = table
        self.budget = limit
        self.move_searches = MOVE_SEARCHES_MAX
        self.placements: list[Placement] = []
        self.blocked: dict[str, None] = {}
        self.failed: dict[str, None] = {}
        self._planner = planner
        self._state = planner.state
        self._skip = skip
        self._stopping = stopping
        """The rows of the attempts that this cycle or a plan in flight has already chosen as victims."""
        self._scope = UndoScope(table.cache, {id(assumption): assumption for assumption in withheld})
        """Ends with the cycle. Each cycle reads the holds from the state again."""
        self._withheld = self._scope.withheld.values()
        self._shares = NamespaceShares(planner.state.store, planner.tracker, planner.total_capacity)
        self._addresses = FreeAddresses(planner.state.store.nodes, planner.tracker)
        self._repacker = Repacker(table)
        self._reserved: list[tuple[Reservation, list[Assumption]]] = []
        """The reservations that the cycle has reached, with the assumptions for their holds."""
        self._booked_slots = planner.state.store.holds.slots((HoldKind.BOOKING,))
        self._lower_nominations = LowerNominations(self._scope, planner.tracker)
        self._admitted: dict[int, list[tuple[JobRecord, list[Placement]]]] = {}
        """By priority, the nominated allocations and gangs whose victims have exited."""
        self._planned_slots: dict[int, None] = {}
        self._planned_namespaces: dict[str, None] = {}
        """The namespaces of the allocations for which this cycle has chosen a node."""
        self._nominees: dict[int, dict[JobRecord, list[Placement]]] = {}
        """By priority and job, the nominations that still wait for their victims."""
        self._foreign_nominees: dict[str, None] = {}
        """The nominated jobs that another replica plans."""
        self._without_free_node: dict[Hashable, None] = {}
        """The feasibility keys of the nominated jobs for which no node has room."""
        self._returning: dict[int, int] = {}
        """By slot, how many allocations of the current job fit in its own resources that `_lending` has released."""
        self._successors: Collection[int] = ()
        """The current job's allocations that did not fit even with their own placeholders, and are not tried again."""
        self._may_give_up = True
        """False until the job's last try in `Placeholders.loans`. Before that, it neither preempts nor is blocked."""
        self._blocked_count = 0
        planner.blocked_evals.expire()

    def run(
        self,
        nominated: Sequence[Placement],
        preempting: Sequence[AttemptKey],
        reservations: Sequence[Reservation],
        is_local: Callable[[str], bool] | None,
        left_out: Collection[str],
    ) -> None:
        """Do steps 2 to 5 of the cycle, for all namespaces but `left_out`.

        The placements in `preempting` are in flight, and will be nominations once they are applied.
        """
        jobs = self._state.store.jobs
        with self.table.cache.counting_assumed(), self._scope:
            self._sort_nominated(nominated, is_local)
            # A nominated job may be parked, and so be missing from the queue.
            priorities = sorted(dict.fromkeys([*jobs.queue.priorities(), *self._admitted, *self._nominees]))
            waiting = [(placement.allocation, placement.attempt) for placement in nominated]
            self._lower_nominations.hide([*waiting, *preempting], below=max(priorities, default=PRIORITY_LOWEST))
            for priority in reversed(priorities):
                self._reach_nominations(priority)
                reservations = self._reach_reservations(reservations, priority, is_local)
                if self.budget > 0:  # every job may have a priority of its own
                    self._schedule_priority(priority, is_local, left_out)
            self._reach_nominations(PRIORITY_LOWEST)
            self._repack_if_needed()

    def _reach_nominations(self, priority: int) -> None:
        """Count the nominations down to this priority again, and place those that are ready."""
        store = self._state.store
        if restored := self._lower_nominations.reach(priority):
            self._shares.recount()
            for slot in restored:
                self._addresses.note_placed(slot)
        for job, placements in self._admitted.get(priority, ()):
            # If a higher priority may have taken what it needs, the next cycle decides.
            shares_node = any(store.nodes.slot_of[placement.node] in self._planned_slots for placement in placements)
            shares_quota = job.namespace in self._planned_namespaces and store.namespaces.has_quota(job.namespace)
            if not (shares_node or shares_quota):
                self.placements += placements

    def _sort_nominated(self, nominated: Sequence[Placement], is_local: Callable[[str], bool] | None) -> None:
        """Sort the nominated allocations into `_admitted` and `_nominees`. A gang is admitted as a whole.

        Their nodes are already chosen and assumed, so this only decides whether to propose them yet. Proposing one too
        early would cost it its nomination, because apply releases the nomination of a rejected placement.
        """
        gangs: dict[JobRecord, list[Placement]] = {}
        for placement in nominated:
            job, ordinal = self._state.store.locate_revision(placement.allocation)
            if job is None or job.replaces:
                continue
            if is_local is not None and not is_local(job.id):
                self._note_foreign_nominee(job, placement)
                continue
            key = placement.allocation, placement.attempt
            if key in self._skip:
                continue
            if job.spec.gang:
                gangs.setdefault(job, []).append(placement)
                continue
            # The allocation may be in backoff again: its lost node may have returned and reported a failure.
            if job.pending.is_ready(ordinal) and self._admit_nominated(job, [placement]):
                self._note_admitted(job, [placement])
            else:
                self._note_nominees(job, [placement])
        for job, members in gangs.items():
            if self._state.store.has_stopping_member(job):
                continue
            # If a higher priority took one member's node, propose the rest: apply rejects them and drops their
            # nominations.
            is_incomplete = len(members) < len(job.pending)
            if is_incomplete or self._admit_nominated(job, members):
                self._note_admitted(job, members)
            else:
                self._note_nominees(job, members)

    def _note_admitted(self, job: JobRecord, nominated: list[Placement]) -> None:
        self._admitted.setdefault(job.spec.priority, []).append((job, nominated))
        self.budget -= len(nominated)

    def _note_nominees(self, job: JobRecord, nominated: Sequence[Placement]) -> None:
        if not job.is_system:
            self._nominees.setdefault(job.spec.priority, {}).setdefault(job, []).extend(nominated)

    def _note_foreign_nominee(self, job: JobRecord, placement: Placement) -> None:
        """Prepare to leave a free node to another replica's nominated job.

        Other jobs win a node back from a lower priority by preemption, but a nominated job does not preempt again.
        """
        has_peers = self.table.view.local is not None  # nobody else plans in a fork or a dry run
        if has_peers and not self._state.store.uses_plugins(job):  # this replica may lack the plugin
            self._foreign_nominees[job.id] = None
            self._note_nominees(job, [placement])

    def _move_nominees(self, priority: int) -> None:
        """Place the nominated allocations of one priority on other nodes that have become free. They do not preempt."""
        searched = self._planner.searched_nominees
        # All replicas must use one order, or two could each leave a free node to the other's job.
        nominees = self._nominees.get(priority, {})
        for job in sorted(nominees, key=lambda job: (job.number, job.revision_start)):
            nominated = nominees[job]
            if self.budget <= 0 or self.move_searches <= 0:
                return
            untried = [placement for placement in nominated if placement.allocation not in searched]
            has_places = self._state.store.placeholders.has(job)
            if not untried or (job.feasibility_key in self._without_free_node and not has_places):
                continue
            budget, placed_before = self.budget, len(self.placements)
            with self._state.store.jobs.guard(job, "planning"), self._lending_for_turn(job):
                self._move_nominee(job, untried)
            if len(self.placements) > placed_before:
                continue
            if self.move_searches > 0:  # otherwise the search was cut short
                searched.update(dict.fromkeys(placement.allocation for placement in untried))
            # Every cycle repeats this search, so it has its own limit and does not keep the queue from its turn.
            self.move_searches -= 1 + (budget - self.budget) // _DECISIONS_PER_MOVE_SEARCH
            self.budget = budget

    def _move_nominee(self, job: JobRecord, nominated: Sequence[Placement]) -> None:
        tracker, request = self._planner.tracker, self._request_for(job)
        keys = ((placement.allocation, placement.attempt) for placement in nominated)
        entries = {key: entry for key in keys if (entry := tracker.get(key)) and job.pending.is_ready(entry.ordinal)}
        standings = {entry.slot: Standing.NOMINATED for entry in entries.values() if job.spec.gang}
        with self._backfilling(job, standings):
            has_places = self._state.store.placeholders.has(job)
            if not has_places and lacks_capacity(self._state, self.table, PRIORITY_LOWEST, request):
                if not (self._reserved or self._booked_slots) and not self._state.store.uses_plugins(job):
                    self._without_free_node[job.feasibility_key] = None
                return
            if job.id in self._foreign_nominees and self._victims_have_exited(job, nominated):
                return
            ordinals = [entry.ordinal for entry in entries.values()]
            if not self._state.store.placeholders.has_quota(job, ordinals if job.spec.gang else ordinals[:1]):
                return
            if job.spec.gang:
                self._move_gang(job, entries)
                return
            # Only its own place, volumes, affinity and spread can let one allocation go where another cannot.
            are_alike = not (has_places or job.is_pinned or self.table.has_workload_rules(request))
            budget = self.budget
            for key, entry in entries.items():
                with self._lending(job, (entry.ordinal,), ()):
                    has_moved = self._move_allocation(key, entry)
                if has_moved:
                    budget = self.budget
                elif are_alike:
                    return
                else:
                    self.move_searches -= 1
                    self._planner.searched_nominees[key[0]] = None
                self.budget = budget
                if budget <= 0 or self.move_searches <= 0:
                    return

    def _move_allocation(self, key: AttemptKey, nomination: InFlightPlacement) -> bool:
        """Place a nominated allocation on another node, and return whether one was free."""
        store, job = self._state.store, nomination.record
        request, usable = self._request_for(job), np.ones(len(self.table.view), dtype=bool)
        usable[[nomination.slot, *self._closed_nodes(job)]] = False
        if job.is_pinned:
            usable &= filters.volumes_mask(self.table.view, self._node_rule(job, nomination.ordinal))
        # The nomination is hidden from affinity rather than lifted: that would reorder the GPUs and CPUs of its node.
        others = [assumption for assumption in self._withheld if assumption is not nomination]
        with store.jobs.workloads.without(nomination.group, nomination.slot):
            picker = NodePicker(self.table, job.id, request, [gang.only(self.table, usable)], others)
            penalties = self._penalties(job, nomination.ordinal)
            slot = picker.least_penalized(key[0], penalties, self._state.excluded_nodes(job))
            choice = self._choice("score", picker, nomination.ordinal, slot, penalties)
        self.budget -= picker.setup_cost + picker.cost
        if slot is None or not self._shares.charge_nominated(job, [nomination.ordinal]):
            return False
        if job.id not in self._foreign_nominees:
            with self._scope.nested() as given_up:
                given_up.lift([nomination])
                given_up.keep()
        whole = InFlightPlacement(job.id, request, slot, job, nomination.ordinal, job.version)
        entry = self._planner.tracker.beyond_own(whole)
        self.table.cache.assume(entry)
        self._add(key, entry, choice)
        return True

    def _move_gang(self, job: JobRecord, nominations: Mapping[AttemptKey, InFlightPlacement]) -> None:
        """Place a nominated gang if all members fit now, on any mix of its own nodes and others."""
        ordinals = [nomination.ordinal for nomination in nominations.values()]
        if len(nominations) < len(job.pending) or not self._shares.charge_nominated(job, ordinals):
            return
        slots = [nomination.slot for nomination in nominations.values()]
        keys = {nomination.ordinal: key for key, nomination in nominations.items()}
        addresses = self._addresses.for_gang(job)
        np.add.at(addresses, slots, 1)  # each nomination has taken one
        with self._scope.nested() as given_up:
            given_up.lift(nominations.values())
            if self._place_members(job, keys, addresses, preempts=False) and job.id not in self._foreign_nominees:
                given_up.keep()

    def _admit_nominated(self, job: JobRecord, nominated: Sequence[Placement]) -> bool:
        """Return whether a nominated allocation or gang can be placed now. If so, charge its namespace for it."""
        nodes = self._state.store.nodes
        if not all(self.table.view.present[nodes.last_slot(placement.node)] for placement in nominated):
            return False
        ordinals = [self._state.store.locate(placement.allocation)[1] for placement in nominated]
        return self._victims_have_exited(job, nominated) and self._shares.charge_nominated(job, ordinals)

    def _victims_have_exited(self, job: JobRecord, nominated: Sequence[Placement]) -> bool:
        """Return whether nominated placements fit now, or have nothing left to wait for. This asks the state."""
        store, members = self._state.store, Counter(placement.node for placement in nominated)
        ordinals = [store.locate(placement.allocation)[1] for placement in nominated]
        for placement, ordinal in zip(nominated, ordinals, strict=True):
            slot, count = store.nodes.slot_of[placement.node], members[placement.node]
            if not store.precedence.is_clearing(slot):
                continue
            others = [*store.placeholders.shared(job, slot), *store.placeholders.lower(job, slot)]
            with store.jobs.guard(job, "planning"), store.placeholders.lent(job, ordinals, others):
                # The first check is much cheaper, and usually fails.
                lacks_room = FreeCapacity(store.nodes, store.attempts, slot).check(job, count)
                if lacks_room or available_for(store, job, ordinal, placement, self._now_ms, count).check(job, count):
                    return False
                if self._violates_constraints(job, slot):
                    return False
        return True

    def _violates_constraints(self, job: JobRecord, slot: int) -> bool:
        """Return whether a workload that is still stopping keeps the job off a node by affinity or spread rules."""
        store, view = self._state.store, self.table.view
        if not store.jobs.depends_on_workloads(job):
            return False
        with store.jobs.workloads.assuming(None):  # do not count the job's own assumed allocation
            return not filters.passes_workload_filters(view, self._request_for(job), slot)

    def _schedule_priority(
        self, priority: int, is_local: Callable[[str], bool] | None, left_out: Collection[str] = ()
    ) -> None:
        """Let the namespaces of one priority, and their jobs, take turns until nothing more can be placed."""
        jobs, shares = self._state.store.jobs, self._shares
        self._schedule_system_jobs(priority, is_local, left_out)
        self._move_nominees(priority)
        counts = {name: count for name, count in jobs.queue.counts(priority).items() if name not in left_out}
        is_only_job = sum(counts.values()) == 1
        turn_limit = self.budget if is_only_job else FAIR_SHARE
        # Repacking knows neither the shares of namespaces nor parked jobs.
        movable = len(counts) == 1 and not self._planner.blocked_evals.is_parking
        for namespace, share_limit in namespace_turns(counts, shares, self.placements):
            if self.budget <= 0:
                return
            name = jobs.queue.next_job(priority, namespace)
            if name is None:
                continue
            job = jobs.by_id[name]
            with jobs.guard(job, "planning"):
                if is_local is not None and not is_local(name):
                    self._block(job, "foreign")
                    continue
                for record in self._state.store.revisions.waiting(job):
                    if self.budget > 0 and not self._skip_if_blocked(record):
                        self._schedule_job(record, turn_limit, share_limit, movable=movable)

    def _schedule_system_jobs(
        self, priority: int, is_local: Callable[[str], bool] | None, left_out: Collection[str]
    ) -> None:
        """Give the system jobs of one priority a turn before the rest."""
        jobs, budget, placed_before = self._state.store.jobs, self.budget, len(self.placements)
        for job in (jobs.by_number[number] for number in sorted(jobs.pending_system)):
            if job.spec.priority != priority or job.namespace in left_out or (is_local and not is_local(job.id)):
                continue
            with jobs.guard(job, "planning"):
                for record in filter(self._awaits_turn, self._state.store.revisions.waiting(job)):
                    self._schedule_job(record, FAIR_SHARE, share_limit=None, movable=False)
            if self.budget <= 0:
                break
        if len(self.placements) == placed_before:
            self.budget = budget  # jobs that do not fit come first in every cycle, and must not starve the rest

    def schedule_new_job(
        self, job: JobRecord, reservations: Sequence[Reservation], is_local: Callable[[str], bool] | None
    ) -> None:
        """Place a job that is not queued yet, unless that would overtake a job that this planner could place."""
        jobs = self._state.store.jobs
        if len(jobs.queue) > LONG_QUEUE_JOBS or self._planner.blocked_evals.can_unpark():
            return
        for name in jobs.queue:
            queued = jobs.by_id[name]
            if queued.spec.priority >= job.spec.priority and (is_local is None or is_local(name)):
                with jobs.guard(queued, "planning"):
                    if any(map(self._awaits_turn, self._state.store.revisions.waiting(queued))):
                        return
        for nominee in self._planner.nominee_classes(job.spec.priority):
            with jobs.guard(nominee, "planning"):
                if not lacks_capacity(self._state, self.table, PRIORITY_LOWEST, self._request_for(nominee)):
                    return
        with jobs.guard(job, "planning"), self.table.cache.counting_assumed(), self._scope:
            in_its_pool = [reservation for reservation in reservations if reservation.concerns(job.spec.pool)]
            self._reach_reservations(in_its_pool, job.spec.priority, is_local=lambda _: False)  # places no other job
            self._schedule_job(job, limit=job.replicas, share_limit=None, movable=False)

    def _awaits_turn(self, job: JobRecord) -> bool:
        """Return whether a queued job has allocations that the next cycle would try to place."""
        if self._planner.blocked_evals.cause_of(job) is not None or next(self._unplaced(job), None) is None:
            return False
        return self._shares.quota_left(job) != 0 or bool(self._with_own_quota(job))

    def _reach_reservations(
        self, reservations: Sequence[Reservation], priority: int, is_local: Callable[[str], bool] | None
    ) -> list[Reservation]:
        """Assume the reservations that jobs of this priority must respect, and return those of lower priorities."""
        unreached = []
        for reservation in sorted(reservations, key=lambda reservation: -reservation.job.spec.priority):
            if reservation.job.spec.priority < priority:
                unreached.append(reservation)
                continue
            with self._state.store.jobs.guard(reservation.job, "planning"):
                self._hold_reservation(reservation, is_local)
        return unreached

    def _hold_reservation(self, reservation: Reservation, is_local: Callable[[str], bool] | None) -> None:
        """Try the job with the reservation first. If it does not fit yet, withhold its capacity from later jobs."""
        job = reservation.job
        if self._is_in_flight(job):
            return  # its placements are in flight, so their capacity is assumed already
        if (is_local is None or is_local(job.id)) and not self._skip_if_blocked(job):
            self._schedule_job(job, limit=1, share_limit=None, movable=False)
            if self._is_in_flight(job):
                return
        assumptions = self._planner.reserved_requests.assumptions(reservation, self._request_for(job))
        self._reserved.append((reservation, assumptions))
        self._scope.assume(assumptions)
        self._scope.mark_withheld(assumptions)

    def _is_in_flight(self, job: JobRecord) -> bool:
        """Return whether a placement of the record's revision is in flight or nominated."""
        return next(self._state.store.revisions.among(job, self._planner.tracker.of(job.id)), None) is not None

    def _still_reserved(self) -> list[Assumption]:
        """Return the assumptions of the reservations that still apply: those not lifted for the current job."""
        reserved = (assumption for _, assumptions in self._reserved for assumption in assumptions)
        return [assumption for assumption in reserved if id(assumption) in self._scope.withheld]

    def _schedule_job(self, job: JobRecord, limit: int, share_limit: int | None, *, movable: bool) -> None:
        """Give a job one turn, within its namespace's quota and fair share.

        Args:
            job: The job.
            limit: The most allocations to place. A gang is placed as a whole regardless.
            share_limit: The dominant share at which the namespace's turn ends, or None for no limit.
            movable: Whether the placements may be repacked at the end of the cycle.
        """
        placeholders, placed_before = self._state.store.placeholders, len(self.placements)
        if not (placeholders.by_job or job.replaces):
            self._take_turn(job, limit, share_limit, movable=movable)
            return
        # Repacking knows nothing of what is lent.
        movable = movable and not (placeholders.has(job) or job.replaces)
        for others, is_last in placeholders.loans(job):
            self._may_give_up = is_last
            with self._lending(job, job.pending.ordinals() if job.spec.gang else (), others):
                self._take_turn(job, limit, share_limit, movable=movable and is_last and not others)
            if len(self.placements) > placed_before:
                break
        self._may_give_up = True

    def _lending_for_turn(self, job: JobRecord) -> AbstractContextManager[None]:
        """Treat a job's shared placeholders as free for its turn and, for a gang, those of its pending members."""
        members = job.pending.ordinals() if job.spec.gang else ()
        return self._lending(job, members, self._state.store.placeholders.shared(job))

    @contextmanager
    def _lending(self, job: JobRecord, ordinals: Sequence[int], others: Sequence[Charge]) -> Iterator[None]:
        """Like `Placeholders.lent`, but also update the cached free capacity of the nodes, and `_returning`."""
        store, cache, returning = self._state.store, self.table.cache, self._returning
        with store.placeholders.lent(job, ordinals, others):
            if slots := store.placeholders.ledger.trial_slots():
                cache.reread(store.nodes.capacities, slots)
                self.budget -= len(others) // _LOANS_PER_DECISION
                rooms = ((slot, store.precedence.room(job, ordinals, slot)) for slot in slots)
                self._returning = returning | {slot: room for slot, room in rooms if room}
            yield
        if slots:
            self._returning = returning
            cache.reread(store.nodes.capacities, slots)

    def _take_turn(self, job: JobRecord, limit: int, share_limit: int | None, *, movable: bool) -> None:
        held, placed_before = self._quota_held_against(job), len(self.placements)
        successors = [] if job.spec.gang else self._find_successors(job, held)
        if successors and self._place_successors(job, successors, limit, held):
            return
        self._successors = dict.fromkeys(successors)
        self._place_others(job, limit, share_limit, held, movable=movable)
        self._successors = ()
        if len(self.placements) > placed_before:
            names = (placement.allocation for placement in self.placements[placed_before:])
            self._shares.charge(job, [int(name.rpartition(".")[2]) for name in names])
        elif next(self._unplaced(job, successors), None) is not None:
            self._block(job, "held")

    def _place_others(
        self, job: JobRecord, limit: int, share_limit: int | None, held: Amounts, *, movable: bool
    ) -> None:
        quota_left = self._shares.quota_left(job, held, job.pending.ready() if job.spec.gang else ())
        if quota_left is not None and quota_left < (job.pending.ready_count() if job.spec.gang else 1):
            self._block(job, "held")
            return
        if not job.spec.gang:
            limit = min(limit, self.budget if share_limit is None else self._shares.count_until(share_limit, job))
            limit = min(limit, self.budget if quota_left is None else min(quota_left, self.budget))
        # Whether booked or reserved capacity is free depends on the job. Repacking would not take that into account.
        if job.spec.gang:
            self._place_gang(job)
        elif self._returning or self._booked_slots or self._may_backfill(job):
            with self._backfilling(job, dict.fromkeys(self._returning, Standing.RETURNING)):
                self._place(job, limit, movable=False)
        else:
            self._place(job, limit, movable=movable and quota_left is None)

    def _may_backfill(self, job: JobRecord) -> bool:
        binds = self._state.store.precedence.binds
        return any(not binds(Waiter.of(reservation), job, self._now_ms) for reservation, _ in self._reserved)

    def _quota_held_against(self, job: JobRecord) -> Amounts:
        """Return the quota that the job must leave free for pending system jobs that already fit."""
        store, planner = self._state.store, self._planner
        if not store.namespaces.has_quota(job.namespace) or (job.spec.gang and store.placeholders.has(job)):
            return {}
        return planner.system_claims.quota_against(store, job, planner.tracker.of, self.table.view.present)

    def _with_own_quota(self, job: JobRecord) -> list[int]:
        """Return up to `FAIR_SHARE` ready allocations that can reuse quota which is already charged to them."""
        own_quota = self._state.store.placeholders.own_quota
        return list(islice((ordinal for _, ordinal in self._unplaced(job) if own_quota(job, ordinal)), FAIR_SHARE))

    def _find_successors(self, job: JobRecord, held: Amounts) -> list[int]:
        """Return the ready allocations that have resources of their own to reuse, such as a placeholder.

        If the namespace has no quota left, the allocations that can reuse their own quota are included.
        """
        placeholders = self._state.store.placeholders
        owners = job.pending.ready() if job.replaces else placeholders.owners(job)
        ordinals = [one for one in owners if job.pending.is_ready(one) and placeholders.has_place(job, one)]
        if self._shares.quota_left(job, held) == 0:
            ordinals += self._with_own_quota(job)
        return list(dict.fromkeys(ordinals))

    def _place_successors(self, job: JobRecord, ordinals: Sequence[int], limit: int, held: Amounts) -> bool:
        """Place up to `limit` of these allocations, and return whether any was placed."""
        placeholders, placed_before = self._state.store.placeholders, len(self.placements)
        failures = 0
        for key, ordinal in self._unplaced(job, ordinals):
            budget, has_own = self.budget, bool(placeholders.own_quota(job, ordinal))
            if self._shares.quota_left(job, {} if has_own else held, (ordinal,)) == 0:
                continue
            if not self._place_successor(job, key, ordinal):
                self.budget = budget  # the turn must get far enough to block the job
                failures += not self._state.store.retention.is_sufficient(
                    job, ordinal, placeholders.slot_of(job, ordinal)
                )
            if len(self.placements) - placed_before >= limit or self.budget <= 0 or failures >= FAIR_SHARE:
                break
        return len(self.placements) > placed_before

    def _place_successor(self, job: JobRecord, key: AttemptKey, ordinal: int) -> bool:
        """Place an allocation on any node, with its own placeholders counted as free. Return whether it fitted."""
        request, returning = self._request_for(job), Standing.RETURNING
        with self._lending(job, (ordinal,), ()), self._backfilling(job, dict.fromkeys(self._returning, returning)):
            within = gang.excluding(self.table, self._closed_nodes(job))
            rule = self._node_rule(job, ordinal) if job.is_pinned else VolumeRule()
            if rule != VolumeRule():
                within = [*within, gang.only(self.table, filters.volumes_mask(self.table.view, rule))]
            picker = NodePicker(self.table, job.id, request, within, self._withheld)
            penalties, excluded = self._penalties(job, ordinal), self._state.excluded_nodes(job)
            if has_self_affinity(job.incoming, namespace_labels):  # its siblings could not follow it to any other node
                penalties = dict.fromkeys(self._returning, -1) | dict(penalties)
            slot, victims = picker.least_penalized(key[0], penalties, excluded), None
            decided_by: Rule = "system" if job.is_system else "held" if rule.node else "score"
            choice = self._choice(decided_by, picker, ordinal, slot, penalties)
            self.budget -= picker.setup_cost + picker.cost
            if slot is None:
                preempted = self._preempt(job, request, within=[*within, *gang.excluding(self.table, excluded)])
                if preempted is None:
                    return False
                slot, victims = preempted.slot, self._victim_ids(preempted)
        entry = self._planner.tracker.beyond_own(InFlightPlacement(job.id, request, slot, job, ordinal, job.version))
        self.table.cache.assume(entry)
        self._add(key, entry, choice, victims)
        self._shares.charge(job, (ordinal,))
        return True

    def _node_rule(self, job: JobRecord, ordinal: int) -> VolumeRule:
        """Return the rule that restricts an allocation's node, because of its volumes or its system job."""
        store = self._state.store
        rule = store.volumes.rule(claims_of(job.spec.workload, ordinal))
        node = store.nodes.names[job.system_slots[ordinal]] if job.is_system else rule.node
        return replace(rule, node=node or node_of_sharers(store, job))

    def _penalties(self, job: JobRecord, ordinal: int) -> Mapping[int, int]:
        store = self._state.store
        penalties = store.failures.penalties(job, ordinal)
        if not (store.jobs.pending_system or self._lower_nominations.slots):
            return penalties
        # A node on which a system job or a lower priority collects capacity looks emptiest, but is the last resort.
        lent = dict.fromkeys([*self._planner.system_claims.lent_slots(store, job), *self._lower_nominations.slots], 1)
        for slot in self._returning:
            lent.pop(slot, None)
        self.budget -= len(lent) // _PENALTIES_PER_DECISION
        return {**lent, **penalties}

    def _place(self, job: JobRecord, limit: int, *, movable: bool) -> None:
        if job.is_pinned:
            self._place_pinned(job, limit)
        else:
            self._place_allocations(job, limit, movable=movable)

    def _backfilling(self, job: JobRecord, standings: Mapping[int, Standing]) -> UndoScope:
        """Return a scope in which the cache shows the free capacity as it is for this job.

        The job loses the booked capacity that it would still be using when the booking starts. It gains that of the
        holds that do not bind it. `standings` says by slot what entitles it to a node.
        """
        scope, binds = self._scope.nested(), self._state.store.precedence.binds
        scope.assume(self._booked_against(job, standings))
        waiters = [
            (Waiter.of(reservation), held) for reservation, assumptions in self._reserved for held in assumptions
        ]
        nominations = (entry for entry in self._withheld if entry.slot in standings) if standings else ()
        waiters += [
            (Waiter(HoldKind.NOMINATION, one.record), one) for one in nominations if isinstance(one, InFlightPlacement)
        ]
        for waiter, assumption in waiters:
            standing = standings.get(assumption.slot, Standing.NONE)
            if id(assumption) in scope.withheld and not binds(waiter, job, self._now_ms, standing):
                scope.lift([assumption])
        return scope

    def _booked_against(self, job: JobRecord, standings: Mapping[int, Standing]) -> list[Assumption]:
        """Return assumptions for the booked capacity that the job may not use, on the nodes where that matters."""
        store, tracker = self._state.store, self._planner.tracker
        slots, precedence = self._booked_slots, store.precedence
        if not slots:
            return []
        may_preempt = job.spec.preemption != "Never" and store.nodes.by_priority.any_below(job.spec.priority)
        if not (may_preempt or self._reserved or standings):
            # Nothing can free more capacity during this turn, so only the nodes that have room now matter.
            room = gang.fit_counts(self._request_for(job), self.table.cache.left, self.table.cache.gpus(), {}, {})
            if room.sum() < (job.pending.ready_count() if job.spec.gang else 1):
                return []
            slots = [slot for slot in slots if room.item(slot)]
        outranks = {standing: precedence.outranking(job, standing) for standing in Standing}

        def must_respect(standing: Standing, number: int) -> bool:
            holder = store.jobs.by_number[number]
            # A holder whose pending allocations are all in flight is assumed already, and must not count twice.
            return outranks[standing](number) and not 0 < len(holder.pending) <= len(tracker.of(holder.id))

        assumptions = []
        for slot in slots:
            select = partial(must_respect, standings.get(slot, Standing.NONE))
            for claim in precedence.booked_against(job, slot, self._now_ms, select):
                request = PlacementRequest(
                    "",
                    claim.amounts,
                    claim.ports,
                    gpu_thousandths=claim.gpu_thousandths,
                    exclusive_cpus=claim.exclusive_cpus,
                    bound_bytes=claim.bound_bytes,
                )
                assumptions.append(Assumption("", request, slot))
        return assumptions

    def _place_allocations(self, job: JobRecord, limit: int, *, movable: bool) -> None:
        """Place up to `limit` ready allocations of a job. If `movable`, they may be repacked later in the cycle."""
        request, picker = self._request_for(job), None
        movable = movable and self._repacker.can_repack(request)
        is_small_cluster = self.table.view.node_count <= _SMALL_CLUSTER_NODES
        excluded, closed = self._state.excluded_nodes(job), self._closed_nodes(job)
        open_nodes = gang.excluding(self.table, closed)
        movable = movable and not (open_nodes or self._room_beside_system_jobs(job))
        for key, ordinal in self._unplaced(job):
            if picker is None:
                picker = NodePicker(self.table, job.id, request, open_nodes, self._withheld)
                self.budget -= picker.setup_cost
            penalties = self._penalties(job, ordinal)
            movable = movable and not penalties  # repacking ignores penalties
            slot = picker.least_penalized(key[0], penalties, excluded)
            self.budget -= picker.cost
            choice, victims = self._choice("score", picker, ordinal, slot, penalties), None
            if slot is None:
                preempted = self._preempt(job, request, within=[*open_nodes, *gang.excluding(self.table, excluded)])
                if preempted is None:
                    self._mark_unschedulable(job, request)
                    if movable:
                        self._repacker.unschedulable.append(job)
                    return
                slot, victims = preempted.slot, self._victim_ids(preempted)
            # Apply falls back to a spare node if another planner has taken the chosen one.
            spares = picker.spares(slot) if is_small_cluster and victims is None else ()
            if penalties:
                spares = [spare for spare in spares if spare not in penalties]
            entry = InFlightPlacement(job.id, request, slot, job, ordinal, job.version)
            picker.assume(entry)
            if movable and victims is None:
                self._repacker.placed[key] = entry
            self._add(key, entry, choice, victims, spares)
            if self._is_used_up(job, slot):
                # The scores do not show that, so the next allocation needs a picker that excludes it.
                closed.append(slot)
                picker, open_nodes, movable = None, gang.excluding(self.table, closed), False
            limit -= 1
            if limit == 0 or self.budget <= 0:
                return

    def _closed_nodes(self, job: JobRecord) -> list[int]:
        """Return the nodes that have too few addresses or host ports for the job, or that a hold keeps it from."""
        held = [*self._left_to_system_jobs(job), *self._held_for_spread(job)]
        return [*self._addresses.exhausted(job), *self._without_ports(job), *held]

    def _is_used_up(self, job: JobRecord, slot: int) -> bool:
        """Return whether a placement has taken a node's last address, or the last capacity that system jobs leave."""
        return self._addresses.is_exhausted(job, slot) or bool(self._left_to_system_jobs(job, slot))

    def _left_to_system_jobs(self, job: JobRecord, slot: int | None = None) -> list[int]:
        """Return the nodes, or only `slot`, on which waiting system jobs leave no room for the job."""
        room = self._room_beside_system_jobs(job, slot)
        if room is None:
            return []
        slots, counts = room
        return list(slots[counts == 0].tolist())

    def _room_beside_system_jobs(self, job: JobRecord, slot: int | None = None) -> tuple[Int64s, Int64s] | None:
        """Return (slots, counts): the nodes that system jobs claim, and how many allocations still fit on each.

        None means that no claim binds the job.
        """
        claimed = self._planner.system_claims.against(self._state.store, job, self._planner.tracker.of, slot)
        if claimed is None:
            return None
        left = self.table.cache.left.take(claimed.slots, axis=1) - claimed.amounts
        amounts_only = PlacementRequest("", self._request_for(job).need)
        counts = np.where(claimed.is_closed, 0, gang.fit_counts(amounts_only, left, None, {}, {}))
        if job.spec.gpu_thousandths or job.exclusive_cpus:
            claimed.limit_by_hardware(counts, self._request_for(job).hardware, self.table.cache)
        # Its own places and holds come first.
        own = Counter[int]()
        for kind in (HoldKind.BOOKING, HoldKind.NOMINATION) if job.spec.gang else (HoldKind.BOOKING,):
            holds = self._state.store.holds.of(job.number, kind)
            own |= Counter(hold.slot for hold in holds for _ in range(hold.count))
        for position in np.flatnonzero(np.isin(claimed.slots, list(own))) if own else ():
            own_slot = claimed.slots.item(position)
            planned = self.table.cache.peers(job.id).get(own_slot, 0)
            counts[position] = max(counts[position], own[own_slot] - planned)
        for position in np.flatnonzero(np.isin(claimed.slots, list(self._returning))) if self._returning else ():
            counts[position] = max(counts[position], self._returning[claimed.slots.item(position)])
        return claimed.slots, counts

    def _held_for_spread(self, job: JobRecord) -> list[int]:
        """Return the nodes on which the job would count against a nominated, higher priority's spread constraint.

        Unlike anti-affinity, spread does not repel the workloads that it counts. The first victims to exit would return
        to the domain before the last has left, and be preempted again for ever.
        """
        held: list[int] = []
        for holder, slots in self._planner.nominated_with_spread(above=job):
            for constraint in hard(holder.spec.rules.spread):
                if selects(constraint, self._request_for(job).incoming.labels):
                    domain_of = filters.node_metadata(self.table.view).topology.domains(constraint.topology_key)
                    held += np.flatnonzero(np.isin(domain_of, domain_of[slots])).tolist()
        return held

    def _without_ports(self, job: JobRecord) -> list[int]:
        return self._state.store.dynamic_ports.exhausted(job.namespace, job.free_ports_needed)

    def _place_pinned(self, job: JobRecord, limit: int) -> None:
        """Place up to `limit` allocations of a system job, or of a job whose volumes may bind them to nodes.

        Each allocation may need a different node. So unlike `_place_allocations`, this goes on after one does not fit.
        """
        request, placed = self._request_for(job), 0
        failed_nodes: dict[str, None] = {}  # the empty name stands for allocations that may use any node
        # Ruling out nodes in one step keeps those that are full from using up the budget of every cycle.
        priority = PRIORITY_LOWEST if job.spec.preemption == "Never" else job.spec.priority
        usable = within_reach(self._state, self.table, priority, request).copy()
        usable[self._closed_nodes(job)] = False
        any_usable = usable.any()
        ordinals = None
        if job.is_system:  # it may wait on thousands of nodes, of which few are usable
            usable_slots = dict.fromkeys(np.flatnonzero(usable).tolist())
            ordinals = [ordinal for ordinal in job.pending.ready() if job.system_slots[ordinal] in usable_slots]
        for key, ordinal in self._unplaced(job, ordinals) if any_usable else ():
            rule = self._node_rule(job, ordinal)
            if rule.conflict or rule.node in failed_nodes:
                continue
            allowed = usable & filters.volumes_mask(self.table.view, rule)
            if not allowed.any():
                failed_nodes[rule.node] = None
                continue
            within = [gang.only(self.table, allowed)]
            picker = NodePicker(self.table, job.id, request, within, self._withheld)
            penalties = self._penalties(job, ordinal)
            slot, victims = picker.least_penalized(key[0], penalties), None
            decided_by: Rule = "system" if job.is_system else "volume" if rule.node else "score"
            choice = self._choice(decided_by, picker, ordinal, slot, penalties)
            self.budget -= picker.setup_cost + picker.cost
            if slot is None:
                if (preempted := self._preempt(job, request, within=within)) is None:
                    failed_nodes[rule.node] = None
                    continue
                slot, victims = preempted.slot, self._victim_ids(preempted)
            entry = InFlightPlacement(job.id, request, slot, job, ordinal, job.version)
            picker.assume(entry)
            self._add(key, entry, choice, victims)
            usable[slot] = not self._is_used_up(job, slot)
            placed += 1
            if placed >= limit or self.budget <= 0:
                return
        if next(self._unplaced(job), None) is not None:
            self._mark_unschedulable(job, request)

    def _place_gang(self, job: JobRecord) -> None:
        """Place all pending members of a gang, or none. The cycle's budget does not limit a gang.

        If any member needs preemption, all members are nominated until the victims have exited.
        """
        request = self._request_for(job)
        keys = {
            ordinal: (job.allocation(ordinal), next_attempt(job, self._state.store.attempts, ordinal))
            for ordinal in job.pending.ready()
        }
        if self._is_in_flight(job) or any(key in self._skip for key in keys.values()):
            return
        if job.pending.backing_off() or self._state.store.has_stopping_member(job):
            return
        if self._return_gang(job, keys):
            return
        with self._backfilling(job, {}):
            if not self._place_members(job, keys, self._addresses.for_gang(job), preempts=True):
                self._mark_unschedulable(job, request)

    def _return_gang(self, job: JobRecord, keys: dict[int, AttemptKey]) -> bool:
        """Try to place a gang on the resources that it kept, and return whether all members fitted.

        This applies only if some of those nodes have holds. Each of them takes no more members than `_returning`
        allows.
        """
        contested = [slot for slot in self._returning if slot in self._state.store.holds.on]
        if not contested:
            return False
        room = self._addresses.for_gang(job)
        room[contested] = np.minimum(room[contested], [self._returning[slot] for slot in contested])
        with self._backfilling(job, dict.fromkeys(contested, Standing.RETURNING)):
            return self._place_members(job, keys, room, preempts=False)

    def _place_members(self, job: JobRecord, keys: dict[int, AttemptKey], addresses: Int64s, *, preempts: bool) -> bool:
        """Like `_place_all`, in a topology domain that has room for the whole gang."""
        request = self._request_for(job)
        if (room := self._room_beside_system_jobs(job)) is not None:  # it limits members per node, as addresses do
            slots, counts = room
            addresses[slots] = np.minimum(addresses[slots], counts)
        if request.rules.pod_affinity.preferred and self._place_gang_in_domain(job, request, keys, addresses):
            return True
        within = gang.domains_with_capacity(self._state, self.table, job, request, len(keys), addresses)
        return self._place_all(job, request, keys, addresses, within, preempts=preempts)

    def _place_gang_in_domain(
        self, job: JobRecord, request: PlacementRequest, keys: dict[int, AttemptKey], addresses: Int64s
    ) -> bool:
        """Try to place a gang within one preferred domain, smallest topology first. Return whether it worked."""
        for domain_of, with_capacity in gang.preferred(self.table, request, len(keys), addresses):
            picker = NodePicker(self.table, job.id, request, [with_capacity], self._withheld)
            slot = picker.least_penalized(job.id, self._penalties(job, min(keys, default=0)))
            self.budget -= picker.cost
            if slot is not None and self._place_all(
                job, request, keys, addresses, [with_capacity, gang.same_domain(domain_of, slot)]
            ):
                return True
        return False

    def _place_all(
        self,
        job: JobRecord,
        request: PlacementRequest,
        keys: dict[int, AttemptKey],
        addresses: Int64s,
        within: Sequence[DomainFilter],
        *,
        preempts: bool = False,
    ) -> bool:
        """Place all members of a gang and return True, or place none and return False.

        Args:
            job: The gang.
            request: The needs of one member.
            keys: The members to place, by ordinal.
            addresses: For each node, how many members its free addresses allow.
            within: Filters that the nodes must pass.
            preempts: Whether a member that does not fit may preempt.
        """
        addresses = addresses.copy()
        addresses[[*self._without_ports(job), *self._held_for_spread(job)]] = 0
        domains, picker = within, None
        found, victims = list[InFlightPlacement](), list[Victims]()
        choices: dict[int, Choice | None] = {}
        stopping_before = dict(self._stopping)
        slot, freed_for = None, 0
        with self._scope.nested() as members:
            for ordinal, key in keys.items():
                if picker is None:
                    within = domains if addresses.all() else [*domains, gang.only(self.table, addresses > 0)]
                    picker = NodePicker(self.table, job.id, request, within, self._withheld)
                leaving: Victims = ()
                if freed_for:  # the last preemption freed capacity for this member too
                    freed_for -= 1
                else:
                    penalties = self._penalties(job, ordinal)
                    slot = picker.least_penalized(key[0], penalties)
                    choices[ordinal] = self._choice("gang", picker, ordinal, slot, penalties)
                    self.budget -= picker.cost
                if slot is None:
                    preempted = self._preempt(job, request, len(keys) - len(found), within) if preempts else None
                    if preempted is None:
                        self._stopping = stopping_before  # the victims of the earlier members are spared
                        return False
                    slot, leaving, freed_for = preempted.slot, self._victim_ids(preempted), preempted.count - 1
                found.append(InFlightPlacement(job.id, request, slot, job, ordinal, job.version))
                victims.append(leaving)
                picker.assume(found[-1])
                members.adopt(found[-1])
                addresses[slot] -= 1
                if not addresses[slot]:
                    picker, freed_for = None, 0
            members.keep()
        for whole, key, leaving in zip(found, keys.values(), victims, strict=True):
            entry = self._planner.tracker.beyond_own(whole)
            if entry is not whole:
                self.table.cache.assume(whole, -1)
                self.table.cache.assume(entry)
            # An empty tuple of victims nominates a member, so that it waits for the members that do preempt.
            self._add(key, entry, choices.get(entry.ordinal), leaving if any(victims) else None)
        return True

    def _choice(
        self, rule: Rule, picker: NodePicker, ordinal: int, slot: int | None, penalties: Mapping[int, int]
    ) -> Choice | None:
        """Return the recorded reason for picking `slot`, or None if no reason is recorded for this allocation.

        Call it before the placement is assumed.
        """
        if slot is None or ordinal >= RECORDED_PER_JOB:
            return None
        if rule not in ("score", "gang"):
            return Choice(rule)
        # Comparisons are not charged to the budget, because that would change the plan. So their number is limited.
        compared_max = RECORDED_PER_JOB if self.table.view.node_count <= _SMALL_CLUSTER_NODES else 1
        if len(self.placements) >= compared_max:
            return Choice(rule, picker.profile_name)
        return picker.compare(rule, slot, penalties)

    def _add(
        self,
        key: AttemptKey,
        entry: InFlightPlacement,
        choice: Choice | None,
        victims: Victims | None = None,
        spares: Sequence[int] = (),
    ) -> None:
        """Add a placement that is already assumed to the plan. For another replica's job, only keep its capacity."""
        if entry.record.id in self._foreign_nominees:
            self._scope.adopt(entry)
            self._scope.mark_withheld([entry])
            return
        self._planner.tracker.add(key, entry)
        self._planner.blocked_evals.expire()  # it may satisfy the affinity of a blocked job
        self._addresses.note_placed(entry.slot)
        self._planned_slots[entry.slot] = self._planned_namespaces[entry.record.namespace] = None
        if entry.record.replaces:  # it is only nominated, because its old copy still runs
            victims, spares = victims or (), ()
        if victims is not None:
            self._scope.mark_withheld([entry])
        view = self.table.view
        names, generations = view.names, view.generations
        slot = entry.slot
        others = tuple([(names[spare], generations[spare]) for spare in spares]) if spares else ()
        self.placements.append(
            Placement(*key, entry.record.version, names[slot], generations[slot], victims, others, choice)
        )

    def _repack_if_needed(self) -> None:
        """If a job did not fit, rearrange this cycle's movable placements so that more allocations fit."""
        repacker, tracker = self._repacker, self._planner.tracker
        if not repacker.unschedulable:
            return
        planned = (tracker.get((placement.allocation, placement.attempt)) for placement in self.placements)
        if any(entry is not None and has_workload_rules(entry.request.rules) for entry in planned):
            return  # its node may have been chosen because of a placement that would move
        with self._state.store.jobs.guard(repacker.unschedulable[0], "repacking to fit it"):
            found = repacker.find_better(self._unplaced, self._now_ms)
        if found is None:
            return
        for key, entry in repacker.placed.items():
            self.table.cache.assume(entry, -1)
            tracker.remove(key)
        self.placements = [
            placement
            for placement in self.placements
            if (placement.allocation, placement.attempt) not in repacker.placed
        ]
        for key, entry in found.items():
            self.table.cache.assume(entry)
            self._add(key, entry, Choice("repacked"))
        self._planner.retry_all()  # the free capacity is on other nodes now
        for job in dict.fromkeys([*repacker.unschedulable, *(entry.record for entry in repacker.placed.values())]):
            self.blocked.pop(job.id, None)
            if next(self._unplaced(job), None) is not None:
                with self._state.store.jobs.guard(job, "planning"):
                    self._mark_unschedulable(job, self._request_for(job))

    def _request_for(self, job: JobRecord) -> PlacementRequest:
        request = request_for(job, self.table.view.resources)
        if job.number != new_job.STAND_IN or self.table.view.local is None:
            return request
        # A client may send all its jobs to one replica, so favouring this replica's shard would load it unevenly.
        store = self._state.store
        owner = store.shards.owner(job.id) or ""
        return replace(request, shard=(owner, store.shards.owned_by(owner, store.nodes.names)))

    def _unplaced(self, job: JobRecord, among: Iterable[int] | None = None) -> Iterator[tuple[AttemptKey, int]]:
        """Yield (key, ordinal) for the revision's ready allocations that are neither in flight nor skipped."""
        in_flight = self._planner.tracker.of(job.id)
        ordinals = job.pending.ready() if among is None else among
        if job.rollout.surge and among is None:
            # Replicas come first. A surge allocation in the last place would wait for the replica that it keeps out.
            ordinals = sorted(ordinals)
        for ordinal in self._state.store.revisions.among(job, ordinals):
            if ordinal not in in_flight and ordinal not in self._successors:
                key = job.allocation(ordinal), next_attempt(job, self._state.store.attempts, ordinal)
                if key not in self._skip:
                    yield key, ordinal

    def _preempt(
        self, job: JobRecord, request: PlacementRequest, limit: int = 1, within: Sequence[DomainFilter] = ()
    ) -> Preemption | None:
        """Find victims whose capacity fits 1 to `limit` allocations of the job, or return None."""
        if job.spec.preemption == "Never" or not self._may_give_up:
            return None
        if self._state.store.placeholders.has_more_shared_than_lent(job):
            return None
        if not self._state.store.nodes.by_priority.any_below(job.spec.priority):
            return None
        self.budget -= _PREEMPTION_COST
        if self._fits_soon(job, request, within) or self._fits_on_awaited_node(job, request, within):
            return None
        with self._without_spare():
            preempted = find_preemption(
                self._state, self.table, job, request, self._stopping, self._protected, limit, within
            )
        if self._reserved:
            self.table.row_for(request)  # the caller's picker relies on its row being current
        if preempted is not None:
            self._stopping.update(dict.fromkeys(preempted.rows))
        return preempted

    def _without_spare(self) -> UndoScope:
        """Return a scope in which reservations claim their whole requests, as they do against a job that preempts."""
        scope = self._scope.nested()
        for reservation, assumptions in self._reserved:
            whole = self._request_for(reservation.job)
            reduced = [held for held in assumptions if id(held) in scope.withheld and held.request != whole]
            scope.lift(reduced)
            scope.assume(replace(held, request=whole) for held in reduced)
        return scope

    def _fits_soon(self, job: JobRecord, request: PlacementRequest, within: Sequence[DomainFilter]) -> bool:
        """Return whether affinity will admit the job to free capacity once the nominated allocations are placed.

        Reservations are not waited for, because they may take too long.
        """
        if not self._withheld or not (request.rules.pod_affinity.required or request.rules.spread):
            return False
        return NodePicker(self.table, job.id, request, within, self._still_reserved()).best(job.id) is not None

    def _fits_on_awaited_node(self, job: JobRecord, request: PlacementRequest, within: Sequence[DomainFilter]) -> bool:
        """Return whether the job has room on a node that is absent, but may return soon."""
        if not self._planner.awaited:
            return False
        view, cache = self.table.view, self.table.cache
        has_room = gang.fit_counts(request, cache.left, cache.gpus(), {}, {}) > 0
        usable = np.logical_and.reduce([self._awaited, view.ready, has_room, *filters.static_masks(view, request)])
        return any(all(rule.admits(slot) for rule in within) for slot in np.flatnonzero(usable).tolist())

    @cached_property
    def _awaited(self) -> Mask:
        return ~self._state.store.nodes.present(self._planner.awaited)

    def _victim_ids(self, preempted: Preemption) -> Victims:
        store = self._state.store
        return tuple((store.allocation_of(row), store.attempts.epoch[row]) for row in preempted.rows)

    def _skip_if_blocked(self, job: JobRecord) -> bool:
        """Return whether the job is known not to fit. If only its class was blocked, block the job too."""
        # Repacking may make room for several jobs of a class, but considers only those that were tried.
        cause = self._planner.blocked_evals.cause_of(job, by_class=not self._repacker.placed)
        if cause is not None:
            self._block(job, cause)
        return cause is not None

    def _mark_unschedulable(self, job: JobRecord, request: PlacementRequest) -> None:
        """Block a job that was tried and did not fit."""
        # Lower-priority placements in flight become possible victims once applied, although no capacity is freed.
        capacity_only = job.spec.priority <= self._lowest_in_flight_priority and self._needs_capacity_only(job, request)
        self._block(job, "full" if capacity_only else "held")

    def _block(self, job: JobRecord, cause: BlockCause) -> None:
        """Record that a job cannot be placed now, and charge the cycle for that."""
        if not self._may_give_up:
            return
        if cause != "foreign":
            self.blocked[job.id] = None
        # A stand-in says nothing about the stored job, which may preempt.
        if job.number == new_job.STAND_IN or not self._planner.blocked_evals.block(job, cause):
            return
        if cause != "foreign":
            self.failed[job.namespace] = None
        self._blocked_count += 1
        if self._blocked_count >= _BLOCKED_PER_CYCLE_MAX:
            self.budget = 0

    def _needs_capacity_only(self, job: JobRecord, request: PlacementRequest) -> bool:
        """Return whether only freed capacity can help the job, whatever happens to affinity and spread."""
        if request.ports or self.table.needs_hardware(request) or self._state.store.failures.repeated(job):
            return False
        if job.is_pinned or job.replaces or self._state.store.placeholders.has(job) or self._closed_nodes(job):
            return False
        if self._fits_on_awaited_node(job, request, ()):  # the loss of that node lets it preempt
            return False
        return not self.table.has_workload_rules(request) or lacks_capacity(
            self._state, self.table, job.spec.priority, request
        )

    @cached_property
    def _protected(self) -> ProtectedAttempts | None:
        """Attempts that disruption budgets protect. The state does not change during a cycle."""
        return self._state.store.budgets.protected()

    @cached_property
    def _lowest_in_flight_priority(self) -> int:
        return self._planner.tracker.lowest_priority()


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
    """Make plans against one state, and cache what does not change between cycles.

    The caches never affect a decision: a new planner makes the same plan, apart from `FAILED_CYCLES_MAX` and
    `MOVE_SEARCHES_MAX`.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.tracker = InFlightTracker(state)
        self.blocked_evals = BlockedEvals(state, self._blocked_stamp, self._equivalence_class)
        self.system_claims = SystemClaims()
        self.reserved_requests = ReservedRequests()
        self.searched_nominees: dict[str, None] = {}
        """The nominated allocations that found no other node. They are skipped until all others have been tried."""
        self._retries = 0
        """Counts the calls of `retry_all`."""
        self._ownership: Hashable = None
        self._failed_cycles = 0
        self._failed_namespaces: dict[str, None] = {}
        self._table: ScoreTable | None = None
        self._reserved: list[Reservation] = []
        self._nominated: tuple[int, Mapping[AttemptKey, Placement]] = (-1, NO_PLACEMENTS)
        """(log index, the nominations at that index)."""
        self._nominee_classes: dict[Hashable, JobRecord] = {}
        self._with_spread: dict[JobRecord, list[int]] = {}
        """The slots of those nominations whose jobs have spread constraints."""
        self._victims: tuple[int, dict[tuple[str, int], int | None]] = (-1, {})
        """(log index, the rows of in-flight victims by allocation and epoch at that index)."""
        self.awaited: Sequence[str] = ()
        self._skipped: Collection[AttemptKey] = ()
        self._present: tuple[object, Mask] = (None, np.zeros(0, dtype=bool))
        self.total_capacity: Amounts = {}  # the total capacity of all nodes

    def plan(
        self,
        now_ms: int,
        *,
        limit: int = PLACEMENTS_PER_CYCLE_MAX,
        absent: Sequence[str] = (),
        awaited: Sequence[str] = (),
        in_flight: Mapping[AttemptKey, Placement] = NO_PLACEMENTS,
        skip: Collection[AttemptKey] = (),
        owner: str = "",
        is_local: Callable[[str], bool] | None = None,
        ownership: Hashable = None,
    ) -> ProposedPlan:
        """Run one scheduling cycle over the allocations that are ready.

        Args:
            now_ms: Unix milliseconds. Decides which backoffs have ended.
            limit: The most placements in the plan.
            absent: Nodes without a live session. They get no placements.
            awaited: The absent nodes that may return soon. A job that has room on one of them does not preempt.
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
        self._ownership = ownership
        # A job may have been blocked only because its attempt was skipped, and no stamp shows the end of that.
        if awaited != self.awaited or any(key not in skip for key in self._skipped):
            self.retry_all()
        self.awaited, self._skipped = awaited, skip
        is_parking = self.blocked_evals.is_parking
        if not jobs.queue and not is_parking:
            return ProposedPlan((), (), more=False)
        nominated = self._nominations()
        if not nominated and not is_parking and self._is_idle(in_flight, skip, is_local):
            return ProposedPlan((), (), more=False)
        changes = self.tracker.changes
        table = self._synced_table(absent, owner, {**nominated, **in_flight} if nominated else in_flight, now_ms)
        reserved = self._reservations()
        self._refresh_system_claims(now_ms)
        # Syncing the cache has already used some of this turn of the event loop.
        limit = max(1, limit - (self.tracker.changes - changes) // _RETIRED_PER_DECISION)
        withheld = self._withheld(nominated, in_flight)
        cycle = SchedulingCycle(
            self,
            table,
            skip=skip,
            limit=limit,
            stopping=self._stopping_rows(in_flight),
            withheld=withheld,
            now_ms=now_ms,
        )
        self.blocked_evals.unpark()
        if len(self.state.store.holds.due_ms):
            self._order_by_due_time()
        left_out = self._failed_namespaces if self._failed_cycles >= FAILED_CYCLES_MAX else {}
        waiting = [placement for key, placement in nominated.items() if key not in in_flight]
        preempting = [key for key, placement in in_flight.items() if placement.victims is not None]
        cycle.run(waiting, preempting, reserved, is_local, left_out)
        if left_out or cycle.budget > 0:
            self._failed_cycles, self._failed_namespaces = 0, {}
        elif not cycle.placements:
            self._failed_cycles += 1
            self._failed_namespaces |= cycle.failed
        more = cycle.budget <= 0 or bool(left_out) or self.blocked_evals.can_unpark()
        more = more or not self.system_claims.is_complete or cycle.move_searches <= 0
        if cycle.move_searches > 0:
            self.searched_nominees.clear()
        return ProposedPlan(tuple(cycle.placements), tuple(cycle.blocked), more, self.state.store.shards.epoch)

    def plan_new_job(
        self,
        spec: ResolvedJob,
        now_ms: int,
        *,
        absent: Sequence[str] = (),
        in_flight: Mapping[AttemptKey, Placement] = NO_PLACEMENTS,
        owner: str = "",
        is_local: Callable[[str], bool] | None = None,
    ) -> ProposedPlan:
        """Plan a job that is about to be submitted. There are no placements if it must go through the queue.

        The arguments and errors are those of `plan`. See `scheduler.planner.new_job`.
        """
        store = self.state.store
        job = new_job.stand_in(store, spec)
        if job is None or any((job.allocation(ordinal), 1) in in_flight for ordinal in range(job.replicas)):
            return ProposedPlan((), (), more=False)
        store.jobs.promote(now_ms)
        nominated = self._nominations()
        table = self._synced_table(absent, owner, {**nominated, **in_flight} if nominated else in_flight, now_ms)
        reserved = self._reservations()
        self._refresh_system_claims(now_ms)
        withheld, limit = self._withheld(nominated, in_flight), new_job.DECISIONS_MAX
        cycle = SchedulingCycle(self, table, skip=(), limit=limit, stopping={}, withheld=withheld, now_ms=now_ms)
        cycle.schedule_new_job(job, reserved, is_local)
        if cycle.placements:
            self.tracker.new_jobs[job.id] = job
        return ProposedPlan(tuple(cycle.placements), (), more=False, ring_epoch=store.shards.epoch)

    def _order_by_due_time(self) -> None:
        """Move the jobs with a due time to the front of their queues, earliest first, as their bookings assume."""
        jobs, due_times = self.state.store.jobs, self.state.store.holds.due_ms
        for _, number in sorted(((due_ms, number) for number, due_ms in due_times.items()), reverse=True):
            jobs.queue.move_to_front(jobs.by_number[number].id)

    def retry_all(self) -> None:
        """Make all unschedulable jobs eligible for a retry."""
        self._retries += 1
        self.blocked_evals.expire()

    def _blocked_stamp(self, cause: BlockCause) -> Hashable:
        """Return a stamp that changes whenever jobs blocked for `cause` may have become schedulable."""
        store = self.state.store
        if cause == "foreign":
            return store.shards.epoch, self._ownership
        assert self._table is not None, "jobs are blocked only during a cycle"
        # A failed attempt must change none of these, or each cycle would trigger another.
        if cause == "full":
            return self._retries, store.jobs.unblock_events, self._table.cache.gains
        return self._retries, store.jobs.unblock_events, self._table.cache.state_version, self.tracker.changes

    def _equivalence_class(self, job: JobRecord) -> Hashable:
        """Return a key that is equal for jobs that fit on the same nodes."""
        spec, store = job.spec, self.state.store
        is_unique = (
            spec.gang
            or job.is_pinned
            or job.replaces
            or store.holds.has(job, ALL_KINDS)
            or store.placeholders.has(job)
            or job.number in store.holds.due_ms
            or store.jobs.depends_on_workloads(job)
            or self.nominated_with_spread(above=job)  # their constraints select by labels
            or store.uses_plugins(job)  # a plugin sees labels
            or store.failures.of(job)
            or (store.namespaces.has_quota(job.namespace) and not store.nodes.lost.keys().isdisjoint(job.per_node))
        )
        if is_unique:
            return job_key(job)
        fit = job.feasibility_key, job.needs_address
        admitting = self.admitting(job), self.system_claims.admitting(store, job)
        exemptions_from_holds = spec.estimate_ms, spec.is_available, admitting
        return job.namespace, spec.priority, spec.preemption, spec.profile, exemptions_from_holds, fit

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
                if job.rollout.queued or job.pending.ready_count() > len(in_flight) + len(skip):
                    return False
                for ordinal in job.pending.ready():
                    key = job.allocation(ordinal), next_attempt(job, self.state.store.attempts, ordinal)
                    if key not in in_flight and key not in skip:
                        return False
        return True

    def _nominations(self) -> Mapping[AttemptKey, Placement]:
        if self._nominated[0] != self.state.index:
            self._nominated = self.state.index, self.state.nominations()
            self._with_spread, self._nominee_classes = {}, {}
            store = self.state.store
            for placement in self._nominated[1].values():
                job, _ = store.locate_revision(placement.allocation)
                if job is None:
                    continue
                if not job.is_system and not job.replaces and not store.uses_plugins(job):
                    self._nominee_classes[job.feasibility_key, job.spec.priority] = job
                if job.spec.rules.spread and store.holds.has(job, (HoldKind.NOMINATION,)):
                    self._with_spread.setdefault(job, []).append(store.nodes.slot_of[placement.node])
        return self._nominated[1]

    def nominee_classes(self, priority: int) -> list[JobRecord]:
        """Return the nominated jobs of at least this priority that could use another node, one for each class."""
        return [job for job in self._nominee_classes.values() if job.spec.priority >= priority]

    def nominated_with_spread(self, *, above: JobRecord) -> list[tuple[JobRecord, list[int]]]:
        """Return the nominated jobs with spread constraints that outrank a job in its namespace, with their nodes."""
        return [
            (holder, slots)
            for holder, slots in self._with_spread.items()
            if holder.namespace == above.namespace and holder.spec.priority > above.spec.priority
        ]

    def _reservations(self) -> list[Reservation]:
        """Return the reservations. If one changed or lapsed, unschedulable jobs are retried."""
        reservations = self.state.store.holds.reservations()
        have_claims_changed = self.reserved_requests.refresh(self.state.store, reservations)
        if reservations != self._reserved or have_claims_changed:
            self._reserved = reservations
            self.retry_all()
        return reservations

    def _refresh_system_claims(self, now_ms: int) -> None:
        if self.system_claims.refresh(self.state.store, self.state.index, now_ms):
            self.retry_all()

    def admitting(self, job: JobRecord) -> tuple[int, ...]:
        """Return the numbers of the jobs whose reserved capacity this job may use. See `Precedence.admits_service`."""
        holders = (reservation.job for reservation in self._reserved if reservation.concerns(job.spec.pool))
        return tuple(holder.number for holder in holders if self.state.store.precedence.admits_service(job, holder))

    def _stopping_rows(self, in_flight: Mapping[AttemptKey, Placement]) -> dict[int, None]:
        """Return the rows of the live attempts whose preemption is in flight.

        A plan with an unknown outcome may stay in flight after its victims have ended.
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
        preempting = [key for key, placement in in_flight.items() if placement.victims is not None]
        keys = dict.fromkeys([*nominated, *preempting])
        return [entry for key in keys if (entry := self.tracker.get(key)) is not None]

    def _synced_table(
        self, absent: Sequence[str], owner: str, in_flight: Mapping[AttemptKey, Placement], now_ms: int
    ) -> ScoreTable:
        """Return the score table for the current state, with the in-flight placements assumed."""
        nodes = self.state.store.nodes
        presence_key = (nodes, len(nodes), tuple(absent))  # restoring a snapshot replaces the node table
        if self._present[0] != presence_key:
            self._present = presence_key, nodes.present(absent)
            self.retry_all()
        if (
            self._table is None
            or self._table.view.scorers != self.state.scorers(now_ms)
            or not self._sync(self._table, owner, in_flight)
        ):
            self._table = ScoreTable(self.state.cluster_view(absent, owner, now_ms))
            view = self._table.view
            self.total_capacity = total_capacity(view.resources, view.capacity, nodes.gpus.total(len(nodes)))
            self.tracker.clear()
            self.retry_all()
        self._table.set_gpu_demand(self.state.store.jobs.gpu_demand.sizes())
        for key, placement, job, ordinal in self.tracker.untracked(in_flight):
            slot = self.state.store.nodes.last_slot(placement.node)
            with self.state.store.jobs.guard(job, "planning"):
                request = request_for(job, self._table.view.resources)
                entry = self.tracker.beyond_own(InFlightPlacement(job.id, request, slot, job, ordinal, job.version))
                self._table.cache.assume(entry)
            self.tracker.add(key, entry)
        return self._table

    def _sync(self, table: ScoreTable, owner: str, in_flight: Mapping[AttemptKey, Placement]) -> bool:
        """Update the table incrementally. Return False if it must be rebuilt."""
        store, view = self.state.store, table.view
        has_same_inputs = (
            store.nodes.topology() is view.topology
            and store.jobs.workloads is view.workloads
            and (store.shards.owned_by(owner, store.nodes.names) if owner else None) is view.local
            and store.profiles.selected is view.profile_names
            and (view.gpus is None or store.nodes.gpu_pools() == view.gpu_pools)
            and self.state.load_scores is view.load_scores
        )
        nodes, retired = store.nodes, self.tracker.retire(in_flight)
        has_devices = view.gpus is not None or view.cpus
        untracked = self.tracker.untracked(in_flight) if has_devices else []
        if any(job.spec.gpu_thousandths or (job.exclusive_cpus and view.cpus) for _, _, job, _ in untracked):
            return False  # the free devices depend on the order of the assumptions
        return has_same_inputs and table.cache.sync(
            nodes.capacities, self._present[1], nodes.gpus.free(len(nodes)), retired
        )

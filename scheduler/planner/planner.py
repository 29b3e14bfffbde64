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
    hold       capacity that the state sets aside for a pending allocation (`scheduler.state.holds` lists the kinds)
    nominated  of an allocation: it has a hold on a node, and waits for the victims of its preemption to exit
    assume     subtract a placement or a hold from the cached free capacity, so that the next decision sees it
    lift       take an assumption back for a while, to lend held capacity to a job that may use it
    withheld   of an assumption: it takes capacity, but nothing will run there yet, so it satisfies no pod affinity

A cycle:

1. Syncs the cache with the state, and assumes the nominations and the placements that are still in flight.
2. Finds the nominated allocations whose victims have exited.
3. Goes through the priorities, highest first. A hold does not bind higher priorities, so it counts only once the cycle
   reaches its own (`scheduler.state.holds`). The allocations of step 2 are placed then. Other nominated allocations get
   the first look at nodes that have become free, and system jobs get the first turn (`system_claims`).
4. Within a priority, lets namespaces take turns by their shares (`drf`), and their jobs in rotation. For each
   allocation, it picks a node, or else victims (`preemption`), and assumes the result. If there are neither, the job is
   skipped until the cluster changes (`blocked`). It does not hold up the jobs behind it.
5. On a small cluster, rearranges its own placements if that makes more of them fit (`repack`).

Step 4 starts in `_schedule_job`, and has four variants. Read `_place_allocations` first: it is the ordinary one.
`_place_gang` places all members or none. `_place_pinned` is for allocations that are bound to a node, for example by a
local volume. `_place_holders` is for allocations whose capacity is held while they restart.

The update of a large job has too many restart holds to read in every cycle. Its replacements get cycles of their own,
which consist of step 1 and `schedule_replacements` (`large_updates`).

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
from functools import cached_property
from itertools import chain
from operator import add
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.assume_cache import Assumption
from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.inputs import PlacementRequest
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.engine.rules.domain_counts import DomainFilter
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.rules.topology_spread import hard, selects
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.selection import NodePicker
from scheduler.engine.usage import total_capacity
from scheduler.model.choices import RECORDED_PER_JOB, Choice, Rule
from scheduler.model.commands import Placement
from scheduler.model.types import ResolvedJob
from scheduler.planner import gang, large_updates, new_job
from scheduler.planner.addresses import FreeAddresses
from scheduler.planner.blocked import LONG_QUEUE_JOBS, BlockCause, BlockedEvals, job_key
from scheduler.planner.drf import NamespaceShares, namespace_turns
from scheduler.planner.inflight import AttemptKey, InFlightPlacement, InFlightTracker
from scheduler.planner.nominations import LowerNominations
from scheduler.planner.preemption import PRIORITY_LOWEST, Preemption, find_preemption, lacks_capacity, within_reach
from scheduler.planner.repack import Repacker
from scheduler.planner.reservations import ReservedRequests
from scheduler.planner.restart_holds import WithheldRestarts
from scheduler.planner.system_claims import SystemClaims
from scheduler.planner.undo import UndoScope
from scheduler.state import lost_quota
from scheduler.state.apply.placement.preemption import available_for
from scheduler.state.cluster_state import ClusterState
from scheduler.state.evaluations import next_attempt
from scheduler.state.holds import ALL_KINDS, HoldKind, Reservation, RestartHold, precedes_later_nominations
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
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
        avoided: Sequence[int] = (),
        assumes_restarts: bool = True,
    ) -> None:
        self._now_ms = now_ms
        self._avoided = avoided
        """See `new_job.nodes_to_avoid`."""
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
        restart_holds = planner.restart_holds() if assumes_restarts else {}
        self.restarts = WithheldRestarts(planner.state.store, self._scope, planner.tracker, restart_holds)
        self._lower_nominations = LowerNominations(self._scope, planner.tracker)
        self._admitted: dict[int, list[tuple[JobRecord, list[Placement]]]] = {}
        """By priority, the nominated allocations and gangs whose victims have exited."""
        self._planned_slots: dict[int, None] = {}
        self._planned_namespaces: dict[str, None] = {}
        """Where this cycle has chosen a node for an allocation."""
        self._nominees: dict[int, dict[JobRecord, list[Placement]]] = {}
        """By priority and job, the nominations that still wait for their victims."""
        self._nominated_later: dict[str, tuple[int, ...]] = {}
        """By nominated allocation, the amounts of the nominations on its node that it need not wait for."""
        self._foreign_nominees: dict[str, None] = {}
        """The nominated jobs that another replica plans."""
        self._without_free_node: dict[Hashable, None] = {}
        """The feasibility keys of the nominated jobs for which no node has room."""
        self._heirs: dict[int, None] = {}
        """If the current job's namespace is at its quota, the only ordinals that its turn may place."""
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
        self._note_later_nominations(nominated)
        for placement in nominated:
            job, ordinal = self._state.store.locate_revision(placement.allocation)
            if job is None:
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

    def _note_later_nominations(self, nominated: Sequence[Placement]) -> None:
        """Fill in `_nominated_later`. The nominations of each node are given in order of precedence."""
        by_slot: dict[int, tuple[int, ...]] = {}
        below_priority: dict[tuple[int, int], tuple[int, ...] | None] = {}
        for placement in reversed(nominated):
            entry = self._planner.tracker.get((placement.allocation, placement.attempt))
            if entry is None:
                continue
            later = by_slot.get(entry.slot)
            lower = below_priority.setdefault((entry.slot, entry.record.spec.priority), later)
            overtaken = lower if entry.record.spec.gang else later
            if overtaken is not None and precedes_later_nominations(entry.record):
                self._nominated_later[placement.allocation] = overtaken
            by_slot[entry.slot] = entry.request.need if later is None else tuple(map(add, later, entry.request.need))

    def _note_nominees(self, job: JobRecord, nominated: Sequence[Placement]) -> None:
        if not job.is_system:
            self._nominees.setdefault(job.spec.priority, {}).setdefault(job, []).extend(nominated)

    def _note_foreign_nominee(self, job: JobRecord, placement: Placement) -> None:
        """Prepare to leave a free node to another replica's nominated job.

        Other jobs win a node back from a lower priority by preemption, but a nominated job does not preempt again.
        """
        has_peers = self.table.view.local is not None  # nobody else plans in a fork or a dry run
        if has_peers and _has_built_in_profile(self._state.store, job):  # this replica may lack the plugin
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
            if not untried or job.feasibility_key in self._without_free_node:
                continue
            budget, placed_before = self.budget, len(self.placements)
            with self._state.store.jobs.guard(job, "planning"):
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
        with self._backfilling(job, [entry.slot for entry in entries.values() if job.spec.gang]) as scope:
            if lacks_capacity(self._state, self.table, PRIORITY_LOWEST, request):
                if not (self._reserved or self._booked_slots) and _has_built_in_profile(self._state.store, job):
                    self._without_free_node[job.feasibility_key] = None
                return
            if job.id in self._foreign_nominees and all(self._victims_have_exited(job, own) for own in nominated):
                return
            count, held = len(entries) if job.spec.gang else 1, self.restarts.quota_held_against(job)
            ordinals = [entry.ordinal for entry in entries.values()]
            held = lost_quota.credit(job, self._state.store.attempts, ordinals[:count], held)
            if self._state.store.namespaces.shortfalls(job.namespace, job.usage, count, held=held):
                return
            if job.spec.gang:
                self._move_gang(job, entries, scope)
                return
            # Only volumes, affinity and spread can let one allocation go where another cannot.
            are_alike = not (job.is_pinned or self.table.has_workload_rules(request))
            budget = self.budget
            for key, entry in entries.items():
                if self._move_allocation(key, entry):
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
            rule = store.volumes.rule(claims_of(job.spec.workload, nomination.ordinal))
            usable &= filters.volumes_mask(
                self.table.view, replace(rule, node=rule.node or node_of_sharers(store, job))
            )
        # The nomination is hidden from affinity rather than lifted: that would reorder the GPUs and CPUs of its node.
        others = [assumption for assumption in self._withheld if assumption is not nomination]
        with store.jobs.workloads.without(job.id, nomination.slot):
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
        entry = InFlightPlacement(job.id, request, slot, job, nomination.ordinal, job.version)
        self.table.cache.assume(entry)
        self._add(key, entry, choice)
        return True

    def _move_gang(self, job: JobRecord, nominations: Mapping[AttemptKey, InFlightPlacement], loan: UndoScope) -> None:
        """Place a nominated gang if all members fit now, on any mix of its own nodes and others."""
        ordinals = [nomination.ordinal for nomination in nominations.values()]
        if len(nominations) < len(job.pending) or not self._shares.charge_nominated(job, ordinals):
            return
        slots = [nomination.slot for nomination in nominations.values()]
        loan.lift(assumption for assumption in self._still_reserved() if assumption.slot in slots)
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
        return (
            all(self._victims_have_exited(job, placement) for placement in nominated)
            and self._has_hardware(job, nominated)
            and not self._waits_beside_holds(job, nominated)
            and self._shares.charge_nominated(job, ordinals)
        )

    def _victims_have_exited(self, job: JobRecord, placement: Placement) -> bool:
        """Return whether a nominated placement fits now that its victims may have exited."""
        nodes = self._state.store.nodes
        slot = nodes.slot_of[placement.node]
        with self._state.store.jobs.guard(job, "planning"):
            taken = any(slot in nodes.port_holders.get(port, ()) for port in job.ports)
            cache, later = self.table.cache, self._nominated_later.get(placement.allocation)
            fits = cache.is_within_capacity(slot) if later is None else bool((cache.left[:, slot] + later >= 0).all())
            fits = fits or self._fits_in_own_place(job, placement)
            return not taken and fits and not self._violates_constraints(job, slot)

    def _fits_in_own_place(self, job: JobRecord, placement: Placement) -> bool:
        """Return whether a nominated replacement fits on its held node, where other nominations may still wait."""
        store = self._state.store
        slot, ordinal = store.nodes.slot_of[placement.node], store.locate(placement.allocation)[1]
        if not any(hold.is_for(job, ordinal) for hold in self._planner.restart_holds().get(slot, ())):
            return False
        nominees = [holder for holder, _ in store.holds.nominations_on(slot)]
        has_unapplied = self._planner.tracker.on_node.get(slot, 0) > len(nominees)
        admitted = (placements for jobs in self._admitted.values() for _, placements in jobs)
        if has_unapplied or any(planned.node == placement.node for planned in chain.from_iterable(admitted)):
            return False  # the state does not show those placements yet
        count = nominees.count(job) if job.spec.gang else 1
        free = store.holds.available_to(job, ordinal, slot, self._now_ms, count=count)
        return free.check(job, count) is None

    def _has_hardware(self, job: JobRecord, nominated: Sequence[Placement]) -> bool:
        """Return whether apply would find the exclusive CPUs and aligned GPUs of an allocation or gang free."""
        store = self._state.store
        if not ((job.exclusive_cpus and store.nodes.cpus.pools) or (job.spec.gpu_thousandths and store.nodes.numa)):
            return True
        members = Counter(placement.node for placement in nominated)
        for placement in nominated:
            # On a node with restart holds, waiting for CPUs could deadlock: the restarting allocation may be waiting
            # for the CPUs of this nomination. There, `_waits_beside_holds` waits only for the victims. If the CPUs
            # still do not suffice, apply rejects the placement and drops the nomination.
            if store.nodes.slot_of[placement.node] in self._planner.restart_holds():
                continue
            free = available_for(store, job, store.locate(placement.allocation)[1], placement)
            if free.check_hardware(job, members[placement.node]) is not None:
                return False
        return True

    def _waits_beside_holds(self, job: JobRecord, nominated: Sequence[Placement]) -> bool:
        """Return whether a nomination must wait for more victims to exit because its node also has restart holds.

        The cycle has not assumed the restart holds yet, so this asks the state instead of the cache.
        """
        store, members = self._state.store, Counter(placement.node for placement in nominated)
        for placement in nominated:
            slot = store.nodes.slot_of[placement.node]
            if slot not in self._planner.restart_holds():
                continue
            is_clearing = any(store.attempts.stop_index[row] for row in store.nodes.rows[slot])
            free = available_for(store, job, store.locate(placement.allocation)[1], placement)
            if (is_clearing or store.is_being_vacated(slot)) and free.check(job, members[placement.node]):
                return True
        return False

    def _violates_constraints(self, job: JobRecord, slot: int) -> bool:
        """Return whether a workload that is still stopping keeps the job off a node by affinity or spread rules."""
        store, view = self._state.store, self.table.view
        is_clearing = any(store.attempts.stop_index[row] for row in store.nodes.rows[slot])
        if not is_clearing or not store.jobs.depends_on_workloads(job):
            return False
        with store.jobs.workloads.assuming(None):  # do not count the job's own assumed allocation
            return not filters.passes_workload_filters(view, self._request_for(job), slot)

    def _schedule_priority(
        self, priority: int, is_local: Callable[[str], bool] | None, left_out: Collection[str] = ()
    ) -> None:
        """Let the namespaces of one priority, and their jobs, take turns until nothing more can be placed."""
        jobs, shares = self._state.store.jobs, self._shares
        self.restarts.reach(priority)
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
            self.restarts.reach(job.spec.priority)
            self._schedule_job(job, limit=job.replicas, share_limit=None, movable=False)

    def schedule_replacements(self, job: JobRecord) -> None:
        """Place the replacements of a large update that fit beside all holds. See `large_updates`."""
        with self._state.store.jobs.guard(job, "planning"), self.table.cache.counting_assumed(), self._scope:
            quota_left = self._shares.quota_left(job, self._quota_held_against(job))
            has_quota = quota_left is None or quota_left >= self.budget
            if has_quota and self._planner.blocked_evals.cause_of(job) is None:
                self._place_replacements(job)

    def _place_replacements(self, job: JobRecord) -> None:
        store, request, picker = self._state.store, self._request_for(job), None
        excluded, closed = self._state.excluded_nodes(job), self._closed_nodes(job)
        if (claimed := self._room_beside_system_jobs(job)) is not None:  # the room there depends on the holds
            closed += claimed[0].tolist()
        held: list[int] = []  # the nodes that turned out to have room for their holders at most
        for key, ordinal in self._unplaced(job, large_updates.replacements(store, job)):
            if self.budget <= 0:
                return
            if picker is None:
                open_nodes = gang.excluding(self.table, [*closed, *held])
                picker = NodePicker(self.table, job.id, request, open_nodes, self._withheld)
            penalties = self._penalties(job, ordinal)
            slot = picker.least_penalized(key[0], penalties, excluded)
            self.budget -= picker.cost
            if slot is not None and not self._fits_beside_holds(job, ordinal, slot):
                held.append(slot)
                slot = None
            choice = self._choice("score", picker, ordinal, slot, penalties)
            if slot is None:
                picker, slot, choice = None, self._own_node(job, ordinal, [*closed, *penalties]), Choice("held")
                if slot is None:
                    continue
            entry = InFlightPlacement(job.id, request, slot, job, ordinal, job.version)
            (picker or self.table.cache).assume(entry)
            self._add(key, entry, choice)
            if self._is_used_up(job, slot):
                closed.append(slot)
                picker = None

    def _own_node(self, job: JobRecord, ordinal: int, closed: Collection[int]) -> int | None:
        """Return the node of an allocation's restart hold, if it passes the filters and fits beside the other holds."""
        hold = self._state.store.holds.restart_of(job, ordinal)
        if hold is None or hold.slot in closed or not self._fits_beside_holds(job, ordinal, hold.slot):
            return None
        within = [gang.only(self.table, np.arange(len(self.table.view)) == hold.slot)]
        picker = NodePicker(self.table, job.id, self._request_for(job), within, self._withheld)
        self.budget -= picker.setup_cost
        return picker.best(job.allocation(ordinal))

    def _fits_beside_holds(self, job: JobRecord, ordinal: int, slot: int) -> bool:
        store, tracker = self._state.store, self._planner.tracker
        return large_updates.fits_beside_holds(store, self.table.cache, tracker, job, ordinal, slot)

    def _awaits_turn(self, job: JobRecord) -> bool:
        """Return whether a queued job has allocations that the next cycle would try to place."""
        if self._planner.blocked_evals.cause_of(job) is not None or next(self._unplaced(job), None) is None:
            return False
        quota_left = self._shares.quota_left(job)
        return quota_left is None or quota_left > 0 or bool(self._shares.affordable_heirs(job, {}, 1))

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
        self.restarts.reach(job.spec.priority)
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
        """Return the assumptions of the reservations that are not lent to the current job."""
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
        if shared := self.restarts.shared_slots(job):
            with self.restarts.lending_shared(job), self._scope.nested() as scope:
                scope.lift(assumption for assumption in self._still_reserved() if assumption.slot in shared)
                self._take_turn(job, limit, share_limit, movable=False)
        else:
            self._take_turn(job, limit, share_limit, movable=movable)

    def _take_turn(self, job: JobRecord, limit: int, share_limit: int | None, *, movable: bool) -> None:
        if self.restarts.of(job) and not job.spec.gang and self._place_holders(job, limit):
            return
        quota_left = self._shares.quota_left(job, self._quota_held_against(job))
        placed_before = len(self.placements)
        if quota_left is not None and quota_left < (job.pending.ready_count() if job.spec.gang else 1):
            self._heirs = self._shares.affordable_heirs(job, self._quota_held_against(job), limit)
            quota_left = len(self._heirs)
            if not quota_left:
                self._block(job, "held")
                return
        if not job.spec.gang:
            limit = min(limit, self.budget if share_limit is None else self._shares.count_until(share_limit, job))
            limit = min(limit, self.budget if quota_left is None else min(quota_left, self.budget))
        # Whether booked or reserved capacity is free depends on the job. Repacking would not take that into account.
        if job.spec.gang and self.restarts.of(job):
            self._place_held_gang(job)
        elif (job.spec.ordered or self._heirs) and self.restarts.of(job):
            passed_on = {hold.slot: None for hold in self.restarts.of(job).values() if hold.lacks_quota}
            with self._backfilling(job, passed_on), self._scope.nested() as scope:
                scope.lift(self.restarts.shared_within(job))
                scope.lift(assumption for assumption in self._still_reserved() if assumption.slot in passed_on)
                self._place(job, limit, movable=False)
        elif self._booked_slots or (self._reserved and job.spec.estimate_ms) or self._planner.admitting(job):
            with self._backfilling(job):
                self._place(job, limit, movable=False)
        else:
            self._place(job, limit, movable=movable and quota_left is None)
        self._shares.charge(job, len(self.placements) - placed_before)
        if self._heirs:
            self._heirs = {}
            self._shares.recount()

    def _quota_held_against(self, job: JobRecord) -> Amounts:
        """Return the quota that the job must leave to restart holds, and to system jobs that any replica can place."""
        store, planner, held = self._state.store, self._planner, self.restarts.quota_held_against(job)
        inherits_quota = (job.spec.gang or job.spec.ordered) and self.restarts.of(job)
        if inherits_quota or not store.namespaces.has_quota(job.namespace):
            return held
        claimed = planner.system_claims.quota_against(store, job, planner.tracker.of, self.table.view.present)
        return Counter(held) + claimed

    def _place_holders(self, job: JobRecord, limit: int) -> bool:
        """Place up to `limit` ready allocations that have a restart hold. Return whether any was placed."""
        store, before = self._state.store, len(self.placements)
        ready = [hold for hold in self.restarts.of(job).values() if job.pending.is_ready(hold.ordinal)]
        closed = self.restarts.closed_to(job, is_holder=True) if ready and not job.is_system else []
        held_quota: dict[Hashable, Amounts] = {}  # it differs only by how the holder grows
        failed_slots: dict[int, None] = {}
        for hold in ready:
            key = job.allocation(hold.ordinal), next_attempt(job, store.attempts, hold.ordinal)
            growth = hold.grows, *hold.inherited.usage.items()
            if growth not in held_quota:
                held_quota[growth] = self.restarts.quota_held_against(job, hold)
            if key in self._skip or self._shares.quota_left(job, held_quota[growth]) == 0:
                continue
            if failed_slots and not hold.is_tied:
                # The rest of the cluster has no room for the job, so only this holder's own node could help.
                is_untried = hold.slot != NONE and hold.slot not in failed_slots
                if not (is_untried and store.restart_holds.fits_without(job, hold.slot, job.spec.priority - 1)):
                    continue
            budget = self.budget
            if not self._place_holder(key, hold, closed):
                self.budget = budget  # the ordinary attempt that follows must get far enough to block the job
                failed_slots[hold.slot] = None
            elif len(self.placements) - before >= limit or self.budget <= 0:
                break
        return len(self.placements) > before

    def _place_holder(self, key: AttemptKey, hold: RestartHold, closed: list[int]) -> bool:
        """Place an allocation that has a restart hold, and return whether it fitted.

        The held capacity is lent to it for this decision. It may still choose another node that is not `closed`,
        unless it is tied to the held one.
        """
        job, request, victims = hold.job, self._request_for(hold.job), None
        # A reservation for a higher priority takes over the capacity, unless the holder can run nowhere else.
        rivals = (reservation.job for reservation, _ in self._reserved if reservation.concerns(job.spec.pool))
        is_outranked = any(rival.spec.priority > job.spec.priority for rival in rivals)
        yields_to_reservation = is_outranked and not job.is_pinned
        may_change_node = not (hold.is_tied or job.is_system)
        usable = np.full(len(self.table.view), may_change_node)
        usable[[*closed, *self._left_to_system_jobs(job)]] = False
        if hold.slot != NONE:
            usable[hold.slot] = True
        elif not may_change_node:  # it has kept only its quota, but may still get its node by preemption
            usable[self._state.store.attempts.node[job.newest_row(hold.ordinal)]] = True
        usable[[*self._addresses.exhausted(job), *self._without_ports(job), *self._held_for_spread(job)]] = False
        within, excluded = [gang.only(self.table, usable)], self._state.excluded_nodes(job)
        with self._backfilling(job, (hold.slot,)), self._scope.nested() as scope:
            self.restarts.lend(hold, scope)
            behind = self._nominations_behind(hold)
            scope.lift(behind)
            if not (yields_to_reservation or self._state.store.holds.grows_into_reservation(hold)):
                scope.lift(assumption for assumption in self._still_reserved() if assumption.slot == hold.slot)
            picker = NodePicker(self.table, job.id, request, within, self._withheld)
            penalties = self._penalties(job, hold.ordinal)
            slot = picker.least_penalized(key[0], penalties, excluded)
            rule: Rule = "score" if may_change_node else "system" if job.is_system else "held"
            choice = self._choice(rule, picker, hold.ordinal, slot, penalties)
            self.budget -= picker.setup_cost + picker.cost + self.restarts.cost_of(hold)
            if slot is None and not behind:  # a placement that preempts must respect all nominations
                preempted = self._preempt(job, request, within=[*within, *gang.excluding(self.table, excluded)])
                if preempted is not None:
                    slot, victims = preempted.slot, self._victim_ids(preempted)
        if slot is None:
            return False
        entry = InFlightPlacement(job.id, request, slot, job, hold.ordinal, job.version)
        self.table.cache.assume(entry)
        self._add(key, entry, choice, victims)
        self._shares.charge(job, 1)
        return True

    def _nominations_behind(self, hold: RestartHold, count: int = 1) -> list[Assumption]:
        """Return the nominations that must not delay `count` holders whose places on one node are free."""
        store, job, slot = self._state.store, hold.job, hold.slot
        if not hold.fits or not store.holds.nominations_on(slot):
            return []
        stopping = [row for row in sorted(store.nodes.rows[slot]) if store.attempts.stop_index[row]]
        # On a node that is being vacated, it must also fit beside the nominations, or the moves would be in vain.
        for victims in (None, stopping) if store.is_being_vacated(slot) else (None,):
            free = store.holds.available_to(job, hold.ordinal, slot, self._now_ms, victims=victims, count=count)
            if free.check(job, count) is not None:
                return []
        nominations = (entry for entry in self._withheld if isinstance(entry, InFlightPlacement) and entry.slot == slot)
        return [entry for entry in nominations if entry.record.spec.priority <= job.spec.priority]

    def _place_held_gang(self, job: JobRecord) -> None:
        """Like `_place_gang`, with the capacity that is held for the members. They may still choose other nodes."""
        holds = list(self.restarts.of(job).values())
        by_slot = {hold.slot: hold for hold in holds}
        store = self._state.store
        exempt = {slot: None for slot, hold in by_slot.items() if not store.holds.grows_into_reservation(hold)}
        with self._backfilling(job, by_slot), self._scope.nested() as scope:
            scope.lift(assumption for assumption in self._still_reserved() if assumption.slot in exempt)
            for hold in by_slot.values():
                self.restarts.lend(hold, scope)
            self._place_gang(job)
        for hold in holds:
            if hold.ordinal in self._planner.tracker.of(job.id):
                self.restarts.note_placed(job, hold.ordinal)

    def _penalties(self, job: JobRecord, ordinal: int) -> Mapping[int, int]:
        store = self._state.store
        penalties = self.restarts.with_penalties(store.failures.penalties(job, ordinal))
        if not (store.jobs.pending_system or self._lower_nominations.slots):
            return penalties
        # A node on which a system job or a lower priority collects capacity looks emptiest, but is the last resort.
        lent = dict.fromkeys([*self._planner.system_claims.lent_slots(store, job), *self._lower_nominations.slots], 1)
        if hold := self.restarts.of(job).get(ordinal):
            lent.pop(hold.slot, None)
        self.budget -= len(lent) // _PENALTIES_PER_DECISION
        return {**lent, **penalties}

    def _place(self, job: JobRecord, limit: int, *, movable: bool) -> None:
        if job.spec.gang:
            self._place_gang(job)
        elif job.is_pinned:
            self._place_pinned(job, limit)
        else:
            self._place_allocations(job, limit, movable=movable)

    def _backfilling(self, job: JobRecord, held_slots: Collection[int] = ()) -> UndoScope:
        """Return a scope in which the cache shows the free capacity as it is for this job.

        The job loses the booked capacity that it would still be using when the booking starts. It gains the reserved
        capacity that it may backfill. Bookings on `held_slots`, where the job has restart holds, do not count.
        """
        scope = self._scope.nested()
        exempt = dict.fromkeys(held_slots) | self.restarts.shared_slots(job)
        scope.assume(assumption for assumption in self._booked_against(job) if assumption.slot not in exempt)
        for reservation, assumptions in self._reserved:
            if self._state.store.holds.may_backfill(job, reservation, self._now_ms):
                scope.lift(assumption for assumption in assumptions if id(assumption) in scope.withheld)
        return scope

    def _booked_against(self, job: JobRecord) -> list[Assumption]:
        """Return assumptions for the booked capacity that the job may not use, on the nodes where that matters."""
        store, tracker = self._state.store, self._planner.tracker
        slots, holds = self._booked_slots, store.holds
        if not slots:
            return []
        may_preempt = job.spec.preemption != "Never" and store.nodes.by_priority.any_below(job.spec.priority)
        if not (may_preempt or self._reserved or self.restarts.of(job)):
            # Nothing can free more capacity during this turn, so only the nodes that have room now matter.
            room = gang.fit_counts(self._request_for(job), self.table.cache.left, self.table.cache.gpus(), {}, {})
            if room.sum() < (job.pending.ready_count() if job.spec.gang else 1):
                return []
            slots = [slot for slot in slots if room.item(slot)]
        outranks = holds.outranking(job)

        def must_respect(number: int) -> bool:
            holder = store.jobs.by_number[number]
            # A holder whose pending allocations are all in flight is assumed already, and must not count twice.
            return outranks(number) and not 0 < len(holder.pending) <= len(tracker.of(holder.id))

        assumptions = []
        for slot in slots:
            for claim in holds.booked_against(job, slot, self._now_ms, must_respect):
                request = PlacementRequest(
                    "",
                    claim.amounts,
                    claim.ports,
                    gpu_thousandths=claim.gpu_thousandths,
                    exclusive_cpus=claim.exclusive_cpus,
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
        movable = movable and not (open_nodes or self.restarts.of(job) or self._room_beside_system_jobs(job))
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
        held = [*self._held_for_spread(job), *self.restarts.closed_to(job), *self._avoided]
        return [*self._addresses.exhausted(job), *self._without_ports(job), *self._left_to_system_jobs(job), *held]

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
        """Return the nodes on which system jobs go before the job, and how many of its allocations fit beside them."""
        claimed = self._planner.system_claims.against(self._state.store, job, self._planner.tracker.of, slot)
        if claimed is None:
            return None
        left = self.table.cache.left.take(claimed.slots, axis=1) - claimed.amounts
        amounts_only = PlacementRequest("", self._request_for(job).need)
        counts = np.where(claimed.is_closed, 0, gang.fit_counts(amounts_only, left, None, {}, {}))
        if job.spec.gpu_thousandths or job.exclusive_cpus:
            claimed.limit_by_hardware(counts, self._request_for(job).hardware, self.table.cache)
        # Its own holds come first. `_place_holder` sees to those that belong to a single allocation.
        own = Counter[int]()
        for kind in (HoldKind.BOOKING, HoldKind.NOMINATION, HoldKind.RESTART) if job.spec.gang else (HoldKind.BOOKING,):
            holds = self._state.store.holds.of(job.number, kind)
            own |= Counter(hold.slot for hold in holds for _ in range(hold.count))
        for position in np.flatnonzero(np.isin(claimed.slots, list(own))) if own else ():
            own_slot = claimed.slots.item(position)
            planned = self.table.cache.peers(job.id).get(own_slot, 0)
            counts[position] = max(counts[position], own[own_slot] - planned)
        if shared := self.restarts.shared_slots(job):
            counts[np.isin(claimed.slots, list(shared))] = len(job.pending)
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
        store, request = self._state.store, self._request_for(job)
        placed = 0
        failed_nodes: dict[str, None] = {}  # the empty name stands for allocations that may use any node
        # Ruling out nodes in one step keeps those that are full from using up the budget of every cycle.
        priority = PRIORITY_LOWEST if job.spec.preemption == "Never" else job.spec.priority
        usable = within_reach(self._state, self.table, priority, request).copy()
        usable[self._closed_nodes(job)] = False
        any_usable = usable.any()
        shared_node = node_of_sharers(store, job)
        ordinals = None
        if job.is_system:  # it may wait on thousands of nodes, of which few are usable
            usable_slots = dict.fromkeys(np.flatnonzero(usable).tolist())
            ordinals = [ordinal for ordinal in job.pending.ready() if job.system_slots[ordinal] in usable_slots]
        for key, ordinal in self._unplaced(job, ordinals) if any_usable else ():
            rule = store.volumes.rule(claims_of(job.spec.workload, ordinal))
            if job.is_system:
                rule = replace(rule, node=store.nodes.names[job.system_slots[ordinal]])
            elif not rule.node:
                rule = replace(rule, node=shared_node)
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
        if self._place_before_nominations(job, keys):
            return
        if not self._place_members(job, keys, self._addresses.for_gang(job), preempts=True):
            self._mark_unschedulable(job, request)

    def _place_before_nominations(self, job: JobRecord, keys: dict[int, AttemptKey]) -> bool:
        """Try to return a gang to places that are free beside waiting nominations. Return whether it worked."""
        holds = [hold for hold in self.restarts.of(job).values() if hold.fits]
        places = Counter(hold.slot for hold in holds)
        by_slot = {hold.slot: hold for hold in holds}
        behind = {slot: self._nominations_behind(hold, places[slot]) for slot, hold in by_slot.items()}
        if not any(behind.values()):
            return False
        room = self._addresses.for_gang(job)
        with self._scope.nested() as scope:
            for slot, nominations in behind.items():
                if nominations:
                    scope.lift(nominations)
                    room[slot] = min(room[slot], places[slot])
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
        addresses[[*self._without_ports(job), *self._held_for_spread(job), *self.restarts.closed_to(job)]] = 0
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
        for entry, key, leaving in zip(found, keys.values(), victims, strict=True):
            # An empty tuple of victims nominates a member, so that it waits for the members that do preempt.
            self._add(key, entry, choices.get(entry.ordinal), leaving if any(victims) else None)
        return True

    def _choice(
        self, rule: Rule, picker: NodePicker, ordinal: int, slot: int | None, penalties: Mapping[int, int]
    ) -> Choice | None:
        """Return the record of a pick that is not assumed yet, or None if it gets none."""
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
        if entry.job in self._foreign_nominees:
            self._scope.adopt(entry)
            self._scope.mark_withheld([entry])
            return
        self._planner.tracker.add(key, entry)
        self._planner.blocked_evals.expire()  # it may satisfy the affinity of a blocked job
        self._addresses.note_placed(entry.slot)
        self._planned_slots[entry.slot] = self._planned_namespaces[entry.record.namespace] = None
        if not entry.record.spec.gang:  # a gang's holds are still lent; see `_place_held_gang`
            self.restarts.note_placed(entry.record, entry.ordinal, entry.slot)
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
            if ordinal not in in_flight and (not self._heirs or ordinal in self._heirs):
                key = job.allocation(ordinal), next_attempt(job, self._state.store.attempts, ordinal)
                if key not in self._skip:
                    yield key, ordinal

    def _preempt(
        self, job: JobRecord, request: PlacementRequest, limit: int = 1, within: Sequence[DomainFilter] = ()
    ) -> Preemption | None:
        """Find victims whose capacity fits 1 to `limit` allocations of the job, or return None."""
        if job.spec.preemption == "Never":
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
        """Return whether the job has room or a restart hold on a node that is absent, but may return soon."""
        if not self._planner.awaited:
            return False
        view, cache = self.table.view, self.table.cache
        has_room = gang.fit_counts(request, cache.left, cache.gpus(), {}, {}) > 0
        for hold in self.restarts.of(job).values():
            if hold.fits and job.pending.is_ready(hold.ordinal):
                has_room[hold.slot] = True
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
        if job.is_pinned or self.restarts.of(job) or self._closed_nodes(job):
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

    The caches never affect a decision: a new planner makes the same plan, apart from `FAILED_CYCLES_MAX`,
    `MOVE_SEARCHES_MAX` and `large_updates.CYCLES_MAX`.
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
        self._update_cycles = 0
        """The cycles for large updates since the last ordinary cycle."""
        self._failed_cycles = 0
        self._failed_namespaces: dict[str, None] = {}
        self._table: ScoreTable | None = None
        self._reserved: list[Reservation] = []
        self._nominated: tuple[int, Mapping[AttemptKey, Placement]] = (-1, NO_PLACEMENTS)
        """(log index, the nominations at that index)."""
        self._nominee_classes: dict[Hashable, JobRecord] = {}
        self._with_spread: dict[JobRecord, list[int]] = {}
        """The slots of those nominations whose jobs have spread constraints."""
        self._restart_holds: tuple[int, dict[int, list[RestartHold]]] = (-1, {})
        """(log index, the restart holds in force at that index)."""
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
        if updated := large_updates.next_job(self.state.store, is_local, self._update_cycles, self.state.index):
            cycle = SchedulingCycle(
                self,
                table,
                skip=skip,
                limit=limit,
                stopping={},
                withheld=withheld,
                now_ms=now_ms,
                assumes_restarts=False,
            )
            cycle.schedule_replacements(updated)
            if cycle.placements:
                self._update_cycles += 1
                return ProposedPlan(tuple(cycle.placements), (), more=True, ring_epoch=self.state.store.shards.epoch)
        self._update_cycles = 0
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
        withheld, avoided = self._withheld(nominated, in_flight), new_job.nodes_to_avoid(store, job)
        cycle = SchedulingCycle(
            self,
            table,
            skip=(),
            limit=new_job.DECISIONS_MAX,
            stopping={},
            withheld=withheld,
            now_ms=now_ms,
            avoided=avoided,
            assumes_restarts=not avoided,
        )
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
            or store.holds.has(job, ALL_KINDS)
            or job.number in store.holds.due_ms
            or store.jobs.depends_on_workloads(job)
            or self.nominated_with_spread(above=job)  # their constraints select by labels
            or not _has_built_in_profile(store, job)  # a plugin sees labels
            or store.failures.of(job)
            or (store.namespaces.has_quota(job.namespace) and lost_quota.heirs(job, store.attempts))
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
                if job.pending.ready_count() > len(in_flight) + len(skip):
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
                if not job.is_system and _has_built_in_profile(store, job):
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
        """Return the numbers of the jobs whose reserved capacity this job may use. See `Holds.admits_service`."""
        holders = (reservation.job for reservation in self._reserved if reservation.concerns(job.spec.pool))
        return tuple(holder.number for holder in holders if self.state.store.holds.admits_service(job, holder))

    def restart_holds(self) -> dict[int, list[RestartHold]]:
        """Return the restart holds by slot. If they have changed, unschedulable jobs are retried."""
        index, before = self._restart_holds
        if index != self.state.index:
            self._restart_holds = self.state.index, self.state.store.restart_holds.active()
            if _summary(self._restart_holds[1]) != _summary(before):
                self.retry_all()
        return self._restart_holds[1]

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
                entry = InFlightPlacement(
                    job.id, request_for(job, self._table.view.resources), slot, job, ordinal, job.version
                )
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


def _has_built_in_profile(store: StateStore, job: JobRecord) -> bool:
    return profile_name(store.profiles.selected, job.spec.profile, job.namespace) in BUILT_IN


def _summary(by_slot: Mapping[int, list[RestartHold]]) -> list[tuple[int, ...]]:
    """Reduce restart holds to the fields whose change is a reason to retry blocked jobs."""
    holds = (hold for holds in by_slot.values() for hold in holds)
    return [
        (hold.job.number, hold.version, hold.ordinal, hold.slot, hold.fits, hold.sized_as is hold.job) for hold in holds
    ]

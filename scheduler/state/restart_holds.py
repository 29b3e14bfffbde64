"""Keep an allocation's capacity and quota between the end of one attempt and the placement of the next.

An allocation gets a restart hold when an attempt ends and another will follow, whatever ended it. It may still be
placed on another node, unless a local volume *ties* it to this one. What is held depends on the next attempt:

    The next attempt                            Held on the node and of the quota
    needs no more than the last                 what it needs
    needs more                                  the part that the last one had, or all of it if it is tied
    cannot start there, and may be rolled back  what the last one had
    cannot use the node, as after a drain       only the quota

`scheduler.state.shared_places` keeps what no single allocation inherits.

A restart hold differs from a nomination in two ways. It outlasts changes of the job's version and of the node's
generation, because updates and reboots are what it is for. And while the allocation cannot run on the node, its claim
there lies dormant: a database that was preempted or drained is first in line when its node is available again.

Holds on one node may claim more than it has, as after an update to a larger size. Other allocations respect all of
them. If the holders did too, they would wait for each other forever, so a holder respects only the earlier holds that
fit. Gangs and shared holds have no single place in that order, so `_break_tie` decides for them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from copy import copy
from operator import sub
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import constraints
from scheduler.engine.rules.pod_affinity import term_matches
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.selectors import required_node_affinity
from scheduler.engine.rules.taints import untolerated
from scheduler.engine.usage import DIMENSIONS, Usage, allocation_usage
from scheduler.model.containers.task import has_local_volumes
from scheduler.model.resources import GPU, capacity_fields, requests_of
from scheduler.model.types import ALL_POOLS, Capacity, NodeState, ResolvedJob
from scheduler.state.blame import WorkingOn
from scheduler.state.claims import FreeCapacity
from scheduler.state.evaluations import expects_attempt
from scheduler.state.holds import ALL_KINDS, SHARED, Hold, HoldKind, Holds, RestartHold, respected_by
from scheduler.state.shared_places import SharedPlaces, concurrency
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.services import DynamicPorts
from scheduler.state.tables.volumes import VolumeTable, claims_of

UNTIED_MAX: Final = 256
"""Every plan reads all restart holds. So a job's further places are shared, unless it is a gang or has volumes."""
UPDATED_MAX: Final = 1024
"""The same limit for an update, whose holds rarely last long. A namespace has twice as many."""
FIRST_HOLDS: Final = 8
"""A job gets this many holds however large the other restarting jobs are. A namespace has `UNTIED_MAX` of these."""


class RestartHolds(Struct, frozen=True):
    """The rules for restart holds. `Holds` stores them."""

    holds: Holds
    jobs: JobTable
    nodes: NodeTable
    attempts: AttemptTable
    namespaces: NamespaceTable
    volumes: VolumeTable
    dynamic_ports: DynamicPorts

    @property
    def shared(self) -> SharedPlaces:
        """The holds that belong to a job as a whole."""
        return SharedPlaces(self.holds, self.attempts)

    def keep(self, job: JobRecord, row: int) -> bool:
        """Hold the place of an attempt that has just ended, if it is entitled. Return whether the next one fits."""
        ordinal, slot = self.attempts.ordinal[row], self.attempts.node[row]
        if job.newest_row(ordinal) != row or job.is_surplus(ordinal):
            return False
        heir = self._heir(job, row)
        self.keep_remainder(job, row, has_heir=heir != NONE)
        if heir == NONE:
            return False
        stored = Hold(HoldKind.RESTART, slot, heir, inherited_from=NONE if heir == ordinal else ordinal)
        if not self.is_awaited(job, stored):
            return False
        if not has_local_volumes(job.spec.workload.task):
            if self.attempts.stop_index[row] and self._gives_way(job, row):
                return False
            limit = UPDATED_MAX if self._is_updated(job, row) else UNTIED_MAX
            is_within_limits = self.holds.count(job, HoldKind.RESTART) < limit and self._namespace_has_room(job, row)
            if not (is_within_limits or job.spec.gang):
                inherited = Counter(self.attempts.usage(row)) & Counter(job.usage)
                self._share(job, row, inherited, self.attempts.ended_ms[row])
                return False
        self.holds.keep_for_restart(job, heir, slot, stored.inherited_from)
        return heir == ordinal and self.is_usable(job, stored)

    def _heir(self, job: JobRecord, row: int) -> int:
        """Return the allocation that follows an ended attempt, or `NONE`."""
        ordinal = self.attempts.ordinal[row]
        if ordinal >= job.replicas and self._is_reshaped(job, row):  # the surge may end before it gets an attempt
            return NONE
        if expects_attempt(job, self.attempts, ordinal):
            return ordinal
        # An updated batch job starts again from index 0. With `parallelism`, other indexes thus replace those that ran.
        starts_over = job.spec.batch.parallelism and self._is_updated(job, row) and not job.is_pinned
        if not starts_over or self.holds.count(job, HoldKind.RESTART) - len(self.holds.shared(job)) >= min(
            len(job.pending), UPDATED_MAX
        ):
            return NONE
        holders = dict.fromkeys(hold.ordinal for hold in self.holds.of(job.number, HoldKind.RESTART))
        return next((other for other in range(job.admitted) if other in job.pending and other not in holders), NONE)

    def keep_remainder(self, job: JobRecord, row: int, *, has_heir: bool) -> None:
        """Hold what no single allocation inherits of an ended attempt, if the job's other allocations may need it."""
        if job.newest_row(self.attempts.ordinal[row]) != row:
            return
        if not (self._is_reshaped(job, row) or self._is_needed_by_displaced(job, row)):
            return
        remainder = Counter(self.attempts.usage(row)) - Counter(job.usage if has_heir else {})
        if remainder and self.shared.are_awaited(job):
            self._share(job, row, remainder, self.attempts.ended_ms[row])

    def share_lost_quota(self, job: JobRecord, row: int, now_ms: int) -> bool:
        """Hold an abandoned attempt's quota for its whole job if an update requires that. Return whether it does."""
        is_postponed = job.spec.batch.parallelism and job.admitted <= self.attempts.ordinal[row]
        if not (self._is_reshaped(job, row) or (is_postponed and self._is_updated(job, row))):
            return False
        if self.shared.are_awaited(job):
            self._share(job, row, self.attempts.usage(row), now_ms)
        return True

    def keep_held_remainders(self, job: JobRecord, before: ResolvedJob, now_ms: int) -> None:
        """Like `keep_remainder`, for the attempts that ended before the update. Call it before rows are dropped."""
        usage_before = Counter(allocation_usage(requests_of(before), before.gpu_thousandths))
        if job.is_system or not _changes_shape(job, before, usage_before):
            return
        remainders: dict[int, Counter[str]] = {}
        surplus: dict[int, None] = {}
        for hold in self.holds.of(job.number, HoldKind.RESTART):
            row = NONE if hold.ordinal == SHARED else hold.predecessor_row(job)
            if row == NONE or self.attempts.is_live(row):
                continue
            remainder = Counter(self.attempts.usage(row)) & usage_before
            if job.is_replica(hold.ordinal) and hold.ordinal < concurrency(job.spec) + len(job.gaps):
                remainder -= Counter(job.usage)
            else:
                surplus[hold.ordinal] = None
            remainders.setdefault(hold.slot, Counter()).update(remainder)
        self.holds.release(job, (HoldKind.RESTART,), ordinals=surplus)
        for slot, remainder in remainders.items():
            self.shared.add(job, slot, remainder, now_ms)

    def _is_reshaped(self, job: JobRecord, row: int) -> bool:
        """Return whether an update that changes the shape of the job has stopped an attempt, or would have."""
        is_replaced = self.attempts.stop_index[row] or job.rollout.is_active
        if job.stopped or job.is_system or not (is_replaced and self._is_updated(job, row)):
            return False
        return _changes_shape(job, self.jobs.spec_of(job, self.attempts.version[row]), self.attempts.usage(row))

    def _is_needed_by_displaced(self, job: JobRecord, row: int) -> bool:
        """Return whether a shrinking job gives up capacity while an allocation that it keeps has lost its node.

        A job that goes from two replicas to one stops the second, even if only that one has a usable node.
        """
        attempts, is_ready = self.attempts, self.nodes.table.columns["ready"]
        if job.stopped or job.is_pinned or not attempts.stop_index[row] or not is_ready[attempts.node[row]]:
            return False
        is_updated = self._is_updated(job, row)
        count = job.admitted if job.spec.batch.parallelism else job.replicas
        is_smaller = is_updated and not Counter(attempts.usage(row)) <= Counter(job.usage)
        if attempts.ordinal[row] < count and job.wants(attempts.ordinal[row]) and not is_smaller:
            return False
        if count > UPDATED_MAX:  # reading all of its attempts at each exit would stall the replicas
            return len(job.pending) > 0 and not is_ready.dense(len(self.nodes)).all()
        kept = job.replica_rows[:count]
        return not is_ready.gather(attempts.node.gather(kept[kept != NONE])).all()

    def _share(self, job: JobRecord, row: int, amounts: Amounts, now_ms: int) -> None:
        slot = self.attempts.node[row]
        if job.is_system or job.delay.until_ms > now_ms:  # a system job goes first on its nodes anyway
            return
        if slot in self.holds.shared(job) or self._namespace_has_room(job, row, extra=UNTIED_MAX):
            self.shared.add(job, slot, amounts, now_ms)

    def _namespace_has_room(self, job: JobRecord, row: int, extra: int = 0) -> bool:
        """Return whether the namespace's limits, raised by `extra`, allow a hold for an ended attempt."""
        counts = [count for _, count in self.holds.restarting(job.namespace)]
        has_room = sum(counts) < 2 * UPDATED_MAX + extra
        if self.holds.count(job, HoldKind.RESTART) >= FIRST_HOLDS:
            return has_room
        first_holds = sum(min(count, FIRST_HOLDS) for count in counts)
        return first_holds < UNTIED_MAX + extra or (has_room and self._is_updated(job, row))

    def _gives_way(self, job: JobRecord, row: int) -> bool:
        """Return whether a stopped attempt leaves its place to others."""
        slot = self.attempts.node[row]
        if self._is_updated(job, row):
            return False
        if self.attempts.epoch[row] <= job.runs.start_index:
            # A starving job counts on the end of batch work. Periodic runs that replace each other would never end.
            return any(self.holds.on_node(slot, (HoldKind.RESERVATION,)))
        nominations = self.holds.on_node(slot, (HoldKind.NOMINATION,))
        is_preempted = any(other.spec.priority > job.spec.priority for other, _ in nominations)
        if job.spec.gang and self._suits(job, slot) and not is_preempted:
            return True  # it was requeued in order to free its capacity
        return is_preempted and not self.namespaces.has_quota(job.namespace)

    def _is_updated(self, job: JobRecord, row: int) -> bool:
        return self.attempts.version[row] < job.revision_start

    def will_be_held_against(self, job: JobRecord, row: int) -> bool:
        """Return whether a stopping attempt's place will pass to a new revision that `job` does not outrank."""
        owner, ordinal = self.jobs.by_number[self.attempts.job[row]], self.attempts.ordinal[row]
        owner = self.holds.revisions.record(owner, ordinal)
        if owner.stopped or owner.spec.priority < job.spec.priority or not self._is_updated(owner, row):
            return False
        is_inherited = owner.wants(ordinal) or self._is_reshaped(owner, row)
        return owner.newest_row(ordinal) == row and is_inherited and self._suits(owner, self.attempts.node[row])

    def is_awaited(self, job: JobRecord, stored: Hold) -> bool:
        """Return whether the hold's predecessor has ended on its node, and another attempt will follow."""
        row, slot = stored.predecessor_row(job), stored.slot
        if row == NONE or self.attempts.is_live(row) or self.attempts.node[row] != slot:
            return False
        if job.is_system and job.ordinal_on.get(slot) != stored.ordinal:  # the ordinal has passed to another node
            return False
        if slot in self.nodes.removed and job.is_pinned:
            return False
        return expects_attempt(job, self.attempts, stored.ordinal)

    def is_usable(self, job: JobRecord, stored: Hold) -> bool:
        """Return whether a hold keeps all that the next attempt needs on its node."""
        hold = self._active(job, stored) if self.is_awaited(job, stored) else None
        return hold is not None and hold.slot != NONE and hold.sized_as is job and self._fits(job, hold.slot)

    def active(self) -> dict[int, list[RestartHold]]:
        """Return `on` by slot, for the nodes that have any. The holds that keep only quota are under `NONE`."""
        by_slot = {slot: holds for slot in self.holds.slots((HoldKind.RESTART,)) if (holds := self.on(slot))}
        on_nodes = dict.fromkeys((hold.job.number, hold.ordinal) for holds in by_slot.values() for hold in holds)
        others = (
            (job, stored)
            for job, _ in self.holds.restarting()
            if self.namespaces.has_quota(job.namespace)
            for stored in self.holds.of(job.number, HoldKind.RESTART)
            if (job.number, stored.ordinal) not in on_nodes
        )
        quota_only = [hold for hold in self._evaluate(others) if hold.slot == NONE]
        for job, _ in self.holds.restarting():
            if self.namespaces.has_quota(job.namespace):
                quota_only += self.shared.quota(job)
        if quota_only:
            by_slot[NONE] = quota_only
        return by_slot

    def of(self, job: JobRecord) -> list[RestartHold]:
        """Return the job's holds that are in force. Their `fits` is not set, and shared holds keep only quota."""
        holds = self._evaluate((job, stored) for stored in self.holds.of(job.number, HoldKind.RESTART))
        return holds + self.shared.quota(job)

    def on(self, slot: int) -> list[RestartHold]:
        """Return the holds that claim capacity on a node, in order of precedence."""
        active = self._claiming(slot)
        # An allocation may not grow at the expense of a neighbour that only wants its own capacity back.
        ranks = self._growth_ranks(slot, active)
        active.sort(
            key=lambda hold: (-hold.job.spec.priority, hold.grows, ranks.get(hold.inherited, ()), not hold.is_tied)
        )
        free = FreeCapacity(self.nodes, self.attempts, slot)
        for position, hold in enumerate(active):
            with WorkingOn(hold.job.id):
                if free.check(hold.sized_as) is None:
                    free.take([self.holds.claim_of(hold.sized_as)])
                    active[position] = replace(hold, fits=True)
        return self._break_tie(slot, active)

    def _break_tie(self, slot: int, holds: list[RestartHold]) -> list[RestartHold]:
        """If jobs each need another's place on a node, let the one that lacks least take the places of the others."""
        partial = list(filter(self._is_partial, holds))
        by_job = _by_job(holds)
        if not partial or len(by_job) < 2 or not any(hold.ordinal == SHARED or hold.job.spec.gang for hold in holds):
            return holds
        if any(self.attempts.stop_index[row] for row in self.nodes.rows[slot]):  # there may soon be room for all
            return holds
        blocked = {
            job: _lacking(job, self.of(job))
            for job, own in by_job.items()
            if len(job.pending) and not self._can_start(own, holds) and self._can_start(own, ())
        }
        for job in sorted(blocked, key=lambda job: ([blocked[job][name] for name in DIMENSIONS], job.number)):
            peers = (hold for hold in partial if hold.job is not job and hold.job.spec.priority == job.spec.priority)
            waiting = dict.fromkeys(blocked) | self._waiting_for_quota_of(job)
            yielding = {hold: replace(hold, yields_to=job) for hold in peers if hold.job in waiting}
            decided = [yielding.get(hold, hold) for hold in holds]
            if self._can_start(by_job[job], decided):
                return decided
        return holds

    def _is_partial(self, hold: RestartHold) -> bool:
        """Return whether a hold is of no use without further capacity, and no volume ties it to its node."""
        job = hold.job
        if hold.ordinal == SHARED:
            return True
        adds_members = False
        if job.spec.gang:
            member_holds = self.holds.count(job, HoldKind.RESTART) - len(self.holds.shared(job))
            adds_members = len(job.pending) > member_holds
        return (hold.grows or adds_members) and not hold.is_tied

    def _waiting_for_quota_of(self, job: JobRecord) -> dict[JobRecord, None]:
        """Return the jobs that yield their quota to this one. They must not keep it off a node instead."""
        if job.live or not self.namespaces.has_quota(job.namespace):
            return {}
        holders = (holder for holder, _ in self.holds.restarting(job.namespace))
        holds = [hold for holder in holders if holder.spec.priority >= job.spec.priority for hold in self.of(holder)]
        return _yielding_quota_to(self.namespaces, job, holds)

    def _can_start(self, own: Sequence[RestartHold], holds: Sequence[RestartHold]) -> bool:
        """Return whether a job can start on the node of its `own` holds, beside those of `holds` that it respects."""
        job, slot = own[0].job, own[0].slot
        ordinals = [hold.ordinal for hold in own if hold.ordinal != SHARED] or [NONE]
        with WorkingOn(job.id):
            count = self._members_on(job, slot) if job.spec.gang else 1
            free = FreeCapacity(self.nodes, self.attempts, slot)
            free.take(self.holds.claim_of(hold.sized_as) for hold in respected_by(job, ordinals[0], holds))
            return free.check(job, count) is None and self._suits(job, slot)

    def _members_on(self, gang: JobRecord, slot: int) -> int:
        """Return how many members a gang brings to a node, if those without a hold are spread over its nodes."""
        stored = self.holds.of(gang.number, HoldKind.RESTART)
        node_count = len(dict.fromkeys(hold.slot for hold in stored))
        member_slots = [hold.slot for hold in stored if hold.ordinal != SHARED]
        added = max(0, len(gang.pending) - len(member_slots))
        return max(1, member_slots.count(slot) + (added + node_count - 1) // node_count)

    def shared_requests(self, job: JobRecord, slot: int) -> dict[str, int]:
        """Return what the job's shared hold claims on a node, for the trace."""
        # This runs at every exit. The node's other holds matter only if they could cut the shared one down.
        held = self.shared.amounts_on(job, slot)
        places = max((held[name] // amount + 1 for name, amount in job.usage.items() if amount), default=1)
        holds = self._shared_on(slot, ()) if self.is_capacity_ample(job, slot, places) else self._claiming(slot)
        shared = (hold for hold in holds if hold.job is job and hold.ordinal == SHARED)
        return next((capacity_fields(hold.sized_as.need) for hold in shared), {})

    def _claiming(self, slot: int) -> list[RestartHold]:
        active = [hold for hold in self._evaluate(self.holds.on_node(slot, (HoldKind.RESTART,))) if hold.slot == slot]
        return active + self._shared_on(slot, active)

    def _shared_on(self, slot: int, others: Sequence[RestartHold]) -> list[RestartHold]:
        """Return a node's shared holds. They claim only what the others leave, so no two jobs wait for each other."""
        holders = (self.jobs.by_number[number] for number in sorted(self.holds.on.get(slot, ())))
        jobs = [job for job in holders if slot in self.holds.shared(job)]
        if not jobs or self.nodes.entries[slot].lost_index:
            return []
        free, capacities, shared = FreeCapacity(self.nodes, self.attempts, slot), self.nodes.capacities, []
        for job in sorted(jobs, key=lambda job: -job.spec.priority):
            # Lower priorities give way. If they cut the hold down, a third job could take the difference.
            free.take(
                self.holds.claim_of(hold.inherited) for hold in others if hold.job.spec.priority >= job.spec.priority
            )
            others = [hold for hold in others if hold.job.spec.priority < job.spec.priority]
            with WorkingOn(job.id):
                if self._may_share(job, slot):
                    left = dict(
                        zip(capacities.resources, map(sub, capacities.allocatable[slot], free.used), strict=True)
                    )
                    left[GPU] = int(free.devices.sum()) if job.spec.gpu_thousandths else 0
                    shared.append(self.shared.capacity(job, slot, left))
                    free.take([self.holds.claim_of(shared[-1].sized_as)])
        return shared

    def _may_share(self, job: JobRecord, slot: int) -> bool:
        """Return whether the job, or the revision that it may roll back to, could use a shared hold on a node."""
        may_roll_back = job.rollout.is_active and job.spec.update.auto_rollback
        return not job.quarantine and (may_roll_back or self.could_run(job, slot, waits=True))

    def _growth_ranks(self, slot: int, holds: Sequence[RestartHold]) -> dict[JobRecord, tuple[int, ...]]:
        """Rank growing holders by `inherited`: first those that need no other's place, then the least growth."""
        growing = {hold.inherited: hold for hold in holds if hold.grows}
        if len(growing) < 2:
            return {}
        claims = {hold: self.holds.claim_of(hold.inherited) for hold in holds}
        ranks: dict[JobRecord, tuple[int, ...]] = {}
        for inherited, own in growing.items():
            with WorkingOn(own.job.id):
                free = FreeCapacity(self.nodes, self.attempts, slot)
                free.take(claim for hold, claim in claims.items() if hold.job is not own.job)
                growth = own.growth
                ranks[inherited] = (free.check(own.job) is not None, *(growth[name] for name in DIMENSIONS))
        return ranks

    def _evaluate(self, holds: Iterable[tuple[JobRecord, Hold]]) -> list[RestartHold]:
        """Return the stored holds that are in force. An update leaves many equal ones, which are evaluated once."""
        evaluated: dict[tuple[int, ...], RestartHold | None] = {}
        active = []
        for holder, stored in holds:
            with WorkingOn(holder.id):
                job = self.holds.revisions.record(holder, stored.ordinal)
                if not self.is_awaited(job, stored):
                    continue
                version = self.attempts.version[stored.predecessor_row(job)]
                key = job.number, job.revision_start, stored.slot, version, stored.ordinal if job.is_pinned else NONE
                if key not in evaluated:
                    evaluated[key] = self._active(job, stored)
            if (hold := evaluated[key]) is not None:
                active.append(replace(hold, ordinal=stored.ordinal))
        return active

    def _active(self, job: JobRecord, stored: Hold) -> RestartHold | None:
        """Evaluate a hold that `is_awaited`, by the table at the top. Return None if it keeps nothing at present."""
        slot, row, node = stored.slot, stored.predecessor_row(job), self.nodes.entries[stored.slot]
        rule = self.volumes.rule(claims_of(job.spec.workload, stored.ordinal))
        if rule.objection(node.node):
            return None
        is_tied, is_updated = bool(rule.node), self._is_updated(job, row)
        if job.delay.until_ms > self.attempts.ended_ms[row] and not is_tied:  # its next start may be hours away
            return None
        inherited = self._inherited(job, row) if is_updated else job
        grows = inherited is not job
        sized_as = job if is_tied else inherited
        may_roll_back = is_updated and job.rollout.is_active and job.spec.update.auto_rollback
        if not self._is_open(slot) or (node.lost_index and not is_tied):
            slot, sized_as = NONE, inherited
        elif not self.could_run(job, slot, waits=is_tied or (grows and not may_roll_back)):
            if may_roll_back:
                sized_as = JobRecord(job.number, self.jobs.spec_of(job, self.attempts.version[row]))
                grows = grows and not is_tied  # otherwise the new revision may still start on another node
            elif is_updated and (is_tied or job.is_system):
                return None  # the new revision can run nowhere
            else:
                slot = NONE
        quota_left = self.namespaces.quota_left(job.namespace, sized_as.usage)
        if quota_left is None and slot == NONE:
            return None
        if quota_left == 0 and not (grows and is_tied):
            if not (grows and self._is_reshaped(job, row)):
                return None
            slot = NONE  # a larger sibling has borrowed some of its quota, which other old attempts will give back
        lacks_quota = grows and not job.is_pinned and self.namespaces.quota_left(job.namespace, job.usage) == 0
        return RestartHold(job, job.version, stored.ordinal, slot, sized_as, is_tied, grows, inherited, lacks_quota)

    def _inherited(self, job: JobRecord, row: int) -> JobRecord:
        """Return the job if it needs no more than an ended attempt had, or else a copy that is cut down to that."""
        # The attempt's revision may have left the history, so its row is read where possible.
        previous, had, need = self.jobs.spec_of(job, self.attempts.version[row]), self.attempts.need(row), job.need
        common = Capacity(
            min(need.cpu_millicores, had.cpu_millicores),
            min(need.memory_bytes, had.memory_bytes),
            min(need.pids, had.pids),
            min(need.storage_bytes, had.storage_bytes),
            {name: min(amount, had.extended.get(name, 0)) for name, amount in need.extended.items()},
        )
        gpu_thousandths = min(job.spec.gpu_thousandths, previous.gpu_thousandths)
        cpus = min(job.exclusive_cpus, previous.exclusive_cpus)
        ports = tuple(port for port in job.ports if port in self.attempts.ports.get(row, ()))
        if (common, gpu_thousandths, cpus, ports) == (need, job.spec.gpu_thousandths, job.exclusive_cpus, job.ports):
            return job
        smaller = copy(job)
        smaller.spec = replace(job.spec, gpu_thousandths=gpu_thousandths)
        smaller.need, smaller.exclusive_cpus, smaller.ports = common, cpus, ports
        smaller.usage = allocation_usage(common, gpu_thousandths)
        return smaller

    def _is_open(self, slot: int) -> bool:
        return self.nodes.entries[slot].state is NodeState.READY and slot not in self.nodes.removed

    def _suits(self, job: JobRecord, slot: int) -> bool:
        """Return whether a node admits the job, apart from its capacity and its other workloads."""
        spec, nodes, node = job.spec, self.nodes, self.nodes.entries[slot]
        if spec.pool not in (node.pool, ALL_POOLS) or untolerated(spec.tolerations, node.all_taints()):
            return False
        if not all(slot in nodes.label_index.labels.get(label, ()) for label in spec.node_selector):
            return False
        terms = spec.rules.node_terms
        if terms is not None and not required_node_affinity(terms, nodes.names, nodes.topology())[slot]:
            return False
        return self._is_open(slot)

    def could_run(self, job: JobRecord, slot: int, *, waits: bool = False) -> bool:
        """Return whether the job fits a suitable node. One that `waits` needs only what higher priorities leave."""
        if not self._suits(job, slot):
            return False
        return self._fits(job, slot) or (waits and self.fits_without(job, slot, job.spec.priority))

    def fits_without(self, job: JobRecord, slot: int, priority: int) -> bool:
        """Return whether the job would fit on a node without the attempts up to a priority. Holds are ignored."""
        leaving = [row for row in sorted(self.nodes.rows[slot]) if self.attempts.priority[row] <= priority]
        return self._fits(job, slot, leaving)

    def _fits(self, job: JobRecord, slot: int, leaving: Sequence[int] = ()) -> bool:
        return FreeCapacity(self.nodes, self.attempts, slot, leaving).check(job) is None

    def quota_held_against(self, job: JobRecord, ordinal: int = NONE) -> Amounts:
        """Return the part of its namespace's quota that an allocation must leave to holds."""
        return self.namespaces.free_part(job.namespace, quota_of(self.holding_quota_against(job, ordinal)))

    def holding_quota_against(self, job: JobRecord, ordinal: int) -> list[RestartHold]:
        """Return the holds whose quota an allocation must leave alone."""
        stored = (row for row in self.holds.of(job.number, HoldKind.RESTART) if row.ordinal == ordinal or job.spec.gang)
        holds = (hold for row in stored for hold in self._evaluate([(job, row)]))
        # The members of a gang own their holds together, but only within one revision.
        own = next((hold for hold in holds if hold.job.revision_start == job.revision_start), None)
        needs_own = own is None or not job.live
        holders = (holder for holder, _ in self.holds.restarting(job.namespace) if needs_own or holder is not job)
        return quota_respected_by(self.namespaces, job, own, (hold for holder in holders for hold in self.of(holder)))

    def is_quota_ample(self, job: JobRecord, allocations: int = 1) -> bool:
        """Return True if the quota covers these allocations and all holds. That is much faster than evaluating them."""
        if not self.namespaces.has_quota(job.namespace):
            return True
        held = Usage()
        for holder, count in self.holds.restarting(job.namespace):
            held.add(job.namespace, holder.usage, count + holder.desired if self.holds.shared(holder) else count)
            if holder.has_revisions:
                # A hold may have the size of an earlier revision. Counting the largest of them too errs safely.
                largest = Counter[str]()
                for revision in self.jobs.revisions.get(holder.number) or ():
                    largest |= Counter(allocation_usage(requests_of(revision.spec), revision.spec.gpu_thousandths))
                held.add(job.namespace, largest, count)
        return not self.namespaces.shortfalls(job.namespace, job.usage, allocations, held=held.of(job.namespace))

    def is_capacity_ample(self, job: JobRecord, slot: int, count: int) -> bool:
        """Return True if a node has only the job's restart holds, and room for `count` allocations beside them all."""
        by_job = self.holds.on.get(slot, {})
        if len(by_job) != 1 or job.number not in by_job or not needs_only_amounts(job):
            return False
        for hold in by_job[job.number]:
            if hold.kind is not HoldKind.RESTART or self.holds.revisions.of(job, hold.ordinal) != job.revision_start:
                return False
            count += hold.ordinal != SHARED
        # Where the job can run, none of its holds claims more than one allocation needs.
        return FreeCapacity(self.nodes, self.attempts, slot).check(job, count) is None and self._suits(job, slot)

    def is_network_ample(self, job: JobRecord, slot: int, count: int) -> bool:
        """Return True if `leaves_network` would be true even if all holds on the node were in force."""
        addresses = ports = 0
        for holder, _ in self.holds.on_node(slot, ALL_KINDS):
            addresses += holder.needs_address
            ports += holder.dynamic_ports
        return self._has_network(job, slot, count, addresses, ports)

    def leaves_network(self, job: JobRecord, slot: int, holds: Sequence[RestartHold], count: int) -> bool:
        """Return whether `count` allocations leave a node enough addresses and dynamic host ports for its holds."""
        addresses = sum(hold.job.needs_address for hold in holds)
        ports = sum(hold.job.dynamic_ports for hold in holds if hold.job.namespace == job.namespace)
        return self._has_network(job, slot, count, addresses, ports)

    def _has_network(self, job: JobRecord, slot: int, count: int, addresses: int, ports: int) -> bool:
        if addresses and not self.nodes.has_addresses(slot, count + addresses):
            return False
        if not (ports and job.dynamic_ports):
            return True
        return self.dynamic_ports.has_room(slot, job.namespace, job.free_ports_needed + ports)

    def with_volumes_held(self, job: JobRecord, holds: Collection[RestartHold]) -> list[int]:
        """Return the nodes on which the job would shut out a holder, because a volume has only one writer."""
        slots: list[int] = []
        holds = [hold for hold in holds if hold.slot != NONE]
        for volume, writes in claims_of(job.spec.workload, 0).items():
            others = (hold for hold in holds if writes and hold.job is not job and hold.ordinal != SHARED)
            slots += [hold.slot for hold in others if claims_of(hold.job.spec.workload, hold.ordinal).get(volume)]
        return slots

    def repelled(self, job: JobRecord, holds: Collection[RestartHold]) -> list[int]:
        """Return the nodes on which the job would shut out a holder by anti-affinity."""
        slots: list[int] = []
        held_slots: dict[JobRecord, list[int]] = {}
        for hold in holds:
            if hold.slot != NONE:
                held_slots.setdefault(hold.job, []).append(hold.slot)
        for holder, held in held_slots.items():
            for owner, other in ((job, holder), (holder, job)):
                for term in owner.spec.rules.pod_affinity.required_anti:
                    labels = other.group.labels
                    if term_matches(term, owner.namespace, other.namespace, labels, constraints.namespace_labels):
                        domain_of = self.nodes.topology().domains(term.topology_key)
                        slots += (np.isin(domain_of, domain_of[held]) & (domain_of >= 0)).nonzero()[0].tolist()
        return slots


def needs_only_amounts(job: JobRecord) -> bool:
    """Return whether a job needs no GPUs, exclusive CPUs or fixed host ports, so that its claims simply add up."""
    return not (job.spec.gpu_thousandths or job.exclusive_cpus or job.ports)


def _changes_shape(job: JobRecord, before: ResolvedJob, usage_before: Amounts) -> bool:
    """Return whether a job wants more allocations than before, or fewer and larger ones."""
    change = concurrency(job.spec) - concurrency(before)
    return change > 0 or (change < 0 and not Counter(job.usage) <= Counter(usage_before))


def quota_respected_by(
    namespaces: NamespaceTable, job: JobRecord, own: RestartHold | None, holds: Iterable[RestartHold]
) -> list[RestartHold]:
    """Return the holds whose quota an allocation of the job must leave alone. `own` is its hold, if it has one."""
    rivals = [
        hold for hold in holds if hold.job.namespace == job.namespace and hold.job.spec.priority >= job.spec.priority
    ]
    if yielding := _yielding_quota_to(namespaces, job, rivals):
        rivals = [hold for hold in rivals if hold.job not in yielding]
    if own is None:
        return [hold for hold in rivals if not hold.is_shared_within(job)]
    if not (own.grows or job.spec.gang):  # a gang may have more members than holds
        return []
    # If two holders each need the other's quota, the one that grows less gets it. Otherwise both would stay down.
    # Growth into a shared hold does not count.
    growth, others = own.growth, [hold for hold in rivals if hold.job is not job]
    sharing = dict.fromkeys(hold.job for hold in others if hold.ordinal == SHARED)
    respected = (hold for hold in others if hold.job in sharing or not (hold.grows and hold.growth >= growth))
    return [replace(hold, sized_as=hold.inherited) if hold.grows else hold for hold in respected]


def _yielding_quota_to(
    namespaces: NamespaceTable, job: JobRecord, holds: Sequence[RestartHold]
) -> dict[JobRecord, None]:
    """If jobs are down and each need another's held quota, return those that lack at least as much as this one."""
    if job.live or not any(hold.job is job for hold in holds):
        return {}
    by_job = _by_job(hold for hold in holds if not hold.job.live and hold.job.spec.priority == job.spec.priority)
    if len(by_job) < 2 or not _lacking(job, by_job[job]):
        return {}
    inherited = quota_of(replace(hold, sized_as=hold.inherited) for hold in holds)
    blocked: dict[JobRecord, list[int]] = {}
    for peer, own in by_job.items():
        lacking = _lacking(peer, own)
        if lacking and namespaces.shortfalls(job.namespace, lacking, held=inherited):
            blocked[peer] = [lacking[name] for name in DIMENSIONS]
    if (own_rank := blocked.pop(job, None)) is None:
        return {}
    return {peer: None for peer, rank in blocked.items() if rank >= own_rank}


def _lacking(job: JobRecord, own: Iterable[RestartHold]) -> Counter[str]:
    """Return what a job needs beyond all that it inherits, to start one allocation or its gang."""
    count = job.replicas if job.spec.gang else 1
    needed = Counter({name: count * amount for name, amount in job.usage.items()})
    for hold in own:
        needed.subtract(hold.inherited.usage)
    return +needed


def _by_job(holds: Iterable[RestartHold]) -> dict[JobRecord, list[RestartHold]]:
    by_job: dict[JobRecord, list[RestartHold]] = {}
    for hold in holds:
        by_job.setdefault(hold.job, []).append(hold)
    return by_job


def quota_of(holds: Iterable[RestartHold]) -> Amounts:
    """Add up the quota that holds keep."""
    held = Counter[str]()
    for sized_as, count in Counter(hold.sized_as for hold in holds).items():
        held.update({name: count * amount for name, amount in sized_as.usage.items()})
    return held

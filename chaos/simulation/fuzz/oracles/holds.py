"""Decide which of the scheduler's holds are a valid reason for an allocation to stay pending.

The scheduler is free to choose the node of a hold, so the stored rows are read as they are. Whether a hold is still in
force, and which jobs must respect it, is worked out here. If the oracle asked `Holds` or `RestartHolds`, a hold that
wrongly blocks a job would excuse itself.

The model errs towards excusing: a hold covers its whole node, and no job is expected to backfill, except
in the simplest case of spare capacity.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import Struct

from chaos.simulation.fuzz.oracles.affinity import AffinityModel
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from scheduler.engine.usage import allocation_usage, dominant_share
from scheduler.model.resources import capacity_fields
from scheduler.model.types import NodeState
from scheduler.state.holds import SHARED, Hold, HoldKind
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of

BATCH_WAIT_MS: Final = 12 * 3_600_000
"""How long a system job waits at least for a batch attempt to end."""


class Restart(Struct, frozen=True):
    """A restart hold that is in force.

    Attributes:
        slot: The node, or `NONE` if only quota is held.
        sized_as: The job, or its previous revision if it will be rolled back or inherits less than it needs.
        is_tied: Whether a local volume keeps the allocation from running on any other node.
        grows: Whether the next attempt needs something that the last one did not have.
        growth: The amounts that it needs beyond those of the last one.
    """

    job: JobRecord
    ordinal: int
    slot: int
    sized_as: JobRecord
    is_tied: bool
    grows: bool
    growth: Counter[str]


class HoldModel:
    """A reference model of the holds in one state."""

    def __init__(self, store: StateStore, affinity: AffinityModel, now_ms: int = 0) -> None:
        self._now_ms = now_ms
        self._store = store
        self._affinity = affinity
        self._stored = [
            (store.revisions.record(store.jobs.by_number[number], hold.ordinal), hold)
            for _, by_job in sorted(store.holds.on.items())
            for number, holds in sorted(by_job.items())
            for hold in holds
        ]
        self._shared = [(job, hold) for job, hold in self._stored if hold.ordinal == SHARED and self._is_short(job)]
        self._stored = [(job, hold) for job, hold in self._stored if hold.ordinal != SHARED]
        restarts = [self._restart(job, hold) for job, hold in self._stored if hold.kind is HoldKind.RESTART]
        self._restarts = [restart for restart in restarts if restart is not None]
        self._restarts.sort(key=lambda restart: (-restart.job.spec.priority, restart.grows, not restart.is_tied))

    def slots_held_against(self, job: JobRecord, ordinal: int) -> set[int]:
        """Return the nodes that a hold may keep a pending allocation off for long."""
        slots = {hold.slot for holder, hold in self._stored if holder is not job and self._binds(holder, hold, job)}
        slots |= {hold.slot for _, hold in self._shared_against(job)}
        slots |= self._awaited_by_system_jobs(job)
        return slots | {restart.slot for restart in self.restarts_against(job, ordinal)}

    def restarts_against(self, job: JobRecord, ordinal: int) -> list[Restart]:
        """Return the restart holds that a pending allocation must leave alone."""
        store, own = self._store, self._own_restart(job, ordinal)
        respected = []
        precedes_own = True
        for restart in self._restarts:
            if restart is own:
                precedes_own = job.spec.gang  # a gang may bring further members, so it respects later holders too
            elif restart.slot == NONE or self._is_shared(restart, job):
                continue
            elif own is not None and restart.slot == own.slot:
                # Two holders on one node must not wait for each other, or for a third that does not fit.
                goes_first = precedes_own or (own.grows and not restart.growth >= own.growth)
                if goes_first and has_room(store, restart.sized_as, restart.slot, store.nodes.rows[restart.slot]):
                    respected.append(restart)
            elif restart.job.spec.priority >= job.spec.priority:
                respected.append(restart)
        return respected

    def quota_held_against(self, job: JobRecord, ordinal: int) -> Counter[str]:
        """Return the part of its namespace's quota that a pending allocation must leave to restarts."""
        own, held = self._own_restart(job, ordinal), Counter[str]()
        for restart in self._restarts:
            # A holder gives way only if it grows, and only to holders that grow less.
            grows_as_much = own is not None and restart.grows and restart.growth >= own.growth
            gives_way = own is None or ((own.grows or job.spec.gang) and not grows_as_much)
            gives_way = gives_way and not self._is_shared(restart, job)
            if gives_way and restart.job.namespace == job.namespace and restart.job.spec.priority >= job.spec.priority:
                held.update(restart.sized_as.usage)
        for holder, hold in self._shared_against(job):
            if holder.namespace == job.namespace and (own is None or own.grows or job.spec.gang):
                held.update(dict(hold.amounts))
        return held

    def _is_short(self, job: JobRecord) -> bool:
        """Return whether a job has yet to place an allocation of its current revision."""
        return not job.stopped and (
            job.rollout.is_active or len(job.pending) > 0 or job.live != job.wanted - len(job.gaps)
        )

    def _shared_against(self, job: JobRecord) -> list[tuple[JobRecord, Hold]]:
        """Return the holds that belong to other jobs as a whole, and that the job must leave alone."""
        others = ((holder, hold) for holder, hold in self._shared if holder is not job.stored)
        return [(holder, hold) for holder, hold in others if holder.spec.priority >= job.spec.priority]

    def _is_shared(self, restart: Restart, job: JobRecord) -> bool:
        """A gang's members share their places. So does an untied allocation that waits for an earlier one."""
        return restart.job is job and (job.spec.gang or not (restart.is_tied or restart.ordinal in job.pending))

    def _own_restart(self, job: JobRecord, ordinal: int) -> Restart | None:
        return next((restart for restart in self._restarts if restart.job is job and restart.ordinal == ordinal), None)

    def _binds(self, holder: JobRecord, hold: Hold, job: JobRecord) -> bool:
        """Return whether a job must respect another job's reservation or booking."""
        outranks = holder.spec.priority >= job.spec.priority
        match hold.kind:
            case HoldKind.RESERVATION:  # it is valid on all of its nodes or on none
                parts = (part for owner, part in self._stored if owner is holder and part.kind is hold.kind)
                is_valid = all(self._is_current(holder, part) for part in parts) and not self._lacks_quota(holder, job)
                return outranks and is_valid and not job.is_system and not self._is_spare(holder, hold.slot, job)
            case HoldKind.BOOKING:
                return outranks and not holder.stopped and not self._is_exempt_from_booking(job, holder)
        return False  # a nomination is no excuse, because it ends when its victims have exited

    def _lacks_quota(self, holder: JobRecord, job: JobRecord) -> bool:
        """Return whether a job's restart holds certainly deny the quota to the holder of a reservation."""
        may_inherit = holder.live or any(restart.job is holder for restart in self._restarts)
        is_peer = (holder.namespace, holder.spec.priority) == (job.namespace, job.spec.priority)
        if may_inherit or not is_peer or job.delay.until_ms:
            return False
        held = Counter[str]()
        for restart in self._restarts:
            if restart.job is job:
                held += Counter(job.usage) - restart.growth
        return bool(held and self._store.namespaces.shortfalls(holder.namespace, holder.usage, held=held))

    def _is_spare(self, holder: JobRecord, slot: int, job: JobRecord) -> bool:
        """Return whether a job fits now, and also beside the holder once the node's only attempt has ended."""
        store, rows = self._store, list(self._store.nodes.rows[slot])
        if len(rows) != 1 or store.job_of(rows[0]).spec.workload.kind != "batch" or holder.spec.gang:
            return False
        for either in (holder, job):
            if either.ports or either.spec.gpu_thousandths or either.exclusive_cpus or either.spec.rules.pod_terms():
                return False
        if job.spec.rules.spread or has_room(store, holder, slot, rows) or not has_room(store, job, slot, rows):
            return False
        together = Counter(capacity_fields(holder.need)) + Counter(capacity_fields(job.need))
        return together <= Counter(capacity_fields(store.nodes.offered(store.nodes.entries[slot])))

    def _awaited_by_system_jobs(self, job: JobRecord) -> set[int]:
        """Return the nodes on which a system job goes before the job, and will fit once temporary work has ended."""
        store, slots = self._store, set()
        is_replacing = job.spec.workload.kind == "service" and any(
            ordinal >= job.replicas or job.newest_row(ordinal) != NONE for ordinal in job.pending.ready()
        )
        for other in store.jobs:
            if not other.is_system or other.spec.priority < job.spec.priority + job.is_system:
                continue
            if store.namespaces.shortfalls(other.namespace, other.usage):
                continue
            may_preempt = other.spec.preemption != "Never" and not job.spec.available_min
            gives_way = is_replacing and (may_preempt or other.spec.priority == job.spec.priority)
            for slot, ordinal in other.ordinal_on.items():
                staying = [row for row in store.nodes.rows[slot] if gives_way or not self._is_temporary(row, other)]
                if ordinal in other.pending and has_room(store, store.revisions.record(other, ordinal), slot, staying):
                    slots.add(slot)
        return slots

    def _is_temporary(self, row: int, system_job: JobRecord) -> bool:
        """Return whether a system job may wait for an attempt to end."""
        attempts, spec = self._store.attempts, self._store.job_of(row).spec
        if attempts.stop_index[row] or spec.priority < system_job.spec.priority:
            return True
        placed_ms = attempts.placed_ms[row]
        limit_ms = max(BATCH_WAIT_MS, placed_ms - system_job.status.time_ms)
        return spec.workload.kind == "batch" and self._now_ms < placed_ms + spec.estimate_ms + limit_ms

    def _is_exempt_from_booking(self, job: JobRecord, holder: JobRecord) -> bool:
        """An available job ignores bookings. Within one priority, so does a job whose namespace has a smaller share."""
        if job.spec.is_available:
            return True
        has_deadline = job.number in self._store.holds.due_ms
        if has_deadline or job.spec.priority != holder.spec.priority:
            return False
        return self._share(job.namespace) < self._share(holder.namespace)

    def _share(self, namespace: str) -> int:
        namespaces, capacity = self._store.namespaces, self._store.holds.total_capacity()
        return dominant_share(namespaces.usage.of(namespace), capacity, namespaces.get(namespace).weight)

    def _is_current(self, holder: JobRecord, hold: Hold) -> bool:
        node = self._store.nodes.entries[hold.slot]
        is_unchanged = (hold.version, hold.generation) == (holder.version, node.generation)
        return is_unchanged and node.is_schedulable and hold.ordinal in holder.pending

    def _restart(self, job: JobRecord, hold: Hold) -> Restart | None:
        """Evaluate a stored restart hold. Return None if it keeps nothing at present."""
        store, node = self._store, self._store.nodes.entries[hold.slot]
        volume_rule = store.volumes.rule(claims_of(job.spec.workload, hold.ordinal))
        if not self._is_between_attempts(job, hold) or volume_rule.objection(node.node):
            return None
        is_tied = bool(volume_rule.node)

        last_row = hold.predecessor_row(job)
        last_version = store.attempts.version[last_row]
        previous = JobRecord(job.number, store.jobs.spec_of(job, last_version))
        is_updated = last_version < job.revision_start
        # The attempt's revision may have left the history, so its size comes from its own row.
        last_usage = allocation_usage(store.attempts.need(last_row), previous.spec.gpu_thousandths)
        inherited_usage = Counter(job.usage) & Counter(last_usage)
        needs_more = inherited_usage != Counter(job.usage) or job.exclusive_cpus > previous.exclusive_cpus
        needs_new_port = not set(job.ports) <= set(store.attempts.ports.get(last_row, ()))
        grows = is_updated and (needs_more or needs_new_port)

        # A tied or larger allocation waits for everything but higher priorities to leave.
        rows = store.nodes.rows[hold.slot]
        staying = [row for row in rows if not (is_tied or grows) or store.attempts.priority[row] > job.spec.priority]
        may_roll_back = is_updated and job.rollout.is_active and job.spec.update.auto_rollback
        is_suitable = suits(job, node, permanently=False) and self._affinity.has_node_affinity(job.id, node.node)
        is_gone = hold.slot in store.nodes.removed or (node.lost_index and not is_tied)
        slot, sized_as = hold.slot, previous if grows and not is_tied else job
        if node.state is not NodeState.READY or is_gone:
            slot = NONE
        elif not (is_suitable and has_room(store, job, slot, staying)):
            if may_roll_back:
                # The new revision cannot run here, so the node keeps room for the one that a rollback would restore.
                sized_as, grows = previous, grows and not is_tied
            elif is_updated and (is_tied or job.is_system):
                return None
            else:
                slot = NONE
        if store.namespaces.shortfalls(job.namespace, inherited_usage) and not (is_tied and grows):
            if not grows or previous.spec.replicas == job.spec.replicas:
                return None
            slot = NONE  # a job that changes its shape keeps what is left of the quota
        growth = Counter(job.usage) - inherited_usage
        return Restart(job, hold.ordinal, slot, sized_as=sized_as, is_tied=is_tied, grows=grows, growth=growth)

    def _is_between_attempts(self, job: JobRecord, hold: Hold) -> bool:
        """Return whether the allocation's last attempt has ended on the held node, and another is to follow."""
        attempts, nodes, row = self._store.attempts, self._store.nodes, hold.predecessor_row(job)
        if row == NONE or attempts.is_live(row) or attempts.node[row] != hold.slot:
            return False
        is_node_removed = nodes.slot_of.get(nodes.names[hold.slot]) != hold.slot
        is_reassigned = job.is_system and job.ordinal_on.get(hold.slot) != hold.ordinal
        if job.stopped or (is_node_removed and job.is_pinned) or is_reassigned:
            return False
        awaits_its_turn = (job.spec.ordered or job.progress.recreating) and job.wants(hold.ordinal)
        return hold.ordinal in job.pending or bool(awaits_its_turn)

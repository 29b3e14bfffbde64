"""Decide which of the scheduler's holds are a valid reason for an allocation to stay pending.

The scheduler is free to choose the node of a hold, so the stored rows are read as they are. Whether a hold is still in
force, and which jobs must respect it, is worked out here. If the oracle asked `Holds` or `RestartHolds`, a hold that
wrongly blocks a job would excuse itself.

The model errs towards excusing: a hold covers its whole node, and no job is expected to backfill.
"""

from __future__ import annotations

from collections import Counter

from msgspec import Struct

from chaos.simulation.fuzz.oracles.affinity import AffinityModel
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from scheduler.engine.usage import allocation_usage, dominant_share
from scheduler.model.types import NodeState
from scheduler.state.holds import Hold, HoldKind
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of


class Restart(Struct, frozen=True):
    """A restart hold that is in force.

    Attributes:
        sized_as: The job, or the revision to which it will be rolled back.
        is_tied: Whether a local volume keeps the allocation from running on any other node.
        grows: Whether the next attempt needs something that the last one did not have.
    """

    job: JobRecord
    ordinal: int
    slot: int
    sized_as: JobRecord
    is_tied: bool
    grows: bool


class HoldModel:
    """A reference model of the holds in one state."""

    def __init__(self, store: StateStore, affinity: AffinityModel) -> None:
        self._store = store
        self._affinity = affinity
        self._stored = [
            (store.jobs.by_number[number], hold)
            for _, by_job in sorted(store.holds.on.items())
            for number, holds in sorted(by_job.items())
            for hold in holds
        ]
        restarts = [self._restart(job, hold) for job, hold in self._stored if hold.kind is HoldKind.RESTART]
        self._restarts = [restart for restart in restarts if restart is not None]
        self._restarts.sort(key=lambda restart: (-restart.job.spec.priority, restart.grows, not restart.is_tied))

    def slots_held_against(self, job: JobRecord, ordinal: int) -> set[int]:
        """Return the nodes that a hold may keep a pending allocation off for long."""
        slots = {hold.slot for holder, hold in self._stored if holder is not job and self._binds(holder, hold, job)}
        return slots | {restart.slot for restart in self.restarts_against(job, ordinal)}

    def restarts_against(self, job: JobRecord, ordinal: int) -> list[Restart]:
        """Return the restart holds that a pending allocation must leave alone."""
        store, own = self._store, self._own_restart(job, ordinal)
        respected = []
        precedes_own = True
        for restart in self._restarts:
            if restart is own:
                precedes_own = False
            elif own is not None and restart.slot == own.slot:
                # Two holders on one node must not wait for each other, or for a third that does not fit.
                if precedes_own and has_room(store, restart.sized_as, restart.slot, store.nodes.rows[restart.slot]):
                    respected.append(restart)
            elif restart.job.spec.priority >= job.spec.priority:
                respected.append(restart)
        return respected

    def quota_held_against(self, job: JobRecord, ordinal: int) -> Counter[str]:
        """Return the part of its namespace's quota that a pending allocation must leave to restarts."""
        own, held = self._own_restart(job, ordinal), Counter[str]()
        for restart in self._restarts:
            # A holder gives way only if it grows, and only to holders that want no more than they had.
            gives_way = own is None or (own.grows and not restart.grows)
            if gives_way and restart.job.namespace == job.namespace and restart.job.spec.priority >= job.spec.priority:
                held.update(restart.sized_as.usage)
        return held

    def _own_restart(self, job: JobRecord, ordinal: int) -> Restart | None:
        return next((restart for restart in self._restarts if restart.job is job and restart.ordinal == ordinal), None)

    def _binds(self, holder: JobRecord, hold: Hold, job: JobRecord) -> bool:
        """Return whether a job must respect another job's reservation, booking or gang hold."""
        outranks = holder.spec.priority >= job.spec.priority
        match hold.kind:
            case HoldKind.RESERVATION:  # it is valid on all of its nodes or on none
                parts = (part for owner, part in self._stored if owner is holder and part.kind is hold.kind)
                return outranks and all(self._is_current(holder, part) for part in parts)
            case HoldKind.BOOKING:
                return outranks and not holder.stopped and not self._is_exempt_from_booking(job, holder)
            case HoldKind.GANG:  # planners leave it alone, whatever the priorities
                store = self._store
                staying = [row for row in store.nodes.rows[hold.slot] if not store.attempts.stop_index[row]]
                is_usable = self._has_quota(holder) and has_room(store, holder, hold.slot, staying)
                return is_usable and self._is_current(holder, hold)
        return False  # a nomination is no excuse, because it ends when its victims have exited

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

    def _has_quota(self, job: JobRecord) -> bool:
        return not self._store.namespaces.shortfalls(job.namespace, job.usage)

    def _restart(self, job: JobRecord, hold: Hold) -> Restart | None:
        """Evaluate a stored restart hold. Return None if the allocation cannot return to the node at present."""
        store, node = self._store, self._store.nodes.entries[hold.slot]
        if node.state is not NodeState.READY or not self._is_between_attempts(job, hold):
            return None
        volume_rule = store.volumes.rule(claims_of(job.spec.workload, hold.ordinal))
        is_tied = bool(volume_rule.node)
        if volume_rule.objection(node.node) or (node.lost_index and not is_tied):
            return None

        last_row = job.newest_row(hold.ordinal)
        last_version = store.attempts.version[last_row]
        previous = JobRecord(job.number, store.jobs.spec_of(job, last_version))
        # A tied allocation has nowhere else to go, so it waits for everything but higher priorities to leave.
        rows = store.nodes.rows[hold.slot]
        staying = [row for row in rows if not is_tied or store.attempts.priority[row] > job.spec.priority]
        is_updated = last_version < job.revision_start
        may_roll_back = is_updated and job.rollout.is_active and job.spec.update.auto_rollback
        is_suitable = suits(job, node, permanently=False) and self._affinity.has_node_affinity(job.id, node.node)
        if is_suitable and has_room(store, job, hold.slot, staying):
            sized_as = job
        elif is_tied and may_roll_back:
            # The new revision cannot run here, so the node keeps room for the one that a rollback would restore.
            sized_as = previous
        else:
            return None

        # The attempt's revision may have left the history, so its size comes from its own row.
        last_usage = allocation_usage(store.attempts.need(last_row), previous.spec.gpu_thousandths)
        needs_more = any(amount > last_usage.get(name, 0) for name, amount in job.usage.items())
        needs_new_port = not set(job.ports) <= set(store.attempts.ports.get(last_row, ()))
        grows = is_updated and sized_as is job and (needs_more or needs_new_port)
        if not self._has_quota(sized_as) and not (is_tied and grows):
            return None
        return Restart(job, hold.ordinal, hold.slot, sized_as=sized_as, is_tied=is_tied, grows=grows)

    def _is_between_attempts(self, job: JobRecord, hold: Hold) -> bool:
        """Return whether the allocation's last attempt has ended on the held node, and another is to follow."""
        attempts, nodes, row = self._store.attempts, self._store.nodes, job.newest_row(hold.ordinal)
        if row == NONE or attempts.is_live(row) or attempts.node[row] != hold.slot:
            return False
        is_node_removed = nodes.slot_of.get(nodes.names[hold.slot]) != hold.slot
        is_reassigned = job.is_system and job.ordinal_on.get(hold.slot) != hold.ordinal
        if job.stopped or job.spec.gang or is_node_removed or is_reassigned:
            return False
        awaits_its_turn = (job.spec.ordered or job.progress.recreating) and job.wants(hold.ordinal)
        return hold.ordinal in job.pending or bool(awaits_its_turn)

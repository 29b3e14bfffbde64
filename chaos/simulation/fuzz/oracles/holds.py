"""Decide which of the scheduler's holds and placeholders are a valid reason for an allocation to stay pending.

The scheduler is free to choose the node of a hold or a placeholder, so the stored rows are read as they are. Whether
one is still needed, and which jobs must respect it, is worked out here. If the oracle asked `Precedence` or
`Retention`, one that wrongly blocks a job would excuse itself.

The model errs towards excusing: a hold covers its whole node, and no job is expected to backfill, except
in the simplest case of spare capacity.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from chaos.simulation.fuzz.oracles.affinity import AffinityModel
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from scheduler.engine.usage import dominant_share
from scheduler.model.resources import amounts_by_name, capacity_fields
from scheduler.model.types import NodeState
from scheduler.state.capacity.holds import Hold, HoldKind
from scheduler.state.capacity.placeholders import Placeholder
from scheduler.state.capacity.places import SHARED
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

BATCH_WAIT_MS: Final = 12 * 3_600_000
"""How long a system job waits at least for a batch attempt to end."""


def check_placeholders(store: StateStore) -> str:
    """Describe capacity or quota that stays charged although no successor needs it, or return ""."""
    stored = [one for job in store.jobs for one in store.placeholders.of_job(job)]
    for placeholder in stored:
        if not _is_needed(store, placeholder):
            where = "the quota" if placeholder.slot == NONE else store.nodes.names[placeholder.slot]
            return f"{store.placeholders.holder(placeholder)} keeps {placeholder.place} of {where}, but needs no place"
    charged = {slot: Counter[str]() for slot in range(len(store.nodes))}
    quota: dict[str, Counter[str]] = {namespace: Counter() for namespace in store.namespaces.usage.names()}
    for slot, rows in enumerate(store.nodes.rows):
        for row in rows:
            charged[slot].update(amounts_by_name(store.attempts.need(row), 0))
            if row not in store.attempts.uncharged:
                quota.setdefault(store.job_of(row).namespace, Counter()).update(store.attempts.usage(row))
    for placeholder in (one for one in stored if one.is_charged):
        namespace = store.jobs.by_number[placeholder.job].namespace
        (quota.setdefault(namespace, Counter()) if placeholder.slot == NONE else charged[placeholder.slot]).update(
            placeholder.place
        )
    capacities = store.nodes.capacities
    for slot, amounts in charged.items():
        if capacities.allocated[slot] != [amounts[name] for name in capacities.resources]:
            return f"{store.nodes.names[slot]} is charged {capacities.allocated[slot]}, but has {dict(amounts)}"
    wrong = [namespace for namespace, usage in quota.items() if usage != Counter(store.namespaces.usage.of(namespace))]
    if not wrong:
        return ""
    return f"namespace {wrong[0]} is charged {store.namespaces.usage.of(wrong[0])}, but has {dict(quota[wrong[0]])}"


def _is_needed(store: StateStore, placeholder: Placeholder) -> bool:
    job = store.jobs.by_number[placeholder.job]
    ordinals = job.ordinals.tolist() if placeholder.ordinal == SHARED else [placeholder.ordinal]
    return not job.stopped and any(_will_be_placed(store, job, ordinal, placeholder) for ordinal in ordinals)


def _will_be_placed(store: StateStore, job: JobRecord, ordinal: int, placeholder: Placeholder) -> bool:
    """Return whether an allocation is to get another attempt, for which it may use a placeholder."""
    attempts, row = store.attempts, job.newest_row(ordinal)
    if job.is_system and placeholder.slot != NONE and job.ordinal_on.get(placeholder.slot) != ordinal:
        return False
    if ordinal in job.pending or not job.wants(ordinal):
        return ordinal in job.pending
    if not store.is_live(row) or attempts.is_abandoned(row):
        return job.spec.ordered or job.progress.recreating  # it waits for its turn
    is_outdated = job.rollout.is_active and attempts.version[row] < job.revision_start
    must_leave = is_outdated or attempts.node[row] in store.nodes.draining
    return attempts.stop_index[row] > 0 or (must_leave and placeholder.ordinal == SHARED)


class HoldModel:
    """A reference model of the holds in one state."""

    def __init__(self, store: StateStore, affinity: AffinityModel, now_ms: int = 0) -> None:
        self._now_ms = now_ms
        self._store = store
        self._affinity = affinity
        self._stored = [
            (store.revisions.planned(store.jobs.by_number[number], hold.ordinal), hold)
            for _, by_job in sorted(store.holds.on.items())
            for number, holds in sorted(by_job.items())
            for hold in holds
        ]
        charged = (one for job in store.jobs for one in store.placeholders.of_job(job) if one.is_charged)
        self._placeholders = [one for one in charged if _is_needed(store, one) and self._could_return(one)]

    def _could_return(self, placeholder: Placeholder) -> bool:
        """Return whether a placeholder's job may run on its node."""
        if placeholder.slot == NONE:
            return True
        store, node = self._store, self._store.nodes.entries[placeholder.slot]
        job = store.revisions.record(store.jobs.by_number[placeholder.job], placeholder.ordinal)
        is_suitable = suits(job, node, permanently=False) and self._affinity.has_node_affinity(job.id, node.node)
        return is_suitable and node.state is NodeState.READY

    def slots_held_against(self, job: JobRecord, ordinal: int) -> set[int]:
        """Return the nodes that a hold or a placeholder may keep a pending allocation off for long."""
        slots = {hold.slot for holder, hold in self._stored if holder is not job and self._binds(holder, hold, job)}
        slots |= self._awaited_by_system_jobs(job)
        # An allocation whose own place suffices takes nothing from the other placeholders.
        own = [one for one in self._placeholders if (one.job, one.ordinal) == (job.number, ordinal)]
        needed = Counter(amounts_by_name(job.need, 0))
        is_simple = not (job.spec.gang or job.ports or job.spec.gpu_thousandths or job.exclusive_cpus)
        sufficient = {one.slot for one in own if is_simple and needed <= Counter(one.place)}
        return slots | {one.slot for one in self.placeholders_against(job, ordinal)} - sufficient

    def placeholders_against(self, job: JobRecord, ordinal: int) -> list[Placeholder]:
        """Return the placeholders that a pending allocation must leave alone."""

        def is_own(one: Placeholder) -> bool:
            return one.job == job.number and (
                one.ordinal in (ordinal, SHARED) or (job.spec.gang and one.ordinal in job.pending)
            )

        priority_of = {number: other.spec.priority for number, other in self._store.jobs.by_number.items()}
        return [one for one in self._placeholders if priority_of[one.job] >= job.spec.priority and not is_own(one)]

    def quota_balance(self, job: JobRecord, ordinal: int) -> Counter[str]:
        """Return what to add to the namespace's usage so that it includes only the placeholders that bind."""
        balance = Counter[str]()
        balance.subtract(self._store.placeholders.held_quota(job.namespace))
        for one in self.placeholders_against(job, ordinal):
            if one.slot == NONE and self._store.jobs.by_number[one.job].namespace == job.namespace:
                balance.update(one.place)
        return balance

    def _binds(self, holder: JobRecord, hold: Hold, job: JobRecord) -> bool:
        """Return whether a job must respect another job's reservation or booking."""
        outranks = holder.spec.priority >= job.spec.priority
        match hold.kind:
            case HoldKind.RESERVATION:  # it is valid on all of its nodes or on none
                parts = (part for owner, part in self._stored if owner is holder and part.kind is hold.kind)
                is_valid = all(self._is_current(holder, part) for part in parts) and not self._lacks_quota(holder)
                return outranks and is_valid and not job.is_system and not self._is_spare(holder, hold.slot, job)
            case HoldKind.BOOKING:
                return outranks and not holder.stopped and not self._is_exempt_from_booking(job, holder)
        return False  # a nomination is no excuse, because it ends when its victims have exited

    def _lacks_quota(self, holder: JobRecord) -> bool:
        """Return whether the holder of a reservation certainly lacks the quota to use it."""
        may_inherit = holder.live or self._store.placeholders.has(holder)
        balance = self.quota_balance(holder, NONE)
        return not may_inherit and bool(self._store.namespaces.shortfalls(holder.namespace, holder.usage, held=balance))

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
        namespaces, capacity = self._store.namespaces, self._store.precedence.total_capacity()
        return dominant_share(namespaces.usage.of(namespace), capacity, namespaces.get(namespace).weight)

    def _is_current(self, holder: JobRecord, hold: Hold) -> bool:
        node = self._store.nodes.entries[hold.slot]
        is_unchanged = (hold.version, hold.generation) == (holder.version, node.generation)
        return is_unchanged and node.is_schedulable and hold.ordinal in holder.pending

"""Check that the scheduler leaves nothing pending that the documented rules allow it to place."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from chaos.simulation.fuzz.oracles.affinity import NO_AFFINITY, AffinityModel
from chaos.simulation.fuzz.oracles.holds import HoldModel
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from scheduler.fsm import FSM
from scheduler.model.containers.task import has_local_volumes
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of


def check_placement(state: FSM, reachable: Collection[str], now_ms: int, affinity: AffinityModel = NO_AFFINITY) -> str:
    """Describe an allocation or gang that is pending although reachable nodes could run it, or return "".

    Capacity that could be freed by preemption counts as available.
    """
    store, holds = state.store, HoldModel(state.store, affinity, now_ms)
    placed = [
        (store.job_of(row).id, node) for node, slot in store.nodes.slot_of.items() for row in store.nodes.rows[slot]
    ]
    for job in store.jobs:
        if job.stopped:
            continue
        if job.is_system:
            for node in _usable_nodes(state, job, _due_ordinals(job, now_ms), reachable, holds, affinity):
                if store.nodes.slot_of[node] not in job.ordinal_on:
                    return f"the system job {job.id} has no allocation for {node}"
        # Each allocation is placed with its own revision.
        for revision, ordinals in store.revisions.grouped(job, _due_ordinals(job, now_ms)).items():
            # The oracle searches for no packing, so it reports a gang only if each member could have its own node.
            # While an old member is down, no replacement is planned yet, and the added members wait for the whole gang.
            needed = (len(revision.pending) or job.desired) if revision.spec.gang else 1
            feasible: list[str] = []
            for node in _usable_nodes(state, revision, ordinals, reachable, holds, affinity):
                # Each node has its own allocation of a system job, which cannot use the quota that another one holds.
                ordinal = job.ordinal_on.get(store.nodes.slot_of[node], ordinals[0])
                if not _has_quota(state, holds, revision, ordinal, needed):
                    continue
                earlier_members = [(job.id, other) for other in feasible] if revision.spec.gang else []
                if not affinity.violation(job.id, node, placed + earlier_members):
                    feasible.append(node)
            if len(feasible) >= needed:
                return f"{job.id} is pending, but fits on {', '.join(feasible)}"
    return ""


def _has_quota(state: FSM, holds: HoldModel, job: JobRecord, ordinal: int, needed: int) -> bool:
    """Return whether the quota that holds leave covers an allocation, or the `needed` members of its gang."""
    store, held_quota = state.store, holds.quota_balance(job, ordinal)
    for member in job.pending.ready() if job.spec.gang else (ordinal,):
        row = job.newest_row(member)
        if row != NONE and store.attempts.lost_index[row] and row not in store.attempts.uncharged:
            # The replacement inherits its quota.
            held_quota.subtract(Counter(store.attempts.usage(row)) & Counter(job.usage))
    return not store.namespaces.shortfalls(job.namespace, job.usage, needed, held=held_quota)


def _due_ordinals(job: JobRecord, now_ms: int) -> list[int]:
    """Return the pending allocations that are not in their restart backoff."""
    overdue = (ordinal for ordinal in job.pending.in_backoff() if job.pending.due_ms(ordinal) <= now_ms)
    return [*job.pending.ready(), *overdue]


def _usable_nodes(
    state: FSM,
    job: JobRecord,
    ordinals: Sequence[int],
    reachable: Collection[str],
    holds: HoldModel,
    affinity: AffinityModel,
) -> list[str]:
    """Return the nodes on which the first of these allocations fits, and from which no hold keeps it."""
    nodes, ordinal = state.store.nodes, next(iter(ordinals), NONE)
    held = holds.slots_held_against(job, ordinal)
    # An allocation keeps its anti-affinity between two attempts.
    kept = (one for one in holds.placeholders_against(job, ordinal) if one.slot != NONE)
    returning = [(state.store.jobs.by_number[one.job].id, nodes.names[one.slot]) for one in kept]
    return [
        node
        for node in sorted(reachable)
        if _fits(state, job, ordinals, node)
        and nodes.slot_of[node] not in held
        and not affinity.anti_affinity_violation(job.id, node, returning)
    ]


def _fits(state: FSM, job: JobRecord, ordinals: Sequence[int], node: str) -> bool:
    """Return whether a node could run one more allocation of a job, apart from holds and affinity."""
    store, entry = state.store, state.registration(node)
    if entry is None or not entry.is_schedulable or not suits(job, entry, permanently=True):
        return False
    slot = store.nodes.slot_of[node]
    pinned_ordinal = job.ordinal_on.get(slot)
    if pinned_ordinal is not None and pinned_ordinal not in ordinals:  # a system job has one copy per node
        return False
    if has_local_volumes(job.spec.workload.task):
        rules = (store.volumes.rule(claims_of(job.spec.workload, ordinal)) for ordinal in ordinals)
        if all(rule.objection(node) for rule in rules):
            return False
    if slot in state.excluded_nodes(job):  # the job keeps failing there
        return False
    if job.needs_address and store.nodes.free_addresses(slot) == 0:  # no job preempts for an address
        return False
    staying = [row for row in store.nodes.rows[slot] if not _can_surely_preempt(job, store.job_of(row))]
    return has_room(store, job, slot, staying)


def _can_surely_preempt(job: JobRecord, other: JobRecord) -> bool:
    """The oracle expects no preemption by a gang, and none of a job with a disruption budget."""
    outranks = job.spec.priority > other.spec.priority and job.spec.preemption != "Never"
    return outranks and not job.spec.gang and not other.spec.available_min


def may_wait_for_places(store: StateStore, job: JobRecord) -> bool:
    """Return whether the rollout has an old copy whose replacement does not certainly fit.

    The oracle counts on no preemption, searches for no packing, and models no rule between workloads.
    """
    rows = [
        row for row in job.replica_rows.tolist() if row != NONE and store.attempts.version[row] < job.revision_start
    ]
    if not (job.rollout.is_active and rows):
        return False
    if store.jobs.depends_on_workloads(job) or job.spec.rules.node_terms is not None:
        return True
    return not all(_replacement_fits(store, job, row) for row in rows)


def _replacement_fits(store: StateStore, job: JobRecord, row: int) -> bool:
    freed = {name: -amount for name, amount in store.attempts.usage(row).items()} if store.is_live(row) else {}
    if store.namespaces.shortfalls(job.namespace, job.usage, held=freed):
        return False
    may_move = job.spec.update.is_rolling and not job.is_pinned
    for slot in store.nodes.slot_of.values() if may_move else (store.attempts.node[row],):
        node, others = store.nodes.entries[slot], [other for other in store.nodes.rows[slot] if other != row]
        is_open = node.is_schedulable and suits(job, node, permanently=True)
        is_open = is_open and slot not in store.holds.on and slot not in store.placeholders.on
        has_address = not job.needs_address or row in store.nodes.rows[slot] or store.nodes.has_addresses(slot, 1)
        if is_open and has_address and has_room(store, job, slot, others):
            return True
    return False

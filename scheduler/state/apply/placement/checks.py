"""The hard rules for one placement. Each `check_*` function returns a `Rejection` or None, and changes nothing.

Plans, migrations, merges and the replacements of an update all pass through these.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from scheduler.engine import constraints
from scheduler.engine.constraints import NodeMetadata
from scheduler.engine.rules.taints import untolerated
from scheduler.model.commands import LEASE_EXPIRED, Placement
from scheduler.model.types import ALL_POOLS, format_taint
from scheduler.state.apply.placement.preemption import Rejection, available_for, check_capacity, check_victims
from scheduler.state.apply.services import check_placement_network
from scheduler.state.capacity import system_claims
from scheduler.state.capacity.free import Claim
from scheduler.state.evaluations import next_attempt
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration
from scheduler.state.tables.volumes import claims_of
from scheduler.state.views import request_for

_WORKLOAD_CHECKS: Final = (
    (
        "topology-spread",
        constraints.spread_filters,
        "the node's domain would exceed the maxSkew of a spread constraint",
    ),
    (
        "affinity",
        constraints.affinity_filters,
        "the node's domain has no workload that the job's pod affinity requires",
    ),
    (
        "anti-affinity",
        constraints.anti_affinity_filters,
        "a workload in the node's domain conflicts with pod anti-affinity",
    ),
)


@contextmanager
def ignoring_attempts(store: StateStore, gone: Iterable[int]) -> Iterator[None]:
    """Hide these attempts, the victims of a placement, from affinity and spread rules inside the context."""
    with ExitStack() as stack:
        for row in dict.fromkeys(gone):
            if store.is_live(row):
                stack.enter_context(store.jobs.workloads.without(store.group_of(row), store.attempts.node[row]))
        yield


def check_constraints(store: StateStore, job: JobRecord, node: str) -> tuple[str, str] | None:
    """Check node affinity, topology spread and pod affinity for one more allocation of the job on a node."""
    rules, nodes = job.spec.rules, store.nodes
    has_workload_rules = store.jobs.depends_on_workloads(job)
    if rules.node_terms is None and not has_workload_rules:
        return None
    request, slot = request_for(job, store.nodes.capacities.resources), nodes.slot_of[node]
    nodes_meta = NodeMetadata(nodes.names, nodes.topology(), nodes.label_index.taints)
    if rules.node_terms is not None and not constraints.node_affinity_mask(nodes_meta, request)[slot]:
        return "node-affinity", "the node matches no term of the job's required node affinity"
    if not has_workload_rules:
        return None
    for code, filters_for, reason in _WORKLOAD_CHECKS:
        if not all(
            domain_filter.admits(slot) for domain_filter in filters_for(nodes_meta, request, store.jobs.workloads)
        ):
            return code, reason
    return None


def check_rules(
    store: StateStore,
    job: JobRecord,
    ordinal: int,
    placement: Placement,
    others: int | None = 0,
    *,
    prechecked: bool = False,
) -> Rejection | None:
    """Check every hard rule for one more attempt on the placement's node.

    `others` is the number of other gang members on the node, and None skips the capacity check. A `prechecked`
    placement is known to be within the quota and to meet the constraints, from its block. The caller checks the quota
    of a gang, for all members together.
    """

    def check() -> Rejection | None:
        return check_node_rules(store, job, ordinal, placement, store.command_time_ms, others, prechecked=prechecked)

    rejection = None if prechecked or job.spec.gang else check_quota(store, job, ordinal)
    return rejection or with_placeholders(store, job, ordinal, placement.node, check)


def with_placeholders(
    store: StateStore, job: JobRecord, ordinal: int, node: str, check: Callable[[], Rejection | None]
) -> Rejection | None:
    """Run a check as if the placeholders that an allocation may take on a node were free."""
    placeholders, slot = store.placeholders, store.nodes.slot_of.get(node)
    if slot is None or not (placeholders.by_job or job.replaces):
        return check()
    with placeholders.lent(job, (ordinal,), placeholders.shared(job, slot)):
        rejection = check()
        if rejection is None or not placeholders.any_below(job.spec.priority):
            return rejection
        # Planners try those of lower priorities last too. Fewer placeholders can mean a lower limit on the skew.
        elsewhere = placeholders.lower(job) if store.jobs.depends_on_workloads(job) else []
        with placeholders.lent(job, (), [*placeholders.lower(job, slot), *elsewhere]):
            return check()


def check_node_rules(
    store: StateStore,
    job: JobRecord,
    ordinal: int,
    placement: Placement,
    now_ms: int,
    others: int | None = 0,
    *,
    prechecked: bool = False,
) -> Rejection | None:
    """Like `check_rules` at a Unix time, without the quota.

    Placeholders count as used, unless the caller has released them with `Placeholders.lent`.
    """
    return (
        check_node(store, job, placement)
        or (None if others is None else check_victims(store, job, placement))
        or (None if others is None else check_capacity(store, job, ordinal, placement, now_ms, others))
        or check_volumes(store, job, ordinal, placement.node)
        or (None if prechecked else check_constraints(store, job, placement.node))
        or check_placement_network(store, job, placement.node, others or 0)
        or (None if others is None else _check_system_claims(store, job, ordinal, placement, now_ms, others))
    )


def _check_system_claims(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, now_ms: int, others: int
) -> Rejection | None:
    """Check that the placement leaves room for the system jobs that wait for its node."""
    slot = store.nodes.slot_of[placement.node]
    if not system_claims.is_preceded_on(store, job, slot):
        return None
    # Affinity now counts other members and hides victims. The planner could not foresee a claim that this brings about.
    is_hypothetical = job.spec.gang or bool(placement.victims)
    claims = system_claims_against(store, job, ordinal, slot, now_ms, others + 1)
    free = available_for(store, job, ordinal, placement, now_ms, others + 1)
    for claimant, claim in claims.items():
        if not (is_hypothetical and store.jobs.depends_on_workloads(claimant)):
            free.take([claim])
            if free.check(job, others + 1) is not None:
                return "system-job-first", f"the system job {claimant.id} waits for this capacity"
    return None


def system_claims_against(
    store: StateStore, job: JobRecord, ordinal: int, slot: int, now_ms: int, count: int = 1
) -> dict[JobRecord, Claim]:
    """Return what an allocation, or `count` members of a gang, must leave to system jobs on a node."""
    with store.placeholders.ledger.suspended(slot):
        claims = system_claims.without_spare(store, slot, system_claims_on(store, slot, now_ms))
        standing = store.precedence.standing(job, ordinal, slot, count)
        return system_claims.respected_by(store, job, slot, claims, now_ms, standing)


def system_claims_on(store: StateStore, slot: int, now_ms: int) -> dict[JobRecord, Claim]:
    """Return the full claims of the system jobs that lack nothing but capacity on a node."""
    node = store.nodes.entries[slot]

    def may_run(job: JobRecord) -> bool:
        ordinal = job.ordinal_on[slot]
        attempt = next_attempt(job, store.attempts, ordinal)
        placement = Placement(job.allocation(ordinal), attempt, job.version, node.node, node.generation)
        return check_rules(store, job, ordinal, placement, others=None) is None

    return system_claims.claims_on(store, slot, now_ms, may_run)


def check_job(store: StateStore, job: JobRecord, ordinal: int, placement: Placement) -> Rejection | None:
    """Check that the job still wants this attempt."""
    if job.stopped:
        return "job-stopped", "the job was stopped"
    if placement.job_version != job.version:
        return "job-changed", f"the job is at version {job.version}, the plan was made for {placement.job_version}"
    row = job.newest_row(ordinal)
    if store.is_holding(row) and not (job.replaces and placement.victims is not None):
        return "already-placed", f"epoch {store.attempts.epoch[row]} of it is still live"
    if ordinal not in job.pending:
        return "not-wanted", "the allocation needs no attempt"
    if job.is_system and store.nodes.slot_of.get(placement.node) != job.system_slots[ordinal]:
        return "other-node", "this allocation of a system job belongs to another node"
    expected = next_attempt(job, store.attempts, ordinal)
    if placement.attempt != expected:
        return "already-placed", f"the next attempt is {expected}, not {placement.attempt}"
    return None


def check_quota(store: StateStore, job: JobRecord, *ordinals: int) -> Rejection | None:
    """Check that the namespace's quota allows these allocations of the job."""
    if not store.namespaces.has_quota(job.namespace):
        return None
    balance = store.placeholders.quota_balance(job, ordinals)
    shortfalls = store.namespaces.shortfalls(job.namespace, job.usage, len(ordinals), held=balance)
    return ("over-quota", f"the quota of namespace {job.namespace}: {shortfalls[0]}") if shortfalls else None


def check_volumes(store: StateStore, job: JobRecord, ordinal: int, node: str) -> Rejection | None:
    """Check that the allocation's local volumes are on this node or new, and that they get no second writer."""
    if not job.spec.workload.task.volumes:
        return None
    objection = store.volumes.rule(claims_of(job.spec.workload, ordinal)).objection(node)
    return ("volumes", objection) if objection else None


def selects(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether a node has the labels of the job's nodeSelector."""
    labels = store.nodes.label_index.labels
    return all(slot in labels.get(label, ()) for label in job.spec.node_selector)


def _unschedulable_reason(node: Registration) -> Rejection:
    if node.lost_index:
        return "node-lost", "the node was declared lost"
    if not node.settled:
        return "node-not-settled", "the node has just registered again, and gets no work yet"
    return "node-not-ready", f"the node is {node.state}"


def check_node(store: StateStore, job: JobRecord, placement: Placement) -> Rejection | None:
    """Check that the node takes placements of the job, apart from its capacity."""
    nodes = store.nodes
    slot = nodes.slot_of.get(placement.node)
    if slot is None:
        return "no-such-node", "the node is not registered"
    entry = nodes.entries[slot]
    if not nodes.capacities.ready[slot]:
        return _unschedulable_reason(entry)
    if entry.generation != placement.node_generation:
        if placement.node_generation == LEASE_EXPIRED:
            return "node-changed", "the node's lease may have expired since the plan was made"
        return "node-changed", f"the node is at generation {entry.generation}, not {placement.node_generation}"
    if job.spec.pool not in (entry.pool, ALL_POOLS):
        return "other-pool", f"the node is in pool {entry.pool}, the job goes to {job.spec.pool}"
    if job.spec.node_selector and not selects(store, job, slot):
        return "node-not-selected", "the node lacks a label of the job's nodeSelector"
    if (
        nodes.label_index.taints
        and (taints := entry.all_taints())
        and (blocking := untolerated(job.spec.tolerations, taints))
    ):
        return "node-tainted", f"the job does not tolerate {format_taint(blocking[0])}"
    return None

"""Explain a job's placement: the filter each node fails, the scores of those that fit, and the nearest miss.

Explanations run the planner's own filters and scores on the current state. For a job with pending allocations they
describe the next one to be placed. For a placed job they describe its first allocation as if it were placed now,
ignoring the capacity that it holds itself. If a replacement waits, they describe that. Why an allocation is
where it is comes from `choices` instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from operator import le
from typing import Final

import numpy as np
from msgspec import to_builtins
from msgspec.structs import asdict, replace

from scheduler.engine import constraints, filters, profiles, scores
from scheduler.engine.filters import FITS, Verdicts
from scheduler.engine.inputs import ClusterView, PlacementRequest, Profile
from scheduler.engine.rules import gpus, selectors, taints, topology_spread
from scheduler.engine.rules.domain_counts import combined_mask
from scheduler.engine.rules.resources import format_port
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.rules.topology_spread import hard
from scheduler.engine.selection import preference_scores
from scheduler.errors import NeverFits
from scheduler.explain.choices import placement_reasons
from scheduler.explain.reasons import (
    TAINT_REMEDIES,
    blocking_quota,
    describe_blocking_budgets,
    describe_failures,
    describe_unknown,
    feature_notes,
    reason,
    replacements,
    system_claims_against,
)
from scheduler.explain.rollouts import revisions_by_allocation
from scheduler.jobspec.affinity import RESERVED_PREFIX
from scheduler.model.containers import drivers
from scheduler.model.resources import RESOURCES, STORAGE, requests_of
from scheduler.model.responses.explain import (
    DriverChoice,
    DriverScore,
    Explanation,
    NearestNode,
    NodeScore,
    NodeVerdict,
)
from scheduler.model.types import ALL_POOLS, NodeTerm, ResolvedJob, format_taint, job_id
from scheduler.model.units import format_cpu, format_memory
from scheduler.planner import gang
from scheduler.state import views
from scheduler.state.apply.jobs.dependencies import describe_awaited
from scheduler.state.apply.jobs.deployment import without_places
from scheduler.state.apply.jobs.system_jobs import excluded_nodes, open_nodes
from scheduler.state.capacity.places import Charge
from scheduler.state.capacity.replacements import is_too_large
from scheduler.state.cluster_state import ClusterState
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.namespaces import over_quota
from scheduler.state.tables.nodes import Registration, pool_exists
from scheduler.state.tables.volumes import claims_of
from scheduler.state.views import request_for, state_of

NODES_SHOWN: Final = 100
ALLOCATIONS_NAMED: Final = 8
_PPM: Final = 1_000_000
_FORMATTERS: Final[dict[str, Callable[[int], str]]] = {
    "cpu": format_cpu,
    "memory": format_memory,
    STORAGE: format_memory,
}
# What each failed filter adds to a node's distance from fitting. A resource adds its relative shortfall.
_COSTS: Final = {
    "node-ready": _PPM,
    "node-connected": 2 * _PPM,
    "ports": _PPM,
    "node-selector": _PPM,
    "taints": _PPM,
    "node-affinity": _PPM,
}
_COST_UNFIXABLE: Final = 4 * _PPM
"""The cost of a failure that no change to the node can fix, such as pod affinity or a reserved label."""


def explain(state: ClusterState, job: str, now_ms: int, absent: Sequence[str] = ()) -> Explanation | None:
    """Explain one job (``namespace/name``), or return None if it does not exist.

    Raises:
        JobError: An internal error occurred.
    """
    record = state.store.jobs.get(job)
    if record is None:
        return None
    if record.quarantine:
        return reason_only(state, record, quarantine_reason(record))
    with state.store.jobs.guard(record, "explaining"):
        if record.status.awaited:
            return reason_only(
                state, record, describe_awaited(state.store, record) + feature_notes(state.store, record)
            )
        return _explain(state, record, now_ms, absent)


def quarantine_reason(job: JobRecord) -> str:
    """Say why a job is quarantined and how to release it."""
    return f"job {job.id} is quarantined: {job.quarantine}; resubmit it to retry, or run `skerry stop {job.id}`"


def reason_only(state: ClusterState, record: JobRecord, why: str) -> Explanation:
    """Return the result of `explain` for a job whose filters and scores cannot be evaluated."""
    allocation_counts, default = views.counts(state.store, record), _default_profile(state.cluster_view(), record)
    return Explanation(
        index=state.index,
        job=record.id,
        state=state_of(state.store, record, allocation_counts),
        allocation=None,
        priority=record.spec.priority,
        placed=False,
        reason=why,
        counts=asdict(allocation_counts),
        nodes=[],
        nearest=None,
        quota=None,
        profile=profiles.profile_name(state.store.profiles.selected, record.spec.profile, record.namespace, default),
        profile_reason="",
        scores=[],
        replaced=[],
    )


def _explain(state: ClusterState, record: JobRecord, now_ms: int, absent: Sequence[str]) -> Explanation:
    ordinal = _ordinal_to_explain(record)
    if not len(record.pending) and (waiting := without_places(state.store, record, now_ms)):
        ordinal = waiting[0]  # its replacement is what cannot be placed
    elif not (record.is_system and state.store.revisions.planned(record, ordinal or 0).replaces):
        record = state.store.revisions.record(record, ordinal or 0)
    placeholders = state.store.placeholders
    own = record.pending.ordinals() if record.spec.gang else [ordinal or 0]
    others = [*placeholders.shared(record), *placeholders.lower(record), *_quota_of_old_nodes(state, record)]
    with placeholders.lent(record, own, others):
        explanation = _explain_allocation(state, record, ordinal, now_ms, absent)
    whys = explanation.reason, describe_waiting_replacements(state, record.stored, now_ms)
    return replace(explanation, reason="; ".join(filter(None, whys)) + feature_notes(state.store, record))


def _quota_of_old_nodes(state: ClusterState, job: JobRecord) -> list[Charge]:
    """Return the quota that a system job frees when it leaves the nodes that its new revision does not select."""
    store = state.store
    slots = excluded_nodes(store, job.stored) if job.is_system and job.rollout.is_active else ()
    rows = filter(store.is_holding, (job.newest_row(job.ordinal_on[slot]) for slot in slots))
    return [Charge(job, NONE, NONE, store.attempts.usage(row), row) for row in rows]


def _explain_allocation(
    state: ClusterState, record: JobRecord, ordinal: int | None, now_ms: int, absent: Sequence[str]
) -> Explanation:
    row = -1 if ordinal is None else record.newest_row(ordinal)
    request = request_for(record, state.store.nodes.capacities.resources, ordinal or 0)
    if claims := claims_of(record.spec.workload, ordinal or 0):
        # a live attempt would conflict with itself, so it is only pinned
        request = replace(request, volumes=state.store.volumes.rule(claims))
        if state.store.is_live(row):
            request = replace(request, volumes=state.store.volumes.rule(dict.fromkeys(claims, False)))
    if not state.store.is_live(row):
        view = _without_holds(state, state.cluster_view(absent, now_ms=now_ms), record, ordinal or 0, now_ms)
        return _build_explanation(state, record, ordinal, view, request, now_ms)
    view, request = _without_attempt(state, state.cluster_view(absent, now_ms=now_ms), request, row)
    if ordinal is not None and ordinal in record.pending:  # the attempt is on a lost node, and its replacement waits
        view = _without_holds(state, view, record, ordinal, now_ms)
    with state.store.jobs.workloads.without(state.store.group_of(row), state.store.attempts.node[row]):
        return _build_explanation(state, record, ordinal, view, request, now_ms)


def _build_explanation(
    state: ClusterState,
    record: JobRecord,
    ordinal: int | None,
    view: ClusterView,
    request: PlacementRequest,
    now_ms: int,
) -> Explanation:
    row = -1 if ordinal is None else record.newest_row(ordinal)
    verdicts = filters.verdicts(view, request, view.used)
    if record.is_system:
        # A node that already runs the job must not be reported as too full for a second copy.
        verdicts[list(record.per_node)] = FITS
        # Each allocation of a system job belongs to one node, so no other node can be the nearest.
        slot = record.system_slots[ordinal] if ordinal is not None and ordinal in record.pending else None
        changes = [] if slot is None else _changes(state, view, request, slot, if_empty=False)
        nearest = NearestNode(view.names[slot], "; ".join(changes)) if slot is not None and changes else None
    else:
        nearest = None if state.store.is_live(row) or (verdicts == FITS).any() else _nearest(state, view, request)
    node_counts = _node_counts(state, verdicts, request)
    penalties = state.store.failures.penalties(record, ordinal or 0)
    gang_size = record.pending.ready_count() if record.spec.gang else 0
    blocking_budgets = describe_blocking_budgets(state, record, view, request, verdicts) if nearest or gang_size else ""
    gang_capacity = (
        (_gang_capacity(view, request, verdicts), _gang_capacity_if_empty(state, view, request))
        if gang_size
        else (0, 0)
    )
    job = record.stored
    allocation_counts = views.counts(state.store, job)
    scores = [] if record.is_system else _scores(state, view, request, verdicts, penalties)
    best = scores[0] if scores else nearest
    return Explanation(
        index=state.index,
        job=record.id,
        state=state_of(state.store, job, allocation_counts),
        allocation=None if ordinal is None else record.allocation(ordinal),
        priority=record.spec.priority,
        placed=not len(record.pending) and not record.stopped,
        reason=reason(state, record, row, node_counts, nearest, now_ms, blocking_budgets, gang_capacity),
        counts=asdict(allocation_counts) | node_counts,
        nodes=_nodes(state, view, request, verdicts),
        nearest=nearest,
        quota=blocking_quota(state, record),
        profile=profiles.profile_of(view, request).name,
        profile_reason=_profile_reason(state, view, record),
        scores=scores,
        replaced=replacements(state.store, job),
        placements=placement_reasons(state.store, job),
        revisions=revisions_by_allocation(state.store, job),
        drivers=_driver_choice(state, record, row, best.node if best else None),
    )


def _default_profile(view: ClusterView, record: JobRecord) -> Profile:
    spec = record.spec
    return (
        profiles.batch_default(view, spec.gpu_thousandths, spec.pool)
        if spec.workload.kind == "batch"
        else profiles.SPREAD
    )


def _profile_reason(state: ClusterState, view: ClusterView, record: JobRecord) -> str:
    """Say why the profile that this job uses was selected automatically, or return "" if it was not."""
    table = state.store.profiles
    if record.spec.profile or record.namespace in table.selected:
        return ""
    if "" not in table.selected and _default_profile(view, record) is profiles.FRAGMENTATION:
        which = "that request GPUs" if record.spec.gpu_thousandths else "in a pool where most nodes have GPUs"
        return f"fragmentation is the default for batch jobs {which}"
    return table.reason


def _driver_choice(state: ClusterState, record: JobRecord, row: int, best: str | None) -> DriverChoice | None:
    """Score the drivers of an ``auto`` job on the node of its live attempt, or else on the `best` node."""
    store, task, rules = state.store, record.spec.workload.task, record.spec.rules
    is_live = store.is_live(row)
    # The nearest node is that of the job's volume, even if it was removed.
    entry = store.nodes.entries[store.attempts.node[row]] if is_live else store.nodes.entry(best or "")
    if not rules.drivers or entry is None:
        return None
    labels, rows = entry.all_labels(), []
    offered = drivers.node_drivers(labels)
    for name, excluded in rules.drivers:
        cost, why = drivers.measurement_of(name, labels), excluded or ("" if name in offered else "not on this node")
        rows.append(
            DriverScore(
                driver=name,
                isolation=drivers.DRIVERS[name].isolation,
                security=drivers.DRIVERS[name].security,
                start_ms=cost.start_ms if cost else None,
                memory_kib=cost.memory_kib if cost else None,
                excluded=why,
                performance=round(drivers.performance(name, labels), 3) if name in offered else None,
                score=None if why else round(drivers.utility(name, task, labels), 3),
            )
        )
    chosen = drivers.choose(task, rules.allowed_drivers(), labels, record.spec.pins.driver)
    chosen = (store.attempts.drivers.get(row) or drivers.PROCESS) if is_live else chosen if chosen in offered else ""
    return DriverChoice(entry.node, drivers.security_weight(task), chosen, rows)


def is_held_back(job: JobRecord) -> bool:
    """Return whether the job has nothing to place because it waits for dependencies or has no eligible node."""
    return bool(job.status.awaited) or (job.is_system and not job.desired and not job.stopped)


def why_not_placed(state: ClusterState, job: str, now_ms: int, absent: Sequence[str] = ()) -> str:
    """Return a one-line reason why the job is not fully placed, or "" if it is."""
    record = state.store.jobs.get(job)
    if record is None:
        return ""
    if not (len(record.pending) or is_held_back(record) or describe_unknown(state, record)):
        return describe_waiting_replacements(state, record, now_ms)
    explanation = explain(state, job, now_ms, absent)
    return "" if explanation is None else explanation.reason


def describe_waiting_replacements(state: ClusterState, job: JobRecord, now_ms: int) -> str:
    """Name the allocations that a rollout cannot replace, and what the first one's node lacks. "" if there are none."""
    with state.store.jobs.guard(job, "explaining"):
        ordinals = [] if job.quarantine else without_places(state.store, job, now_ms)
        if not ordinals:
            return ""
        if job.is_system and excluded_nodes(state.store, job) and list(open_nodes(state.store, job)):
            return "the rollout leaves the old nodes once one that the new revision selects has room"
        names = ", ".join(map(job.allocation, ordinals[:ALLOCATIONS_NAMED]))
        more = f" and {len(ordinals) - ALLOCATIONS_NAMED} more" if len(ordinals) > ALLOCATIONS_NAMED else ""
        # If the copies stop together, one may wait only because of another.
        rows = (row for row in map(job.newest_row, ordinals[:NODES_SHOWN]) if row != NONE)
        remedies = next(filter(None, (_remedies_in_place(state, job, row) for row in rows)), "")
        if not remedies and is_too_large(job):
            remedies = (
                "a Recreate this large can reserve only larger requests; use RollingUpdate, or stop the job first"
            )
    may_preempt = job.spec.preemption != "Never" and state.store.nodes.by_priority.any_below(job.spec.priority)
    return (
        f"the rollout does not stop {names}{more} until there is a place for the replacement: "
        f"{remedies or _unknown_obstacle(job)}"
        f"{'; it preempts lower priorities if that is enough' * may_preempt}"
    )


def _unknown_obstacle(job: JobRecord) -> str:
    """Say what can keep replacements from nodes on which each would fit alone."""
    if hard(job.spec.rules.spread) or job.spec.rules.pod_affinity.required_anti:
        return "together they would break the job's spread or anti-affinity rule, or the free capacity is held"
    return "they do not fit together, or the free capacity or quota is held for other jobs"


def _remedies_in_place(state: ClusterState, job: JobRecord, row: int) -> str:
    """Say what would let the job's current revision replace its old copies on an attempt's node, or return ""."""
    store, attempts, slot = state.store, state.store.attempts, state.store.attempts.node[row]
    view, request = state.cluster_view(), request_for(job, store.nodes.capacities.resources)
    on_node = (other for other in store.nodes.rows[slot] if attempts.job[other] == job.number)
    old = [other for other in on_node if attempts.version[other] < job.revision_start]
    count, freed = max(1, sum(job.is_replica(attempts.ordinal[other]) for other in old)), Counter[str]()
    with ExitStack() as without_attempts:
        for other in old:
            view, request = _without_attempt(state, view, request, other)
            without_attempts.enter_context(store.jobs.workloads.without(store.group_of(other), slot))
            freed.subtract(attempts.usage(other))
        if quota := over_quota(store.namespaces, job.namespace, job.usage, count, held=freed):
            return f"apart from the copies to replace, {quota.reason}; run {quota.change}"
        if count > 1 and (lacking := list(_lacking_together(view, request, slot, count))):
            return "; ".join([*_eligibility_changes(state, view, request, slot), *lacking])
        return "; ".join(_changes(state, view, request, slot, if_empty=False))


def _lacking_together(view: ClusterView, request: PlacementRequest, slot: int, count: int) -> Iterator[str]:
    """Yield a remedy for each resource of which a node has too little for `count` allocations."""
    for name in (*RESOURCES, *sorted(request.extended)):
        free = max(0, int(filters.available_amounts(view, view.used, name)[1][slot]))
        need, formatted = count * filters.requested_amount(view, request, name), _FORMATTERS.get(name, str)
        if need > free:
            yield (
                f"free {formatted(need - free)} more {name} on {view.names[slot]} for the {count} copies there, "
                f"or request at most {formatted(free // count)}"
            )


def check_feasible(state: ClusterState, job: ResolvedJob) -> NeverFits | None:
    """Check whether any node could hold one allocation of the job if that node were empty.

    Returns:
        None if one could, or if the cluster or the job's pool has no nodes yet. Otherwise the error with which to
        reject the job. Its details are counts, nodes and nearest as in `Explanation`, based on total capacity.
    """
    nodes = state.store.nodes
    need, capacities = nodes.vector(requests_of(job)), nodes.capacities
    if not (job.gpu_thousandths or job.extended or (job.exclusive_cpus and nodes.cpus.pools)) and any(
        all(map(le, need, map(min, capacities.allocatable[slot], capacities.largest[slot])))
        for slot in (range(len(nodes)) if job.pool == ALL_POOLS else nodes.slots_in_pool(job.pool))
    ):
        return None  # fast path: the first node usually fits
    if has_no_nodes_yet(state, job.pool):
        return None
    real = state.cluster_view()
    everywhere = np.ones(len(real), dtype=bool)
    empty = tuple(np.zeros(len(real), dtype=np.int64) for _ in real.resources)
    unused = state.store.nodes.gpus.total(len(real))
    view = replace(
        real,
        used=empty,
        ready=everywhere,
        present=everywhere,
        ports={},
        taints={},
        workloads=None,
        gpus=unused,
        cpus=nodes.cpus.total(),
        profiles={},
    )
    name = job_id(job.workload.namespace, job.workload.job)
    request = PlacementRequest(
        name,
        need,
        gpu_thousandths=job.gpu_thousandths,
        extended=job.extended,
        pool=job.pool,
        exclusive_cpus=job.exclusive_cpus,
        bound_bytes=job.bound_bytes,
    )
    verdicts = filters.verdicts(view, request, view.used)
    if (verdicts == FITS).any():
        return None
    nearest, node_counts = _nearest(state, view, request, if_empty=True), _node_counts(state, verdicts, request)
    return NeverFits(
        f"{name} can never run: no node could ever hold it, even empty: {describe_failures(node_counts)}",
        hint=f"nearest is node {nearest.node}: {nearest.change}" if nearest else "add a larger node",
        counts=node_counts,
        nodes=to_builtins(_nodes(state, view, request, verdicts)),
        nearest=to_builtins(nearest),
    )


def has_no_nodes_yet(state: ClusterState, pool: str) -> bool:
    """Return whether the cluster, or this existing pool, has no nodes yet, so that feasibility cannot be checked."""
    nodes, pools = state.store.nodes, state.store.pools
    return not nodes.slot_of or (
        pool != ALL_POOLS and not nodes.slots_in_pool(pool) and pool_exists(pools, nodes, pool)
    )


def _ordinal_to_explain(job: JobRecord) -> int | None:
    """Choose the ordinal to explain: a ready one, else one in backoff, else the first, if the job has any."""
    for ordinal in job.pending.ready():
        return ordinal
    for ordinal in job.pending.in_backoff():
        return ordinal
    return int(job.ordinals[0]) if job.desired and len(job.newest) else None


def _without_holds(state: ClusterState, view: ClusterView, job: JobRecord, ordinal: int, now_ms: int) -> ClusterView:
    """Return the cluster view without the capacity that holds and system jobs keep from an allocation.

    A port that a hold claims is shown as taken by the row `NONE`.
    """
    used, cpus = np.array(view.used), dict(view.cpus)
    devices = None if view.gpus is None else view.gpus.copy()
    ports = {port: dict(view.ports.get(port, {})) for port in job.ports}
    claimed = system_claims_against(state.store, job, ordinal, now_ms)
    for slot in dict.fromkeys([*state.store.holds.on, *claimed]):
        free = state.store.precedence.available_to(job, ordinal, slot, now_ms)
        free.take(claimed.get(slot, ()))
        used[:, slot] = free.used
        if devices is not None:
            devices[slot] = free.devices
        if free.cpus is not None:
            cpus[slot] = free.cpus
        for port in job.ports:
            if port in free.claimed_ports:
                ports[port].setdefault(slot, NONE)
    return replace(view, used=used, ports=ports, gpus=devices, cpus=cpus)


def _without_attempt(
    state: ClusterState, view: ClusterView, request: PlacementRequest, row: int
) -> tuple[ClusterView, PlacementRequest]:
    """Return the cluster view and the request with a live attempt's resources released."""
    attempts = state.store.attempts
    slot = attempts.node[row]
    used = np.array(view.used)
    used[:, slot] -= state.store.nodes.vector(attempts.need(row))
    own = attempts.ports.get(row, ())
    ports = {
        port: {place: holder for place, holder in holders.items() if port not in own or holder != row}
        for port, holders in view.ports.items()
        if port in request.ports
    }
    peers = dict(request.peers)
    peers[slot] = peers[slot] - 1
    left = None if view.gpus is None else view.gpus.copy()
    if left is not None and (held := attempts.gpus.get(row)) is not None:
        left[slot, list(held.devices)] += held.thousandths
    cpus = dict(view.cpus)
    if slot in cpus:
        cpus[slot] = cpus[slot].released(attempts.cpus.get(row, ()), attempts.bound_memory.get(row))
    return replace(view, used=used, ports=ports, gpus=left, cpus=cpus), replace(request, peers=peers)


def _node_counts(state: ClusterState, verdicts: Verdicts, request: PlacementRequest) -> dict[str, int]:
    verdicts = verdicts[list(state.store.nodes.slot_of.values())]
    return {"nodes": len(verdicts), "fit": int((verdicts == FITS).sum()), **filters.count_failures(verdicts, request)}


def _gang_capacity(view: ClusterView, request: PlacementRequest, verdicts: Verdicts) -> int:
    """Return how many allocations fit at once on the feasible nodes. Spread constraints may allow fewer."""
    if not (verdicts == FITS).any():
        return 0
    left = [whole - taken for whole, taken in zip(view.capacity, view.used, strict=True)]
    alone = np.where(verdicts == FITS, gang.fit_counts(request, left, view.gpus, view.cpus, view.numa), 0)
    return int(gang.domain_fit_counts(view, request, alone).max())


def _gang_capacity_if_empty(state: ClusterState, view: ClusterView, request: PlacementRequest) -> int:
    """Like `_gang_capacity`, for an empty cluster."""
    nothing = tuple(np.zeros(len(view), dtype=np.int64) for _ in view.resources)
    nodes = state.store.nodes
    empty = replace(
        view, used=nothing, ports={}, workloads=None, gpus=nodes.gpus.total(len(view)), cpus=nodes.cpus.total()
    )
    return _gang_capacity(empty, request, filters.verdicts(empty, request, nothing))


def _nodes(state: ClusterState, view: ClusterView, request: PlacementRequest, verdicts: Verdicts) -> list[NodeVerdict]:
    listed = []
    names, slots = filters.filter_names(request), state.store.nodes.slot_of
    known = np.fromiter(slots.values(), dtype=np.int64)
    shown = known[np.argsort(verdicts[known] == FITS, kind="stable")[:NODES_SHOWN]].tolist()
    for slot in sorted(shown, key=view.names.__getitem__):
        verdict = int(verdicts[slot])
        if verdict == FITS:
            listed.append(NodeVerdict(view.names[slot], filter=None, need=None, have=None))
        else:
            need, have = filters.need_and_have(view, request, slot, verdict)
            if names[verdict] == "node-ready":
                have = _unschedulable_reason(state.store.nodes.entries[slot])
            listed.append(NodeVerdict(view.names[slot], filter=names[verdict], need=need, have=have))
    return listed


def _unschedulable_reason(entry: Registration) -> str:
    if not entry.lost_index and not entry.settled:
        return "waiting for the lease of its previous sandboxer to expire, or for other lost nodes to return"
    return entry.display_state


def _scores(
    state: ClusterState, view: ClusterView, request: PlacementRequest, verdicts: Verdicts, penalties: Mapping[int, int]
) -> list[NodeScore]:
    preferred = preference_scores(view, request, verdicts == FITS)
    divisor = profiles.profile_of(view, request).divisor(len(preferred))
    total = profiles.totals(view, request, view.used, preferred) // divisor
    parts = {**profiles.parts(view, request, view.used), **preferred}
    fitting = np.flatnonzero(verdicts == FITS)
    order = fitting[np.argsort(-total[fitting], kind="stable")].tolist()
    if penalties:
        order.sort(key=lambda slot: penalties.get(slot, 0))
    measured: dict[int, dict[str, str]] = {}
    for scorer in view.scorers:
        for slot, values in scorer.describe(view, request, order[:NODES_SHOWN]).items():
            measured.setdefault(slot, {}).update(values)
    if by_node := view.load_scores.get(request.pool):
        for slot in order[:NODES_SHOWN]:
            score = by_node.get(view.names[slot])
            descriptions = (feature.explain_load_score(request.pool, score) for feature in state.store.features)
            measured.setdefault(slot, {})["measured-load"] = "".join(descriptions)
    return [
        NodeScore(
            node=view.names[slot],
            score=int(total[slot]),
            of=scores.UNIT,
            parts={name: int(values[slot]) for name, values in parts.items()},
            values=measured.get(slot, {}),
            failure_penalty=penalties.get(slot),
        )
        for slot in order[:NODES_SHOWN]
    ]


def _nearest(
    state: ClusterState, view: ClusterView, request: PlacementRequest, *, if_empty: bool = False
) -> NearestNode | None:
    """Return the node that comes closest to fitting, and the changes that would make it fit."""
    known = list(state.store.nodes.slot_of.values())
    rule = request.volumes
    if rule is not None and rule.node:
        first = rule.conflict or f"volume {rule.volume} is on {rule.node}"
        pinned = state.store.nodes.slot_of.get(rule.node)
        gone = ["that node was removed: register it again, or remove the volume"]
        changes = gone if pinned is None else _changes(state, view, request, pinned, if_empty=if_empty)
        return NearestNode(rule.node, "; ".join((first, *changes)))
    if not known:
        return None
    if rule is not None and rule.conflict:
        return NearestNode(view.names[known[0]], rule.conflict)
    gpu_penalty = np.where(_gpus_enough(state, view, request), 0, _COST_UNFIXABLE)
    slot = known[int(np.argmin((_distance(view, request) + gpu_penalty)[known]))]
    changes = _changes(state, view, request, slot, if_empty=if_empty)
    return NearestNode(view.names[slot], "; ".join(changes))


def _enable_driver(node: str, driver: str, label: str) -> str:
    """Say how a node with this value of the driver's label becomes able to use the driver."""
    if label.startswith("install-"):
        packages = " and ".join(label.removeprefix("install-").split("_"))
        return f"install {packages} on {node} and restart its sandboxer, to use the {driver} driver"
    if label == "testing":
        return f"wait until {node} has tested its {driver} driver"
    if not label and driver != drivers.OCI:
        return f"add {driver} to agent.drivers of {node} (`skerry dev --driver {driver}`) and restart its sandboxer"
    return f"enable {driver} on {node}: its agent must run as root, and its sandboxer.log says what else is missing"


def _gpus_enough(state: ClusterState, view: ClusterView, request: PlacementRequest) -> Mask:
    """Return a mask of the nodes whose GPUs would suffice if all were free."""
    nodes = state.store.nodes
    unused = replace(view, gpus=nodes.gpus.total(len(view)), cpus=nodes.cpus.total() if view.numa else {})
    return filters.gpu_free(unused, request.gpu_thousandths) & filters.numa_aligned(unused, request)


def _distance(view: ClusterView, request: PlacementRequest) -> Int64s:
    """Return for each node how far it is from fitting the request: the sum of a cost for each filter that fails."""
    total = np.zeros(len(view), dtype=np.int64)
    total += np.where(view.ready, 0, _COSTS["node-ready"])
    total += np.where(view.present, 0, _COSTS["node-connected"])
    total += np.where(taints.in_pool(request.pool, view.labels, len(view)), 0, _COST_UNFIXABLE)
    for label in request.selector:
        cost = _COST_UNFIXABLE if label[0].startswith(RESERVED_PREFIX) else _COSTS["node-selector"]
        total += np.where(taints.selector_mask((label,), view.labels, len(view)), 0, cost)
    total += np.where(constraints.node_affinity_mask(filters.node_metadata(view), request), 0, _COSTS["node-affinity"])
    for domain_filters in filters.workload_filters(view, request):
        total += np.where(combined_mask(domain_filters, len(view)), 0, _COST_UNFIXABLE)
    total += np.where(taints.tolerated_mask(request.tolerations, view.taints, len(view)), 0, _COSTS["taints"])
    total += np.where(profiles.profile_mask(view, request), 0, _COST_UNFIXABLE)
    total += np.where(filters.port_free(view, request.ports), 0, _COSTS["ports"])
    total += np.where(filters.cpus_free(view, request.exclusive_cpus), 0, _PPM // 2)
    total += np.where(filters.numa_aligned(view, request), 0, _PPM // 2)
    if gpu := request.gpu_thousandths:
        total += _PPM if view.gpus is None else gpus.missing(view.gpus, gpu) * _PPM // gpu
    for name in (*RESOURCES, *request.extended):
        need, (allocatable, free) = (
            filters.requested_amount(view, request, name),
            filters.available_amounts(view, view.used, name),
        )
        if name in request.extended:
            total += np.where(need > allocatable, _COST_UNFIXABLE, 0)
        if need > 0:
            # Parts per million of the need, scaled down first where the product would overflow.
            shift = max(0, need.bit_length() - 42)
            short = np.clip(need - np.maximum(free, 0), 0, need) >> shift
            total += -(-short * _PPM // max(need >> shift, 1))
    return total


def _changes(
    state: ClusterState, view: ClusterView, request: PlacementRequest, slot: int, *, if_empty: bool
) -> list[str]:
    """List what a user could change so that the request fits on one node: a remedy for each filter that fails.

    With `if_empty`, the question is whether it fits on the empty node, so freeing CPU or memory is no remedy.
    """
    return [
        *_eligibility_changes(state, view, request, slot),
        *_capacity_changes(state, view, request, slot, if_empty=if_empty),
    ]


def _eligibility_changes(state: ClusterState, view: ClusterView, request: PlacementRequest, slot: int) -> list[str]:
    """List the remedies for a node's state, pool, labels and taints, and for the job's placement rules."""
    node, entry = view.names[slot], state.store.nodes.entries[slot]
    changes = []
    if not view.ready[slot]:
        if entry.lost_index:
            changes.append(f"bring {node} back, it is lost")
        elif not entry.settled:
            changes.append(f"wait a few seconds, {node} has just registered again")
        else:
            changes.append(f"uncordon {node}")
    if not view.present[slot]:
        changes.append(f"bring the agent of {node} back")
    if not taints.in_pool(request.pool, view.labels, len(view))[slot]:
        pool = filters.pool_of(view, slot)
        changes.append(f"add a node to pool {request.pool}, or move the job to pool {pool}, which contains {node}")
    labels = entry.all_labels()
    for key, value in filters.labels_missing(view, request, slot):
        selector = filters.format_labels([(key, value)])
        if key.startswith(drivers.LABEL_PREFIX):
            changes.append(_enable_driver(node, key.removeprefix(drivers.LABEL_PREFIX), labels.get(key, "")))
        elif key.startswith(RESERVED_PREFIX):
            changes.append(f"remove the selector {selector}, which cannot be set on {node}")
        else:
            changes.append(f"label {node} {selector}")
    for taint in filters.untolerated_taints(view, request, slot):
        if taint in entry.given_taints:  # `untaint` removes only an operator's taints, not the agent's
            fix = f"untaint {node} {format_taint(taint)}"
        else:
            fix = TAINT_REMEDIES.get(taint.key, f"remove {format_taint(taint)} from agent.taints of {{}}").format(node)
        changes.append(f"{fix}, or tolerate it")
    if not profiles.profile_mask(view, request)[slot]:
        changes.append(f"choose a profile other than {profiles.profile_of(view, request).name}, which excludes {node}")
    allowed = request.rules.allowed_drivers()
    if allowed and not any(name in drivers.node_drivers(labels) for name in allowed):
        changes.append(_enable_driver(node, allowed[0], labels.get(drivers.driver_label(allowed[0]), "")))
    else:
        changes += _rule_changes(view, request, slot)
    return changes


def _capacity_changes(
    state: ClusterState, view: ClusterView, request: PlacementRequest, slot: int, *, if_empty: bool
) -> list[str]:
    """List the remedies for the resources, GPUs, exclusive CPUs and host ports that a node lacks."""
    node = view.names[slot]
    changes = []
    for name in (*RESOURCES, *sorted(request.extended)):
        allocatable, free = (int(amounts[slot]) for amounts in filters.available_amounts(view, view.used, name))
        need = filters.requested_amount(view, request, name)
        if need > free:
            changes.append(_resource_change(name, need, free, allocatable, node, if_empty=if_empty))
    is_strict = slot in view.numa and view.numa[slot].policy != "best-effort"
    is_misaligned = is_strict and not view.hardware(slot).is_aligned(request.hardware)
    if is_misaligned or not filters.gpu_free(view, request.gpu_thousandths)[slot]:
        verdict = filters.filter_names(request).index(filters.NUMA if is_misaligned else "gpu")
        wanted, left = filters.need_and_have(view, request, slot, verdict)
        enough = _gpus_enough(state, view, request)[slot]
        fix = f"free {wanted} on {node}, which has {left}" if enough else f"add a node with {wanted}"
        changes.append(f"{fix}, or request less")
    cpus = view.cpus.get(slot)
    if cpus is not None and not is_misaligned and not cpus.fits(request.exclusive_cpus):  # alignment covers the CPUs
        wanted, left = cpus.need_and_have(request.exclusive_cpus)
        enough = cpus.with_free(cpus.sizes).fits(request.exclusive_cpus)
        fix = f"free {wanted} on {node}, which has {left}" if enough else f"add a node with {wanted}"
        changes.append(f"{fix}, or request less")
    for port in request.ports:
        row = view.ports.get(port, {}).get(slot)
        if row is not None:
            holder = "a pending allocation" if row == NONE else state.store.allocation_of(row)
            changes.append(f"free port {format_port(port)} on {node} (held by {holder})")
    return changes


def _rule_changes(view: ClusterView, request: PlacementRequest, slot: int) -> list[str]:
    """List the changes that would make a node pass the affinity and spread rules."""
    node, rules, changes = view.names[slot], request.rules, []
    if not constraints.node_affinity_mask(filters.node_metadata(view), request)[slot]:
        terms = rules.node_terms or ()
        attainable = [term for term in terms if _fixable_by_labels(view, term, slot)]
        description = " or ".join(map(filters.format_node_term, attainable or terms))
        changes.append(
            f"label {node} so that {description}" if attainable else f"relax {description}, which no label can satisfy"
        )
    spread_ok, affinity_ok, anti_affinity_ok = (
        all(domain_filter.admits(slot) for domain_filter in domain_filters)
        for domain_filters in filters.workload_filters(view, request)
    )
    if missing_keys := filters.domains_missing(view, request, slot):
        changes.append(f"label {node} with its {' and '.join(missing_keys)}")
    elif not spread_ok:
        names = ", ".join(filters.format_spread(constraint) for constraint in topology_spread.hard(rules.spread))
        changes.append(f"place matching workloads elsewhere first, or relax {names}")
    if not affinity_ok and not missing_keys:
        changes.append(f"run {'; '.join(map(filters.format_pod_term, rules.pod_affinity.required))}")
    if not anti_affinity_ok:
        changes.append(f"stop the workloads in the domain of {node} that conflict by anti-affinity")
    return changes


def _fixable_by_labels(view: ClusterView, term: NodeTerm, slot: int) -> bool:
    """Return whether adding labels could make the node match a term. Reserved labels must match already."""
    own = tuple(row for row in term.match_expressions if row.key.startswith(RESERVED_PREFIX))
    fixed = NodeTerm(own, term.match_fields)
    return fixed == NodeTerm() or bool(
        selectors.match_term(fixed, view.names, filters.node_metadata(view).topology)[slot]
    )


def _resource_change(name: str, need: int, free: int, allocatable: int, node: str, *, if_empty: bool) -> str:
    formatter = _FORMATTERS.get(name, str)
    if if_empty or need > allocatable:
        if not allocatable:
            return f"add a node with {formatter(need)} {name}"
        return (
            f"request at most {formatter(allocatable)} {name} instead of "
            f"{formatter(need)}, or add a node with {formatter(need)}"
        )
    more = f"free {formatter(need - free)} more {name} on {node}"
    return f"{more}, or request at most {formatter(free)} instead of {formatter(need)}" if free > 0 else more

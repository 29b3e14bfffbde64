"""Explain a job's placement: the filter each node fails, the scores of those that fit, and the nearest miss.

Explanations run the planner's own filters and scores on the current state. For a job with pending allocations they
describe the next one to be placed. For a placed job they describe its first allocation as if it were placed now,
ignoring the capacity that it holds itself.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import le
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from scheduler.dimensions import RESOURCES, STORAGE, need_of
from scheduler.engine import affinity, between, filters, gathering, gpus, marks, profiles, scores, spread
from scheduler.engine.decision import preferences
from scheduler.engine.filters import FITS, Verdicts
from scheduler.engine.groups import passing
from scheduler.engine.ports import shown as shown_port
from scheduler.engine.selectors import Flags, Int64s
from scheduler.engine.world import PlacementRequest, World
from scheduler.guarded import in_the_way
from scheduler.jobrules import RESERVED
from scheduler.model import ALL_POOLS, NodeTerm, ResolvedJob, job_id
from scheduler.reasons import ENDS, quota, reason, unknown, words
from scheduler.replacements import replacements
from scheduler.state.jobs import JobRecord
from scheduler.state.nodes import Registration
from scheduler.state.pools import exists
from scheduler.state.preempting import holding
from scheduler.state.state import State
from scheduler.state.views import counts as job_counts
from scheduler.state.views import request_for, state_of
from scheduler.taints import spelled
from scheduler.units import format_cpu, format_memory

NODES_SHOWN: Final = 1_000
_PPM: Final = 1_000_000
_SPELL: Final[dict[str, Callable[[int], str]]] = {"cpu": format_cpu, "memory": format_memory, STORAGE: format_memory}
# What each failed filter adds to a node's distance from fitting. A resource adds its relative shortfall.
_COSTS: Final = {
    "node-ready": _PPM,
    "node-connected": 2 * _PPM,
    "ports": _PPM,
    "node-selector": _PPM,
    "taints": _PPM,
    "node-affinity": _PPM,
}
_COSTS_BETWEEN: Final = 4 * _PPM
"""The cost of a failure that no change to the node can fix, such as pod affinity or a reserved label."""


def explain(state: State, job: str, now_ms: int, absent: Sequence[str] = ()) -> dict[str, Any] | None:
    """Explain one job (``namespace/name``), or return None if it does not exist.

    Returns:
        job, state, priority, profile: The job and its scheduling profile.
        allocation: The allocation that is explained, or None.
        placed: Whether no allocation is pending.
        reason: A one-line summary.
        counts: Allocations by state, and nodes by first failing filter.
        nodes: [{node, filter, need, have}], where a filter of None means that the node fits.
        nearest: {node, change} or None.
        quota: {namespace, lacks, reason, change} if a quota blocks the job.
        scores: [{node, score, of, parts, failure_penalty?}] for the nodes that fit, best first.
        replaced: [{allocation, from, to, why}].

    Raises:
        JobError: An internal error occurred. The caller quarantines the job.
    """
    record = state.books.jobs.get(job)
    if record is None:
        return None
    if record.quarantine:
        return reason_only(state, record, quarantine_reason(record))
    with state.books.jobs.guard(record, "explaining"):
        return _explain(state, record, now_ms, absent)


def quarantine_reason(job: JobRecord) -> str:
    """Say why a job is quarantined and how to release it."""
    return f"job {job.id} is quarantined: {job.quarantine}; resubmit it to retry, or run `skerry stop {job.id}`"


def reason_only(state: State, record: JobRecord, why: str) -> dict[str, Any]:
    """Return the result of `explain` for a job whose filters and scores cannot be evaluated."""
    tally = job_counts(state.books, record)
    return {
        "job": record.id,
        "state": state_of(state.books, record, tally),
        "allocation": None,
        "priority": record.spec.priority,
        "placed": False,
        "reason": why,
        "counts": tally,
        "nodes": [],
        "nearest": None,
        "quota": None,
        "profile": profiles.name_of(state.books.profiles.chosen, record.spec.profile, record.namespace),
        "scores": [],
        "replaced": [],
    }


def _explain(state: State, record: JobRecord, now_ms: int, absent: Sequence[str]) -> dict[str, Any]:
    ordinal = _subject(record)
    row = -1 if ordinal is None else record.newest_row(ordinal)
    request = request_for(record, state.books.nodes.room.resources, ordinal or 0)
    if not state.books.is_live(row):
        world = state.world(absent)
        used = np.array(state.books.reservations.used_for(record, world.used))
        for holder, each in holding(state.books):
            if each.held and holder is not record:
                used[:, each.slot] += state.books.nodes.vector(holder.need)
        world = replace(world, used=used)
        return _explained(state, record, ordinal, world, request, now_ms)
    world, request = _without(state, state.world(absent), request, row)
    with state.books.jobs.crowd.without(record.id, state.books.attempts.node[row]):
        return _explained(state, record, ordinal, world, request, now_ms)


def _explained(
    state: State, record: JobRecord, ordinal: int | None, world: World, request: PlacementRequest, now_ms: int
) -> dict[str, Any]:
    row = -1 if ordinal is None else record.newest_row(ordinal)
    verdicts = filters.verdicts(world, request, world.used)
    nearest = None if state.books.is_live(row) or (verdicts == FITS).any() else _nearest(state, world, request)
    found = _node_counts(state, verdicts, request)
    together = record.waiting.ready_count() if record.spec.gang else 0
    guarded = in_the_way(state, record, world, request, verdicts) if nearest or together else ""
    room = (_room(world, request, verdicts), _room_ever(state, world, request)) if together else (0, 0)
    tally = job_counts(state.books, record)
    return {
        "job": record.id,
        "state": state_of(state.books, record, tally),
        "allocation": None if ordinal is None else record.allocation(ordinal),
        "priority": record.spec.priority,
        "placed": not len(record.waiting) and not record.stopped,
        "reason": reason(state, record, row, found, nearest, now_ms, guarded, room),
        "counts": {**tally, **found},
        "nodes": _nodes(state, world, request, verdicts),
        "nearest": nearest,
        "quota": quota(state, record),
        "profile": profiles.profile_of(world, request).name,
        "scores": _scores(world, request, verdicts, state.books.failures.penalties(record, ordinal or 0)),
        "replaced": replacements(state.books, record),
    }


def why_not_placed(state: State, job: str, now_ms: int, absent: Sequence[str] = ()) -> str:
    """Return a one-line reason why the job is not fully placed, or "" if it is."""
    record = state.books.jobs.get(job)
    if record is None or not (len(record.waiting) or unknown(state, record)):
        return ""
    found = explain(state, job, now_ms, absent)
    return "" if found is None else str(found["reason"])


def could_ever_fit(state: State, job: ResolvedJob) -> dict[str, Any] | None:
    """Check whether any node could hold one allocation of the job if that node were empty.

    Returns:
        None if one could, or if the cluster or the job's pool has no nodes yet. Otherwise reason, counts, nodes and
        nearest as in `explain`, based on total capacity.
    """
    nodes = state.books.nodes
    need, room = nodes.vector(need_of(job)), nodes.room
    if not (job.gpu_thousandths or job.extended) and any(
        all(map(le, need, map(min, room.sizes[slot], room.largest[slot])))
        for slot in (range(len(nodes)) if job.pool == ALL_POOLS else nodes.pooled(job.pool))
    ):
        return None  # fast path: the first node usually fits
    if awaits_nodes(state, job.pool):
        return None
    real = state.world()
    everywhere = np.ones(len(real), dtype=bool)
    empty = tuple(np.zeros(len(real), dtype=np.int64) for _ in real.resources)
    unused = state.books.nodes.gpus.whole(len(real))
    world = replace(
        real,
        used=empty,
        ready=everywhere,
        present=everywhere,
        ports={},
        taints={},
        crowd=None,
        gpus=unused,
        profiles={},
    )
    name = job_id(job.workload.namespace, job.workload.job)
    request = PlacementRequest(name, need, gpu_thousandths=job.gpu_thousandths, extended=job.extended, pool=job.pool)
    verdicts = filters.verdicts(world, request, world.used)
    if (verdicts == FITS).any():
        return None
    nearest, found = _nearest(state, world, request, whole=True), _node_counts(state, verdicts, request)
    return {
        "reason": f"no node could ever hold it, even empty: {words(found)}",
        "counts": found,
        "nodes": _nodes(state, world, request, verdicts),
        "nearest": nearest,
    }


def awaits_nodes(state: State, pool: str) -> bool:
    """Return whether the cluster, or this existing pool, has no nodes yet, so that feasibility cannot be checked."""
    nodes, pools = state.books.nodes, state.books.pools
    return not nodes.slot_of or (pool != ALL_POOLS and not nodes.pooled(pool) and exists(pools, nodes, pool))


def _subject(job: JobRecord) -> int | None:
    """Choose the ordinal to explain: a ready one, else one in backoff, else the first, if the job has any."""
    for ordinal in job.waiting.ready():
        return ordinal
    for ordinal in job.waiting.later():
        return ordinal
    return 0 if job.replicas and len(job.newest) else None


def _without(state: State, world: World, request: PlacementRequest, row: int) -> tuple[World, PlacementRequest]:
    """Return the cluster snapshot and request with a live attempt's resources released."""
    attempts = state.books.attempts
    slot = attempts.node[row]
    used = np.array(world.used)
    used[:, slot] -= state.books.nodes.vector(attempts.need(row))
    own = attempts.ports.get(row, ())
    ports = {
        port: {place: holder for place, holder in holders.items() if port not in own or holder != row}
        for port, holders in world.ports.items()
        if port in request.ports
    }
    peers = dict(request.peers)
    peers[slot] = peers[slot] - 1
    left = None if world.gpus is None else world.gpus.copy()
    if left is not None and (held := attempts.gpus.get(row)) is not None:
        left[slot, list(held.devices)] += held.thousandths
    return replace(world, used=used, ports=ports, gpus=left), replace(request, peers=peers)


def _node_counts(state: State, verdicts: Verdicts, request: PlacementRequest) -> dict[str, int]:
    verdicts = verdicts[list(state.books.nodes.slot_of.values())]
    return {"nodes": len(verdicts), "fit": int((verdicts == FITS).sum()), **filters.counted(verdicts, request)}


def _room(world: World, request: PlacementRequest, verdicts: Verdicts) -> int:
    """Return how many allocations fit at once on the feasible nodes. Spread constraints may allow fewer."""
    if not (verdicts == FITS).any():
        return 0
    left = [whole - taken for whole, taken in zip(world.capacity, world.used, strict=True)]
    alone = np.where(verdicts == FITS, gathering.rooms(request, left, world.gpus), 0)
    return int(gathering.together(world, request, alone).max())


def _room_ever(state: State, world: World, request: PlacementRequest) -> int:
    """Like `_gang_capacity`, for an empty cluster."""
    nothing = tuple(np.zeros(len(world), dtype=np.int64) for _ in world.resources)
    empty = replace(world, used=nothing, ports={}, crowd=None, gpus=state.books.nodes.gpus.whole(len(world)))
    return _room(empty, request, filters.verdicts(empty, request, nothing))


def _nodes(state: State, world: World, request: PlacementRequest, verdicts: Verdicts) -> list[dict[str, Any]]:
    listed: list[dict[str, Any]] = []
    names, slots = filters.filters_of(request), state.books.nodes.slot_of
    for slot in [slots[name] for name in sorted(slots)[:NODES_SHOWN]]:
        verdict = int(verdicts[slot])
        if verdict == FITS:
            listed.append({"node": world.names[slot], "filter": None, "need": None, "have": None})
        else:
            need, have = filters.need_and_have(world, request, slot, verdict)
            if names[verdict] == "node-ready":
                have = _standing(state.books.nodes.entries[slot])
            listed.append({"node": world.names[slot], "filter": names[verdict], "need": need, "have": have})
    return listed


def _standing(entry: Registration) -> str:
    """Describe why a node is not schedulable."""
    if not entry.lost_index and not entry.settled:
        return "waiting for the lease of its previous sandboxer to expire"
    return entry.shown_state


def _scores(
    world: World, request: PlacementRequest, verdicts: Verdicts, penalties: Mapping[int, int]
) -> list[dict[str, Any]]:
    preferred = preferences(world, request, verdicts == FITS)
    divisor = profiles.profile_of(world, request).divisor(len(preferred))
    total = profiles.totals(world, request, world.used, preferred) // divisor
    parts = {**profiles.parts(world, request, world.used), **preferred}
    fitting = np.flatnonzero(verdicts == FITS)
    order = fitting[np.argsort(-total[fitting], kind="stable")].tolist()
    order.sort(key=lambda slot: penalties.get(slot, 0))
    return [
        {
            "node": world.names[slot],
            "score": int(total[slot]),
            "of": scores.UNIT,
            "parts": {name: int(values[slot]) for name, values in parts.items()},
            **({"failure_penalty": penalties[slot]} if slot in penalties else {}),
        }
        for slot in order[:NODES_SHOWN]
    ]


def _nearest(state: State, world: World, request: PlacementRequest, *, whole: bool = False) -> dict[str, Any] | None:
    """Return the node that comes closest to fitting, and the changes that would make it fit."""
    known = list(state.books.nodes.slot_of.values())
    if not known:
        return None
    lacking = np.where(_gpus_enough(state, world, request), 0, _COSTS_BETWEEN)
    slot = known[int(np.argmin((_distance(world, request) + lacking)[known]))]
    changes = _changes(state, world, request, slot, whole=whole)
    return {"node": world.names[slot], "change": "; ".join(changes)}


def _gpus_enough(state: State, world: World, request: PlacementRequest) -> Flags:
    """Return a mask of the nodes whose GPUs would suffice if all were free."""
    unused = replace(world, gpus=state.books.nodes.gpus.whole(len(world)))
    return filters.gpu_free(unused, request.gpu_thousandths)


def _distance(world: World, request: PlacementRequest) -> Int64s:
    total = np.zeros(len(world), dtype=np.int64)
    total += np.where(world.ready, 0, _COSTS["node-ready"])
    total += np.where(world.present, 0, _COSTS["node-connected"])
    total += np.where(marks.in_pool(request.pool, world.labels, len(world)), 0, _COSTS_BETWEEN)
    for label in request.selector:
        cost = _COSTS_BETWEEN if label[0].startswith(RESERVED) else _COSTS["node-selector"]
        total += np.where(marks.selected((label,), world.labels, len(world)), 0, cost)
    total += np.where(between.wanted(filters.ground(world), request), 0, _COSTS["node-affinity"])
    for sieves in filters.between_workloads(world, request):
        total += np.where(passing(sieves, len(world)), 0, _COSTS_BETWEEN)
    total += np.where(marks.admitted(request.tolerations, world.taints, len(world)), 0, _COSTS["taints"])
    total += np.where(profiles.admitted(world, request), 0, _COSTS_BETWEEN)
    total += np.where(filters.port_free(world, request.ports), 0, _COSTS["ports"])
    if gpu := request.gpu_thousandths:
        total += _PPM if world.gpus is None else gpus.missing(world.gpus, gpu) * _PPM // gpu
    for name in (*RESOURCES, *request.extended):
        need, (most, free) = filters.asked(world, request, name), filters.amounts(world, world.used, name)
        if name in request.extended:
            total += np.where(need > most, _COSTS_BETWEEN, 0)
        if need > 0:
            # Parts per million of the need, scaled down first where the product would overflow.
            shift = max(0, need.bit_length() - 42)
            short = np.clip(need - np.maximum(free, 0), 0, need) >> shift
            total += -(-short * _PPM // max(need >> shift, 1))
    return total


def _changes(state: State, world: World, request: PlacementRequest, slot: int, *, whole: bool) -> list[str]:
    node = world.names[slot]
    changes = []
    if not world.ready[slot]:
        entry = state.books.nodes.entries[slot]
        if entry.lost_index:
            changes.append(f"bring {node} back, it is lost")
        elif not entry.settled:
            changes.append(f"wait until the lease of {node}'s previous sandboxer has expired")
        else:
            changes.append(f"uncordon {node}")
    if not world.present[slot]:
        changes.append(f"bring the agent of {node} back")
    if not marks.in_pool(request.pool, world.labels, len(world))[slot]:
        pool = filters.pool_of(world, slot)
        changes.append(f"add a node to pool {request.pool}, or move the job to pool {pool}, which contains {node}")
    for label in filters.labels_missing(world, request, slot):
        text = filters.labels_listed([label])
        own = label[0].startswith(RESERVED)
        changes.append(f"remove the selector {text}, which cannot be set on {node}" if own else f"label {node} {text}")
    for taint in filters.repelled_by(world, request, slot):
        if taint in state.books.nodes.entries[slot].given_taints:
            way = f"untaint {node} {spelled(taint)}"
        else:
            way = ENDS.get(taint.key, f"remove {spelled(taint)} from agent.taints of {{}}").format(node)
        changes.append(f"{way}, or tolerate it")
    if not profiles.admitted(world, request)[slot]:
        changes.append(f"choose a profile other than {profiles.profile_of(world, request).name}, which excludes {node}")
    changes += _rule_changes(world, request, slot)
    for name in (*RESOURCES, *sorted(request.extended)):
        most, free = (int(amounts[slot]) for amounts in filters.amounts(world, world.used, name))
        need = filters.asked(world, request, name)
        if need > free:
            changes.append(_resource_change(name, need, free, most, node, whole=whole))
    if not filters.gpu_free(world, request.gpu_thousandths)[slot]:
        wanted, left = filters.need_and_have(world, request, slot, filters.filters_of(request).index("gpu"))
        enough = _gpus_enough(state, world, request)[slot]
        way = f"free {wanted} on {node}, which has {left}" if enough else f"add a node with {wanted}"
        changes.append(f"{way}, or request less")
    for port in request.ports:
        row = world.ports.get(port, {}).get(slot)
        if row is not None:
            changes.append(f"free port {shown_port(port)} on {node} (held by {state.books.allocation_of(row)})")
    return changes


def _rule_changes(world: World, request: PlacementRequest, slot: int) -> list[str]:
    """List the changes that would make a node pass the affinity and spread rules."""
    node, rules, changes = world.names[slot], request.rules, []
    if not between.wanted(filters.ground(world), request)[slot]:
        terms = rules.node_terms or ()
        able = [term for term in terms if _may_be_labelled(world, term, slot)]
        spelled_out = " or ".join(map(filters.term_spelled, able or terms))
        changes.append(
            f"label {node} so that {spelled_out}" if able else f"relax {spelled_out}, which no label can satisfy"
        )
    evenly, near, apart = (
        all(sieve.admits(slot) for sieve in sieves) for sieves in filters.between_workloads(world, request)
    )
    if homeless := filters.domains_missing(world, request, slot):
        changes.append(f"label {node} with its {' and '.join(homeless)}")
    elif not evenly:
        names = ", ".join(filters.spread_spelled(each) for each in spread.hard(rules.spread))
        changes.append(f"place matching workloads elsewhere first, or relax {names}")
    if not near and not homeless:
        changes.append(f"run {'; '.join(map(filters.neighbour_spelled, rules.neighbours.near))}")
    if not apart:
        changes.append(f"stop the workloads in the domain of {node} that conflict by anti-affinity")
    return changes


def _may_be_labelled(world: World, term: NodeTerm, slot: int) -> bool:
    """Return whether adding labels could make the node match a term. Reserved labels must match already."""
    own = tuple(row for row in term.match_expressions if row.key.startswith(RESERVED))
    fixed = NodeTerm(own, term.match_fields)
    return fixed == NodeTerm() or bool(affinity.in_term(fixed, world.names, world.labels)[slot])


def _resource_change(name: str, need: int, free: int, most: int, node: str, *, whole: bool) -> str:
    spell = _SPELL.get(name, str)
    if whole or need > most:
        if not most:
            return f"add a node with {spell(need)} {name}"
        return f"request at most {spell(most)} {name} instead of {spell(need)}, or add a node with {spell(need)}"
    more = f"free {spell(need - free)} more {name} on {node}"
    return f"{more}, or request at most {spell(free)} instead of {spell(need)}" if free > 0 else more

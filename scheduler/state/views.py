"""Read-only views of the state for the API, the agents and the planner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, Final

import msgspec
import numpy as np

from scheduler.dimensions import amounts_of, capacity_fields, vector
from scheduler.engine.ports import format_port as shown_port
from scheduler.engine.resources import Amounts
from scheduler.engine.shares import UNIT, dominant_share, total_capacity
from scheduler.engine.world import PlacementRequest, ClusterView
from scheduler.lifecycle import JobState, job_state
from scheduler.model import DEFAULT_POOL, NO_RULES, NO_CRON, POOL_LABEL, AllocationState
from scheduler.quotas import format_amounts
from scheduler.session import Assignment, StopOrder
from scheduler.state.allocations import IS_LIVE, NONE, STATE_CODE, STATES
from scheduler.state.books import StateStore
from scheduler.state.drains import displaced, drain_blockers
from scheduler.state.jobs import JobRecord
from scheduler.state.listing import AllocationListing, describe_attempts
from scheduler.taints import format_taint

_STATE_NAMES: Final = tuple(state.value for state in STATES)
FEW: Final = 4
"""Up to this many allocations, a Python loop is faster than NumPy. Most jobs in long lists are this small."""
NAMED_MAX: Final = 100
"""The most node names listed for a pool."""


def cluster_view(store: StateStore, absent: Sequence[str], owner: str = "") -> ClusterView:
    """Return all nodes as dense arrays. With `owner`, also mark that replica's shard."""
    nodes, columns, capacities = store.nodes, store.nodes.table.columns, store.nodes.capacities
    count = len(nodes)
    return ClusterView(
        names=nodes.names,
        capacity=tuple(column.dense(count) for column in nodes.allocatable),
        used=tuple(column.dense(count) for column in nodes.allocated),
        resources=capacities.resources,
        generations=capacities.generations,
        ready=columns["ready"].dense(count).astype(bool),
        present=nodes.present(absent),
        capacities=capacities,
        ports=nodes.port_holders,
        gpus=nodes.gpus.free(count),
        labels=nodes.label_index.labels,
        taints=nodes.label_index.taints,
        topology=nodes.topology(),
        workloads=store.jobs.workloads if store.jobs.with_workload_rules else None,
        largest=tuple(column.dense(count) for column in nodes.physical),
        local=store.shards.owned_by(owner, nodes.names) if owner else None,
        profile_names=store.profiles.selected,
        gpu_demand=store.jobs.gpu_demand.sizes(),
        removed=count - len(nodes.slot_of),
    )


def counts(store: StateStore, job: JobRecord) -> dict[str, int]:
    """Count a job's allocations by state. `replicas` is the desired number."""
    rows, states = job.newest[: job.replicas], store.attempts.table.columns["state"]
    if len(rows) <= FEW:
        by_code = [0] * len(STATES)
        for row in rows.tolist():
            if row != NONE:
                by_code[states[row]] += 1
    else:
        rows = rows[rows != NONE]
        codes = states.gather(rows) if len(rows) else np.zeros(0, dtype=np.int64)
        by_code = np.bincount(codes, minlength=len(STATES)).tolist()
    found = dict(zip(_STATE_NAMES, by_code, strict=True))
    return {"replicas": job.replicas, "waiting": len(job.pending), "backing_off": job.pending.backing_off(), **found}


def state_of(store: StateStore, job: JobRecord, state_counts: Mapping[str, int]) -> str:
    """Return the job's `JobState` value. `state_counts` is the result of `counts`."""
    if job.quarantine:
        return JobState.QUARANTINED.value
    complete, broken = _count_finished(store, job)
    if job.gang_failed and not state_counts[AllocationState.STOPPING]:
        broken = job.replicas - complete
    return job_state(
        stopped=job.stopped,
        replicas=job.replicas,
        live=count_unfinished(store, job),
        running=state_counts[AllocationState.RUNNING],
        waiting=state_counts["waiting"],
        complete=complete,
        broken=broken,
        unknown=state_counts[AllocationState.UNKNOWN],
        exit_streak=_exit_streak(store, job, state_counts),
        batch=job.spec.workload.kind == "batch",
        periodic=job.spec.cron != NO_CRON,
    ).value


def _exit_streak(store: StateStore, job: JobRecord, state_counts: Mapping[str, int]) -> int:
    """Return the most consecutive exits of any allocation that exited by itself and is waiting to restart."""
    if not state_counts["waiting"] or not (
        state_counts[AllocationState.FAILED] or state_counts[AllocationState.COMPLETE]
    ):
        return 0
    attempts = store.attempts
    rows = job.newest[np.fromiter(chain(job.pending.ready(), job.pending.in_backoff()), dtype=np.int64)]
    rows = rows[rows != NONE]
    if not len(rows):
        return 0
    exited = np.isin(attempts.states(rows), [STATE_CODE[AllocationState.FAILED], STATE_CODE[AllocationState.COMPLETE]])
    current = (row for row in rows[exited].tolist() if job.is_current(attempts.version[row], attempts.epoch[row]))
    return max((attempts.streak[row] for row in current), default=0)


def _failures(store: StateStore, job: JobRecord) -> int:
    """Count the failed attempts that count towards `backoffLimit`, over all allocations."""
    rows, failures = job.newest[: job.replicas], store.attempts.failures
    if len(rows) <= FEW:
        return sum(failures[row] for row in rows.tolist() if row != NONE)
    rows = rows[rows != NONE]
    return int(failures.gather(rows).sum()) if len(rows) else 0


def count_unfinished(store: StateStore, job: JobRecord) -> int:
    """Count the attempts that still have to end, without those abandoned on a lost node."""
    if not job.live or (job.replicas and not job.stopped and job.spec.cron == NO_CRON):
        return job.live
    return job.live - len(store.attempts.abandoned(job.newest))


def _count_finished(store: StateStore, job: JobRecord) -> tuple[int, int]:
    """Return (complete, failed) for the allocations that have ended and will not be retried."""
    states = store.attempts.table.columns["state"]
    if job.replicas <= FEW:
        newest = enumerate(job.newest[: job.replicas].tolist())
        ended = [states[row] for ordinal, row in newest if row != NONE and ordinal not in job.pending]
        ended = [code for code in ended if not IS_LIVE[code]]
        complete = ended.count(STATE_CODE[AllocationState.COMPLETE])
        return complete, len(ended) - complete
    settled = job.newest[: job.replicas] != NONE
    settled[list(job.pending.ready())] = False
    settled[list(job.pending.in_backoff())] = False
    rows = job.newest[: job.replicas][settled]
    if not len(rows):
        return 0, 0
    codes = states.gather(rows)
    complete = int((codes == STATE_CODE[AllocationState.COMPLETE]).sum())
    live = int(IS_LIVE[codes].sum())
    return complete, len(rows) - complete - live


def job_summary(store: StateStore, job: JobRecord) -> dict[str, Any]:
    """Summarize a job for lists."""
    state_counts = counts(store, job)
    return {
        "job": job.id,
        "version": job.version,
        "kind": job.spec.workload.kind,
        "state": state_of(store, job, state_counts),
        "replicas": job.replicas,
        "priority": job.spec.priority,
        "pool": job.spec.pool,
        "counts": state_counts,
        "failures": _failures(store, job),
        "index": job.submitted_index,
        **({"quarantine": job.quarantine} if job.quarantine else {}),
    }


def job_detail(store: StateStore, job: JobRecord) -> dict[str, Any]:
    """Describe a job with its allocations, including surplus ones that are still live."""
    return {**job_head(store, job), "allocations": AllocationListing(store, job).all()}


def job_head(store: StateStore, job: JobRecord) -> dict[str, Any]:
    """Describe a job in full, without its allocations."""
    workload = job.spec.workload
    return {
        **job_summary(store, job),
        "command": list(workload.command),
        "requests": capacity_fields(job.need) | ({"gpu_thousandths": gpu} if (gpu := job.spec.gpu_thousandths) else {}),
        "limits": limits(job),
        "nodeSelector": dict(job.spec.node_selector),
        "tolerations": [msgspec.to_builtins(toleration) for toleration in job.spec.tolerations],
        **_rules(job),
        "ports": [
            {"name": name, "hostPort": port, "protocol": protocol}
            for (name, _), (port, protocol) in zip(workload.ports, workload.host_ports(), strict=True)
        ],
        "restartPolicy": job.policy.value,
        "backoffLimit": job.spec.backoff_limit,
        **({"activeDeadlineSeconds": workload.active_deadline_s} if workload.active_deadline_s else {}),
        **({"schedulerName": job.spec.profile} if job.spec.profile else {}),
        **_schedule(job),
        **_budget(store, job),
    }


def _budget(store: StateStore, job: JobRecord) -> dict[str, Any]:
    """Describe the job's disruption budget, if it has one."""
    if not job.spec.available_min:
        return {}
    now = store.budgets.status(job)
    return {"disruptionBudget": {"available": now.available, "needed": now.needed, "allowed": now.allowed}}


def _schedule(job: JobRecord) -> dict[str, Any]:
    """Describe a periodic job's schedule. `last_run_ms` is the last due time, even if skipped, or 0."""
    cron = job.spec.cron
    if cron == NO_CRON:
        return {}
    return {
        "schedule": cron.schedule,
        "timeZone": cron.zone,
        "concurrencyPolicy": cron.overlap,
        "last_run_ms": job.status.run_ms,
    }


def _rules(job: JobRecord) -> dict[str, Any]:
    """Describe the job's affinity and spread rules, if it has any."""
    rules = job.spec.rules
    if rules == NO_RULES:
        return {}
    return {
        "labels": dict(rules.labels),
        "rules": {
            "nodeTerms": msgspec.to_builtins(rules.node_terms),
            "nodePreferences": msgspec.to_builtins(rules.node_preferences),
            **dict(
                zip(
                    ("near", "apart", "ratherNear", "ratherApart"), msgspec.to_builtins(rules.pod_affinity), strict=True
                )
            ),
            "topologySpreadConstraints": msgspec.to_builtins(rules.spread),
        },
    }


def limits(job: JobRecord) -> dict[str, int]:
    """Return a job's resource limits. 0 means no limit."""
    bounds = job.spec.workload.limits
    return {"cpu_millicores": bounds.cpu_millicores, "memory_bytes": bounds.memory_bytes, "pids": bounds.pids}


def node(store: StateStore, slot: int) -> dict[str, Any]:
    """Summarize a node, without its allocations."""
    entry = store.nodes.entries[slot]
    return {
        "id": entry.node,
        "state": entry.display_state,
        **({"waits_for": drain_blockers(store, slot)} if slot in store.nodes.draining else {}),
        "settled": entry.settled,
        "owner": store.shards.owner(entry.node),
        "labels": entry.all_labels(),
        "taints": [format_taint(taint) for taint in entry.all_taints()],
        "isolation": {"level": entry.isolation, "why": entry.isolation_why},
        "pool": entry.pool,
        "capacity": capacity_fields(entry.capacity),
        "offered": capacity_fields(store.nodes.offered(entry)),
        "allocated": capacity_fields(store.nodes.used(slot)),
        "overbooked": store.nodes.overallocated(slot),
        **gpus(store, slot),
        "allocations": len(store.nodes.rows[slot]),
        "incarnation": entry.incarnation,
        "boot_id": entry.boot_id,
        "generation": entry.generation,
        "address": entry.address,
    }


def namespaces(store: StateStore) -> list[dict[str, Any]]:
    """Describe the namespaces that have jobs, a quota or a weight, by name."""
    names = {job.namespace: None for job in store.jobs} | {row.namespace: None for row in store.namespaces.named}
    return namespaces_named(store, sorted(names))


def namespaces_named(store: StateStore, names: Sequence[str]) -> list[dict[str, Any]]:
    """Describe the quotas, usage and dominant share of these namespaces."""
    nodes, view = store.nodes, cluster_view(store, ())
    total = total_capacity(view.resources, view.capacity, nodes.gpus.total(len(nodes)))
    return [_namespace(store, name, total) for name in names]


def _namespace(store: StateStore, name: str, total: Amounts) -> dict[str, Any]:
    row, taken = store.namespaces.get(name), store.namespaces.usage.of(name)
    return {
        "namespace": name,
        "weight": row.weight,
        "quota": format_amounts(row.quota),
        "used": format_amounts(taken),
        "share_percent": round(100 * dominant_share(taken, total, 1) / UNIT, 1),
    }


def pools(store: StateStore) -> list[dict[str, Any]]:
    """Describe all pools, by name."""
    return [pool(store, name) for name in pool_names(store)]


def pool_names(store: StateStore) -> list[str]:
    """Return the default pool and all pools that have nodes or settings."""
    with_nodes = [value for key, value in store.nodes.label_index.labels if key == POOL_LABEL]
    return sorted(dict.fromkeys((DEFAULT_POOL, *with_nodes, *(row.pool for row in store.pools.named))))


def pool(store: StateStore, name: str) -> dict[str, Any]:
    """Describe a pool's overcommit factors, capacity and usage."""
    nodes = store.nodes
    slots = np.array(sorted(nodes.slots_in_pool(name)), dtype=np.int64)
    offered, taken = (
        np.array([column.gather(slots) for column in each]) for each in (nodes.allocatable, nodes.allocated)
    )
    return {
        "pool": name,
        "overcommit": store.pools.overcommit(name).formatted(),
        "nodes": len(slots),
        "offered": capacity_fields(amounts_of(offered.sum(axis=1).tolist(), nodes.capacities.resources)),
        "allocated": capacity_fields(amounts_of(taken.sum(axis=1).tolist(), nodes.capacities.resources)),
        "overbooked": [nodes.names[slot] for slot in slots[(taken > offered).any(axis=0)][:NAMED_MAX]],
    }


def gpus(store: StateStore, slot: int) -> dict[str, Any]:
    """Describe a node's GPU model and free shares, if it has GPUs."""
    held = store.nodes.entries[slot].gpus
    if not held.count:
        return {}
    free = store.nodes.gpus.free_of(slot)[: held.count]
    return {"gpus": {"model": held.model, "free_thousandths": [max(0, left) for left in free]}}


def node_detail(store: StateStore, slot: int) -> dict[str, Any]:
    """Describe a node with its live attempts, ports and stop orders."""
    attempts = store.attempts
    placed = sorted(store.nodes.rows[slot], key=lambda row: (attempts.job[row], attempts.ordinal[row]))
    return {
        **node(store, slot),
        **({"displaced": displaced(store, slot)} if slot in store.nodes.draining else {}),
        "allocations": [_attempt(store, row) for row in placed],
        "ports": [shown_port(port) for port, holders in sorted(store.nodes.port_holders.items()) if slot in holders],
        "stops": [
            {"id": stop.allocation, "epoch": stop.epoch, "index": stop.index} for stop in desired(store, slot)[1]
        ],
    }


def _attempt(store: StateStore, row: int) -> dict[str, Any]:
    job = store.job_of(row)
    (shown,) = describe_attempts(store.attempts, store.nodes.names, (job.namespace, job.name), np.array([row]))
    return shown


def desired(store: StateStore, slot: int) -> tuple[tuple[Assignment, ...], tuple[StopOrder, ...]]:
    """Return the node's assignments, and its stop orders whose exits are not reported yet."""
    instructions = [instruction_for(store, row) for row in sorted(store.nodes.rows[slot])]
    assignments = tuple(each for each in instructions if isinstance(each, Assignment))
    stops = tuple(each for each in instructions if isinstance(each, StopOrder))
    return assignments, (*stops, *recorded_stops(store, slot))


def instruction_for(store: StateStore, row: int) -> Assignment | StopOrder:
    """Return the assignment or stop order for a live attempt."""
    attempts, job = store.attempts, store.job_of(row)
    name, epoch = job.allocation(attempts.ordinal[row]), attempts.epoch[row]
    stop_index = attempts.stop_index[row]
    if stop_index and attempts.effective_state(row) is AllocationState.STOPPING:
        return StopOrder(name, epoch, stop_index)
    gpus = attempts.gpus.get(row)
    workload = store.jobs.spec_of(job, attempts.version[row]).workload
    devices = () if gpus is None else gpus.devices
    return Assignment(name, epoch, attempts.attempt[row], workload, devices, attempts.need(row))


def recorded_stops(store: StateStore, slot: int) -> tuple[StopOrder, ...]:
    """Return the stop orders for workloads that the state does not know."""
    return tuple(StopOrder(name, epoch, at) for (name, epoch), at in store.nodes.stops.of(slot).items())


def request_for(job: JobRecord, resources: Sequence[str], ordinal: int = 0) -> PlacementRequest:
    """Build the placement request for one allocation of a job. `resources` orders the amounts."""
    spec = job.spec
    return PlacementRequest(
        job.allocation(ordinal),
        vector(job.need, resources),
        job.ports,
        job.per_node,
        spec.node_selector,
        spec.tolerations,
        spec.rules,
        job.incoming,
        spec.gpu_thousandths,
        spec.extended,
        spec.pool,
        spec.profile,
    )

"""Read-only views of the state for the API, the agents and the planner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, Final

import msgspec
import numpy as np

from scheduler.dimensions import amounts_of, shown, vector
from scheduler.engine.ports import shown as shown_port
from scheduler.engine.resources import Amounts
from scheduler.engine.shares import UNIT, share, whole
from scheduler.engine.world import PlacementRequest, World
from scheduler.lifecycle import JobState, job_state
from scheduler.model import DEFAULT_POOL, NO_RULES, ONCE, POOL_LABEL, AllocationState
from scheduler.quotas import spelled_all
from scheduler.session import Assignment, StopOrder
from scheduler.state.allocations import IS_LIVE, NONE, STATE_CODE, STATES
from scheduler.state.books import Books
from scheduler.state.drains import displaced, waits_for
from scheduler.state.jobs import JobRecord
from scheduler.state.listing import Listing, attempts_shown
from scheduler.taints import spelled

_STATE_NAMES: Final = tuple(state.value for state in STATES)
FEW: Final = 4
"""Up to this many allocations, a Python loop is faster than NumPy. Most jobs in long lists are this small."""
NAMED_MAX: Final = 100
"""The most node names listed for a pool."""


def world(books: Books, absent: Sequence[str], owner: str = "") -> World:
    """Return all nodes as dense arrays. With `owner`, also mark that replica's shard."""
    nodes, columns, room = books.nodes, books.nodes.table.columns, books.nodes.room
    count = len(nodes)
    return World(
        names=nodes.names,
        capacity=tuple(column.dense(count) for column in nodes.sizes),
        used=tuple(column.dense(count) for column in nodes.taken),
        resources=room.resources,
        generations=room.generations,
        ready=columns["ready"].dense(count).astype(bool),
        present=nodes.present(absent),
        room=room,
        ports=nodes.port_holders,
        gpus=nodes.gpus.free(count),
        labels=nodes.marks.labels,
        taints=nodes.marks.taints,
        topology=nodes.topology(),
        crowd=books.jobs.crowd if books.jobs.ruled else None,
        largest=tuple(column.dense(count) for column in nodes.has),
        own=books.shards.owned_by(owner, nodes.names) if owner else None,
        chosen=books.profiles.chosen,
        usual=books.jobs.usual.kinds(),
        removed=count - len(nodes.slot_of),
    )


def counts(books: Books, job: JobRecord) -> dict[str, int]:
    """Count a job's allocations by state. `replicas` is the desired number."""
    rows, states = job.newest[: job.replicas], books.attempts.table.columns["state"]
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
    return {"replicas": job.replicas, "waiting": len(job.waiting), "backing_off": job.waiting.backing_off(), **found}


def state_of(books: Books, job: JobRecord, tally: Mapping[str, int]) -> str:
    """Return the job's `JobState` value. `state_counts` is the result of `counts`."""
    if job.quarantine:
        return JobState.QUARANTINED.value
    complete, broken = _settled(books, job)
    if job.gang_failed and not tally[AllocationState.STOPPING]:
        broken = job.replicas - complete
    return job_state(
        stopped=job.stopped,
        replicas=job.replicas,
        live=to_end(books, job),
        running=tally[AllocationState.RUNNING],
        waiting=tally["waiting"],
        complete=complete,
        broken=broken,
        unknown=tally[AllocationState.UNKNOWN],
        exit_streak=_exit_streak(books, job, tally),
        batch=job.spec.workload.kind == "batch",
        timed=job.spec.cron != ONCE,
    ).value


def _exit_streak(books: Books, job: JobRecord, tally: Mapping[str, int]) -> int:
    """Return the most consecutive exits of any allocation that exited by itself and is waiting to restart."""
    if not tally["waiting"] or not (tally[AllocationState.FAILED] or tally[AllocationState.COMPLETE]):
        return 0
    attempts = books.attempts
    rows = job.newest[np.fromiter(chain(job.waiting.ready(), job.waiting.later()), dtype=np.int64)]
    rows = rows[rows != NONE]
    if not len(rows):
        return 0
    exited = np.isin(attempts.states(rows), [STATE_CODE[AllocationState.FAILED], STATE_CODE[AllocationState.COMPLETE]])
    current = (row for row in rows[exited].tolist() if job.is_present(attempts.version[row], attempts.epoch[row]))
    return max((attempts.streak[row] for row in current), default=0)


def _failures(books: Books, job: JobRecord) -> int:
    """Count the failed attempts that count towards `backoffLimit`, over all allocations."""
    rows, failures = job.newest[: job.replicas], books.attempts.failures
    if len(rows) <= FEW:
        return sum(failures[row] for row in rows.tolist() if row != NONE)
    rows = rows[rows != NONE]
    return int(failures.gather(rows).sum()) if len(rows) else 0


def to_end(books: Books, job: JobRecord) -> int:
    """Count the attempts that still have to end, without those abandoned on a lost node."""
    if not job.live or (job.replicas and not job.stopped and job.spec.cron == ONCE):
        return job.live
    return job.live - len(books.attempts.abandoned(job.newest))


def _settled(books: Books, job: JobRecord) -> tuple[int, int]:
    """Return (complete, failed) for the allocations that have ended and will not be retried."""
    states = books.attempts.table.columns["state"]
    if job.replicas <= FEW:
        newest = enumerate(job.newest[: job.replicas].tolist())
        ended = [states[row] for ordinal, row in newest if row != NONE and ordinal not in job.waiting]
        ended = [code for code in ended if not IS_LIVE[code]]
        complete = ended.count(STATE_CODE[AllocationState.COMPLETE])
        return complete, len(ended) - complete
    settled = job.newest[: job.replicas] != NONE
    settled[list(job.waiting.ready())] = False
    settled[list(job.waiting.later())] = False
    rows = job.newest[: job.replicas][settled]
    if not len(rows):
        return 0, 0
    codes = states.gather(rows)
    complete = int((codes == STATE_CODE[AllocationState.COMPLETE]).sum())
    live = int(IS_LIVE[codes].sum())
    return complete, len(rows) - complete - live


def job_summary(books: Books, job: JobRecord) -> dict[str, Any]:
    """Summarize a job for lists."""
    tally = counts(books, job)
    return {
        "job": job.id,
        "version": job.version,
        "kind": job.spec.workload.kind,
        "state": state_of(books, job, tally),
        "replicas": job.replicas,
        "priority": job.spec.priority,
        "pool": job.spec.pool,
        "counts": tally,
        "failures": _failures(books, job),
        "index": job.submitted_index,
        **({"quarantine": job.quarantine} if job.quarantine else {}),
    }


def job_detail(books: Books, job: JobRecord) -> dict[str, Any]:
    """Describe a job with its allocations, including surplus ones that are still live."""
    return {**job_head(books, job), "allocations": Listing(books, job).all()}


def job_head(books: Books, job: JobRecord) -> dict[str, Any]:
    """Describe a job in full, without its allocations."""
    workload = job.spec.workload
    return {
        **job_summary(books, job),
        "command": list(workload.command),
        "requests": shown(job.need) | ({"gpu_thousandths": gpu} if (gpu := job.spec.gpu_thousandths) else {}),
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
        **_timetable(job),
        **_budget(books, job),
    }


def _budget(books: Books, job: JobRecord) -> dict[str, Any]:
    """Describe the job's disruption budget, if it has one."""
    if not job.spec.available_min:
        return {}
    now = books.budgets.standing(job)
    return {"disruptionBudget": {"available": now.available, "needed": now.needed, "allowed": now.spare}}


def _timetable(job: JobRecord) -> dict[str, Any]:
    """Describe a periodic job's schedule. `last_run_ms` is the last due time, even if skipped, or 0."""
    cron = job.spec.cron
    if cron == ONCE:
        return {}
    return {
        "schedule": cron.schedule,
        "timeZone": cron.zone,
        "concurrencyPolicy": cron.overlap,
        "last_run_ms": job.standing.run_ms,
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
                zip(("near", "apart", "ratherNear", "ratherApart"), msgspec.to_builtins(rules.neighbours), strict=True)
            ),
            "topologySpreadConstraints": msgspec.to_builtins(rules.spread),
        },
    }


def limits(job: JobRecord) -> dict[str, int]:
    """Return a job's resource limits. 0 means no limit."""
    bounds = job.spec.workload.limits
    return {"cpu_millicores": bounds.cpu_millicores, "memory_bytes": bounds.memory_bytes, "pids": bounds.pids}


def node(books: Books, slot: int) -> dict[str, Any]:
    """Summarize a node, without its allocations."""
    entry = books.nodes.entries[slot]
    return {
        "id": entry.node,
        "state": entry.shown_state,
        **({"waits_for": waits_for(books, slot)} if slot in books.nodes.draining else {}),
        "settled": entry.settled,
        "owner": books.shards.owner(entry.node),
        "labels": entry.all_labels(),
        "taints": [spelled(taint) for taint in entry.all_taints()],
        "isolation": {"level": entry.isolation, "why": entry.isolation_why},
        "pool": entry.pool,
        "capacity": shown(entry.capacity),
        "offered": shown(books.nodes.offered(entry)),
        "allocated": shown(books.nodes.used(slot)),
        "overbooked": books.nodes.overbooked(slot),
        **gpus(books, slot),
        "allocations": len(books.nodes.rows[slot]),
        "incarnation": entry.incarnation,
        "boot_id": entry.boot_id,
        "generation": entry.generation,
        "address": entry.address,
    }


def namespaces(books: Books) -> list[dict[str, Any]]:
    """Describe the namespaces that have jobs, a quota or a weight, by name."""
    names = {job.namespace: None for job in books.jobs} | {row.namespace: None for row in books.namespaces.named}
    return namespaces_named(books, sorted(names))


def namespaces_named(books: Books, names: Sequence[str]) -> list[dict[str, Any]]:
    """Describe the quotas, usage and dominant share of these namespaces."""
    nodes, present = books.nodes, world(books, ())
    everything = whole(present.resources, present.capacity, nodes.gpus.whole(len(nodes)))
    return [_namespace(books, name, everything) for name in names]


def _namespace(books: Books, name: str, everything: Amounts) -> dict[str, Any]:
    row, taken = books.namespaces.get(name), books.namespaces.usage.of(name)
    return {
        "namespace": name,
        "weight": row.weight,
        "quota": spelled_all(row.quota),
        "used": spelled_all(taken),
        "share_percent": round(100 * share(taken, everything, 1) / UNIT, 1),
    }


def pools(books: Books) -> list[dict[str, Any]]:
    """Describe all pools, by name."""
    return [pool(books, name) for name in pool_names(books)]


def pool_names(books: Books) -> list[str]:
    """Return the default pool and all pools that have nodes or settings."""
    with_nodes = [value for key, value in books.nodes.marks.labels if key == POOL_LABEL]
    return sorted(dict.fromkeys((DEFAULT_POOL, *with_nodes, *(row.pool for row in books.pools.named))))


def pool(books: Books, name: str) -> dict[str, Any]:
    """Describe a pool's overcommit factors, capacity and usage."""
    nodes = books.nodes
    slots = np.array(sorted(nodes.pooled(name)), dtype=np.int64)
    offered, taken = (np.array([column.gather(slots) for column in each]) for each in (nodes.sizes, nodes.taken))
    return {
        "pool": name,
        "overcommit": books.pools.overcommit(name).shown(),
        "nodes": len(slots),
        "offered": shown(amounts_of(offered.sum(axis=1).tolist(), nodes.room.resources)),
        "allocated": shown(amounts_of(taken.sum(axis=1).tolist(), nodes.room.resources)),
        "overbooked": [nodes.names[slot] for slot in slots[(taken > offered).any(axis=0)][:NAMED_MAX]],
    }


def gpus(books: Books, slot: int) -> dict[str, Any]:
    """Describe a node's GPU model and free shares, if it has GPUs."""
    held = books.nodes.entries[slot].gpus
    if not held.count:
        return {}
    free = books.nodes.gpus.free_of(slot)[: held.count]
    return {"gpus": {"model": held.model, "free_thousandths": [max(0, left) for left in free]}}


def node_detail(books: Books, slot: int) -> dict[str, Any]:
    """Describe a node with its live attempts, ports and stop orders."""
    attempts = books.attempts
    placed = sorted(books.nodes.rows[slot], key=lambda row: (attempts.job[row], attempts.ordinal[row]))
    return {
        **node(books, slot),
        **({"displaced": displaced(books, slot)} if slot in books.nodes.draining else {}),
        "allocations": [_attempt(books, row) for row in placed],
        "ports": [shown_port(port) for port, holders in sorted(books.nodes.port_holders.items()) if slot in holders],
        "stops": [
            {"id": stop.allocation, "epoch": stop.epoch, "index": stop.index} for stop in desired(books, slot)[1]
        ],
    }


def _attempt(books: Books, row: int) -> dict[str, Any]:
    job = books.job_of(row)
    (shown,) = attempts_shown(books.attempts, books.nodes.names, (job.namespace, job.name), np.array([row]))
    return shown


def desired(books: Books, slot: int) -> tuple[tuple[Assignment, ...], tuple[StopOrder, ...]]:
    """Return the node's assignments, and its stop orders whose exits are not reported yet."""
    duties = [duty(books, row) for row in sorted(books.nodes.rows[slot])]
    assignments = tuple(each for each in duties if isinstance(each, Assignment))
    stops = tuple(each for each in duties if isinstance(each, StopOrder))
    return assignments, (*stops, *recorded_stops(books, slot))


def duty(books: Books, row: int) -> Assignment | StopOrder:
    """Return the assignment or stop order for a live attempt."""
    attempts, job = books.attempts, books.job_of(row)
    name, epoch = job.allocation(attempts.ordinal[row]), attempts.epoch[row]
    stop_index = attempts.stop_index[row]
    if stop_index and attempts.standing(row) is AllocationState.STOPPING:
        return StopOrder(name, epoch, stop_index)
    gpus = attempts.gpus.get(row)
    workload = books.jobs.spec_of(job, attempts.version[row]).workload
    devices = () if gpus is None else gpus.devices
    return Assignment(name, epoch, attempts.attempt[row], workload, devices, attempts.need(row))


def recorded_stops(books: Books, slot: int) -> tuple[StopOrder, ...]:
    """Return the stop orders for workloads that the state does not know."""
    return tuple(StopOrder(name, epoch, at) for (name, epoch), at in books.nodes.stops.of(slot).items())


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
        job.newcomer,
        spec.gpu_thousandths,
        spec.extended,
        spec.pool,
        spec.profile,
    )

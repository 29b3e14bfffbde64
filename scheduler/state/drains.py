from __future__ import annotations

from collections import Counter
from itertools import takewhile
from typing import Any

from scheduler.engine import between, neighbours
from scheduler.state.books import StateStore
from scheduler.state.jobs import JobRecord


def drain_blockers(store: StateStore, slot: int) -> list[dict[str, Any]]:
    """List ``{job, allocations, why}`` for the allocations on a draining node that have no stop order yet."""
    attempts = store.attempts
    remaining = Counter(attempts.job[row] for row in store.nodes.rows[slot] if not attempts.stop_index[row])
    jobs = sorted((store.jobs.by_number[number] for number in remaining), key=lambda job: job.id)
    return [{"job": job.id, "allocations": remaining[job.number], "why": _drain_reason(store, job)} for job in jobs]


def displaced(store: StateStore, slot: int) -> list[dict[str, Any]]:
    """List ``{job, allocations}`` for service allocations that left a node and have not started anywhere since."""
    attempts, rows = store.attempts, store.attempts.used_rows()
    rows = rows[attempts.node.gather(rows) == slot]
    counts = Counter[str]()
    for number, ordinal in dict.fromkeys((attempts.job[row], attempts.ordinal[row]) for row in rows.tolist()):
        job = store.jobs.by_number[number]
        if job.spec.workload.kind != "service":
            continue
        newest = job.newest_row(ordinal)
        later = list(takewhile(lambda row: attempts.node[row] != slot, attempts.chain(newest)))
        starting = bool(later) and store.is_live(newest) and not attempts.stop_index[newest]
        if (ordinal in job.pending or starting) and not any(attempts.started_ms[row] for row in later):
            counts[job.id] += 1
    return [{"job": job, "allocations": count} for job, count in sorted(counts.items())]


def describe_drain(store: StateStore, job: JobRecord) -> str:
    """Describe where and why the job still runs on draining nodes, or return ""."""
    found = []
    for slot in store.nodes.draining:
        if slot in job.per_node:
            count = sum(each["allocations"] for each in drain_blockers(store, slot) if each["job"] == job.id)
            found += [f"{count} on {store.nodes.names[slot]}"] if count else []
    return f"{', '.join(found)}, which is draining: {_drain_reason(store, job)}" if found else ""


def _drain_reason(store: StateStore, job: JobRecord) -> str:
    if job.quarantine:
        return "the job is quarantined"
    if job.spec.workload.kind == "batch":
        return "batch jobs are allowed to finish"
    now, unavailable_max = store.budgets.status(job), job.spec.update.unavailable_max
    if now.needed and not now.allowed:
        return f"its disruption budget: {now}"
    if not unavailable_max:
        return "it is about to move"
    if len(job.pending) and neighbours.has_self_affinity(job.group, between.namespace_labels):
        bound = "pod affinity keeps them together: with strategy Recreate all would move at once"
        return f"it moves {unavailable_max} at a time, but {bound}"
    return f"it moves {unavailable_max} at a time, each after the previous ones are ready"

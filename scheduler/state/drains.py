from __future__ import annotations

from collections import Counter
from itertools import takewhile
from typing import Any

from scheduler.engine import between, neighbours
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord


def waits_for(books: Books, slot: int) -> list[dict[str, Any]]:
    """List ``{job, allocations, why}`` for the allocations on a draining node that have no stop order yet."""
    attempts = books.attempts
    there = Counter(attempts.job[row] for row in books.nodes.rows[slot] if not attempts.stop_index[row])
    jobs = sorted((books.jobs.by_number[number] for number in there), key=lambda job: job.id)
    return [{"job": job.id, "allocations": there[job.number], "why": _why(books, job)} for job in jobs]


def displaced(books: Books, slot: int) -> list[dict[str, Any]]:
    """List ``{job, allocations}`` for service allocations that left a node and have not started anywhere since."""
    attempts, rows = books.attempts, books.attempts.used_rows()
    rows = rows[attempts.node.gather(rows) == slot]
    counts = Counter[str]()
    for number, ordinal in dict.fromkeys((attempts.job[row], attempts.ordinal[row]) for row in rows.tolist()):
        job = books.jobs.by_number[number]
        if job.spec.workload.kind != "service":
            continue
        newest = job.newest_row(ordinal)
        later = list(takewhile(lambda row: attempts.node[row] != slot, attempts.chain(newest)))
        starting = bool(later) and books.is_live(newest) and not attempts.stop_index[newest]
        if (ordinal in job.waiting or starting) and not any(attempts.started_ms[row] for row in later):
            counts[job.id] += 1
    return [{"job": job, "allocations": count} for job, count in sorted(counts.items())]


def staying(books: Books, job: JobRecord) -> str:
    """Describe where and why the job still runs on draining nodes, or return ""."""
    found = []
    for slot in books.nodes.draining:
        if slot in job.per_node:
            count = sum(each["allocations"] for each in waits_for(books, slot) if each["job"] == job.id)
            found += [f"{count} on {books.nodes.names[slot]}"] if count else []
    return f"{', '.join(found)}, which is draining: {_why(books, job)}" if found else ""


def _why(books: Books, job: JobRecord) -> str:
    if job.quarantine:
        return "the job is quarantined"
    if job.spec.workload.kind == "batch":
        return "batch jobs are allowed to finish"
    now, most = books.budgets.standing(job), job.spec.update.unavailable_max
    if now.needed and not now.spare:
        return f"its disruption budget: {now}"
    if not most:
        return "it is about to move"
    if len(job.waiting) and neighbours.means_itself(job.group, between.namespaces):
        bound = "pod affinity keeps them together: with strategy Recreate all would move at once"
        return f"it moves {most} at a time, but {bound}"
    return f"it moves {most} at a time, each after the previous ones are ready"

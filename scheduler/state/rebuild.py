from __future__ import annotations

from typing import Final

import numpy as np

from scheduler.state.allocations import IS_HOLDING, IS_LIVE, NONE
from scheduler.state.books import StateStore
from scheduler.state.columns import Int64s
from scheduler.state.jobs import JobRecord

_NO_ROWS: Final = np.zeros(0, dtype=np.int64)


def rebuild(store: StateStore, index: int) -> None:
    """Rebuild all derived data after loading: newest attempts, counts, ports, indexes and queues.

    Args:
        store: The freshly loaded store.
        index: The log index of the snapshot.

    Raises:
        ValueError: The sections contradict each other.
    """
    store.attempts.table.finish_loading()
    store.nodes.table.finish_loading()
    store.pools.named.rebuild()
    store.nodes.rebuild(index)
    store.clients.rebuild()
    store.locks.rebuild(index)
    store.namespaces.named.rebuild()
    for number, row in store.jobs.rows.items():
        store.jobs.load_record(number, row)
    rows = store.attempts.used_rows()
    _check_references(store, rows)
    _rebuild_newest(store, rows)
    _rebuild_usage(store, rows)
    store.nominations.rebuild()
    held = _count_holding(store)
    for job in store.jobs:
        if held.get(job.number, 0) < job.replicas:
            _rebuild_queue(store, job)


def _check_references(store: StateStore, rows: Int64s) -> None:
    slots = store.attempts.node.gather(rows)
    if len(rows) and (slots.min() < 0 or slots.max() >= len(store.nodes)):
        raise ValueError("an attempt is on no node")
    for number in np.unique(store.attempts.job.gather(rows)).tolist():
        if number not in store.jobs.by_number:
            raise ValueError(f"an attempt belongs to job number {number}, which is missing")


def _rebuild_newest(store: StateStore, rows: Int64s) -> None:
    """Find each allocation's newest attempt, which has the highest attempt number."""
    attempts = store.attempts
    for job in store.jobs:
        job.newest = np.full(job.replicas, NONE, dtype=np.int64)
    if not len(rows):
        return
    jobs, ordinals = attempts.job.gather(rows), attempts.ordinal.gather(rows)
    order = np.lexsort((attempts.attempt.gather(rows), ordinals, jobs))
    rows, jobs, ordinals = rows[order], jobs[order], ordinals[order]
    last = np.append((jobs[1:] != jobs[:-1]) | (ordinals[1:] != ordinals[:-1]), True)
    rows, jobs, ordinals = rows[last], jobs[last], ordinals[last]
    starts = np.flatnonzero(np.append(True, jobs[1:] != jobs[:-1])).tolist()
    for start, end in zip(starts, [*starts[1:], len(jobs)], strict=True):
        job = store.jobs.by_number[int(jobs[start])]
        missing = int(ordinals[end - 1]) + 1 - len(job.newest)
        if missing > 0:
            job.newest = np.concatenate([job.newest, np.full(missing, NONE, dtype=np.int64)])
        job.newest[ordinals[start:end]] = rows[start:end]


def _rebuild_usage(store: StateStore, rows: Int64s) -> None:
    attempts, nodes = store.attempts, store.nodes
    live = rows[IS_LIVE[attempts.states(rows)]]
    by_job, by_node = attempts.job.gather(live).tolist(), attempts.node.gather(live).tolist()
    for row, number, slot in zip(live.tolist(), by_job, by_node, strict=True):
        store.jobs.by_number[number].count_on(slot, 1)
        nodes.restore_allocation(slot, row, attempts.epoch[row], attempts.need(row), attempts.priority[row])
        nodes.gpus.mark_allocated(slot, attempts.gpus.get(row))
        store.namespaces.usage.add(store.jobs.by_number[number].namespace, store.usage_of(row))
        for port in attempts.ports.get(row, ()):
            nodes.port_holders.setdefault(port, {})[slot] = row


def _count_holding(store: StateStore) -> dict[int, int]:
    """Count, by job, the wanted allocations whose newest attempt blocks a new one."""
    newest = np.concatenate([job.newest[: job.replicas] for job in store.jobs]) if len(store.jobs) else _NO_ROWS
    newest = newest[newest != NONE]
    holding = newest[IS_HOLDING[store.attempts.states(newest)]]
    numbers, counts = np.unique(store.attempts.job.gather(holding), return_counts=True)
    return dict(zip(numbers.tolist(), counts.tolist(), strict=True))


def _rebuild_queue(store: StateStore, job: JobRecord) -> None:
    """Queue the pending allocations by ordinal. Their original order is not replicated."""
    if job.stopped or job.quarantine or job.awaits_first_run:
        return
    ordinals = store.idle_ordinals(job, 0, job.replicas)
    if (job.newest[: job.replicas] == NONE).all():
        job.pending.add_range(0, job.replicas)
        store.jobs.update_queue(job)
        return
    for ordinal in ordinals:
        store.update_pending(job, ordinal)

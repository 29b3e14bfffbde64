from __future__ import annotations

from typing import Any, Final

import numpy as np

from scheduler.model import ExitReason
from scheduler.reasons import describe_exit
from scheduler.state.allocations import NONE
from scheduler.state.books import StateStore
from scheduler.state.jobs import JobRecord

REPLACEMENTS_SHOWN: Final = 10


def replacements(store: StateStore, job: JobRecord) -> list[dict[str, Any]]:
    """List the most recently replaced or stopping allocations, newest first.

    Each item has the keys allocation, from, to (None until it is placed again) and why. Stop causes are not part of
    snapshots, so a replica that learned of a stop from a snapshot reports its log index instead.
    """
    attempts, rows = store.attempts, job.newest[: job.replicas]
    rows = rows[rows != NONE]
    if job.stopped or not len(rows):
        return []
    placed_again = np.where(attempts.attempt.gather(rows) > 1, attempts.epoch.gather(rows), 0)
    indexes = np.maximum(attempts.stop_index.gather(rows), placed_again)
    rows, indexes = rows[indexes > 0], indexes[indexes > 0]
    items = []
    for row in rows[np.argsort(-indexes, kind="stable")[:REPLACEMENTS_SHOWN]].tolist():
        old, new = (row, NONE) if attempts.stop_index[row] else (attempts.previous(row), row)
        if attempts.epoch[old] < job.status.run_index:
            continue  # ignore attempts from earlier runs of a periodic job
        source = store.nodes.names[attempts.node[old]]
        target = None if new == NONE else store.nodes.names[attempts.node[new]]
        items.append(
            {
                "allocation": store.allocation_of(row),
                "from": source,
                "to": target,
                "why": _replacement_reason(store, old, new),
            }
        )
    return items


def _replacement_reason(store: StateStore, old: int, new: int) -> str:
    """Describe why the attempt in row `old` was replaced. `new` is its successor's row, or NONE if not yet placed."""
    attempts, job = store.attempts, store.job_of(old)
    for move in store.moves.all():
        if (move.job, move.ordinal, move.epoch) == (job.number, attempts.ordinal[old], attempts.epoch[old]):
            return f"it was migrated to free GPUs for {move.beneficiary}"
    if cause := attempts.causes.get(old):
        return cause
    end, stop_index = attempts.exits.get(old), attempts.stop_index[old]
    if new != NONE and stop_index == attempts.epoch[new]:  # only an unknown attempt is stopped by its successor's plan
        return "its node was lost"
    if end is not None and not stop_index:
        return "its node's lease ran out" if end.reason == ExitReason.LEASE else f"it ended: {describe_exit(end)}"
    if attempts.version[old] < job.revision_start <= (job.version if new == NONE else attempts.version[new]):
        return f"the job was updated to version {job.revision_start}"
    return f"it was stopped at log index {stop_index}"

"""Why allocations left their nodes: moved to another one, or started again on the same.

Owns: the words for it.  Must not know: who decides that something has to leave.

Most of it follows from the attempts that are kept.  For whom or what the cluster stopped one is not in the
replicated state (`AttemptTable.causes`): a replica that has the stop from a snapshot names its log index instead.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from scheduler.model import ExitReason
from scheduler.reasons import ending
from scheduler.state.allocations import NONE
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord

SHOWN: Final = 10


def replacements(books: Books, job: JobRecord) -> list[dict[str, Any]]:
    """The allocations that were replaced last, or are told to stop for it, newest first.

    Keys: allocation, from, to (None until it is placed again), why.
    """
    attempts, rows = books.attempts, job.newest[: job.replicas]
    rows = rows[rows != NONE]
    if job.stopped or not len(rows):
        return []
    placed_again = np.where(attempts.attempt.gather(rows) > 1, attempts.epoch.gather(rows), 0)
    indexes = np.maximum(attempts.stop_index.gather(rows), placed_again)
    rows, indexes = rows[indexes > 0], indexes[indexes > 0]
    found = []
    for row in rows[np.argsort(-indexes, kind="stable")[:SHOWN]].tolist():
        old, new = (row, NONE) if attempts.stop_index[row] else (attempts.previous(row), row)
        if attempts.epoch[old] < job.standing.run_index:
            continue  # each run by the clock begins anew
        left = books.nodes.names[attempts.node[old]]
        to = None if new == NONE else books.nodes.names[attempts.node[new]]
        found.append({"allocation": books.allocation_of(row), "from": left, "to": to, "why": _why(books, old, new)})
    return found


def _why(books: Books, old: int, new: int) -> str:
    """Why the attempt in row `old` makes way for that in `new`; NONE: for one that is yet to be placed."""
    attempts, job = books.attempts, books.job_of(old)
    for move in books.moves.all():
        if (move.job, move.ordinal, move.epoch) == (job.number, attempts.ordinal[old], attempts.epoch[old]):
            return f"it made room for {move.helped}, whose GPU request fitted nowhere"
    if cause := attempts.causes.get(old):
        return cause
    end, stop_index = attempts.exits.get(old), attempts.stop_index[old]
    if new != NONE and stop_index == attempts.epoch[new]:  # only what is unknown is stopped by its successor's plan
        return "its node was lost"
    if end is not None and not stop_index:
        return "its node's lease ran out" if end.reason == ExitReason.LEASE else f"it ended: {ending(end)}"
    if attempts.version[old] < job.shape_version <= (job.version if new == NONE else attempts.version[new]):
        return f"the job was updated to version {job.shape_version}"
    return f"it was stopped at log index {stop_index}"

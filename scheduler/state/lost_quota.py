"""Pass the quota of an attempt on a lost node to its replacement.

The attempt stays charged until its replacement is placed, and only that placement may count the quota as free. Freeing
it at the loss would let a waiting job take it. The namespace would then stay over its quota when the node returns.
If the attempt is kept after all, it takes the quota back from its cancelled replacement.

An attempt that must stop and has no single successor is no longer charged at all. If an update has
stopped it, its job as a whole keeps the quota in a shared hold (`scheduler.state.shared_places`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from scheduler.engine.rules.resources import Amounts
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord


def heirs(job: JobRecord, attempts: AttemptTable) -> list[int]:
    """Return the ready allocations whose last attempt is on a lost node."""
    ordinals = (attempts.ordinal[row] for row in lost_rows(job, attempts))
    return list(filter(job.pending.is_ready, ordinals))


def lost_rows(job: JobRecord, attempts: AttemptTable) -> list[int]:
    """Return the rows of the job's newest attempts that are on lost nodes."""
    if not job.live:
        return []
    rows = job.newest[job.newest != NONE]
    lost: list[int] = rows[attempts.lost_index.gather(rows) > 0].tolist()
    return lost


def credit(job: JobRecord, attempts: AttemptTable, ordinals: Iterable[int], held: Amounts | None = None) -> Amounts:
    """Return `held` less the quota that these allocations inherit from lost attempts. Amounts may be negative."""
    balance = dict(held or {})
    for ordinal in ordinals:
        row = job.newest_row(ordinal)
        if row != NONE and attempts.is_abandoned(row) and row not in attempts.uncharged:
            for name, amount in (Counter(attempts.usage(row)) & Counter(job.usage)).items():
                balance[name] = balance.get(name, 0) - amount
    return balance

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from scheduler.model import UpdatePolicy
from scheduler.rollout import Fleet, Step, next_step
from scheduler.state.books import StateStore
from scheduler.state.jobs import JobRecord, Revision


def next_step_by_the_clock(
    update: UpdatePolicy, fleet: Fleet, *, began_ms: int, promoted: bool, now_ms: int, needed: int = 0
) -> Step:
    """`readiness-by-wall-clock`: treat allocations whose start time is after the current timestamp as not running."""
    known = replace(fleet, since_ms=np.where(fleet.since_ms > now_ms, 0, fleet.since_ms))
    return next_step(update, known, began_ms=began_ms, promoted=promoted, now_ms=now_ms, needed=needed)


def previous_revision(store: StateStore, job: JobRecord) -> Revision | None:
    """`rollback-to-previous`: roll back to the previous revision, whether or not it was ever healthy."""
    revisions = store.jobs.revisions.get(job.number)
    return revisions[-1] if revisions else None

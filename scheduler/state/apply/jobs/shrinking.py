"""Choose the allocations that a service keeps when it shrinks.

Interchangeable copies are ranked by health. An allocation keeps its name for as long as it runs, so removing a low
ordinal leaves a gap (`JobRecord.gaps`). Scaling up fills the gaps first. Other jobs shrink from the highest ordinal.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from scheduler.errors import JobError
from scheduler.jobspec.schema import min_ready_ms
from scheduler.model.lifecycle import Phase
from scheduler.model.types import REPLICAS_MAX, ResolvedJob
from scheduler.state.apply.jobs.deployment import step_of
from scheduler.state.pages import Int64s
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_STOPPABLE, NONE, UNKNOWN_CODE
from scheduler.state.tables.jobs import JobRecord


def shrinks_by_health(store: StateStore, job: JobRecord) -> bool:
    """Return whether the job's copies are interchangeable, including those that a rollout has yet to replace."""
    return all(spec.is_interchangeable for spec in store.jobs.active_specs(job))


def gaps_after(
    store: StateStore, job: JobRecord, spec: ResolvedJob, now_ms: int, ready_in_fork: Sequence[int] = ()
) -> tuple[int, ...]:
    """Return the job's gaps once `spec` is its next version.

    Args:
        store: The state.
        job: The job, before the change.
        spec: Its next specification.
        now_ms: The command's time in Unix milliseconds.
        ready_in_fork: In a merge, the ordinals that were ready in the fork after this edit. They are kept first: the
            fork has already stopped the others, and the committed state may not know that yet.
    """
    if job.stopped or not spec.replicas or not spec.is_interchangeable:
        return ()
    if spec.replicas >= job.desired:
        return job.gaps[spec.replicas - job.desired :]
    candidates = np.union1d(job.ordinals, ready_in_fork).astype(np.int64) if ready_in_fork else job.ordinals
    # A surge allocation that is kept becomes a replica, and the next surge begins after it. This bounds the range.
    candidates = candidates[candidates < REPLICAS_MAX]
    if shrinks_by_health(store, job):
        merits = [np.isin(candidates, ready_in_fork), *_merits(store, job, candidates, now_ms)]
        # The last key of `lexsort` comes first. It is stable, so ties go to the lowest ordinal.
        candidates = candidates[np.lexsort([~merit for merit in reversed(merits)])]
    kept = candidates[: spec.replicas]
    is_gap = np.ones(kept.max() + 1, dtype=bool)
    is_gap[kept] = False
    return tuple(np.flatnonzero(is_gap).tolist())


def gaps_objection(job: JobRecord, spec: ResolvedJob) -> tuple[str, str] | None:
    """Return (reason, hint) if `spec` allows no gaps, and closing them would stop copies outside of a rollout."""
    if not job.gaps or job.stopped or not job.live or spec.is_interchangeable:
        return None
    if not job.gaps[0] < spec.replicas < job.replicas:  # the new count cuts off or fills all gaps
        return None
    why = "has gaps in its indexes, so it cannot become ordered or a gang, or get a volume for each allocation"
    return why, f"fill them with `skerry job scale {job.id} {job.replicas}` and submit it again, or stop it first"


def _merits(store: StateStore, job: JobRecord, ordinals: Int64s, now_ms: int) -> list[NDArray[np.bool_]]:
    """Return the reasons to keep each of these allocations, the most important first."""
    attempts = store.attempts
    rows = job.newest[job.newest != NONE]
    owners = attempts.ordinal.gather(rows)

    def having(flags: NDArray[np.bool_]) -> NDArray[np.bool_]:
        return np.isin(ordinals, owners[flags])

    since_ms = attempts.ready_since_ms(rows)
    ready = since_ms > 0
    # Without a probe, a copy that keeps crashing is ready for a moment after each start.
    ready_ms = min_ready_ms(job.spec)
    steady = ready & (since_ms + ready_ms <= now_ms) if ready_ms else ready
    draining = np.isin(attempts.node.gather(rows), list(store.nodes.draining))
    old = job.ordinals[store.revisions.of_many(job, job.ordinals) < job.revision_start]
    starting = IS_STOPPABLE[attempts.states(rows)] & (attempts.streak.gather(rows) == 0) & ~_has_failed(store, rows)
    return [
        having(ready),
        having(steady),
        having(ready & ~draining),
        np.isin(ordinals, _last_known(store, job)) & ~having(ready),
        np.isin(ordinals, old) & _is_in_doubt(store, job, now_ms),
        having(ready | starting),
        np.isin(ordinals, owners),  # it has been placed before
    ]


def _has_failed(store: StateStore, rows: Int64s) -> NDArray[np.bool_]:
    """Return which attempts have failed a probe, or have a container that keeps exiting."""
    attempts = store.attempts
    probed = [row for row, _ in attempts.probe_failures.items()]
    crashed = [row for row, containers in attempts.containers.items() if any(one.streak for one in containers)]
    return np.isin(rows, probed + crashed)


def _is_in_doubt(store: StateStore, job: JobRecord, now_ms: int) -> bool:
    """Return whether the job is rolling out a revision that has not proven itself."""
    if not job.rollout.is_active:
        return False
    try:
        step = step_of(store, job, now_ms)
    except JobError:  # this submission may be the fix for a quarantined job
        return True
    is_unpromoted = job.spec.update.canary > 0 and not job.rollout.promoted
    return is_unpromoted or step.phase is Phase.STALLED or not step.has_ready_new


def _last_known(store: StateStore, job: JobRecord) -> list[int]:
    """Return the ordinals with a copy that presumably still serves on a lost node, even if it is being replaced."""
    attempts = store.attempts
    rows = attempts.chains(job.newest)
    unknown = rows[attempts.states(rows) == UNKNOWN_CODE]
    return [attempts.ordinal[row] for row in unknown.tolist() if attempts.is_last_known(row)]

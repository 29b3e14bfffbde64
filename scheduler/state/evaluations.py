"""Derive from committed state which allocations need a new attempt, and when.

Evaluations are not stored in the log, so none is lost with a replica. Every command keeps the pending queues up to
date, so listing them never scans all allocations.
"""

from __future__ import annotations

import numpy as np

from scheduler.model.lifecycle import HOLDING, backoff_ms, is_node_fault, should_restart
from scheduler.model.types import AllocationState, RestartPolicy
from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import IS_HOLDING, IS_LIVE, NONE, STATE_CODE, AttemptTable
from scheduler.state.tables.jobs import JobRecord


def due_ms(job: JobRecord, attempts: AttemptTable, ordinal: int) -> int | None:
    """Return when allocation `ordinal` may get its next attempt: Unix milliseconds, 0 for now, or None for never.

    `job` is the record of the allocation's revision (`scheduler.state.revisions`). The first matching rule applies:

    1. Never, if the job is stopped, quarantined, a failed gang or not yet due, if it waits for dependencies, or if
       the allocation is surplus or not admitted (`_is_admitted`).
    2. Now, if there is no attempt yet.
    3. Never, while an attempt is placed, running or stopping. Its exit comes first.
    4. For an unknown attempt: now, if its node is lost and its policy is `replace` or `stop`, except in a system job.
       Otherwise never.
    5. Now, if the attempt belongs to an earlier revision or run, or was stopped on purpose.
    6. Otherwise the restart policy decides, with a backoff from the committed exit time. An attempt that a
       node fault kept from running is always repeated.

    A delay (`JobRecord.delay`) puts off any of these times.
    """
    due = _undelayed_ms(job, attempts, ordinal)
    return due if due is None or due >= job.delay.until_ms else job.delay.until_ms


def split_due(job: JobRecord, attempts: AttemptTable, ordinals: Int64s) -> tuple[Int64s, Int64s]:
    """Evaluate the common cases of `due_ms` for many allocations at once.

    Returns:
        The ordinals that are due now, and the ordinals for which `due_ms` must be called. All others are never due.
    """
    if _places_nothing(job):
        return ordinals[:0], ordinals[:0]
    if job.progress.started > job.admitted:
        return ordinals[:0], ordinals
    ordinals = ordinals[ordinals < job.admitted]
    if job.vacant:
        ordinals = ordinals[np.isin(ordinals, job.ordinals)]
    now, never = job.newest[ordinals] == NONE, np.zeros(len(ordinals), dtype=bool)
    (tried,) = (~now).nonzero()
    states = attempts.states(job.newest[ordinals[tried]])
    never[tried] = IS_HOLDING[states]
    ended, states = tried[~IS_LIVE[states]], states[~IS_LIVE[states]]
    rows = job.newest[ordinals[ended]]
    is_earlier = attempts.version.gather(rows) < job.current_from
    superseded = (attempts.stop_index.gather(rows) > 0) | (attempts.epoch.gather(rows) <= job.runs.start_index)
    now[ended] = superseded if job.rollout.is_active else superseded | is_earlier  # it may still have that revision
    if not should_restart(job.policy, AllocationState.COMPLETE, 0, 0):
        never[ended] = ~superseded & ~is_earlier & (states == STATE_CODE[AllocationState.COMPLETE])
    if job.delay.until_ms:
        return ordinals[:0], ordinals[~never]
    return ordinals[now], ordinals[~now & ~never]


def _places_nothing(job: JobRecord) -> bool:
    return bool(job.stopped or job.quarantine or job.awaits_first_run or job.gang_failed or job.status.awaited)


def _is_admitted(job: JobRecord, attempts: AttemptTable, ordinal: int) -> bool:
    """Return whether the rules for the whole job let the allocation have an attempt.

    In an ordered service, only first starts and the successors of stopped attempts wait for their turn. After an exit
    or a reboot, Kubernetes restarts the containers of the same pod, in any order. The replacements for a lost node do
    not wait either: the earlier allocations may need them for a quorum to become ready again. Nor does an allocation
    that a rollout has yet to replace, because an earlier one may have a new revision that never becomes ready.
    """
    if ordinal < job.admitted:
        return True
    row = job.newest_row(ordinal)
    if ordinal >= job.progress.started or row == NONE or job.progress.recreating:
        return False
    if not attempts.stop_index[row] or attempts.is_abandoned(row):
        return True
    # The rollout gives an allocation a later revision when it stops the attempt.
    revision = job.revisions.item(ordinal) if ordinal < len(job.revisions) else 0
    return 0 < revision <= attempts.version[row] < job.stored.revision_start


def _undelayed_ms(job: JobRecord, attempts: AttemptTable, ordinal: int) -> int | None:
    if _places_nothing(job) or not _is_admitted(job, attempts, ordinal) or not job.wants(ordinal):
        return None
    return _after_newest_ms(job, attempts, ordinal)


def expects_attempt(job: JobRecord, attempts: AttemptTable, ordinal: int) -> bool:
    """Return whether an allocation is pending, or only waits for its turn in an ordered or `Recreate` update."""
    if ordinal in job.pending:
        return True
    if job.spec.workload.kind == "batch" or _places_nothing(job) or not job.wants(ordinal):
        return False
    return _after_newest_ms(job, attempts, ordinal) is not None


def _after_newest_ms(job: JobRecord, attempts: AttemptTable, ordinal: int) -> int | None:
    row = job.newest_row(ordinal)
    if row < 0:
        return 0
    state = attempts.state(row)
    if state in HOLDING:
        return None
    superseded = not job.is_current(attempts.version[row], attempts.epoch[row]) or attempts.stop_index[row] > 0
    if state is AllocationState.UNKNOWN:
        replaceable = attempts.is_abandoned(row) and not job.is_system
        return 0 if replaceable and (superseded or job.policy is not RestartPolicy.NEVER) else None
    if superseded:
        return 0
    if attempts.handed_back_streak(row):  # its node has checked the retries and waited for the backoff
        return 0
    restarts = should_restart(job.policy, state, attempts.failures[row], job.spec.retries_per_allocation)
    if not restarts and not is_node_fault(attempts.exits.get(row)):
        return None
    return attempts.ended_ms[row] + backoff_ms(attempts.streak[row])


def next_attempt(job: JobRecord, attempts: AttemptTable, ordinal: int) -> int:
    """Return the number of the next attempt, starting at 1."""
    row = job.newest_row(ordinal)
    if row < 0:
        return 1
    behind = attempts.previous(row)  # the destination of an aborted migration has a higher number than its source
    return max(attempts.attempt[row], attempts.attempt[behind] if behind >= 0 else 0) + 1

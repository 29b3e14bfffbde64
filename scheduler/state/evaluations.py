"""Derive from committed state which allocations need a new attempt, and when.

Evaluations are not stored in the log, so none is lost with a replica. Every command keeps the pending queues up to
date, so listing them never scans all allocations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

from msgspec import Struct

from scheduler.model.lifecycle import HOLDING, backoff_ms, should_restart
from scheduler.model.types import AllocationState, RestartPolicy

if TYPE_CHECKING:
    from scheduler.state.tables.allocations import AttemptTable
    from scheduler.state.tables.jobs import JobRecord, JobTable

FAIR_SHARE: Final = 32
"""Allocations taken from one job before moving on to the next."""


class _Tables(Protocol):
    jobs: JobTable
    attempts: AttemptTable


class _HasTables(Protocol):
    """The part of the FSM that is read here. The FSM imports this module, so it cannot be named."""

    @property
    def store(self) -> _Tables: ...


class Pending(Struct, frozen=True):
    """One allocation that needs a placement; `attempt` is the number of the new attempt."""

    job: str
    allocation: str
    attempt: int
    not_before_ms: int


def due_ms(job: JobRecord, attempts: AttemptTable, ordinal: int) -> int | None:
    """Return when allocation `ordinal` may get its next attempt: Unix milliseconds, 0 for now, or None for never.

    The first matching rule applies:
      1. Never, if the job is stopped, quarantined, a failed gang or waiting for its first scheduled run, or if the
      ordinal is not below `replicas`.
      2. Now, if there is no attempt yet.
      3. Never, while an attempt is placed, running or stopping. Its exit comes first.
      4. For an unknown attempt: now, if its node is lost and its policy is `replace` or `stop`. Otherwise never.
      5. Now, if the attempt belongs to an earlier revision or run, or was stopped on purpose.
      6. Otherwise the restart policy decides, with a backoff from the committed exit time.
    """
    if job.stopped or job.quarantine or ordinal >= job.replicas or job.awaits_first_run or job.gang_failed:
        return None
    row = job.newest_row(ordinal)
    if row < 0:
        return 0
    state = attempts.state(row)
    if state in HOLDING:
        return None
    superseded = not job.is_current(attempts.version[row], attempts.epoch[row]) or attempts.stop_index[row] > 0
    if state is AllocationState.UNKNOWN:
        replaceable = attempts.is_abandoned(row)
        return 0 if replaceable and (superseded or job.policy is not RestartPolicy.NEVER) else None
    if superseded:
        return 0
    if not should_restart(job.policy, state, attempts.failures[row], job.spec.backoff_limit):
        return None
    return attempts.ended_ms[row] + backoff_ms(attempts.streak[row])


def pending(state: _HasTables, now_ms: int, *, limit: int = 1024) -> list[Pending]:
    """Return up to `limit` allocations that may be placed at `now_ms` (Unix milliseconds).

    Higher priorities come first. Jobs of equal priority take turns of `FAIR_SHARE` allocations, so that a huge job does
    not starve a small one.
    """
    jobs, taken = state.store.jobs, list[Pending]()
    jobs.promote(now_ms)
    for priority in jobs.queue.priorities():
        _round_robin(state, [jobs.by_id[job] for job in jobs.queue.of(priority)], taken, limit)
    return taken


def _round_robin(state: _HasTables, jobs: Sequence[JobRecord], taken: list[Pending], limit: int) -> None:
    queues = [(job, job.pending.ready()) for job in jobs]
    while queues and len(taken) < limit:
        unfinished = []
        for job, ready in queues:
            quantum = min(FAIR_SHARE, limit - len(taken))
            before = len(taken)
            for ordinal in ready:
                taken.append(Pending(job.id, job.allocation(ordinal), next_attempt(state, job, ordinal), 0))
                if len(taken) - before >= quantum:
                    unfinished.append((job, ready))
                    break
            if len(taken) >= limit:
                return
        queues = unfinished


def next_attempt(state: _HasTables, job: JobRecord, ordinal: int) -> int:
    """Return the number of the next attempt, starting at 1."""
    row = job.newest_row(ordinal)
    return 1 if row < 0 else state.store.attempts.attempt[row] + 1


def next_due_ms(state: _HasTables) -> int | None:
    """Return when the earliest backoff ends, in Unix milliseconds, or None if there is none."""
    return state.store.jobs.queue.next_due_ms()

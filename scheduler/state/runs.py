from __future__ import annotations

from itertools import chain
from typing import Final

from msgspec.structs import replace

from scheduler.commands import Run, StartRuns
from scheduler.evaluations import due_ms
from scheduler.lifecycle import BACKOFF_MAX_MS
from scheduler.model import NO_CRON
from scheduler.state.books import StateStore
from scheduler.state.jobs import JobRecord
from scheduler.state.results import Change, Result

CLOCK_SKEW_MS: Final = 60_000
"""A schedule waits for a clock that is up to this far behind it. Beyond that, the schedule is rewound."""
RECENT_RUNS_KEPT: Final = 4


def must_rewind(cursor_ms: int, now_ms: int) -> bool:
    """Return whether a schedule is further ahead of the clock than skew between replicas explains."""
    return cursor_ms > now_ms + CLOCK_SKEW_MS


def start_runs(store: StateStore, index: int, command: StartRuns) -> Result:
    """Apply StartRuns: start the periodic runs that are still due. A repeated command changes nothing.

    A run executes all allocations of the job like a batch job. Attempts of earlier runs no longer count.
    """
    changes: list[Change] = []
    for run in command.runs:
        job = store.jobs.get(run.job)
        if job is None or not _is_due(job, run):
            continue
        job.status = replace(job.status, cursor_ms=run.due_ms)
        if run.rewind or run.due_ms in job.status.recent_runs_ms:
            store.jobs.save(job)
            changes.append(_run_event(job, run, index, "schedule-rewound" if run.rewind else "run-left-out"))
        else:
            changes.append(_start_run(store, job, run, index, command.time_ms))
    return Result(index=index, changes=tuple(changes))


def _is_due(job: JobRecord, run: Run) -> bool:
    is_scheduled = job.spec.cron != NO_CRON and not job.stopped and not job.quarantine
    cursor_ms = job.status.cursor_ms
    moves = must_rewind(cursor_ms, run.due_ms) if run.rewind else run.due_ms > cursor_ms
    return is_scheduled and job.version == run.version and moves


def _has_pending(store: StateStore, job: JobRecord, now_ms: int) -> bool:
    """Return whether allocations are pending, ignoring retries that a wrong clock put off into the far future."""
    ordinals = chain(job.pending.ready(), job.pending.in_backoff())
    limit_ms = now_ms + BACKOFF_MAX_MS + CLOCK_SKEW_MS
    return any((due_ms(job, store.attempts, ordinal) or 0) <= limit_ms for ordinal in ordinals)


def _start_run(store: StateStore, job: JobRecord, run: Run, index: int, now_ms: int) -> Change:
    is_running = job.live > len(store.attempts.abandoned(job.newest)) or _has_pending(store, job, now_ms)
    skips = is_running and job.spec.cron.overlap == "Forbid"
    job.status = replace(
        job.status,
        run_ms=run.due_ms,
        recent_runs_ms=(*job.status.recent_runs_ms, run.due_ms)[-RECENT_RUNS_KEPT:],
        run_index=job.status.run_index if skips else index,
    )
    store.jobs.save(job)
    if not skips:
        store.order_stops(job, 0, index)
        for ordinal in range(job.replicas):
            store.update_pending(job, ordinal)
    return _run_event(job, run, index, "run-left-out" if skips else "run")


def _run_event(job: JobRecord, run: Run, index: int, phase: str) -> Change:
    return "roll", {"index": index, "job": job.id, "version": job.version, "phase": phase, "due_ms": run.due_ms}

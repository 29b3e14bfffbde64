"""Applying StartRuns: jobs that run by the clock.

Owns: what happens to a job when its time has come.  Must not know: when that is (`scheduler.timetable`).

A run is all allocations of the job, each tried until it has succeeded or used up its `backoffLimit`, like those of a
batch that runs once.  What is of an earlier run counts no more.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.commands import Run, StartRuns
from scheduler.model import ONCE
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.results import Change, Result


def start_runs(books: Books, index: int, command: StartRuns) -> Result:
    """Begin those that are still due; a repeated command changes nothing."""
    changes: list[Change] = []
    for run in command.runs:
        job = books.jobs.get(run.job)
        if job is not None and _is_due(job, run):
            changes.append(_start(books, job, run, index))
    return Result(index=index, changes=tuple(changes))


def _is_due(job: JobRecord, run: Run) -> bool:
    waits = job.spec.timetable != ONCE and not job.stopped and not job.quarantine
    return waits and job.version == run.version and run.due_ms > job.standing.run_ms


def _start(books: Books, job: JobRecord, run: Run, index: int) -> Change:
    goes_on = job.live > 0 or len(job.waiting) > 0
    leaves_out = goes_on and job.spec.timetable.overlap == "Forbid"
    job.standing = replace(job.standing, run_ms=run.due_ms, run_index=job.standing.run_index if leaves_out else index)
    books.jobs.save(job)
    if not leaves_out:
        books.order_stops(job, 0, index)
        for ordinal in range(job.replicas):
            books.reconsider(job, ordinal)
    phase = "run-left-out" if leaves_out else "run"
    return "roll", {"index": index, "job": job.id, "version": job.version, "phase": phase, "due_ms": run.due_ms}

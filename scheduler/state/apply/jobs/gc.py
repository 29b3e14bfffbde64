"""Apply Collect and PurgeJob: garbage collect finished jobs."""

from __future__ import annotations

from itertools import chain, takewhile
from typing import Final

from scheduler.model.commands import Collect, PurgeJob
from scheduler.model.limits import FINISHED_KEPT
from scheduler.model.types import job_id
from scheduler.state.apply.nodes.volumes import remove_container_volumes
from scheduler.state.blame import WorkingOn
from scheduler.state.results import Change, CollectResult, OutcomeResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.usage import overflow

FINISHED_KEPT_MS: Final = 3_600_000
COLLECTED_AT_ONCE = 1_024
"""The most allocations that one command collects, unless a single job has more, and the most rows it frees."""


def gc_due(store: StateStore, now_ms: int, kept_ms: int = FINISHED_KEPT_MS) -> Collect | None:
    """Return the Collect command to propose at `now_ms` (Unix milliseconds), or None if there is no garbage."""
    command = _command(now_ms, kept_ms)
    jobs, _ = _garbage(store, command)
    has_garbage = store.attempts.dropped or jobs or store.merges.surplus(store.jobs.by_id)
    return command if has_garbage else None


def gc_backlog(store: StateStore, now_ms: int, kept_ms: int) -> Collect | None:
    """Like `gc_due`, but return None also if the finished jobs are too few to fill the command."""
    command = _command(now_ms, kept_ms)
    _, is_full = _garbage(store, command)
    return command if is_full or store.attempts.dropped else None


def _command(now_ms: int, kept_ms: int) -> Collect:
    return Collect(max(0, now_ms - kept_ms), FINISHED_KEPT, COLLECTED_AT_ONCE, now_ms)


def collect(store: StateStore, index: int, command: Collect) -> CollectResult:
    """Garbage collect finished jobs with their attempts and request ids. Finished jobs hold no capacity.

    The jobs disappear at once. Later commands free the rows that exceed the limit.
    """
    jobs, _ = _garbage(store, command)
    changes = remove_jobs(store, index, jobs)
    store.attempts.free_dropped(command.allocations_max)
    store.merges.prune(store.jobs.by_id)
    return CollectResult(index=index, jobs=tuple(job.id for job in jobs), changes=tuple(changes))


def purge(store: StateStore, index: int, command: PurgeJob) -> OutcomeResult:
    """Garbage collect one finished job. A missing job is no error, so that the request can be repeated."""
    job = store.jobs.get(job_id(command.namespace, command.name))
    if job is None:
        return OutcomeResult(index=index, outcome="unchanged")
    if job.number not in store.jobs.finished:
        hint = "stop it, and wait until its allocations have exited"
        return OutcomeResult(index=index, code="bad-job-change", message=f"{job.id} has not finished", hint=hint)
    # Only a purge deletes these. They may hold a database, which must not vanish an hour after it has stopped.
    changes = (*remove_jobs(store, index, [job]), *remove_container_volumes(store, index, job))
    return OutcomeResult(index=index, outcome="removed", changes=changes)


def remove_jobs(store: StateStore, index: int, jobs: list[JobRecord]) -> list[Change]:
    """Remove finished jobs, free their virtual IPs, and return the trace events."""
    store.remove_jobs(jobs)
    attempts, changes = store.attempts, list[Change]()
    for job in jobs:
        with WorkingOn(job.id):
            changes += store.services.release_job(job.id, index)
        rows = {"rows": attempts.table.rows_used() - attempts.dropped} if job is jobs[-1] else {}
        changes.append(("job", {"do": "collect", "index": index, "job": job.id, "version": job.version, **rows}))
    return changes


def _garbage(store: StateStore, command: Collect) -> tuple[list[JobRecord], bool]:
    """Return the jobs to collect, and whether they fill the command. Expired jobs precede those beyond `keep_max`."""
    since_ms = store.jobs.finished
    finished = [store.jobs.by_number[number] for number in since_ms]
    expired = list(takewhile(lambda job: since_ms[job.number] < command.finished_before_ms, finished))
    recent = ((job.namespace, _weight(job), job) for job in finished[len(expired) :])
    found: list[JobRecord] = []
    taken = 0
    for job in chain(expired, overflow(recent, command.keep_max)):
        taken += _weight(job)
        if found and taken > command.allocations_max:
            break
        found.append(job)
    return found, taken >= command.allocations_max


def _weight(job: JobRecord) -> int:
    return 1 + job.replicas

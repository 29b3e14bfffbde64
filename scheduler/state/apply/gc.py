"""Apply Collect: garbage collect jobs that finished long ago."""

from __future__ import annotations

from typing import Final

from scheduler.model.commands import Collect
from scheduler.state.results import Change, CollectResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

FINISHED_KEPT_MS: Final = 3_600_000
FINISHED_KEPT: Final = 100_000
"""The most finished allocations to keep. Each job counts as one extra."""
COLLECTED_AT_ONCE: Final = 2_048
"""The most allocations that one command collects, unless a single job has more."""


def gc_due(store: StateStore, now_ms: int, kept_ms: int = FINISHED_KEPT_MS) -> Collect | None:
    """Return the Collect command to propose at `now_ms` (Unix milliseconds), or None if there is no garbage."""
    command = Collect(max(0, now_ms - kept_ms), FINISHED_KEPT, COLLECTED_AT_ONCE, now_ms)
    return command if _garbage(store, command) else None


def collect(store: StateStore, index: int, command: Collect) -> CollectResult:
    """Garbage collect finished jobs with their attempts and request ids. Finished jobs hold no capacity."""
    changes: list[Change] = []
    collected = []
    for job in _garbage(store, command):
        store.remove_job(job)
        collected.append(job.id)
        changes += store.services.release_job(job.id, index)
        fields = {"do": "collect", "index": index, "job": job.id, "version": job.version}
        changes.append(("job", fields | {"rows": store.attempts.table.rows_used()}))
    store.merges.prune(store.jobs.by_id)
    return CollectResult(index=index, jobs=tuple(collected), changes=tuple(changes))


def _garbage(store: StateStore, command: Collect) -> list[JobRecord]:
    """Return the jobs that the command collects, longest finished first."""
    jobs = store.jobs
    kept = sum(_weight(jobs.by_number[number]) for number in jobs.finished)
    found: list[JobRecord] = []
    taken = 0
    for number, since_ms in jobs.finished.items():
        job = jobs.by_number[number]
        if since_ms >= command.finished_before_ms and kept <= command.keep_max:
            break
        if found and taken + _weight(job) > command.allocations_max:
            break
        found.append(job)
        taken += _weight(job)
        kept -= _weight(job)
    return found


def _weight(job: JobRecord) -> int:
    return 1 + job.replicas

"""Keep each job's revision history.

A revision is a job's specification apart from its replicas, priority and disruption budget, together with its pins
(`scheduler.state.apply.jobs.pinning`). A revision that an allocation has is never dropped, so
a history can be longer than `REVISIONS_KEPT`. Its size counts against the namespace's limit.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.jobspec.diff import diff_jobs
from scheduler.model.redaction import redacted
from scheduler.model.responses.jobs import RevisionSummary
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.pages import Int64s
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import (
    JobRecord,
    Revision,
    job_charge,
)
from scheduler.state.tables.usage import NO_CHARGE, difference, encoded_bytes

REVISIONS_KEPT: Final = 10


def describe(store: StateStore, job: JobRecord, *, reveal: bool = False) -> list[RevisionSummary]:
    """Describe the retained revisions, newest first. Sensitive values are hidden unless `reveal` is set."""
    revisions = all_revisions(store, job)
    pairs = zip(reversed(revisions), [*reversed(revisions[:-1]), None], strict=True)
    return [_describe_revision(*pair, reveal=reveal) for pair in pairs]


def all_revisions(store: StateStore, job: JobRecord) -> tuple[Revision, ...]:
    """Return the retained revisions, oldest first, followed by the current one."""
    before, status = store.jobs.revisions.get(job.number) or (), job.status
    first = max(job.revision_start, before[-1].last_version + 1 if before else 0)
    current = Revision(
        first, job.version, job.spec, status.time_ms, status.rolled_back_from, status.stable, status.restarted
    )
    return *before, replace(current, size_bytes=job.spec_bytes)


def archive_revision(store: StateStore, job: JobRecord) -> None:
    """Add the current revision to the history."""
    store.jobs.revisions[job.number] = _archived(store, job, all_revisions(store, job))


def _archived(store: StateStore, job: JobRecord, revisions: tuple[Revision, ...]) -> tuple[Revision, ...]:
    """Drop the oldest revisions beyond `REVISIONS_KEPT`, but not the last one, the last stable one or any in use."""
    if len(revisions) <= REVISIONS_KEPT:
        return revisions
    stable = [revision.version for revision in revisions if revision.stable]
    needed = dict.fromkeys([*stable[-1:], *store.revisions.in_use(job)])
    unused = [revision.version for revision in revisions[:-1] if revision.version not in needed]
    dropped = dict.fromkeys(unused[: len(revisions) - REVISIONS_KEPT])
    return tuple(revision for revision in revisions if revision.version not in dropped)


def is_new_revision(job: JobRecord, spec: ResolvedJob) -> bool:
    """Return whether `spec` differs from the job's current revision."""
    return job.version > 0 and (job.spec.runtime_spec() != spec.runtime_spec() or job.spec.cron != spec.cron)


def growth(store: StateStore, spec: ResolvedJob, *, restarts: bool = False) -> dict[str, int]:
    """Return by how much the namespace's usage of each limit grows at most if `spec` becomes its job's next version."""
    name = job_id(spec.workload.namespace, spec.workload.job)
    job = store.jobs.get(name)
    revisions = () if job is None else store.jobs.revisions.get(job.number) or ()
    if job is not None and (restarts or is_new_revision(job, spec)):
        # The current revision may still be marked as stable, and that decides which one drops out.
        now = all_revisions(store, job)
        outcomes = _archived(store, job, now), _archived(store, job, (*now[:-1], replace(now[-1], stable=True)))
        revisions = max(outcomes, key=lambda kept: sum(revision.size_bytes for revision in kept))
    charge = job_charge(spec, encoded_bytes(spec), revisions, is_active=True)
    charge.update(store.feature_charge(job, spec))
    return difference(charge, NO_CHARGE if job is None else job.charge)


def rows_of(store: StateStore, job: JobRecord, revision: Revision) -> Int64s:
    """Return the rows of the job's newest attempts that belong to a revision."""
    rows = job.newest[job.newest != NONE]
    versions = store.attempts.version.gather(rows)
    selected: Int64s = rows[(revision.version <= versions) & (versions <= revision.last_version)]
    return selected


def _describe_revision(revision: Revision, before: Revision | None, *, reveal: bool) -> RevisionSummary:
    compared = revision.spec if reveal else redacted(revision.spec)  # every hidden value then counts as changed
    return RevisionSummary(
        version=revision.version,
        time_ms=revision.time_ms,
        stable=revision.stable,
        rolled_back_from=revision.rolled_back_from or None,
        restarted=revision.restarted,
        images=dict(revision.spec.pins.images),
        changes=[] if before is None else diff_jobs(before.spec, compared, reveal=reveal),
    )

"""Find each allocation's own revision, and the record by which it is planned.

During a rollout, every allocation has a revision that only the rollout advances (`JobRecord.revisions`). Whatever ends
an attempt, the next one runs that revision. Under `OnDelete` there is no rollout. As in Kubernetes, an allocation then
keeps its revision while it restarts, and takes the current one when it is stopped or its node is lost.

Placement rules read a `JobRecord`. So an allocation of an earlier revision is planned by a *revision record*: a
read-only copy of the job's record with that revision's specification. The rules then need no cases for revisions. They
treat the copy like another job, except where they compare job numbers. Kubernetes gets the same from one ReplicaSet for
each revision, but its pods change their names.

A replacement that has no place yet is planned while its old copy still runs. It has a record of its own, which
`replaces`. Only the code that finds capacity sees that record, so nothing else takes the allocation for a pending one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.types import GANG_MAX
from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.queue import PendingAllocations


class AllocationRevisions(Struct, frozen=True):
    """The revisions of allocations. A revision is identified by its first version."""

    jobs: JobTable
    attempts: AttemptTable

    def of(self, job: JobRecord, ordinal: int) -> int:
        """Return the revision of an allocation's next attempt. `job` may be a revision record."""
        job = job.stored
        if not job.has_revisions or ordinal < 0:
            return job.revision_start
        if ordinal < len(job.revisions) and (revision := job.revisions.item(ordinal)):
            return revision
        row = job.newest_row(ordinal)
        if row == NONE:
            return job.revision_start
        # This is `OnDelete`, or a rollout from an older backup, whose allocations have no entries yet.
        is_deleted = self.attempts.stop_index[row] or self.attempts.is_abandoned(row)
        if is_deleted and not job.rollout.is_active:
            return job.revision_start
        return self.jobs.revision_start_of(job, self.attempts.version[row])

    def of_many(self, job: JobRecord, ordinals: Int64s) -> Int64s:
        """Return `of` for many allocations of a stored job."""
        if not job.has_revisions:
            return np.full(len(ordinals), job.revision_start, dtype=np.int64)
        revisions = job.assigned(ordinals)
        (unassigned,) = (revisions == 0).nonzero()
        revisions[unassigned] = job.revision_start
        rows = job.newest[ordinals[unassigned]]
        unassigned, rows = unassigned[rows != NONE], rows[rows != NONE]
        keeps = (self.attempts.stop_index.gather(rows) == 0) & ~self.attempts.are_abandoned(rows)
        keeps |= job.rollout.is_active
        revisions[unassigned[keeps]] = self.of_attempts(job, rows[keeps])
        return revisions

    def of_attempts(self, job: JobRecord, rows: Int64s) -> Int64s:
        """Return the revision that each of a job's attempts runs."""
        versions, positions = np.unique(self.attempts.version.gather(rows), return_inverse=True)
        revisions = [self.jobs.revision_start_of(job, version) for version in versions.tolist()]
        return np.array(revisions, dtype=np.int64)[positions]

    def in_use(self, job: JobRecord) -> list[int]:
        """Return the revisions that the job's allocations have, including surplus ones that have not been stopped."""
        rows = job.newest[job.newest != NONE]
        rows = rows[self.attempts.awaited(rows) & (self.attempts.stop_index.gather(rows) == 0)]
        used: list[int] = np.union1d(self.of_many(job, job.ordinals), self.of_attempts(job, rows)).tolist()
        return used

    def record(self, job: JobRecord, ordinal: int) -> JobRecord:
        """Return the record by which an allocation is planned: the stored one, or a revision record."""
        job = job.stored
        return self._record(job, self.of(job, ordinal)) if job.has_revisions else job

    def planned(self, job: JobRecord, ordinal: int) -> JobRecord:
        """Like `record`, but for an allocation in `RolloutProgress.queued`, return the `replacing` record."""
        return self.replacing(job.stored) if self._is_queued(job, ordinal) else self.record(job, ordinal)

    def _is_queued(self, job: JobRecord, ordinal: int) -> bool:
        if ordinal not in job.stored.rollout.queued or not job.stored.is_replica(ordinal):
            return False
        attempts, row = self.attempts, job.newest_row(ordinal)
        if row == NONE:  # a gang's added members start with the others, and so do a system job's on its new nodes
            return job.stored.spec.gang or job.is_system
        return attempts.is_live(row) and not (attempts.stop_index[row] or attempts.lost_index[row])

    def replacing(self, job: JobRecord) -> JobRecord:
        """Return the record by which a stored job's replacements are planned while their old copies run."""
        record = self.jobs.revision_record(job, job.revision_start, replaces=True)
        record.pending = PendingAllocations()
        ordinals = [ordinal for ordinal in job.rollout.queued if self._is_queued(job, ordinal)]
        # Preempting for only some copies of a `Recreate` would be in vain. A gang is planned all or none.
        together = not job.spec.update.is_rolling and 1 < job.desired <= GANG_MAX and not job.is_pinned
        if not together or len(ordinals) == len(job.rollout.queued):
            record.pending.add_ready(ordinals)
        if together != record.spec.gang:
            record.spec = replace(record.spec, gang=together)
        return record

    def waiting(self, job: JobRecord) -> list[JobRecord]:
        """Return the record of each revision with pending allocations, followed by that of any queued replacements.

        The oldest revision comes first, because it has probably served before.
        """
        if not job.has_revisions:
            return [job]
        records = [self._record(job, revision) for revision in self._pending_revisions(job)]
        if job.rollout.queued and len((replacing := self.replacing(job)).pending):
            records.append(replacing)
        return records

    def among(self, job: JobRecord, ordinals: Iterable[int]) -> Iterator[int]:
        """Select the allocations that are `planned` by a record."""
        if not job.has_revisions:
            return iter(ordinals)
        alike = (ordinal for ordinal in ordinals if self._is_queued(job, ordinal) == job.replaces)
        return alike if job.replaces else (one for one in alike if self.of(job, one) == job.revision_start)

    def grouped(self, job: JobRecord, ordinals: Iterable[int]) -> dict[JobRecord, list[int]]:
        """Group allocations by the record by which they are `planned`."""
        groups: dict[int, list[int]] = {}
        for ordinal in ordinals:
            groups.setdefault(NONE if self._is_queued(job, ordinal) else self.of(job, ordinal), []).append(ordinal)
        return {self.planned(job, group[0]): group for group in groups.values()}

    def _pending_revisions(self, job: JobRecord) -> list[int]:
        pending = np.fromiter(chain(job.pending.ready(), job.pending.in_backoff()), dtype=np.int64)
        if queued := [ordinal for ordinal in job.rollout.queued if self._is_queued(job, ordinal)]:
            pending = np.setdiff1d(pending, queued)
        revisions: list[int] = np.unique(self.of_many(job, pending)).tolist()
        return revisions

    def _record(self, job: JobRecord, revision: int) -> JobRecord:
        is_gang = job.spec.gang or self.jobs.spec_of(job, revision).gang
        if not is_gang or (not job.rollout.queued and self._pending_revisions(job) in ([], [revision])):
            return job if revision == job.revision_start else self.jobs.revision_record(job, revision)
        # A gang is placed as a whole, but members of the stable revision must not wait for those of a broken one.
        record = self.jobs.revision_record(job, revision)
        record.pending = PendingAllocations()
        record.pending.add_ready(self.among(record, job.pending.ready()))
        for ordinal in self.among(record, job.pending.in_backoff()):
            record.pending.add(ordinal, job.pending.due_ms(ordinal))
        return record

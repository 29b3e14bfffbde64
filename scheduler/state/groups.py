"""Let affinity and spread rules see each allocation with the labels and the rules of its own revision.

A job is one `WorkloadGroup`. While an update changes its labels or its pod affinity, each earlier revision is a group
of its own. Otherwise a release that adds anti-affinity would keep an old copy, or its neighbour, from restarting.

The attempts and the placeholder of an allocation are in the same group. So a copy that is stopping for an update stands
for its successor, and the placeholder that it leaves already has the new rules.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.domain_counts import WorkloadGroup
from scheduler.state.capacity.placeholders import Placeholders
from scheduler.state.capacity.places import COPY, SHARED
from scheduler.state.pages import Int64s
from scheduler.state.revisions import AllocationRevisions
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import NO_REVISIONS, JobRecord, JobTable, labels_of


class RevisionGroups(Struct, frozen=True):
    """Maintains `JobRecord.groups`, and the groups of earlier revisions in `JobTable.workloads`."""

    jobs: JobTable
    attempts: AttemptTable
    revisions: AllocationRevisions
    placeholders: Placeholders

    def count(self, job: JobRecord, slots: Mapping[int, int], number: int) -> None:
        """Add `number` to the workload counts of these attempts' groups. `slots` maps their ordinals to nodes.

        Call this when a stored job's `per_node` changes.
        """
        if not len(job.groups):
            self.jobs.workloads.record_change(job.id, slots.values(), number)
            return
        for ordinal, slot in slots.items():
            self.jobs.workloads.record_change_in(job.id, job.group_of(ordinal), slot, number)

    def update(self, job: JobRecord) -> None:
        """Count a stored job's attempts and placeholders afresh, after allocations may have changed their revision."""
        workloads = self.jobs.workloads
        specs = {revision: self.jobs.spec_of(job, revision) for revision in self.jobs.outgoing_revisions(job)}
        earlier = [revision for revision, spec in specs.items() if not spec.is_grouped_with(job.spec)]
        if not earlier and not len(job.groups):
            return
        owned = (one for one in self.placeholders.of_job(job) if one.ordinal != SHARED)
        held = [one for one in owned if one.is_charged and COPY in one.place]
        for placeholder in held:
            workloads.hold(job.group_of(placeholder.ordinal), placeholder.slot, -1)

        job.groups = self._by_ordinal(job, earlier) if earlier else NO_REVISIONS
        rows = self.attempts.chains(job.newest[: len(job.groups)])
        rows = rows[self.attempts.are_live(rows)]
        revisions, slots = job.groups[self.attempts.ordinal.gather(rows)], self.attempts.node.gather(rows)
        groups = {}
        for revision in earlier:
            used, numbers = np.unique(slots[revisions == revision], return_counts=True)
            counts, spec = dict(zip(used.tolist(), numbers.tolist(), strict=True)), specs[revision]
            groups[job.group_id(revision)] = WorkloadGroup(
                job.namespace, labels_of(spec), counts, spec.rules.pod_affinity
            )
        workloads.split(job.id, groups)

        for placeholder in held:
            workloads.hold(job.group_of(placeholder.ordinal), placeholder.slot, 1)

    def _by_ordinal(self, job: JobRecord, earlier: list[int]) -> Int64s:
        """Return the next `JobRecord.groups`. Surplus allocations, and `OnDelete`, go by their newest attempts."""
        revisions = job.assigned(np.arange(len(job.newest)))
        is_unassigned = (revisions == 0) & (job.newest != NONE)
        revisions[is_unassigned] = self.revisions.of_attempts(job, job.newest[is_unassigned])
        return np.where(np.isin(revisions, earlier), revisions, 0)

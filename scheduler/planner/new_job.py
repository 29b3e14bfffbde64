"""Decide which jobs may be planned before they are committed, and stand in for their records until then.

Such a job and its placements share one log entry, which saves a consensus round. The planner sees only the
specification, so this is limited to jobs whose allocations are all due at once, and whose nodes do not depend on
anything that applying the submission computes. All other jobs are planned from the queue.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.model.types import NO_CRON, ResolvedJob, job_id
from scheduler.planner.blocked import LONG_QUEUE_JOBS
from scheduler.state.apply.isolation import narrowed
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord, initial_progress

ALLOCATIONS_MAX: Final = 64
"""A new job is planned without yielding to the event loop, and applied in one step."""
STAND_IN: Final = 0
"""The job number of every stand-in. Stored jobs are numbered from 1."""


def stand_in(store: StateStore, spec: ResolvedJob) -> JobRecord | None:
    """Return the record that submitting `spec` will create, or None if the job must go through the queue."""
    if not _is_plain(spec) or not _is_plain_cluster(store):
        return None
    namespace = spec.workload.namespace
    if store.jobs.get(job_id(namespace, spec.workload.job)) is not None:
        return None
    if profile_name(store.profiles.selected, spec.profile, namespace) not in BUILT_IN:  # a plugin may be slow
        return None
    # Allocations that need preemption are left to the job's owner.
    job = JobRecord(
        STAND_IN, replace(narrowed(store, spec), preemption="Never"), version=1, progress=initial_progress(spec)
    )
    job.pending.add_ready(range(job.admitted))
    return None if job.is_pinned else job


def _is_plain(spec: ResolvedJob) -> bool:
    may_wait = spec.cron != NO_CRON or spec.depends_on or spec.has_deadline or spec.rules.placement is not None
    # Affinity, spread and GPU scores read indexes that contain the job only once it is stored.
    needs_indexes = has_workload_rules(spec.rules) or spec.gpu_thousandths
    return 0 < spec.replicas <= ALLOCATIONS_MAX and not (may_wait or needs_indexes or spec.gang)


def _is_plain_cluster(store: StateStore) -> bool:
    """Return whether no capacity is held, no job's rules must count the new allocations, and the queue is short."""
    return not store.holds.on and not store.jobs.with_workload_rules and len(store.jobs.pending) <= LONG_QUEUE_JOBS

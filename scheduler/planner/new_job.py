"""Decide which jobs may be planned before they are committed, and stand in for their records until then.

Such a job and its placements share one log entry, which saves a consensus round. The planner sees only the
specification, so this is limited to jobs whose allocations are all due at once, and whose nodes do not depend on
anything that applying the submission computes. All other jobs are planned from the queue.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.engine.constraints import has_workload_preferences
from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.model.types import NO_CRON, ResolvedJob, job_id
from scheduler.state.apply.jobs.isolation import narrowed
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord, initial_progress

ALLOCATIONS_MAX: Final = 64
"""A new job is planned without yielding to the event loop, and applied in one step."""
WORKLOAD_RULES_MAX: Final = 4
"""The most pod affinity terms and spread constraints, for the same reason."""
DECISIONS_MAX: Final = 8 * ALLOCATIONS_MAX
"""The budget of its cycle. On a large cluster, a decision that involves such rules counts as several."""
STAND_IN: Final = 0
"""The job number of every stand-in. Stored jobs are numbered from 1."""


def stand_in(store: StateStore, spec: ResolvedJob) -> JobRecord | None:
    """Return the record that submitting `spec` will create, or None if the job must go through the queue."""
    if not _is_plain(spec):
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
    """Return whether a job is small, is due at once, and can be planned from its specification alone."""
    may_wait = spec.cron != NO_CRON or spec.depends_on or spec.has_deadline or spec.rules.placement is not None
    # GPU scores count the job's own demand. Preferences may refer to a job that this replica has not applied yet, and
    # apply would not notice: it checks only hard rules.
    needs_entry = spec.gpu_thousandths or has_workload_preferences(spec.rules)
    rule_count = len(spec.rules.pod_terms()) + len(spec.rules.spread)
    is_small = 0 < spec.replicas <= ALLOCATIONS_MAX and rule_count <= WORKLOAD_RULES_MAX
    return is_small and not (may_wait or needs_entry or spec.gang)

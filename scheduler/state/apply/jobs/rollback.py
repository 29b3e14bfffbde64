"""Choose the revision that a job is rolled back to, by a user or automatically."""

from __future__ import annotations

from itertools import pairwise

from msgspec.structs import replace

from scheduler.model.containers.task import has_local_volumes
from scheduler.model.proportions import scaled
from scheduler.model.provisional import AVAILABLE_REPLICAS_MAX
from scheduler.model.types import GANG_MAX, ResolvedJob
from scheduler.state.apply.jobs import isolation
from scheduler.state.apply.jobs.history import all_revisions, growth, rows_of
from scheduler.state.apply.services import check_job_ports
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import (
    JobRecord,
    Revision,
)
from scheduler.state.tables.volumes import claims_of


def may_roll_back(store: StateStore, job: JobRecord) -> bool:
    """Return whether to roll back automatically. An automatic rollback is never rolled back in turn."""
    return job.spec.update.auto_rollback and not job.status.rolled_back_from and rollback_target(store, job) is not None


def rollback_target(store: StateStore, job: JobRecord) -> Revision | None:
    """Return the newest stable revision that differs from the current one. After a restart, it need not differ.

    If no revision ever became stable, return the newest that is still ready: it has outlasted the stalled rollout.
    Revisions of another kind of job are left out. So are revisions that could not run with the job's current replicas,
    whose host ports are taken, whose isolation is too weak or that would exceed a limit.
    """
    revisions = [
        revision
        for revision in store.jobs.revisions.get(job.number) or ()
        if revision.spec.full_kind == job.spec.full_kind
    ]
    # The checks are expensive, and are repeated for as long as a rollout is stalled. So they come last.
    usable = [revision for revision in revisions if revision.stable and _could_run(store, job, revision)] or [
        revision
        for revision in revisions
        if revision.spec.workload.kind != "batch"
        and store.attempts.ready_since_ms(rows_of(store, job, revision)).any()
        and _could_run(store, job, revision)
    ]
    if not job.status.restarted:
        usable = [revision for revision in usable if revision.spec.runtime_spec() != job.spec.runtime_spec()]
    if store.is_fork and usable and not usable[-1].spec.is_available:
        return None  # changing a job's consistency needs a quorum, which rolls back after the merge
    return usable[-1] if usable else None


def _could_run(store: StateStore, job: JobRecord, revision: Revision) -> bool:
    spec = _carry_over(revision.spec, job.spec)
    return (
        not replicas_objection(spec)
        and check_job_ports(store, spec, 0) is None
        and isolation.check_job(store, spec, 0) is None
        and store.usage.excess(job.namespace, growth(store, spec, restarts=True)) is None
    )


def rollback_spec(store: StateStore, job: JobRecord, version: int | None) -> ResolvedJob | None:
    """Return an earlier revision (by default the last) with the job's current replicas, priority and budget.

    It also keeps the dependencies, and the update strategy and autoscaling if the revision can use them. The default
    skips restarts that changed no pin.
    """
    revisions = all_revisions(store, job)
    for revision, following in reversed(list(pairwise(revisions))):
        differs = not following.restarted or following.spec.pins != revision.spec.pins
        if differs if version is None else revision.version <= version <= revision.last_version:
            return _carry_over(revision.spec, job.spec)
    return None


def _carry_over(earlier: ResolvedJob, now: ResolvedJob) -> ResolvedJob:
    scalable = earlier.workload.kind == "service" and not earlier.gang
    autoscaling = now.autoscaling if scalable else None
    if autoscaling is not None and autoscaling.uses_traffic and not earlier.workload.ports:
        autoscaling = None
    spec = replace(earlier, priority=now.priority, autoscaling=autoscaling)
    spec = replace(spec, depends_on=now.depends_on, depends_on_start=now.depends_on_start)
    same_kind = spec.workload.kind == now.workload.kind
    if not same_kind and "system" in (spec.workload.kind, now.workload.kind):
        return spec
    surges = now.update.surge_max or now.proportions.surge_max not in (0, "0%")
    keeps_strategy = same_kind and not (surges and (spec.gang or spec.ordered or has_local_volumes(spec.workload.task)))
    paced = now if keeps_strategy else spec
    proportions = replace(
        paced.proportions,
        budget_available_min=now.proportions.budget_available_min,
        budget_unavailable_max=now.proportions.budget_unavailable_max,
    )
    spec = replace(spec, update=paced.update, proportions=proportions, available_min=now.available_min)
    return scaled(spec, now.replicas)


def replicas_objection(spec: ResolvedJob) -> tuple[str, str] | None:
    """Return (reason, hint) if scaling or a rollback gave the job more replicas than its specification allows."""
    if spec.gang and spec.replicas > GANG_MAX:
        return f"is a gang, which has at most {GANG_MAX} replicas", "use fewer replicas, or divide the job"
    if spec.is_available and spec.replicas > AVAILABLE_REPLICAS_MAX:
        return f"is available, which allows {AVAILABLE_REPLICAS_MAX}", "use fewer replicas, or consistency: strong"
    first, second = claims_of(spec.workload, 0), claims_of(spec.workload, 1)
    shared = [volume for volume, writes in first.items() if writes and volume in second]
    if spec.replicas > 1 and shared:
        why = f"writes to the local volume {shared[0]}, which can have only one writer"
        return why, "use one replica, or give each its own volume with per_allocation: true"
    return None

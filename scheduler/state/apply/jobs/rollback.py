"""Choose the revision that a job is rolled back to, and decide whether a stalled rollout is its revision's fault."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final

from msgspec.structs import replace

from scheduler.model.containers.task import has_local_volumes
from scheduler.model.proportions import scaled
from scheduler.model.provisional import AVAILABLE_REPLICAS_MAX
from scheduler.model.rollout import Step
from scheduler.model.types import GANG_MAX, AllocationState, ExitReason, ResolvedJob
from scheduler.state.apply.jobs import isolation
from scheduler.state.apply.jobs.history import all_revisions, growth, rows_of
from scheduler.state.apply.jobs.system_jobs import selected_nodes
from scheduler.state.apply.services import check_job_ports
from scheduler.state.capacity.replacements import nodes_with_room
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import (
    JobRecord,
    Revision,
)
from scheduler.state.tables.volumes import claims_of

NODES_MAX: Final = 64
"""The most nodes with free capacity whose holds are evaluated, in addition to one for each allocation."""
_NODE_FAILURES: Final = (ExitReason.LOST, ExitReason.LEASE, ExitReason.NODE_FAULT, ExitReason.KILLED)


def is_automatic(job: JobRecord) -> bool:
    """Return whether the job's rollout is undone if it fails. An automatic rollback is never rolled back in turn."""
    return job.rollout.is_active and job.spec.update.auto_rollback and not job.status.rolled_back_from


def last_stable(store: StateStore, job: JobRecord) -> Revision | None:
    """Return the newest earlier revision that was stable, unless it is of another kind of job.

    If no revision ever became stable, for example because a node was down, use the oldest that still has a ready
    allocation.
    """
    revisions = store.jobs.revisions.get(job.number) or ()
    stable = [revision for revision in revisions if revision.stable]
    stable = stable or [revision for revision in revisions if _is_serving(store, job, revision)][:1]
    return stable[-1] if stable and stable[-1].spec.full_kind == job.spec.full_kind else None


def _is_serving(store: StateStore, job: JobRecord, revision: Revision) -> bool:
    is_service = revision.spec.workload.kind != "batch"
    return is_service and bool(store.attempts.ready_since_ms(rows_of(store, job, revision)).any())


def is_at_fault(store: StateStore, job: JobRecord, step: Step, now_ms: int) -> bool:
    """Return whether the current revision fails to run or to fit, given the allocations that its rollout waits for.

    Otherwise the previous revision would be in the same trouble, and a rollback would only restart the copies that run.
    """
    unready, queued = list(step.unready), list(step.queued)
    if any(_fails_to_run(store, job, job.newest_row(ordinal)) for ordinal in unready):
        return True
    selected = selected_nodes(store, job.spec)
    if not selected.any():
        return bool(unready or queued)
    if job.is_system:  # it keeps other nodes only while those that it selects are closed
        unready = [ordinal for ordinal in unready if selected[job.system_slots[ordinal]]]
        queued = [ordinal for ordinal in queued if selected[job.system_slots[ordinal]]]
    if queued and _fails_to_fit(store, store.revisions.replacing(job), queued[:1], now_ms):
        return True
    # Replicas that were added may simply be more than the cluster holds.
    waiting = [
        ordinal
        for ordinal in unready
        if ordinal in job.pending and (ordinal >= job.replicas or job.newest_row(ordinal) != NONE)
    ]
    together = job.pending.ordinals() if job.spec.gang else waiting[:1]
    return bool(waiting) and _fails_to_fit(store, job, together, now_ms)


def undisturbed_since_ms(store: StateStore, job: JobRecord, unready: Sequence[int]) -> int:
    """Return the Unix time in milliseconds from which failures count against the revision, or 0 for no limit.

    An allocation may be displaced, such as by a drain, and placed again between two steps of the rollout. The time
    before that must not count. One allocation that fails without having been displaced is enough.
    """
    failing = [ordinal for ordinal in unready if _fails_to_run(store, job, job.newest_row(ordinal))]
    times_ms = [_last_displaced_ms(store, job, ordinal) for ordinal in failing or unready]
    return min(times_ms) if failing else max(times_ms, default=0)


def _last_displaced_ms(store: StateStore, job: JobRecord, ordinal: int) -> int:
    pairs = pairwise(store.attempts.chain(job.newest_row(ordinal)))
    return next((store.attempts.placed_ms[row] for row, previous in pairs if _was_displaced(store, job, previous)), 0)


def _was_displaced(store: StateStore, job: JobRecord, row: int) -> bool:
    """Return whether an attempt's node failed, or it had the current revision and was stopped, as by a drain."""
    attempts, end = store.attempts, store.attempts.exits.get(row)
    if end.reason in _NODE_FAILURES if end else attempts.lost_index[row]:
        return True
    # A gang also stops its members when one of them crashes.
    return attempts.stop_index[row] > 0 and attempts.version[row] >= job.revision_start and not job.spec.gang


def _fails_to_run(store: StateStore, job: JobRecord, row: int) -> bool:
    """Return whether an attempt that is not ready has the current revision, and nothing else keeps it from running."""
    attempts = store.attempts
    if row == NONE or attempts.version[row] < job.revision_start or attempts.stop_index[row]:
        return False
    if (end := attempts.exits.get(row)) is not None:
        return end.reason not in _NODE_FAILURES
    return attempts.state(row) is not AllocationState.UNKNOWN


def _fails_to_fit(store: StateStore, job: JobRecord, ordinals: Sequence[int], now_ms: int) -> bool:
    """Return whether these allocations do not fit together, although the previous revision would fit.

    Lost and cordoned nodes count as available, because it is not the revision's fault that they are missing.
    """
    revisions, placeholders, count = store.jobs.revisions.get(job.number), store.placeholders, len(ordinals)
    # A submission is rejected if the job alone exceeds the quota, so that has been lowered since.
    if not revisions or store.namespaces.shortfalls(job.namespace, job.usage, job.desired, empty=True):
        return False
    previous = store.jobs.revision_record(job.stored, (last_stable(store, job) or revisions[-1]).version)
    if store.namespaces.shortfalls(
        job.namespace, previous.usage, count, held=placeholders.quota_balance(job, ordinals)
    ):
        return False
    with placeholders.lent(job, ordinals, [*placeholders.shared(job), *placeholders.lower(job)]):
        if not nodes_with_room(store, previous, ordinals[0]):
            return False
        slots = nodes_with_room(store, job, ordinals[0])[: NODES_MAX + count]
        free = (store.precedence.available_to(job, ordinals[0], slot, now_ms) for slot in slots)
        fits = any(total >= count for total in accumulate(capacity.fit_count(job, count) for capacity in free))
    return not (fits and placeholders.has_quota(job, ordinals))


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
        revision for revision in revisions if _is_serving(store, job, revision) and _could_run(store, job, revision)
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
    """Return an earlier revision with the job's current replicas, priority and budget.

    It also keeps the dependencies, and the update strategy and autoscaling if the revision can use them. The default
    is the last stable revision during a rollout, and otherwise the previous one. It skips restarts that changed no pin.
    """
    revisions = all_revisions(store, job)
    stable = last_stable(store, job) if version is None and job.rollout.is_active else None
    if stable is not None and stable.spec.runtime_spec() != job.spec.runtime_spec():
        version = stable.version  # the revisions after it were abandoned too
    for revision, following in reversed(list(pairwise(revisions))):
        differs = not following.restarted or following.spec.pins != revision.spec.pins
        if differs if version is None else revision.version <= version <= revision.last_version:
            return _carry_over(revision.spec, job.spec)
    return None


def is_abandoned(store: StateStore, job: JobRecord, spec: ResolvedJob) -> bool:
    """Return whether `spec` never became stable, although another of the job's revisions did."""
    stable = [revision.spec.runtime_spec() for revision in all_revisions(store, job) if revision.stable]
    return bool(stable) and spec.runtime_spec() not in stable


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

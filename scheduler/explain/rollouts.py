"""Say why a job's rollout does not go on."""

from __future__ import annotations

from typing import Final

from scheduler.model.lifecycle import Phase
from scheduler.model.rollout import Step
from scheduler.state.apply.jobs import rollback
from scheduler.state.apply.jobs.deployment import step_of
from scheduler.state.apply.jobs.system_jobs import selected_nodes
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

REVISIONS_LISTED: Final = 100
ALLOCATIONS_MAX: Final = 1000
"""How many old allocations are searched for one that is not ready."""


def describe_wait(store: StateStore, job: JobRecord, now_ms: int) -> str:
    """Return a clause that says what the rollout waits for, or "" if it has none or is about to go on."""
    if not job.rollout.is_active:
        return ""
    step = step_of(store, job, now_ms)
    if step.phase is Phase.CANARY:
        return f"its rollout waits for `skerry job promote {job.id}`"
    if step.phase is Phase.DONE or step.stop or not job.desired:
        return ""
    cause = _cause(store, job, step)
    if step.phase is not Phase.STALLED:
        return f"its rollout is at {step.updated} of {job.desired}: {cause}" if cause else ""
    stalled = f"its rollout has stalled at {step.updated} of {job.desired}{cause and ': '}{cause}"
    if rollback.is_automatic(job) and not job.rollout.failing_ms:
        return f"{stalled}, which is not the revision's fault, so it is not rolled back"
    return f"{stalled} (submit a fix, or roll back)"


def revisions_by_allocation(store: StateStore, job: JobRecord) -> dict[str, int]:
    """Return `Explanation.revisions`."""
    ordinals = job.ordinals
    revisions = store.revisions.of_many(job, ordinals)
    if (revisions == job.revision_start).all():
        return {}
    listed = zip(ordinals[:REVISIONS_LISTED].tolist(), revisions[:REVISIONS_LISTED].tolist(), strict=True)
    return {job.allocation(ordinal): revision for ordinal, revision in listed}


def _cause(store: StateStore, job: JobRecord, step: Step) -> str:
    """Describe the first allocation that holds up the rollout. New allocations come first."""
    ordinals = step.unready or [
        ordinal for ordinal in job.ordinals[:ALLOCATIONS_MAX].tolist() if not store.is_ready(job.newest_row(ordinal))
    ]
    if not ordinals:
        return ""
    ordinal = ordinals[0]
    return f"{job.allocation(ordinal)} (revision {store.revisions.of(job, ordinal)}) {_condition(store, job, ordinal)}"


def _condition(store: StateStore, job: JobRecord, ordinal: int) -> str:
    attempts, row = store.attempts, job.newest_row(ordinal)
    if job.pending.is_ready(ordinal) and not selected_nodes(store, store.revisions.record(job, ordinal).spec).any():
        return "has a pool, nodeSelector or node affinity that matches no node"
    if job.pending.is_ready(ordinal):
        is_trial = job.rollout.on_trial and not job.is_replica(ordinal)
        return "waits for a node" + ", to try the revision after a scale-down" * is_trial
    if row == NONE:
        return "waits for its turn"
    if attempts.lost_index[row]:
        return f"is on the lost node {store.nodes.names[attempts.node[row]]}"
    if attempts.stop_index[row]:
        return "waits for its previous attempt to stop" if attempts.is_live(row) else "waits for its turn"
    if attempts.is_ready(row):
        return "has not been ready for minReadySeconds yet"
    return "has exited" if not attempts.is_live(row) or attempts.awaits_restart(row) else "is not ready"

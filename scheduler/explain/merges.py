"""Describe what merges decided about a job, and find the provisional edits that they did not apply."""

from __future__ import annotations

from hashlib import blake2b

from msgspec.structs import replace

from scheduler.jobspec.diff import diff_jobs
from scheduler.model.provisional import MergeDecision
from scheduler.model.redaction import redacted
from scheduler.model.responses.jobs import MergeRecord
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs.pinning import without_pins
from scheduler.state.store import StateStore


def merge_history(store: StateStore, job: str, *, exact: bool = True) -> list[MergeRecord]:
    """Describe a job's merge decisions, newest first. Unless `exact`, every hidden value counts as changed."""
    vector = store.merges.vectors.get(job)
    return [_describe(store, job, decision, exact) for decision in reversed(vector.decisions)] if vector else []


def lost_edit(store: StateStore, job: str, *, exact: bool = True) -> MergeRecord | None:
    """Describe the newest edit that a merge did not apply, unless the job has been edited since or already matches."""
    vector = store.merges.vectors.get(job)
    if vector is None:
        return None
    since = max(vector.edited_index, vector.winner.index)
    for decision in reversed(vector.decisions):
        if decision.decision == "unchanged":  # the newest edit that was not applied asked for the job as it was
            return None
        if decision.index >= since and decision.decision in ("conflict", "rejected"):
            is_moot = (decision.spec and without_pins(decision.spec)) == _running_spec(store, job) and (
                decision.spec is not None or job in store.jobs.by_id
            )
            return None if is_moot else _describe(store, job, decision, exact)
    return None


def losing_spec(store: StateStore, job: str, edit: str) -> ResolvedJob | None:
    """Return the specification of the lost edit with this ID, without its pins, if it is still kept."""
    vector = store.merges.vectors.get(job)
    spec = next(
        (decision.spec for decision in (vector.decisions if vector else ()) if _edit_id(decision) == edit), None
    )
    return spec and without_pins(spec)


def _edit_id(decision: MergeDecision) -> str:
    return blake2b(f"{decision.index} {decision.decision} {decision.subject}".encode(), digest_size=4).hexdigest()


def _running_spec(store: StateStore, job: str) -> ResolvedJob | None:
    record = store.jobs.get(job)
    return None if record is None or record.stopped else without_pins(record.spec)


def _describe(store: StateStore, job: str, decision: MergeDecision, exact: bool) -> MergeRecord:
    described = MergeRecord(
        decision.index,
        decision.time_ms,
        decision.replica,
        decision.subject,
        decision.decision,
        decision.reason,
        request_id=decision.request_id,
    )
    if decision.spec is None or without_pins(decision.spec) == _running_spec(store, job):
        return described
    record = store.jobs.get(job)
    lost = without_pins(decision.spec)
    changes = diff_jobs(record.spec, lost if exact else redacted(lost)) if record else []
    return replace(described, edit=_edit_id(decision), changes=changes)

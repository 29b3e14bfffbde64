"""Apply a SubmitJob that may carry a plan: create the job and place it in one entry."""

from __future__ import annotations

from typing import Final

from msgspec.structs import asdict, replace

from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.model.commands import SubmitJob
from scheduler.state.apply import job_lifecycle, plan_apply
from scheduler.state.results import JobResult, PlannedJobResult
from scheduler.state.store import StateStore

AT_SUBMISSION: Final = "planned at submission"
"""The reason in the trace events of these placements."""


def submit(store: StateStore, index: int, command: SubmitJob) -> JobResult:
    """Submit the job, then check and commit its plan like any other. Rejected placements stay pending."""
    submitted = job_lifecycle.submit(store, index, command)
    if command.plan is None or not created_job(submitted):
        return submitted
    if profile_name(store.profiles.selected, command.job.profile, command.job.workload.namespace) not in BUILT_IN:
        return submitted  # it was planned before this plugin was selected, and apply cannot run the plugin's filter
    # The command's time has been checked against the leader's clock, and the plan's has not.
    plan = replace(command.plan, why=AT_SUBMISSION, time_ms=command.time_ms)
    planned = plan_apply.apply_plan(store, index, plan)
    result = PlannedJobResult(**asdict(submitted), plan=replace(planned, changes=()))
    return replace(result, changes=(*submitted.changes, *planned.changes))


def created_job(result: JobResult) -> bool:
    """Return whether this entry created the job. Otherwise its plan may have been made for another specification."""
    return result.outcome == "created" and not result.repeated

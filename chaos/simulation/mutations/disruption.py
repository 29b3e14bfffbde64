"""Mutations that disturb running work without a cause."""

from __future__ import annotations

from chaos.simulation.mutations.registry import mutation
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs import deployment
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


@mutation(
    "scaling-restarts-all",
    replaces="scheduler.state.apply.jobs.job_lifecycle:_change_in_place",
    checker="no-needless-disruption",
    lesson="a change of the replica count is no reason to stop the allocations that stay",
)
def always_revise(store: StateStore, job: JobRecord, spec: ResolvedJob, index: int, time_ms: int) -> None:
    """Roll out every change as a new revision."""
    deployment.revise(store, job, spec, index, time_ms, restarts=True)

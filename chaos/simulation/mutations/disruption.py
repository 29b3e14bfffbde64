"""Mutations that disturb running work without a cause."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.simulation.mutations.registry import mutation
from scheduler.model.commands import Placement
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs import deployment
from scheduler.state.restart_holds import RestartHolds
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


@mutation(
    "place-not-inherited",
    replaces="scheduler.state.restart_holds:RestartHolds.keep",
    checker="no-needless-disruption",
    lesson="on a full cluster, a waiting job takes what an update has freed, and the service stays down",
)
def keep_nothing(self: RestartHolds, job: JobRecord, row: int) -> bool:
    """Hold nothing for the replacement of an attempt."""
    return False


@mutation(
    "nominee-ignores-free-node",
    replaces="scheduler.planner.planner:SchedulingCycle._move_nominee",
    checker="no-needless-disruption",
    lesson="a victim may take minutes to exit, while another node could run the preemptor at once",
)
def stay_nominated(self: object, job: JobRecord, nominated: Sequence[Placement]) -> None:
    """Let a nominated job wait for its victims, whatever else becomes free."""


@mutation(
    "blind-time-counts",
    replaces="scheduler.state.tables.blind_time:BlindTime.deadline_ms",
    checker="no-needless-disruption",
    lesson="a healthy revision is rolled back if its deadline runs while no node can report",
)
def never_paused(self: object, start_ms: int, length_ms: int) -> int:
    """Let every timer run on through an outage."""
    return start_ms + length_ms

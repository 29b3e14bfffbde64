"""Mutations that disturb running work without a cause."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from agents.supervision.reconcile import StartWorkload
from agents.supervision.runner import AllocRunner
from chaos.simulation.mutations.registry import mutation
from scheduler.model.commands import Placement
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs import deployment
from scheduler.state.capacity.retention import Retention
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

START_DELAY_S = 5.0
_start = AllocRunner._start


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
    replaces="scheduler.state.capacity.retention:Retention.before_end",
    checker="no-needless-disruption",
    lesson="on a full cluster, a waiting job takes what an update has freed, and the service stays down",
)
def keep_nothing(self: Retention, row: int) -> None:
    """Keep nothing for the replacement of an attempt."""


@mutation(
    "growth-not-reserved",
    replaces="scheduler.state.capacity.replacements:reserve",
    checker="no-needless-disruption",
    lesson="an update that fitted when it stopped the old copy is overtaken by a later job, and the service stays down",
)
def reserve_nothing(store: StateStore, job: JobRecord, found: object, stopped: object, now_ms: int) -> None:
    """Stop a copy if its replacement fits now, without reserving what it needs beyond the old place."""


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


@mutation(
    "crash-loop-always-leaves",
    replaces="scheduler.sessions.hand_back:_has_other_node",
    checker="no-needless-disruption",
    lesson="ending the attempt of a crash loop gains nothing if no other node can take it",
)
def assume_other_node(state: object, row: int, absent: Sequence[str], *, may_wait: bool) -> bool:
    """Ask for every crash loop to be handed back."""
    return True


@mutation(
    "returned-copy-stopped",
    replaces="scheduler.state.apply.nodes.node_lifecycle:keep_copies",
    checker="no-needless-disruption",
    lesson="a returning node's copy has done work, and a replacement that never started has not",
)
def keep_no_copy(store: StateStore, slot: int, index: int) -> list[Change]:
    """Stop the copy on a returning node as soon as a replacement is placed."""
    return []


@mutation(
    "start-delayed",
    replaces="agents.supervision.runner:AllocRunner._start",
    checker="no-needless-disruption",
    lesson="a placement serves no client until its node starts the process",
    role="agent",
)
async def start_late(self: AllocRunner, order: StartWorkload) -> None:
    """Wait before each start."""
    await asyncio.sleep(START_DELAY_S)
    await _start(self, order)

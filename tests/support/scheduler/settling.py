"""Build jobs, and let simulated nodes start and stop their attempts until the state settles."""

from __future__ import annotations

from typing import Any

from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.responses.allocations import Allocation
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs.deployment import rollout_due
from tests.support.scheduler.scheduler_world import STOPPED
from tests.support.scheduler.state_queries import job_detail, job_summaries
from tests.support.scheduler.traced_world import TracedWorld


def spec(name: str, **more: Any) -> ResolvedJob:
    ready = {} if more.get("kind") == "batch" else {"minReadySeconds": 0}
    return resolve_object({"name": name, "command": ["x"], **ready, **more})


def allocations(world: TracedWorld, name: str) -> list[Allocation]:
    return list(job_detail(world.state, f"default/{name}").allocations)


def settle(world: TracedWorld) -> None:
    """Act as the nodes and controllers until nothing changes, then check that a snapshot gives the same jobs."""
    for _ in range(8):
        for allocation in [
            allocation for job in job_summaries(world.state) for allocation in allocations(world, job.job.split("/")[1])
        ]:
            if allocation.state == "stopping":
                world.ends(allocation.id, STOPPED)
            elif allocation.state == "placed":
                world.runs(allocation.id)
        if (command := rollout_due(world.state.store, world.now_ms)[0]) is not None:
            world.apply(command)
        world.schedule()
    restored = FSM()
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert job_summaries(restored) == job_summaries(world.state)
    assert restored.store.jobs.awaited_by == world.state.store.jobs.awaited_by


def running(world: TracedWorld, name: str) -> dict[str, int]:
    """Return the epoch of the running copy, by node."""
    return {
        allocation.node: allocation.epoch for allocation in allocations(world, name) if allocation.state == "running"
    }

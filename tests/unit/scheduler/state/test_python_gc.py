"""Long-lived state must not be tracked by Python's garbage collector, whose pauses stall the leader."""

from __future__ import annotations

import gc
import sys
from typing import Any

import structlog

from raft.messages import COMMAND, Entry
from scheduler.replication.events import EventBroker
from scheduler.replication.state_machine import RaftStateMachine
from scheduler.sessions.desired_state import DesiredStateTracker
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

JOBS, REPLICAS = 100, 20
TRACKED_PER_JOB = 8 if sys.version_info < (3, 14) else 20
"""From 3.14, Python also tracks the dicts that hold only atomic values, of which a job has 12."""


class Deaf:
    def emit(self, kind: str, /, **fields: Any) -> None:
        pass


def walked() -> int:
    """Count the objects that the GC tracks. Collect twice, because a tuple is untracked only after its contents."""
    gc.collect()
    gc.collect()
    return len(gc.get_objects())


def test_jobs_allocations_and_events_add_few_gc_tracked_objects() -> None:
    world = SchedulerWorld("a1", cpu=1 << 30, memory=1 << 50, pids=1 << 30)
    for number in range(JOBS):
        world.submit(job(f"job-{number}", replicas=REPLICAS))
    while len(world.schedule().placed):
        pass
    changelog = EventBroker()
    machine = RaftStateMachine(type(world.state)(), observer=Deaf(), event_broker=changelog, log=structlog.get_logger())
    told = DesiredStateTracker(machine.state, "a1", 1)
    before = walked()
    machine.apply([Entry(1, index, COMMAND, data) for index, data in enumerate(world.log, start=1)])
    wanted = told.next()
    assert wanted is not None
    assert len(wanted.assignments) == JOBS * REPLICAS
    assert changelog.after(0, 1 << 20)[1] > JOBS * REPLICAS
    del wanted
    assert walked() - before < TRACKED_PER_JOB * JOBS + 100, "none an allocation, a handful a job"

"""The trace says why a job waits, once for each change and at a limited rate."""

from __future__ import annotations

from scheduler.controllers.waits import BURST_MAX, INTERVAL_MS, WaitTracer
from tests.support.faults.probes import Events
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


def test_each_waiting_job_is_explained_once_and_a_burst_is_spread_out() -> None:
    world, trace = SchedulerWorld(), Events()
    jobs = [f"default/j{number}" for number in range(BURST_MAX + 2)]
    for id in jobs:
        world.submit(job(id.removeprefix("default/")))
    tracer = WaitTracer(world.state, trace, lambda: world.now_ms)
    for wait_ms, explained in ((0, BURST_MAX), (0, BURST_MAX), (INTERVAL_MS, BURST_MAX + 1), (60_000, len(jobs))):
        world.now_ms += wait_ms
        tracer.note(jobs, tuple)
        assert [fields["job"] for _, fields in trace.events] == jobs[:explained]

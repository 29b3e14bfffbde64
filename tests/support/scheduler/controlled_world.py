"""A world that runs its controllers and its planner on request."""

from __future__ import annotations

from typing import Any

from scheduler.model.types import ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.placement.reservation import reservation_due
from tests.support.scheduler.traced_world import TracedWorld


class Cluster(TracedWorld):
    """One node of 1000m, and a planner that keeps its caches."""

    def __init__(self, *specs: ResolvedJob, **node: Any) -> None:
        super().__init__(network=node.pop("network", None))
        self.register("a1", **{"cpu": 1000, **node})
        self.planner = Planner(self.state)
        for spec in specs:
            assert not self.submit(spec).code
            self.settle()

    def settle(self, after_ms: int = 0) -> list[str]:
        """Run the controllers and the planner, and return the names of the allocations that started."""
        self.now_ms += after_ms
        for command in (rollout_due(self.state.store, self.now_ms)[0], reservation_due(self.state.store, self.now_ms)):
            if command is not None:
                self.apply(command)
        started, refused = [], ()
        for _ in range(20):
            if not (placements := self.planner.plan(self.now_ms).placements):
                return started
            result = self.plan(*placements)
            refused = result.refused or refused
            for allocation, _, _ in result.placed:
                self.runs(allocation)
                started.append(allocation.partition("/")[2])
        raise AssertionError(f"apply keeps rejecting {refused}")

"""The replicas ask a node to hand a failed allocation back, for reasons that the node cannot see."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from agents.supervision.reconcile import Reconciler
from agents.supervision.restart_rules import History, should_hand_back
from scheduler.model.types import ResolvedJob
from scheduler.sessions.desired_state import DesiredStateTracker
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job


class Cluster(SchedulerWorld):
    """One job on the node a1, whose agent gets deltas."""

    def __init__(self, spec: ResolvedJob) -> None:
        super().__init__("a1")
        self.submit(spec)
        self.schedule()
        self._tracker, self._agent = DesiredStateTracker(self.state, "a1", 0), Reconciler()
        assert self.handed_back() == 0

    def handed_back(self) -> int:
        """Count the allocations that the agent would hand back after a single failure."""
        if self._tracker.has_changes() and (desired := self._tracker.next()):
            self._agent.apply_desired(desired)
        history = History(failures=1, streak=1, last_exit=BAD)
        return sum(should_hand_back(assignment, history, 1) for assignment in self._agent.assigned().values())


def test_broken_node_does_not_use_up_the_retries_that_allocations_share() -> None:
    cluster = Cluster(job(kind="batch", replicas=3, backoff_limit=6))
    for failures, expected in ((1, 0), (2, 3)):
        for ordinal in range(3):
            cluster.crashes(f"default/web.{ordinal}", failures)
        assert cluster.handed_back() == expected


@pytest.mark.parametrize("is_suspect", [False, True])
def test_suspect_node_hands_back_after_one_failure(is_suspect: bool) -> None:
    cluster = Cluster(job())
    if is_suspect:
        cluster.state.store.failures.suspects[0] = True
    cluster.crashes("default/web.0")
    assert cluster.handed_back() == is_suspect


def test_work_queue_restarts_no_worker_once_one_has_succeeded() -> None:
    spec = job(kind="batch", replicas=3, backoff_limit=6)
    cluster = Cluster(replace(spec, batch=replace(spec.batch, work_queue=True)))
    cluster.crashes("default/web.1")
    assert cluster.handed_back() == 0
    cluster.ends("default/web.0")
    assert cluster.handed_back() == 1
    cluster.crashes("default/web.2")
    assert cluster.handed_back() == 2

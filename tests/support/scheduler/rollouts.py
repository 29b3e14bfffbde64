"""A scheduler state with a deployed service, for tests of rolling updates."""

from __future__ import annotations

from typing import Any

from scheduler.model import commands
from scheduler.model.responses.jobs import RolloutStatus
from scheduler.model.types import ResolvedJob, UpdatePolicy
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.results import JobResult
from tests.support.budget import SOAK
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.state_views import whole

ROLLING = UpdatePolicy(unavailable_max=1, ready_ms=5_000, deadline_ms=60_000)
WEB = "default/web"
RESTART_EVERY = 4
"""A restart costs more than the rest of a step. The first follows the second step, so it is usually in an update."""


class RolloutWorld(SchedulerWorld):
    """A world whose nodes follow their orders at once, and whose leader advances rollouts."""

    steps = 0

    def evaluate(self) -> Any:
        """Propose the rollout steps that are due, as the leader does, and return the command."""
        command, _ = rollout_due(self.state.store, self.now_ms)
        if command is not None:
            self.apply(command)
            if SOAK or self.steps % RESTART_EVERY == 1:
                self.restart()
            self.steps += 1
        return command

    def restart(self) -> None:
        """Restore the state from a snapshot, and check that it is unchanged."""
        before = whole(self.state)
        frozen = b"".join(self.state.freeze().chunks())
        self.state.restore(self.state.index, self.state.term, [frozen])
        assert whole(self.state) == before

    def nodes_act(self, *, broken: str = "") -> None:
        """Stop and start attempts as the nodes would. The program `broken` exits by itself."""
        self.schedule()
        for node in list(self.state.store.nodes.names):
            assigned, stops = self.state.desired_for(node)
            for stop in stops:
                self.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
            for one in assigned:
                if one.workload.task.env.get("V", "") == broken != "":
                    self.report(one.allocation, "exited", BAD, node=node, epoch=one.epoch)
                elif self.state_of(one.allocation) == "placed":
                    self.report(one.allocation, "running", node=node, epoch=one.epoch)

    def settle(self, *, broken: str = "", seconds: int = 60) -> None:
        for _ in range(seconds):
            self.evaluate()
            self.nodes_act(broken=broken)
            self.now_ms += 1_000

    def versions(self) -> dict[str, str]:
        """Return the version of each running allocation, according to the nodes' assignments."""
        told = {}
        for node in self.state.store.nodes.names:
            for one in self.state.desired_for(node)[0]:
                told[one.allocation] = one.workload.task.env.get("V", "")
        return dict(sorted(told.items()))

    def running(self) -> int:
        return sum(state.state == "running" for state in job_detail(self.state, WEB).allocations)

    def promote(self) -> JobResult:
        result: JobResult = self.apply(commands.PromoteJob("default", "web", self.state.job_version(WEB), self.now_ms))
        return result

    def rollout(self) -> RolloutStatus:
        return self.state.rollout(WEB, self.now_ms)


def web(version: str, replicas: int = 4, **update: Any) -> ResolvedJob:
    values = {name: getattr(ROLLING, name) for name in UpdatePolicy.__struct_fields__}
    return job(env={"V": version}, replicas=replicas, update=UpdatePolicy(**(values | update)))


def deployed(replicas: int = 4, **update: Any) -> RolloutWorld:
    cluster = RolloutWorld("a1", "a2")
    cluster.submit(web("1", replicas, **update))
    cluster.settle(seconds=8)
    assert cluster.running() == replicas
    return cluster

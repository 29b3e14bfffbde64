"""Random operations that combine surge, system jobs, local volumes, dependencies, services and secrets.

A second replica is often restored from a snapshot, and must keep the same digest, queues and catalog. At the end the
nodes recover and obey, and every job must settle or say why it cannot. Set SKERRY_OPERATION_SEEDS for a longer run.
"""

from __future__ import annotations

import os
import random
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from scheduler.errors import JobFileError
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import NetworkPolicySpec, ServicePort, ServiceSpec
from scheduler.model.networking.routes import Backend, RouteSpec
from scheduler.model.types import Taint, TaintEffect
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs import dependencies, deployment
from scheduler.state.apply.placement import reservation
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.budget import seeds
from tests.support.scheduler.scheduler_world import BAD, OK, STOPPED, SchedulerWorld
from tests.support.scheduler.state_queries import job_detail

SEEDS = int(os.environ.get("SKERRY_OPERATION_SEEDS", "6"))
NODES, JOBS = ("a1", "a2", "a3"), ("a", "b", "c")


def random_job(rng: random.Random, name: str) -> dict[str, Any]:
    """Return a job file. Fields that would make it invalid are left out."""
    local = {"name": rng.choice(["v", "v-0", name]), "per_allocation": rng.random() < 0.5}
    mount = {"name": "v", "mountPath": "/v", "readOnly": rng.random() < 0.2}
    rolling = {"maxSurge": rng.choice([0, 1, "50%", 5]), "maxUnavailable": rng.choice([0, 0, 1, "50%"])}
    strategy = {"rollingUpdate": rolling, "canary": rng.choice([0, 0, 1]), "auto_rollback": rng.random() < 0.5}
    options: list[tuple[float, dict[str, Any]]] = [
        (0.45, {"kind": rng.choice(["batch", "system"])}),
        (0.8, {"replicas": rng.choice([0, 1, 1, 2, 3])}),
        (0.6, {"strategy": strategy}),
        (0.3, {"volumes": [{"name": "v", "local": local}], "volumeMounts": [mount]}),
        (0.5, {"ports": [{"containerPort": 80, **rng.choice([{}, {}, {"hostPort": 8080}])}]}),
        (0.2, {"depends_on": [rng.choice(JOBS)]}),
        (0.3, {"schedule": "* * * * *"}),
        (0.1, {"gang": True}),
        (0.3, {"priority": rng.choice([1, 2])}),
        (0.5, {"resources": {"requests": {"cpu": rng.choice(["1", "2"])}}}),
        (0.5, {"labels": {"app": rng.choice("xy")}}),
        (0.2, {"nodeSelector": {"zone": "z"}}),
        (0.4, {"on_disconnect": rng.choice(["keep", "replace", "stop"])}),
        (0.2, {"disruptionBudget": {"maxUnavailable": 1}}),
        (0.2, {"envFrom": [{"configMapRef": {"name": "m"}}]}),
    ]
    job = {"name": name, "command": [rng.choice("xyz")]}
    for chance, fields in options:
        if rng.random() < chance:
            with suppress(JobFileError):
                resolve_object(job | fields)
                job |= fields
    return job


class Cluster(SchedulerWorld):
    """Two replicas, a long-lived planner, and nodes that follow their orders when asked to."""

    def __init__(self, seed: int) -> None:
        self.rng, self.twin = random.Random(seed), FSM()
        super().__init__(*NODES)
        self.planner, self.feed = Planner(self.state), CatalogFeed(self.state)

    def apply(self, command: commands.Command) -> Any:
        result = super().apply(command)
        assert result.code != "bad-command"
        assert self.twin.apply(self.state.index, 1, self.log[-1]) == result
        return result

    def operate(self) -> None:
        rng, now, request = self.rng, self.now_ms, f"q{self.state.index}"
        name, node = rng.choice(JOBS), rng.choice(NODES)
        taint = Taint("t", "", rng.choice(list(TaintEffect)))
        service = ServiceSpec(name=name, selector={"app": rng.choice("xy")}, ports=(ServicePort(port=80),))
        version, before = self.state.job_version(f"default/{name}"), self.state.revision(f"default/{name}", None)
        choices: list[tuple[float, commands.Command | None]] = [
            (8, None),
            (2, commands.ScaleJob("default", name, rng.randrange(5), request, now)),
            (2, commands.RestartJob("default", name, request, now)),
            (2, before and commands.SubmitJob(before, request, -1, now)),
            (1, commands.StopJob("default", name, request, now)),
            (1, commands.PromoteJob("default", name, version, now)),
            (1, commands.StartRuns((commands.Run(f"default/{name}", version, now),), now)),
            (0.2, commands.QuarantineJob(f"default/{name}", version, "test", now)),
            (1, commands.PurgeJob("default", name, now)),
            (1, commands.Collect(now + 1, 0, 100, now)),
            (2, commands.SetNodeState(node, rng.choice(["ready", "ready", "cordoned", "draining"]), now)),
            (1, commands.SetNodeLabels(node, {"zone": rng.choice("zzw")}, (), now)),
            (0.5, commands.SetNodeTaints(node, (taint,), (), now)),
            (1, commands.SetNodeTaints(node, (), (("t", ""),), now)),
            (2, commands.RemoveNode(node, now)),
            (1, commands.ReportVolumes(rng.choice(NODES), "i1", (("default/v", rng.choice([0, 1])),), 1)),
            (1, commands.AdoptVolume("default", "v", rng.choice(NODES), 1)),
            (1, commands.RemoveVolume("default", rng.choice(["v", "v-0", "v-1", name]))),
            (0.5, commands.PutRoute(RouteSpec(name=name, backends=(Backend(service=rng.choice(JOBS)),)))),
            (0.3, commands.RemoveRoute("default", name)),
            (0.5, commands.PutNetworkPolicy(NetworkPolicySpec(name=name, ingress=()))),
            (0.3, commands.RemoveNetworkPolicy("default", name)),
            (1, commands.PutService(service)),
            (0.5, commands.RemoveService("default", name)),
            (0.5, commands.SetNamespace("default", {"allocations": rng.choice([3, 100])}, (), 0, now)),
            (0.5, commands.PutObject("config-map", "default", "m", ("k",), b"\x80", 0, now)),
            (0.5, commands.RemoveObject("config-map", "default", "m", False, now)),
        ]
        weights, candidates = zip(*choices, strict=True)
        command = rng.choices(candidates, weights)[0]
        self.apply(command or commands.SubmitJob(resolve_object(random_job(rng, name)), request, -1, now))
        if rng.random() < 0.08 and self.state.registration(node):
            self.lose(node)
        elif rng.random() < 0.15:
            self.register(node)

    def step(self, chance: float) -> None:
        """Run the planner, the nodes and the controllers. Each acts with this probability; below 1, workloads fail."""
        rng, store = self.rng, self.state.store
        if rng.random() < chance and (placements := self.planner.plan(self.now_ms).placements):
            self.plan(*placements)
        for node in NODES:
            if (entry := self.state.registration(node)) is None or entry.lost_index:
                continue
            assignments, stops = self.state.desired_for(node)
            for stop in stops:
                if rng.random() < chance:
                    self.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
            for assignment in assignments:
                if rng.random() < (1 - chance) / 4:
                    self.report(
                        assignment.allocation, "exited", rng.choice([OK, BAD]), node=node, epoch=assignment.epoch
                    )
                elif rng.random() < chance and not store.attempts.is_ready(
                    store.find(assignment.allocation, assignment.epoch)
                ):
                    self.report(assignment.allocation, "running", node=node, epoch=assignment.epoch)
        self.now_ms += rng.choice([1000, 20_000, 400_000]) if chance < 1 else 20_000
        for due in (deployment.rollout_due(store, self.now_ms)[0], reservation.reservation_due(store, self.now_ms)):
            if due is not None and rng.random() < chance:
                self.apply(due)

    def check(self) -> None:
        state, store, restored = self.state, self.state.store, FSM()
        restored.restore(state.index, 1, state.freeze().chunks())
        assert state.digest() == self.twin.digest() == restored.digest()
        store.jobs.promote(self.now_ms)
        restored.store.jobs.promote(self.now_ms)
        feed = CatalogFeed(restored)
        feed.refresh()
        self.feed.refresh()
        assert self.feed.catalog.services == feed.catalog.services
        assert self.feed.catalog.endpoints == feed.catalog.endpoints
        assert self.feed.catalog.routes == feed.catalog.routes
        for job in store.jobs:
            assert job_detail(state, job.id) == job_detail(restored, job.id)
            assert len(job.pending) == len(restored.store.jobs.by_id[job.id].pending)
            assert not job.is_system or max(job.per_node.values(), default=0) <= 1
            assert job.number not in store.jobs.finished or not (job.live or len(job.pending))
            assert not job.status.awaited or dependencies.describe_awaited(store, job)
            views = explain(state, job.id, self.now_ms), state.history(job.id), state.rollout(job.id, self.now_ms)
            msgspec.json.encode(views)
        assert all(sum(user.writes for user in store.volumes.users(row)) <= 1 for row in store.volumes.named)
        self.twin = restored

    def settle(self) -> None:
        for node in NODES:
            self.register(node)
        for _ in range(60):
            index = self.state.index
            self.step(1)
            if index == self.state.index and self.state.store.jobs.queue.next_due_ms() is None:
                break
        else:
            pytest.fail(f"the cluster does not settle: {commands.decode(self.log[-1])}")
        assert not Planner(self.state).plan(self.now_ms).placements, "the long-lived planner missed a change"
        for job in self.state.store.jobs:
            reason = explain(self.state, job.id, self.now_ms).reason
            assert "next plan" not in reason
            is_stalled = self.state.rollout(job.id, self.now_ms).phase == "stalled"
            assert not is_stalled or len(job.pending) or job.quarantine, f"{job.id} is healthy, but stays stalled"


@pytest.mark.parametrize("seed", seeds(SEEDS, in_ci=2))
def test_replicas_agree_and_jobs_settle(seed: int) -> None:
    cluster = Cluster(seed)
    for _ in range(50):
        cluster.operate()
        for _ in range(cluster.rng.choice([0, 1, 1, 3])):
            cluster.step(0.8)
        if cluster.rng.random() < 0.15:
            cluster.check()
    cluster.settle()
    cluster.check()

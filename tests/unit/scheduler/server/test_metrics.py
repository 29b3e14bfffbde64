"""Placement and utilisation metrics."""

from __future__ import annotations

import pytest

from cluster.errors import OutcomeUnknown
from scheduler.controllers.worker import PlanStats, PlanTimes
from scheduler.model.commands import Placement, Plan, SubmitJob, encode
from scheduler.model.types import Gpus
from scheduler.replication.proposals import Applied
from scheduler.server.metrics import cluster_metrics, plan_metrics
from scheduler.state.views import TRACED_ALLOCATIONS_MAX
from tests.support.clusters.shard_cluster import ShardCluster
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


class Counted(SchedulerWorld):
    def __init__(self, *nodes: str) -> None:
        super().__init__(*nodes)
        self.tally = PlanStats()

    def propose(self, *placements: Placement) -> None:
        plan = Plan(placements, "n1", "test", self.now_ms)
        times = PlanTimes(*((self.now_ms - ago_ms) * 1_000_000 for ago_ms in (10, 7, 0)))
        self.tally.applied(self.state.store, plan, self.apply(plan).for_caller(), times)

    def read(self, name: str) -> dict[str, float]:
        families = [*plan_metrics(self.tally, self.now_ms / 1000), *cluster_metrics(self.state.store)]
        samples = [sample for family in families for sample in family.samples if sample.name == f"skerry_{name}"]
        return {"".join(sample.labels.values()): sample.value for sample in samples}


def test_conflict_is_counted_as_a_fallback_placement_or_a_rejection() -> None:
    world = Counted("a1", "a2")
    world.submit(job(replicas=3, ports=(80,)))
    world.propose(*(world.at(f"default/web.{ordinal}", "a1", spares=(("a2", 1),)) for ordinal in range(3)))
    assert world.read("placements_total") == {"placed": 1, "spare": 1, "nominated": 0, "refused": 1, "error": 0}
    assert world.read("placement_rejections_total") == {"port-taken": 1}
    assert world.read("jobs_waiting") == {"": 1}


def test_victim_is_counted_once_for_several_preemptors() -> None:
    world = Counted("a1")
    world.submit(job("low", cpu_millicores=4000))
    victims = (("default/low.0", world.schedule().index),)
    world.submit(job(replicas=2, priority=9))
    for ordinal in range(2):
        world.propose(world.at(f"default/web.{ordinal}", "a1", victims=victims))
    assert world.read("placements_total")["nominated"] == 2
    assert world.read("preemption_victims_total") == {"": 1}


def test_latency_counts_from_the_last_submission_and_leaves_restarts_out() -> None:
    world = Counted("a1")
    world.submit(job(replicas=2))
    world.now_ms += 2000
    world.propose(world.at("default/web.0", "a1"), world.at("default/web.1", "a1"))
    world.ends("default/web.0")
    world.now_ms += 60_000
    world.submit(job(replicas=3))
    world.now_ms += 40
    world.propose(world.at("default/web.0", "a1"), world.at("default/web.2", "a1"))
    buckets = world.read("placement_latency_seconds_bucket")
    assert [buckets[bound] for bound in ("0.025", "0.05", "1.0", "2.5", "+Inf")] == [0, 1, 1, 3, 3]
    assert world.read("placement_latency_seconds_sum") == {"": 4.04}
    for longest_s in (2, 0.04, 0):
        assert world.read("placement_latency_max_seconds") == {"": longest_s}
        world.now_ms += 60_000


def test_phases_add_up_to_the_latency() -> None:
    world = Counted("a1")
    world.submit(job())
    world.now_ms += 500
    world.propose(world.at("default/web.0", "a1"))
    for name in ("placement_phase_seconds_sum", "placement_phase_max_seconds"):
        assert world.read(name) == {"queue": 0.49, "plan": 0.003, "commit": 0.007}
    assert world.read("placement_latency_seconds_sum") == {"": 0.5}


def test_fragmentation_is_the_free_capacity_where_an_average_allocation_does_not_fit() -> None:
    world = Counted("a1", "a2")
    assert world.read("resource_fragmentation") == {"cpu": 0, "memory": 0}
    world.submit(job(cpu_millicores=3000))
    world.propose(world.at("default/web.0", "a1"))
    assert (world.read("resource_fragmentation")["cpu"], world.read("allocations")) == (0.2, {"": 1})
    assert world.read("nodes_lost") == {"": 0}
    world.lose("a2")
    assert (world.read("resource_fragmentation")["cpu"], world.read("nodes_lost")) == (1, {"": 1})


def test_trace_covers_a_few_first_attempts_and_stays_out_of_the_digest() -> None:
    digests, count = [], TRACED_ALLOCATIONS_MAX + 8
    for traceparent in ("", "context"):
        world = SchedulerWorld("a1")
        spec = job(replicas=count, cpu_millicores=1, memory_bytes=1, pids=1)
        world.apply(SubmitJob(spec, "r1", -1, world.now_ms, traceparent=traceparent))
        world.plan(*(world.at(f"default/web.{ordinal}", "a1") for ordinal in range(count)))
        world.ends("default/web.0")
        world.now_ms += 60_000
        world.plan(world.at("default/web.0", "a1"))
        digests.append(world.state.digest())
    assignments, _ = world.state.desired_for("a1")
    traced = {assignment.allocation for assignment in assignments if assignment.traceparent}
    assert (len(assignments), digests[0]) == (count, digests[1])
    assert traced == {f"default/web.{ordinal}" for ordinal in range(1, TRACED_ALLOCATIONS_MAX)}


def test_a_job_known_from_a_snapshot_alone_has_no_latency() -> None:
    world = Counted("a1")
    world.submit(job())
    world.state.restore(world.state.index, 1, world.state.freeze().chunks())
    world.propose(world.at("default/web.0", "a1"))
    assert world.read("placement_latency_seconds_count") == {"": 0}


def test_utilisation_covers_ready_nodes_that_have_the_resource() -> None:
    assert Counted().read("resource_offered") == {}
    world = Counted("a1")
    for node in ("g1", "g2"):
        world.register(node, gpus=Gpus(2))
    assert world.read("gpus_fragmented") == {"": 0}
    world.submit(job(replicas=2, cpu_millicores=2000, gpu_thousandths=700))
    world.propose(world.at("default/web.0", "g1"), world.at("default/web.1", "g2"))
    world.cordon("g2")
    figures = [world.read(f"resource_{name}") for name in ("offered", "allocated", "free_max", "imbalance")]
    assert [figure["cpu"] for figure in figures] == [8, 2, 4, 0.25]
    assert [figure["gpu"] for figure in figures] == [2, 0.7, 1.3, 0]
    assert world.read("gpus_fragmented") == {"": 0.3}
    assert (world.read("nodes"), world.read("nodes_ready")) == ({"": 3}, {"": 2})


async def test_a_replica_counts_its_plans_and_those_that_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ShardCluster(1, 1, seed=1)
    cluster.submit("web", 1)
    replica = cluster.replicas["n1"]
    plan = Plan((Placement("default/web.0", 1, 1, cluster.nodes[0], 1),), "n1", "test", 1)

    async def commit(plan: Plan, timeout_s: float) -> Applied:
        if replica.scheduling.stats.outcomes["placed"]:
            raise OutcomeUnknown("the leader is gone")
        cluster.append(encode(plan))
        return Applied(len(cluster.entries), 1, cluster.results[-1])

    monkeypatch.setattr(replica.scheduling, "_commit", commit)
    await replica.scheduling._propose(plan, 1)
    with pytest.raises(OutcomeUnknown):
        await replica.scheduling._propose(plan, 1)
    assert replica.scheduling.stats.outcomes == {"placed": 1, "spare": 0, "nominated": 0, "refused": 0, "error": 1}

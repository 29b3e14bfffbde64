"""A job is planned at submission and applied in one batch, whatever unrelated jobs there are."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import pytest

from benchmarks.scale.kinds import KINDS
from benchmarks.scale.mix import Mix
from benchmarks.submit.load import JOB
from benchmarks.submit.nodes import CORES, REALISTIC_CAPACITY, node_name
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import Placement, Plan, RegisterNode, Reserve, SetNamespace, SubmitJob
from scheduler.model.types import Gpus, ResolvedJob
from scheduler.planner.inflight import AttemptKey
from scheduler.planner.planner import Planner
from scheduler.state.capacity.holds import HoldKind
from tests.support.scheduler.scheduler_world import BAD, GIB, SchedulerWorld, job

ON_FIRST_NODE = (("skerry/node", node_name(0)),)


class Cluster(SchedulerWorld):
    """Nodes like the scale benchmark's, and one planner."""

    def __init__(self, nodes: int = 12) -> None:
        super().__init__()
        for number in range(nodes):
            labels = {"zone": f"z{number % 3}", "disk": "hdd" if number % 2 else "ssd"}
            node, address = node_name(number), f"10.0.1.{number + 1}"
            self.apply(RegisterNode(node, "i1", "b1", REALISTIC_CAPACITY, "full", "", address, 0, labels=labels))
        self.planner = Planner(self.state)

    def settle(self) -> None:
        """Plan until nothing is left to try, as the worker does after each entry."""
        while (plan := self.planner.plan(self.now_ms)).placements or plan.more:
            self.plan(*plan.placements)

    def start(self, *specs: ResolvedJob) -> None:
        for spec in specs:
            assert not self.submit(spec).code
        self.settle()

    def takes_fast_paths(self, *specs: ResolvedJob) -> bool:
        """Plan all jobs before the first is applied. Return whether each was then placed whole, in one batch."""
        store, in_flight, commands = self.state.store, dict[AttemptKey, Placement](), []
        for spec in specs:
            placements = self.planner.plan_new_job(spec, self.now_ms, in_flight=in_flight).placements
            in_flight |= {(placement.allocation, 1): placement for placement in placements}
            commands.append(SubmitJob(spec, "request", -1, self.now_ms, "", Plan(placements, "n1", "", self.now_ms)))
        batches = store.placement_batches
        placed = [len(self.apply(command).plan.placed) for command in commands]
        return placed == [spec.replicas for spec in specs] and store.placement_batches - batches == len(specs)


def resolved(name: str, fields: dict[str, Any]) -> ResolvedJob:
    return resolve_object({**JOB, "name": name, **fields})


def check_plain_jobs(cluster: Cluster) -> None:
    cluster.settle()
    assert cluster.takes_fast_paths(job("first", replicas=3), job("second", replicas=3))


@pytest.mark.parametrize("kind", KINDS)
def test_plain_jobs_keep_both_fast_paths_beside_each_benchmark_job_kind(kind: str) -> None:
    cluster = Cluster()
    cluster.start(*(resolved(f"other-{number}", fields) for number, fields in enumerate(KINDS[kind])))
    cluster.now_ms += 15_000
    cluster.apply(Reserve(cluster.now_ms))
    if kind in ("booking", "reservation"):
        assert cluster.state.store.holds.slots((HoldKind(kind),))
    check_plain_jobs(cluster)


@pytest.mark.parametrize(
    ("kind", "gang"),
    [(HoldKind.RESTART, False), (HoldKind.RESTART, True), (HoldKind.NOMINATION, False), (HoldKind.RESERVATION, False)],
)
def test_new_jobs_keep_both_paths_beside_a_hold_and_leave_its_capacity_alone(kind: HoldKind, gang: bool) -> None:
    cluster, large = Cluster(), {"cpu_millicores": 1000 * CORES, "node_selector": ON_FIRST_NODE}
    if kind is HoldKind.RESTART:
        cluster.start(job("holder", gang=gang, **large))
        cluster.ends("default/holder.0", BAD)
    else:
        cluster.start(job("small", kind="batch", node_selector=ON_FIRST_NODE))
        cluster.start(job("holder", priority=int(kind is HoldKind.NOMINATION), **large))
        cluster.now_ms += 15_000
        cluster.apply(Reserve(cluster.now_ms))
    check_plain_jobs(cluster)
    store = cluster.state.store
    assert (list(store.placeholders.on) if kind is HoldKind.RESTART else store.holds.slots((kind,))) == [0]
    cluster.settle()
    assert not cluster.planner.plan_new_job(job("intruder", node_selector=ON_FIRST_NODE), cluster.now_ms).placements


def test_plain_jobs_keep_both_paths_beside_gpus_a_volume_a_stopped_rule_and_under_a_quota() -> None:
    cluster = Cluster()
    cluster.register("gpu", gpus=Gpus(count=1))
    assert not cluster.apply(SetNamespace("default", {"cpu": 100_000}, (), 0, cluster.now_ms)).code
    volume = {
        "volumes": [{"name": "data", "local": {"name": "data"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    cluster.start(job("training", replicas=2, gpu_thousandths=1000), resolved("database", volume))
    cluster.start(resolved("stopped", KINDS["spread"][0]))
    cluster.stop("stopped")
    check_plain_jobs(cluster)


def test_every_job_of_the_mix_takes_both_fast_paths() -> None:
    cluster, mix = Cluster(nodes=70), Mix(nodes=10)
    for number in range(20):
        assert cluster.takes_fast_paths(resolved(f"a{number}", mix.draw()), resolved(f"b{number}", mix.draw()))


def test_new_job_counts_the_allocations_of_a_submission_in_flight() -> None:
    cluster, apart = Cluster(), {**KINDS["anti-affinity"][0], "replicas": 1}
    cluster.register("large", cpu=1_000_000, memory=4096 * GIB, pids=1 << 22, labels={"zone": "z0"})
    apart["resources"] = {"requests": {"cpu": "8", "memory": "32Gi"}}  # without the rule, all would go to that node
    assert cluster.takes_fast_paths(*(resolved(name, apart) for name in "abc"))


def test_parked_job_is_not_overtaken_once_it_may_fit() -> None:
    cluster = Cluster()
    cluster.start(*(resolved(f"other-{number}", fields) for number, fields in enumerate(KINDS["long queue"])))
    cluster.register("archive", labels={"disk": "tape"})
    assert not cluster.takes_fast_paths(job())


def count_calls(work: Callable[[], object]) -> int:
    events: list[str] = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return events.count("call")


@pytest.mark.parametrize("kind", ["gang", "spread", "anti-affinity", "preference"])
@pytest.mark.slow_except("gang", "preference")
def test_cost_of_a_job_does_not_grow_with_unrelated_rules(kind: str) -> None:
    def calls_beside(others: int) -> int:
        cluster = Cluster()
        for number in range(others):
            apps = {"key": "app", "operator": "In", "values": [f"a{number}", f"b{number}"]}
            term = {"topologyKey": "zone", "labelSelector": {"matchExpressions": [apps]}}
            affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
            cluster.start(resolved(f"other-{number}", {"labels": {"app": f"a{number}"}, "affinity": affinity}))
        spec = resolved("measured", KINDS[kind][0])
        return count_calls(lambda: cluster.start(spec))

    assert calls_beside(120) < calls_beside(20) + 100


def test_restart_holds_of_one_job_add_little_work_to_other_submissions() -> None:
    def calls(failures: int) -> int:
        cluster = Cluster(nodes=100)
        cluster.start(job("failing", replicas=50, cpu_millicores=1000 * CORES))
        for ordinal in range(failures):
            cluster.ends(f"default/failing.{ordinal}", BAD)
        check_plain_jobs(cluster)
        return count_calls(lambda: cluster.takes_fast_paths(job("third", replicas=25)))

    assert calls(50) < 1.5 * calls(0)


def test_restart_hold_during_a_rollout_leaves_both_paths_to_a_namespace_with_a_quota() -> None:
    cluster, update = Cluster(), {"kind": "service", "replicas": 2, "nodeSelector": dict(ON_FIRST_NODE)}
    assert not cluster.apply(SetNamespace("default", {"cpu": 100_000}, (), 0, cluster.now_ms)).code
    cluster.start(resolved("web", update))
    cluster.runs("default/web.0")
    cluster.runs("default/web.1")
    cluster.start(resolved("web", update | {"command": ["/bin/false"]}))
    for _ in range(2):  # only the failure of the new revision has a backoff
        cluster.ends("default/web.1", BAD)
        cluster.settle()
    [number] = cluster.state.store.placeholders.by_job
    assert cluster.state.store.jobs.by_number[number].rollout.is_active
    check_plain_jobs(cluster)


def test_job_that_waits_for_a_system_job_adds_no_count_to_other_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    cluster.start(resolved("daemon", {"kind": "system"}), resolved("waiting", {"depends_on": ["daemon"]}))
    monkeypatch.delattr("scheduler.state.apply.jobs.dependencies._is_ready")
    check_plain_jobs(cluster)
    cluster.runs("default/first.0")

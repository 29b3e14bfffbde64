"""Waiting work blocks only what it must: nominated jobs, system jobs and reservations."""

from __future__ import annotations

from itertools import permutations
from random import Random
from typing import Any
from unittest.mock import create_autospec

import msgspec
import pytest

from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.mutations import apply_mutations
from scheduler.explain.placement import why_not_placed
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import REQUIRED
from scheduler.model import commands
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import MOVE_SEARCHES_MAX, Planner, SchedulingCycle
from scheduler.planner.system_claims import NODES_PER_REFRESH
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.placement.reservation import WAITED_MS
from scheduler.state.capacity.spare import least_supplied
from scheduler.state.estimates import LONG_RUN_MS
from tests.support.budget import seeds
from tests.support.scheduler.inherited_places import stopping
from tests.support.scheduler.scheduler_world import MIB, OK, STOPPED, job
from tests.support.scheduler.traced_world import TracedWorld


def sized(name: str, cpu: int, **fields: Any) -> ResolvedJob:
    file = {"name": name, "command": ["/bin/true"], "priority": 0, "resources": {"requests": {"cpu": f"{cpu}m"}}}
    return resolve_object(file | fields)


def term(name: str, key: str = "skerry/node") -> dict[str, Any]:
    return {REQUIRED: [{"topologyKey": key, "labelSelector": {"matchLabels": {"skerry/job": name}}}]}


class Cluster(TracedWorld):
    """Nodes of 1000m, and a planner that keeps its caches."""

    def __init__(self, *nodes: str) -> None:
        super().__init__(*nodes, cpu=1000, pids=10_000)
        self.planner = Planner(self.state)

    def run(self, *specs: ResolvedJob, foreign: str = "") -> list[str]:
        """Submit jobs, plan all but the `foreign` one, and return the allocations that were placed."""
        for spec in specs:
            self.submit(spec)
        plan = self.planner.plan(self.now_ms, owner="n1", is_local=lambda name: name != f"default/{foreign}")
        result = self.plan(*plan.placements)
        assert result.refused == ()
        return [allocation.removeprefix("default/") for allocation, _, _ in result.placed]

    def reserve(self) -> list[str]:
        self.now_ms += WAITED_MS
        self.apply(commands.Reserve(self.now_ms, 0))
        return [reservation.job.name for reservation in self.state.store.holds.reservations()]

    def why(self, name: str) -> str:
        return why_not_placed(self.state, f"default/{name}", self.now_ms)


def nominated(replicas: int = 1, **fields: Any) -> Cluster:
    """Return full nodes, on each of which `urgent` waits for a victim."""
    world = Cluster(*(f"a{number}" for number in range(replicas)))
    world.run(sized("victim", 800, replicas=replicas))
    assert world.run(sized("urgent", 800, priority=10, replicas=replicas, **fields)) == []
    assert len(world.state.nominations()) == replicas
    return world


VOLUME = {"volumes": [{"name": "v", "local": {"name": "db"}}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}


@pytest.mark.parametrize("fields", [{}, {"gang": True}, VOLUME, {"affinity": {"podAffinity": term("urgent")}}])
def test_nominated_job_takes_a_free_node_and_gives_up_its_nomination(fields: dict[str, Any]) -> None:
    world = nominated(**fields)
    assert world.run(sized("minor", 800), sized("tiny", 200, nodeSelector={"skerry/node": "a0"})) == []
    assert "capacity on a0 is being freed for default/urgent.0" in world.why("tiny")
    world.register("free", cpu=1000)
    assert not world.planner.plan_new_job(sized("new", 800, priority=5), world.now_ms).placements
    assert world.run() == ["urgent.0", "tiny.0"]
    assert world.formatted("default/urgent.0").node == "free"
    assert not world.state.store.holds.on


@pytest.mark.parametrize("fields", [{}, {"affinity": {"podAntiAffinity": term("urgent")}}])
def test_nominated_gang_combines_a_cleared_node_with_a_free_one(fields: dict[str, Any]) -> None:
    world = nominated(2, gang=True, **fields)
    world.register("free", cpu=1000)
    assert world.run() == []
    world.ends("default/victim.0", STOPPED)
    assert sorted(world.run()) == ["urgent.0", "urgent.1"]


def test_nominated_job_does_not_wait_for_the_victim_of_a_later_nomination() -> None:
    world = Cluster("a1")
    world.run(sized("victim", 500, replicas=2))
    world.run(sized("urgent", 500, priority=10, replicas=2))
    for ordinal in range(2):
        world.ends(f"default/victim.{ordinal}", STOPPED)
        assert world.run() == [f"urgent.{ordinal}"]


@pytest.mark.parametrize("gang_is_first", [False, True])
def test_nominated_gang_does_not_wait_for_the_victim_of_a_lower_priority(gang_is_first: bool) -> None:
    world = Cluster("a1")
    world.run(sized("victim", 300, replicas=3))
    nominees = [sized("minor", 300, priority=5), sized("gang", 300, priority=10, replicas=2, gang=True)]
    for spec in reversed(nominees) if gang_is_first else nominees:
        assert world.run(spec) == []
    assert len(world.state.nominations()) == 3
    for ordinal, placed in enumerate([[], ["gang.0", "gang.1"], ["minor.0"]]):
        world.ends(f"default/victim.{ordinal}", STOPPED)
        assert world.run() == placed


def test_nominated_gang_keeps_its_nomination_beside_one_of_equal_priority() -> None:
    world = Cluster("a1")
    world.run(sized("victim", 300, replicas=3))
    world.run(sized("gang", 300, priority=10, replicas=2, gang=True))
    world.run(sized("peer", 300, priority=10))
    for ordinal, placed in enumerate([[], [], ["gang.0", "gang.1", "peer.0"]]):
        assert len(world.state.nominations()) == 3
        world.ends(f"default/victim.{ordinal}", STOPPED)
        assert sorted(world.run()) == placed


@pytest.mark.parametrize("gang", [False, True])
def test_other_replica_leaves_one_free_node_to_a_nominated_job(gang: bool) -> None:
    world = nominated(gang=gang)
    world.register("free", cpu=1000)
    assert world.run(sized("minor", 800, replicas=2), foreign="urgent") == []
    world.register("more", cpu=1000)
    assert world.run(foreign="urgent") == ["minor.0"]
    assert world.run() == ["urgent.0"]


@pytest.mark.parametrize("gang", [False, True])
def test_nomination_outlasts_a_lost_or_rejected_plan_for_another_node(gang: bool) -> None:
    world = nominated(gang=gang)
    world.register("free", cpu=1000)
    (lost,) = world.planner.plan(world.now_ms).placements
    assert not world.planner.plan(world.now_ms, in_flight={(lost.allocation, lost.attempt): lost}).placements
    assert world.planner.plan(world.now_ms).placements == (lost,)
    world.cordon("free")
    assert world.plan(lost).refused
    assert world.state.nominations()
    world.ends("default/victim.0", STOPPED)
    assert world.run() == ["urgent.0"]


@pytest.mark.parametrize("fields", [{}, {"priority": -1}, {"replicas": 2}])
def test_claim_does_not_keep_out_the_replacement_for_a_lost_node(fields: dict[str, Any]) -> None:
    world = Cluster("a1")
    world.run(sized("web", 600, on_disconnect="replace", **fields))
    world.register("a2", cpu=1000)
    world.run(sized("long", 300, kind="batch", nodeSelector={"skerry/node": "a2"}), foreign="web")
    shipper = sized("shipper", 900, kind="system", nodeSelector={"skerry/node": "a2"})
    assert world.run(shipper, sized("queued", 600)) == []
    world.lose("a1")
    assert "goes first" not in world.why("web")
    assert "default/web is pending" in check_placement(world.state, ["a2"], world.now_ms)
    assert world.run() in (["web.0"], ["web.1"])


@pytest.mark.parametrize("fields", [{}, {"gang": True}, {"kind": "batch"}])
def test_system_job_goes_first_on_a_new_node_whoever_plans_it(fields: dict[str, Any]) -> None:
    world = Cluster()
    world.submit(sized("queued", 400, replicas=2, **fields))
    world.submit(sized("shipper", 300, kind="system"))
    world.register("a1", cpu=1000)
    assert world.run(foreign="shipper") == ([] if "gang" in fields else ["queued.0"])
    assert "the system job default/shipper goes first on a1" in world.why("queued")
    stale = world.plan(world.at("default/queued.0", "a1"), world.at("default/queued.1", "a1"))
    assert "the system job default/shipper waits" in stale.refused[-1].reason
    assert world.run() == ["shipper.0"]


def test_system_job_collects_capacity_as_batch_work_ends() -> None:
    world = Cluster("a1")
    world.run(sized("stream", 250, kind="batch", replicas=20))
    world.run(sized("shipper", 500, kind="system"))
    world.ends("default/stream.0")
    assert world.run() == []
    assert check_placement(world.state, ["a1"], world.now_ms) == ""
    world.ends("default/stream.1")
    assert world.run() == ["shipper.0"]


@pytest.mark.parametrize("obstacle", ["service", "quota", "affinity", "priority", "stopped"])
def test_system_job_that_cannot_use_a_node_keeps_nothing_out(obstacle: str) -> None:
    world = Cluster("a1")
    world.run(sized("first", 500, kind="service" if obstacle == "service" else "batch"))
    fields: dict[str, dict[str, Any]] = {
        "quota": {"namespace": "team"},
        "affinity": {"affinity": {"podAffinity": term("absent")}},
        "priority": {"priority": -1},
    }
    world.apply(commands.SetNamespace("team", {"allocations": 0}, (), 0, world.now_ms))
    placed = world.run(sized("shipper", 900, kind="system", **fields.get(obstacle, {})), sized("other", 500))
    if obstacle == "stopped":
        assert placed == []
        world.stop("shipper")
        placed = world.run()
    assert placed == ["other.0"]


def test_system_job_takes_no_inherited_place() -> None:
    world = Cluster("a1")
    world.run(sized("web", 800))
    world.run(sized("shipper", 300, kind="system"), sized("web", 800, command=["/bin/false"]))
    world.ends("default/web.0", STOPPED)
    assert world.run(foreign="web") == []
    assert "capacity on a1 is held for default/web.0" in world.why("shipper")
    assert world.run() == ["web.0"]


def test_planner_learns_all_claims_of_a_large_cluster() -> None:
    world = Cluster(*(f"a{number}" for number in range(3 * NODES_PER_REFRESH)))
    world.run(sized("first", 600, kind="batch", replicas=3 * NODES_PER_REFRESH))
    world.submit(sized("shipper", 900, kind="system"))
    assert [world.planner.plan(world.now_ms).more for _ in range(3)] == [True, True, False]
    assert world.run(sized("other", 200), sized("tiny", 100)) == ["tiny.0"]


@pytest.mark.parametrize("mutations", [(), ("system-job-overtaken",)])
def test_checker_notices_when_a_system_job_is_overtaken(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = Cluster("a1")
        world.run(sized("queued", 800, kind="batch"), sized("shipper", 300, kind="system"))
        world.register("a2", cpu=1000)
        if world.run(foreign="shipper"):
            world.ends("default/queued.0")
        world.run()
    assert world.finding("system-job-first").ok is (not mutations)


def reserved(**fields: Any) -> Cluster:
    """Return a node with 400m free, of which the reservation will need 100m."""
    world = Cluster("a1")
    world.run(sized("first", 600, kind="batch"))
    world.run(sized("large", 700, kind="batch", **fields))
    assert world.reserve() == ["large"]
    return world


@pytest.mark.parametrize("priority", [-1, 0])
def test_reservation_keeps_out_no_system_job(priority: int) -> None:
    world = reserved()
    world.submit(sized("shipper", 400, kind="system", priority=priority))
    assert "default/shipper is pending" in check_placement(world.state, ["a1"], world.now_ms)
    assert "reserved" not in world.why("shipper")
    assert world.run() == ["shipper.0"]


@pytest.mark.parametrize("kind", ["batch", "service"])
def test_other_work_gets_exactly_what_a_reservation_will_not_need(kind: str) -> None:
    world = reserved()
    world.submit(sized("small", 100, kind=kind, replicas=9))
    assert "default/small is pending" in check_placement(world.state, ["a1"], world.now_ms)
    assert "reserved" not in world.why("small")
    assert len(world.run()) == 3
    assert world.run(sized("elsewhere", 100, nodeSelector={"disk": "ssd"})) == []
    assert "a1 reserved for default/large" in world.why("small")
    assert "reserved" not in world.why("elsewhere")
    assert world.plan(world.at("default/small.3", "a1")).refused
    assert world.reserve() == ["large"]
    world.ends("default/first.0")
    assert world.run() == ["large.0"]


def test_job_cannot_preempt_the_work_that_a_reservation_counts_on() -> None:
    world = reserved(priority=5, preemptionPolicy="Never")
    world.run(sized("middle", 500, priority=3))
    assert not world.state.nominations()
    victim = "default/first.0", world.formatted("default/first.0").epoch
    assert world.plan(world.at("default/middle.0", "a1", victims=(victim,))).refused


def test_spare_gpus_are_used() -> None:
    world = Cluster()
    world.register("g1", gpus=Gpus(8, "h100"))
    world.run(job("first", kind="batch", gpu_thousandths=4000), job("large", kind="batch", gpu_thousandths=6000))
    assert world.reserve() == ["large"]
    assert len(world.run(job("small", replicas=4, gpu_thousandths=1000))) == 2
    world.ends("default/first.0")
    assert world.run() == ["large.0"]


def test_least_supplied_is_the_minimum_over_all_orders() -> None:
    rng = Random(0)
    for _ in range(100):
        sizes = tuple((rng.randint(1, 9), rng.randint(0, 9)) for _ in range(4))
        lacking = rng.randint(1, sum(cpu for cpu, _ in sizes)), rng.randint(-5, sum(memory for _, memory in sizes))
        outcomes = []
        for order in permutations(sizes):
            sums = (tuple(map(sum, zip(*order[:count], strict=True))) for count in range(1, 5))
            outcomes.append(next(freed for freed in sums if freed[0] >= lacking[0] and freed[1] >= lacking[1]))
        assert least_supplied(lacking, sizes) == tuple(map(min, zip(*outcomes, strict=True)))


@pytest.mark.parametrize("seed", seeds(300, in_ci=8))
@pytest.mark.slow_except("[0-2]")
def test_random_queue_settles_with_nothing_left_that_fits(seed: int) -> None:
    rng, nodes = Random(seed), ["a1", "a2", "a3"]
    world = Cluster(*nodes)
    store, planners = world.state.store, [world.planner, Planner(world.state)]
    for step in range(30):
        kind = rng.choice(["batch", "batch", "batch", "service", "system"])
        fields = {} if kind == "system" else {"replicas": rng.randint(1, 3), "gang": rng.random() < 0.3}
        if rng.random() < 0.6:
            cpu = rng.choice([100, 200, 300] if kind == "system" else [100, 200, 400, 700])
            world.submit(sized(f"j{step}", cpu, kind=kind, priority=rng.choice([0, 0, 1, 2]), **fields))
        for row in [row for slot in range(len(nodes)) for row in sorted(store.nodes.rows[slot])]:
            is_stopping = store.attempts.stop_index[row]
            if (is_stopping or store.job_of(row).spec.workload.kind == "batch") and rng.random() < 0.3:
                world.ends(store.allocation_of(row), STOPPED if is_stopping else OK)
        world.reserve()
        for _ in range(10):
            before = world.state.index
            for shard, planner in enumerate(planners):
                local = {record.id for record in store.jobs if record.number % 2 == shard}
                plan = planner.plan(world.now_ms, owner=f"n{shard}", is_local=local.__contains__)
                if plan.placements or plan.more:
                    world.plan(*plan.placements)
            if world.state.index == before:
                break
        else:
            pytest.fail(f"step {step}: plans are rejected forever")
        assert not Planner(world.state).plan(world.now_ms).placements, f"step {step}: a blocked job was not retried"
        has_stopping_gang = any(record.spec.gang and store.has_stopping_member(record) for record in store.jobs)
        if not (world.state.nominations() or has_stopping_gang):  # the oracle expects that victims have exited
            assert check_placement(world.state, nodes, world.now_ms) == "", step
    assert world.finding("system-job-first").ok is not False


def test_claim_does_not_keep_out_the_surge_of_an_update() -> None:
    world, strategy = Cluster("a1"), {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
    world.run(sized("long", 300, kind="batch"), sized("web", 200, strategy=strategy))
    world.report("default/web.0", "running")
    assert world.run(sized("shipper", 700, kind="system"), sized("queued", 200)) == []
    assert not world.planner.plan_new_job(sized("new", 150), world.now_ms).placements
    world.now_ms += 60_000
    assert world.run(sized("web", 200, strategy=strategy, command=["/bin/false"])) == ["web.1"]


def test_replacement_prefers_a_node_without_a_claim() -> None:
    world = Cluster("a1")
    world.run(sized("web", 300, on_disconnect="replace"))
    for node, cpu in (("a2", 200), ("a3", 700)):
        world.register(node, cpu=1000)
        world.run(sized(f"on-{node}", cpu, kind="batch", nodeSelector={"skerry/node": node}))
    world.run(sized("shipper", 900, kind="system", nodeSelector={"skerry/node": "a2"}))
    world.lose("a1")
    assert world.run() == ["web.0"]
    assert world.formatted("default/web.0").node == "a3"


def test_system_job_that_fits_at_once_goes_before_a_replacement() -> None:
    world = Cluster("a1")
    world.run(sized("web", 500, on_disconnect="replace"))
    world.lose("a1")
    world.register("a2", cpu=1000)
    assert world.run(sized("shipper", 900, kind="system"), foreign="shipper") == []
    assert "the system job default/shipper goes first" in world.why("web")
    assert "next plan" not in world.why("web")


def test_claim_does_not_wait_forever_for_batch_work() -> None:
    world = Cluster("a1")
    world.run(sized("endless", 300, kind="batch"))
    assert world.run(sized("shipper", 900, kind="system"), sized("other", 500)) == []
    assert not world.planner.plan(world.now_ms).placements
    world.now_ms += LONG_RUN_MS
    assert "goes first" not in world.why("other")
    assert "default/other is pending" in check_placement(world.state, ["a1"], world.now_ms)
    assert world.run() == ["other.0"]


def test_lapsed_claim_does_not_prevent_a_reservation() -> None:
    world = Cluster("a1")
    world.run(sized("endless", 300, kind="batch"))
    world.run(sized("shipper", 900, kind="system"))
    world.now_ms += LONG_RUN_MS
    assert world.run(sized("small", 300, kind="batch")) == ["small.0"]
    world.run(sized("large", 700, kind="batch"))
    assert world.reserve() == ["large"]


@pytest.mark.parametrize("fields", [{}, {"gang": True}])
def test_other_replica_leaves_quota_to_a_system_job(fields: dict[str, Any]) -> None:
    world = Cluster("a1")
    world.apply(commands.SetNamespace("default", {"allocations": 1}, (), 1, world.now_ms))
    world.run(sized("first", 100, kind="batch"))
    assert world.run(sized("queued", 100, **fields), sized("shipper", 100, kind="system")) == []
    world.ends("default/first.0")
    assert world.run(foreign="shipper") == []
    assert world.run() == ["shipper.0"]


def test_system_job_that_lacks_capacity_keeps_no_quota() -> None:
    world = Cluster("a1")
    world.apply(commands.SetNamespace("default", {"allocations": 2}, (), 1, world.now_ms))
    world.run(sized("first", 500, kind="batch"))
    assert world.run(sized("shipper", 900, kind="system"), sized("tiny", 100)) == ["tiny.0"]


@pytest.mark.parametrize("fields", [{}, {"gang": True}, {"priority": 1, "preemptionPolicy": "Never"}])
def test_large_job_gets_another_node_when_a_system_job_takes_its_reserved_one(fields: dict[str, Any]) -> None:
    world = reserved(**fields)
    world.register("a2", cpu=1000)
    world.submit(sized("stream", 500, kind="batch", replicas=9))
    assert not world.plan(world.at("default/stream.0", "a2"), world.at("default/stream.1", "a2")).refused
    assert world.run(sized("shipper", 400, kind="system", nodeSelector={"skerry/node": "a1"})) == ["shipper.0"]
    assert world.reserve() == ["large"]
    assert "a2 reserved for it" in world.why("large")
    world.ends("default/stream.0")
    assert world.run() == []
    world.ends("default/stream.1")
    assert world.run() == ["large.0"]


def with_devices(name: str, device: str, count: int = 1, **fields: Any) -> ResolvedJob:
    """Return a job that needs `count` CPUs. They are exclusive, or come with as many GPUs."""
    if device == "gpus":
        return job(name, cpu_millicores=1000 * count, gpu_thousandths=1000 * count, **fields)
    return job(name, cpu_millicores=1000 * count, limits=Limits(1000 * count, 64 * MIB, 0), **fields)


FOUR_DEVICES: dict[str, dict[str, Any]] = {
    "gpus": {"gpus": Gpus(4, "h100")},
    "static-cpus": {"cpus": msgspec.convert(([(0, (cpu,)) for cpu in range(4)], "single-numa-node"), Cpus)},
    "shared-cpus": {},
}


@pytest.mark.parametrize(("device", "room"), [("gpus", 3), ("static-cpus", 3), ("shared-cpus", 5)])
def test_claim_keeps_only_the_devices_that_it_needs(device: str, room: int) -> None:
    world = Cluster()
    world.register("a1", cpu=6000, **FOUR_DEVICES[device])
    world.run(job("first", kind="batch", ports=(80,)))
    assert world.run(with_devices("shipper", device, kind="system", ports=(80,))) == []
    assert len(world.run(with_devices("other", device, replicas=9))) == room
    world.ends("default/first.0")
    assert world.run() == ["shipper.0"]


def beside_a_nomination(device: str, **fields: Any) -> Cluster:
    """Return a node with 500m to spare, on which `web` runs and `queued` waits for a victim."""
    world = Cluster()
    world.register("a1", cpu=4500, **FOUR_DEVICES[device])
    world.run(with_devices("web", device, **fields))
    rest = 4 - fields.get("replicas", 1)
    world.run(with_devices("victim", device, rest, priority=-1))
    assert world.run(with_devices("queued", device, rest)) == []
    return world


@pytest.mark.parametrize("device", FOUR_DEVICES)
@pytest.mark.parametrize("fields", [{}, {"gang": True, "replicas": 2}])
@pytest.mark.parametrize("memory_mib", [64, 128])
@pytest.mark.slow_combinations
def test_replacement_does_not_wait_for_another_victim(device: str, fields: dict[str, Any], memory_mib: int) -> None:
    world = beside_a_nomination(device, **fields)
    updated = with_devices("web", device, command=("/bin/false",), memory_bytes=memory_mib * MIB, **fields)
    world.submit(updated)
    members = [f"web.{ordinal}" for ordinal in range(updated.replicas)]
    for member in members:
        world.ends(f"default/{member}", STOPPED)
    assert "being freed" not in world.why("web")
    assert sorted(world.run()) == members
    world.ends("default/victim.0", STOPPED)
    assert world.run() == ["queued.0"]


@pytest.mark.parametrize("gang", [False, True])
def test_replacement_grows_only_into_what_a_nomination_will_not_need(gang: bool) -> None:
    world = Cluster("a1")
    world.run(sized("web", 200, gang=gang), sized("victim", 300, priority=-1))
    world.run(sized("queued", 700))
    assert world.run(sized("web", 400, gang=gang)) == []
    assert stopping(world) == ["default/victim.0"]
    world.submit(sized("web", 300, gang=gang))
    world.ends("default/victim.0", STOPPED)
    assert world.run() == ["queued.0"]
    assert rollout_due(world.state.store, world.now_ms)[0] is None
    world.ends("default/web.0", STOPPED)
    assert world.run() == ["web.0"]


@pytest.mark.parametrize("gang", [False, True])
def test_growing_replacement_waits_only_for_its_own_victim(gang: bool) -> None:
    world = Cluster("a1")
    world.run(sized("slow", 600, priority=-2), sized("quick", 200, priority=-1))
    world.submit(sized("queued", 600))
    world.run(sized("web", 200, gang=gang), foreign="queued")
    world.run()
    assert world.run(sized("web", 400, gang=gang)) == []
    assert "default/web.0" not in stopping(world)
    world.ends("default/quick.0", STOPPED)
    world.apply(rollout_due(world.state.store, world.now_ms)[0])
    world.ends("default/web.0", STOPPED)
    assert world.run() == ["web.0"]


def test_failed_searches_of_nominees_are_bounded_and_reach_every_job(monkeypatch: pytest.MonkeyPatch) -> None:
    count = MOVE_SEARCHES_MAX + 10
    world = Cluster(*(f"a{number}" for number in range(count + 1)))
    world.run(sized("victim", 800, replicas=count + 1))
    world.submit(sized("picky", 800, priority=10, replicas=count, affinity={"podAntiAffinity": term("guard")}))
    world.submit(sized("last", 800, priority=5))
    for _ in range(12):
        world.run()
    assert len(world.state.nominations()) == count + 1
    world.register("free", cpu=1000)
    world.submit(sized("guard", 100, priority=20))
    assert world.plan(world.at("default/guard.0", "free")).placed
    search = create_autospec(SchedulingCycle._move_allocation, side_effect=SchedulingCycle._move_allocation)
    monkeypatch.setattr(SchedulingCycle, "_move_allocation", search)
    first = world.planner.plan(world.now_ms)
    assert search.call_count <= MOVE_SEARCHES_MAX
    assert first.more
    second = world.planner.plan(world.now_ms)
    assert [placement.allocation for placement in second.placements] == ["default/last.0"]
    assert not second.more


@pytest.mark.parametrize("mutations", [(), ("spare-capacity-overused",)])
def test_checker_notices_when_spare_capacity_starves_the_large_job(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = reserved()
        small = world.run(sized("small", 100, kind="batch", replicas=4))
        for allocation in ("first.0", *small):
            world.ends(f"default/{allocation}")
        assert "large.0" in world.run()
    assert world.finding("no-starvation").ok is (not mutations)


def test_two_replicas_do_not_leave_a_free_node_to_each_other() -> None:
    world = Cluster("a1", "a2")
    world.run(sized("victim", 800, replicas=2))
    world.run(sized("older", 800, priority=10, gang=True), sized("newer", 800, priority=10, gang=True))
    world.register("free", cpu=1000)
    assert world.run(foreign="older") == []
    assert world.run(foreign="newer") == ["older.0"]


def test_explanation_names_the_nomination_that_has_the_last_quota() -> None:
    world = nominated()
    world.apply(commands.SetNamespace("default", {"allocations": 2}, (), 1, world.now_ms))
    world.register("small", cpu=100)
    assert world.run(sized("tiny", 100)) == []
    assert "quota is held for default/urgent.0" in world.why("tiny")
    assert "next plan" not in world.why("tiny")


def test_replacement_returns_although_a_nomination_counted_on_its_place() -> None:
    world = Cluster("a1")
    world.run(sized("web", 500), sized("victim", 500, priority=-1))
    world.submit(sized("queued", 800))
    world.submit(sized("web", 500, command=["/bin/false"]))
    victims = tuple((name, world.formatted(name).epoch) for name in ("default/web.0", "default/victim.0"))
    assert not world.plan(world.at("default/queued.0", "a1", victims=victims)).refused
    world.ends("default/web.0", STOPPED)
    assert world.run() == ["web.0"]

"""An allocation keeps its capacity between two attempts, and no longer than it can use it."""

from __future__ import annotations

import gzip
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.holds import check_placeholders
from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.mutations import apply_mutations
from scheduler.explain.placement import explain
from scheduler.model import commands
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.capacity import retention
from scheduler.state.capacity.expiry import RULES_WAIT_MS
from tests.support import released
from tests.support.budget import seeds
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import RECREATE, finish, live, set_quota, spec, stop_all, stopping
from tests.support.scheduler.local_volumes import volume_job
from tests.support.scheduler.scheduler_world import BAD, MIB, NODE_FAULT, STOPPED, job
from tests.support.scheduler.snapshots import restored

DB = "default/db.0"


def database(cpu: int = 600, name: str = "db", **fields: Any) -> ResolvedJob:
    volumes = [{"name": "v", "local": {"name": name, "per_allocation": True}}]
    return volume_job(name, volumes=volumes, resources={"requests": {"cpu": f"{cpu}m"}}, **fields)


def contested(**fields: Any) -> Cluster:
    return Cluster(database(**fields), job("web", cpu_millicores=600))


@pytest.mark.parametrize("end", [BAD, NODE_FAULT])
@pytest.mark.parametrize("spec", [database(), job("db", cpu_millicores=600)])
@pytest.mark.parametrize("long_queue_jobs", [0, 512])
@pytest.mark.slow_combinations
def test_capacity_is_held_through_a_crash_loop_and_snapshots(spec, end, long_queue_jobs, monkeypatch) -> None:
    monkeypatch.setattr("scheduler.planner.blocked.LONG_QUEUE_JOBS", long_queue_jobs)
    world = Cluster(spec, job("web", cpu_millicores=600))
    for crash in range(10):
        world.ends(DB, end)
        if crash % 3 == 2:
            world.state = restored(world.state)
            world.planner = Planner(world.state)
        assert world.plan(world.at("default/web.0", "a1")).refused
        assert "held for default/db.0" in explain(world.state, "default/web", world.now_ms).reason
        assert world.settle() + world.settle(600_000) == ["db.0"]


@pytest.mark.parametrize("cpu", [600, 900])
def test_capacity_is_held_through_updates_and_a_restart(cpu: int) -> None:
    world = contested()
    world.submit(database(cpu, env={"V": "2"}))
    world.ends(DB, STOPPED)
    world.apply(commands.RestartJob("default", "db", "again", world.now_ms))
    assert world.settle() == ["db.0"]


def test_allocation_that_waits_for_its_turn_in_a_recreate_update_keeps_its_capacity() -> None:
    fields = {"cpu": 400, "replicas": 2, "strategy": {"type": "Recreate"}}
    world = contested(**fields)
    world.submit(database(**fields, env={"V": "2"}))
    world.ends(DB, STOPPED)
    assert world.settle() == []
    world.ends("default/db.1", STOPPED)
    assert sorted(world.settle()) == ["db.0", "db.1"]


@pytest.mark.usefixtures("stops_without_a_place")
def test_larger_revision_waits_for_capacity_but_does_not_take_a_neighbours() -> None:
    world = Cluster(database(), database(300, "other"), job("web", cpu_millicores=200))
    world.submit(database(900))
    world.ends(DB, STOPPED)
    world.ends("default/other.0", BAD)
    assert world.settle() + world.settle(60_000) == ["other.0"]
    world.stop("other")
    world.ends("default/other.0", STOPPED)
    assert world.settle() == ["db.0"]


def test_larger_revision_preempts() -> None:
    world = Cluster(database(), job("low", cpu_millicores=300, priority=-1), job("web", cpu_millicores=600))
    world.submit(database(900))
    assert (world.settle(), stopping(world)) == ([], ["default/low.0"])
    world.ends("default/low.0", STOPPED)
    assert (world.settle(), stopping(world)) == ([], [DB])
    world.ends(DB, STOPPED)
    assert world.settle() == ["db.0"]


def test_job_that_was_nominated_for_the_stopping_attempts_capacity_does_not_get_it() -> None:
    world = Cluster(database(), job("low", priority=-1), job("web", cpu_millicores=600))
    world.submit(database(env={"V": "2"}))
    world.settle()
    world.ends(DB, STOPPED)
    assert world.settle() == ["db.0"]


@pytest.mark.parametrize("is_lost", [False, True])
def test_capacity_is_held_through_a_reboot(is_lost: bool) -> None:
    world = contested()
    if is_lost:
        world.lose("a1")
    world.register("a1", cpu=1000, boot="b2")
    assert world.settle() + world.settle(60_000) == ["db.0"]


@pytest.mark.parametrize(
    "needs",
    [{"ports": [80]}, {"gpu_thousandths": 600}, {"cpu_millicores": 2000, "limits": Limits(2000, 64 * MIB, 0)}],
)
def test_ports_and_hardware_are_held(needs: dict[str, Any]) -> None:
    cpus = Cpus(((0, (0,)), (0, (1,))), "none")
    world = Cluster(job("db", **needs), job("web", **needs), cpu=8000, gpus=Gpus(1, "t4"), cpus=cpus)
    world.ends(DB, BAD)
    assert world.plan(world.at("default/web.0", "a1")).refused
    assert world.settle() + world.settle(60_000) == ["db.0"]


def test_holder_and_a_lower_nomination_do_not_wait_for_each_others_exclusive_cpu() -> None:
    def pinned(name: str, priority: int) -> ResolvedJob:
        return job(name, cpu_millicores=1000, limits=Limits(1000, 64 * MIB, 0), priority=priority)

    cpus = Cpus(((0, (0,)), (0, (1,))), "none")
    world = Cluster(pinned("db", 10), pinned("low", 0), pinned("nominated", 5), cpu=2000, cpus=cpus)
    world.ends(DB, BAD)
    world.ends("default/low.0", STOPPED)
    world.submit(pinned("top", 15))
    assert not world.plan(world.at("default/top.0", "a1")).refused
    assert world.settle() + world.settle(60_000) == ["db.0"]


def test_address_is_held() -> None:
    world = Cluster(database(1), job("web", cpu_millicores=1, replicas=20), network=ClusterNetwork("10.8.0.0/16", 28))
    world.ends(DB, BAD)
    assert world.plan(world.at("default/web.19", "a1")).refused
    assert world.settle() + world.settle(60_000) == ["db.0"]


def test_quota_is_held() -> None:
    world = contested()
    world.apply(commands.SetNamespace("default", {"cpu": 1000}, (), 1, world.now_ms))
    world.register("a2")
    world.ends(DB, BAD)
    assert [refusal.code for refusal in world.plan(world.at("default/web.0", "a2")).refused] == ["over-quota"]
    assert world.settle() + world.settle(60_000) == ["db.0"]


def near(kind: str, name: str) -> dict[str, Any]:
    term = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": name}}}
    return {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}


def test_waiting_replica_does_not_displace_the_holder_by_anti_affinity() -> None:
    world = Cluster(database(100, replicas=2, affinity=near("podAntiAffinity", "db")))
    world.ends(DB, BAD)
    assert world.settle() + world.settle(60_000) == ["db.0"]


def test_waiting_writer_does_not_take_the_holders_volume() -> None:
    world = Cluster(volume_job("db"), volume_job("other"))
    world.ends(DB, BAD)
    assert world.settle() + world.settle(60_000) == ["db.0"]


def test_higher_priority_takes_the_capacity_last_and_the_holder_is_next() -> None:
    world = contested()
    world.register("a2", cpu=500)
    world.ends(DB, BAD)
    world.submit(job("first", cpu_millicores=500, priority=1))
    assert world.settle() == ["first.0"]
    assert world.formatted("default/first.0").node == "a2"
    world.submit(job("second", cpu_millicores=500, priority=1))
    world.submit(job("small"))
    assert world.settle() == ["second.0", "small.0"]
    world.stop("second")
    world.ends("default/second.0", STOPPED)
    assert world.settle(60_000) == ["db.0"]


@pytest.mark.parametrize("change", [None, {"replicas": 0}, {"nodeSelector": {"zone": "other"}}])
@pytest.mark.usefixtures("stops_without_a_place")
def test_hold_ends_when_the_allocation_is_not_wanted_there(change: dict[str, Any] | None) -> None:
    world = contested()
    world.ends(DB, BAD)
    assert world.settle() == []
    if change is None:
        world.stop("db")
    else:
        world.submit(database(**change))
    assert world.settle() == ["web.0"]


@pytest.mark.usefixtures("stops_without_a_place")
def test_hold_ends_when_affinity_stays_unmet() -> None:
    world = contested()
    world.submit(database(affinity=near("podAffinity", "absent")))
    world.ends(DB, STOPPED)
    assert world.settle() == []
    assert world.settle(RULES_WAIT_MS) == ["web.0"]


def test_job_that_failed_for_good_holds_nothing() -> None:
    world = contested(kind="batch", backoffLimit=0)
    world.ends(DB, BAD)
    assert not world.state.store.placeholders.on


def test_untied_allocation_may_move_and_then_frees_its_node() -> None:
    world = Cluster(job("db", cpu_millicores=600), job("web", cpu_millicores=700))
    world.register("a2", cpu=600)
    world.ends(DB, NODE_FAULT)
    assert world.settle() + world.settle(60_000) == ["db.0", "web.0"]
    assert world.formatted(DB).node == "a2"


def test_only_untied_holds_are_limited(monkeypatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    world = Cluster(job("web", replicas=3), database())
    for allocation in ("default/web.0", "default/web.1", "default/web.2", DB):
        world.ends(allocation, BAD)
    assert list(map(len, world.state.store.placeholders.by_job.values())) == [1, 1], "the untied ones share one"


@pytest.mark.parametrize("mutations", [(), ("placeholders-not-charged",)])
def test_checker_notices_when_held_capacity_is_taken(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = contested()
        world.ends(DB, BAD)
        world.settle()
    assert world.finding("place-kept").ok is (not mutations)


@pytest.mark.parametrize("seed", seeds(150, in_ci=4))
@pytest.mark.slow_except("[01]")
def test_planner_and_apply_agree_and_holders_never_wait_for_each_other(seed: int) -> None:
    rng, world = Random(seed), Cluster(gpus=Gpus(2, "t4"))
    world.register("a2", cpu=1000, gpus=Gpus(2, "t4"))
    world.apply(commands.SetNamespace("default", {"cpu": rng.choice([1500, 9000])}, (), 1, world.now_ms))
    store = world.state.store
    for _ in range(60):
        name, cpu = f"j{rng.randrange(6)}", rng.choice([100, 300, 500])
        spec = database(cpu, name) if name < "j3" else job(name, cpu_millicores=cpu)
        if rng.random() < 0.4:
            gpu = rng.choice([0, 0, 300, 700])
            world.submit(replace(spec, replicas=rng.randint(0, 3), priority=rng.choice([0, 0, 1]), gpu_thousandths=gpu))
        for row in [row for rows in store.nodes.rows for row in rows if rng.random() < 0.3]:
            world.ends(store.allocation_of(row), STOPPED if store.attempts.stop_index[row] else BAD)
        world.settle(rng.choice([0, 1000, 60_000]))
        assert not Planner(world.state).plan(world.now_ms).placements, "the planner missed a change"
        assert not check_placeholders(store)
        assert not check_placement(world.state, ["a1", "a2"], world.now_ms) or store.precedence.nominations()
    assert world.finding("place-kept").ok is not False


def test_holder_is_placed_although_an_earlier_node_was_removed() -> None:
    world = Cluster()
    world.register("a2", cpu=1000)
    world.lose("a1")
    assert world.apply(commands.RemoveNode("a1", world.now_ms)).ok
    world.submit(database())
    world.settle()
    world.ends(DB, BAD)
    assert world.settle(60_000) == ["db.0"]


def test_holder_that_requests_nothing_is_placed() -> None:
    world = Cluster(job("db", cpu_millicores=0, memory_bytes=0, pids=0, storage_bytes=0))
    world.ends(DB, BAD)
    assert world.settle(60_000) == ["db.0"]


def test_hold_of_a_system_job_does_not_follow_its_ordinal_to_another_node() -> None:
    cluster = Cluster(job("daemon", kind="system"))
    cluster.ends("default/daemon.0", NODE_FAULT)
    cluster.cordon("a1")
    cluster.register("a2")  # it gets the vacant ordinal
    cluster.cordon("a1", "ready")
    cluster.settle(60_000)
    cluster.settle()
    assert [cluster.formatted(f"default/daemon.{ordinal}").node for ordinal in (0, 1)] == ["a2", "a1"]


def test_backup_that_0_3_0_made_during_two_rollouts_restores_and_both_finish() -> None:
    """The backup has two nodes with 1000m, a quota of 2000m, and a job `queued` that waits for 600m.

    `web` goes from 3 x 300m to 3 x 400m, and has a restart hold. `merged` is recreated from 3 x 200m to 1 x 500m, and
    has shared holds while its last copy stops.
    """
    world = Cluster()
    backup = gzip.decompress((released.DIRECTORY / "0.3.0-rollouts.snapshot.gz").read_bytes())
    world.state.restore(25, 1, [backup])
    world.planner, world.now_ms = Planner(world.state), 1_380_000
    assert not check_placeholders(world.state.store)
    assert world.settle() == ["web.1"]
    finish(world)
    assert [live(world, name) for name in ("web", "merged", "queued")] == [3, 1, 0]
    assert {world.state.rollout(f"default/{name}", world.now_ms).phase for name in ("web", "merged")} == {"done"}


@pytest.mark.parametrize("quota", [400, 550, 600])
def test_lowered_quota_cuts_down_own_and_shared_placeholders_together(quota: int) -> None:
    world = Cluster(spec(replicas=3, resources={"requests": {"cpu": "300m", "memory": "30Mi"}}, **RECREATE))
    set_quota(world, 1000)
    world.submit(spec(replicas=4, resources={"requests": {"cpu": "200m", "memory": "20Mi"}}, **RECREATE))
    for ordinal in range(2):
        world.ends(f"default/web.{ordinal}", STOPPED)
    set_quota(world, quota)
    assert not check_placeholders(world.state.store)


@pytest.mark.parametrize("needs", [{"gpu_thousandths": 1000}, {"ports": (8080,)}, {"cpu_millicores": 1000}])
def test_members_of_a_gang_may_swap_their_places(needs: dict[str, Any]) -> None:
    world = Cluster(gpus=Gpus(1))
    world.register("a2", cpu=1000, gpus=Gpus(1))
    world.submit(job("gang", replicas=2, gang=True, **needs))
    world.settle()
    nodes = [str(world.formatted(f"default/gang.{ordinal}").node) for ordinal in range(2)]
    world.apply(commands.RestartJob("default", "gang", "again", world.now_ms))
    stop_all(world)
    assert not world.plan(world.at("default/gang.0", nodes[1]), world.at("default/gang.1", nodes[0])).refused
    assert not check_placeholders(world.state.store)
    assert not world.submit(job("rival", **needs)).code
    assert world.settle() == []

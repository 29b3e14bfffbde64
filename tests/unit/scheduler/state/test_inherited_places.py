"""A replacement inherits its predecessor's capacity and quota, and nothing more."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.holds import check_placeholders
from chaos.simulation.mutations import apply_mutations
from scheduler.model import commands
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.capacity import retention
from scheduler.state.capacity.holds import Hold, HoldKind, Reservation
from tests.support.budget import sample, seeds
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import (
    COUNTED_KINDS,
    HOUR_MS,
    KINDS,
    ORDERED,
    RECREATE,
    finish,
    live,
    set_quota,
    spec,
    stop_all,
    stopping,
    two_nodes,
)
from tests.support.scheduler.local_volumes import reason, volume_job
from tests.support.scheduler.scheduler_world import BAD, MIB, NODE_FAULT, STOPPED, job
from tests.support.scheduler.snapshots import restored


@pytest.mark.parametrize(("cpu", "scarce"), [(600, "capacity"), (600, "quota"), (700, "capacity"), (700, "quota")])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow_combinations
def test_waiting_job_gets_nothing_from_an_update(kind: str, cpu: int, scarce: str) -> None:
    limits = {"cpu": 8000, "quota": 1400} if scarce == "quota" else {}
    world = two_nodes(spec(**KINDS[kind]), spec("queued"), **limits)
    assert not world.submit(spec(cpu=cpu, release=2, **KINDS[kind])).code
    first = stopping(world)[0]
    node = world.formatted(first).node
    world.ends(first, STOPPED)
    assert not world.submit(spec(cpu=cpu, release=3, **KINDS[kind])).code
    assert world.plan(world.at("default/queued.0", node)).refused
    held = "quota" if scarce == "quota" else f"capacity on {node}"
    assert f"{held} is held for {first}" in reason(world, "queued")
    assert first.removeprefix("default/") in finish(world)
    assert (live(world, "web"), live(world, "queued")) == (2, 0)
    assert not world.state.store.placeholders.by_job


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize(
    "needs",
    [{"ports": [80]}, {"gpu_thousandths": 600}, {"cpu_millicores": 2000, "limits": Limits(2000, 64 * MIB, 0)}],
)
def test_restart_keeps_ports_and_hardware(needs: dict[str, Any], gang: bool) -> None:
    cpus = Cpus(((0, (0,)), (0, (1,))), "none")
    world = Cluster(job("web", gang=gang, **needs), job("queued", **needs), cpu=8000, gpus=Gpus(1, "t4"), cpus=cpus)
    world.apply(commands.RestartJob("default", "web", "again", world.now_ms))
    assert finish(world) == ["web.0"]


def test_batch_job_that_starts_over_passes_its_places_to_its_first_indexes() -> None:
    world = two_nodes(spec(**KINDS["parallelism"]))
    for ordinal in range(2):
        world.ends(f"default/web.{ordinal}")
    world.settle()
    world.submit(spec("queued"))
    world.submit(spec(release=2, **KINDS["parallelism"]))
    for allocation in stopping(world):
        world.ends(allocation, STOPPED)
    world.state = restored(world.state)
    world.planner = Planner(world.state)
    assert world.plan(world.at("default/queued.0", "a1")).refused
    assert sorted(finish(world)) == ["web.0", "web.1"]


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize("cause", ["drain", "selector", "preemption", "removal"])
def test_quota_follows_a_replacement_to_another_node(cause: str, gang: bool) -> None:
    world = Cluster(spec(gang=gang), spec("queued"))
    set_quota(world, 600)
    world.register("a2", cpu=1000)
    if cause == "drain":
        world.cordon("a1", "draining")
    elif cause == "selector":
        world.submit(spec(gang=gang, nodeSelector={"skerry/node": "a2"}))
    elif cause == "preemption":
        world.submit(spec("urgent", namespace="other", priority=1, nodeSelector={"skerry/node": "a1"}))
    else:
        world.lose("a1")
        world.apply(commands.RemoveNode("a1", world.now_ms))
    finish(world)
    assert (live(world, "web"), live(world, "queued")) == (1, 0)
    assert world.formatted("default/web.0").node == "a2"


@pytest.mark.parametrize(("cpu", "left"), [(300, 700), (900, 100)])
def test_size_of_the_replacement_is_held(cpu: int, left: int) -> None:
    world = Cluster(spec())
    world.submit(spec(cpu=cpu))
    world.ends("default/web.0", STOPPED)
    for name, size in (("large", left + 1), ("small", left)):
        world.submit(spec(name, size))
        assert bool(world.plan(world.at(f"default/{name}.0", "a1")).refused) == (name == "large")


@pytest.mark.parametrize("rolls_back", [False, True])
@pytest.mark.usefixtures("stops_without_a_place")
def test_revision_that_does_not_fit_keeps_its_old_place_for_a_while(rolls_back: bool) -> None:
    world = Cluster(spec(), spec("neighbour", 300), spec("queued"))
    world.submit(spec(cpu=900))
    assert finish(world) == []
    if rolls_back:
        world.submit(spec())
    assert world.settle(0 if rolls_back else HOUR_MS) == ["web.0" if rolls_back else "queued.0"]


def test_larger_revision_preempts_only_for_the_difference() -> None:
    world = Cluster(spec(), spec("low", 200, replicas=2, priority=-1), spec("queued"))
    world.submit(spec(cpu=800))
    assert finish(world) == ["web.0"]
    assert live(world, "low") == 1


@pytest.mark.parametrize("priority", [0, 1])
def test_only_a_higher_priority_preempts_for_a_place_that_is_being_handed_on(priority: int) -> None:
    world = Cluster(spec(), spec("low", 300, priority=-1))
    world.submit(spec(release=2))
    world.submit(spec("queued", 900, priority=priority))
    assert world.settle() + finish(world) == ["queued.0" if priority else "web.0"]


def test_waiting_job_does_not_shut_a_replacement_out_by_anti_affinity() -> None:
    term = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "web"}}}
    apart = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    world = Cluster(spec(), spec("queued", 100, affinity=apart))
    world.submit(spec(release=2))
    world.ends("default/web.0", STOPPED)
    assert "is held for default/web.0" in reason(world, "queued")
    assert "anti-affinity" in reason(world, "queued")
    assert finish(world) == ["web.0"]


@pytest.mark.parametrize("priority", [0, -1])
@pytest.mark.parametrize("conflict", ["volume", "anti-affinity"])
def test_waiting_job_does_not_shut_out_a_replacement_that_waits_for_its_victims(conflict: str, priority: int) -> None:
    term = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "web"}}}
    apart = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    volume = {
        "volumes": [{"name": "data", "local": {"name": "data"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    own, rival = (volume, volume) if conflict == "volume" else ({}, {"affinity": apart})
    port = [{"hostPort": 80}]
    world = Cluster(spec(cpu=100, **own), spec("victim", 100, priority=-5, ports=port))
    world.submit(spec(cpu=100, release=2, ports=port, **own))
    world.settle()
    assert stopping(world) == ["default/victim.0"]
    world.submit(spec("queued", 100, priority=priority, **rival))
    world.settle()
    finish(world)
    assert (live(world, "web"), live(world, "queued")) == (1, 0)


@pytest.mark.usefixtures("stops_without_a_place")
def test_ordered_service_does_not_wait_for_a_place_that_waits_for_it() -> None:
    world = two_nodes(spec(**ORDERED, **RECREATE), spec("queued"))
    world.cordon(world.formatted("default/web.0").node)
    world.submit(spec(release=2, **ORDERED, **RECREATE))
    assert finish(world) == ["web.0"]


def test_explanation_names_no_hold_that_is_not_in_the_way() -> None:
    world = Cluster(spec(), spec("queued", 2000))
    world.ends("default/web.0", BAD)
    assert "held" not in reason(world, "queued")


def test_places_beyond_the_limit_are_added_up_by_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 3)
    world = Cluster(spec(cpu=100, replicas=5, **RECREATE))
    world.submit(spec(cpu=100, release=2, replicas=5, **RECREATE))
    stop_all(world)
    assert sorted(one.place["cpu"] for one in world.state.store.placeholders.on[0].values()) == [500]


@pytest.mark.parametrize("seed", seeds(200, in_ci=2))
@pytest.mark.slow_except("0")
def test_planner_and_apply_agree_through_random_updates_and_no_hold_is_left(seed: int) -> None:
    rng, world = Random(seed), Cluster(gpus=Gpus(2, "t4"))
    world.register("a2", cpu=1000, gpus=Gpus(2, "t4"))
    set_quota(world, rng.choice([1500, 9000]))
    store, kinds = world.state.store, rng.sample(list(KINDS), 5)
    for release in range(60):
        if rng.random() < 0.5:
            kind = rng.choice(kinds)
            fields = KINDS[kind] | ({} if kind == "system" or rng.random() < 0.5 else {"replicas": rng.randint(2, 4)})
            updated = spec(kind, rng.choice([100, 300, 500]), release, priority=rng.choice([0, 0, 1]), **fields)
            world.submit(replace(updated, gpu_thousandths=rng.choice([0, 0, 300, 700])))
        if rng.random() < 0.1:
            world.cordon("a2", rng.choice(["ready", "ready", "cordoned", "draining"]))
        if release == 45:
            world.lose("a1")
        for row in [row for rows in store.nodes.rows for row in rows if rng.random() < 0.3]:
            if not store.attempts.lost_index[row]:
                world.ends(store.allocation_of(row), STOPPED if store.attempts.stop_index[row] else BAD)
        world.settle(rng.choice([0, 1000, 60_000]))
        assert not Planner(world.state).plan(world.now_ms).placements, "the planner missed a change"
        assert not check_placeholders(store)
    assert world.finding("place-kept").ok is not False
    assert world.finding("quota").ok
    for kind in kinds:
        world.stop(kind)
    assert store.holds.on == store.placeholders.on == {}


@pytest.mark.parametrize("fields", [{}, {"preemptionPolicy": "Never"}, {"gang": True}])
def test_nominated_job_of_equal_priority_does_not_take_an_inherited_place(fields: dict[str, Any]) -> None:
    world = Cluster(cpu=1200)
    for submitted in (spec(**fields), spec("victim", priority=-1), spec("queued"), spec(release=2, **fields)):
        world.submit(submitted)
        world.settle(1_000)
    world.ends("default/web.0", STOPPED)
    world.settle(1_000)
    assert stopping(world) == ["default/victim.0"]
    assert live(world, "queued") == 0
    assert live(world, "web") == 1
    finish(world)
    assert (live(world, "web"), live(world, "queued")) == (1, 1)


@pytest.mark.parametrize("names", [("large", "small"), ("small", "large")])
@pytest.mark.parametrize("scarce", ["capacity", "quota"])
@pytest.mark.parametrize("kind", ["plain", "gang", "tied"])
def test_larger_revision_leaves_the_place_of_another_that_fits(names: tuple[str, str], scarce: str, kind: str) -> None:
    def sized(name: str, cpu: int) -> ResolvedJob:
        if kind == "tied":
            volumes = [{"name": "v", "local": {"name": name}}]
            return volume_job(name, volumes=volumes, resources={"requests": {"cpu": f"{cpu}m"}})
        return spec(name, cpu, gang=kind == "gang")

    world = Cluster(*(sized(name, 400) for name in names), cpu=8000 if scarce == "quota" else 1000)
    if scarce == "quota":
        set_quota(world, 1000)
    for name in names:
        world.submit(sized(name, 900 if name == "large" else 450))
    stop_all(world)
    assert world.plan(world.at("default/large.0", "a1")).refused
    assert world.settle() == ["small.0"]


@pytest.mark.parametrize(("cpu", "reserved", "starts"), [(400, 600, True), (600, 600, False), (600, 900, True)])
def test_growth_does_not_take_reserved_capacity(cpu: int, reserved: int, starts: bool) -> None:
    world = Cluster(spec(cpu=300, kind="batch"), spec("other", 400, kind="batch"), spec("large", reserved))
    store = world.state.store
    large = store.jobs.by_id["default/large"]
    hold = Hold(HoldKind.RESERVATION, 0, 0, large.version, store.nodes.entries[0].generation)
    store.holds.reserve(Reservation(large, (hold,)))
    world.submit(spec(cpu=cpu, kind="batch"))
    stop_all(world)
    world.apply(commands.Reserve(world.now_ms))  # it ends a reservation that needs the inherited place too
    assert bool(Planner(world.state).plan(world.now_ms).placements) == starts
    assert bool(world.plan(world.at("default/web.0", "a1")).placed) == starts


RESHAPED: dict[str, dict[str, Any]] = {
    "recreate": RECREATE,
    "rolling": {"strategy": {"rollingUpdate": {"maxUnavailable": "100%", "maxSurge": 0}}},
    "ordered": {"podManagementPolicy": "OrderedReady", "minReadySeconds": 0, **RECREATE},
    "batch": {"kind": "batch"},
    "gang": {"gang": True, **RECREATE},
}


@pytest.mark.parametrize("scarce", ["capacity", "quota"])
@pytest.mark.parametrize(("before", "after"), [(6, 2), (2, 6), (4, 6), (6, 4)])
@pytest.mark.parametrize("kind", RESHAPED)
@pytest.mark.slow_combinations
def test_update_of_count_and_size_inherits_what_the_job_held(kind: str, before: int, after: int, scarce: str) -> None:
    limits = {"cpu": 8000, "quota": 1800} if scarce == "quota" else {}
    world = two_nodes(spec(cpu=1800 // before, replicas=before, **RESHAPED[kind]), spec("queued", 150), **limits)
    assert not world.submit(spec(cpu=1800 // after, replicas=after, **RESHAPED[kind])).code
    for _ in range(12):
        for allocation in stopping(world)[-1:]:
            world.ends(allocation, STOPPED)
        for node in ("a1", "a2"):
            assert world.plan(world.at("default/queued.0", node)).refused
        world.settle(20_000)
    assert (live(world, "web"), live(world, "queued")) == (after, 0)
    assert not world.state.store.placeholders.by_job


@pytest.mark.parametrize(("cpu", "started"), [(900, ["web.0"]), (500, ["queued.0", "web.0"]), (6000, ["queued.0"])])
def test_fewer_and_larger_allocations_leave_what_they_cannot_use(cpu: int, started: list[str]) -> None:
    world = Cluster(spec(cpu=300, replicas=3), spec("queued", 300))
    world.submit(spec(cpu=cpu))
    world.ends("default/web.2", STOPPED)
    world.state = restored(world.state)
    world.planner = Planner(world.state)
    assert ("is held for default/web" in reason(world, "queued")) == (cpu < 6000)
    assert sorted(finish(world)) == started
    world.settle(HOUR_MS)
    assert not world.state.store.placeholders.on


def test_update_to_fewer_allocations_of_the_same_size_holds_nothing_for_the_rest() -> None:
    world = Cluster(spec(cpu=300, replicas=3), spec("queued", 300))
    world.submit(spec(cpu=300, release=2))
    world.ends("default/web.2", STOPPED)
    assert world.settle() == ["queued.0"]


@pytest.mark.parametrize("scarce", ["capacity", "quota"])
@pytest.mark.parametrize("cause", ["update", "failure"])
def test_places_beyond_the_limit_on_holds_are_kept(cause: str, scarce: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 10)
    limits = {"cpu": 8000, "quota": 2000} if scarce == "quota" else {}
    world = two_nodes(spec("other", 500), spec(cpu=100, replicas=15, **RECREATE), spec("queued", 50), **limits)
    if cause == "update":
        world.submit(spec(cpu=100, release=2, replicas=15, **RECREATE))
    for ordinal in range(15):
        world.ends(f"default/web.{ordinal}", STOPPED if cause == "update" else BAD)
    world.ends("default/other.0", BAD)
    assert sum(map(len, world.state.store.placeholders.by_job.values())) <= 12
    for node in ("a1", "a2"):
        assert world.plan(world.at("default/queued.0", node)).refused
    finish(world)
    assert (live(world, "web"), live(world, "other"), live(world, "queued")) == (15, 1, 0)
    assert not world.state.store.placeholders.on


def lost_at_quota(**fields: Any) -> Cluster:
    """Return a namespace at its quota, with a waiting job, whose service was on the lost node a1."""
    world = Cluster(spec(cpu=400, replicas=2, **fields), spec("queued", 400))
    set_quota(world, 800)
    world.register("a2", cpu=1200)
    world.settle()
    world.lose("a1")
    return world


@pytest.mark.parametrize("long_queue_jobs", [0, 512])
@pytest.mark.parametrize("fields", [{}, {"gang": True}, {"kind": "batch"}, {"on_disconnect": "stop"}])
def test_replacement_inherits_the_quota_of_a_lost_attempt(
    fields: dict[str, Any], long_queue_jobs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scheduler.planner.blocked.LONG_QUEUE_JOBS", long_queue_jobs)
    world = lost_at_quota(**fields)
    assert world.plan(world.at("default/queued.0", "a2")).refused
    assert "quota" not in reason(world, "web")
    assert sorted(finish(world)) == ["web.0", "web.1"]
    assert world.finding("quota").ok
    assert restored(world.state).store.namespaces.usage.of("default")["cpu"] == 800
    world.ends("default/web.0", BAD)
    assert finish(world) == ["web.0"]
    world.apply(commands.RemoveNode("a1", world.now_ms))
    assert world.state.store.namespaces.usage.of("default")["cpu"] == 800


def test_replacement_of_a_lost_attempt_preempts_at_the_quota() -> None:
    world = lost_at_quota()
    world.submit(spec("low", 1200, namespace="other", priority=-1))
    assert world.plan(world.at("other/low.0", "a2")).placed
    assert sorted(finish(world)) == ["web.0", "web.1"]


def test_kept_copy_of_a_lost_attempt_is_charged_again() -> None:
    world = lost_at_quota()
    assert world.plan(world.at("default/web.0", "a2")).placed
    world.register("a1", cpu=1000)
    assert world.state.store.namespaces.usage.of("default")["cpu"] == 800
    (cancelled,) = world.state.desired_for("a2")[1]
    world.report(cancelled.allocation, "exited", NODE_FAULT, node="a2", epoch=cancelled.epoch)
    assert live(world, "web") == 2
    assert world.state.store.namespaces.usage.of("default")["cpu"] == 800


def test_checker_notices_when_another_job_takes_the_quota_of_a_lost_attempt() -> None:
    world = lost_at_quota()
    with apply_mutations(("quota-not-rechecked",)):
        world.plan(world.at("default/queued.0", "a2"))
    assert world.finding("quota").ok is False


@pytest.mark.parametrize("skew", [1, 2])
def test_waiting_job_does_not_shut_a_replacement_out_by_spread(skew: int) -> None:
    selector = {"matchLabels": {"app": "shop"}}
    rule = {
        "topologyKey": "skerry/node",
        "maxSkew": skew,
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": selector,
    }
    fields: dict[str, Any] = {"labels": {"app": "shop"}, "topologySpreadConstraints": [rule]}
    world = two_nodes(spec("full", 1000), spec(**fields))
    world.ends("default/web.0", BAD)
    world.submit(spec("queued", 100, **fields))
    assert world.settle() == ([] if skew == 1 else ["queued.0"])
    assert skew > 1 or "default/web" in reason(world, "queued")
    assert finish(world) == ["web.0"]


@pytest.mark.parametrize("mutations", [(), ("placeholders-not-charged",)])
def test_checker_notices_when_shared_capacity_is_taken(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = Cluster(spec(cpu=300, replicas=3), spec("queued", 300))
        world.submit(spec(cpu=900))
        world.ends("default/web.2", STOPPED)
        world.settle()
    assert world.finding("place-kept").ok is (not mutations)


def test_cancelled_replacement_on_a_lost_node_does_not_keep_the_quota_from_an_update() -> None:
    world = lost_at_quota(**RECREATE)
    assert len(world.schedule().placed) == 2
    world.register("a1", cpu=1000)
    world.lose("a2")
    world.submit(spec(cpu=400, release=2, replicas=2, **RECREATE))
    assert sorted(finish(world)) == ["web.0", "web.1"]
    assert world.finding("quota").ok
    assert restored(world.state).store.namespaces.usage.of("default")["cpu"] == 800


@pytest.mark.parametrize("is_taken", [False, True])
def test_copy_is_kept_only_if_no_other_job_has_taken_its_quota(is_taken: bool) -> None:
    world = lost_at_quota()
    assert len(world.schedule().placed) == 2
    world.ends("default/web.1", NODE_FAULT)
    if is_taken:
        world.submit(spec("urgent", 400, priority=1))
        assert world.settle() == ["urgent.0"]
    world.register("a1", cpu=1000)
    kept = [event.text("allocation") for event in world.events if event.k == "keep"]
    assert kept == (["default/web.0"] if is_taken else ["default/web.0", "default/web.1"])
    assert world.state.store.namespaces.usage.of("default")["cpu"] == 800


@pytest.mark.parametrize("scarce", ["capacity", "quota"])
@pytest.mark.parametrize("counts", [(3, 3, 1), (1, 1, 3), (1, 3, 6), (6, 3, 1), (3, 1, 3), (1, 3, 1)])
def test_second_update_inherits_from_attempts_that_have_ended(counts: tuple[int, ...], scarce: str) -> None:
    first, *updates = (
        spec(cpu=900 // count, release=release, replicas=count, **RECREATE) for release, count in enumerate(counts)
    )
    world = Cluster(first, cpu=8000 if scarce == "quota" else 900)
    if scarce == "quota":
        set_quota(world, 900)
    world.submit(spec("queued", 100))
    for update in updates:
        world.submit(update)
        stop_all(world)
    assert world.plan(world.at("default/queued.0", "a1")).refused
    assert len(finish(world)) == live(world, "web") == counts[-1]
    assert not world.state.store.placeholders.by_job


def test_growing_job_at_its_quota_does_not_wait_for_itself_after_a_node_is_lost() -> None:
    world = two_nodes(spec(cpu=600, replicas=2, kind="batch"), spec("queued"), quota=1200)
    world.submit(spec(cpu=900, release=2, replicas=2, kind="batch"))
    world.lose("a1")
    finish(world)
    store = world.state.store
    assert [store.job_of(row).name for row in store.nodes.rows[store.nodes.slot_of["a2"]]] == ["web"]
    assert all(world.finding(name).ok is not False for name in ("quota", "place-kept", "no-starvation"))


def test_explain_does_not_promise_a_place_that_a_higher_priority_has_reserved() -> None:
    world = Cluster(spec(cpu=300), spec("work", kind="batch"), cpu=1000)
    world.ends("default/web.0", BAD)
    world.submit(spec("large", 1000, priority=1, preemptionPolicy="Never"))
    world.now_ms += HOUR_MS
    world.apply(commands.Reserve(world.now_ms))
    assert not world.schedule().placed
    assert "reserved for default/large" in reason(world, "web")
    assert "next plan" not in reason(world, "web")


def shaped(kind: str, count: int, release: int) -> ResolvedJob:
    """Return a job that runs `count` allocations at once, with 900m in all."""
    counts = {"replicas": 6, "parallelism": count} if kind == "parallelism" else {"replicas": count}
    return spec(cpu=900 // count, release=release, **KINDS[kind] | counts)


@pytest.mark.parametrize("order", ["update", "lose update", "update lose", "lose update remove"])
@pytest.mark.parametrize(("before", "after"), [(3, 1), (1, 3), (3, 2), (2, 3)])
@pytest.mark.parametrize("kind", sample(COUNTED_KINDS, COUNTED_KINDS, in_gate=("recreate", "surge", "canary")))
@pytest.mark.slow_combinations
def test_job_that_changes_shape_inherits_the_quota_of_its_lost_attempts(
    kind: str, before: int, after: int, order: str
) -> None:
    for node in ("a1", "a2"):
        world = two_nodes(shaped(kind, before, 1), spec("queued", 100), quota=900)
        for step in order.split():
            if step == "lose":
                world.lose(node)
            elif step == "remove":
                world.apply(commands.RemoveNode(node, world.now_ms))
            else:
                assert not world.submit(shaped(kind, after, 2)).code
        started = finish(world)
        assert world.finding("quota").ok
        store = world.state.store
        web = store.jobs.by_id["default/web"]
        if 1 in store.revisions.in_use(web) or (kind == "gang" and len(web.pending)):
            # The rollout may advance no further allocation. A gang that stays incomplete gives up its holds.
            assert web.rollout.is_active
            assert "queued.0" not in started or kind == "gang", node
        else:
            # Under the full quota, a surge allocation may stand in for the last replica.
            ordinals = [ordinal for ordinal in web.ordinals.tolist() if ordinal not in web.pending][:after]
            assert set(started) == {f"web.{ordinal}" for ordinal in ordinals}, node
            assert len(set(started)) == after
            assert restored(world.state).store.namespaces.usage.of("default")["cpu"] == 900
            assert not store.placeholders.by_job


@pytest.mark.parametrize(("policy", "started"), [("replace", ["queued.0"]), ("stop", ["queued.0"]), ("keep", [])])
def test_lost_attempt_that_is_no_longer_wanted_frees_its_quota(policy: str, started: list[str]) -> None:
    world = two_nodes(spec(on_disconnect=policy), spec("queued"), quota=900)
    world.lose(world.formatted("default/web.0").node)
    world.submit(spec(on_disconnect=policy, replicas=0))
    assert finish(world) == started


def test_batch_job_that_starts_over_inherits_the_quota_of_a_lost_index() -> None:
    world = two_nodes(shaped("parallelism", 1, 1), quota=900)
    world.ends("default/web.0")
    world.settle()
    world.submit(spec("queued"))
    world.lose(world.formatted("default/web.1").node)
    world.submit(shaped("parallelism", 1, 2))
    assert finish(world) == ["web.0"]


def test_quota_checker_tells_attempts_with_the_same_number_apart() -> None:
    world = two_nodes(spec(cpu=100), spec(cpu=100, replicas=0), spec(), quota=600)
    world.lose(world.formatted("default/web.0").node)
    assert finish(world) == ["web.0"]
    assert world.finding("quota").ok


def test_service_is_retried_once_its_own_placement_admits_it_to_a_reservation() -> None:
    world = two_nodes(spec("filler", 500, replicas=2, kind="batch"), spec("large", 900))
    store = world.state.store
    world.register("a3", cpu=400)
    world.submit(spec(cpu=400))
    assert not world.plan(world.at("default/web.0", "a3")).refused
    world.runs("default/web.0")
    world.settle(HOUR_MS)
    assert [reservation.job.id for reservation in store.holds.reservations()] == ["default/large"]
    world.submit(spec(cpu=400, replicas=2))
    world.lose("a3")
    assert sorted(world.settle()) == ["web.0", "web.1"]


@pytest.mark.usefixtures("stops_without_a_place")
def test_hold_on_quota_that_is_not_free_does_not_keep_out_the_heir_of_a_lost_attempt() -> None:
    world = two_nodes(spec(cpu=300), spec("other", 100, replicas=3, **RECREATE), quota=600)
    assert not world.submit(spec("other", 500, replicas=1, **RECREATE)).code
    finish(world)
    set_quota(world, 300)
    world.lose(world.formatted("default/web.0").node)
    assert finish(world) == ["web.0"]


def test_hold_of_a_lower_priority_does_not_let_a_third_job_into_a_shared_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    world = Cluster(spec("low", 300, priority=-1), spec(priority=5, preemptionPolicy="Never"))
    world.ends("default/low.0", BAD)
    monkeypatch.setattr(retention, "OWNERS_MAX", 0)
    world.ends("default/web.0", BAD)
    world.submit(spec("third", 150, replicas=3))
    for ordinal in range(2):
        assert not world.plan(world.at(f"default/third.{ordinal}", "a1")).refused
    assert world.plan(world.at("default/third.2", "a1")).refused

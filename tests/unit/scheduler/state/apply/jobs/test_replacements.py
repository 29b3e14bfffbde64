"""An update reserves the place of a replacement before it stops the old copy, and otherwise leaves that running."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from chaos.simulation.fuzz.oracles.holds import check_placeholders
from chaos.simulation.fuzz.oracles.placement import may_wait_for_places
from chaos.simulation.mutations import apply_mutations
from scheduler.explain.placement import explain, why_not_placed
from scheduler.model import commands
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import LEAVING, Gpus, ResolvedJob, Taint, TaintEffect
from scheduler.planner.planner import Planner
from scheduler.state import views
from scheduler.state.capacity import replacements, retention
from tests.support.budget import seeds
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import (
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
from tests.support.scheduler.scheduler_world import BAD, STOPPED
from tests.support.scheduler.snapshots import restored

WEB = "default/web"
SERVICES = [kind for kind, fields in KINDS.items() if fields.get("kind") != "batch"]
VOLUME = {"volumes": [{"name": "v", "local": {"name": "data"}}], "volumeMounts": [{"name": "v", "mountPath": "/data"}]}
PORT = {"ports": [{"name": "http", "containerPort": 8080, "hostPort": 8080}]}
SPREAD = {
    "topologySpreadConstraints": [
        {"labelSelector": {"matchLabels": {"skerry/job": "web"}}, "topologyKey": "skerry/node", "maxSkew": 1}
    ]
}
TAINT = Taint("dedicated", "", TaintEffect.NO_SCHEDULE)


def affinity(kind: str, job: str, key: str = "skerry/node") -> dict[str, Any]:
    term = {"labelSelector": {"matchLabels": {"skerry/job": job}}, "topologyKey": key}
    return {"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}


def restart(world: Cluster) -> None:
    assert world.apply(commands.RestartJob("default", "web", f"restart-{world.now_ms}", world.now_ms)).ok


def why(world: Cluster) -> str:
    return why_not_placed(world.state, WEB, world.now_ms)


def cordon(world: Cluster, state: str = "cordoned") -> None:
    world.cordon("a1", state)


OBSTACLES: dict[str, tuple[Callable[[Cluster], object], Callable[[Cluster], object]]] = {
    "uncordon a1": (cordon, lambda world: cordon(world, "ready")),
    "untaint a1": (
        lambda world: world.apply(commands.SetNodeTaints("a1", (TAINT,), (), world.now_ms)),
        lambda world: world.apply(commands.SetNodeTaints("a1", (), ((TAINT.key, ""),), world.now_ms)),
    ),
    "skerry namespace set default cpu=": (lambda world: set_quota(world, 400), lambda world: set_quota(world, 2000)),
}


@pytest.mark.parametrize("remedy", OBSTACLES)
@pytest.mark.parametrize("kind", [kind for kind in SERVICES if kind != "surge"])
@pytest.mark.slow_combinations
def test_restart_waits_until_the_replacement_has_a_place(kind: str, remedy: str) -> None:
    world = Cluster(spec("neighbour", 300), spec(cpu=300, **KINDS[kind]))
    finish(world)
    count, (begin, end) = live(world, "web"), OBSTACLES[remedy]
    begin(world)
    restart(world)
    assert (finish(world), live(world, "web")) == ([], count)
    assert remedy in why(world)
    record = world.state.store.jobs.by_id[WEB]
    assert may_wait_for_places(world.state.store, record)
    end(world)
    assert not may_wait_for_places(world.state.store, record), "the oracle must not excuse a rollout that could go on"
    assert finish(world)
    assert (live(world, "web"), why(world)) == (count, "")


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        ({"cpu": 800}, "free 100m more cpu on a1"),
        (PORT, "free port 8080"),
        ({"nodeSelector": {"disk": "ssd"}}, "label a1 disk=ssd"),
        (affinity("podAntiAffinity", "neighbour"), "conflict by anti-affinity"),
        (affinity("podAffinity", "missing"), "skerry/job"),
    ],
)
@pytest.mark.slow_combinations
def test_update_waits_also_through_a_crash_and_a_reboot(
    strategy: dict[str, Any], change: dict[str, Any], remedy: str
) -> None:
    world = Cluster(spec("neighbour", 300, **PORT), spec(**strategy))
    finish(world)
    world.submit(spec(release=2, **strategy, **change))
    assert remedy in why(world)
    world.ends("default/web.0", BAD)
    assert finish(world) == ["web.0"]
    world.register("a1", cpu=1000, incarnation="i2", boot="b2")
    assert sorted(finish(world)) == ["neighbour.0", "web.0"]
    assert remedy in why(world)


def test_update_waits_for_a_gpu() -> None:
    gpu = {"resources": {"requests": {"gpu": 1}}}
    world = Cluster(spec("neighbour", **gpu), spec(), gpus=Gpus(1, "t4"))
    world.submit(spec(**gpu))
    assert not stopping(world)
    world.stop("neighbour")
    assert finish(world) == ["web.0"]


@pytest.mark.parametrize("scarce", ["capacity", "quota"])
def test_restart_of_a_neighbour_does_not_look_like_room(scarce: str) -> None:
    world = Cluster(spec("neighbour", 300), spec(), cpu=1000 if scarce == "capacity" else 4000)
    set_quota(world, 1000 if scarce == "quota" else 4000)
    world.submit(spec(cpu=800))
    world.submit(spec("neighbour", 300, release=2))
    assert finish(world) == ["neighbour.0"]
    world.ends("default/neighbour.0", BAD)
    assert finish(world) == ["neighbour.0"]
    assert live(world, "web") == 1


def test_two_updates_that_each_need_the_others_place_both_keep_serving() -> None:
    world = Cluster(spec(cpu=400), spec("other", 400))
    world.submit(spec(cpu=700))
    world.submit(spec("other", 800))
    assert (finish(world), live(world, "web"), live(world, "other")) == ([], 1, 1)


def test_only_as_many_copies_stop_as_have_places() -> None:
    all_at_once = {"replicas": 3, "strategy": {"rollingUpdate": {"maxUnavailable": 3}}}
    world = Cluster(spec(cpu=300, **all_at_once))
    world.submit(spec(cpu=350, **all_at_once))
    assert (finish(world), live(world, "web")) == (["web.0", "web.1"], 3)


@pytest.mark.parametrize(
    ("fields", "replaced"), [({"replicas": 2}, 1), ({"replicas": 2, "strategy": {"canary": 1}}, 1), (ORDERED, 0)]
)
def test_waiting_copy_holds_up_its_siblings_only_in_an_ordered_job(fields: dict[str, Any], replaced: int) -> None:
    world = two_nodes(spec(**fields))
    world.cordon(world.formatted("default/web.1" if fields is ORDERED else "default/web.0").node)
    restart(world)
    assert (len(finish(world)), live(world, "web")) == (replaced, 2)


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize(
    "fields", [VOLUME, {"replicas": 2, **affinity("podAntiAffinity", "web")}], ids=["tied", "apart"]
)
def test_copy_on_a_cordoned_node_waits_if_the_free_node_is_of_no_use(
    fields: dict[str, Any], strategy: dict[str, Any]
) -> None:
    world = two_nodes(spec(cpu=100, **fields, **strategy))
    count = live(world, "web")
    world.cordon(world.formatted("default/web.0").node)
    restart(world)
    finish(world)
    assert live(world, "web") == count
    assert "uncordon" in why(world)


@pytest.mark.parametrize("kind", ["podAntiAffinity", "podAffinity"])
def test_copy_is_not_in_the_way_of_its_own_replacement(kind: str) -> None:
    world = Cluster(labels={"zone": "z1"})
    world.submit(spec(**affinity(kind, "web", "zone")))
    finish(world)
    world.register("a2", cpu=1000, labels={"zone": "z1" if kind == "podAntiAffinity" else "z2"})
    cordon(world)
    restart(world)
    assert finish(world) == ["web.0"]


def test_replacement_may_count_on_victims() -> None:
    world = Cluster(spec("neighbour", 300, priority=-1), spec())
    world.submit(spec(cpu=800))
    assert finish(world) == ["web.0"]


def test_recreate_counts_all_its_old_places_together() -> None:
    world = Cluster(spec(cpu=500, replicas=2, **RECREATE))
    world.submit(spec(cpu=600, replicas=2, **RECREATE))
    assert not stopping(world)
    world.register("a2", cpu=600)
    world.settle()
    assert len(stopping(world)) == 2
    stop_all(world)
    assert sorted(world.settle()) == ["web.0", "web.1"]
    assert world.finding("start-order").ok is True
    next(event for event in world.events if event.k == "place" and event.get("do") == "release").raw["do"] = "forged"
    assert world.finding("start-order").ok is False


def test_old_copy_returns_beside_its_siblings_while_a_recreate_waits() -> None:
    world = Cluster(spec(cpu=500, replicas=2, **RECREATE))
    for cpu in (600, 500):
        world.submit(spec(cpu=cpu, replicas=2, **RECREATE))
        world.ends("default/web.0", BAD)
        finish(world)
        assert live(world, "web") == 2
    assert world.finding("start-order").ok is not False


@pytest.mark.parametrize("state", ["cordoned", "ready"])
def test_going_back_after_a_waiting_recreate_stops_nothing(state: str) -> None:
    world = Cluster(spec(**RECREATE))
    cordon(world, state)
    world.submit(spec(nodeSelector={"disk": "ssd"}, **RECREATE))
    world.submit(spec(**RECREATE))
    assert (finish(world), live(world, "web"), why(world)) == ([], 1, "")


def test_recreated_system_job_that_selects_no_node_keeps_its_copies() -> None:
    world = two_nodes(spec(kind="system", **RECREATE))
    world.submit(spec(kind="system", nodeSelector={"rol": "edge"}, **RECREATE))
    assert (finish(world), live(world, "web")) == ([], 2)
    world.submit(spec(release=2, kind="system", nodeSelector={"skerry/node": "a2"}, **RECREATE))
    assert (len(finish(world)), live(world, "web")) == (1, 1)


@pytest.mark.parametrize(("cpu", "rolls_back"), [(800, True), (600, False)])
def test_waiting_rollout_stalls_and_is_rolled_back_only_if_its_revision_is_at_fault(cpu: int, rolls_back: bool) -> None:
    rolls = {"strategy": {"auto_rollback": True}}
    world = Cluster(spec("neighbour", 300), spec(**rolls))
    finish(world)
    cordon(world)
    world.submit(spec(cpu=cpu, release=2, **rolls))
    assert world.settle(HOUR_MS) + finish(world) == []
    assert world.state.rollout(WEB, world.now_ms).phase == ("done" if rolls_back else "stalled")


def test_copy_does_not_leave_a_cordoned_node_if_that_would_exceed_its_skew() -> None:
    spread = {"labelSelector": {"matchLabels": {"skerry/job": "web"}}, "topologyKey": "skerry/node", "maxSkew": 1}
    world = two_nodes(spec(cpu=100, replicas=2, topologySpreadConstraints=[spread]))
    cordon(world)
    restart(world)
    assert (len(finish(world)), live(world, "web")) == (1, 2)


def test_anti_affinity_sees_the_labels_that_the_same_update_adds() -> None:
    apart = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "skerry/node"}
    rules = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}}
    fields = {"replicas": 2, "strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    world = Cluster(spec(cpu=100, **fields))
    world.submit(spec(cpu=100, **fields, labels={"app": "web"}, affinity=rules))
    assert (finish(world), live(world, "web")) == (["web.0"], 2)


@pytest.mark.parametrize(("members", "running"), [(3, 3), (4, 1)])
def test_recreated_gang_needs_places_for_its_added_members(members: int, running: int) -> None:
    world = Cluster(spec(cpu=300, gang=True, **RECREATE))
    world.submit(spec(cpu=300, release=2, replicas=members, gang=True, **RECREATE))
    finish(world)
    assert live(world, "web") == running


def test_smaller_request_gets_a_job_back_under_a_lowered_quota() -> None:
    world = Cluster(spec())
    set_quota(world, 400)
    world.submit(spec(cpu=400))
    assert finish(world) == ["web.0"]


def test_recreate_that_adds_anti_affinity_needs_a_node_for_each_copy() -> None:
    world = Cluster(spec(cpu=100, replicas=2, **RECREATE))
    world.submit(spec(cpu=100, replicas=2, **affinity("podAntiAffinity", "web"), **RECREATE))
    assert not stopping(world)


def test_copies_that_stop_in_one_step_shrink_under_a_lowered_quota_together() -> None:
    all_at_once = {"replicas": 3, "strategy": {"rollingUpdate": {"maxUnavailable": 3}}}
    world = two_nodes(spec(cpu=500, **all_at_once))
    set_quota(world, 1000)
    world.submit(spec(cpu=200, **all_at_once))
    assert len(finish(world)) == 3


def scale(world: Cluster, replicas: int) -> None:
    assert world.apply(commands.ScaleJob("default", "web", replicas, f"scale-{world.state.index}", world.now_ms)).ok


def running_releases(world: Cluster) -> set[str]:
    assigned = (one for node in world.state.store.nodes.slot_of for one in world.state.desired_for(node)[0])
    return {one.workload.task.command[-1] for one in assigned}


def test_waiting_recreate_gives_every_allocation_the_revision_that_runs() -> None:
    world = two_nodes(spec(cpu=300, replicas=3, **RECREATE))
    with apply_mutations(["stops-without-a-place"]):
        world.submit(spec(cpu=600, release=2, replicas=3, **RECREATE))  # it never becomes stable
    finish(world)
    world.submit(spec(cpu=300, release=3, replicas=4, nodeSelector={"disk": "ssd"}, **RECREATE))
    scale(world, 5)
    world.ends("default/web.0", BAD)
    finish(world)
    assert (live(world, "web"), running_releases(world)) == (2, {"2"})


def test_trial_keeps_its_surge_copy_while_the_replica_has_no_place() -> None:
    world = two_nodes(spec(replicas=3))
    cordon(world)
    world.submit(spec(release=2, replicas=3))
    scale(world, 1)
    finish(world)
    assert finish(world) == []


def test_revision_without_places_is_rolled_back_although_its_budget_is_spent() -> None:
    rolls = {"strategy": {"auto_rollback": True}}
    world = two_nodes(spec(cpu=500, replicas=4, **rolls))
    world.submit(spec(cpu=800, replicas=3, **rolls))
    finish(world)
    scale(world, 4)
    for _ in range(3):
        world.settle(HOUR_MS)
        finish(world)
    assert any(revision.rolled_back_from for revision in world.state.history(WEB) or ())


# Reserving the place


@pytest.mark.parametrize("kind", SERVICES)
@pytest.mark.parametrize("scarce", ["capacity", "quota"])
@pytest.mark.slow_combinations
def test_later_job_does_not_get_the_growth_of_a_copy_that_is_stopping(kind: str, scarce: str) -> None:
    limits = {"cpu": 8000, "quota": 1800} if scarce == "quota" else {}
    world = two_nodes(spec(**KINDS[kind]), **limits)
    world.submit(spec(cpu=900, **KINDS[kind]))
    reserved = len(stopping(world))
    world.submit(spec("later", 300, replicas=2))
    assert len(world.settle()) == 2 - reserved
    finish(world)
    assert live(world, "web") == 2


@pytest.mark.parametrize("mutations", [(), ("growth-not-reserved",)])
@pytest.mark.parametrize(
    ("change", "rival"),
    [
        ({"cpu": 900}, {"cpu": 400}),
        (PORT, {"cpu": 100, **PORT}),
        ({"resources": {"requests": {"gpu": 1}}}, {"resources": {"requests": {"gpu": 1}}}),
        ({"nodeSelector": {"skerry/node": "a2"}}, {"nodeSelector": {"skerry/node": "a2"}}),
        (
            {"nodeSelector": {"skerry/node": "a2"}},
            {"cpu": 100, "nodeSelector": {"skerry/node": "a2"}, **affinity("podAntiAffinity", "web")},
        ),
    ],
    ids=["growth", "port", "gpu", "other-node", "anti-affinity"],
)
def test_whole_place_is_reserved(change: dict[str, Any], rival: dict[str, Any], mutations: tuple[str, ...]) -> None:
    world = Cluster(spec(), gpus=Gpus(1, "t4"))
    if "nodeSelector" in change:
        world.register("a2", cpu=1000)
    with apply_mutations(mutations):
        world.submit(spec(release=2, **change))
    assert stopping(world) == ["default/web.0"]
    world.state = restored(world.state)
    world.planner = Planner(world.state)
    world.submit(spec("later", **rival))
    assert world.settle() + finish(world) == ["later.0" if mutations else "web.0"]


def test_reserved_capacity_and_quota_are_reported_as_held() -> None:
    world = Cluster(spec())
    set_quota(world, 1000)
    world.submit(spec(cpu=900))
    store = world.state.store
    node, namespace = views.node(store, 0), views.namespace(store, "default", {})
    assert (node.allocated["cpu_millicores"], (node.held or {})["cpu_millicores"]) == (600, 300)
    assert (namespace.used["cpu"], namespace.held) == ("600m", {"cpu": "300m"})
    finish(world)
    assert (views.node(store, 0).held, views.namespace(store, "default", {}).held) == (None, {})


@pytest.mark.parametrize("kind", SERVICES)
def test_waiting_replacement_preempts_before_its_copy_stops(kind: str) -> None:
    world = two_nodes(spec(**KINDS[kind]), spec("low", 400, replicas=2, priority=-1))
    world.submit(spec(cpu=900, **KINDS[kind]))
    world.settle()
    assert {allocation.rpartition(".")[0] for allocation in stopping(world)} == {"default/low"}
    finish(world)
    finish(world)
    assert live(world, "web") == 2
    assert 1 not in world.state.store.revisions.in_use(world.state.store.jobs.by_id[WEB]) or kind == "canary"


def test_nominee_takes_the_place_of_a_lower_priority_without_waiting_for_its_victim() -> None:
    world = Cluster(spec("victim", 500, priority=-1), spec(cpu=500))
    world.submit(spec("urgent", 500, priority=1))
    world.settle()
    world.ends("default/web.0", BAD)
    assert (world.settle(), stopping(world)) == (["urgent.0"], ["default/victim.0"])


def test_recreate_preempts_nothing_unless_all_its_copies_would_fit() -> None:
    world = two_nodes(spec(replicas=2, **RECREATE), spec("low", 400, priority=-1), spec("peer", 400))
    world.submit(spec(cpu=900, replicas=2, **RECREATE))
    assert (finish(world), stopping(world), live(world, "low")) == ([], [], 1)


@pytest.mark.parametrize("preemption", ["Never", "PreemptLowerPriority"])
def test_waiting_replacement_gets_a_reservation_against_a_stream_of_batch_work(preemption: str) -> None:
    world = Cluster(spec(preemptionPolicy=preemption), spec("work", 200, replicas=20, kind="batch"))
    world.submit(spec(cpu=1000, preemptionPolicy=preemption))
    world.settle(20_000)
    assert not stopping(world)
    for ordinal in range(2):
        world.ends(f"default/work.{ordinal}")
        assert world.settle() == []
    assert finish(world) == ["web.0"]


def test_copy_that_crashes_while_its_replacement_is_nominated_returns_at_once() -> None:
    world = Cluster(spec(), spec("low", 400, priority=-1))
    world.submit(spec(cpu=900))
    world.settle()
    world.ends("default/web.0", BAD)
    assert world.settle(20_000) == ["web.0"]
    finish(world)
    assert world.state.store.nodes.used(0).cpu_millicores == 900


@pytest.mark.parametrize("kind", ["rolling", "recreate"])
@pytest.mark.parametrize(("cpu", "updated"), [(120, True), (130, False)])
def test_large_update_reserves_in_steps_or_all_at_once(
    kind: str, cpu: int, updated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 3)
    fields = (
        KINDS[kind]
        | {"replicas": 8}
        | ({} if kind == "recreate" else {"strategy": {"rollingUpdate": {"maxUnavailable": 8}}})
    )
    world = Cluster(spec(cpu=100, **fields))
    world.submit(spec(cpu=cpu, release=2, **fields))
    assert len(stopping(world)) == (3 if kind == "rolling" else 8 * updated)
    for _ in range(6):
        stop_all(world)
        world.settle(20_000)
        assert kind == "rolling" or len(running_releases(world)) < 2
    assert (live(world, "web"), running_releases(world) == {"2"}) == (8, updated)


@pytest.mark.parametrize("mutations", [(), ("placeholders-never-trimmed",)])
def test_oracle_notices_capacity_that_stays_charged_without_a_successor(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = Cluster(spec(cpu=300, replicas=3))
        scale(world, 1)
        stop_all(world)
    assert bool(check_placeholders(world.state.store)) == bool(mutations)


@pytest.mark.parametrize("seed", seeds(2000, in_ci=12))
@pytest.mark.slow_except("[0-4]")
def test_no_service_loses_a_copy_to_random_updates_and_later_jobs(seed: int) -> None:
    rng, world = Random(seed), two_nodes(quota=Random(seed).choice([1500, 2000, 9000]))
    world.register("a3", cpu=rng.choice([400, 1000]))
    traits = [{}, {}, PORT, affinity("podAntiAffinity", "web"), SPREAD]
    fields = KINDS[rng.choice([kind for kind in SERVICES if kind != "system"])] | {"replicas": rng.randint(2, 3)}
    world.submit(spec(cpu=rng.choice([200, 400]), **fields, **rng.choice(traits)))
    finish(world)
    count = live(world, "web")
    for release in range(2, 6) if count == fields["replicas"] else ():
        world.cordon(rng.choice(["a1", "a2", "a3"]), rng.choice(["ready", "ready", "cordoned"]))
        world.submit(spec(cpu=rng.choice([200, 400, 600, 900]), release=release, **fields, **rng.choice(traits)))
        world.submit(spec(f"later{release}", rng.choice([100, 300, 500]), priority=rng.choice([0, -1])))
        for _ in range(3):
            world.settle()
            finish(world)
        assert live(world, "web") >= count, release
        assert not check_placeholders(world.state.store)


def test_gang_returns_in_one_plan_while_its_replacements_wait() -> None:
    fields = {"replicas": 2, "gang": True, "strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    world = Cluster(spec(cpu=500, **fields))
    world.submit(spec(cpu=600, **fields))
    world.settle()
    world.register("a1", cpu=1000, incarnation="i2", boot="b2")
    world.now_ms += HOUR_MS
    result = world.schedule()
    assert (len(result.placed), result.refused) == (2, ())


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize(("cpu", "neighbour"), [(350, 300), (450, 100)], ids=["request-less", "free-more"])
def test_remedies_cover_all_copies_on_the_node(strategy: dict[str, Any], cpu: int, neighbour: int) -> None:
    world = Cluster(spec("neighbour", 300), spec(cpu=300, replicas=2, **strategy))
    world.submit(spec(cpu=450, release=2, replicas=2, **strategy))
    assert "free 200m more cpu on a1 for the 2 copies there, or request at most 350m" in why(world)
    world.submit(spec("neighbour", neighbour))
    world.submit(spec(cpu=cpu, release=2, replicas=2, **strategy))
    finish(world)
    assert (live(world, "web"), why(world)) == (2, "")


def test_explain_shows_the_nodes_for_the_replacement_that_waits() -> None:
    world = Cluster(spec("neighbour", 300, priority=-1, **PORT), spec())
    world.submit(spec(release=2, **PORT))
    explanation = explain(world.state, WEB, world.now_ms)
    assert not explanation.scores
    assert "it preempts lower priorities" in explanation.reason


# An update and a second event


def on(node: str) -> dict[str, Any]:
    return {"nodeSelector": {"skerry/node": node}}


@pytest.mark.parametrize("together_max", [4, 1024], ids=["by-node", "by-copy"])
@pytest.mark.parametrize("scarce", ["capacity", "quota"])
def test_large_recreate_reserves_for_all_its_copies(
    together_max: int, scarce: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 2)
    monkeypatch.setattr(replacements, "TOGETHER_MAX", together_max)
    limits = {"cpu": 8000, "quota": 2000} if scarce == "quota" else {}
    world = two_nodes(spec(cpu=100, replicas=8, **RECREATE), **limits)
    world.submit(spec(cpu=250, replicas=8, **RECREATE))
    world.submit(spec("later", 100))
    assert (world.settle(), len(stopping(world))) == ([], 8)
    stop_all(world)
    assert len(world.settle()) == live(world, "web") == 8


@pytest.mark.parametrize("together_max", [3, 1024], ids=["by-node", "by-copy"])
@pytest.mark.parametrize(
    "change",
    [{"resources": {"requests": {"cpu": "100m", "gpu": 1}}}, affinity("podAntiAffinity", "web")],
    ids=["gpu", "anti-affinity"],
)
def test_large_recreate_waits_for_more_than_amounts(
    together_max: int, change: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 2)
    monkeypatch.setattr(replacements, "TOGETHER_MAX", together_max)
    world = Cluster(spec(cpu=100, replicas=4, **RECREATE), gpus=Gpus(3, "t4"))
    world.register("a2", cpu=1000)
    world.submit(spec(cpu=100, replicas=4, **RECREATE, **change))
    assert (finish(world), live(world, "web")) == ([], 4)
    assert ("use RollingUpdate" in why(world)) == (together_max == 3)


def test_large_recreate_with_devices_grows_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 2)
    monkeypatch.setattr(replacements, "TOGETHER_MAX", 3)
    world = Cluster(gpus=Gpus(4, "t4"))
    world.register("a2", cpu=1000)
    for cpu, running_cpu in ((100, 100), (300, 100), (250, 250)):
        world.submit(spec(replicas=4, resources={"requests": {"cpu": f"{cpu}m", "gpu": 1}}, **RECREATE))
        finish(world)
        assert world.state.store.nodes.used(0).cpu_millicores == 4 * running_cpu


@pytest.mark.parametrize("scarce", ["capacity", "quota"])
def test_shared_growth_is_counted_once_however_slowly_the_copies_stop(
    scarce: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 4)
    fields = {"replicas": 8, "strategy": {"rollingUpdate": {"maxUnavailable": 6}}}
    world = Cluster(spec(cpu=100, **fields), spec("neighbour", 1000), cpu=2000 if scarce == "capacity" else 4000)
    set_quota(world, 2000 if scarce == "quota" else 4000)
    world.submit(spec(cpu=200, **fields))
    for _ in range(3):
        world.settle(HOUR_MS)
    assert len(stopping(world)) == 2
    finish(world)
    assert live(world, "web") == 8


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
def test_replacement_gets_the_place_of_a_surplus_copy_that_exits_first(strategy: dict[str, Any]) -> None:
    world = two_nodes(spec(replicas=2, **strategy))
    node = str(world.formatted("default/web.1").node)
    world.submit(spec("later", **on(node)))
    world.submit(spec(**on(node), **strategy))
    world.ends("default/web.1", STOPPED)
    assert world.settle() + finish(world) == ["web.0"]


def test_ordered_recreate_keeps_the_anti_affinity_of_copies_that_wait_for_their_turn() -> None:
    apart = affinity("podAntiAffinity", "web")
    world = two_nodes(spec(cpu=100, **ORDERED, **RECREATE, **apart), spec("later", 10, **apart))
    world.submit(spec(cpu=100, release=2, **ORDERED, **RECREATE, **apart))
    assert finish(world) == ["web.0", "web.1"]


def test_volume_that_an_update_will_create_is_reserved() -> None:
    world = Cluster(spec())
    world.submit(spec(**VOLUME))
    world.submit(spec("later", 10, **VOLUME))
    assert world.settle() + finish(world) == ["web.0"]


def test_recreated_system_job_reserves_the_node_that_it_moves_to() -> None:
    world = two_nodes(spec(kind="system", **on("a1"), **RECREATE))
    world.submit(spec(kind="system", **on("a2"), **RECREATE))
    world.submit(spec("later", 900, **on("a2")))
    world.settle()
    finish(world)
    assert (live(world, "web"), live(world, "later")) == (1, 0)


def test_recreate_that_cannot_fit_is_not_nominated_in_part_after_a_crash() -> None:
    world = Cluster(spec(cpu=400, replicas=2, **RECREATE), gpus=Gpus(3, "t4"))
    world.submit(spec(replicas=2, resources={"requests": {"cpu": "100m", "gpu": 2}}, **RECREATE))
    world.ends("default/web.0", BAD)
    world.submit(spec("later", replicas=3, resources={"requests": {"cpu": "10m", "gpu": 1}}))
    finish(world)
    assert (live(world, "web"), live(world, "later")) == (2, 3)


def test_surge_copy_does_not_repel_the_replica_of_its_own_job() -> None:
    surging = {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}}
    world = Cluster(cpu=2000)
    world.register("a2", cpu=3000)
    world.submit(spec(cpu=1000, replicas=3, **surging))
    finish(world)
    world.submit(spec(cpu=1000, replicas=2, **surging, **affinity("podAntiAffinity", "web")))
    stop_all(world)
    assert world.settle()


def test_gang_that_has_lost_its_quota_does_not_keep_its_nominations() -> None:
    world = Cluster(spec("low", 500, replicas=2, priority=-1), spec(cpu=500, priority=1, gang=True, replicas=2))
    set_quota(world, 600)
    stop_all(world)
    world.settle(HOUR_MS)
    assert live(world, "low") == 1


def test_old_copy_of_a_large_job_keeps_what_its_own_revision_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    world = Cluster(spec(cpu=500, replicas=2), spec("later", 400))
    world.submit(spec(cpu=100, replicas=2, nodeSelector={"disk": "ssd"}))
    world.ends("default/web.0", BAD)
    assert world.settle() + finish(world) == ["web.0"]


@pytest.mark.parametrize("kind", ["recreate", "gang-recreate", "ordered-recreate"])
@pytest.mark.parametrize(("cpu", "release"), [(600, "3"), (1000, "2")], ids=["fits", "waits"])
def test_second_recreate_reserves_or_waits_while_the_copies_stop(kind: str, cpu: int, release: str) -> None:
    world = two_nodes(spec("neighbour", 100, **on("a2")), spec(cpu=400, **KINDS[kind]))
    world.submit(spec(cpu=450, release=2, **KINDS[kind]))
    world.submit(spec(cpu=cpu, release=3, **KINDS[kind]))
    world.submit(spec("later", 450, replicas=2))
    world.settle()
    finish(world)
    assert live(world, "web") == 2
    assert running_releases(world) - {"1"} == {release}


def test_scale_down_during_an_update_keeps_a_place_that_the_spread_rule_needs() -> None:
    term = {"labelSelector": {"matchLabels": {"skerry/job": "web"}}, "topologyKey": "skerry/node", "maxSkew": 1}
    fields = {"replicas": 3, "strategy": {"rollingUpdate": {"maxUnavailable": 3}}}
    world = Cluster(spec(cpu=400, **fields))
    world.register("a2", cpu=1000)
    finish(world)
    world.submit(spec(cpu=500, topologySpreadConstraints=[term], **fields))
    world.submit(spec("later", 900))
    scale(world, 2)
    world.ends("default/web.2", STOPPED)
    world.settle()
    finish(world)
    assert live(world, "web") == 2


@pytest.mark.parametrize("is_cordoned", [False, True], ids=["at-once", "after-waiting"])
def test_recreate_may_drop_the_anti_affinity_between_its_copies(is_cordoned: bool) -> None:
    world = two_nodes(spec(cpu=400, **KINDS["recreate"], **affinity("podAntiAffinity", "web")))
    cordon(world, "cordoned" if is_cordoned else "ready")
    world.submit(spec(cpu=400, release=2, **KINDS["recreate"], **on("a1")))
    cordon(world, "ready")
    finish(world)
    assert (live(world, "web"), running_releases(world)) == (2, {"2"})


def test_old_copy_returns_while_an_update_drops_its_order() -> None:
    world = Cluster(spec(cpu=400, **ORDERED))
    finish(world)
    world.submit(spec(cpu=700, replicas=2))
    world.ends("default/web.1", BAD)
    assert finish(world) == ["web.1"]


def test_surge_copy_that_crashes_keeps_its_place() -> None:
    surging = {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}
    world = Cluster(spec(cpu=400, **surging))
    world.submit(spec(cpu=400, release=2, **surging))
    world.schedule()
    world.submit(spec("later", 400))
    world.ends("default/web.1", BAD)
    assert (world.settle(), world.settle(20_000)) == ([], ["web.1"])


def test_service_that_returns_as_a_system_job_keeps_no_place_on_another_node() -> None:
    world = two_nodes(spec(**on("a2")))
    world.stop("web")
    world.submit(spec(kind="system"))
    stop_all(world)
    assert not check_placeholders(world.state.store)


def test_job_that_finishes_while_its_replacement_waits_leaves_the_queue() -> None:
    world = Cluster(spec("neighbour", 300), spec(restartPolicy="Never"))
    world.submit(spec(cpu=900, restartPolicy="Never"))
    world.ends("default/web.0", BAD)
    assert world.apply(commands.PurgeJob("default", "web", world.now_ms)).ok
    assert world.settle() == []


def test_system_job_that_loses_all_nodes_but_its_canary_still_needs_a_promotion() -> None:
    world = two_nodes(spec(kind="system", strategy={"canary": 1}))
    world.submit(spec(kind="system", release=2, strategy={"canary": 1}))
    finish(world)
    world.cordon("a2", "draining")
    finish(world)
    assert (running_releases(world), world.state.store.jobs.by_id[WEB].status.stable) == ({"2"}, False)


def test_recreate_without_a_place_waits_also_right_after_a_reboot() -> None:
    world = Cluster(spec("neighbour", 300), spec(**RECREATE))
    world.register("a1", cpu=1000, incarnation="i2", boot="b2")
    world.submit(spec(cpu=900, **RECREATE))
    assert sorted(finish(world)) == ["neighbour.0", "web.0"]


def test_gang_member_may_be_nominated_for_the_place_of_another() -> None:
    world = two_nodes(spec(cpu=900, **KINDS["gang"]))
    world.register("a3", cpu=1000)
    world.submit(spec("low", 900, priority=-1))
    world.settle()
    world.cordon(str(world.formatted("default/web.0").node))
    for member in ("default/web.0", "default/web.1"):
        world.ends(member, BAD)
    assert world.settle(HOUR_MS) == []
    assert len(world.state.store.precedence.nominations()) == 2
    assert sorted(finish(world)) == ["web.0", "web.1"]


def test_copy_that_will_inherit_from_its_siblings_does_not_count_as_down() -> None:
    world = Cluster(spec(cpu=300, replicas=3, **RECREATE), spec("neighbour", 100))
    world.submit(spec(cpu=450, release=2, replicas=2, **RECREATE))
    world.submit(spec(cpu=500, release=3, replicas=2, **RECREATE))
    finish(world)
    assert live(world, "web") == 2


def test_old_copy_that_has_failed_for_good_gets_no_shared_place() -> None:
    world = Cluster(spec(cpu=300, replicas=3, restartPolicy="Never"))
    world.submit(spec(cpu=300, replicas=2, nodeSelector={"disk": "ssd"}))
    world.ends("default/web.0", BAD)
    stop_all(world)
    assert not world.state.store.placeholders.by_job


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize("first", ["default/web.0", "default/web.1"])
def test_replacement_gets_the_quota_of_a_surplus_copy_on_another_node(strategy: dict[str, Any], first: str) -> None:
    world = two_nodes(spec(cpu=400, replicas=2, **strategy), spec("later", 100), quota=800)
    world.submit(spec(cpu=800, **strategy))
    world.ends(first, STOPPED)
    assert world.settle() + finish(world) == ["web.0"]


def test_recreate_keeps_its_shared_places_while_the_next_update_waits() -> None:
    world = two_nodes(spec(cpu=400, replicas=2, **RECREATE, **on("a1")), spec("neighbour", 900, **on("a2")))
    world.submit(spec("later", 300))
    world.submit(spec(cpu=800, release=2, **RECREATE, **on("a1")))
    world.submit(spec(cpu=800, release=3, **RECREATE, **on("a2")))
    assert finish(world) == ["web.0"]


@pytest.mark.parametrize("sizes", [[6], [4, 2, 6]])
def test_gang_keeps_running_when_it_is_scaled_beyond_what_fits(sizes: list[int]) -> None:
    world = two_nodes(spec(cpu=400, replicas=2, gang=True))
    for replicas in sizes:
        assert not world.submit(spec(cpu=400, replicas=replicas, gang=True)).code
        finish(world)
    assert live(world, "web") == 2
    world.register("a3", cpu=1000)
    finish(world)
    assert live(world, "web") == 6


def test_quota_is_reserved_for_the_added_member_of_a_recreated_gang() -> None:
    world = two_nodes(spec(cpu=400, **KINDS["gang-recreate"]), quota=900)
    world.submit(spec(cpu=300, **KINDS["gang-recreate"] | {"replicas": 3}))
    world.submit(spec("later", 100))
    assert sorted(world.settle() + finish(world)) == ["web.0", "web.1", "web.2"]


def test_update_takes_the_quota_that_a_lower_priority_holds() -> None:
    world = two_nodes(spec(cpu=400), spec("low", 400, priority=-1), quota=800)
    world.ends("default/low.0", BAD)
    world.submit(spec(cpu=800))
    assert world.settle(20_000) + finish(world) == ["web.0"]


def test_waiting_replacements_are_not_nominated_for_the_same_capacity() -> None:
    fields = {"replicas": 2, "strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    world = Cluster(spec(cpu=400, **fields), spec("neighbour", 200))
    world.submit(spec(cpu=600, **fields))
    world.stop("neighbour")
    stop_all(world)
    world.schedule()
    assert not world.planner.plan(world.now_ms).placements


def test_large_gang_keeps_its_size_while_its_update_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 2)
    world = Cluster(spec(**KINDS["gang-recreate"] | {"replicas": 1}))
    world.submit(spec(cpu=300, **KINDS["gang-recreate"] | {"replicas": 4}))
    world.ends("default/web.0", BAD)
    assert finish(world) == ["web.0"]


def test_two_steps_do_not_count_on_the_same_surplus_copy() -> None:
    strategy = {"strategy": {"rollingUpdate": {"maxUnavailable": 2}}}
    world = two_nodes(spec(cpu=400, replicas=4, **strategy))
    world.submit(spec(cpu=400, replicas=3, **strategy, **on("a2")))
    world.ends("default/web.1", STOPPED)
    for _ in range(2):
        world.settle(20_000)
    finish(world)
    assert live(world, "web") == 3


def test_large_recreate_waits_for_the_copies_that_are_restarting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "TOGETHER_MAX", 2)
    world = Cluster(spec(cpu=200, replicas=4, **RECREATE))
    world.submit(spec(cpu=260, replicas=4, **RECREATE))
    world.ends("default/web.3", BAD)
    finish(world)
    assert live(world, "web") == 4


def test_large_job_reserves_the_node_that_it_moves_to(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 0)
    world = two_nodes(spec(**on("a1")))
    world.submit(spec(**on("a2")))
    world.submit(spec("later", **on("a2")))
    assert world.settle() + finish(world) == ["web.0"]


def test_large_job_keeps_its_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    fields = {"cpu": 10, "replicas": 4, **RECREATE}
    world = Cluster(spec(**fields), spec("later", 10, replicas=4), network=ClusterNetwork("10.8.0.0/16", 29))
    world.submit(spec(release=2, **fields))
    finish(world)
    assert (live(world, "web"), live(world, "later")) == (4, 1)


def test_large_job_keeps_its_anti_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    fields = {"cpu": 10, "replicas": 2, **RECREATE}
    world = Cluster(spec(**fields))
    world.submit(spec(release=2, **fields))
    stop_all(world)
    world.submit(spec("later", 10, **affinity("podAntiAffinity", "web")))
    assert world.plan(world.at("default/later.0", "a1")).refused
    assert world.settle() == ["web.0", "web.1"]


def test_large_job_that_adds_anti_affinity_counts_its_reserved_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    fields = {"cpu": 100, "replicas": 3, "strategy": {"rollingUpdate": {"maxUnavailable": 3}}}
    world = Cluster(spec(**fields))
    world.register("a2", cpu=1000)
    world.submit(spec(**fields, **affinity("podAntiAffinity", "web")))
    world.settle()
    for _ in range(2):
        finish(world)
    assert live(world, "web") == 3


def test_large_job_places_its_stopped_copies_before_it_adds_anti_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "OWNERS_MAX", 1)
    fields = {"cpu": 100, "replicas": 2, "strategy": {"rollingUpdate": {"maxUnavailable": 1}}}
    world = two_nodes(spec(**fields))
    world.submit(spec(**fields, **on("a2")))
    stop_all(world)
    world.ends("default/web.1", BAD)
    world.submit(spec(**fields, **on("a2"), **affinity("podAntiAffinity", "web")))
    finish(world)
    assert live(world, "web") == 2


def test_shared_place_does_not_repel_a_neighbour_that_was_there() -> None:
    world = Cluster(spec(cpu=300, replicas=2), spec("db", 100))
    world.submit(spec(cpu=600, **affinity("podAntiAffinity", "db")))
    stop_all(world)
    world.ends("default/db.0", BAD)
    assert world.state.store.placeholders.sharing
    assert finish(world) == ["db.0"]


def test_large_recreate_keeps_its_growth_while_a_smaller_update_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "TOGETHER_MAX", 2)
    monkeypatch.setattr(replacements, "STEP_MAX", 2)
    world = Cluster(spec(cpu=200, replicas=3, **RECREATE))
    world.submit(spec(cpu=300, replicas=3, **RECREATE))
    world.submit(spec(cpu=100, replicas=3, **RECREATE, **affinity("podAntiAffinity", "db")))
    world.submit(spec("later", 300))
    assert world.settle() + finish(world) == ["web.0", "web.1", "web.2"]


def test_promised_place_of_a_surplus_copy_outlasts_an_update_that_waits() -> None:
    world = two_nodes(spec(cpu=400, replicas=2, **on("a1")), spec("neighbour", 900, **on("a2")), spec("later", 300))
    world.submit(spec(cpu=800, release=2, **on("a1")))
    world.submit(spec(cpu=800, release=3, **on("a2")))
    world.ends("default/web.1", STOPPED)
    assert world.settle() + finish(world) == ["web.0"]


def test_copy_that_waits_for_its_turn_keeps_its_own_place_through_an_update() -> None:
    world = two_nodes(spec(cpu=100, **ORDERED, **on("a2")))
    world.submit(spec(cpu=100, release=2, **ORDERED, **on("a1")))
    stop_all(world)
    world.ends("default/web.0", BAD)
    world.submit(spec(cpu=100, release=3, **ORDERED, **on("a1")))
    world.submit(spec("later", 100, **on("a1"), **affinity("podAntiAffinity", "web")))
    assert "later.0" not in world.settle()


def test_allocation_that_a_scale_down_kept_before_it_ran_does_not_get_a_revision_without_a_place() -> None:
    canary = KINDS["canary"] | {"replicas": 1}
    world = Cluster(spec(**canary))
    finish(world)
    world.submit(spec(release=2, **canary))
    scale(world, 2)
    scale(world, 1)
    world.submit(spec(cpu=1100, release=3, **canary))
    assert finish(world) == ["web.1"]


# A system job moves to other nodes

STRATEGIES = pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])


def nodes_of(world: Cluster) -> list[str]:
    store = world.state.store
    return [store.nodes.names[slot] for slot in store.jobs.by_id[WEB].per_node]


@STRATEGIES
def test_system_job_stays_until_its_new_node_has_room(strategy: dict[str, Any]) -> None:
    world = two_nodes(spec(kind="system", **on("a1"), **strategy), spec("neighbour", 900, **on("a2")))
    world.submit(spec(kind="system", **on("a2"), **strategy))
    assert (finish(world), nodes_of(world)) == ([], ["a1"])
    assert "needs a2: free 500m more cpu on a2" in why(world)
    assert "remove the selector" not in why(world)
    world.ends("default/web.0", BAD)
    assert finish(world) == ["web.0"]
    world.submit(spec("later", 600, **on("a2")))
    world.stop("neighbour")
    finish(world)
    assert (nodes_of(world), why(world), live(world, "later")) == (["a2"], "", 0)


@STRATEGIES
def test_system_job_preempts_on_its_new_node_before_it_leaves(strategy: dict[str, Any]) -> None:
    world = two_nodes(spec(kind="system", **on("a1"), **strategy), spec("low", 900, priority=-1, **on("a2")))
    world.submit(spec(kind="system", **on("a2"), **strategy))
    world.settle()
    assert stopping(world) == ["default/low.0"]
    finish(world)
    assert nodes_of(world) == ["a2"]


@STRATEGIES
def test_system_job_takes_its_quota_to_its_new_node(strategy: dict[str, Any]) -> None:
    world = two_nodes(spec(kind="system", **on("a1"), **strategy), quota=600)
    world.submit(spec("later", 100))
    world.submit(spec(kind="system", **on("a2"), **strategy))
    stop_all(world)
    assert world.state.store.placeholders.held_quota("default")["cpu"] == 600
    assert (finish(world), nodes_of(world)) == (["web.1"], ["a2"])


@pytest.mark.parametrize("limits", [{}, {"cpu": 4000, "quota": 2000}], ids=["capacity", "quota"])
def test_large_system_recreate_reserves_its_growth(limits: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "STEP_MAX", 1)
    monkeypatch.setattr(replacements, "TOGETHER_MAX", 1)
    world = two_nodes(spec(kind="system", **RECREATE), **limits)
    world.submit(spec(cpu=1000, kind="system", **RECREATE))
    world.submit(spec("later", 300))
    assert sorted(world.settle() + finish(world)) == ["web.0", "web.1"]


def test_system_recreate_does_not_count_on_the_quota_that_another_node_keeps() -> None:
    world = two_nodes(spec(cpu=300, kind="system", **RECREATE), quota=1200)
    world.submit(spec(cpu=600, kind="system", **RECREATE, **on("a2")))
    world.submit(spec("later", 300, priority=1, **on("a1")))
    world.settle()
    world.submit(spec(cpu=900, kind="system", **RECREATE))
    finish(world)
    assert live(world, "web") == 1


def test_system_job_keeps_its_quota_until_a_new_sandboxer_has_settled() -> None:
    world = Cluster(spec(kind="system", on_disconnect="stop", **on("a1")))
    world.register("a2", cpu=1000)
    set_quota(world, 600)
    world.submit(spec("later", 100))
    world.register("a1", cpu=1000, incarnation="i2")
    world.report("default/web.0", "exited", BAD, incarnation="i2")
    assert not world.state.store.nodes.entries[0].settled
    assert world.settle(20_000) == []


def test_waiting_recreate_starts_the_old_revision_on_a_new_node() -> None:
    world = Cluster(spec(kind="system", **RECREATE), spec("neighbour", 400))
    world.submit(spec(cpu=700, release=2, kind="system", **RECREATE))
    world.register("a2", cpu=1000)
    assert (finish(world), running_releases(world)) == (["web.1"], {"1"})


# Affinity and spread


@pytest.mark.parametrize("strategy", [{"strategy": {"canary": 1}}, {"strategy": {"type": "OnDelete"}}])
@pytest.mark.parametrize("change", ["rule", "label"])
def test_new_revision_does_not_repel_the_neighbour_of_an_old_copy(change: str, strategy: dict[str, Any]) -> None:
    term = {"labelSelector": {"matchLabels": {"tier": "new"}}, "topologyKey": "skerry/node"}
    avoids_label = {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}
    world = two_nodes(spec(replicas=2, **strategy), spec("db", 400, **on("a1"), **avoids_label))
    changed = affinity("podAntiAffinity", "db") if change == "rule" else {"labels": {"tier": "new"}}
    world.submit(spec(replicas=2, **strategy, **changed))
    finish(world)
    world.state = restored(world.state)
    world.planner = Planner(world.state)
    world.ends("default/db.0", BAD)
    assert finish(world) == ["db.0"]


def test_new_copy_is_not_placed_beside_an_old_one_that_forbids_it() -> None:
    fields = {"cpu": 100, "replicas": 2, "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}
    world = two_nodes(spec(**fields, **affinity("podAntiAffinity", "web")))
    world.submit(spec(**fields))
    assert finish(world) == []
    world.register("a3", cpu=1000)
    finish(world)
    assert not world.state.store.jobs.by_id[WEB].rollout.is_active


def test_old_copy_leaves_the_node_of_a_new_one_with_anti_affinity_alone() -> None:
    world = Cluster(spec(cpu=300, replicas=3))
    world.register("a2", cpu=4000)
    world.submit(spec(cpu=300, replicas=3, **affinity("podAntiAffinity", "web")))
    world.ends("default/web.2", BAD)
    world.settle(20_000)
    finish(world)
    assert world.state.store.jobs.by_id[WEB].per_node == {0: 2, 1: 1}


def test_deleted_copy_has_the_rules_of_the_new_revision() -> None:
    fields = {"cpu": 100, "replicas": 2, "strategy": {"type": "OnDelete"}}
    world = two_nodes(spec(**fields))
    world.submit(spec(**fields, **affinity("podAntiAffinity", "db")))
    world.lose("a1")
    finish(world)
    world.submit(spec("db", 100))
    assert (finish(world), live(world, "db")) == ([], 0)


def test_copies_return_after_a_reboot_although_a_full_node_has_raised_their_skew() -> None:
    world = Cluster(spec(cpu=300, replicas=2, **SPREAD))
    world.register("a2", cpu=100)
    world.register("a1", cpu=1000, boot="b2")
    assert finish(world) == ["web.0", "web.1"]


def test_place_that_a_copy_leaves_does_not_count_for_its_skew() -> None:
    world = two_nodes(spec(cpu=100, replicas=2, **SPREAD))
    left = world.formatted("default/web.0").node
    world.register(left, cpu=1000, boot="b2")
    applied = world.plan(world.at("default/web.0", "a2" if left == "a1" else "a1"))
    assert [rejection.code for rejection in applied.refused] == ["topology-spread"]


def test_place_that_a_copy_takes_from_a_lower_priority_no_longer_counts_for_its_skew() -> None:
    rule = {"labelSelector": {"matchLabels": {"app": "a"}}, "topologyKey": "skerry/node", "maxSkew": 1}
    together = {"labels": {"app": "a"}, "topologySpreadConstraints": [rule]}
    world = Cluster(spec("low", **together))
    world.register("a2", cpu=4000)
    world.register("a1", cpu=1000, boot="b2")
    world.submit(spec(replicas=4, priority=1, **together))
    nodes = ["a2", "a1", "a2", "a2"]  # a1 has room for only one copy
    applied = world.plan(*(world.at(f"default/web.{ordinal}", node) for ordinal, node in enumerate(nodes)))
    assert [(one.allocation, one.code) for one in applied.refused] == [("default/web.3", "topology-spread")]


def test_gang_member_returns_although_a_full_node_has_raised_its_skew() -> None:
    world = Cluster(spec(cpu=300, **KINDS["gang"], **SPREAD))
    world.register("a2", cpu=100)
    world.ends("default/web.1", BAD)
    assert finish(world) == ["web.1"]


@pytest.mark.parametrize("event", ["reboot", "crash"])
def test_whole_gang_returns_although_a_full_node_has_raised_its_skew(event: str) -> None:
    world = Cluster(spec(cpu=300, **KINDS["gang"], **SPREAD))
    world.register("a2", cpu=100)
    if event == "reboot":
        world.register("a1", cpu=1000, boot="b2")
    else:
        world.ends("default/web.0", BAD)
        world.ends("default/web.1", BAD)
    assert finish(world) == ["web.0", "web.1"]


def test_returning_gang_takes_no_more_than_its_places_in_one_domain() -> None:
    world = Cluster()
    world.register("a2", cpu=300)
    world.submit(spec(cpu=300, **KINDS["gang"] | {"replicas": 3}, **SPREAD))
    assert len(finish(world)) == 3
    world.register("a3", cpu=100)
    world.register("a1", cpu=1000, boot="b2")
    world.register("a2", cpu=100, boot="b2")
    assert (finish(world), live(world, "web")) == ([], 0), "all three fit on a1, which had two"


def test_batch_update_that_adds_a_spread_rule_follows_it() -> None:
    world = Cluster(spec(cpu=300, replicas=2, kind="batch"))
    world.register("a2", cpu=1000)
    world.submit(spec(cpu=300, replicas=2, kind="batch", **SPREAD))
    world.register("a3", cpu=100)
    world.cordon("a2")
    stop_all(world)
    world.settle()
    assert live(world, "web") < 2


def test_copy_with_a_place_does_not_count_as_down_while_a_stopping_sibling_repels_it() -> None:
    fields = {"cpu": 300, "replicas": 3, "strategy": {"rollingUpdate": {"maxUnavailable": 3}}}
    world = Cluster(spec(**fields))
    world.register("a2", cpu=1000)
    world.ends("default/web.2", BAD)
    world.submit(spec(**fields, **affinity("podAntiAffinity", "web")))
    for _ in range(2):
        finish(world)
    assert live(world, "web") == 3


def test_place_that_no_rollout_reserved_does_not_waive_a_new_spread_rule() -> None:
    world = Cluster(spec(cpu=300, replicas=3))
    world.register("a2", cpu=100)
    world.stop()
    world.submit(spec(cpu=300, replicas=3, **SPREAD))  # while the copies are still stopping
    finish(world)
    assert live(world, "web") == 1


@pytest.mark.parametrize("strategy", [RECREATE, {"strategy": {"rollingUpdate": {"maxUnavailable": 3}}}])
def test_replacement_in_a_shared_place_returns_whatever_the_skew(strategy: dict[str, Any]) -> None:
    world = Cluster(spec(cpu=300, replicas=3, **SPREAD, **strategy))
    finish(world)
    world.submit(spec(cpu=450, replicas=2, **SPREAD, **strategy))
    assert len(stopping(world)) == 3
    world.register("a2", cpu=100)
    finish(world)
    assert live(world, "web") == 2


def test_rollout_that_a_spread_rule_blocks_says_so() -> None:
    world = Cluster(spec(cpu=100, replicas=3, **SPREAD))
    finish(world)
    world.register("a2", cpu=50)
    restart(world)
    assert "spread" in why(world)


@pytest.mark.parametrize("event", [restart, lambda world: world.register("a1", cpu=1000, boot="b2")])
def test_copies_with_affinity_to_each_other_return_to_their_places(event: Callable[[Cluster], object]) -> None:
    world = Cluster(spec(cpu=300, replicas=3, **RECREATE, **affinity("podAffinity", "web")))
    finish(world)
    world.register("a2", cpu=400)
    event(world)
    finish(world)
    assert live(world, "web") == 3


@pytest.mark.parametrize("kind", SERVICES)
def test_place_is_kept_through_a_clean_shutdown_of_its_node(kind: str) -> None:
    world = Cluster(spec(cpu=300, namespace="shop", **KINDS[kind]), spec("filler", 100, namespace="shop"))
    finish(world)
    rows = sorted(world.state.store.nodes.rows[0])
    world.submit(spec("later", 700))
    leaving = Taint(LEAVING, "", TaintEffect.NO_SCHEDULE)
    world.apply(commands.SetNodeTaints("a1", (leaving,), (), world.now_ms))
    for allocation in [world.state.store.allocation_of(row) for row in rows]:
        world.ends(allocation, STOPPED)
    world.apply(commands.SetNodeTaints("a1", (), ((LEAVING, ""),), world.now_ms))
    world.settle(60_000)
    assert (live(world, "later"), len(world.state.store.nodes.rows[0])) == (0, len(rows))


def test_restart_of_a_gang_that_is_down_does_not_start_a_part_of_it() -> None:
    world = Cluster(spec(cpu=400, gang=True, replicas=2))
    finish(world)
    world.register("a1", cpu=500, boot="b2")
    restart(world)
    assert (finish(world), live(world, "web")) == ([], 0)
    world.register("a2", cpu=500)
    finish(world)
    assert live(world, "web") == 2


@pytest.mark.parametrize("kind", ["rolling", "recreate", "ordered", "gang", "gang-recreate"])
@pytest.mark.parametrize("event", ["lost", "cordoned"])
@pytest.mark.parametrize(("cpu", "fits"), [(400, True), (1000, False)])
@pytest.mark.slow_combinations
def test_update_of_a_job_that_is_down_preempts_on_its_new_node(kind: str, event: str, cpu: int, fits: bool) -> None:
    fields = {"priority": 5, **KINDS[kind]}
    on_a1, on_a2 = ({"nodeSelector": {"skerry/node": node}} for node in ("a1", "a2"))
    world = two_nodes(spec("low", cpu=900, **on_a2), spec(cpu=400, **on_a1, **fields))
    if event == "lost":
        world.lose("a1")
    else:
        world.cordon("a1")
        world.register("a1", cpu=1000, boot="b2")
    finish(world)
    world.submit(spec(cpu=cpu, release=2, **on_a2, **fields))
    started = [name for name in finish(world) + finish(world) if name.startswith("web")]
    assert len(started) == (2 if fits else 0 if "gang" in kind else 1)


def zones(*names: str) -> Cluster:
    world = Cluster(labels={"z": names[0]})
    for number, name in enumerate(names[1:], 2):
        world.register(f"a{number}", cpu=1000, labels={"z": name})
    return world


def system_in(zone: str, **fields: Any) -> ResolvedJob:
    return spec(kind="system", nodeSelector={"z": zone}, **fields)


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize("event", ["cordoned", "draining", "lost"])
def test_system_job_returns_to_its_old_node_when_the_new_one_closes(strategy: dict[str, Any], event: str) -> None:
    world = zones("old", "new")
    world.submit(system_in("old", **strategy))
    finish(world)
    world.submit(system_in("new", release=2, **strategy))
    if event == "lost":
        world.lose("a2")
    else:
        world.cordon("a2", event)
    finish(world)
    assert live(world, "web") == 1


@pytest.mark.parametrize("strategy", [{}, RECREATE], ids=["rolling", "recreate"])
@pytest.mark.parametrize("event", [Cluster.cordon, Cluster.lose])
def test_node_that_closed_while_a_system_job_was_stranded_does_not_stall_it(
    strategy: dict[str, Any], event: Callable[[Cluster, str], object]
) -> None:
    world = zones("old", "new", "new")
    for one in (system_in("old", **strategy), spec("b2", 900, **on("a2")), spec("b3", 900, **on("a3"))):
        world.submit(one)
    finish(world)
    world.submit(system_in("new", **strategy))
    event(world, "a3")
    world.stop("b2")
    finish(world)
    world.settle(60_000)
    assert (live(world, "web"), world.state.store.jobs.by_id[WEB].rollout.is_active) == (1, False)


def test_system_job_that_waits_for_a_full_node_is_not_told_to_raise_its_quota() -> None:
    world = zones("old", "new")
    set_quota(world, 300)
    world.submit(spec("full", 900, namespace="shop", **on("a2")))
    world.submit(system_in("old", cpu=300))
    finish(world)
    world.submit(system_in("new", cpu=300))
    assert "namespace set" not in why(world)
    assert "a2" in why(world)


# Random updates and events


def _submit_random(world: Cluster, rng: Random, release: int, fields: dict[str, Any]) -> None:
    rules = [affinity("podAntiAffinity", "web"), affinity("podAntiAffinity", "db"), {"labels": {"a": "b"}}]
    rules += [] if fields.get("kind") == "system" else [SPREAD]
    traits = rng.choice([{}, {}, {}, PORT, on("a1"), on("a2"), *rules])
    world.submit(spec(cpu=rng.choice([100, 200, 300, 400, 600, 900]), release=release, **fields, **traits))


@pytest.mark.parametrize("seed", seeds(2000, in_ci=60))
@pytest.mark.slow_except("?", "1?")
def test_no_service_loses_a_copy_to_an_update_and_other_events(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    if rng.random() < 0.4:
        monkeypatch.setattr(retention, "OWNERS_MAX", 1)
        monkeypatch.setattr(replacements, "STEP_MAX", 2)
        monkeypatch.setattr(replacements, "TOGETHER_MAX", 2)
    world, kind = two_nodes(quota=rng.choice([0, 1200, 1600, 4000])), rng.choice(SERVICES)
    before, after = (KINDS[kind] | {"replicas": rng.randint(1, 4)} for _ in range(2))
    if kind == "system":
        before = after = KINDS[kind] | rng.choice([{}, RECREATE])
    elif "gang" in kind:  # a gang that grows cannot restart unless the added members fit too
        after["replicas"] = min(before["replicas"], after["replicas"])
    world.submit(spec(cpu=rng.choice([100, 200, 300]), **before))
    world.submit(spec("db", rng.choice([100, 700]), **on("a1")))
    finish(world)
    needed = {"web": min(live(world, "web"), after.get("replicas", 1)), "db": live(world, "db")}
    _submit_random(world, rng, 2, after)
    for step in range(3, 7):
        event, store = rng.choice(["later job", "update", "exit", "crash", "reboot", "pass"]), world.state.store
        running = [row for rows in store.nodes.rows for row in rows if not store.attempts.stop_index[row]]
        if event == "later job":
            world.submit(
                spec(f"later{step}", rng.choice([10, 100, 300, 500]), replicas=3, priority=rng.choice([0, -1]))
            )
            world.settle()
        elif event == "update":
            _submit_random(world, rng, step, after)
        elif event == "exit" and stopping(world):
            world.ends(rng.choice(stopping(world)), STOPPED)
        elif event == "crash" and running:
            world.ends(store.allocation_of(rng.choice(running)), BAD)
        elif event == "reboot":
            world.register(rng.choice(["a1", "a2"]), cpu=1000, boot=f"b{step}")
        assert not check_placeholders(world.state.store)
    for _ in range(3):
        finish(world)
    while stopping(world):
        finish(world)
    assert all(live(world, name) >= count for name, count in needed.items())

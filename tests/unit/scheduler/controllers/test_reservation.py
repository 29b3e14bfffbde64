"""Capacity is reserved for long-pending jobs while other jobs backfill elsewhere."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from scheduler.explain.placement import explain
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import REQUIRED
from scheduler.model import commands
from scheduler.model.types import Gpus, ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.apply.placement.reservation import (
    CLASSES_MAX,
    JOBS_MAX,
    NODES_MAX,
    PAUSE_MS,
    TURN_MS,
    UNUSED_MS,
    WAITED_MS,
    reservation_due,
)
from scheduler.state.capacity import system_claims
from scheduler.state.estimates import LONG_RUN_MS
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

AWAY_FROM_FIRST = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "first"}}}


def live(world: SchedulerWorld, name: str) -> int:
    return world.state.store.jobs.by_id[f"default/{name}"].live


def small(world: SchedulerWorld, name: str = "small", replicas: int = 1, **changes: object) -> None:
    world.submit(job(name, **{"replicas": replicas, "kind": "batch", "cpu_millicores": 250, **changes}))


def reserved(world: SchedulerWorld, delay_ms: int = 0) -> list[str]:
    """Make a pass as the leader does, and return the nodes of a new reservation."""
    if (command := reservation_due(world.state.store, world.now_ms, delay_ms)) is None:
        return []
    return [node for kind, fields in world.apply(command).changes if kind == "reserve" for node in fields["nodes"]]


def holder_after(world: SchedulerWorld, wait_ms: int, delay_ms: int = 0) -> str:
    world.now_ms += wait_ms
    reserved(world, delay_ms)
    return " ".join(reservation.job.name for reservation in world.state.store.holds.reservations())


def busy(world: SchedulerWorld, *, reserves: bool, steps: int = 100) -> tuple[int | None, int]:
    """Run a stream of small batch jobs.

    Return the second at which the large job starts, and the number of small jobs that finished.
    """
    rng, planner, ended = random.Random(1), Planner(world.state), 0
    small(world, replicas=250)
    while placements := planner.plan(world.now_ms).placements:
        world.plan(*placements)
    world.submit(job("large", replicas=2, kind="batch", cpu_millicores=1000, gang=True))
    for second in range(steps):
        world.now_ms += 1000
        running = [item.id for item in job_detail(world.state, "default/small").allocations if item.state == "placed"]
        for name in rng.sample(running, min(2, len(running))):
            world.ends(name)
            ended += 1
        if reserves:
            reserved(world)
        while placements := planner.plan(world.now_ms).placements:
            assert world.plan(*placements).refused == ()
        if live(world, "large"):
            return second, ended
    return None, ended


def test_gang_does_not_starve_behind_a_stream_of_small_jobs():
    starved, _ = busy(SchedulerWorld("a1", "a2", "a3", "a4", cpu=1000), reserves=False)
    assert starved is None, "else this shows nothing"
    second, ended = busy(SchedulerWorld("a1", "a2", "a3", "a4", cpu=1000), reserves=True)
    assert second is not None
    assert second < 60
    assert ended > 1.5 * second, "the others go on meanwhile"


@pytest.fixture
def held() -> SchedulerWorld:
    """a1 is reserved for `large` and is half free. a2 is full of services."""
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("fixed", cpu_millicores=1000, node_selector=(("skerry/node", "a2"),)))
    small(world, replicas=4)
    assert len(world.schedule().placed) == 5
    world.submit(job("large", kind="batch", cpu_millicores=1000))
    assert reserved(world) == []
    world.now_ms += WAITED_MS
    assert reserved(world) == ["a1"]
    world.ends("default/small.0")
    world.ends("default/small.1")
    return world


def test_apply_enforces_reservations_against_equal_but_not_higher_priority(held):
    small(held, "equal")
    assert held.schedule().placed == ()
    found = explain(held.state, "default/equal", held.now_ms)
    assert found is not None
    assert found.counts["cpu"] == 2, "what is kept is not free"
    assert "a1 reserved for default/large, which has waited longer" in found.reason
    own = explain(held.state, "default/large", held.now_ms)
    assert own is not None
    assert own.nearest.change.startswith("free 500m"), "what is kept for it is not in its way"
    refused = held.plan(held.at("default/equal.0", "a1")).refused
    assert [refusal.code for refusal in refused] == ["no-cpu"]
    small(held, "urgent", priority=1)
    assert [name for name, _, _ in held.schedule().placed] == ["default/urgent.0"]


def test_reserving_job_is_placed_once_it_fits_and_the_reservation_ends(held):
    small(held, "equal")
    held.ends("default/small.2")
    assert held.schedule().placed == ()
    held.ends("default/small.3")
    assert [name for name, _, _ in held.schedule().placed] == ["default/large.0"]
    assert held.state.store.holds.reservations() == []


def test_stopping_the_job_releases_its_reservation(held):
    planner = Planner(held.state)
    small(held, "equal")
    assert planner.plan(held.now_ms).placements == ()
    held.stop("large")
    assert len(planner.plan(held.now_ms).placements) == 1


def test_planning_terminates_during_a_reservation(held):
    """Jobs that need a port are retried after every change, so a planning pass must not count as a change."""
    for number in range(3):
        small(held, f"equal{number}", ports=(80,))
    planner = Planner(held.state)
    assert [planner.plan(held.now_ms, limit=4).more for _ in range(4)][-1] is False


def test_reservation_ends_when_another_allocation_of_the_job_is_placed(held):
    held.submit(job("large", kind="batch", cpu_millicores=1000, replicas=2))
    held.now_ms += WAITED_MS
    assert reserved(held) == ["a1"]
    held.register("a3", cpu=1000)
    assert held.plan(held.at("default/large.1", "a3")).placed
    assert held.state.store.holds.reservations() == []


def test_reservation_ends_when_a_higher_priority_service_takes_the_node(held):
    small(held, "equal")
    held.submit(job("urgent", priority=1))
    assert [name for name, _, _ in held.schedule().placed] == ["default/urgent.0"]
    assert reserved(held) == []
    assert held.state.store.holds.reservations() == []
    assert [name for name, _, _ in held.schedule().placed] == ["default/equal.0"]


@pytest.mark.parametrize("gang", [False, True])
def test_nomination_wins_over_a_later_reservation(gang: bool) -> None:
    """The reservation gets only the capacity that the nomination leaves."""
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("etl", kind="batch", cpu_millicores=500, priority=1))
    world.submit(job("low", cpu_millicores=400))
    world.schedule()
    world.submit(job("large", cpu_millicores=600, priority=5, preemption="Never"))
    world.submit(job("web", cpu_millicores=400, priority=1, gang=gang))
    world.schedule()
    world.now_ms += WAITED_MS
    assert reserved(world) == ["a1"]
    world.ends("default/low.0", STOPPED)
    result = world.schedule()
    assert ([name for name, _, _ in result.placed], result.refused) == (["default/web.0"], ())


def test_no_reservation_for_a_job_that_is_already_preempting(held):
    held.submit(job("urgent", cpu_millicores=1000, priority=1))
    assert [kind for kind, _ in held.schedule().changes] == ["preempt"]
    held.now_ms += WAITED_MS
    assert reserved(held) != ["a2"]
    assert held.state.store.holds.reservations()[0].job.name == "large"


def test_reservation_ends_when_the_job_preempts_elsewhere(held):
    held.submit(job("fixed", cpu_millicores=1000, node_selector=(("skerry/node", "a2"),), priority=-1))
    small(held, "equal")
    result = held.schedule()
    assert [fields["job"] for kind, fields in result.changes if kind == "preempt"] == ["default/large"]
    assert ([name for name, _, _ in result.placed], result.refused) == (["default/equal.0"], ())


@pytest.mark.parametrize("namespace", ["default", "team"])
@pytest.mark.parametrize("cpu", [250, 900])
def test_reservation_passes_only_to_a_higher_priority(held, namespace, cpu):
    small(held, "later", cpu_millicores=cpu, namespace=namespace)
    assert holder_after(held, LONG_RUN_MS // 2) == "large"
    small(held, "urgent", cpu_millicores=900, priority=1, preemption="Never")
    assert holder_after(held, WAITED_MS) == "urgent"


@pytest.mark.parametrize("is_older", [False, True])
def test_reservation_does_not_keep_a_running_service_down(is_older: bool) -> None:
    world = SchedulerWorld("a1", cpu=1000)
    small(world, cpu_millicores=500)
    world.schedule()
    specs = [job("web"), job("large", kind="batch", cpu_millicores=900)]
    for spec in specs if is_older else reversed(specs):
        world.submit(spec)
    world.schedule()
    assert holder_after(world, WAITED_MS) == "large"
    assert not Planner(world.state).plan_new_job(job("new"), world.now_ms).placements
    world.submit(job("new"))  # of the same size, and tried first
    world.submit(job("web", env={"RELEASE": "2"}))
    world.ends("default/web.0", STOPPED)
    assert [name for name, _, _ in world.schedule().placed] == ["default/web.0"]
    assert holder_after(world, TURN_MS) == "large"


def test_batch_work_that_does_not_end_blocks_others_only_once(held):
    small(held, "equal")
    assert holder_after(held, LONG_RUN_MS) != "large"
    assert len(held.schedule().placed) == 1
    small(held, "large2", cpu_millicores=1000)
    assert holder_after(held, WAITED_MS) == holder_after(held, 100 * LONG_RUN_MS) == ""


def test_unused_reservation_expires_and_its_job_pauses(held):
    held.now_ms += 2 * UNUSED_MS
    small(held, "urgent", priority=1)
    held.schedule()
    assert holder_after(held, UNUSED_MS) == holder_after(held, UNUSED_MS) == "large", "earlier work still runs"
    held.ends("default/small.2")
    held.ends("default/small.3")
    assert holder_after(held, 0) == holder_after(held, UNUSED_MS - 1) == "large"
    assert holder_after(held, 1) == holder_after(held, PAUSE_MS) == ""
    assert holder_after(held, WAITED_MS) == holder_after(held, TURN_MS) == "large"


def test_reservation_ends_when_its_job_exceeds_the_quota(held):
    held.apply(commands.SetNamespace("default", {"allocations": 1}, (), 0, held.now_ms))
    assert holder_after(held, TURN_MS) == ""


@pytest.mark.parametrize(
    ("nodes", "changes", "wait_ms"),
    [
        (1, {}, 37_500),
        (2, {}, 600_000),
        (20, {}, 300_000),
        (1, {"kind": "service"}, WAITED_MS),
        (1, {"priority": 1}, WAITED_MS),
    ],
)
def test_only_batch_jobs_among_equals_are_delayed_and_by_their_size(nodes, changes, wait_ms):
    world = SchedulerWorld(*(f"a{number}" for number in range(nodes)), cpu=1000)
    small(world, replicas=nodes, cpu_millicores=600)
    world.schedule()
    small(world, "large", cpu_millicores=1000, preemption="Never", **changes)
    assert holder_after(world, wait_ms - 1_000, 600_000) == ""
    assert holder_after(world, 1_000, 600_000) == "large"


def test_infeasible_jobs_of_another_namespace_and_infeasible_nodes_block_no_reservation():
    world = SchedulerWorld(*(f"a{number}" for number in range(3 * NODES_MAX)), cpu=1000)
    world.submit(job("fixed", replicas=3 * NODES_MAX, cpu_millicores=501))
    world.schedule()
    world.register("last", cpu=1000)
    small(world, cpu_millicores=900)
    world.schedule()
    for number in range(JOBS_MAX):
        small(world, f"vain{number}", cpu_millicores=2000, namespace="team")
    small(world, "large", cpu_millicores=1000)
    assert [holder_after(world, TURN_MS) for _ in range(8)][-1] == "large"


@pytest.mark.parametrize(
    "fields",
    [
        {"kind": "system", "nodeSelector": {"skerry/node": "a2"}},
        {"affinity": {"podAntiAffinity": {REQUIRED: [AWAY_FROM_FIRST]}}},
    ],
)
def test_pinned_job_or_job_with_rules_reserves_a_node_that_it_may_use(fields):
    world = SchedulerWorld("a1", "a2", cpu=1000)
    small(world, "first", node_selector=(("skerry/node", "a1"),))
    small(world, "second", node_selector=(("skerry/node", "a2"),), cpu_millicores=500)
    world.schedule()
    world.submit(large_job(**fields))
    world.now_ms += WAITED_MS
    assert reserved(world) == ([] if "kind" in fields else ["a2"]), "a system job has a claim instead"
    small(world, "later", node_selector=(("skerry/node", "a2"),))
    assert world.schedule().placed == ()
    world.ends("default/second.0")
    assert [name for name, _, _ in world.schedule().placed] == ["default/large.0"]


def test_no_reservation_behind_services_or_over_quota():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("fixed", cpu_millicores=100))
    world.schedule()
    world.submit(job("large", kind="batch", cpu_millicores=1000))
    world.submit(job("fitting", kind="batch", cpu_millicores=900, namespace="team"))
    world.apply(commands.SetNamespace("team", {"allocations": 0}, (), 0, world.now_ms))
    world.now_ms += WAITED_MS
    assert reserved(world) == []
    world.apply(commands.SetNamespace("team", {}, ("allocations",), 0, world.now_ms))
    assert reserved(world) == ["a1"]


def test_many_infeasible_jobs_do_not_block_a_feasible_reservation():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("fixed", cpu_millicores=100))
    small(world, replicas=3)
    world.schedule()
    for number in range(3 * CLASSES_MAX):
        world.submit(job(f"vain{number}", kind="batch", cpu_millicores=901 + number, priority=1))
    world.submit(job("large", kind="batch", cpu_millicores=900))
    world.now_ms += WAITED_MS
    for _ in range(4):
        if kept := reserved(world):
            break
        world.now_ms += TURN_MS
    assert kept == ["a1"]


def test_gpus_are_reserved_too():
    world = SchedulerWorld()
    world.register("g1", gpus=Gpus(4, "h100"))
    for name in ("one", "two"):
        world.submit(job(name, kind="batch", gpu_thousandths=2000))
    world.schedule()
    world.submit(job("four", kind="batch", gpu_thousandths=4000))
    world.now_ms += WAITED_MS
    assert reserved(world) == ["g1"]
    world.submit(job("three", kind="batch", gpu_thousandths=2000))
    world.ends("default/one.0")
    assert world.schedule().placed == ()
    world.ends("default/two.0")
    assert [name for name, _, _ in world.schedule().placed] == ["default/four.0"]


def test_no_reservation_on_infeasible_nodes():
    """The node is in another pool, or is overcommitted and physically too small for the job."""
    world = SchedulerWorld("a1", cpu=1000)
    world.overcommit(cpu=200)
    small(world, replicas=8)
    assert len(world.schedule().placed) == 8
    world.submit(job("too-large", kind="batch", cpu_millicores=1500))
    world.submit(job("elsewhere", kind="batch", cpu_millicores=900, pool="batch"))
    world.now_ms += WAITED_MS
    assert reserved(world) == []
    world.submit(job("here", kind="batch", cpu_millicores=900))
    world.now_ms += WAITED_MS
    assert reserved(world) == ["a1"]


def test_no_gang_reservation_on_an_overallocated_node() -> None:
    """The pool's overcommit factor was lowered while services used the extra capacity."""
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.overcommit(cpu=150)
    world.submit(job("fixed", replicas=3, cpu_millicores=500, node_selector=(("skerry/node", "a1"),)))
    small(world, replicas=4, node_selector=(("skerry/node", "a2"),))
    assert len(world.schedule().placed) == 7
    world.overcommit(cpu=100)
    world.submit(job("large", replicas=4, kind="batch", cpu_millicores=500, gang=True))
    world.now_ms += WAITED_MS
    assert reserved(world) == []


def large_job(**fields: object) -> ResolvedJob:
    file = {"name": "large", "command": ["/bin/true"], "priority": 0, "resources": {"requests": {"cpu": "1"}}}
    return resolve_object(file | fields)


def on(node: str) -> tuple[tuple[str, str]]:
    return (("skerry/node", node),)


def test_distant_estimated_end_does_not_idle_the_cluster():
    world = SchedulerWorld("a1", cpu=1000)
    small(world, estimate_ms=20 * LONG_RUN_MS)
    world.schedule()
    small(world, "large", cpu_millicores=1000)
    assert holder_after(world, WAITED_MS) == "large", "the estimate may be far too long"
    small(world, "later", estimate_ms=2 * LONG_RUN_MS)
    assert world.schedule().placed == ()
    world.stop("later")
    assert holder_after(world, LONG_RUN_MS) == holder_after(world, 17 * LONG_RUN_MS) == ""
    assert holder_after(world, LONG_RUN_MS) == "large"


@pytest.mark.parametrize(("pool", "holders"), [("other", "large second"), ("all", "large"), ("default", "large")])
def test_each_pool_has_its_own_reservation(held, pool, holders):
    held.register("b1", cpu=1000, pool="other")
    small(held, "first", pool="other")
    held.schedule()
    small(held, "second", cpu_millicores=1000, pool=pool)
    assert holder_after(held, WAITED_MS) == holders
    small(held, "later", pool="all")
    result = held.schedule()
    assert (len(result.placed), result.refused) == (0 if pool == "other" else 1, ())
    small(held, "urgent", cpu_millicores=1000, pool="all", priority=1, preemption="Never")
    assert holder_after(held, WAITED_MS) == "urgent"


@pytest.mark.parametrize("has_budget", [False, True])
def test_lower_priority_service_runs_on_reserved_capacity_if_it_can_be_preempted(held, has_budget):
    held.register("a3", cpu=100)
    held.submit(job("low", priority=-1, available_min=int(has_budget)))
    held.schedule()
    held.submit(job("new", priority=-1))
    held.submit(job("low", priority=-1, available_min=int(has_budget), cpu_millicores=200))
    held.ends("default/low.0", STOPPED)
    held.cordon("a3")
    assert [name for name, _, _ in held.schedule().placed] == ([] if has_budget else ["default/low.0"])
    assert holder_after(held, TURN_MS) == "large"
    held.ends("default/small.2")
    held.ends("default/small.3")
    held.schedule()
    if not has_budget:
        held.ends("default/low.0", STOPPED)
        held.schedule()
    assert live(held, "large")


@pytest.mark.parametrize(("budget", "nodes"), [(0, ["a1"]), (1, [])])
def test_reservation_counts_on_victims_without_a_budget(budget, nodes):
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("low", priority=-1, available_min=budget))
    small(world, estimate_ms=600_000)
    world.schedule()
    small(world, "large", cpu_millicores=1000)
    world.now_ms += WAITED_MS
    assert reserved(world) == nodes
    small(world, "short", estimate_ms=60_000)
    assert len(world.schedule().placed) == 1


OWN_ZONE = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"skerry/job": "large"}}}


@pytest.mark.parametrize(
    ("rules", "zones", "nodes"),
    [
        ({"affinity": {"podAntiAffinity": {REQUIRED: [OWN_ZONE]}}}, "xxy", ["a0", "a2"]),
        ({"affinity": {"podAntiAffinity": {REQUIRED: [OWN_ZONE]}}}, "xxx", []),
        ({"affinity": {"podAffinity": {REQUIRED: [OWN_ZONE]}}}, "xyy", ["a1", "a2"]),
        ({"affinity": {"podAffinity": {REQUIRED: [OWN_ZONE]}}}, "xyz", []),
        (
            {"topologySpreadConstraints": [OWN_ZONE | {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]},
            "xxy",
            ["a0", "a2"],
        ),
    ],
)
def test_gang_reserves_nodes_that_its_rules_allow_together(rules, zones, nodes):
    world = SchedulerWorld()
    for number, zone in enumerate(zones):
        world.register(f"a{number}", cpu=1000, labels={"zone": zone})
        small(world, f"on-a{number}", node_selector=on(f"a{number}"))
    world.schedule()
    world.submit(large_job(kind="batch", gang=True, replicas=2, **rules))
    world.now_ms += WAITED_MS
    assert reserved(world) == nodes
    small(world, "later", replicas=12)
    for node in nodes:
        world.ends(f"default/on-{node}.0")
        assert world.schedule().refused == ()
    assert live(world, "large") == len(nodes)


def test_infeasible_allocation_of_a_system_job_does_not_starve_the_others():
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("fixed", node_selector=on("a1")))
    small(world, node_selector=on("a2"))
    world.schedule()
    world.submit(replace(large_job(kind="system"), profile="custom"))  # with a built-in profile, it has claims instead
    world.now_ms += WAITED_MS
    assert reserved(world) == ["a2"]


def test_job_with_plugins_reserves_a_node_that_they_have_not_rejected():
    world = SchedulerWorld("a1", "a2", cpu=1000)
    small(world, node_selector=on("a2"))
    world.schedule()
    small(world, "large", cpu_millicores=1000, profile="custom")
    world.now_ms += WAITED_MS
    assert reserved(world) == ["a2"]


def test_choice_does_not_depend_on_which_backoffs_a_replica_has_seen_end(monkeypatch):
    monkeypatch.setattr(system_claims, "CLAIMANTS_MAX", 0)  # so that the system job needs a reservation
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("fixed", node_selector=on("a1")))
    world.schedule()
    world.submit(large_job(kind="system"))
    world.schedule()
    world.ends("default/large.1", BAD)
    small(world, node_selector=on("a2"), priority=1)
    world.schedule()
    world.now_ms += 10 * WAITED_MS
    world.schedule()
    assert reserved(world) == ["a2"]
    follower = SchedulerWorld().state
    for index, entry in enumerate(world.log, 1):
        follower.apply(index, 1, entry)
    assert follower.store.holds.reservations()


def test_gang_finds_all_zones_of_a_large_cluster():
    world, per_zone = SchedulerWorld(), 2 * NODES_MAX + 10
    for number in range(3 * per_zone):
        world.register(f"a{number}", cpu=1000, labels={"zone": f"z{number // per_zone}"})
    small(world, replicas=3 * per_zone, cpu_millicores=600)
    while world.schedule().placed:
        pass
    world.submit(large_job(kind="batch", gang=True, replicas=3, affinity={"podAntiAffinity": {REQUIRED: [OWN_ZONE]}}))
    world.now_ms += WAITED_MS
    assert len(reserved(world)) == 3


def test_delay_depends_on_the_share_of_the_pool():
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.register("b1", cpu=1000, pool="other")
    small(world, pool="other")
    world.schedule()
    small(world, "lost", pool="empty")
    small(world, "large", cpu_millicores=1000, pool="other")
    assert holder_after(world, 37_500, 600_000) == "large"

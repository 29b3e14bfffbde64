"""The placement oracle excuses a pending allocation only for a hold that is in force, or a node that does not fit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.affinity import NO_AFFINITY, REQUIRED, AffinityModel
from chaos.simulation.fuzz.oracles.holds import HoldModel, Restart
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from chaos.simulation.fuzz.oracles.placement import check_placement
from scheduler.model.types import Cpus, Limits, ResolvedJob, Taint, TaintEffect, Toleration
from scheduler.state.apply.jobs.history import REVISIONS_KEPT
from tests.support.scheduler.local_volumes import volume_job
from tests.support.scheduler.scheduler_world import BAD, MIB, STOPPED, SchedulerWorld, job

DB = "default/db.0"
HOUR_MS = 3_600_000


def database(cpu: int, port: int = 80) -> ResolvedJob:
    """Return a job with a local volume, which keeps its node through an update."""
    ports = [{"containerPort": 80, "hostPort": port}]
    return volume_job("db", resources={"requests": {"cpu": f"{cpu}m"}}, ports=ports)


def running(spec: ResolvedJob) -> SchedulerWorld:
    """Return a cluster whose only node has 1000m and runs the job `db`."""
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(spec)
    world.schedule()
    world.runs(DB)
    return world


def restart_holds(world: SchedulerWorld) -> list[Restart]:
    """Return the restart holds that a new job must respect."""
    world.submit(job("web"))
    store = world.state.store
    return HoldModel(store, NO_AFFINITY).restarts_against(store.jobs.get("default/web"), 0)


@pytest.mark.parametrize(("zone", "is_reported"), [("east", False), ("west", True)])
def test_restart_hold_is_in_force_only_where_its_node_affinity_matches(zone, is_reported):
    world = running(job("db", cpu_millicores=600))
    world.ends(DB, BAD)
    world.submit(job("web", cpu_millicores=600))
    term = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["east"]}]}
    file = {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}}
    affinity = AffinityModel(files={"default/db": file}, nodes={"a1": {"zone": zone}})
    problem = check_placement(world.state, ["a1"], world.now_ms, affinity)
    assert problem == ("default/web is pending, but fits on a1" if is_reported else "")


@pytest.mark.parametrize("updates", [1, REVISIONS_KEPT + 2], ids=["revision-kept", "revision-dropped"])
@pytest.mark.parametrize(("cpu", "port", "grows"), [(300, 80, False), (600, 80, True), (300, 81, True)])
def test_growth_of_a_restart_is_measured_against_the_last_attempt(updates, cpu, port, grows):
    world = running(database(500))
    for update in range(updates):
        world.submit(database(cpu - update, port))
    world.ends(DB, STOPPED)
    assert [restart.grows for restart in restart_holds(world)] == [grows]


def test_hold_for_a_rollback_has_the_old_size_and_does_not_grow():
    world = running(database(600))
    too_large = database(6000)
    world.submit(replace(too_large, update=replace(too_large.update, auto_rollback=True)))
    world.ends(DB, STOPPED)
    (restart,) = restart_holds(world)
    assert restart.sized_as.need.cpu_millicores == 600
    assert not restart.grows


@pytest.mark.parametrize(
    ("fields", "is_exempt"),
    [
        ({}, False),
        ({"consistency": "available"}, True),
        ({"namespace": "idle"}, True),
        ({"namespace": "idle", "priority": -1}, False),
        ({"namespace": "idle", "kind": "batch", "estimate_ms": 2 * HOUR_MS, "deadline_after_ms": 9 * HOUR_MS}, False),
    ],
    ids=["equal-share", "available", "smaller-share", "lower-priority", "own-deadline"],
)
def test_booking_excuses_only_the_jobs_that_must_respect_it(fields, is_exempt):
    world = running(job("db", kind="batch", cpu_millicores=500, estimate_ms=HOUR_MS))
    report = job("report", kind="batch", cpu_millicores=1000, estimate_ms=HOUR_MS, deadline_after_ms=3 * HOUR_MS)
    assert not world.submit(report).code
    assert not world.submit(job("web", **fields)).code
    assert bool(check_placement(world.state, ["a1"], world.now_ms)) == is_exempt
    assert bool(world.schedule().placed) == is_exempt, "the scheduler agrees"


@pytest.mark.parametrize(
    ("toleration", "suits_now", "suits_permanently"),
    [
        (Toleration("repair", "Exists"), True, True),
        (Toleration("repair", "Exists", seconds=60), True, False),
        (Toleration("other", "Exists"), False, False),
    ],
)
def test_toleration_with_a_time_limit_does_not_suit_permanently(toleration, suits_now, suits_permanently):
    world = SchedulerWorld("a1")
    world.submit(job("web", tolerations=(toleration,)))
    web = world.state.store.jobs.get("default/web")
    taint = Taint(key="repair", value="", effect=TaintEffect.NO_EXECUTE)
    node = replace(world.state.registration("a1"), taints=(taint,))
    assert suits(web, node, permanently=False) == suits_now
    assert suits(web, node, permanently=True) == suits_permanently


@pytest.mark.parametrize(("policy", "fits"), [("none", True), ("restricted", False), ("single-numa-node", False)])
def test_exclusive_cpus_span_only_the_numa_nodes_that_the_policy_allows(policy, fits):
    world = SchedulerWorld()
    two_numa_nodes = tuple((cpu // 3, (cpu,)) for cpu in range(6))
    world.register("a1", cpu=8000, cpus=Cpus(two_numa_nodes, policy))
    pinned = {"cpu_millicores": 2000, "limits": Limits(2000, 64 * MIB, 0)}
    world.submit(job("db", replicas=2, **pinned))
    world.schedule()  # under a strict policy, this leaves one CPU on each NUMA node
    world.submit(job("web", **pinned))
    store = world.state.store
    web, slot = store.jobs.get("default/web"), store.nodes.slot_of["a1"]
    assert has_room(store, web, slot, staying=())
    assert has_room(store, web, slot, staying=store.nodes.rows[slot]) == fits

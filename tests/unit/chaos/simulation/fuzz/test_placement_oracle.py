"""The placement oracle excuses a pending allocation only for a hold that is in force, or a node that does not fit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.affinity import REQUIRED, AffinityModel
from chaos.simulation.fuzz.oracles.node_fit import has_room, suits
from chaos.simulation.fuzz.oracles.placement import check_placement
from scheduler.model.types import Cpus, Limits, ResolvedJob, Taint, TaintEffect, Toleration
from tests.support.scheduler.scheduler_world import BAD, MIB, STOPPED, SchedulerWorld, job

DB = "default/db.0"
HOUR_MS = 3_600_000


def running(spec: ResolvedJob) -> SchedulerWorld:
    """Return a cluster whose only node has 1000m and runs the job `db`."""
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(spec)
    world.schedule()
    world.runs(DB)
    return world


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


@pytest.mark.parametrize(("reachable", "is_reported"), [([], False), (["a1"], False), (["a1", "a2"], True)])
def test_gang_is_reported_only_if_all_its_members_fit(reachable, is_reported):
    world = SchedulerWorld("a1", "a2", cpu=1000)
    world.submit(job("train", cpu_millicores=600, kind="batch", replicas=2, gang=True))
    problem = check_placement(world.state, reachable, world.now_ms)
    assert problem == ("default/train is pending, but fits on a1, a2" if is_reported else "")


@pytest.mark.parametrize(("cpu", "is_excused"), [(500, False), (700, True)])
def test_other_placeholders_excuse_an_allocation_only_if_its_own_does_not_suffice(cpu, is_excused):
    world = running(job("db", cpu_millicores=500, kind="batch"))
    world.submit(job("web", cpu_millicores=400))
    world.schedule()
    world.submit(job("db", cpu_millicores=cpu, kind="batch", env={"V": "2"}))
    world.ends(DB, STOPPED)
    world.ends("default/web.0", BAD)
    assert (check_placement(world.state, ["a1"], world.now_ms) == "") == is_excused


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

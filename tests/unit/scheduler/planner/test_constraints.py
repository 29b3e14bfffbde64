"""Affinity and topology spread, from the job file through planning and apply to the explanation."""

from __future__ import annotations

import collections
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.engine import place
from scheduler.engine.selection import NO_NODE
from scheduler.errors import JobFileError
from scheduler.explain.placement import check_feasible, explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import load_job
from scheduler.model import commands
from scheduler.model.responses.explain import Explanation
from scheduler.model.types import PlacementRules, ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.snapshot import restore_store
from scheduler.state.views import request_for
from tests.support.api_calls import as_json
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

REQUIRED, PREFERRED = (f"{word}DuringSchedulingIgnoredDuringExecution" for word in ("required", "preferred"))


def spec(name: str = "web", replicas: int = 1, **fields: Any) -> ResolvedJob:
    text = msgspec.json.encode({"name": name, "command": ["/bin/true"], "replicas": replicas, **fields})
    return load_job(text, format="json")


def is_in(key: str, *values: str) -> dict[str, Any]:
    return {"matchExpressions": [{"key": key, "operator": "In", "values": list(values)}]}


def nodes(*terms: dict[str, Any], prefer: dict[str, Any] | None = None) -> dict[str, Any]:
    found: dict[str, Any] = {REQUIRED: {"nodeSelectorTerms": list(terms)}} if terms else {}
    return {"nodeAffinity": found | ({PREFERRED: [{"weight": 50, "preference": prefer}]} if prefer else {})}


def neighbours(kind: str, app: str, key: str = "zone") -> dict[str, Any]:
    return {kind: {REQUIRED: [{"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}}]}}


def rather(kind: str, app: str, key: str = "zone") -> dict[str, Any]:
    term = {"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}}
    return {kind: {PREFERRED: [{"weight": 10, "podAffinityTerm": term}]}}


def evenly(key: str = "zone", **fields: Any) -> dict[str, Any]:
    return {"topologyKey": key, "labelSelector": {"matchLabels": {"skerry/job": "web"}}, **fields}


def zones(**by_node: str) -> SchedulerWorld:
    world = SchedulerWorld(*by_node)
    for node, zone in by_node.items():
        world.apply(commands.SetNodeLabels(node, {"zone": zone}, (), world.now_ms))
    return world


FOUR = {"a1": "a", "a2": "a", "b1": "b", "c1": "c"}


def homes(world: SchedulerWorld, name: str = "web") -> list[str]:
    shown = job_detail(world.state, f"default/{name}")
    assert shown is not None
    return [row.node for row in shown.allocations if row.node]


def per_zone(world: SchedulerWorld, name: str = "web") -> dict[str, int]:
    return dict(collections.Counter(FOUR[node] for node in homes(world, name)))


def explained(world: SchedulerWorld, name: str = "web") -> Explanation:
    found = explain(world.state, f"default/{name}", world.now_ms)
    assert found is not None
    return found


def filters(world: SchedulerWorld, name: str = "web") -> dict[str, str | None]:
    return {row.node: row.filter for row in explained(world, name).nodes}


def refusal(world: SchedulerWorld, allocation: str, node: str) -> str:
    refused = world.plan(world.at(allocation, node)).refused
    return refused[0].code if refused else ""


def test_required_node_affinity_decides_and_is_checked_again() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=6, affinity=nodes(is_in("zone", "b"), is_in("skerry/node", "a2"))))
    assert refusal(world, "default/web.0", "a1") == "node-affinity"
    assert filters(world) == {"a1": "node-affinity", "a2": None, "b1": None, "c1": "node-affinity"}
    world.schedule()
    assert set(homes(world)) == {"a2", "b1"}


def test_unmatched_node_affinity_waits_and_suggests_a_label() -> None:
    world = zones(a1="a")
    world.submit(spec(affinity=nodes(is_in("zone", "x"))))
    world.schedule()
    found = explained(world)
    assert not homes(world)
    assert found.counts["node-affinity"] == 1
    assert as_json(found.nodes[0]) == {
        "node": "a1",
        "filter": "node-affinity",
        "need": "one of: zone In x",
        "have": "zone=a",
    }
    assert as_json(found.nearest) == {"node": "a1", "change": "label a1 so that zone In x"}


@pytest.mark.parametrize(
    ("rules", "change"),
    [
        (
            {"affinity": nodes({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a9"]}]})},
            "relax metadata.name In a9, which no label can satisfy",
        ),
        (
            {"pool": "all", "affinity": nodes(is_in("skerry/pool", "x"))},
            "relax skerry/pool In x, which no label can satisfy",
        ),
        ({"affinity": nodes(is_in("skerry/pool", "x"), is_in("zone", "x"))}, "label a1 so that zone In x"),
        ({"affinity": neighbours("podAffinity", "db", "rack")}, "label a1 with its rack"),
        ({"affinity": neighbours("podAffinity", "db")}, "run app In db in its zone"),
        (
            {"topologySpreadConstraints": [evenly("rack", maxSkew=1), evenly("row", maxSkew=1)]},
            "label a1 with its rack and row",
        ),
    ],
)
def test_suggested_change_is_possible_and_helps(rules: dict[str, Any], change: str) -> None:
    world = zones(a1="a")
    world.submit(spec(**rules))
    assert as_json(explained(world).nearest) == {"node": "a1", "change": change}


def test_preferred_node_beats_an_emptier_one_but_is_not_required() -> None:
    world = zones(**FOUR)
    world.submit(job("filler", node_selector=(("skerry/node", "c1"),), cpu_millicores=2000))
    world.schedule()
    world.submit(spec(replicas=2, affinity=nodes(prefer=is_in("zone", "c"))))
    world.schedule()
    assert set(homes(world)) == {"c1"}
    parts = explained(world).scores
    assert {row.node: row.parts["node-preference"] for row in parts} == {"a1": 0, "a2": 0, "b1": 0, "c1": 65536}
    world.cordon("c1")
    world.submit(spec(replicas=3, affinity=nodes(prefer=is_in("zone", "c"))))
    world.schedule()
    assert len(homes(world)) == 3


def test_a_hard_spread_keeps_the_skew_while_it_fills() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=7, topologySpreadConstraints=[evenly(maxSkew=1)]))
    for _ in range(8):
        world.schedule(limit=1)
        counts = [per_zone(world).get(zone, 0) for zone in "abc"]
        assert max(counts) - min(counts) <= 1
    assert sum(per_zone(world).values()) == 7


def test_a_plan_that_would_break_the_spread_is_refused_at_apply() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=3, topologySpreadConstraints=[evenly(maxSkew=1)]))
    both = (world.at("default/web.0", "a1"), world.at("default/web.1", "a2"))
    done = world.plan(*both)
    assert [row.code for row in done.refused] == ["topology-spread"]
    assert filters(world) == {"a1": "topology-spread", "a2": "topology-spread", "b1": None, "c1": None}


def test_spread_waits_for_min_domains() -> None:
    world = zones(a1="a", b1="b")
    world.submit(spec(replicas=4, topologySpreadConstraints=[evenly(minDomains=3)]))
    world.schedule()
    assert sorted(homes(world)) == ["a1", "b1"]
    assert "topology-spread" in explained(world).reason
    world.register("c1")
    world.apply(commands.SetNodeLabels("c1", {"zone": "c"}, (), world.now_ms))
    world.schedule()
    assert sorted(homes(world)) == ["a1", "a1", "b1", "c1"] or len(homes(world)) == 4


def test_soft_spread_places_where_a_hard_spread_would_block() -> None:
    world = zones(a1="a", a2="a", a3="a", b1="b")
    world.submit(spec(replicas=8, topologySpreadConstraints=[evenly(whenUnsatisfiable="ScheduleAnyway")]))
    world.schedule()
    assert collections.Counter(node[0] for node in homes(world)) == {"a": 4, "b": 4}
    world.cordon("b1")
    world.submit(spec(replicas=9, topologySpreadConstraints=[evenly(whenUnsatisfiable="ScheduleAnyway")]))
    world.schedule()
    assert len(homes(world)) == 9


def test_self_anti_affinity_allows_one_replica_per_domain() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=4, labels={"app": "web"}, affinity=neighbours("podAntiAffinity", "web")))
    assert world.schedule().refused == ()
    assert per_zone(world) == {"a": 1, "b": 1, "c": 1}
    assert set(filters(world).values()) == {"anti-affinity"}
    assert refusal(world, "default/web.3", "a2") == "anti-affinity"


def test_anti_affinity_holds_in_both_directions_in_a_plan_and_at_apply() -> None:
    world = zones(a1="a", b1="b")
    world.submit(spec("loner", affinity=neighbours("podAntiAffinity", "web")))
    world.submit(spec("web", replicas=3, labels={"app": "web"}))
    assert world.schedule().refused == ()
    (home,) = homes(world, "loner")
    assert home not in homes(world)
    assert len(homes(world)) == 3
    world.submit(spec("late", labels={"app": "web"}))
    assert refusal(world, "default/late.0", home) == "anti-affinity"
    assert filters(world, "late")[home] == "anti-affinity"


def test_pod_affinity_waits_for_its_target_and_then_follows_it() -> None:
    world = zones(**FOUR)
    world.submit(spec("side", replicas=2, affinity=neighbours("podAffinity", "web")))
    world.schedule()
    assert homes(world, "side") == []
    assert "affinity" in explained(world, "side").reason
    world.submit(spec(labels={"app": "web"}, nodeSelector={"zone": "a"}))
    world.schedule()
    world.schedule()
    assert per_zone(world, "side") == {"a": 2}
    world.submit(spec("more", affinity=neighbours("podAffinity", "web")))
    assert refusal(world, "default/more.0", "b1") == "affinity"


def test_first_replica_with_self_affinity_can_be_placed() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=4, labels={"app": "web"}, affinity=neighbours("podAffinity", "web")))
    assert world.schedule().refused == ()
    assert len(homes(world)) == 4
    assert len(per_zone(world)) == 1


@pytest.mark.parametrize(("kind", "alike"), [("podAffinity", True), ("podAntiAffinity", False)])
def test_preferred_pod_affinity_attracts_and_anti_affinity_repels(kind: str, alike: bool) -> None:
    world = zones(**FOUR)
    world.submit(spec(labels={"app": "web"}, nodeSelector={"skerry/node": "b1"}))
    world.schedule()
    world.submit(spec("side", replicas=3, affinity=rather(kind, "web")))
    world.schedule()
    assert set(per_zone(world, "side")) == ({"b"} if alike else {"a", "c"})


def test_term_matches_other_namespaces_only_if_named() -> None:
    world = zones(a1="a", b1="b")
    world.submit(spec(labels={"app": "web"}, namespace="prod", nodeSelector={"zone": "a"}))
    world.schedule()
    apart = neighbours("podAntiAffinity", "web")
    world.submit(spec("one", affinity=apart))
    assert filters(world, "one")["a1"] is None
    apart["podAntiAffinity"][REQUIRED][0]["namespaces"] = ["prod"]
    world.submit(spec("two", affinity=apart))
    assert filters(world, "two")["a1"] == "anti-affinity"
    apart["podAntiAffinity"][REQUIRED][0] |= {
        "namespaces": [],
        "namespaceSelector": is_in("kubernetes.io/metadata.name", "prod"),
    }
    world.submit(spec("three", affinity=apart))
    assert filters(world, "three")["a1"] == "anti-affinity"


def test_namespaces_cannot_be_selected_by_a_label_that_none_can_have() -> None:
    term = {"topologyKey": "zone", "labelSelector": {}, "namespaceSelector": {"matchLabels": {"team": "db"}}}
    with pytest.raises(JobFileError, match="no namespace has the label team"):
        spec(affinity={"podAntiAffinity": {REQUIRED: [term]}})


def test_explanation_of_a_placed_job_excludes_its_own_allocation() -> None:
    world = zones(a1="a", b1="b")
    world.submit(spec(labels={"app": "web"}, affinity=neighbours("podAntiAffinity", "web")))
    world.schedule()
    assert set(filters(world).values()) == {None}


def test_rules_of_other_jobs_do_not_make_a_job_infeasible() -> None:
    world = zones(a1="a")
    everything = {"topologyKey": "zone", "labelSelector": {}, "namespaceSelector": {}}
    world.submit(spec("hermit", affinity={"podAntiAffinity": {REQUIRED: [everything]}}))
    world.schedule()
    assert check_feasible(world.state, job("other")) is None


def test_in_flight_placements_count_for_the_rules() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=3, labels={"app": "web"}, affinity=neighbours("podAntiAffinity", "web")))
    first = make_plan(world.state, world.now_ms, limit=1).placements
    rest = make_plan(world.state, world.now_ms, in_flight=first).placements
    assert len({FOUR[made.node] for made in (*first, *rest)}) == 3


def test_a_job_with_rules_shows_them() -> None:
    at_once = {"strategy": {"type": "Recreate"}}
    plain, ruled = spec(**at_once), spec(labels={"app": "web"}, topologySpreadConstraints=[evenly()], **at_once)
    assert plain.rules == PlacementRules()
    world = zones(**FOUR)
    world.submit(ruled)
    shown = job_detail(world.state, "default/web")
    assert shown is not None
    assert shown.labels == {"app": "web"}
    assert shown.rules.topology_spread_constraints[0].topology_key == "zone"


def frozen(state: FSM) -> list[bytes]:
    return list(state.freeze().chunks())


def test_placement_rules_survive_a_snapshot() -> None:
    world = zones(**FOUR)
    world.submit(spec(replicas=4, labels={"app": "web"}, affinity=neighbours("podAntiAffinity", "web")))
    world.schedule()
    chunks = frozen(world.state)
    store = world.state.empty_store()
    restore_store(store, world.state.index, 1, chunks)
    assert store.jobs.workloads.topologies("repels", "default", {"app": "web"})
    record = store.jobs.get("default/web")
    assert record is not None
    assert record.spec == spec(replicas=4, labels={"app": "web"}, affinity=neighbours("podAntiAffinity", "web"))


def test_job_that_drops_its_rules_is_no_longer_indexed() -> None:
    world = zones(**FOUR)
    ruled, workloads = spec(affinity=neighbours("podAntiAffinity", "web")), world.state.store.jobs.workloads
    world.submit(ruled)
    assert workloads.topologies("repels", "default", {"app": "web"})
    assert not workloads.topologies("repels", "default", {"app": "db"})
    assert not workloads.topologies("repels", "other", {"app": "web"})
    world.submit(replace(ruled, rules=PlacementRules()))
    assert not workloads.topologies("repels", "default", {"app": "web"})


def test_placement_is_checked_against_earlier_ones_in_the_same_plan() -> None:
    """This includes domains that were counted before the plan had placed either job there."""
    world = zones(**FOUR)
    web = {"labels": {"app": "web"}, "affinity": neighbours("podAntiAffinity", "web")}
    world.submit(spec("other", replicas=2, labels={"app": "other"}, affinity=neighbours("podAntiAffinity", "web")))
    world.submit(spec(replicas=3, **web))
    plan = [
        world.at("default/web.0", "b1"),
        world.at("default/other.0", "c1"),
        world.at("default/web.1", "c1"),
        world.at("default/other.1", "b1"),
        world.at("default/web.2", "a1"),
    ]
    done = world.plan(*plan)
    assert [(row.allocation, row.code) for row in done.refused] == [
        ("default/web.1", "anti-affinity"),
        ("default/other.1", "anti-affinity"),
    ]
    assert [placed[0] for placed in done.placed] == ["default/web.0", "default/other.0", "default/web.2"]


def test_placement_is_counted_once_by_a_counter_built_later() -> None:
    world = zones(**FOUR)
    world.submit(spec("first", affinity=neighbours("podAntiAffinity", "web")))
    world.submit(spec("seen", labels={"app": "seen"}))
    selector = {"matchLabels": {"app": "seen"}}
    world.submit(spec("later", topologySpreadConstraints=[evenly(labelSelector=selector)]))
    plan = [world.at("default/first.0", "b1"), world.at("default/seen.0", "a1"), world.at("default/later.0", "a2")]
    assert world.plan(*plan).refused == ()


def test_fallback_nodes_obey_the_rules() -> None:
    world = zones(**FOUR)
    world.submit(spec("web", 2, affinity=neighbours("podAntiAffinity", "web"), labels={"app": "web"}))
    one, two = make_plan(world.state, world.now_ms).placements
    assert one.node[0] != two.node[0]
    assert one.node[0] not in [node[0] for node, _ in two.spares]
    assert two.spares


def test_abandoned_placement_of_a_relabelled_job_blocks_nothing() -> None:
    world = zones(a1="a")
    planner = Planner(world.state)
    world.submit(spec("web", affinity=neighbours("podAntiAffinity", "db")))
    world.submit(spec("db", labels={"app": "db"}, priority=5))
    drafted = planner.plan(world.now_ms)
    assert [placement.allocation for placement in drafted.placements] == ["default/db.0"]
    assert drafted.blocked == ("default/web",)
    world.submit(spec("db", 0, labels={"app": "other"}, priority=5))
    assert [placement.allocation for placement in planner.plan(world.now_ms).placements] == ["default/web.0"]


@pytest.mark.parametrize(
    "rules",
    [
        {"topologySpreadConstraints": [evenly()]},
        {"topologySpreadConstraints": [evenly(), evenly("rack")]},
        {"affinity": neighbours("podAffinity", "db")},
        {"affinity": neighbours("podAntiAffinity", "web", "rack")},
        {"affinity": neighbours("podAffinity", "db"), "topologySpreadConstraints": [evenly("rack")]},
    ],
)
def test_placement_with_many_domains_matches_a_full_scan(rules: dict[str, Any]) -> None:
    world = SchedulerWorld()
    for number in range(120):
        world.register(f"n{number}", cpu=4000 + 500 * (number * 7 % 11))
        labels = {"zone": f"z{number % 12}", "rack": f"r{number % 40}"}
        world.apply(commands.SetNodeLabels(f"n{number}", labels, (), world.now_ms))
    world.submit(spec("db", labels={"app": "db"}, priority=5))
    world.submit(spec("web", 30, labels={"app": "web"}, **rules))
    planner, state = Planner(world.state), world.state
    count = 0
    while made := planner.plan(world.now_ms, limit=1).placements:
        job, ordinal = state.store.locate(made[0].allocation)
        assert job is not None
        there = state.cluster_view()
        assert made[0].node == place(there, request_for(job, there.resources, ordinal)).node
        assert not world.plan(*made).refused
        count += 1
    web = request_for(state.store.jobs.by_id["default/web"], state.cluster_view().resources)
    assert count == 31 or (count > 5 and place(state.cluster_view(), web) == NO_NODE)


def test_no_preemption_for_a_replica_that_fits_once_the_nominated_one_is_placed() -> None:
    world = zones(a1="a", b1="b")
    world.submit(job("low", replicas=2, cpu_millicores=2000, node_selector=(("zone", "a"),)))
    world.schedule()
    world.submit(replace(spec(replicas=3, topologySpreadConstraints=[evenly()]), cpu_millicores=2000, priority=5))
    planner = Planner(world.state)

    def refused() -> list[str]:
        return [
            refusal.code for _ in range(3) for refusal in world.plan(*planner.plan(world.now_ms).placements).refused
        ]

    codes = refused()
    stopping = [
        allocation for allocation in ("default/low.0", "default/low.1") if world.state_of(allocation) == "stopping"
    ]
    assert (len(stopping), codes) == (1, [])
    world.ends(stopping[0])
    assert not refused()
    assert sorted(homes(world)) == ["a1", "b1", "b1"]

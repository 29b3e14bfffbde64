"""Labels, selectors, taints, tolerations and priorities, from the command to the decision and its explanation."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.config.quantities import UnitError
from scheduler.api.endpoints.nodes import LabelRequest, NodeHandlers, TaintRemove, TaintRequest
from scheduler.engine.rules.taints import is_tolerated, tolerates
from scheduler.errors import CommandRejected, LabelReserved
from scheduler.explain.placement import explain
from scheduler.model import commands
from scheduler.model.responses.explain import Explanation
from scheduler.model.responses.nodes import NodeResponse
from scheduler.model.types import (
    DISK_PRESSURE,
    OUT_OF_SERVICE,
    Capacity,
    Taint,
    TaintEffect,
    Toleration,
    format_taint,
    parse_label,
    parse_taint,
)
from scheduler.state.results import NodeResult
from tests.support.api_calls import as_json
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_queries import node_detail, pending

NO, PREFER, EVICT = TaintEffect.NO_SCHEDULE, TaintEffect.PREFER_NO_SCHEDULE, TaintEffect.NO_EXECUTE
DB = Taint("dedicated", "db", NO)
POOL = {"skerry/pool": "default"}


def taint(world: SchedulerWorld, node: str, *taints: Taint, remove: tuple[tuple[str, str], ...] = ()) -> NodeResult:
    return world.apply(commands.SetNodeTaints(node, taints, remove, world.now_ms))


def label(world: SchedulerWorld, node: str, remove: tuple[str, ...] = (), **labels: str) -> NodeResult:
    return world.apply(commands.SetNodeLabels(node, labels, remove, world.now_ms))


def shown(world: SchedulerWorld, node: str) -> NodeResponse:
    found = node_detail(world.state, node)
    assert found is not None
    return found


def explained(world: SchedulerWorld, name: str = "web") -> Explanation:
    found = explain(world.state, f"default/{name}", world.now_ms)
    assert found is not None
    return found


# The table of Kubernetes' ToleratesTaint: (toleration, taint, whether it matches).
MATCHES = [
    (Toleration("foo", "Exists", "", "NoSchedule"), Taint("foo", "bar", NO), True),
    (Toleration("foo", "Exists", "", ""), Taint("foo", "bar", NO), True),
    (Toleration("", "Exists", "", "NoSchedule"), Taint("foo", "bar", NO), True),
    (Toleration("", "Exists", "", ""), Taint("foo", "bar", EVICT), True),
    (Toleration("foo", "Exists", "", "NoSchedule"), Taint("foo", "bar", EVICT), False),
    (Toleration("foo", "Equal", "bar", "NoSchedule"), Taint("foo", "bar", NO), True),
    (Toleration("foo", "Equal", "bar", "NoSchedule"), Taint("foo", "bar2", NO), False),
    (Toleration("foo", "Equal", "bar", ""), Taint("foo", "bar", PREFER), True),
    (Toleration("foo", "Equal", "bar", "NoExecute"), Taint("foo", "bar", NO), False),
    (Toleration("foo2", "Equal", "bar", "NoSchedule"), Taint("foo", "bar", NO), False),
    (Toleration("foo", "Equal", "", ""), Taint("foo", "", NO), True),
    (Toleration("foo", "Equal", "", ""), Taint("foo", "bar", NO), False),
    (Toleration("foo", "Gt", "950", ""), Taint("foo", "999", NO), True),
    (Toleration("foo", "Gt", "950", ""), Taint("foo", "950", NO), False),
    (Toleration("foo", "Gt", "950", ""), Taint("foo", "high", NO), False),
    (Toleration("foo", "Lt", "950", ""), Taint("foo", "-1", NO), True),
    (Toleration("foo", "Lt", "950", "NoExecute"), Taint("foo", "7", NO), False),
]


@pytest.mark.parametrize(("toleration", "mark", "matches"), MATCHES)
def test_a_toleration_matches_as_in_kubernetes(toleration: Toleration, mark: Taint, matches: bool) -> None:
    assert tolerates(toleration, mark) is matches
    assert is_tolerated((Toleration("other", "Exists"), toleration), mark) is matches


def test_node_selector_requires_all_labels() -> None:
    world = SchedulerWorld("a1", "a2", "a3")
    label(world, "a2", disk="ssd", zone="x")
    label(world, "a3", disk="ssd")
    world.submit(job(replicas=3, node_selector=(("disk", "ssd"), ("zone", "x"))))
    assert {made.node for made in make_plan(world.state, world.now_ms).placements} == {"a2"}


def test_numeric_tolerations_compare_taint_values() -> None:
    world = SchedulerWorld("a1", "a2")
    taint(world, "a1", Taint("sla", "900", NO))
    taint(world, "a2", Taint("sla", "990", NO))
    world.submit(job(replicas=2, tolerations=(Toleration("sla", "Gt", "950"),)))
    made = make_plan(world.state, world.now_ms).placements
    assert [placement.node for placement in made] == ["a2", "a2"]
    assert [row.filter for row in explained(world).nodes] == ["taints", None]
    taint(world, "a2", Taint("sla", "940", NO))
    moved = tuple(replace(placement, node_generation=3) for placement in made)
    refused = world.apply(commands.Plan(moved, "n1", "test", world.now_ms)).refused
    assert [refusal.code for refusal in refused] == ["node-tainted", "node-tainted"]


def test_a_node_can_be_selected_by_its_own_name() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=2, node_selector=(("skerry/node", "a2"),)))
    assert {made.node for made in make_plan(world.state, world.now_ms).placements} == {"a2"}


def test_a_taint_keeps_work_off_unless_it_is_tolerated() -> None:
    world = SchedulerWorld("a1", "a2")
    taint(world, "a1", DB)
    world.submit(job(replicas=2))
    world.submit(job("db", replicas=1, tolerations=(Toleration("dedicated", "Equal", "db", "NoSchedule"),),
                     node_selector=(("skerry/node", "a1"),)))  # fmt: skip
    made = {item.allocation: item.node for item in make_plan(world.state, world.now_ms).placements}
    assert made == {"default/web.0": "a2", "default/web.1": "a2", "default/db.0": "a1"}


def test_prefer_no_schedule_taint_is_only_a_preference() -> None:
    world = SchedulerWorld("a1", "a2")
    taint(world, "a1", Taint("old", "", PREFER))
    world.submit(job())
    world.schedule()
    assert world.formatted("default/web.0").node == "a2"
    world.cordon("a2")
    world.submit(job("api"))
    world.schedule()
    assert world.formatted("default/api.0").node == "a1"
    parts = explained(world, "api").scores[0].parts
    assert parts["untainted"] == 1 << 15


@pytest.mark.parametrize("revisions", [0, 15])
def test_no_execute_accepts_a_stopping_attempt_whose_revision_is_not_retained(revisions: int) -> None:
    world, spec = SchedulerWorld("a1"), job()
    world.submit(spec)
    world.schedule()
    world.stop()
    world.submit(spec)
    for number in range(revisions):
        world.submit(replace(spec, node_selector=(("revision", str(number)),)))
    assert not taint(world, "a1", Taint("gone", "", EVICT)).code
    assert world.state_of("default/web.0") == "stopping"


def test_no_execute_evicts_allocations_without_a_toleration_and_replaces_them_after_exit() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(node_selector=()))
    world.submit(job("stays", tolerations=(Toleration("gone", "Exists"),)))
    world.schedule()
    for name in ("web", "stays"):
        world.runs(f"default/{name}.0")
    node = world.formatted("default/web.0").node
    for one in ("a1", "a2"):
        if one == node or world.formatted("default/stays.0").node == one:
            taint(world, one, Taint("gone", "", EVICT))
    assert (world.state_of("default/web.0"), world.state_of("default/stays.0")) == ("stopping", "running")
    assert world.schedule().placed == (), "capacity is free, and the attempt over, only when the node says so"
    taint(world, "a1", remove=(("gone", ""),)) if node == "a2" else taint(world, "a2", remove=(("gone", ""),))
    world.ends("default/web.0")
    world.schedule()
    moved = world.formatted("default/web.0")
    assert (moved.attempt, moved.node != node) == (2, True)


def test_out_of_service_taint_replaces_allocations_of_a_lost_node() -> None:
    world = SchedulerWorld("a1", "a2")
    for name, tolerations in (("web", ()), ("pinned", (Toleration(OUT_OF_SERVICE, operator="Exists"),))):
        world.submit(job(name, tolerations=tolerations))
        world.plan(world.at(f"default/{name}.0", "a1"))
        world.report(f"default/{name}.0", "running")
    off = Taint(OUT_OF_SERVICE, "", EVICT)
    assert taint(world, "a1", off).code == "node-not-lost"
    assert taint(world, "a1", replace(off, effect=NO)).code == "bad-node-mark"
    assert world.state_of("default/web.0") == "running"
    world.lose("a1")
    assert world.schedule().placed == ()
    assert taint(world, "a1", off).outcome == "tainted"
    assert [name for name, _, _ in world.schedule().placed] == ["default/web.0"]
    assert world.formatted("default/web.0").node == "a2"
    world.register("a1")
    _, stops = world.state.desired_for("a1")
    assert [stop.allocation for stop in stops] == ["default/web.0"], "should it run there all the same"


@pytest.mark.parametrize("lost_first", [True, False])
def test_other_taints_do_not_end_attempts_on_a_lost_node(lost_first: bool) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    world.plan(world.at("default/web.0", "a1"))
    world.runs("default/web.0")
    if lost_first:
        world.lose("a1")
    assert taint(world, "a1", Taint("repair", "", EVICT)).outcome == "tainted"
    if not lost_first:
        world.lose("a1")
    assert world.schedule().placed == (), "it may run there still"


def test_label_or_taint_change_bumps_the_generation_and_rejects_old_plans() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    old = make_plan(world.state, world.now_ms)
    assert taint(world, "a1", DB).generation == 2
    assert taint(world, "a1", DB).outcome == "unchanged"
    assert world.plan(*old.placements).refused[0].code == "node-changed"
    refused = world.plan(world.at("default/web.0", "a1")).refused[0]
    assert (refused.code, "dedicated=db:NoSchedule" in refused.reason) == ("node-tainted", True)
    taint(world, "a1", remove=(("dedicated", "NoSchedule"),))
    world.submit(job(node_selector=(("disk", "ssd"),)))
    assert world.plan(world.at("default/web.0", "a1")).refused[0].code == "node-not-selected"


def test_reregistration_replaces_agent_labels_and_taints_but_keeps_operator_ones() -> None:
    world = SchedulerWorld()

    def register(labels: dict[str, str], *taints: Taint) -> NodeResult:
        return world.apply(
            commands.RegisterNode(
                "a1", "i1", "b1", Capacity(1000, 1 << 30, 100), "full", "", "", world.now_ms, labels, taints
            )
        )

    register({"disk": "ssd", "zone": "x"}, DB)
    label(world, "a1", zone="y", rack="7")
    taint(world, "a1", Taint("slow", "", PREFER))
    assert shown(world, "a1").labels == {"disk": "ssd", "zone": "y", "rack": "7", "skerry/node": "a1"} | POOL
    assert shown(world, "a1").taints == ["dedicated=db:NoSchedule", "slow:PreferNoSchedule"]
    assert label(world, "a1", remove=("disk",)).code == "bad-node-mark"
    assert taint(world, "a1", remove=(("dedicated", ""),)).code == "bad-node-mark"
    assert register({"disk": "hdd"}).outcome == "updated"
    assert shown(world, "a1").labels == {"disk": "hdd", "zone": "y", "rack": "7", "skerry/node": "a1"} | POOL
    assert shown(world, "a1").taints == ["slow:PreferNoSchedule"]
    assert label(world, "a1", remove=("zone",)).outcome == "unlabelled"
    assert "zone" not in shown(world, "a1").labels
    assert label(world, "a1", **{"skerry/node": "liar"}).code == "bad-node-mark"
    assert label(world, "nobody", a="b").code == "no-such-node"


def test_taint_added_at_reregistration_evicts_too() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.apply(
        commands.RegisterNode(
            "a1", "i1", "b1", Capacity(4000, 4 << 30, 1000), "full", "", "10.0.0.1", 1, {}, (Taint("x", "", EVICT),)
        )
    )
    assert world.state_of("default/web.0") == "stopping"


def test_explanation_names_the_blocking_label_and_taint() -> None:
    world = SchedulerWorld("a1", "a2", "a3")
    label(world, "a2", disk="hdd")
    taint(world, "a3", Taint("gone", "", EVICT), DB)
    world.submit(job(node_selector=(("disk", "ssd"),)))
    found = explained(world)
    rows = {row.node: row for row in found.nodes}
    assert as_json(rows["a2"]) == {
        "node": "a2", "filter": "node-selector", "need": "labels disk=ssd", "have": "disk=hdd",
    }  # fmt: skip
    assert rows["a1"].have == "none of these keys"
    assert found.nearest.change.startswith(f"label {found.nearest.node} disk=ssd")
    label(world, "a3", disk="ssd")
    found = explained(world)
    rows = {row.node: row for row in found.nodes}
    assert rows["a3"].filter == "taints"
    assert "dedicated=db:NoSchedule" in rows["a3"].have
    assert "gone:NoExecute" in rows["a3"].need
    assert "1 fail taints" in found.reason
    assert "2 fail node-selector" in found.reason


def test_untaint_is_suggested_only_for_operator_taints() -> None:
    world = SchedulerWorld()
    capacity = Capacity(4000, 4 << 30, 1000)
    world.apply(commands.RegisterNode("a1", "i1", "b1", capacity, "full", "", "10.0.0.1", 1, {}, (DB,)))
    taint(world, "a1", Taint("gone", "", EVICT))
    world.submit(job())
    ways = explained(world).nearest.change.split("; ")
    assert sorted(ways) == [
        "remove dedicated=db:NoSchedule from agent.taints of a1, or tolerate it",
        "untaint a1 gone:NoExecute, or tolerate it",
    ]


def test_automatic_taint_is_not_blamed_on_the_configuration() -> None:
    world = SchedulerWorld()
    capacity, full = Capacity(4000, 4 << 30, 1000), Taint(DISK_PRESSURE, "", NO)
    world.apply(commands.RegisterNode("a1", "i1", "b1", capacity, "full", "", "10.0.0.1", 1, {}, (full,)))
    world.submit(job())
    assert explained(world).nearest.change == "free disk space on a1, or tolerate it"
    taint(world, "a1", full)
    assert explained(world).nearest.change == "untaint a1 skerry/disk-pressure:NoSchedule, or tolerate it"


def test_a_higher_priority_is_placed_first_and_the_explanation_says_so() -> None:
    world = SchedulerWorld("a1", cpu=300)
    world.submit(job("low", replicas=2))
    world.submit(job("high", replicas=2, priority=10))
    world.submit(job("lowest", priority=-5))
    assert [item.job for item in pending(world.state, world.now_ms)][:2] == ["default/high"] * 2
    reason = explained(world, "low").reason
    assert "with priority 0, after 2 of higher priority" in reason
    assert explained(world, "lowest").reason.count("after 4 of higher priority") == 1
    assert "higher priority" not in explained(world, "high").reason
    made = [item.allocation for item in make_plan(world.state, world.now_ms).placements]
    assert made == ["default/high.0", "default/high.1", "default/low.0"]
    assert make_plan(world.state, world.now_ms, limit=1).more


def test_blocked_high_priority_job_does_not_block_lower_priorities() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("huge", cpu_millicores=5000, priority=100))
    world.submit(job("small"))
    assert [item.allocation for item in make_plan(world.state, world.now_ms).placements] == ["default/small.0"]


def test_a_new_priority_alone_restarts_nothing() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    assert world.submit(job(priority=7)).outcome == "replaced"
    assert world.state_of("default/web.0") == "placed"
    world.submit(job(priority=7, node_selector=(("skerry/node", "a1"),)))
    assert world.state_of("default/web.0") == "stopping"


def test_taints_and_labels_round_trip() -> None:
    for text in ("dedicated=db:NoSchedule", "gone:NoExecute", "example.org/x=1:PreferNoSchedule"):
        assert format_taint(parse_taint(text)) == text
    assert parse_label("disk=ssd") == ("disk", "ssd")
    for bad in ("", "x", "x=y", "x:Never", "=v:NoSchedule", "x=a b:NoSchedule", "x/y/z:NoSchedule", "-x:NoSchedule"):
        with pytest.raises(UnitError):
            parse_taint(bad)
    for bad in ("disk", "=ssd", "disk=" + "v" * 64, "di sk=x", "disk=ssd\n"):
        with pytest.raises(UnitError):
            parse_label(bad)


@pytest.mark.parametrize("key", ["skerry/pool", "skerry/gpu"])
async def test_setting_a_reserved_label_is_rejected(key: str) -> None:
    call: Any = SimpleNamespace(path={"node": "a1"}, body=LabelRequest({"zone": "a", key: "x"}), query=None)
    with pytest.raises(LabelReserved, match=key):
        await NodeHandlers(Mock()).label(call)


async def test_removing_an_agent_taint_explains_how_to_clear_it() -> None:
    refusal = CommandRejected("bad-node-mark", "it comes from the agent's configuration", "use agent.taints instead")
    services = Mock(change=AsyncMock(side_effect=refusal))
    for key, hint in ((DISK_PRESSURE, "free disk space on a1"), ("dedicated", "agent.taints")):
        call: Any = SimpleNamespace(path={"node": "a1"}, body=TaintRequest(remove=(TaintRemove(key),)), query=None)
        with pytest.raises(CommandRejected) as refused:
            await NodeHandlers(services).taint(call)
        assert hint in refused.value.hint

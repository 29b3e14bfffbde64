"""Nodes join, return with another sandboxer, reboot, shrink and are cordoned."""

from __future__ import annotations

from msgspec import to_builtins

from scheduler.model import commands
from scheduler.model.responses.nodes import NodeIsolation
from tests.support.scheduler.scheduler_world import GIB, LOST, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail, next_due_ms, node_detail, node_summaries


def filled() -> SchedulerWorld:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2, ports=()))
    world.schedule()
    world.runs("default/web.0")
    return world


def test_repeated_registration_changes_nothing() -> None:
    world = filled()
    done = world.register("a1")
    assert (done.outcome, done.generation, done.changes) == ("unchanged", 1, ())
    assert world.state_of("default/web.0") == "running"


def test_replaced_sandboxer_keeps_attempts_until_the_agent_reports_them() -> None:
    world = filled()
    world.report("default/web.0", "running", sequence=50)
    done = world.register("a1", incarnation="i2")
    assert (done.outcome, done.generation) == ("replaced", 2)
    assert world.free("a1")[0] == 3800
    assert world.report("default/web.0", "exited", LOST, sequence=60).code == "stale-incarnation"
    assert world.report("default/web.0", "exited", LOST, sequence=1, incarnation="i2").applied == 1
    assert world.free("a1")[0] == 3900
    assert world.state_of("default/web.0") == "lost"


def test_reboot_ends_all_attempts_on_the_node() -> None:
    world = filled()
    world.submit(job("gone"))
    world.schedule()
    world.stop("gone")
    world.apply(commands.StopUnknown("a1", (("default/ghost.0", 3),), world.now_ms))
    done = world.register("a1", incarnation="i2", boot="b2")
    assert done.outcome == "rebooted"
    assert world.free("a1") == (4000, 4 * GIB, 1000)
    assert [world.state_of(f"default/web.{n}") for n in range(2)] == ["lost", "lost"]
    assert job_detail(world.state, "default/gone").state == "stopped"
    assert world.state.desired_for("a1") == ((), ())
    assert [fields["do"] for _, fields in done.changes] == ["release", "release", "release", "register"]
    assert world.formatted("default/web.0").exit.detail == "the node was rebooted"
    assert next_due_ms(world.state) == world.now_ms + 1000


def test_shrunken_node_keeps_its_attempts_and_takes_no_new_work() -> None:
    world = filled()
    done = world.register("a1", cpu=150)
    assert done.outcome == "updated"
    node = node_detail(world.state, "a1")
    assert node is not None
    assert (node.capacity["cpu_millicores"], node.allocated["cpu_millicores"]) == (150, 200)
    world.submit(job("more"))
    assert world.plan(world.at("default/more.0", "a1")).refused[0].code == "no-cpu"
    assert world.schedule().placed == ()


def test_a_cordoned_node_keeps_its_work_and_gets_no_more() -> None:
    world = filled()
    done = world.cordon("a1")
    assert (done.outcome, done.changes[0][1]["state"]) == ("cordoned", "cordoned")
    world.submit(job("more"))
    assert world.schedule().placed == ()
    assert len(world.state.desired_for("a1")[0]) == 2
    assert world.cordon("a1").outcome == "unchanged"
    assert world.register("a1", incarnation="i2").ok
    assert node_detail(world.state, "a1").state == "cordoned"
    world.cordon("a1", "ready")
    assert len(world.schedule().placed) == 1


def test_impossible_node_commands_are_refused_with_a_code() -> None:
    world = filled()
    assert world.cordon("a9").code == "no-such-node"
    assert world.cordon("a1", "broken").code == "bad-node-state"


def test_unknown_node_has_no_assignments() -> None:
    world = filled()
    assert world.state.desired_for("a9") == ((), ())
    assert node_detail(world.state, "a9") is None
    assert world.state.registration("a9") is None


def test_nodes_are_shown_with_the_documented_keys() -> None:
    world = filled()
    (shown,) = node_summaries(world.state)
    assert {"id", "state", "owner", "isolation", "capacity", "allocated"} <= to_builtins(shown).keys()
    assert shown.isolation == NodeIsolation(level="full", why="")
    detail = node_detail(world.state, "a1")
    assert detail is not None
    assert [item.id for item in detail.allocations] == ["default/web.0", "default/web.1"]

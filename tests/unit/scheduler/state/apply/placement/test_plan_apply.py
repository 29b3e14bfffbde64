"""Plans are checked again at apply, and each placement is accepted or rejected on its own."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.checkers.scheduler.outcomes import completion_accurate
from scheduler.model.commands import Placement
from scheduler.model.types import Exit
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, GIB, MIB, OK, SchedulerWorld, job
from tests.support.traces.reworded import reworded_trace


def refusals(world: SchedulerWorld, *placements: Placement) -> list[str]:
    done = world.plan(*placements)
    assert len(done.placed) + len(done.refused) == len(placements)
    return [refusal.code for refusal in done.refused]


def test_placement_allocates_capacity_and_becomes_an_assignment() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(ports=(80,)))
    done = world.plan(world.at("default/web.0", "a1"))
    assert done.placed == (("default/web.0", 1, done.index),)
    assert world.free("a1") == (3900, 4 * GIB - 64 * MIB, 990)
    shown = world.formatted("default/web.0")
    assert (shown.node, shown.epoch, shown.state) == ("a1", done.index, "placed")
    (assignment,), stops = world.state.desired_for("a1")
    assert (assignment.allocation, assignment.epoch, assignment.attempt, stops) == ("default/web.0", done.index, 1, ())
    kind, fields = done.changes[0]
    assert kind == "place"
    assert fields == {
        "do": "bind", "index": done.index, "allocation": "default/web.0", "attempt": 1, "job": "default/web",
        "node": "a1", "epoch": done.index, "ports": [80], "by": "n1", "why": "test",
        "requests": {"cpu_millicores": 100, "memory_bytes": 64 * MIB, "pids": 10, "storage_bytes": 0},
        "ring": 0, "ring_now": 0, "owner": None,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("spec", "code"),
    [({"cpu_millicores": 2500}, "no-cpu"), ({"memory_bytes": 3 * GIB}, "no-memory"), ({"pids": 600}, "no-pids"),
     ({"ports": (80,)}, "port-taken")],
)  # fmt: skip
def test_plan_is_applied_partially_if_some_placements_no_longer_fit(spec: dict[str, object], code: str) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=3, **spec))
    both = [world.at("default/web.0", "a1"), world.at("default/web.1", "a1"), world.at("default/web.2", "a2")]
    done = world.plan(*both)
    assert [item[0] for item in done.placed] == ["default/web.0", "default/web.2"]
    assert [(item.allocation, item.code) for item in done.refused] == [("default/web.1", code)]
    assert done.refused[0].reason
    assert [fields["do"] for _, fields in done.changes] == ["bind", "refuse", "bind"]


def test_a_node_can_be_filled_to_the_last_unit() -> None:
    world = SchedulerWorld("a1", cpu=200, memory=128 * MIB, pids=20)
    world.submit(job(replicas=3))
    assert refusals(world, *(world.at(f"default/web.{n}", "a1") for n in range(3))) == ["no-cpu"]
    assert world.free("a1") == (0, 0, 0)


@pytest.mark.parametrize(
    ("spec", "code"),
    [
        ({"cpu_millicores": 4001}, "no-cpu"),
        ({"memory_bytes": 4 * GIB + 1}, "no-memory"),
        ({"pids": 1001}, "no-pids"),
    ],
)
def test_placement_one_unit_over_capacity_is_refused(spec: dict[str, object], code: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job(**spec))
    assert refusals(world, world.at("default/web.0", "a1")) == [code]


def test_placement_for_a_changed_job_or_node_is_rejected() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    good = world.at("default/web.0", "a1")
    assert refusals(world, world.at("default/none.0", "a1", attempt=1, job_version=1)) == ["no-such-job"]
    assert refusals(world, world.at("default/web.1", "a1")) == ["not-wanted"]
    assert refusals(world, world.at("web", "a1")) == ["no-such-job"]
    assert refusals(world, world.at("default/web.0", "a9")) == ["no-such-node"]
    assert refusals(world, world.at("default/web.0", "a1", attempt=2)) == ["already-placed"]
    world.submit(job(replicas=2))
    assert refusals(world, good) == ["job-changed"]
    world.stop()
    assert refusals(world, world.at("default/web.0", "a1")) == ["job-stopped"]


def test_cordoned_or_reregistered_node_rejects_older_plans() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    made_before = world.at("default/web.0", "a1")
    world.cordon("a1")
    assert refusals(world, made_before) == ["node-not-ready"]
    world.cordon("a1", "ready")
    assert refusals(world, made_before) == ["node-changed"]
    assert refusals(world, world.at("default/web.0", "a1")) == []


def test_an_allocation_is_never_placed_twice() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job())
    assert refusals(world, world.at("default/web.0", "a1"), world.at("default/web.0", "a2")) == ["already-placed"]
    assert refusals(world, world.at("default/web.0", "a2", attempt=2)) == ["already-placed"]
    world.runs("default/web.0")
    assert refusals(world, world.at("default/web.0", "a2")) == ["already-placed"]


def test_stopping_attempt_keeps_its_capacity_and_blocks_a_new_one() -> None:
    world = SchedulerWorld("a1", cpu=100)
    world.submit(job())
    world.schedule()
    world.stop()
    world.submit(job())
    assert refusals(world, world.at("default/web.0", "a1")) == ["already-placed"]
    world.submit(job("other"))
    assert refusals(world, world.at("default/other.0", "a1")) == ["no-cpu"]
    world.ends("default/web.0")
    assert refusals(world, world.at("default/other.0", "a1")) == ["no-cpu"], "the replacement inherits the capacity"
    assert refusals(world, world.at("default/web.0", "a1")) == []


def test_a_complete_allocation_is_not_placed_again() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch"))
    world.schedule()
    world.ends("default/web.0", OK)
    assert refusals(world, world.at("default/web.0", "a1")) == ["not-wanted"]


def test_the_same_port_number_is_free_on_another_node() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=3, ports=(80, 81)))
    world.submit(job("api", ports=(81,)))
    assert len(world.schedule().placed) == 2
    assert refusals(world, world.at("default/api.0", "a1")) == ["port-taken"]
    gone = next(n for n in range(3) if world.formatted(f"default/web.{n}").node == "a1")
    world.submit(job(replicas=3, ports=(82,)))
    world.ends(f"default/web.{gone}")
    assert refusals(world, world.at("default/api.0", "a1")) == []


@pytest.mark.parametrize("name", ["", ".", "web.0", "default/web.", "default/web.00", "default/web.-1", "default/web.٣",
                                  "default/web.0.0", "default/web.99999999999"])  # fmt: skip
def test_malformed_allocation_id_matches_nothing(name: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    assert world.state.allocation(name) is None
    placement = Placement(name, 1, 1, "a1", 1)
    assert refusals(world, placement) in (["no-such-job"], ["not-wanted"])


def test_placement_uses_a_fallback_node_when_its_node_is_full() -> None:
    world = SchedulerWorld("a1", "a2", "a3", cpu=1000)
    for name in ("web", "api", "db"):
        world.submit(job(name, cpu_millicores=1000))
    spares = tuple((node, world.state.registration(node).generation) for node in ("a2", "a3"))
    drafted = [replace(world.at(f"default/{name}.0", "a1"), spares=spares) for name in ("web", "api", "db")]
    assert world.plan(*drafted).refused == ()
    assert [world.formatted(f"default/{name}.0").node for name in ("web", "api", "db")] == ["a1", "a2", "a3"]


def test_fallback_node_is_checked_like_any_other() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000)
    for name in ("web", "api"):
        world.submit(job(name, cpu_millicores=1000))
    world.cordon("a2")
    spares = (("a2", world.state.registration("a2").generation), ("gone", 1))
    drafted = [replace(world.at(f"default/{name}.0", "a1"), spares=spares) for name in ("web", "api")]
    (refusal,) = world.plan(*drafted).refused
    assert (refusal.allocation, refusal.node) == ("default/api.0", "a1")


def test_plans_name_fallback_nodes_only_on_small_clusters() -> None:
    few, many = SchedulerWorld("a1", "a2", "a3"), SchedulerWorld(*(f"a{number}" for number in range(65)))
    for world in (few, many):
        world.submit(job())
    (placement,) = make_plan(few.state, few.now_ms).placements
    assert sorted([placement.node, *(node for node, _ in placement.spares)]) == ["a1", "a2", "a3"]
    assert make_plan(many.state, many.now_ms).placements[0].spares == ()


@pytest.mark.parametrize(("end", "ok"), [(OK, False), (BAD, None)])
def test_checker_reads_the_final_state_of_a_released_attempt(end: Exit, ok: bool | None) -> None:
    world = SchedulerWorld()
    world.register("n1")
    world.submit(job())
    world.plan(world.at("default/web.0", "n1"))
    never_ended = ("run", {"do": "began", "pid": 1})
    trace = reworded_trace([never_ended, *world.ends("default/web.0", end).changes])
    assert completion_accurate(trace).ok is ok

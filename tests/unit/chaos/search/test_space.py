"""Every generated schedule is a valid scenario within the user's limits, and can be written and read back."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from chaos.backends.support import BACKENDS
from chaos.errors import ScenarioInvalid, SearchInvalid
from chaos.faults.parameters import parse_seconds
from chaos.faults.registry import FAULTS
from chaos.faults.steps import Step
from chaos.scenario.schema import ClusterSize, Scenario, builtin_scenarios, parse_scenario
from chaos.scenario.writer import format_scenario
from chaos.search.simplify import fewer_targets, shorter
from chaos.search.space import Limits, Space
from chaos.system.schema import Suite
from tests.support.budget import slow
from tests.support.scenarios import load_scenario

NODES = parse_scenario('name = "nodes"\nduration = "10s"\ncluster = {replicas = 5, agents = 3}', "nodes.toml")
REDIS = replace(load_scenario("redis-lost-writes"), at=())


def schedules(scenario: Scenario, limits: Limits, backend: str, count: int = 60) -> list[tuple[Step, ...]]:
    space, rng = Space(scenario, limits, backend), Random(1)
    return [space.draw_schedule(rng) for _ in range(count)]


def parts(step: Step) -> set[str]:
    selectors = (*step.groups, step.from_, step.to, step.target)
    return {part for selector in selectors if selector for part in selector.split("+")}


@pytest.mark.parametrize(("scenario", "backend"), [*((NODES, name) for name in BACKENDS), (REDIS, "proxy")])
@pytest.mark.parametrize("faults_max", [1, slow(4)])
def test_schedules_and_their_simplifications_are_valid_scenarios(scenario, backend, faults_max):
    drawn = schedules(scenario, Limits(faults_max=faults_max), backend)
    duration = Space(scenario, Limits(), backend).duration_of(drawn[0])
    for schedule in drawn:
        assert 1 <= len(schedule) <= faults_max
        simpler = [variant for step in schedule for variant in (*fewer_targets(step), *shorter(step, fine=True))]
        written = replace(scenario, at=(*schedule, *simpler), duration=duration)
        assert parse_scenario(format_scenario(written), "elsewhere/minimal.toml") == written
        replace(scenario, at=schedule).check_backend(backend)


@pytest.mark.parametrize(
    "scenario", [replace(NODES, duration="2s"), slow(NODES), slow(REDIS), slow(replace(REDIS, suite=Suite()))]
)
def test_faults_start_in_each_tenth_of_the_run_and_leave_time_to_recover(scenario):
    space = Space(scenario, Limits(), "proxy")
    space.sync_points.learn({f"redis.{index}": 100 for index in range(3)})
    drawn = [space.draw_trial(0, trial)[0] for trial in range(200)]
    assert {10 * step.at_ms // space.window_ms for steps in drawn for step in steps if not step.on} == set(range(10))
    for steps in drawn:
        healed_ms = max(step.at_ms + 1000 * parse_seconds(step.within or "0s", "") + step.for_ms for step in steps)
        assert round(1000 * parse_seconds(space.duration_of(steps), "") - healed_ms) >= space.window_ms / 5


@pytest.mark.parametrize("kind", [name for name, spec in FAULTS.items() if spec.backends])
def test_every_fault_can_be_requested(kind):
    assert {step.fault for schedule in schedules(NODES, Limits(faults=(kind,)), "sim", 5) for step in schedule} == {
        kind
    }


@pytest.mark.parametrize(
    ("scenario", "target", "expected"),
    [(NODES, "replica:n2", "replica:2"), (NODES, "agent:3", "agent:3"), (REDIS, "job:redis/primary", None)],
)
@pytest.mark.slow_except("scenario0-replica:n2-replica:2")
def test_every_fault_acts_on_the_only_target(scenario, target, expected):
    for schedule in schedules(scenario, Limits(targets=(target,)), "sim" if scenario is NODES else "proxy"):
        for step in schedule:
            assert (expected or target) in parts(step), step
            assert len(step.groups) in (0, 2), "the other members must stay together"


@pytest.mark.parametrize("kind", [name for name, spec in FAULTS.items() if spec.is_self_directed])
def test_fault_that_reaches_beyond_its_target_cannot_escape_a_limit(kind):
    assert kind not in Space(NODES, Limits(), "sim").kinds
    for scenario, targets in ((NODES, ("agent:1",)), (replace(NODES, keep_majority=True), ())):
        with pytest.raises(SearchInvalid):
            Space(scenario, Limits((kind,), targets), "sim")


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        ((), {"job:m1/0", "job:m2/0", "job:web/0", "role:primary"}),
        (("job:m*",), {"job:m1/0", "job:m2/0"}),
        (("role:primary+(job:m1+job:web)/any",), {"role:primary", "(job:m1+job:web)/any"}),
        (("agent:*/minority", "replicas/any"), {"agent:*/minority", "replicas/any"}),
    ],
)
def test_targets_in_a_system_of_several_jobs(tmp_path, targets, expected):
    (tmp_path / "jobs.yaml").write_text("---\n".join(f"name: {name}\ncommand: [x]\n" for name in ("m1", "m2", "web")))
    scenario = replace(REDIS, system=replace(REDIS.system, files=(str(tmp_path / "jobs.yaml"),)))
    drawn = schedules(scenario, Limits(("kill",), targets), "proxy", 20)
    assert {step.target for schedule in drawn for step in schedule} == expected


def test_system_is_the_default_target_if_there_is_one():
    selected = {part for schedule in schedules(REDIS, Limits(), "proxy") for step in schedule for part in parts(step)}
    assert selected == {"rest", "job:redis/primary", *(f"job:redis/{index}" for index in range(3))}


@pytest.mark.parametrize(
    ("scenario", "limits", "words"),
    [
        (NODES, Limits(faults=("isolat",)), "did you mean isolate"),
        (NODES, Limits(faults=("stall",)), "stall cannot be used .* proxy"),
        (NODES, Limits(faults=("ring",), targets=("leader",)), "ring cannot be used"),
        (NODES, Limits(targets=("replica:9",)), "not a target"),
        (NODES, Limits(targets=("job:web",)), "not a target"),
        (NODES, Limits(targets=("nobody",)), "not a valid selector"),
        (REDIS, Limits(targets=("job:redis/7",)), "not a target"),
        (REDIS, Limits(targets=("job:redis/typo",)), "not a target"),
        (replace(NODES, keep_majority=True, cluster=ClusterSize(2)), Limits(), "no fault can"),
        (replace(NODES, cluster=ClusterSize(1)), Limits(faults=("cut",)), "cut cannot be used"),
        (replace(NODES, duration="1s"), Limits(), "too short"),
        (replace(NODES, duration="55m"), Limits(), "too long"),
    ],
)
def test_limits_that_cannot_be_met_are_rejected(scenario, limits, words):
    with pytest.raises((SearchInvalid, ScenarioInvalid), match=words):
        Space(scenario, limits, "proxy")


@pytest.mark.parametrize("scenario", builtin_scenarios(), ids=lambda scenario: scenario.name)
def test_builtin_scenario_is_read_back_unchanged(scenario):
    assert parse_scenario(format_scenario(scenario), "elsewhere/minimal.toml") == scenario


@pytest.mark.parametrize("text", ["${home}", "$${home}", "a $$${home} ${HOME} \"'\n\\"])
def test_text_that_looks_like_a_parameter_is_read_back_unchanged(text):
    scenario = replace(NODES, params={"home": text}, load=replace(NODES.load, command=(text,)))
    assert parse_scenario(format_scenario(scenario), "minimal.toml") == scenario


def test_single_member_gets_no_network_faults():
    scenario = replace(load_scenario("redis-power-cut"), at=())
    assert set(Space(scenario, Limits(), "proxy").kinds) == {"kill", "pause", "restart"}


def test_live_search_cuts_the_power_of_replicas_only_on_request():
    assert {"power", "power-all"}.isdisjoint(Space(NODES, Limits(), "proxy").kinds)
    assert {"power", "power-all"} <= set(Space(NODES, Limits(), "sim").kinds)
    assert Space(NODES, Limits(faults=("power",)), "proxy").kinds == ("power",)


def test_disk_faults_are_drawn_on_request_for_members_with_volumes_and_destroy_one_copy_at_most():
    kinds = ("power", "slow-disk", "hung-disk", "failing-disk", "full-disk", "bit-rot", "wipe")
    scenario = replace(load_scenario("etcd-paused-lock"), at=())
    assert set(kinds).isdisjoint(Space(scenario, Limits(), "proxy").kinds)
    drawn = schedules(scenario, Limits(kinds), "proxy", 20)
    assert {step.fault for schedule in drawn for step in schedule} == set(kinds)
    for schedule in drawn:
        assert all(part.startswith("job:etcd") for step in schedule for part in parts(step))
        assert sum(step.fault in ("bit-rot", "wipe") for step in schedule) <= 1

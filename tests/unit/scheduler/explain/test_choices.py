"""An explanation says why an allocation got its node, from the decision at that time."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from scheduler.engine.selection import NodePicker
from scheduler.explain.placement import explain
from scheduler.model.choices import RECORDED_PER_JOB
from scheduler.model.commands import Placement
from scheduler.model.responses.explain import Explanation, PlacementReason
from scheduler.planner.planner import Planner
from skerry.cli import main
from tests.support.scheduler.scheduler_world import OOM, STOPPED, SchedulerWorld, job

WEB = "default/web.0"


def explained(world: SchedulerWorld, name: str = "web") -> Explanation:
    explanation = explain(world.state, f"default/{name}", world.now_ms)
    assert explanation is not None
    return explanation


def reason(world: SchedulerWorld, name: str = "web") -> PlacementReason:
    (only,) = explained(world, name).placements
    return only


def with_a_busy_node() -> SchedulerWorld:
    """Return a world in which a1 is half full, a2 is empty and a3 is too small for `web`."""
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("db", cpu_millicores=500))
    world.schedule()
    world.register("a2", cpu=1000)
    world.register("a3", cpu=50)
    world.submit(job(cpu_millicores=100))
    return world


def test_reason_stays_when_another_node_becomes_better(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    world = with_a_busy_node()
    scores = [(row.node, 1000 * row.score // row.of / 10) for row in explained(world).scores]
    world.schedule()
    recorded = reason(world)
    assert [(row.node, row.score_percent) for row in recorded.compared] == scores
    assert [row.cpu_free_percent for row in recorded.compared] == [100, 50]

    world.register("a4", cpu=64_000)
    assert explained(world).scores[0].node == "a4"
    assert reason(world) == recorded
    monkeypatch.setattr("skerry.cli.jobs.explain.call", lambda target, ask: explained(world))
    assert main.run(["explain", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    output = capsys.readouterr().out
    print(output)
    assert f"{WEB} on a2, at " in output
    assert "  ranked first of 2 nodes that fit by profile spread\n  a2: score " in output


def test_failure_explains_a_node_with_a_lower_score() -> None:
    world = with_a_busy_node()
    world.schedule()
    reasons = []
    while reason(world).node == "a2" and len(reasons) < 10:
        world.runs(WEB)
        world.ends(WEB, OOM)
        assert explained(world).placements == []
        world.now_ms += 60_000
        world.schedule()
        reasons.append(reason(world).why)
    assert reasons[0] == "it was restarted on the same node"
    assert "a2 was avoided" in reasons[-1]


def test_fallback_at_apply_is_not_reported_as_the_best_score() -> None:
    world = with_a_busy_node()
    plan = Planner(world.state).plan(world.now_ms)
    world.cordon("a2")
    world.plan(*plan.placements)
    recorded = reason(world)
    assert (recorded.node, recorded.rule, recorded.compared[0].node) == ("a1", "fallback", "a2")


def test_preemption_and_a_single_node_are_reported() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job())
    world.schedule()
    assert reason(world).why == "the only node that could take it"
    world.submit(job("db", cpu_millicores=1000, priority=9))
    world.schedule()
    world.ends(WEB, STOPPED)
    world.schedule()
    assert reason(world, "db").rule == "nominated"


def test_no_reason_is_invented() -> None:
    world = with_a_busy_node()
    world.plan(world.at(WEB, "a1"))
    assert (reason(world).rule, reason(world).why) == (None, "the reason was not recorded")


def test_records_are_bounded() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=3 * RECORDED_PER_JOB, cpu_millicores=1))
    world.submit(job("db", cpu_millicores=1))
    world.schedule()
    choices = [choice for _, choice in world.state.store.attempts.choices.items()]
    assert len(choices) == RECORDED_PER_JOB + 1
    assert sum(bool(choice.candidates) for choice in choices) == RECORDED_PER_JOB
    assert "the scores were not recorded" in reason(world, "db").why


@pytest.mark.parametrize("seed", range(5))
def test_recording_changes_no_decision(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, world = Random(seed), SchedulerWorld()
    for number in range(5):
        world.register(f"a{number}", cpu=rng.randint(300, 2000))
    for number in range(5):
        world.submit(job(f"j{number}", replicas=rng.randint(1, 4), cpu_millicores=rng.randint(50, 600)))

    def decisions() -> list[Placement]:
        return [replace(placement, choice=None) for placement in Planner(world.state).plan(world.now_ms).placements]

    with_records = decisions()
    monkeypatch.setattr(NodePicker, "compare", lambda *_: None)
    assert sorted(decisions(), key=str) == sorted(with_records, key=str)

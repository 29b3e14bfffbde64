"""An explanation says why an allocation got its node, from the decision at that time."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from scheduler.engine.selection import NodePicker
from scheduler.explain.placement import explain
from scheduler.model.choices import RECORDED_PER_JOB
from scheduler.model.commands import Placement, Plan, SetOwners
from scheduler.model.responses.explain import Explanation, PlacementReason
from scheduler.planner.planner import Planner
from skerry.cli import main
from tests.support.scheduler.forks import ForkedWorld, available
from tests.support.scheduler.scheduler_world import MIB, OOM, STOPPED, SchedulerWorld, job

WEB = "default/web.0"


def explained(world: SchedulerWorld, name: str = "web") -> Explanation:
    explanation = explain(world.state, f"default/{name}", world.now_ms)
    assert explanation is not None
    return explanation


def reason(world: SchedulerWorld, name: str = "web") -> PlacementReason:
    (only,) = explained(world, name).placements
    return only


def printed(world: SchedulerWorld, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    monkeypatch.setattr("skerry.cli.jobs.explain.call", lambda target, ask: explained(world))
    assert main.run(["explain", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    return capsys.readouterr().out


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
    output = printed(world, monkeypatch, capsys)
    assert f"as decided at placement:\n{WEB} on a2, at " in output
    assert "  ranked first of 2 nodes that fit by profile spread\n  a2: score " in output


def test_record_describes_the_chosen_node_and_its_best_rival() -> None:
    world = SchedulerWorld()
    for node, cpu in (("a1", 1000), ("a2", 2000), ("a3", 4000), ("a4", 500)):
        world.register(node, cpu=cpu)
    world.submit(job(cpu_millicores=400))
    world.schedule()
    assert [row.node for row in reason(world).compared] == ["a3", "a2"]
    assert "level with" not in reason(world).why


def test_record_counts_the_allocations_that_the_same_plan_has_placed() -> None:
    world = SchedulerWorld("a1", "a2", cpu=1000, memory=256 * MIB)
    world.submit(job(replicas=3, cpu_millicores=100, memory_bytes=64 * MIB))
    world.schedule()
    third = explained(world).placements[2]
    assert [(row.cpu_free_percent, row.memory_free_percent, row.peers) for row in third.compared] == [(90, 75, 1)] * 2
    assert third.why.endswith(f", level with {third.compared[1].node}")


@pytest.mark.parametrize("at_submission", [False, True])
def test_shard_bonus_explains_a_node_with_a_lower_score(at_submission: bool) -> None:
    world = SchedulerWorld()
    world.apply(SetOwners(1, ("n1", "n2"), "n1", "", 0))
    shards = world.state.store.shards
    node_of = {shards.owner(f"a{number}"): f"a{number}" for number in range(20)}
    owner = shards.owner("default/web")
    (other,) = set(shards.owners) - {owner}
    world.register(node_of[owner], cpu=3000)
    world.register(node_of[other], cpu=4000)
    if at_submission:  # the replica that receives the job plans it, but prefers the nodes of the job's owner
        planner, plan = other, Planner(world.state).plan_new_job(job(), world.now_ms, owner=other)
        world.submit(job())
    else:
        world.submit(job())
        planner, plan = owner, Planner(world.state).plan(world.now_ms, owner=owner)
    world.apply(Plan(tuple(plan.placements), planner, "", world.now_ms, shards.epoch))
    assert (reason(world).node, reason(world).decided_by) == (node_of[owner], planner)
    assert reason(world).why.endswith(f"the shard that was preferred for this job, which {node_of[other]} did not get")


def test_system_job_and_adopted_attempt_have_reasons_of_their_own() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available())
    side.start(WEB)
    side.merge()
    world.submit(job("agent", kind="system"))
    world.schedule()
    assert (reason(world).rule, reason(world, "agent").rule) == ("adopted", "system")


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


def test_output_says_that_later_allocations_have_no_record(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(replicas=RECORDED_PER_JOB + 1, cpu_millicores=1))
    world.schedule()
    output = printed(world, monkeypatch, capsys)
    assert "recorded only for the first 10 allocations" in output
    assert "default/web.9 on " in output
    assert "default/web.10" not in output


def test_profile_is_not_credited_when_no_scores_were_recorded() -> None:
    world = with_a_busy_node()
    world.schedule()
    world.runs(WEB)
    world.ends(WEB, OOM)
    world.now_ms += 60_000
    world.register("a4", cpu=64_000)
    world.submit(job("first", replicas=RECORDED_PER_JOB, cpu_millicores=1, priority=9))
    assert max(explained(world).scores, key=lambda row: row.score).node == "a4"
    world.schedule()
    assert (reason(world).node, reason(world).compared) == ("a2", [])
    assert "profile" not in reason(world).why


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

"""The oracle that compares a story with what really happened in the simulator."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from chaos.report.story import shards
from chaos.report.story.summary import stated_facts
from chaos.scenario.schema import parse_scenario
from chaos.simulation.fuzz.oracles.story import Witness, check_story, contradiction
from chaos.simulation.fuzz.run import run_plan
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.logs import quiet_log
from chaos.simulation.scenarios import run_scenario
from chaos.trace import facts
from chaos.trace.events import Trace
from chaos.trace.reader import read_trace
from tests.support.budget import sample

SCENARIO = """
name = "split"
duration = "7s"
cluster = { replicas = 3, agents = 2 }

[load]
rate = "10/s"
jobs = 4
order = "sequential"
replicas = 1
kind = "service"
command = ["/bin/sleep", "3600"]
grace = 1
consistency = "available"
sides = { minority = "leader", majority = "rest" }

[[at]]
t = "0.5s"
fault = "partition"
groups = ["leader+agent:1", "rest+agent:2"]
for = "5s"
"""

LIES = {
    facts.Elected: lambda fact: replace(fact, term=fact.term + 5),
    facts.Leading: lambda fact: replace(fact, replica="n9"),
    facts.RingChanged: lambda fact: replace(fact, moves=(*fact.moves, facts.OwnerMove("a9", "n1", "n2"))),
    facts.Obstructed: lambda fact: replace(fact, how="down"),
    facts.Judged: lambda fact: replace(fact, leader=fact.replica),
    facts.ReplicaStates: lambda fact: replace(fact, stopped=fact.running),
    facts.Disconnected: lambda fact: replace(fact, since_s=fact.until_s + 0.2, until_s=fact.until_s + 0.4),
    facts.RanOn: lambda fact: replace(fact, nodes=(*fact.nodes, "a9")),
    facts.Replaced: lambda fact: replace(fact, has_moved=not fact.has_moved),
    facts.NoAcknowledgement: lambda fact: replace(fact, until_s=fact.until_s + 1),
    facts.Acknowledged: lambda fact: replace(fact, writes=fact.writes + 1),
}


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> tuple[Trace, Witness]:
    out, witness = tmp_path_factory.mktemp("split"), Witness()
    run_scenario(parse_scenario(SCENARIO, "split.toml"), out=out, witness=witness)
    return read_trace(out), witness


def test_every_kind_of_fact_holds_as_stated_and_fails_when_falsified(split: tuple[Trace, Witness]) -> None:
    trace, witness = split
    assert check_story(trace, witness) == []
    stated = [fact for fact, _ in stated_facts(trace)]
    assert {type(fact) for fact in stated} == set(get_args(facts.Fact))
    for fact in stated:
        assert contradiction(LIES[type(fact)](fact), witness), fact


@pytest.mark.parametrize(("kind", "complaint"), [("shard", "of the ring is not told"), ("role", "election of")])
def test_story_of_a_trace_that_lacks_events_fails(split: tuple[Trace, Witness], kind: str, complaint: str) -> None:
    trace, witness = split
    failures = check_story(Trace(event for event in trace if event.k != kind), witness)
    assert any(complaint in failure.detail for failure in failures)


def test_story_that_calls_every_second_copy_a_move_fails(split, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chaos.report.story.workloads.has_moved", lambda older, newer: True)
    assert any(" moved from " in failure.detail for failure in check_story(*split))


@pytest.mark.parametrize("how", ["down", "paused", "hear"])
def test_story_with_a_wrong_cause_for_a_lost_shard_fails(split, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    obstruction = shards._obstruction
    monkeypatch.setattr(shards, "_obstruction", lambda *args: replace(obstruction(*args), how=how))
    (failure,) = check_story(*split)
    assert "lost its shard" in failure.detail


def test_wrong_statement_about_which_replicas_were_live_is_contradicted(split: tuple[Trace, Witness]) -> None:
    trace, witness = split
    lost = next(fact for fact, _ in stated_facts(trace) if isinstance(fact, facts.Judged))
    (follower,) = {"n1", "n2", "n3"} - {lost.leader, lost.replica}
    assert contradiction(replace(lost, replica=follower), witness)
    assert contradiction(replace(lost, is_live=True), witness)


@pytest.mark.parametrize("seed", sample(range(40), in_ci=[2], in_gate=[]))
def test_story_of_a_fuzzed_run_is_true(seed: int) -> None:
    with quiet_log():
        assert run_plan(plan_of_seed(seed), witness=Witness()).failures == ()

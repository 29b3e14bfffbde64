"""The oracle that compares a story with what really happened in the simulator."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from chaos.report.story import shards, workloads
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import stated_facts
from chaos.scenario.schema import parse_scenario
from chaos.simulation.fuzz.oracles.story import Witness, check_story, contradiction
from chaos.simulation.scenarios import run_scenario
from chaos.trace import facts
from chaos.trace.events import Trace
from chaos.trace.reader import read_trace
from chaos.trace.sentence import sentence_at
from tests.support.traces.unrecorded import without_fault_records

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

OVERLAP = """
name = "overlap"
seed = 5
duration = "14s"
load = { rate = "20/s" }
cluster = { replicas = 3 }

[[at]]
t = "1s"
fault = "delay"
from = "followers"
to = "followers"
latency = "80ms"
for = "12s"

[[at]]
t = "3s"
fault = "drop-inbound"
target = "leader"
for = "8s"

[[at]]
t = "4s"
fault = "cut"
from = "replica:1"
to = "replica:2"
for = "6s"

[[at]]
t = "7s"
fault = "pause"
target = "leader"
for = "2s"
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
    facts.Placed: lambda fact: replace(fact, until_s=fact.until_s - 0.01),
    facts.Ended: lambda fact: replace(fact, until_s=fact.since_s - 0.2),
    facts.Votes: lambda fact: replace(
        fact, outcome="granted" if fact.outcome != "granted" else "rejected", share="all"
    ),
    facts.Cut: lambda fact: replace(fact, until_s=fact.until_s - 0.5),
    facts.Halted: lambda fact: replace(fact, earliest_s=fact.earliest_s - 1, since_s=fact.earliest_s - 0.5),
    facts.Unanswered: lambda fact: replace(fact, since_s=fact.since_s - 9, until_s=fact.since_s - 2.5),
    facts.Acknowledged: lambda fact: replace(fact, writes=fact.writes + 1),
}


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> tuple[Trace, Witness]:
    out, witness = tmp_path_factory.mktemp("split"), Witness()
    run_scenario(parse_scenario(SCENARIO, "split.toml"), out=out, witness=witness)
    return read_trace(out), witness


@pytest.fixture(scope="module")
def overlap(tmp_path_factory: pytest.TempPathFactory) -> tuple[Trace, Witness]:
    out, witness = tmp_path_factory.mktemp("overlap"), Witness()
    run_scenario(parse_scenario(OVERLAP, "overlap.toml"), out=out, witness=witness)
    return read_trace(out), witness


@pytest.mark.slow
def test_every_kind_of_fact_holds_as_stated_and_fails_when_falsified(split, overlap) -> None:
    unrecorded = without_fault_records(overlap[0]), overlap[1]
    kinds = set()
    for (trace, witness), falsified in (
        (split, object),
        (overlap, facts.Cut),
        (unrecorded, facts.Halted | facts.Unanswered),
    ):
        assert check_story(trace, witness) == []
        for fact in (fact for fact, _ in stated_facts(trace) if isinstance(fact, falsified)):
            assert contradiction(LIES[type(fact)](fact), witness), fact
            kinds.add(type(fact))
    assert kinds == set(get_args(facts.Fact))


def test_witness_sees_every_process_start_however_short_its_life(split: tuple[Trace, Witness]) -> None:
    trace, witness = split
    for start in (event for event in trace.kind("process") if event.get("do") == "start"):
        seen = {name for sample in witness.samples_between(start.t, start.t) for name in sample.programs}
        assert any(name.startswith(f"{start.n}/{start.text('name')}#") for name in seen), start


@pytest.mark.parametrize(("late_s", "is_false"), [(0.14, False), (0.4, True)])
def test_exit_may_be_told_late_only_by_a_delay_that_no_watchdog_records(late_s: float, is_false: bool) -> None:
    attempt, witness = ("default/w.0", 1), Witness()
    witness.ended_s[attempt] = [10.0]
    assert bool(contradiction(facts.Ended(10 + late_s, 10 + late_s, (attempt,)), witness)) == is_false


@pytest.mark.slow
def test_pause_neither_shortens_a_cut_nor_hides_that_its_target_got_the_vote_requests(overlap) -> None:
    trace, witness = overlap
    summary = {line.label: line.text for line in headlines(trace)}
    assert summary["Faults"].endswith("(cut: n1 <-> n2, n3 -> n1), for 6.0 s.")
    (paused,) = [(fact, text) for fact, text in stated_facts(trace) if getattr(fact, "outcome", "") == "paused"]
    assert "n3 was paused during the requests, and received them only afterwards" in paused[1]
    assert contradiction(replace(paused[0], outcome="unreceived"), witness)


def test_story_that_tells_a_series_at_one_moment_fails(split, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "sentence_during", lambda events, text, **_: sentence_at(events[0], text, events))
    assert any("were placed between" in failure.detail for failure in check_story(*split))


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

"""Every built-in scenario reaches its documented verdict in the simulator, and its run shows what its lesson says."""

from __future__ import annotations

import re
from math import inf

import pytest
from msgspec.structs import replace

from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.scenario.schema import builtin_scenarios
from chaos.simulation.fuzz.oracles.story import Witness, check_story
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from tests.support.budget import sample
from tests.support.scenarios import load_scenario

RANGES = {
    "agent-killed": {"replaced": (0, 0)},
    "bad-release": {"replaced": (2, inf)},
    "broken-fencing": {"double_run_ms": (1, inf)},
    "cap-available": {
        "acked_provisional": (20, inf),
        "merge_conflicts": (20, inf),
        "committed_pct.minority": (0, 50),
        "double_run_ms": (1, inf),
    },
    "cap-strong": {"unavailable_ms.minority": (13000, inf), "double_run_ms": (0, 0)},
    "clock-drift": {"double_run_ms": (1, inf)},
    "commit-wait": {"leader_write_p50_ms": (100, 102), "write_p50_ms": (100, 103)},
    "isolated-agent": {"gap_ms": (1, inf)},
    "isolated-agent-keep": {"replaced": (0, 0)},
    "isolated-agent-replace": {"double_run_ms": (1, inf)},
    "low-bandwidth": {"write_p99_ms": (0, 10)},
    "mesh-partial-partition": {f"availability_pct.n{number}": (100, 100) for number in range(1, 6)},
    "packet-loss": {"write_p99_ms": (200, inf)},
    "quorum-lost": {"unavailable_ms": (2000, 3000)},
    "slow-agents": {"write_p99_ms": (0, 10), "submit_to_running_p50_ms": (300, inf)},
    "slow-disk": {"leader_write_p50_ms": (50, 60)},
    "slow-follower": {"write_p99_ms": (0, 10)},
    "steady-delay": {"leader_write_p50_ms": (100, 110), "write_p50_ms": (200, 220)},
    "two-sites": {"unavailable_ms.east": (5000, inf), "unavailable_ms.west": (0, 1000)},
}
"""The lessons' claims about metrics that the scenarios' own budgets do not cover."""

STORIES = {
    "bad-release": r"kept an earlier revision",
    "agent-killed": "The agent of a1 adopted",
    "broken-fencing": "VIOLATED at-most-one-process",
    "cap-available": "n3 had no quorum(?s:.*)found a conflict(?=(?s:.*) adopted )(?s:.*) evicted ",
    "clock-drift": "The lease of a1 expired",
    "cloudflare-2020": "rejected it while following",
    "failing-disk": "n1 restarted",
    "hung-disk": "n1 stopped leading .* write hangs",
    "hung-follower": r"n\d lost its shard",
    "isolated-agent-keep": "a1 was declared lost",
    "jitter": "election timeout .* grew",
    "mesh-partial-partition": r"Traffic is relayed \(mesh topology\): n1 <-> n\d via (?s:.*)relayed any more",
    "minority-leader": r"n1 stopped leading .*\(check-quorum\)",
    "one-way-in": r"n1 stopped leading .*\(check-quorum\)",
    "power-loss": "n1, n2 and n3 are down",
    "satellite-link": "writes resumed .* with the fault still in place",
    "wiped-replica": "became a learner(?s:.*)became a voter",
}
"""The lessons' claims about events, as patterns in the run's story."""


SIMULATED = [scenario.name for scenario in builtin_scenarios() if "sim" in scenario.backends]
IN_CI = (
    "bad-release",
    "broken-fencing",
    "cap-available",
    "commit-wait",
    "hung-disk",
    "hung-follower",
    "two-sites",
    "wiped-replica",
)


@pytest.mark.parametrize("name", sample(SIMULATED, IN_CI, in_gate=("broken-fencing", "cap-available")))
def test_scenario_has_its_documented_verdict_and_shows_its_lesson(name, tmp_path):
    scenario = load_scenario(name)
    witness = Witness()
    result = run_scenario(scenario, out=tmp_path, witness=witness)
    assert result.verdict == scenario.verdict, result.reasons
    trace = read_trace(tmp_path)
    assert check_story(trace, witness) == []
    assert result.metrics["placed_during_fault"]
    for metric, (low, high) in RANGES.get(name, {}).items():
        assert low <= result.metrics[metric] <= high, metric
    if name in STORIES:
        assert re.search(STORIES[name], "\n".join(sentence.line for sentence in explain_trace(trace)))
    if name == "broken-fencing":
        assert result.unmet_claims[0].name == "at-most-one-process"
    if name == "hung-follower":
        summary = {line.label: line.text for line in headlines(trace)}
        assert re.fullmatch(r"n\d lost its shard to n\d and n\d( for [\d.]+ s)?\.", summary["Shards"])


@pytest.mark.slow
def test_identical_submissions_on_both_sides_are_no_conflicts(tmp_path):
    scenario = load_scenario("cap-available")
    result = run_scenario(replace(scenario, load=replace(scenario.load, sides_differ=False)), out=tmp_path)
    assert (result.verdict, result.metrics["merge_conflicts"]) == ("pass", 0)
    trace = read_trace(tmp_path)
    told = "\n".join([*(line.text for line in headlines(trace)), *(sentence.line for sentence in explain_trace(trace))])
    assert "edits already in force" in told
    assert "conflict" not in told


@pytest.mark.slow
def test_partial_partition_deposes_the_leader_without_pre_vote(tmp_path):
    result = run_scenario(replace(load_scenario("cloudflare-2020"), breaks=("no-pre-vote",)), out=tmp_path)
    assert result.verdict == "fail"
    assert result.metrics["elections"] > 0


def test_read_misses_an_acknowledged_job_without_commit_wait(tmp_path):
    result = run_scenario(load_scenario("commit-wait", {"wait": "false"}), out=tmp_path)
    [violated] = [finding for finding in result.invariants if finding.ok is False]
    assert (result.verdict, violated.name) == ("fail", "external-consistency")
    assert "later found no job" in violated.detail


def test_leader_with_an_uncertain_clock_rejects_writes_until_it_recovers(tmp_path):
    scenario = load_scenario("commit-wait", {"error_ms": "0"})  # the simulated kernel reports the offset of 40 ms
    result = run_scenario(replace(scenario, settings=scenario.settings | {"clock.error_max_ms": 10}), out=tmp_path)
    assert "clock-uncertain" in {event.text("code") for event in read_trace(tmp_path).kind("op")}
    assert all(finding.ok is not False for finding in result.invariants)
    assert 2500 <= result.metrics["unavailable_ms"] <= 3500


@pytest.mark.parametrize(("name", "bug"), [("commit-wait", "no-commit-wait"), ("clock-jump", "timestamp-from-clock")])
@pytest.mark.slow_except("commit-wait-*")
def test_timestamp_bug_is_caught_by_its_checker(name, bug, tmp_path):
    scenario = load_scenario(name)
    # The other replicas would overrule a clock that is an hour ahead, so that it never reached the log.
    steps = tuple(replace(step, offset="30s") if step.offset == "3600s" else step for step in scenario.at)
    result = run_scenario(replace(scenario, at=steps, breaks=(bug,)), out=tmp_path)
    assert [finding.name for finding in result.invariants if finding.ok is False] == [MUTATIONS[bug].checker]

"""Scenario files run in the simulator with the live runner and verdict."""

from __future__ import annotations

import asyncio
import re

import pytest

from chaos.errors import ChaosError
from chaos.report.pages.page_data import page_data
from chaos.report.story.summary import explain_trace
from chaos.scenario.schema import parse_scenario
from chaos.simulation.backend import SimLinks, SimNodes
from chaos.simulation.fuzz.oracles.story import Witness, check_story
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from tests.support.scenarios import load_scenario

BROKEN_PROMISE = """
name = "short-timeout"
duration = "6s"
[load]
rate = "20/s"
jobs = 3
[[at]]
t = "1s"
fault = "isolate"
target = "leader"
id = "i"
for = "4s"
[expect]
always = ["election-safety"]
budget = { unavailable_ms = 1 }
"""


@pytest.mark.slow
def test_a_scenario_over_its_budget_fails_and_says_by_how_much(tmp_path):
    result = run_scenario(parse_scenario(BROKEN_PROMISE, "x.toml"), out=tmp_path)
    assert result.verdict == "fail"
    assert any(reason.startswith("unavailable_ms is") for reason in result.reasons)


def test_fault_without_a_target_is_reported(tmp_path):
    text = BROKEN_PROMISE.replace('"isolate"\ntarget = "leader"', '"cut"\nfrom = "leader"\nto = "leader"')
    result = run_scenario(parse_scenario(text, "x.toml"), out=tmp_path)
    assert any(reason.startswith("cut at 1 s could not be injected") for reason in result.reasons)


@pytest.mark.parametrize(
    ("fault", "backend", "method"), [("isolate", SimLinks, "impair"), ("kill", SimNodes, "set_effect")]
)
def test_fault_that_failed_to_apply_is_not_told_as_if_it_had_worked(fault, backend, method, tmp_path, monkeypatch):
    async def fail(*_):
        await asyncio.sleep(0.5)
        raise ChaosError("the backend does not respond")

    # The heal of the kill fails too, and that of the cut succeeds.
    monkeypatch.setattr(backend, method, fail)
    scenario, witness = parse_scenario(BROKEN_PROMISE.replace("isolate", fault), "x.toml"), Witness()
    result = run_scenario(scenario, out=tmp_path, witness=witness)
    trace = read_trace(tmp_path)
    assert check_story(trace, witness) == []
    assert result.verdict == "unknown"
    assert {claim.name: claim.status for claim in result.claims}["exercised"] == "undecided"
    assert not result.sometimes["link-cut"]
    assert not result.sometimes["write-during-fault"]

    story = "\n".join(sentence.text for sentence in explain_trace(trace, result.run))
    assert "failed to apply" in story
    assert not re.search("cut off|was killed|It took|ended after|Now ", story)
    page = page_data(trace)
    assert [band.label.rpartition(": ")[2] for band in page.bands] == ["failed to apply"]
    assert page.absences.lane == []


@pytest.mark.soak
def test_verdict_is_reproducible_and_holds_on_both_transports(tmp_path):
    scenario = load_scenario("minority-leader")
    first = run_scenario(scenario, seed=5, out=tmp_path / "a")
    again = run_scenario(scenario, seed=5, out=tmp_path / "b")
    assert (first.metrics, first.sometimes) == (again.metrics, again.sometimes)
    files = [{path.name: path.read_bytes() for path in (tmp_path / run_name).iterdir()} for run_name in "ab"]
    assert files[0] == files[1]
    assert run_scenario(scenario, out=tmp_path / "c", transport="http").verdict == "pass"


@pytest.mark.slow
def test_slow_links_appear_in_the_summary(tmp_path):
    delay = 'fault = "delay"\nfrom = "leader"\nto = "followers"\nlatency = "40ms"'
    text = BROKEN_PROMISE.replace('fault = "isolate"\ntarget = "leader"', delay)
    run_scenario(parse_scenario(text, "x.toml"), out=tmp_path)
    story = "\n".join(sentence.line for sentence in explain_trace(read_trace(tmp_path)))
    assert "(the leader) to n2 and n3 was delayed by 40 ms one way" in story
    assert "The delay fault (n1 -> n2, n3) ended after 4.0 s" in story


def test_unknown_node_is_rejected_before_the_first_fault(tmp_path):
    text = BROKEN_PROMISE.replace('"leader"\nid', '"agent:b7"\nid')
    result = run_scenario(parse_scenario(text, "x.toml"), out=tmp_path)
    assert (result.verdict, result.metrics["acked"]) == ("unknown", 0)
    assert "there is no agent b7" in result.reasons[0]


def test_run_purges_its_jobs_and_still_checks_their_history(tmp_path):
    result = run_scenario(parse_scenario(BROKEN_PROMISE, "x.toml"), out=tmp_path)
    last_changes = {event.text("job"): event.text("do") for event in read_trace(tmp_path).kind("job")}
    assert list(last_changes.values()) == ["collect"] * 3
    held = {finding.name for finding in result.invariants if finding.ok}
    assert {"linearizable", "no-acknowledged-placement-lost", "idempotent-retry"} <= held

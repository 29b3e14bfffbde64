"""The story adds up why a node was declared lost when it was."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from chaos.report.story.summary import explain_trace
from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace

SCENARIO = """
name = "waits"
seed = 7
duration = "{seconds}s"
cluster = {{ replicas = {replicas}, agents = 6 }}
at = [{{ t = "3s", for = "{fault_s}s", {fault} }}]

[load]
rate = "2/s"
jobs = 6
replicas = 2
kind = "service"
command = ["/bin/sleep", "3600"]
on_disconnect = "{policy}"
grace = 2
"""
SPLIT = 'fault = "partition", groups = ["minority+agent:a1+agent:a2+agent:a3", "rest+agent:a4+agent:a5+agent:a6"]'
FOUR = 'fault = "partition", groups = ["agent:a1+agent:a2+agent:a3+agent:a4", "rest"]'


def _story(out: Path, fault: str, fault_s: int, *, replicas: int = 1, policy: str = "replace") -> list[str]:
    text = SCENARIO.format(fault=fault, fault_s=fault_s, seconds=fault_s + 6, replicas=replicas, policy=policy)
    run_scenario(parse_scenario(text, "waits.toml"), out=out)
    return [sentence.text for sentence in explain_trace(read_trace(out))]


def _parts_s(story: list[str]) -> dict[str, float]:
    """Return the parts of the first loss by their descriptions, after checking that they add up."""
    total, _, listed = next(text for text in story if text.startswith("The loss of")).partition(": ")
    parts = (re.fullmatch(r"([\d.]+) (m?s) (.*)", part) for part in listed.split("; "))
    seconds = {part[3]: float(part[1]) / (1000 if part[2] == "ms" else 1) for part in parts if part}
    assert sum(seconds.values()) == pytest.approx(float(re.findall(r"took ([\d.]+) s", total)[0]), abs=0.2)
    assert all(value < 0.6 for what, value in seconds.items() if "margin" in what), "no wait may hide in the margin"
    return seconds


def test_isolated_node_is_lost_after_its_lease_and_its_grace_period(tmp_path: Path) -> None:
    story = _story(tmp_path, 'fault = "isolate", target = "agent:a1"', 15, policy="stop")
    parts = _parts_s(story)
    assert (parts["for the lease"], parts["for the grace period of fenced workloads"], len(parts)) == (10, 2, 3)
    assert any(re.match(r"a1 had to find a replica: a1 left n1 .* failed tries", text) for text in story)
    assert not any("held back" in text for text in story)


@pytest.mark.slow
def test_loss_after_an_election_names_the_wait_for_other_nodes(tmp_path: Path) -> None:
    story = _story(tmp_path, SPLIT, 24, replicas=5)
    (delay,) = (what for what in _parts_s(story) if what.startswith("more because"))
    assert "the others got 15 s to follow a" in delay
    assert any("from the election of" in text for text in story)
    assert sum("held back declaring nodes lost" in text for text in story) == 1


@pytest.mark.slow
def test_loss_after_a_mass_failure_names_the_pause(tmp_path: Path) -> None:
    parts = _parts_s(_story(tmp_path, FOUR, 80))
    assert any("nodes would be lost within a minute" in what and value > 55 for what, value in parts.items())

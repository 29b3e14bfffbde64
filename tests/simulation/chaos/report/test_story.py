"""The story of simulated runs: faults, outages, their causes and the recovery."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from chaos.checkers.runner import check_trace
from chaos.faults.engine import Engine
from chaos.report.pages.page import render
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.coverage import sometimes
from chaos.trace.reader import damage, read_trace
from chaos.verdict.causes import leader_losses
from tests.support.budget import sample
from tests.support.scenarios import load_scenario
from tests.support.traces.reworded import reworded


def step(at: str, fault: str, lasting: str, **values: Any) -> str:
    fields = {"t": at, "fault": fault, "for": lasting} | {name.rstrip("_"): value for name, value in values.items()}
    return "[[at]]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in fields.items())


def told(
    out: Path, *steps: str, seconds: int = 4, replicas: int = 3, agents: int = 0, load: str = ""
) -> tuple[str, dict[str, str]]:
    """Run a scenario and return its story and its summary."""
    text = f'name = "told"\nduration = "{seconds}s"\n[cluster]\nreplicas = {replicas}\nagents = {agents}\n'
    run_scenario(parse_scenario(f'{text}[load]\nrate = "15/s"\n{load}\n{"".join(steps)}', "told.toml"), out=out)
    trace = read_trace(out)
    assert damage(trace) == []
    return "\n".join(sentence.line for sentence in explain_trace(trace)), {
        sentence.label: sentence.text for sentence in headlines(trace)
    }


@pytest.mark.slow
def test_separate_cuts_that_form_a_ring_are_reported_as_a_ring(tmp_path: Path) -> None:
    pairs = ("12", "15", "23", "34", "45")
    cuts = [step("1s", "partition", "2s", groups=[f"replica:n{a}", f"replica:n{b}"]) for a, b in pairs]
    story, lines = told(tmp_path, *cuts, replicas=5)
    assert story.count("Now the replicas") == 1
    for text in (story, lines["Faults"]):
        assert "form a ring (n1 - n3 - n5 - n2 - n4 - n1)" in text
    assert "Outage:" not in story, "requests to the two stranded replicas are no outage of the cluster"
    assert story.count("Partial outage:") == 2


@pytest.mark.parametrize("target", ["leader", "follower"])
@pytest.mark.parametrize(
    ("fault", "verb", "wrong"), [("drop-inbound", "hear", "reach"), ("drop-outbound", "reach", "hear")]
)
@pytest.mark.slow_combinations
def test_one_way_cut_is_blamed_in_its_own_direction(tmp_path: Path, target, fault, verb, wrong) -> None:
    story, _ = told(tmp_path, step("0.5s", fault, "2s", target=target), seconds=3)
    page = render(read_trace(tmp_path), title="one way")
    assert f"could not {verb}" in story
    assert f"Cannot {verb} a majority" in page
    assert f"not {wrong} " not in story
    assert "did not respond" not in story
    assert ("the replies were lost" in story) == (fault == "drop-inbound")


def test_partial_partition_names_the_stranded_follower(tmp_path: Path) -> None:
    story, lines = told(tmp_path, step("1s", "partition", "2s", groups=["leader", "follower"]))
    found = re.search(r"(n\d) \(the leader\) was cut off from (n\d)|(n\d) was cut off from (n\d) \(the leader\)", story)
    assert found is not None
    leader, follower = (found[1], found[2]) if found[1] else (found[4], found[3])
    assert f"{follower} was stranded for 2.0 s: it could not reach the leader {leader}, which had a majority" in story
    assert f"Cause: {follower} could not reach the leader {leader}." in story
    assert "lost its majority" not in story
    assert lines["Leadership"].startswith(f"{leader} led throughout")
    assert lines["Availability"].startswith(f"No outage of the whole cluster. Unable to write: clients of {follower}")


@pytest.mark.slow
def test_flap_is_reported_once_and_late_votes_are_not_counted(tmp_path: Path) -> None:
    story, lines = told(tmp_path, step("0.5s", "flap", "5s", groups=["leader", "rest"], period="500ms"), seconds=6)
    for text in (story, lines["Faults"]):
        assert text.count("was cut off from") == 1
        assert "5 times, for 500 ms each" in text
    assert story.count("The flap fault") == story.count("Now the replicas") == 1
    assert re.search(r"From 0\.\d+ s to 4\.\d+ s: Now the replicas .* This happened 4 more times\.", story)
    assert re.search(r"became leader of term 3 with the votes of n\d and n\d\. Cause", story)


@pytest.mark.parametrize("fault", ["kill", "power"])
@pytest.mark.slow_except("kill")
def test_pause_outlasts_a_restart_and_is_blamed_first(tmp_path: Path, fault: str) -> None:
    faults = step("0.5s", "pause", "2.5s", target="replicas"), step("1s", fault, "0.5s", target="replicas")
    story, _ = told(tmp_path, *faults)
    assert re.search(r"Outage: no write was acknowledged for 2\.\d s, .* Cause: the leader n\d was paused", story)


@pytest.mark.slow
def test_requested_transfer_is_not_blamed_on_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def leave_connected(*_: object) -> None:
        """Reduce `interrupt-transfer` to its API request."""

    monkeypatch.setattr(Engine, "inject_part", leave_connected)
    story, lines = told(
        tmp_path, step("500ms", "isolate", "3s", target="follower"), step("2s", "interrupt-transfer", "1s")
    )
    [election] = [line for line in story.splitlines() if "became leader of" in line][1:]
    for text in (election, lines["Leadership"]):
        assert re.search(r"Cause: n\d transferred leadership to n\d because an operator requested it\.$", text)


@pytest.mark.slow
def test_overlapping_faults_are_each_reported_and_explain_a_stall(tmp_path: Path) -> None:
    spokes = [f"replica:n{number}" for number in (1, 2, 3, 5)]
    story, lines = told(
        tmp_path,
        step("300ms", "kill", "1s", target="replica:n4"),
        step("1s", "partition", "2s", groups=spokes, bridge="replica:n4"),
        step("1100ms", "isolate", "1500ms", target="replica:n2"),
        replicas=5,
    )
    story = story.replace(" (the leader)", "")
    for words in (
        "n4 was killed.",
        "n1, n2, n3 and n5 were cut off from each other.",
        "n2 was cut off from n1, n3, n4 and n5.",
        "The kill fault on n4 ended after 1.0 s",
        "The isolate fault on n2 ended after 1.5 s",
        "The partition fault (n1 | n2 | n3 | n5) ended after 2.0 s",
        "n2 is isolated, and the other replicas are partially partitioned (n1 | n3 | n5), connected only through n4",
    ):
        assert words in story, words
    assert "only n4 could reach a majority, but with too old a log to be elected" in lines["Availability"]


@pytest.mark.parametrize("latency_ms", sample([450, 800], in_ci=[800]))
@pytest.mark.slow
def test_high_latency_shows_the_outage_the_latency_and_the_growing_timeout(tmp_path: Path, latency_ms: int) -> None:
    delay = step("1s", "delay", "16s", from_="replicas", to="replicas", latency=f"{latency_ms}ms")
    story, lines = told(tmp_path, delay, seconds=18, load='timeout = "15s"')
    assert f"was delayed by {latency_ms} ms one way" in story
    assert re.search(r"Outage: no write was acknowledged for [\d.]+ s.* Cause: a round trip from the leader", story)
    assert "requests timed out" not in story
    assert story.count("Outage:") == 1, "slow writes are not outages"
    assert re.search(r"Recovery: writes resumed after .* with the fault still in place", story)
    assert re.search(r"the median write took [\d.]+ s .* against \d+ ms without faults", story)
    assert re.search(r"\(p99 \d ms\) without faults", lines["Latency"]), "the backlog is not part of the baseline"
    for text in (story, lines["Latency"]):
        assert re.search(r"election timeout .*grew from 150 ms to (as much as )?\d{4} ms", text)


@pytest.mark.slow
def test_outage_under_a_leader_is_blamed_on_the_short_request_timeout(tmp_path: Path) -> None:
    delay = step("500ms", "delay", "6s", from_="replicas", to="replicas", latency="300ms")
    _, lines = told(tmp_path, delay, seconds=7, load='timeout = "400ms"')
    cause = "requests timed out after 400 ms, less than its round trip to a majority (up to 600 ms)"
    assert cause in lines["Availability"]


@pytest.mark.slow
def test_summary_tells_what_happened_to_the_workloads_of_a_lost_node(tmp_path: Path) -> None:
    load = 'jobs = 1\nreplicas = 2\nkind = "service"\ncommand = ["/bin/sleep", "100"]\non_disconnect = "stop"'
    _, lines = told(tmp_path, step("1s", "isolate", "22s", target="agent:a1"), seconds=24, agents=2, load=load)
    assert re.search(
        r"Nodes: 1 workload was fenced; a1 was declared lost; 1 allocation moved, after up to [\d.]+ s without running",
        lines["Workloads"],
    )


@pytest.mark.slow
def test_story_and_summary_agree_with_the_metrics(tmp_path: Path) -> None:
    result = run_scenario(load_scenario("two-sites"), out=tmp_path)
    trace, measured = read_trace(tmp_path), result.metrics
    story = " ".join(sentence.line for sentence in explain_trace(trace))
    assert f"sent: {measured['acked']} acknowledged" in story
    assert "leaves out 12 writes outside the load" in story
    workloads = {line.label: line.text for line in headlines(trace)}["Workloads"]
    assert f": {measured['placed_during_fault']} started while the fault lasted" in workloads
    assert workloads.endswith("did not (on a1). No node was declared lost.")
    assert ("unavailable_ms.west", "held") in [(claim.name, claim.status) for claim in result.claims]


def test_summary_of_a_violation_still_says_whether_a_write_was_lost(tmp_path: Path) -> None:
    text = 'name = "told"\nduration = "3s"\nbreaks = ["no-check-quorum"]\n[load]\nrate = "5/s"\n'
    run_scenario(parse_scenario(text + step("500ms", "isolate", "2s", target="leader"), "told.toml"), out=tmp_path)
    safety = headlines(read_trace(tmp_path))[-1].text
    assert safety.startswith("Violated cut-off-leader-steps-down")
    assert safety.endswith("No acknowledged write was lost.")
    assert re.search(r"n\d stepped down only [\d.]+ s after", headlines(read_trace(tmp_path))[1].text)


@pytest.mark.slow
def test_jobs_of_the_load_are_summarised_together(tmp_path: Path) -> None:
    load = 'jobs = 12\nreplicas = 1\nkind = "service"\ncommand = ["/bin/sleep", "100"]'
    story, lines = told(tmp_path, step("1s", "kill", "1s", target="follower"), seconds=3, agents=1, load=load)
    assert "Nodes:" not in lines["Availability"]
    assert len([line for line in story.splitlines() if re.search(r"placed|attempts? of", line)]) == 2
    assert "12 attempts of the load's jobs" in story


@pytest.mark.slow
def test_rewording_a_trace_changes_no_finding_coverage_point_or_cause(tmp_path: Path) -> None:
    faults = step("1s", "isolate", "1s", target="leader"), step("3s", "hung-disk", "2s", target="leader")
    told(tmp_path, *faults, seconds=6, agents=1)
    original, changed = read_trace(tmp_path), read_trace(tmp_path)
    for event in changed:
        event.raw.update(reworded(event.raw))
    assert check_trace(changed).invariants == check_trace(original).invariants
    points = sometimes(changed)
    assert points == sometimes(original)
    assert points["leader-lost-quorum"] == points["leader-disk-stalled"] == 1
    assert [loss.cause.text for loss in leader_losses(changed)] == [loss.cause.text for loss in leader_losses(original)]

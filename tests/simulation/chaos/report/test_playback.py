"""The playback and the lives of writes, allocations and nodes, compared with what happened in the simulator."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.report.follow.lives import find_life, followed_lives, writes_in_doubt
from chaos.report.pages import playback
from chaos.report.pages.playback import cluster_playback, picture_at
from chaos.report.pages.timeline import timeline_of
from chaos.report.picture.state import Picture
from chaos.report.story.summary import explain_trace
from chaos.scenario.schema import parse_scenario
from chaos.simulation.fuzz.oracles.picture import check_picture
from chaos.simulation.fuzz.oracles.story import Witness
from chaos.simulation.fuzz.run import run_plan
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.logs import quiet_log
from chaos.simulation.scenarios import run_scenario
from chaos.trace.attempts import attempts
from chaos.trace.events import Trace
from chaos.trace.reader import read_trace
from tests.support.budget import sample
from tests.support.traces.unrecorded import without_fault_records

SCENARIO = """
name = "split"
duration = "{duration_s}s"
cluster = {{ replicas = 3, agents = 2 }}

[load]
rate = "24/s"
reads = "3/s"
jobs = 1
replicas = 2
kind = "service"
command = ["/bin/sleep", "3600"]
grace = 1
{load}

[[at]]
t = "1s"
fault = "partition"
groups = ["leader+agent:1", "rest+agent:2"]
for = "{fault_s}s"
"""
Run = tuple[Trace, Witness, str]


def run(out: Path, load: str, fault_s: int = 22) -> Run:
    witness, text = Witness(), SCENARIO.format(load=load, fault_s=fault_s, duration_s=fault_s + 3)
    result = run_scenario(parse_scenario(text, "split.toml"), out=out, witness=witness)
    return read_trace(out), witness, result.run


@pytest.fixture(scope="module")
def fenced(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run(tmp_path_factory.mktemp("fenced"), 'on_disconnect = "stop"')


@pytest.fixture(scope="module")
def replaced(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run(tmp_path_factory.mktemp("replaced"), 'on_disconnect = "replace"')


def picture(trace: Trace, run: str, offset_s: float) -> Picture:
    timeline = trace.derive(timeline_of)
    return picture_at(cluster_playback(timeline), timeline.zero_us(run) + round(offset_s * 1e6))


def copies(shown: Picture) -> list[tuple[str, str, str]]:
    return sorted((copy.node, copy.state, copy.belief) for copy in shown.copies or ())


def story_of(trace: Trace, name: str) -> str:
    life = find_life(trace, name)
    assert life is not None
    return "\n".join(step.text for step in life.steps)


@pytest.mark.parametrize("seed", sample(range(50), in_ci=[2, 13, 26, 41], in_gate=[]))
def test_picture_of_a_fuzzed_run_agrees_with_the_true_state(tmp_path: Path, seed: int) -> None:
    witness = Witness()
    with quiet_log():
        run_plan(plan_of_seed(seed), witness=witness, out=tmp_path)
    trace = read_trace(tmp_path)
    assert check_picture(trace, witness) == []
    assert all(life.steps for life in followed_lives(trace) if life.kind == "write")


def test_picture_agrees_with_the_true_state(replaced: Run) -> None:
    trace, witness, _ = replaced
    assert check_picture(trace, witness) == []


@pytest.mark.parametrize(
    ("part", "name", "mutate"),
    [
        ("role", "roles", lambda real: lambda timeline: [replace(bar, what="follower") for bar in real(timeline)]),
        ("owner", "owners_of", lambda _: lambda event: ("n9",)),
        ("copy", "drawn_copies", lambda real: lambda found: [c for c in real(found) if c.belief == "running"]),
    ],
)
def test_wrong_picture_is_found(replaced: Run, monkeypatch: pytest.MonkeyPatch, part, name, mutate) -> None:
    trace, witness, _ = replaced
    monkeypatch.setattr(playback, name, mutate(getattr(playback, name)))
    assert any(f"the {part} of" in failure.detail for failure in check_picture(trace, witness))


def test_fenced_copy_is_shown_beside_what_the_majority_believes(fenced: Run) -> None:
    trace, _, run = fenced
    assert picture(trace, run, 0.9).sides == []
    assert [side[-1] for side in picture(trace, run, 2).sides] == ["a1", "a2"]
    assert copies(picture(trace, run, 12)) == [("a1", "fenced", "running"), ("a2", "running", "running")]
    assert copies(picture(trace, run, 22.5)) == [("a1", "fenced", "unknown"), *[("a2", "running", "running")] * 2]


def test_copy_that_runs_twice_is_marked_on_both_nodes(replaced: Run) -> None:
    trace, _, run = replaced
    expected = [("a1", "twice", "unknown"), ("a2", "running", "running"), ("a2", "twice", "running")]
    assert copies(picture(trace, run, 22.5)) == expected


def test_copies_on_a_node_without_a_trace_are_only_believed(replaced: Run) -> None:
    trace, _, run = replaced
    without_a1 = Trace(event for event in trace if event.n != "a1")
    assert copies(picture(without_a1, run, 5)) == [("a1", "believed", "running"), ("a2", "running", "running")]


@pytest.mark.slow
def test_copy_whose_end_nobody_saw_is_unknown(tmp_path: Path) -> None:
    step = '[[at]]\nt = "2s"\nfault = "power-agent"\ntarget = "agent:2"\nfor = "3s"'
    trace, _, run_id = run(tmp_path, step, fault_s=4)
    assert ("a2", "unknown", "running") in copies(picture(without_fault_records(trace, is_live=True), run_id, 4))


def test_allocation_tells_its_move_with_the_cause_and_the_choice(fenced: Run) -> None:
    trace, _, _ = fenced
    moved = next(name for name, own in attempts(trace).items() if own[0].node == "a1")
    told = story_of(trace, moved.removeprefix("default/"))
    assert "a1 fenced it" in told
    assert "a1 was declared lost after" in told
    assert "It moved from a1 to a2, because a1 was declared lost." in told
    assert "Why a2: the only node that could take it." in told
    assert story_of(trace, f"load0.{moved[-1]}") == told
    assert find_life(trace, "nothing") is None


def test_each_placement_of_one_plan_has_its_own_reason(fenced: Run) -> None:
    binds = [
        event for event in fenced[0].kind("place") if event.text("do") == "bind" and "scored" in event.text("chosen")
    ]
    assert len({event.text("node") for event in binds}) == 2
    assert all(f"({event.text('node')} scored" in event.text("chosen") for event in binds)


def test_replica_tells_why_it_did_not_win(fenced: Run) -> None:
    assert "did not get a majority" in story_of(fenced[0], "n1")


def test_node_tells_its_own_life(fenced: Run) -> None:
    told = story_of(fenced[0], "a1")
    parts = ["The fault partition began", "a1 left", "it fenced 1 workload", "a1 was declared lost", "was healed"]
    assert sorted(parts, key=told.index) == parts
    assert "a2" not in told


def test_fate_of_each_write_agrees_with_the_log(fenced: Run) -> None:
    trace, witness, run = fenced
    applied = {(event.text("request_id"), event.number("index")) for event in trace.kind("job")}
    for life in (life for life in followed_lives(trace, run) if life.kind == "write"):
        texts = [step.text for step in life.steps]
        is_committed = life.outcome.endswith(("committed", "committed by a retry"))
        assert is_committed == any(request == life.id for request, _ in applied), life.id
        assert is_committed or life.id not in witness.acknowledged_s
        if life.outcome == "committed":
            stored = Counter(text for text in texts if text.endswith("stored it on disk."))
            assert len(stored) == 3, "every replica has a committed entry in the end"


def test_write_in_doubt_names_the_entry_that_overwrote_it(fenced: Run) -> None:
    trace, _, run = fenced
    doubt = next(doubt for doubt in writes_in_doubt(trace, run) if doubt.life.outcome.startswith("overwritten"))
    entry = next(step.event for step in doubt.life.steps if step.event.k == "proposal")
    told = story_of(trace, doubt.life.id)
    assert told.count("but the trace shows no arrival") >= 2
    assert f"{entry.n} replaced it with the log of term {entry.number('term') + 1}" in told
    assert doubt.life.outcome.startswith(f"overwritten on {entry.n} by an entry of term {entry.number('term') + 1}")


@pytest.mark.slow
def test_provisional_writes_are_in_doubt_until_the_merge(tmp_path: Path) -> None:
    trace, _, run_id = run(tmp_path, 'consistency = "available"\nsides = { a = "leader", b = "rest" }', fault_s=8)
    provisional = [doubt for doubt in writes_in_doubt(trace, run_id) if "provisional" in doubt.answer]
    assert provisional
    assert all(doubt.life.outcome.startswith("provisional, and the merge") for doubt in provisional)


def test_story_says_which_replica_refused_reads(fenced: Run) -> None:
    trace, _, run = fenced
    (told,) = [sentence.text for sentence in explain_trace(trace, run) if "reads were sent" in sentence.text]
    assert "not answered by" in told
    assert told.endswith("No replica served a stale read.")


def test_allocation_that_fits_nowhere_waits_with_a_reason(tmp_path: Path) -> None:
    job = tmp_path / "large.yaml"
    job.write_text("name: large\nreplicas: 3\ncommand: [/bin/sleep, '3600']\nresources: {requests: {cpu: 3}}\n")
    text = f'name = "full"\nduration = "2s"\ncluster = {{ agents = 2 }}\nload = {{ rate = "2/s", files = ["{job}"] }}\n'
    result = run_scenario(parse_scenario(text, "full.toml"), out=tmp_path / "run")
    trace = read_trace(tmp_path / "run")
    (waiting,) = picture(trace, result.run, 1.5).waiting
    assert "found no node for it" in story_of(trace, waiting)
    assert "fail cpu" in story_of(trace, waiting)
    assert picture(trace, result.run, 100).waiting == [], "the job was stopped"

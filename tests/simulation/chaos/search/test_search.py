"""`skerry chaos search` in the simulator, through the command line."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

import pytest

from chaos.search.results import read_state
from skerry.cli import main
from skerry.experiments.runs import Runner
from tests.support.scenarios import load_scenario

EXAMPLE = str(Path(__file__).parents[4] / "examples" / "search" / "availability.toml")
SMALL = ("--backend", "sim", "--workers", "1", "--param", "replicas=3", "--param", "duration=3s")
BUG = (*SMALL, "--break", "no-check-quorum", "--fault", "isolate", "--fault", "pause", "--max-faults", "2")


@pytest.fixture
def chaos(capsys):
    """Run ``skerry chaos``, and return its exit code and what it printed."""

    def run(*arguments: str | Path) -> tuple[int, str]:
        code = main.run(["chaos", *map(str, arguments)])
        return code, "".join(capsys.readouterr())

    return run


def test_deliberate_bug_is_found_and_the_minimal_scenario_fails_anywhere(chaos, tmp_path):
    code, printed = chaos("search", EXAMPLE, *BUG, "--out", tmp_path / "search")
    assert (code, "cut-off-leader-steps-down fails with 1 fault" in printed) == (1, True), printed
    assert "cut-off-leader-steps-down" in (tmp_path / "search" / "report.html").read_text()
    minimal = (tmp_path / "search" / "minimal.toml").rename(tmp_path / "moved.toml")
    code, printed = chaos("run", minimal, "--backend", "sim", "--out", tmp_path / "again")
    assert (code, "cut-off-leader-steps-down" in printed) == (1, True), printed


@pytest.mark.slow
def test_search_that_is_interrupted_in_every_phase_ends_like_one_on_several_workers(chaos, tmp_path, monkeypatch):
    assert chaos("search", EXAMPLE, *BUG, "--workers", "3", "--out", tmp_path / "whole")[0] == 1
    real_run, calls = Runner.run, []

    def interrupt_every_other_run(*arguments, **options):
        calls.append(real_run(*arguments, **options) if len(calls) % 2 == 0 else None)
        if calls[-1] is None:
            raise KeyboardInterrupt
        return calls[-1]

    monkeypatch.setattr(Runner, "run", interrupt_every_other_run)
    parts, phases = tmp_path / "parts", set()
    code, _ = chaos("search", EXAMPLE, *BUG, "--out", parts)
    while code == 130:
        state = read_state(parts)
        phases.add(state.phase)
        assert state.finding is None or load_scenario(str(parts / "minimal.toml")).at == state.finding.trial.schedule
        with (parts / "trials.jsonl").open("a") as file:
            file.write('{"number":')  # as if it had been killed while writing
        code, _ = chaos("search", "--resume", parts, "--workers", "1")
    assert (code, phases) == (1, {"searching", "shrinking"})
    assert read_state(parts) == read_state(tmp_path / "whole")
    assert sum(result is not None for result in calls) == read_state(parts).runs, "no run was repeated"


@pytest.mark.slow
def test_clean_search_can_be_extended(chaos, tmp_path):
    code, printed = chaos("search", EXAMPLE, *SMALL, "--keep-majority", "--time-limit", "0.001s", "--out", tmp_path)
    assert (code, "time limit" in printed, read_state(tmp_path).trials) == (6, True, 0)
    assert chaos("search", "--resume", tmp_path, "--trials", "2")[0] == 0
    code, printed = chaos("search", "--resume", tmp_path, "--trials", "3", "-o", "json")
    result, _ = json.JSONDecoder().raw_decode(printed)
    assert (code, result["outcome"], result["trials"], "minimal" in result) == (0, "nothing-found", 3, False)
    assert "trial 2/" not in printed
    assert not list((tmp_path / "runs").iterdir())


@pytest.mark.slow
def test_failure_without_faults_is_reported_as_a_baseline_failure(chaos, tmp_path):
    (tmp_path / "fast.toml").write_text('name = "fast"\nduration = "2s"\nexpect.budget.write_p50_ms = 0')
    code, printed = chaos("search", tmp_path / "fast.toml", "--backend", "sim", "--out", tmp_path / "search")
    assert (code, "write_p50_ms fails without any fault" in printed) == (1, True)
    assert read_state(tmp_path / "search").runs == 1


def test_directory_of_a_search_is_protected(chaos, tmp_path):
    assert chaos("search", EXAMPLE, *SMALL, "--keep-majority", "--trials", "2", "--out", tmp_path)[0] == 0
    before = read_state(tmp_path)

    def assert_refused(words: str, *arguments: str | Path) -> None:
        code, printed = chaos("search", *arguments)
        assert (code, words in printed, read_state(tmp_path)) == (2, True, before), printed

    assert_refused("already has a search", EXAMPLE, *SMALL, "--out", tmp_path)
    assert_refused("--fault cannot be combined", "--resume", tmp_path, "--fault", "kill")
    assert_refused("already run 2 trials", "--resume", tmp_path, "--trials", "1")
    assert_refused("no readable search.json", "--resume", tmp_path / "runs")
    with (tmp_path / "trials.jsonl").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert_refused("already running", "--resume", tmp_path)
    (tmp_path / "other" / "notes").mkdir(parents=True)
    assert_refused("is not empty", EXAMPLE, *SMALL, "--out", tmp_path / "other")
    record, base = tmp_path / "trials.jsonl", tmp_path / "base.toml"
    record.write_text(record.read_text().replace('"seed":1,', '"seed":2,'))
    assert_refused("not the expected one", "--resume", tmp_path)
    record.unlink()
    assert_refused("lacks some runs", "--resume", tmp_path)
    base.write_text(base.read_text().replace("4000", "9000"))
    assert_refused("was edited", "--resume", tmp_path)


@pytest.mark.soak
def test_star_stalls_although_a_replica_reaches_a_majority_and_mesh_does_not(chaos, tmp_path):
    limits = ("--keep-majority", "--fault", "ring", "--fault", "isolate", "--seed", "2")  # as in the guide
    assert chaos("search", EXAMPLE, "--backend", "sim", *limits, "--out", tmp_path / "star")[0] == 1
    finding = read_state(tmp_path / "star").finding
    assert finding.expectation == "unavailable_ms"
    assert len(finding.trial.schedule) <= 3
    again = ("run", tmp_path / "star" / "minimal.toml", "--backend", "sim", "--out")
    assert chaos(*again, tmp_path / "again")[0] == 1
    assert chaos(*again, tmp_path / "mesh", "--set", "links.topology=mesh")[0] == 0


@pytest.mark.slow
def test_mostly_undecided_search_exits_with_6_and_keeps_one_report(chaos, tmp_path):
    # Only a fault on the leader causes an election, and without one the budget has nothing to measure.
    (tmp_path / "elect.toml").write_text('name = "elect"\nduration = "2s"\nexpect.budget.elect_ms = 9000')
    limits = ("--fault", "kill", "--target", "followers", "--max-faults", "1", "--trials", "2")
    code, printed = chaos("search", tmp_path / "elect.toml", "--backend", "sim", *limits, "--out", tmp_path / "out")
    assert code == 6, printed
    assert [run.name for run in (tmp_path / "out" / "runs").iterdir()] == ["0001"]
    assert "nothing to measure" in (tmp_path / "out" / "report.html").read_text()

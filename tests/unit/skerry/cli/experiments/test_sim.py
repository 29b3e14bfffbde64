"""`skerry sim`: options, exit codes and JSON output."""

from __future__ import annotations

import json
import signal
from contextlib import contextmanager

import pytest

from chaos.simulation.fuzz.report import Failure
from skerry.cli.main import run
from tests.support.fakes.workers import InlineWorkers
from tests.support.seed_results import seed_result
from tools import soak


@pytest.fixture
def seeds(monkeypatch):
    """Fake runs, whose seed determines whether they fail."""
    failing, unknown, ran = {}, {}, []

    def made_up(plan, digest):
        ran.append(plan)
        if plan.seed in made_up.interrupting:
            signal.raise_signal(signal.SIGINT)
        return seed_result(plan, failing.get(plan.seed, ()), unknown.get(plan.seed, ()))

    @contextmanager
    def runner(breaks=(), *, out=None):
        yield made_up

    monkeypatch.setattr("skerry.cli.experiments.sim.runner", runner)
    monkeypatch.setattr("skerry.experiments.campaign.seeds.runner", runner)
    monkeypatch.setattr("skerry.experiments.campaign.workers.LocalWorkers", InlineWorkers)
    made_up.interrupting = set()
    made_up.failing, made_up.unknown, made_up.ran = failing, unknown, ran
    return made_up


def answer(capsys, *arguments):
    code = run(["sim", *arguments, "-o", "json"])
    return code, json.loads(capsys.readouterr().out)


def test_clean_campaign_exits_0_with_the_documented_keys(seeds, capsys):
    code, found = answer(capsys, "--seeds", "5", "--from", "100")
    assert code == 0
    assert {"v", "seeds", "failures", "sometimes", "events", "virtual_s", "wall_s"} <= set(found)
    assert (found["seeds"], found["failures"]) == (5, [])
    assert [plan.seed for plan in seeds.ran] == [100, 101, 102, 103, 104]


def test_a_failing_seed_exits_1_and_names_seed_checker_and_repro(seeds, capsys):
    seeds.failing[2] = (Failure("vote-once", "two votes"),)
    code, found = answer(capsys, "--seeds", "3", "--no-shrink")
    assert code == 1
    (failure,) = found["failures"]
    assert (failure["seed"], failure["checker"]) == (2, "vote-once")
    assert failure["repro"] == "skerry sim --seed 2"


def test_inconclusive_campaign_exits_6(seeds, capsys):
    seeds.unknown[1] = ("linearizable",)
    assert answer(capsys, "--seeds", "2")[0] == 6


def test_one_seed_with_some_of_its_faults(seeds, capsys):
    code, _ = answer(capsys, "--seed", "4", "--faults", "0", "--policy", "fifo", "--transport", "http")
    assert code == 0
    (plan,) = seeds.ran
    assert (len(plan.faults), plan.profile.policy, plan.profile.transport) == (1, "fifo", "http")


@pytest.mark.parametrize(
    "wrong",
    [
        ("--seed", "1", "--seeds", "2"),
        ("--seed", "1", "--dask", "tcp://127.0.0.1:1"),
        ("--faults", "1"),
        ("--seeds", "0"),
        ("--transport", "pigeon"),
        ("--seed", "1", "--out", "/proc/nowhere"),
    ],
)
def test_invalid_options_are_usage_errors(seeds, capsys, wrong):
    assert run(["sim", *wrong]) == 2
    assert seeds.ran == []


def test_a_trace_is_not_mixed_with_another_run(seeds, tmp_path, capsys):
    (tmp_path / "n1-aa.jsonl").write_text("{}")
    assert run(["sim", "--seed", "1", "--out", str(tmp_path)]) == 2
    assert "already contains a trace" in capsys.readouterr().err
    assert (seeds.ran, [path.name for path in tmp_path.iterdir()]) == ([], ["n1-aa.jsonl"])


def test_breaks_are_listed_with_the_checker_that_catches_each(capsys):
    code, found = answer(capsys, "breaks")
    assert code == 0
    assert {"name": "no-fencing", "checker": "at-most-one-process"}.items() <= next(
        mutation for mutation in found["breaks"] if mutation["name"] == "no-fencing"
    ).items()


def test_unknown_mutation_is_rejected(capsys):
    assert run(["sim", "--break", "nonsense", "--seed", "1"]) == 2
    assert "nonsense" in capsys.readouterr().err
    assert run(["sim", "breaks", "nonsense"]) == 2
    assert "nonsense" in capsys.readouterr().err


def test_a_plan_is_shown_without_running_it(seeds, capsys):
    code, found = answer(capsys, "--seed", "7", "--plan")
    assert (code, found["plan"]["profile"]["seed"], seeds.ran) == (0, 7, [])
    assert run(["sim", "--seed", "7", "--plan"]) == 0
    assert "fault phase" in capsys.readouterr().out


def test_interrupted_campaign_resumes_without_repeating_a_seed(seeds, tmp_path, capsys):
    seeds.failing[1] = (Failure("vote-once", "two votes"),)
    command = ("--seeds", "5", "--no-shrink", "--compare", "0", "--workers", "1")
    seeds.interrupting.add(2)
    code, found = answer(capsys, *command, "--out", str(tmp_path))
    assert (code, found["interrupted"], found["seeds"]) == (1, True, 3)
    assert run(["sim", *command, "--out", str(tmp_path)]) == 2
    assert run(["sim", *command, "--from", "1", "--resume", str(tmp_path)]) == 2
    assert run(["sim", *command, "--resume", str(tmp_path / "nothing")]) == 2
    assert "began with another scenario or other options" in capsys.readouterr().err
    code, found = answer(capsys, *command, "--resume", str(tmp_path))
    assert (code, found["interrupted"], found["seeds"], len(found["failures"])) == (1, False, 5, 1)
    assert [plan.seed for plan in seeds.ran] == [0, 1, 2, 3, 4]


def test_campaign_without_a_directory_says_where_to_continue(seeds, capsys):
    seeds.interrupting.add(11)
    assert run(["sim", "--from", "10", "--seeds", "5", "--workers", "1"]) == 130
    assert "--from 12 --seeds 3" in capsys.readouterr().err


def test_campaign_of_another_version_is_not_resumed(seeds, tmp_path, monkeypatch, capsys):
    assert run(["sim", "--seeds", "1", "--out", str(tmp_path)]) == 0
    monkeypatch.setattr("skerry.experiments.campaign.record.own_version", lambda: "Skerry 9")
    assert run(["sim", "--seeds", "1", "--resume", str(tmp_path)]) == 2
    assert "but this is Skerry 9" in capsys.readouterr().err


def test_soak_tool_resumes_and_writes_the_report(seeds, tmp_path):
    seeds.failing[1] = (Failure("capacity", "n1 is overfilled"),)
    seeds.interrupting.add(0)
    arguments = [str(tmp_path / "soak"), "3", "--no-shrink", "--workers=1"]
    assert [soak.main(arguments) for _ in range(2)] == [130, 1]
    assert [plan.seed for plan in seeds.ran] == [0, 1, 2]
    assert "FAIL seed 1: capacity: n1 is overfilled" in (tmp_path / "soak/report.txt").read_text()


def test_dask_is_an_optional_extra(monkeypatch, capsys):
    monkeypatch.setattr("skerry.experiments.campaign.workers.find_spec", lambda _: None)
    assert run(["sim", "--dask", "tls://scheduler:8786"]) == 2
    assert "the extra `dask`" in capsys.readouterr().err

"""`skerry sim`: options, exit codes and JSON output."""

from __future__ import annotations

import json
import signal
from contextlib import contextmanager

import pytest

from chaos.simulation.fuzz.determinism import SecondRun, SecondRunFailed
from chaos.simulation.fuzz.report import Failure
from skerry.cli.main import run
from tests.support.seed_results import seed_result


@pytest.fixture
def seeds(monkeypatch):
    """Fake runs, whose seed determines whether they fail."""
    failing, unknown, ran = {}, {}, []

    def made_up(plan, digest):
        ran.append(plan)
        return seed_result(plan, failing.get(plan.seed, ()), unknown.get(plan.seed, ()))

    @contextmanager
    def runner(breaks=(), *, out=None):
        yield made_up

    monkeypatch.setattr("skerry.cli.experiments.sim.runner", runner)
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
        ("--out", "somewhere"),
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


def test_a_second_run_does_not_outlive_the_first():
    with SecondRun(range(1_000), ()) as second:
        pass
    assert second._process.returncode == -signal.SIGKILL


def test_second_run_without_output_is_an_error():
    with SecondRun([1], ["--transport", "pigeon"]) as second, pytest.raises(SecondRunFailed):
        second.digests([1])

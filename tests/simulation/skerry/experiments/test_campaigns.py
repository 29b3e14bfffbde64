"""Sweeps and repeated runs on several workers, and their resumption."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.scenario.results import RunResult, read_result
from chaos.verdict.claims import Claim
from skerry.cli.main import run
from skerry.experiments.runs import Runner
from tests.support.fakes.workers import InlineWorkers

SCENARIO = """
name = "brief"
duration = "${duration}"
params.duration = "2s"
at = [{t = "0.5s", for = "1s", fault = "kill", target = "leader"}]
"""


@pytest.fixture
def scenario(tmp_path) -> str:
    (tmp_path / "brief.toml").write_text(SCENARIO)
    return str(tmp_path / "brief.toml")


@pytest.mark.slow
def test_sweep_has_the_same_results_on_one_worker_and_on_two(scenario, tmp_path):
    for workers in ("1", "2"):
        options = ("--vary=duration=2s,3s", "--seeds=1", "--workers", workers, "--out", str(tmp_path / workers))
        assert run(["chaos", "sweep", scenario, *options]) == 0
    one, two = ((tmp_path / workers / "sweep.json").read_text().replace(f"/{workers}/", "/") for workers in "12")
    assert one == two
    assert sorted(path.name for path in (tmp_path / "2").iterdir() if path.is_dir()) == ["01-2s-seed0", "02-3s-seed0"]
    assert Path(read_result(tmp_path / "2/02-3s-seed0").report).is_file()


def test_resumed_runs_repeat_only_the_interrupted_one(scenario, tmp_path, monkeypatch, capsys):
    real_run, seeds = Runner.run, []

    def interrupt_second_run(runner, experiment, seed, directory, **options):
        seeds.append(seed)
        if len(seeds) == 2:
            signal.raise_signal(signal.SIGINT)
        return real_run(runner, experiment, seed, directory, **options)

    monkeypatch.setattr(Runner, "run", interrupt_second_run)
    out = tmp_path / "out"
    command = ["chaos", "run", scenario, "--backend=sim", "--runs=2", "--workers=1", f"--out={out}", "-o", "json"]
    assert run(command) == 130
    assert f"repeat the command with --resume {out}" in capsys.readouterr().err
    assert run(command) == 2
    assert run([*command, f"--resume={out}", "--param=duration=3s"]) == 2
    capsys.readouterr()
    assert run([*command, f"--resume={out}"]) == 0
    assert [result["verdict"] for result in json.loads(capsys.readouterr().out)["runs"]] == ["pass", "pass"]
    assert seeds == [0, 1, 1]


def test_new_campaign_removes_nothing_of_the_user(scenario, tmp_path):
    (tmp_path / "seed-1").mkdir()
    (tmp_path / "seed-1/notes").touch()
    assert run(["chaos", "run", scenario, "--backend=sim", "--runs=2", f"--out={tmp_path}"]) == 2
    assert (tmp_path / "seed-1/notes").exists()


def test_parallel_trials_refuse_a_shared_cluster(scenario, tmp_path, capsys):
    assert run(["chaos", "run", scenario, "--runs=2", "--workers=2", f"--dir={tmp_path}"]) == 2
    assert "cannot share the cluster" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_parallel_runs_resume_after_a_signal(scenario, tmp_path, number):
    out = tmp_path / "out"
    command = [sys.executable, "-m", "skerry", "chaos", "run", scenario, "--backend=sim", "--runs=6", "--workers=2"]
    with subprocess.Popen([*command, f"--out={out}"], stderr=subprocess.PIPE, text=True) as process:
        assert any("[1/6, about " in line for line in process.stderr)
        process.send_signal(number)
        process.stderr.read()
    assert process.returncode in (130, -signal.SIGKILL)
    resumed = subprocess.run([*command, f"--resume={out}", "-o", "json"], capture_output=True, text=True, check=True)
    assert [(run["seed"], run["verdict"]) for run in json.loads(resumed.stdout)["runs"]] == [
        (seed, "pass") for seed in range(6)
    ]
    assert sorted(path.name for path in out.iterdir() if path.is_dir()) == [f"seed-{seed}" for seed in range(6)]


@pytest.mark.parametrize("command", [("run", "--runs=2"), ("search", "--trials=1")])
@pytest.mark.slow_except("command1")
def test_campaign_does_not_resume_with_a_changed_file(scenario, tmp_path, capsys, command):
    Path(scenario).write_text(SCENARIO + 'load.files = ["web.toml"]')
    (tmp_path / "web.toml").write_text('name = "web"\ncommand = ["sleep", "600"]')
    arguments = ["chaos", *command, scenario, "--backend=sim", "--workers=1"]
    assert run([*arguments, f"--out={tmp_path / 'out'}"]) == 0
    (tmp_path / "web.toml").write_text('name = "web"\ncommand = ["false"]')
    arguments = arguments if command[0] == "run" else ["chaos", "search"]
    assert run([*arguments, f"--resume={tmp_path / 'out'}"]) == 2
    assert "web.toml has changed" in capsys.readouterr().err


@pytest.mark.parametrize(("event", "code"), [("time limit", 1), ("interruption", 130)])
def test_failure_that_overtakes_another_trial_is_not_lost(scenario, tmp_path, monkeypatch, capsys, event, code):
    verdicts, clock = iter(["held", "held", "violated"]), SimpleNamespace(monotonic=lambda: 0)

    def run_next(runner, experiment, seed, directory, **options):
        result = RunResult("brief", "", (), (), {}, {}, str(directory / "trace"), seed=seed, started_s=1)
        return result.with_claims([Claim("no-crash", "safety", next(verdicts), "")])

    class Workers(InlineWorkers):
        def receive(self, future, task):
            if future.result().result.verdict == "fail" and event == "time limit":
                clock.monotonic = lambda: 7200
            elif future.result().result.verdict == "fail":
                signal.raise_signal(signal.SIGINT)
            return future.result()

    monkeypatch.setattr(Runner, "run", run_next)
    monkeypatch.setattr("skerry.experiments.search.time", clock)
    monkeypatch.setattr("skerry.experiments.campaign.workers.LocalWorkers", Workers)
    options = ("--backend=sim", "--trials=2", "--workers=2", "--time-limit=1h", f"--out={tmp_path / 'out'}")
    assert run(["chaos", "search", scenario, *options]) == code
    assert "no-crash" in "".join(capsys.readouterr())
    assert [read_result(file.parent).verdict for file in tmp_path.rglob("result.json")] == ["fail"]

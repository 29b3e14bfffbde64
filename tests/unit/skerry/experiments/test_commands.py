"""What the experiment commands pass to their runs, and show of them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from chaos.params import values_of
from chaos.verdict.claims import EXERCISED, Claim
from skerry.cli.experiments.chaos import chaos
from skerry.dashboard.runs import ScenarioRunner
from skerry.experiments.runs import Runner, _unjudged


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "login.toml").write_text('name = "login"\nparams = {token = {secret = true}, suffix = "x"}')
    return tmp_path / "login.toml"


@pytest.fixture
def params_of_runs(monkeypatch):
    params = []

    def run(_runner, experiment, seed, _directory, no_report_for=()):
        params.append(values_of(experiment.scenario.params))
        claim = Claim(EXERCISED, "validity", "held", "", warnings=("no write met the fault",))
        return replace(_unjudged(experiment.scenario, ""), seed=seed).with_claims([claim])

    monkeypatch.setattr(Runner, "run", run)
    return params


def test_dashboard_passes_no_parameter_as_an_argument(file, params_of_runs, monkeypatch):
    spawn = AsyncMock(side_effect=OSError("not started"))
    monkeypatch.setattr("skerry.dashboard.runs._spawn", spawn)

    async def start():
        runner = ScenarioRunner(SimpleNamespace(directory=file.parent), {})
        runner.start(file, "sim", 0, {"token": "zq=given", "suffix": ""})
        await runner.close()

    with pytest.raises(OSError, match="not started"):
        asyncio.run(start())
    arguments, options = spawn.call_args
    assert "zq=given" not in str(arguments)
    CliRunner().invoke(chaos, arguments[2:], env=options["environment"], catch_exceptions=False)
    assert params_of_runs == [{"token": "zq=given", "suffix": ""}]


def test_sweep_reads_secret_values_from_the_environment_and_shows_warnings(file, params_of_runs):
    arguments = ["sweep", str(file), "--vary=token", "--seeds=2", "--out=out", "--workers=1"]
    done = CliRunner().invoke(chaos, arguments, env={"SKERRY_PARAM_TOKEN": "zq-a,zq-b"}, catch_exceptions=False)
    assert [params["token"] for params in params_of_runs] == ["zq-a", "zq-a", "zq-b", "zq-b"]
    for text in (done.stdout, (file.parent / "out/sweep.html").read_text()):
        assert "token=hidden-2, seed 0, 1: no write met the fault" in text

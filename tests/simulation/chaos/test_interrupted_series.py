"""An interruption keeps the finished runs of a sweep or search, and the series does not pass."""

from __future__ import annotations

import json
import signal
import tempfile

import pytest

from chaos.scenario.results import read_result
from chaos.scenario.runner import Run
from chaos.search.results import read_state
from skerry.cli.main import run
from skerry.experiments import runs


@pytest.fixture
def chaos(tmp_path, monkeypatch):
    """Run a command that gets SIGTERM when it first calls a function."""
    scenario = tmp_path / "quiet.toml"
    scenario.write_text('name = "quiet"\nduration = "2s"\nparams.password = {secret = true, env = "PASSWORD"}\n')
    monkeypatch.setenv("PASSWORD", "swordfish")

    def interrupt_at(owner, name, command, *options):
        original = getattr(owner, name)

        def signal_first(*arguments):
            signal.raise_signal(signal.SIGTERM)
            return original(*arguments)

        monkeypatch.setattr(owner, name, signal_first)
        options = ("--backend=sim", "--workers=1", f"--out={tmp_path / 'out'}", *options)
        assert run(["chaos", command, str(scenario), *options]) == 130
        return tmp_path / "out"

    return interrupt_at


@pytest.mark.parametrize(
    ("owner", "name", "verdict"),
    [(Run, "_faults", "unknown"), (Run, "_clean_up", "pass"), (runs, "write_report", "pass")],
)
@pytest.mark.slow_except("Run-_faults-*", "skerry*")
def test_sweep_writes_the_runs_so_far(chaos, owner, name, verdict):
    out = chaos(owner, name, "sweep", "--vary=raft.election_timeout_ms=300,600")
    sweep = json.loads((out / "sweep.json").read_text())
    assert sweep["verdict"] == "unknown"
    (report,) = out.glob("*/report.html")
    assert read_result(report.parent).verdict == verdict


def test_runs_that_were_left_out_prevent_a_pass(chaos, capsys):
    chaos(runs, "write_report", "run", "--runs=3", "-o", "json")
    summary = json.loads(capsys.readouterr().out)
    assert (summary["verdict"], len(summary["runs"])) == ("unknown", 1)


def test_run_that_never_began_has_a_report_without_secrets(chaos):
    out = chaos(runs, "start_detached", "run", "--backend=proxy", "--temporary")
    assert read_result(out).interrupted
    for name in ("result.json", "junit.xml", "report.html"):
        assert "swordfish" not in (out / name).read_text()


def test_run_that_never_began_has_listed_its_access_and_leaves_no_cluster(chaos, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    chaos(runs, "start_detached", "run", "--backend=proxy", "--temporary")
    assert "reads the environment variable PASSWORD" in capsys.readouterr().err
    assert not list(tmp_path.glob("skerry-*"))


def test_search_keeps_an_interrupted_trial_but_does_not_count_it(chaos):
    out = chaos(Run, "_faults", "search")
    assert read_state(out).runs == 0
    assert (out / "runs/0000/report.html").exists()

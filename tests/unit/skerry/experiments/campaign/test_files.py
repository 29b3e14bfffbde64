"""What a trial carries to a worker, and back."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.scenario.live import ConvertedSystem
from chaos.scenario.results import RunResult
from cluster.errors import SkerryError
from skerry.experiments.campaign import files
from skerry.experiments.campaign.scenarios import PlannedRun, RunTask, UncheckedRun, _check_programs, _input_files
from skerry.experiments.runs import Overrides, Runner, prepare

SCENARIO = 'name = "demo"\nsystem = {files = ["job.yaml"], scripts = ["client.sh"]}\n'


def task_of(project: Path, extra: str = "", job: str = "command: [sleep, '1']") -> RunTask:
    project.mkdir(exist_ok=True)
    (project / "job.yaml").write_text(f"name: job\n{job}")
    (project / "client.sh").touch()
    (project / "demo.toml").write_text(SCENARIO + extra)
    experiment = prepare(str(project / "demo.toml"), Overrides(), "proxy")
    return RunTask(
        PlannedRun(experiment, 0), "proxy", ConvertedSystem("c1f", experiment.scenario.bundles()), (), Path()
    )


def test_only_the_files_that_the_scenario_names_are_sent(tmp_path):
    (tmp_path / "check.py").touch()
    sent = _input_files(task_of(tmp_path, 'expect.check = "python check.py"'))
    assert {path.name for path in sent} == {"job.yaml", "client.sh"}


@pytest.mark.parametrize(("omitted", "verdict"), [(False, "fail"), (True, "unknown")])
def test_returned_run_is_checked_with_its_secrets_unless_it_is_incomplete(tmp_path, monkeypatch, omitted, verdict):
    monkeypatch.setenv("TOKEN", "zq-secret")
    planned = task_of(tmp_path, 'params.token.env = "TOKEN"\nexpect.check = "! grep ${token} $HISTORY"').planned
    if omitted:
        (tmp_path / files.OMITTED_FILE).touch()
    run = UncheckedRun(RunResult("demo", "pass", (), (), {}, {}, "", started_s=1), b"zq-secret")
    result = run.finish(Runner("proxy", None, print), planned, tmp_path)
    assert result.verdict == verdict
    assert "zq-secret" not in (tmp_path / "result.json").read_text()


@pytest.mark.parametrize(
    ("job", "is_missing"),
    [
        ("command: [sleep]", False),
        ("command: [no-such-server]", True),
        ("command: [/opt/no-such-server]", True),
        ("command: [/scripts/client.sh]", False),
        ("command: [no-such-server]\nimage: server:1", False),
        ("command: [no-such-server]\nenv: {PATH: /scripts}", False),
    ],
)
def test_worker_must_have_the_programs_of_jobs_without_an_image(tmp_path, job, is_missing):
    converted = task_of(tmp_path, job=job).converted
    if is_missing:
        with pytest.raises(SkerryError, match="no-such-server is not installed"):
            _check_programs(converted)
    else:
        _check_programs(converted)


def test_files_keep_their_permissions_and_cannot_leave_their_directory(tmp_path):
    files.unpack({"../../outside": (0o600, b"a"), "/bin/tool": (0o4700, b"b")}, tmp_path / "run")
    assert files.pack_outputs(tmp_path) == {"run/outside": (0o600, b"a"), "run/bin/tool": (0o700, b"b")}


def test_sizes_are_limited_in_both_directions(tmp_path, monkeypatch):
    (tmp_path / "traffic.pcapng").write_bytes(bytes(100))
    (tmp_path / "report.html").write_bytes(bytes(10))
    monkeypatch.setattr(files, "RETURNED_BYTES_MAX", 50)
    monkeypatch.setattr(files, "SENT_BYTES_MAX", 50)
    returned = files.pack_outputs(tmp_path)
    assert set(returned) == {"report.html", "omitted.txt"}
    assert b"traffic.pcapng" in returned["omitted.txt"][1]
    with pytest.raises(SkerryError, match="the trials need more than"):
        files.pack_inputs(tmp_path.iterdir())

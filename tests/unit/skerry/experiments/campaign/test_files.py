"""What a trial carries to a worker, and back."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.scenario.live import ConvertedSystem
from cluster.errors import SkerryError
from skerry.experiments.campaign import files
from skerry.experiments.campaign.scenarios import PlannedRun, RunTask, _check_programs, _input_files
from skerry.experiments.runs import Overrides, prepare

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


def test_only_a_check_gets_the_files_that_the_scenario_does_not_name(tmp_path):
    project = tmp_path / "project"
    for name in ("lib/check.py", ".env", ".git/config", "runs/old/report.html", "first/result.json", "../private"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    (project / "link").symlink_to("../private")

    def sent(extra: str) -> set[str]:
        return {str(path.relative_to(project)) for path in _input_files(task_of(project, extra))}

    assert sent("") == {"job.yaml", "client.sh"}
    assert sent('expect.check = "true"') == {"job.yaml", "client.sh", "demo.toml", "lib/check.py"}
    assert sent('expect = {check = "true", check_directory = "lib"}') == {"job.yaml", "client.sh", "lib/check.py"}


def test_home_directory_is_never_sent(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(SkerryError, match="would get all of"):
        list(_input_files(task_of(tmp_path, 'expect.check = "true"')))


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

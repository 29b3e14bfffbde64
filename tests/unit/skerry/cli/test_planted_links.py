"""No command writes through a link that came with someone else's project."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from agents.sandboxer.linux.syscalls import try_in_child
from chaos.scenario.results import prepare_run_directory
from cluster.errors import UnsafePath
from cluster.runtime.links import check_output
from skerry.cli.main import root, run
from skerry.cli.paths import OutputPath
from skerry.client.discovery import read_cluster_info
from skerry.dashboard.runs import SAVED, Library
from skerry.dev.layout import load_or_make_layout
from skerry.errors import FAILED, USAGE, DevError
from tests.support.hostile_files import Victim

RUN = "chaos run chaos.toml --backend=sim"
REMOTE = "--address=127.0.0.1:1 --token=token"


@pytest.fixture
def victim(tmp_path: Path, monkeypatch) -> Iterator[Victim]:
    """A directory beside the project, which is the working directory."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("chaos.toml").write_text('name = "plain"\nduration = "1s"\n')
    made = Victim(tmp_path / "victim")
    yield made
    assert made.is_untouched()


def plant(name: str, target: Path) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).symlink_to(target)


@pytest.mark.parametrize("target", [".", "file", "new"])
@pytest.mark.parametrize(
    ("command", "link"),
    [
        (f"{RUN} --out=results/run", "results/run/report.html"),
        (f"{RUN} --out=results/run", "results/run/scenario.toml"),
        (f"{RUN} --out=results/run", "results/run/result.json.new"),
        (f"{RUN} --out=results/run", "results/run/trace"),
        (f"{RUN} --out=results/run", "results"),
        (f"{RUN} --out=HERE/results/run", "results"),
        (f"{RUN} --out=missing/../results/run", "results"),
        (f"{RUN} --out=results --runs=2", "results/seed-2/junit.xml"),
        (RUN, "runs"),
        ("chaos sweep chaos.toml --vary=raft.election_timeout_ms=300 --out=out", "out/sweep.csv"),
        ("chaos search leader-killed --backend=sim", "runs"),
        ("chaos search --resume=old", "old/runs"),
        ("chaos init chaos.toml --out=tests/new.toml", "tests"),
        ("history check chaos.toml --model=set --junit=junit.xml", "junit.xml"),
        (f"trace fetch --out=out/trace {REMOTE}", "out/trace/n1-0.jsonl"),
        ("trace view . --out=out/run.html", "out"),
        ("trace export . --format=csv --out=run.csv", "run.csv"),
        ("sim --seed=1 --out=out/trace", "out"),
        ("dev", "skerry-dev"),
        ("dev --detach", "skerry-dev/logs/n1.log"),
        ("dev stop", "skerry-dev/a1"),
        (f"ui {REMOTE} --chaos-api=http://127.0.0.1:1", "runs"),
        ("examples", "examples"),
        ("tls init n1", "skerry-tls"),
        ("secret keygen keys/key", "keys"),
        (f"backup --out=out/backup {REMOTE}", "out"),
        ("replay --example", "replay.html"),
        ("replay --example", "replay-example/batch.swf"),
        ("policy train chaos.toml --cluster=chaos.toml", "policy.json"),
        ("agent --dir=data/a1", "data"),
        ("replica --dir=data/n1", "data"),
        ("agent --dir=data --tls-dir=tls", "tls"),
        ("replica --dir=data --tls-dir=keys/n1", "keys"),
    ],
)
def test_planted_link_is_refused(command: str, link: str, target: str, victim: Victim, capsys) -> None:
    plant(link, victim.directory / target)
    assert run(command.replace("HERE", os.getcwd()).split()) == USAGE
    error = capsys.readouterr().err
    assert "[unsafe-path]" in error or "is a file" in error or "is a directory" in error


def test_link_is_refused_from_any_working_directory(victim: Victim, tmp_path: Path, monkeypatch) -> None:
    plant("results", victim.directory)
    Path("tests").mkdir()
    for directory, out in (("", "project/results"), ("project/tests", "../results"), ("victim", "../project/results")):
        monkeypatch.chdir(tmp_path / directory)
        monkeypatch.setenv("PWD", str(tmp_path / directory))
        with pytest.raises(UnsafePath, match="results is a symbolic link"):
            prepare_run_directory(Path(out, "run"))


def test_link_is_refused_below_a_directory_that_the_user_cannot_enter(victim: Victim, tmp_path: Path) -> None:
    def check() -> None:
        if os.geteuid() == 0:
            os.setuid(65_534)
        with contextlib.suppress(UnsafePath):
            check_output(Path("results/run"))
            raise OSError("it was accepted")

    plant("results", victim.directory)
    Path().chmod(0o755)
    tmp_path.chmod(0)
    try:
        assert try_in_child(check) == ""
    finally:
        tmp_path.chmod(0o700)


@pytest.mark.parametrize("create", [os.mkfifo, lambda path: path.hardlink_to("../victim/file")], ids=["pipe", "hard"])
def test_what_only_an_archive_can_plant_is_refused(create: Callable[[Path], None], victim: Victim) -> None:
    Path("out").mkdir()
    create(Path("out/report.html"))
    assert run(f"{RUN} --out=out".split()) == USAGE
    with pytest.raises(UnsafePath):
        check_output(Path("out/report.html"))


def test_dashboard_does_not_save_through_a_link(victim: Victim) -> None:
    plant(f"runs/{SAVED}", victim.directory)
    with pytest.raises(UnsafePath):
        Library(Path("runs")).save("new", 'duration = "1s"')


@pytest.mark.parametrize("variable", ["PWD", "HOME", "TMPDIR"])
def test_link_on_the_way_to_an_own_directory_is_followed(variable: str, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "disk/mine").mkdir(parents=True)
    (tmp_path / "alias").symlink_to("disk")
    (tmp_path / "disk/mine/planted").symlink_to(tmp_path)
    monkeypatch.setenv(variable, str(tmp_path / "alias/mine"))
    prepare_run_directory(tmp_path / "alias/mine/results/run")
    with pytest.raises(UnsafePath):
        check_output(tmp_path / "alias/mine/planted/run")


def test_links_and_devices_of_the_system_are_used() -> None:
    read, write = os.pipe()
    for path in ("/dev/stdout", "/dev/null", f"/dev/fd/{write}", "/var/run/skerry-test/new", "/lib/skerry-test"):
        check_output(Path(path))
    os.close(read)
    os.close(write)


INPUTS = {
    *("config", "tls_cert", "tls_key", "ca_file", "proxies", "job_files", "files", "file", "cluster", "workloads"),
    *("host_paths", "system_paths", "data_dir", "a", "b"),
}
"""The path parameters that are only read."""
CHECKED_LATER = {"directory", "runs"}
"""Traces, which are read, and the directories of `dev`, `ui` and `examples`, which have their cases above."""


def test_new_path_parameter_is_checked_or_declared_as_input() -> None:
    def unchecked(command: click.Command) -> Iterator[str]:
        for parameter in command.params:
            is_plain = isinstance(parameter.type, click.Path) and not isinstance(parameter.type, OutputPath)
            if is_plain and parameter.name not in INPUTS | CHECKED_LATER:
                yield f"{command.name} {parameter.name}"
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                yield from unchecked(command.get_command(context, name))

    assert list(unchecked(root)) == []


@pytest.mark.parametrize("command", ["dev", "dev --detach", "dev stop"])
def test_copied_cluster_is_refused_until_the_hint_is_followed(command: str, victim: Victim, capsys) -> None:
    layout = load_or_make_layout(Path("theirs"), 1, 1, None, None)
    shutil.copytree("theirs", "skerry-dev")
    lock, created_ns = Path("skerry-dev/dev.lock"), Path("theirs/dev.lock").stat().st_ctime_ns
    while lock.stat().st_ctime_ns == created_ns:  # until the kernel's clock has ticked
        lock.touch()
    assert run(command.split()) == FAILED
    error = capsys.readouterr().err
    assert "may have been copied from elsewhere" in error
    subprocess.run(error.rpartition("as its owner: ")[2], shell=True, check=True)
    assert load_or_make_layout(Path("skerry-dev"), None, None, None, None) == layout


def test_planted_sandboxer_is_not_started_to_be_stopped(victim: Victim, monkeypatch) -> None:
    Path("skerry-dev/a1").mkdir(parents=True)
    monkeypatch.setattr("skerry.dev.detached.stop_sandboxer", pytest.fail)
    assert run(["dev", "stop"]) == FAILED


def test_plan_cannot_name_a_path(victim: Victim) -> None:
    load_or_make_layout(Path("skerry-dev"), 1, 1, None, None)
    plan = Path("skerry-dev/plan.json")
    plan.write_text(json.dumps(json.loads(plan.read_text()) | {"agents": ["../../victim/a1"]}))
    with pytest.raises(DevError, match="corrupt"):
        load_or_make_layout(Path("skerry-dev"), None, None, None, None)


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
def test_lock_of_another_program_does_not_make_a_planted_cluster_run(
    link: Callable[[Path, Path], None], victim: Victim
) -> None:
    Path("dev.json").write_text('{"supervisor": 1}')
    link(Path("dev.lock"), victim.file)
    with victim.file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert read_cluster_info(Path()) is None


@pytest.mark.timeout(20)
def test_planted_pipes_do_not_block_the_search_for_a_cluster(victim: Victim) -> None:
    os.mkfifo("dev.json")
    os.mkfifo("dev.lock")
    assert read_cluster_info(Path()) is None

"""A backup of 0.2.0 restores. All other old data is refused, and stays as it is.

The versions in their names wrote the files in ``tests/support/old_data``. Never regenerate them. ``0.2.0-upgrading``
has the state of a cluster that still followed the rules of 0.1.0, which lacks some sections.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.runtime.disk import LOCK_NAME
from scheduler.model import commands
from scheduler.server.restore import inspect
from skerry.cli.main import run
from skerry.dev.credentials import provision, provision_compose
from skerry.dev.layout import load_or_make_layout
from skerry.errors import DevError
from tests.support import formats, released

OLD_DATA = released.DIRECTORY.with_name("old_data")
ROOT = OLD_DATA.parents[2]
REPLICA = ["--id=n1", "--set=cluster.name=release"]
SERVING = [
    "--set=replica.peers=n1=127.0.0.1:1,n2=127.0.0.1:2",
    f"--set=security.api_token={'a' * 32}",
    f"--set=security.link_token={'b' * 32}",
    f"--set=security.node_token={'c' * 32}",
]


def contents(directory: Path) -> dict[Path, tuple[int, bytes]]:
    paths = [directory, *directory.rglob("*")]
    return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}


def refusal(directory: Path, arguments: list[str], capsys: pytest.CaptureFixture[str]) -> str:
    before = contents(directory)
    assert run([*arguments, f"--dir={directory}"]) == 1
    assert contents(directory) == before
    return capsys.readouterr().err


def refusal_by_daemon(directory: Path, module: str, *arguments: str) -> str:
    before = contents(directory)
    command = [sys.executable, "-m", module, *arguments, f"--dir={directory}"]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert finished.returncode == 1, finished.stderr
    assert contents(directory) == before
    return finished.stderr


@pytest.fixture
def replica(tmp_path: Path) -> Path:
    released.unpack(released.read("0.2.0", OLD_DATA).replicas[0].files, tmp_path)
    (tmp_path / LOCK_NAME).unlink()  # so that taking the lock would show
    return tmp_path


@pytest.fixture
def agent(tmp_path: Path) -> Path:
    released.unpack(released.read("0.2.0", OLD_DATA).agent, tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", ["0.2.0", "0.2.0-upgrading"])
def test_backup_of_0_2_0_restores(name: str, tmp_path: Path) -> None:
    assert run(["restore", str(OLD_DATA / f"{name}.backup"), *REPLICA, f"--dir={tmp_path}"]) == 0
    (file,) = tmp_path.glob("snap*")
    _, state = inspect(file)
    assert len(state.desired_for("a1")[0]) == 3
    stop = commands.StopJob("default", "ticker", "stop", 0)
    assert state.apply(state.index + 1, state.term, commands.encode(stop)).ok
    assert state.job_state("default/ticker") == "stopping"


def test_every_kind_of_row_in_a_backup_of_0_2_0_still_decodes() -> None:
    unreadable = released.unreadable_samples(released.read("0.2.0", OLD_DATA))
    assert [name for name in unreadable if name.startswith(formats.IN_BACKUPS)] == []


def test_backup_of_0_1_0_is_refused(tmp_path: Path, capsys) -> None:
    error = refusal(tmp_path, ["restore", str(OLD_DATA / "0.1.0.backup"), *REPLICA], capsys)
    assert "restore it with Skerry 0.2.0" in error


@pytest.mark.parametrize("options", [[], ["--join=127.0.0.1:3"]])
def test_replica_refuses_an_old_directory(replica: Path, options: list[str]) -> None:
    assert "skerry backup" in refusal_by_daemon(replica, "skerry", "replica", *REPLICA, *SERVING, *options)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_old_log_is_not_recovered(replica: Path, is_damaged: bool, capsys) -> None:
    if is_damaged:
        (replica / "identity.json").write_text("{")
    assert "store-too-old" in refusal(replica, ["recover", "--accept-data-loss", *REPLICA], capsys)


def test_restore_does_not_overwrite_an_old_directory(replica: Path, capsys) -> None:
    assert "into a new directory" in refusal(replica, ["restore", str(OLD_DATA / "0.2.0.backup"), *REPLICA], capsys)


def test_agent_refuses_an_old_directory(agent: Path, capsys) -> None:
    arguments = ["agent", "--id=a1", "--join=127.0.0.1:1", "--set=cluster.name=release", *SERVING]
    assert "skerry backup" in refusal_by_daemon(agent, "skerry", *arguments)
    assert "skerry backup" in refusal(agent, ["agent", "--cleanup"], capsys)


def test_sandboxer_refuses_an_old_directory(agent: Path) -> None:
    assert "older than 0.3.0" in refusal_by_daemon(agent, "agents.sandboxer", "--node=a1", "--cluster=release")


@pytest.mark.parametrize("arguments", [["dev"], ["dev", "--detach"], ["dev", "stop"]], ids=" ".join)
def test_old_development_cluster_is_refused(arguments: list[str], tmp_path: Path, capsys) -> None:
    load_or_make_layout(tmp_path, 1, 0, None, None)
    plan = json.loads((tmp_path / "plan.json").read_text())
    del plan["format"]
    (tmp_path / "plan.json").write_text(json.dumps(plan))
    assert "skerry backup" in refusal(tmp_path, arguments, capsys)


def test_only_old_compose_volumes_are_refused(tmp_path: Path) -> None:
    for _ in range(2):
        provision_compose(tmp_path / "new", "compose", ["n1"], ["a1"])

    old = tmp_path / "old"
    provision(old / "ca", old, "compose", {"n1": ()}, ["a1"])
    before = contents(old)
    with pytest.raises(DevError, match="older than"):
        provision_compose(old, "compose", ["n1"], ["a1"])
    assert contents(old) == before


@pytest.mark.parametrize(("failed", "expected"), [("c0ffee", "log of c0ffee"), ("", "is not running")])
def test_docker_wrapper_shows_why_the_compose_cluster_did_not_start(failed: str, expected: str, tmp_path: Path) -> None:
    docker = tmp_path / "docker"
    docker.write_text(f'#!/bin/sh\ncase "$*" in *exited=1*) echo {failed} ;; logs*) echo "log of $4" ;; esac\n')
    docker.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    finished = subprocess.run([ROOT / "docker/skerry", "status"], env=environment, capture_output=True, text=True)
    assert finished.returncode == 4
    assert expected in finished.stderr
